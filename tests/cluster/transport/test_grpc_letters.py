"""Letters over gRPC, beyond the rules that all worlds share: queues, lives and bounds."""

import asyncio
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.cluster.transport.limits import Limits
from gossamer.cluster.transport.receiver import Receiver
from gossamer.cluster.transport.sender import Sending
from gossamer.comm.traffic import CONTROL
from gossamer.decoupled.letters import NOTHING, Letter
from harnesses.ports import reserve_address
from harnesses.transports import RUN, connected

PATIENCE_S = 20.0
LIMITS = Limits(keepalive=1.0, payload_max=100_000.0, untaken_max=50_000.0)


pair = partial(connected, LIMITS, grace_s=0.0)


async def taken(end: GrpcTransport, src: int, part: int = 0) -> Letter:
    seen = 0
    async with asyncio.timeout(PATIENCE_S):
        while (letter := end.poll(src, "a", part)) is None:
            seen = await end.mail(seen)
    return letter


async def test_letters_that_are_more_frequent_than_the_way_is_long_arrive() -> None:
    async with pair(delay_s=0.1) as (here, there):
        waiting = asyncio.create_task(taken(there, 0))
        step = 0
        while not waiting.done():
            step += 1
            here.post(1, "a", torch.ones(1), step=step, traffic=CONTROL)
            await asyncio.sleep(0.02)
        assert 1 <= (await waiting).step <= step


async def test_letters_do_not_queue_up_at_a_receiver_that_is_behind(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A busy syncer read ever older reports, and the answers to its pulls came ever later."""
    has_time, take = asyncio.Event(), Receiver._take

    async def late(*args: Any) -> None:
        await has_time.wait()
        await take(*args)

    monkeypatch.setattr(Receiver, "_take", late)
    async with connected(Limits(keepalive=600.0), grace_s=0.0) as (here, there):
        for step in range(1, 21):
            here.post(1, "a", torch.ones(1), step=step, traffic=CONTROL)
            while not all(sending.is_written for sending in here.letter_outbox._sendings):
                await asyncio.sleep(0.001)
        has_time.set()
        while (await taken(there, 0)).step < 20:  # the newest is not lost by waiting
            pass
        assert there.counters.taken_in + there.counters.refused.get("late", 0) <= 5


async def test_a_letter_without_a_payload_needs_no_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(Sending, "_stream")
    async with pair() as (here, there):
        here.post(1, "a", NOTHING, step=3, note=(7, -1), traffic=CONTROL)
        letter = await taken(there, 0)
        assert (letter.step, letter.note, letter.payload.tolist()) == (3, (7, -1), [0])


async def test_a_payload_without_a_stream_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Sending, "_stream", Sending._call)
    async with pair() as (here, there):
        here.post(1, "a", torch.ones(4), step=1, traffic=CONTROL)
        await next(iter(here.letter_outbox._sendings)).settled()
        assert (there.counters.refused, there.arrived()) == ({"malformed": 1}, ())


@pytest.mark.parametrize("payload", [NOTHING, torch.ones(1)])
async def test_where_nobody_listens_one_letter_waits(payload: torch.Tensor) -> None:
    async with pair() as (here, there):
        await there.close(0.0)
        for step in range(30):
            here.post(1, "a", torch.ones(1000), step=step)
            here.post(1, "b", payload, step=step, traffic=CONTROL)
            await asyncio.sleep(0)
        await asyncio.sleep(0.05)
        assert len(here.letter_outbox._sendings) <= 2


async def test_a_new_life_counts_from_the_beginning_before_anybody_tells_of_it() -> None:
    async with pair() as (here, there):
        here.post(1, "a", torch.ones(1), step=7)
        await taken(there, 0)
        again = GrpcTransport(0, RUN, listen="127.0.0.1:0", credentials=None, limits=LIMITS)
        await again.start()
        again.set_peer(1, here._peer(1).address or "")
        again.post(1, "a", torch.ones(1), step=1)
        assert (await taken(there, 0)).step == 1
        here.post(1, "a", torch.ones(1), step=8)  # of the life that is over
        again.post(1, "a", torch.ones(1), step=2)
        assert (await taken(there, 0)).step == 2
        while not there.counters.refused.get("life"):
            await asyncio.sleep(0.01)
        assert there.poll(0, "a") is None
        await again.close(0.0)


async def test_who_takes_part_anew_in_the_same_process_counts_from_the_beginning() -> None:
    async with pair() as (here, there):
        here.post(1, "a", torch.ones(1), step=7)
        await taken(there, 0)
        here.post(1, "a", torch.ones(1), step=8, part=1)
        while not there.letter_inbox.untaken_bytes(0):
            await asyncio.sleep(0.01)
        there.letter_inbox.begin()
        assert there.letter_inbox.untaken_bytes(0) == 0
        here.post(1, "a", torch.ones(1), step=3)
        assert (await taken(there, 0)).step == 3
        there.peer_lost(0)
        there.peer_back(0)
        here.post(1, "a", torch.ones(1), step=1)
        assert (await taken(there, 0)).step == 1


async def test_what_lies_untaken_is_bounded() -> None:
    """50 kB of a sender's letters, whatever their kinds; a newer one may take an older's place."""

    async with pair() as (here, there):
        for part in range(20):
            here.post(1, "a", torch.ones(2500), step=1, part=part)
        while there.counters.taken_in + there.counters.refused.get("crowded", 0) < 20:
            await asyncio.sleep(0.01)
        assert there.letter_inbox.untaken_bytes(0) <= 50_000
        assert there.counters.taken_in >= 4
        arrived = [part for part in range(20) if there.poll(0, "a", part) is not None]
        assert len(arrived) == there.counters.taken_in
        here.post(1, "a", torch.ones(2500), step=2, part=19)
        assert (await taken(there, 0, 19)).step == 2


@pytest.mark.parametrize(("has_finished", "expected"), [(False, 1), (True, 0)])
async def test_a_lost_letter_is_counted_unless_its_receiver_has_finished(
    has_finished: bool, expected: int
) -> None:
    lost = Mock()
    limits = Limits(keepalive=0.1)
    here = GrpcTransport(
        0, RUN, listen="127.0.0.1:0", credentials=None, limits=limits, on_lost_letter=lost
    )
    here.set_peer(1, reserve_address())  # where nobody listens
    if has_finished:
        here.peer_finished(1)
    for step in (1, 2):  # the first is replaced, and not lost
        here.post(1, "a", torch.ones(9), step=step)
    async with asyncio.timeout(PATIENCE_S):
        while here.letter_outbox._sendings:
            await asyncio.sleep(0.01)
    await here.close(0.0)
    assert lost.call_count == expected
