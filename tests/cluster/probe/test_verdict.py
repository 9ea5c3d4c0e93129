"""What limits a path follows from what was measured, and what is not known is not guessed."""

import socket
import sys
from typing import Any

import pytest

from gossamer.cluster.net.socket_info import TcpUsage, tcp_usage
from gossamer.cluster.probe.findings import Finding, TcpEvidence, verdict_of
from gossamer.cluster.probe.transfers import TcpWatch

MBIT = 1e6 / 8
WINDOW = {"window_limited_alone": 0.1}
LOSS = {"loss": 0.002, "loss_alone": 0.001, "window_limited_alone": 0.08}


def path(
    mbit: float, connections: int | None, each: float | None, trip_s: float = 0.1, **counted: Any
) -> Finding:
    """A path with a round trip, whose connections can each carry so many Mbit/s."""
    nothing = dict.fromkeys(["loss", "loss_alone", "window_limited", "window_limited_alone"], 0.0)
    trips = {"least_round_trip_s": trip_s, "round_trip_s": trip_s}
    return Finding(
        latency_s=trip_s / 2,
        rate=mbit * MBIT,
        connections=connections,
        connection_rate=None if each is None else each * MBIT,
        tcp=TcpEvidence(**{**nothing, **trips, "congestion_control": "cubic", **counted}),
    )


def changed(found: Finding, **fields: Any) -> Finding:
    return found.model_copy(update=fields)


CASES = {
    "thin": (path(2, 1, 2, loss=0.01, loss_alone=0.01, round_trip_s=0.3), "rate", None),
    "one connection, no queue": (path(14, 1, 30, **LOSS), "loss", None),
    "filled despite the window": (path(780, 8, 210, **WINDOW), "rate", "window"),
    "only the full link loses": (path(780, 8, 210, loss=0.003, **WINDOW), "rate", "window"),
    "filled despite loss": (path(185, 22, 17, **LOSS), "rate", "loss"),
    "window": (path(64 * 5, 64, 5, **WINDOW), "window", "window"),
    "loss": (path(64 * 5, 64, 5, **LOSS), "loss", "loss"),
    "loss below the most connections": (path(117, 7, 17, **LOSS), "loss", "loss"),
    "slower since the trial": (path(60, 64, 5, **LOSS), "loss", "loss"),
    "the most fill it": (path(60, 64, 5, **LOSS, round_trip_s=0.18), "rate", "loss"),
    "BBR bears loss": (path(320, 64, 5, **LOSS, congestion_control="bbr"), "window", "window"),
    "no counts, but a trial": (changed(path(780, 8, 210), tcp=None), "rate", None),
    "no counts": (changed(path(320, 64, 5), tcp=None), None, None),
    "counts of a tunnel": (path(320, 64, 5, **WINDOW, least_round_trip_s=2e-5), None, None),
    "relayed": (changed(path(320, 64, 5, **LOSS), path="relayed"), None, None),
    "chunks": (path(100, None, None), None, None),
    "unsettled": (changed(path(100, 4, 25, **WINDOW), is_settled=False), None, None),
    "one would do": (path(50, 3, 52, **LOSS), "rate", None),
    "starved": (changed(path(780, 8, 210, **WINDOW), lateness_s=0.1), None, None),
    "short": (path(940, 1, None, 0.002), "rate", None),
    "short, full": (path(94, 1, None, 0.002, loss=0.03, round_trip_s=0.04), "rate", None),
    "short, lossy": (path(20, 1, None, 0.002, loss=0.05), "loss", None),
    "short, small buffers": (path(130, 1, None, 0.004, window_limited=0.9), "window", None),
    "a slow reader nearby": (path(900, 1, None, 1e-4, window_limited=0.9), "rate", None),
}


@pytest.mark.parametrize(("found", "limit", "of_each"), CASES.values(), ids=CASES)
def test_the_limit_is_named(found: Finding, limit: str | None, of_each: str | None) -> None:
    verdict = verdict_of(found)
    assert (verdict.limit, verdict.connection_limit) == (limit, of_each)
    if limit is not None:
        assert verdict.words.startswith(limit) and verdict.advice[0].startswith(limit)
    assert verdict.advice


def test_the_words_say_what_is_known_and_what_to_do() -> None:
    def said(case: str, **fields: Any) -> str:
        verdict = verdict_of(changed(CASES[case][0], **fields))
        return " ".join([verdict.words, *verdict.advice])

    assert "rate; loss (0.2 %) holds one connection to 17 Mbit/s" in said("filled despite loss")
    assert "tcp_wmem" in said("window") and "bbr" not in said("window")
    assert "bbr" in said("loss") and "tcp_wmem" not in said("loss")
    assert said("no counts").startswith("window or loss")
    assert "link of the relay" in said("relayed") and "data port" in said("chunks")
    assert "idle" in said("thin", lateness_s=0.02) and "idle" not in said("thin")


def test_the_first_connection_is_judged_apart_and_those_to_other_sites_not_at_all() -> None:
    def usage(segments: int, repeated: int, limited_s: float, trip_s: float = 0.1) -> TcpUsage:
        return TcpUsage(trip_s, trip_s, segments, repeated, segments / 1000, limited_s, "cubic")

    now = {"other site": usage(5000, 5000, 5.0, 0.001)}
    watch = TcpWatch(lambda: dict(now))
    assert watch.evidence() is None
    now["first"] = usage(1000, 0, 0.5)
    watch.look()
    now |= {"first": usage(2000, 300, 0.5), "second": usage(1000, 300, 0.0)}
    watch.look()
    watch.begin_steady()
    now |= {"first": usage(3000, 310, 0.5), "second": usage(4000, 330, 1.0)}
    found = watch.evidence()
    assert found is not None and found.least_round_trip_s == 0.1
    assert (found.loss_alone, found.window_limited_alone) == (0.0, 0.5)
    assert (found.loss, found.window_limited) == (40 / 4000, 1 / 4)


@pytest.mark.skipif(sys.platform != "linux", reason="other systems do not tell")
def test_the_kernels_counts_are_read_from_the_right_places() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        with socket.create_connection(server.getsockname()) as own, server.accept()[0] as other:
            for _ in range(7):
                own.sendall(b"x")
                assert other.recv(1)
            usage = tcp_usage(own)
        assert usage is not None and usage.segments - usage.repeated == 7
        assert 0 < usage.least_round_trip_s < 60 and usage.congestion_control.isidentifier()
        assert tcp_usage(own) is None
    local, far = socket.socketpair()
    with local, far:
        assert tcp_usage(local) is None
