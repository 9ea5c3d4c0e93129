"""What a probe has found: of each path, as the sites send it to each other, and of all.

A `Verdict` names what limits a path: its rate, TCP's window, or loss.
The trial of more connections shows whether the link is full. The kernel's counts show what holds a
single connection back, where they are those of the whole path. What neither shows is not guessed.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Literal, NamedTuple

from pydantic import Field

from gossamer.cluster.relay.tunnels import PathKind
from gossamer.cluster.transport.growth import CONNECTIONS_MAX, SHORT_S
from gossamer.core.units import format_megabits
from gossamer.errors import RunFailed
from gossamer.runtime.message_base import Message, Seconds, Short

Share = Annotated[float, Field(ge=0, le=1)]
Rate = Annotated[float, Field(gt=0, le=1e12)]  # bytes per second
Cause = Literal["window", "loss"]

_SPARE_LEAST = 1.15  # what its connections could carry, over what they do: then the link is full
_QUEUED = 1.25  # times the shortest round trip: packets wait at a full link
_WINDOW_LIMITED_LEAST = 0.5  # of the time
_WINDOW_MET_LEAST = 0.01  # Linux counts only a part of the time in which a send buffer is the limit
_LOSS_LEAST = 1e-4
_BBR_LOSS_LEAST = 0.1  # it does not slow down for less
_SHORT_LOSS_LEAST = 0.02  # a short path repairs fewer losses at once, and a full link causes some
_NEAR_S = 0.001  # within one site a full window only shows that the receiver's processor is busy
_LATE_S, _TOO_LATE_S = 0.01, 0.05  # waits for a processor: to be mentioned; to spoil the verdict
_FAST = 125e6  # bytes per second, from which on processors may be the limit

_SEND_LESS = "Only a faster link helps, or sending less: a stronger codec, or more inner steps."
_ADVICE = {
    "rate": f"rate: the link is full. {_SEND_LESS}",
    "fast": "rate: above 1 Gbit/s the limit may also be the processors of the two machines.",
    "busy": (
        "busy: a machine's processors kept the probe waiting. It may have measured them, and not "
        "the link. Probe again when the machines are idle."
    ),
    "relayed": (
        "relayed: the pair also shares the link of the relay, here worker 0. Open the port of one "
        "of the two sites, or put the relay on a faster link."
    ),
    "window": (
        "window: the link could carry more than TCP's buffers hold in a round trip. As root, raise "
        "the last number of net.ipv4.tcp_wmem at the sender, and of net.ipv4.tcp_rmem at the "
        "receiver."
    ),
    "loss": (
        "loss: TCP slows down at each lost packet. As root at the sender, set "
        "net.ipv4.tcp_congestion_control=bbr, which does not. Or find the link that loses them."
    ),
    "chunks": (
        "one connection: the sender cannot reach the receiver's data port, so no more were tried. "
        "Let the sites connect to any port of each other."
    ),
    "unsettled": "still growing: a run may be faster than this. Probe again on a quiet link.",
}


class TcpEvidence(Message):
    """The counts of the sender's kernel while the rate was timed."""

    least_round_trip_s: Seconds
    round_trip_s: Seconds  # the mean
    loss: Share  # of the packets, that were sent again
    window_limited: Share  # of the time, in which the buffers held the connections back
    loss_alone: Share  # both earlier, while there was only one connection
    window_limited_alone: Share
    congestion_control: Short


class Finding(Message):
    """One direction between two sites, measured while data flow in both."""

    latency_s: Seconds  # one way
    rate: Rate  # once under way
    startup_s: Seconds = 0.0  # that a large transfer takes longer after a pause
    path: PathKind = "direct"
    connections: Annotated[int, Field(ge=1)] | None = None  # None: the payloads went in chunks
    connection_rate: Rate | None = None  # the most that one of them has carried
    is_settled: bool = True  # their number
    tcp: TcpEvidence | None = None
    lateness_s: Seconds = 0.0  # the mean for which the sender's process had to wait for a processor


@dataclass(frozen=True)
class MeasuredLinks:
    """The measured links between all sites.

    Args:
        addresses: each worker's address.
        latencies: [M, M], seconds one way from row to column; 0 on the diagonal.
        rates: [M, M], bytes per second; 0 where a path could not be measured.
        findings: all that was measured, by (source, destination).
    """

    addresses: tuple[str, ...]
    latencies: list[list[float]]
    rates: list[list[float]]
    findings: Mapping[tuple[int, int], Finding] = field(default_factory=dict)

    @classmethod
    def of(
        cls, addresses: tuple[str, ...], findings: Mapping[tuple[int, int], Finding]
    ) -> MeasuredLinks:
        """Return the links with these findings; a pair without one could not be measured."""
        latencies = [[0.0] * len(addresses) for _ in addresses]
        rates = [[0.0] * len(addresses) for _ in addresses]
        for (source, destination), found in findings.items():
            latencies[source][destination] = found.latency_s
            rates[source][destination] = found.rate
        return cls(addresses, latencies, rates, dict(sorted(findings.items())))

    def unreachable(self) -> list[tuple[int, int]]:
        """Return the (source, destination) pairs between which nothing, or not all, got through."""
        sites = range(len(self.addresses))
        return [(i, j) for i in sites for j in sites if i != j and not self.rates[i][j] > 0]

    def check(self) -> None:
        """Raise `RunFailed` naming the pairs that cannot reach each other, and what to look at."""
        pairs = sorted({(min(pair), max(pair)) for pair in self.unreachable()})
        if pairs:
            named = "; ".join(
                f"workers {i} ({self.addresses[i]}) and {j} ({self.addresses[j]})" for i, j in pairs
            )
            raise RunFailed(
                f"no connection between {named}; look at the firewalls and port forwarding of "
                f"these addresses, and at --advertise of the sites; nothing was written"
            )


