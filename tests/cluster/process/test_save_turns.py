"""Sites with room for one checkpoint never all replace theirs at once."""

import asyncio
from collections.abc import Container
from itertools import product
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from gossamer.cluster.process.saving.checkpointer import Checkpointer
from gossamer.cluster.process.saving.save_turns import await_turn_for_model, may_replace
from gossamer.cluster.process.saving.saver import Saver


def member(
    worker: int,
    saved: dict[int, int],
    *,
    stops: bool = False,
    hears: bool = True,
    with_model: Container[int] = (),
) -> Any:
    async def status() -> Any:
        rows = [
            SimpleNamespace(worker=w, saved_round=number, has_model=w in with_model)
            for w, number in saved.items()
        ]
        return SimpleNamespace(workers=rows)

    return SimpleNamespace(
        worker=worker,
        view=lambda: SimpleNamespace(
            running_workers=saved.keys, leaving=[*saved] * stops, peers=(), entries=()
        ),
        client=SimpleNamespace(connected=hears, status=status),
        progress=SimpleNamespace(count=lambda: None),
        report_every_s=0,
    )


@pytest.mark.parametrize("sites", [2, 3])
def test_only_the_site_with_the_newest_checkpoint_keeps_it_whatever_their_pace(sites: int) -> None:
    for rounds in product((3, 4, 5), repeat=sites):
        saved = dict(enumerate(rounds))
        keeping = [
            worker
            for worker, number in saved.items()
            if not asyncio.run(may_replace(member(worker, saved), number, number + 1, 1))
        ]
        assert [saved[worker] for worker in keeping] == [max(rounds)]


def test_at_a_stop_it_saves_after_another_site() -> None:
    saved = {0: 4, 1: 5}

    async def stop() -> bool:
        waiting = asyncio.create_task(may_replace(member(1, saved, stops=True), 5, 6, 1))
        assert await may_replace(member(0, saved, stops=True), 4, 6, 1)
        for _ in range(10):
            await asyncio.sleep(0)
        assert not waiting.done()
        saved[0] = 6
        return await waiting

    assert asyncio.run(stop())


@pytest.mark.parametrize("hears", [False, True])
def test_a_site_does_not_keep_an_old_checkpoint_for_ever(*, hears: bool) -> None:
    site = member(0, {0: 20, 1: 10}, hears=hears)
    found = [asyncio.run(may_replace(site, 20, index, 10)) for index in (30, 60, 70)]
    assert found == [False, False, True]


@pytest.mark.parametrize("how", [{}, {"overlaps": True}, {"is_last": True}, {"is_end": True}])
@pytest.mark.parametrize(("of_other", "writes"), [(4, 0), (6, 1)])
def test_every_way_of_saving_waits_for_its_turn(how: Any, of_other: int, writes: int) -> None:
    site = member(0, {0: 5, 1: of_other})
    site.in_thread = AsyncMock(return_value=False)  # no place for a full checkpoint
    site.view = Mock(return_value=Mock(running_workers=lambda: [0, 1], leaving=[], peers=[]))
    site.view().joining_workers = list
    checkpointer = Checkpointer(
        schedule=Mock(every=lambda _: 1),
        shutdown=Mock(),
        member=lambda: site,
        may_overlap=True,
        state_copies=None,
        write_template=None,
    )
    folder, saver = Mock(), AsyncMock(Saver, saved_round=5)
    folder.disk.room.budget = SimpleNamespace(saves_in_turns=True, copies_in_memory=True)
    checkpointer.use(folder, saver)
    asyncio.run(checkpointer.save(AsyncMock(left_out=()), Mock(rounds_completed=6), **how))
    assert len(saver.method_calls) == writes


@pytest.mark.parametrize(("hears", "keeping"), [(True, [1]), (False, [1, 2])])
def test_a_checkpoint_stays_until_another_site_has_the_model(
    *, hears: bool, keeping: list[int]
) -> None:
    saved = {0: 4, 1: 5, 2: 4}
    with_model: set[int] = set()

    async def end() -> None:
        sites = [member(worker, saved, hears=hears, with_model=with_model) for worker in saved]
        waits = [await_turn_for_model(site, saved[site.worker], 0.0) for site in sites]
        tasks = [*map(asyncio.create_task, waits)]
        for _ in range(10):
            await asyncio.sleep(0)
        assert [worker for worker in saved if not tasks[worker].done()] == keeping
        with_model.add(2)
        for site in sites:
            site.client.connected = True
        await asyncio.gather(*tasks)

    asyncio.run(end())
