"""The keepalive grows with a link's delay, and stays the run's own on a quiet link."""

import asyncio
import socket
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from gossamer.cluster.coordinator import hosted_run, server
from gossamer.cluster.net.channels import open_channel
from gossamer.cluster.net.keepalive import (
    GROWN_MAX_S,
    Keepalive,
    SilenceRule,
    _Connection,
    growing_timeout,
)
from gossamer.cluster.net.socket_info import MarkedSocket, can_read_sockets, marked_sockets
from gossamer.cluster.settings import CoordinatorSettings
from gossamer.runtime.membership.spec import Ping
from gossamer.sim.clock import VirtualLoop

KEEPALIVE_S = 3.5
QUIET = MarkedSocket(
    descriptor=-1,
    mark=1,
    cookie=1,
    is_connected=True,
    has_data=True,
    no_data_s=0.0,
    no_ack_s=0.0,
    round_trip_s=0.2,
)

needs_sockets = pytest.mark.skipif(not can_read_sockets(), reason="needs Linux's TCP_INFO")


def rule(*, carries_payload: bool = False, is_server: bool = False) -> SilenceRule:
    return SilenceRule(Keepalive(KEEPALIVE_S), carries_payload, is_server)


def allowed_after(
    given: SilenceRule, *readings: tuple[float, MarkedSocket], has_slept: bool = False
) -> float:
    """Return the silence that a connection may keep after readings at these times."""
    connection = _Connection.found(given, 0.0)
    for now_s, reading in readings:
        connection.note(reading, now_s, has_slept=has_slept)
    return connection.allowed_s(readings[-1][1])


def silent(seconds: float) -> MarkedSocket:
    return QUIET._replace(no_data_s=seconds, no_ack_s=seconds)


def test_a_quiet_link_is_lost_after_two_keepalives_however_long_it_is_silent() -> None:
    assert allowed_after(rule(), (1, QUIET), (7, silent(6)), (60, silent(59))) == 2 * KEEPALIVE_S


@pytest.mark.parametrize(("round_trip_s", "keepalive_s"), [(1, 4), (2, 24), (7, GROWN_MAX_S)])
def test_the_keepalive_is_four_round_trips_or_twelve_in_a_full_queue(
    round_trip_s: float, keepalive_s: float
) -> None:
    queued = QUIET._replace(round_trip_s=round_trip_s)
    assert allowed_after(rule(), (1, queued)) == KEEPALIVE_S / 2 + 1.5 * keepalive_s
    assert (
        allowed_after(rule(carries_payload=True), (1, queued)) == KEEPALIVE_S / 2 + 4 * keepalive_s
    )


def test_a_connection_outlasts_three_losses_in_a_row_in_a_full_queue() -> None:
    round_trip_s, timeout_s = 5.0, 10.0  # TCP's, which doubles
    queued = QUIET._replace(round_trip_s=round_trip_s)
    assert allowed_after(rule(), (1, queued)) > KEEPALIVE_S + (1 + 2 + 4) * timeout_s + round_trip_s


def test_a_silence_that_ends_is_a_delay_unless_this_process_was_frozen() -> None:
    readings = (1, QUIET), (6.75, silent(5.75)), (7, QUIET)  # the ping has waited 4 s
    assert allowed_after(rule(), *readings) == KEEPALIVE_S / 2 + 1.5 * 16
    assert allowed_after(rule(), *readings, has_slept=True) == 2 * KEEPALIVE_S


def test_a_delay_fades_only_while_the_peer_is_heard() -> None:
    queued = 1, QUIET._replace(round_trip_s=2.0)
    assert allowed_after(rule(), queued, (301, silent(300))) == KEEPALIVE_S / 2 + 1.5 * 24
    assert allowed_after(rule(), queued, (301, QUIET)) == 2 * KEEPALIVE_S


def test_one_site_s_queue_gives_a_server_no_patience_with_another() -> None:
    server = rule(is_server=True)
    assert allowed_after(server, (1, QUIET._replace(round_trip_s=7.0))) > 10 * KEEPALIVE_S
    assert allowed_after(server, (1, QUIET)) == 2 * KEEPALIVE_S