class Verdict(NamedTuple):
    """The limit of a path.

    Args:
        limit: the bottleneck of the path with all its connections; None: not known.
        connection_limit: the bottleneck of each connection, where several are needed; None: one is
            enough, or it is not known.
        words: both, for people.
        advice: what the user can do; the same sentences for all paths with the same trouble.
    """

    limit: Literal["rate", "window", "loss"] | None
    connection_limit: Cause | None
    words: str
    advice: tuple[str, ...]


def verdict_of(found: Finding) -> Verdict:
    """Return what limits a path."""
    had_no_trial = found.connections == 1 and found.is_settled and found.connection_rate is None
    is_short = had_no_trial or 2 * found.latency_s < SHORT_S
    verdict = _short_path(found) if is_short else _long_path(found)
    if found.lateness_s >= _TOO_LATE_S:
        verdict = Verdict(None, None, "not known: a busy machine", ())
    is_fast = verdict.limit == "rate" and found.rate >= _FAST
    more = [_ADVICE["fast"]] * is_fast + [_ADVICE["relayed"]] * (found.path == "relayed")
    more += [_ADVICE["busy"]] * (found.lateness_s >= _LATE_S)
    return verdict._replace(advice=(*verdict.advice, *more))


def _short_path(found: Finding) -> Verdict:
    """Return the verdict on a path that keeps one connection without a trial."""
    tcp = _of_whole_path(found)
    if tcp is not None and not _is_queued(tcp):
        if tcp.loss >= max(_SHORT_LOSS_LEAST, _harmless_loss(tcp)):
            return Verdict("loss", None, _cause_words("loss", tcp), (_ADVICE["loss"],))
        if tcp.window_limited >= _WINDOW_LIMITED_LEAST and tcp.least_round_trip_s >= _NEAR_S:
            return Verdict("window", None, "window", (_ADVICE["window"],))
    return Verdict("rate", None, "rate", (_ADVICE["rate"],))


def _long_path(found: Finding) -> Verdict:
    if found.connections is None:
        return Verdict(None, None, "not known: one connection", (_ADVICE["chunks"],))
    if not found.is_settled:
        return Verdict(None, None, "not known: still growing", (_ADVICE["unsettled"],))
    tcp = _of_whole_path(found)
    cause = None if tcp is None else _cause(tcp)
    if found.connections == 1 and cause == "loss" and tcp is not None and not _is_queued(tcp):
        return Verdict("loss", None, _cause_words(cause, tcp), (_ADVICE["loss"],))
    if (
        found.connections == 1
        or found.connection_rate is None
        or found.connection_rate >= found.rate
    ):
        return Verdict("rate", None, "rate", (_ADVICE["rate"],))
    why = "window or loss" if tcp is None or cause is None else _cause_words(cause, tcp)
    has_spare = found.connections * found.connection_rate >= _SPARE_LEAST * found.rate
    # Loss slows connections after their trial: with the most, only a queue shows a full link.
    may_need_more = found.connections == CONNECTIONS_MAX and tcp is not None and not _is_queued(tcp)
    if has_spare and not may_need_more:
        one = format_megabits(found.connection_rate)
        words = f"rate; {why} holds one connection to {one} Mbit/s"
        return Verdict("rate", cause, words, (_ADVICE["rate"],))
    advice = (_ADVICE["window"], _ADVICE["loss"]) if cause is None else (_ADVICE[cause],)
    return Verdict(cause, cause, f"{why}, on each of the connections", advice)


def _of_whole_path(found: Finding) -> TcpEvidence | None:
    """Return the kernel's counts, unless they end at a tunnel or proxy on the way."""
    tcp = found.tcp
    if tcp is None or found.path == "relayed":
        return None
    # The latency includes the time of two processes, and the kernel's round trip does not.
    return tcp if tcp.least_round_trip_s >= found.latency_s - SHORT_S / 2 else None


def _is_queued(tcp: TcpEvidence) -> bool:
    return tcp.round_trip_s >= _QUEUED * tcp.least_round_trip_s + _NEAR_S


def _cause(tcp: TcpEvidence) -> Cause | None:
    """Return what holds a single connection back."""
    if tcp.window_limited >= _WINDOW_LIMITED_LEAST:
        return "window"
    # A full link loses packets too, which a single connection then did not.
    if min(tcp.loss, tcp.loss_alone) >= _harmless_loss(tcp):
        return "loss"
    has_met_window = max(tcp.window_limited, tcp.window_limited_alone) >= _WINDOW_MET_LEAST
    return "window" if has_met_window else None


def _harmless_loss(tcp: TcpEvidence) -> float:
    return _BBR_LOSS_LEAST if tcp.congestion_control.startswith("bbr") else _LOSS_LEAST


def _cause_words(cause: Cause, tcp: TcpEvidence) -> str:
    return "window" if cause == "window" else f"loss ({100 * tcp.loss:.2g} %)"
