"""A receiver measures the rate of each peer's payload, for as long as that is under way."""

import asyncio
import time
from typing import Any

import pytest
import torch

from gossamer.cluster.process.reports.peer_logs import RateLog
from gossamer.cluster.transport import chunked
from gossamer.cluster.transport.limits import Limits
from gossamer.cluster.transport.pacing import Meter
from gossamer.cluster.transport.wire import EAGER_BYTES, chunk_of
from gossamer.comm.traffic import CONTROL, Tag
from gossamer.core.throughput import Throughput
from harnesses.transports import connected

PATIENCE_S = 30.0


def test_time_counts_once_and_only_while_payload_is_under_way() -> None:
    achieved = Throughput()
    assert achieved.recent_rate is None
    # Within an earlier one, around earlier ones, after a pause, and learnt late.
    for since, until in [(1, 2), (1, 1.5), (3, 4), (0, 5), (100, 101), (50, 52), (51, 53)]:
        achieved.add(90, since, until)
    assert (achieved.num_bytes, achieved.seconds) == (630, 5 + 1 + 3)


def test_the_recent_rate_follows_a_link_that_has_become_slow() -> None:
    achieved = Throughput()
    for index in range(1000):
        achieved.add(1000 if index < 700 else 10, 100 * index, 100 * index + 1)
    assert achieved.recent_rate == pytest.approx(10, rel=0.01)
    assert achieved.num_bytes / achieved.seconds == 703


@pytest.mark.extended
@pytest.mark.parametrize("chunked_max", [1e3, 1e9], ids=["pushed", "chunks"])
async def test_a_receiver_measures_payload_and_not_the_pauses(chunked_max: float) -> None:
    rate = 1e6
    payload = torch.zeros(250_000, dtype=torch.uint8)
    limits = Limits(keepalive=PATIENCE_S, chunked_max=chunked_max)
    async with connected(limits, rate=rate) as (sender, receiver):
        sending_s = 0.0
        for step in range(2):
            await asyncio.sleep(0.1)
            await sender.send(
                1, Tag("vote", 0, step), payload[:30_000], traffic=CONTROL
            ).delivered()
            await sender.send(1, Tag("small", 0, step), payload[:100]).delivered()
            began_s = time.monotonic()
            await sender.send(1, Tag("mix", 0, step), payload).delivered()
            sending_s += time.monotonic() - began_s
        achieved = receiver.routes[0].achieved
        assert achieved.num_bytes == 2 * payload.nbytes
        assert achieved.num_bytes / rate / 2 < achieved.seconds <= sending_s
        assert sender.routes[0].achieved.recent_rate is None


def test_a_fitting_chunk_is_at_most_the_payload_that_has_shown_it() -> None:
    assert chunked.fitting_chunk_bytes(600_000, seconds=0.001, period_s=1.0) == 600_000
    assert chunked.fitting_chunk_bytes(600_000, seconds=3.0, period_s=1.0) == 100_000


async def test_a_payload_begins_with_the_chunks_that_the_last_has_shown_to_fit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sizes = []

    def noted_chunk(raw: torch.Tensor, start: int, end: int) -> bytes:
        sizes.append(end - start)
        return chunk_of(raw, start, end)

    monkeypatch.setattr(chunked, "chunk_of", noted_chunk)
    monkeypatch.setattr(chunked, "_chunk_s", lambda period_s: PATIENCE_S)
    payload = torch.zeros(500_000, dtype=torch.uint8)
    async with connected(Limits(keepalive=PATIENCE_S)) as (sender, _):
        await sender.send(1, Tag("mix", 0, 0), payload).delivered()
        assert len(sizes) > 1
        sizes.clear()
        sender.routes[0].sent = Meter()  # as after a pause
        await sender.send(1, Tag("mix", 0, 1), payload).delivered()
        assert sizes == [payload.nbytes]


async def test_the_wait_for_room_and_what_came_meanwhile_do_not_count() -> None:
    payload = torch.zeros(2 * EAGER_BYTES, dtype=torch.uint8)
    limits = Limits(keepalive=PATIENCE_S, chunked_max=1e9, untaken_max=1000)
    async with connected(limits) as (sender, receiver):
        await sender.send(1, Tag("untaken", 0), payload[:1000]).delivered()
        answered = sender.counters.bytes_received
        transfer = sender.send(1, Tag("mix", 0), payload)
        while sender.counters.bytes_received == answered:  # until it is told to wait
            await asyncio.sleep(0.01)
        asked_s = time.monotonic()
        await receiver.recv(0, Tag("mix", 0), PATIENCE_S)
        achieved = receiver.routes[0].achieved
        assert 0 < achieved.seconds <= time.monotonic() - asked_s
        assert achieved.num_bytes == payload.nbytes - EAGER_BYTES
        await transfer.delivered()


async def test_a_relayed_pair_is_reported_without_payload_and_events_become_rare() -> None:
    events: list[dict[str, Any]] = []
    async with connected() as (_, receiver):
        log = RateLog(receiver, "worker 1", events.append)
        log.emit_if_due(0.0)
        assert not events and not log.for_report()["pairs"]
        (route,) = receiver.routes
        route.ranks_path = "relayed"
        (pair,) = log.for_report()["pairs"]
        assert dict(pair) == {"source": 0, "destination": 1, "bytes_per_s": None, "path": "relayed"}
        log.emit_if_due(0.0)
        log.emit_if_due(10.0)
        assert [event["sources"]["worker 0"]["path"] for event in events] == ["relayed"]
        for second in range(20, 3600):
            route.achieved.add(100, second, second + 0.5)
            log.emit_if_due(second)
        assert 10 < len(events) < 40
        log.emit()
        assert events[-1]["sources"]["worker 0"]["bytes"] == 100 * 3580
