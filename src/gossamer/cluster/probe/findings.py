"""What a probe has measured: of one path, as the sites send it to each other, and of all."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated

from pydantic import Field

from gossamer.cluster.relay.tunnels import PathKind
from gossamer.errors import RunFailed
from gossamer.runtime.message_base import Message, Seconds, Short

Share = Annotated[float, Field(ge=0, le=1)]
Rate = Annotated[float, Field(gt=0, le=1e12)]  # bytes per second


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