def test_every_second_attempt_to_connect_gets_twice_as_long(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(MarkedSocket, "shut_down", lambda _: None)
    channel = rule()
    unanswered = QUIET._replace(is_connected=False, has_data=False)
    keepalives = []
    for _ in range(4):
        attempt = _Connection.found(channel, 0.0)
        keepalives.append(attempt.allowed_s(unanswered) / KEEPALIVE_S)
        attempt.close(unanswered)
    assert keepalives == [3, 6, 3, 6]


def test_grpc_has_the_fixed_timeouts_where_sockets_cannot_be_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("gossamer.cluster.net.keepalive.can_read_sockets", lambda: False)
    assert rule().new_mark() == 1500 * KEEPALIVE_S
    assert rule().grpc_connect_s == 3 * KEEPALIVE_S


async def test_a_timeout_grows_during_its_wait() -> None:
    loop = asyncio.get_running_loop()
    timeouts_s = iter([0.01, 0.2, 0.2, 0.2])
    began_s = loop.time()
    with pytest.raises(TimeoutError):
        async with growing_timeout(lambda: next(timeouts_s)):
            await asyncio.Event().wait()
    assert loop.time() - began_s >= 0.2


def test_a_timeout_grows_for_as_long_as_the_queue_does() -> None:
    async def waited_s() -> float:
        loop = asyncio.get_running_loop()
        with pytest.raises(TimeoutError):
            async with growing_timeout(lambda: min(loop.time() + 10, GROWN_MAX_S)):
                await asyncio.Event().wait()
        return loop.time()

    with closing(VirtualLoop()) as virtual:
        assert virtual.run_until_complete(waited_s()) == GROWN_MAX_S


@needs_sockets
async def test_grpc_marks_its_sockets(monkeypatch: pytest.MonkeyPatch) -> None:
    """A release of gRPC that did not would notice a dead peer only after minutes."""
    mark = rule().new_mark()
    monkeypatch.setattr(SilenceRule, "new_mark", lambda _: mark)
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        async with open_channel(address, "", None, 60.0, largest_bytes=1) as channel:
            channel.get_state(try_to_connect=True)
            server.settimeout(60)
            accepted, _ = await asyncio.to_thread(server.accept)
            with accepted:
                (found,) = marked_sockets({mark})
    assert found.is_connected and not found.has_data


@pytest.mark.parametrize(
    ("later_s", "keepalive_s"), [(0, 32), (30, 16), (60, 8), (300, KEEPALIVE_S)]
)
def test_a_long_delay_fades_by_half_in_30_s(later_s: int, keepalive_s: float) -> None:
    keepalive = Keepalive(KEEPALIVE_S)
    keepalive.note_delay(8.0, 1000.0)
    for passed_s in range(later_s + 1):
        keepalive.note_delay(0.01, 1000.0 + passed_s)
    assert keepalive.seconds == pytest.approx(keepalive_s)


def test_a_ping_waits_for_the_delay_of_the_connection_that_was_just_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits_s = []

    async def dial(address: str, timeout_s: float) -> str:
        waits_s.append(timeout_s)
        return "silent"

    async def main() -> None:
        settings = CoordinatorSettings(
            store=tmp_path / "store", workers=2, rounds=9, deadline=120, configuration={}
        )
        coordinator = server.Coordinator(settings, clock=clock)
        coordinator.start_task(coordinator._tick())
        for delay_s in (0.0, 5.0, 0.0):
            monkeypatch.setattr(Keepalive, "longest_delay_s", delay_s)
            await asyncio.sleep(1.1)
            await coordinator._ping(Ping(0, 1, "127.0.0.1:1"))
        await coordinator.close()

    monkeypatch.setattr(hosted_run, "dial", dial)
    with closing(VirtualLoop()) as loop:
        clock = Mock(now=loop.time, sleep=asyncio.sleep)
        loop.run_until_complete(main())
    assert waits_s == pytest.approx([KEEPALIVE_S, 20, 20], rel=0.05)
