"""Milestones, the merges that a syncer keeps, and rollbacks that are killed half-way."""

import asyncio
import itertools
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from gossamer.cluster.bucket.home import Home
from gossamer.cluster.bucket.remote import UrlCopy
from gossamer.cluster.checkpoints.checkpoint import Snapshot
from gossamer.cluster.checkpoints.syncer import SyncerCheckpoints, SyncerRounds
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.process.saving.retention import Keeper
from gossamer.cluster.process.syncers.syncer_saving import MergeSaver
from gossamer.core.files.checkpoint_folders import read_sealed
from gossamer.runtime.membership.lineage import Retention, series_of
from gossamer.runtime.membership.protocol import Rollback
from harnesses.checkpoints import RUN, trained
from harnesses.notices import Notices

BACK = Rollback(
    generation=9, from_round=3, to_round=1, workers=(0,), skip_data=False, skipped_steps=0
)


def test_milestones_outlast_other_settings_and_are_verified_before_use(tmp_path: Path) -> None:
    for retention, rounds in ((Retention(4, 2), range(1, 6)), (Retention(3), range(6, 10))):
        checkpoints = WorkerCheckpoints(tmp_path, RUN)
        checkpoints.retention = retention
        for completed in rounds:
            checkpoints.save(*trained(completed))
    assert checkpoints.numbers() == (2, 4, 7, 8, 9)
    (tmp_path / "round-000002" / checkpoints.file).write_bytes(b"rotten")
    checkpoints = WorkerCheckpoints(tmp_path, RUN)
    assert not checkpoints.verify(2) and checkpoints.numbers() == (4, 7, 8, 9)


def test_a_report_does_not_grow_with_the_milestones() -> None:
    rounds = [*range(10, 100_000, 10), 99_996, 99_997, 99_998]
    series = series_of({number: {} for number in rounds})
    assert len(series) == 2 and [n for one in series for n in one.rounds] == rounds


def syncer_in(root: Path, generation: int = 0) -> tuple[SyncerCheckpoints, SyncerRounds]:
    merges = SyncerCheckpoints(root, RUN)
    merges.generation = generation
    merges.sweep()
    return merges, SyncerRounds(merges)


def keep(rounds: SyncerRounds, learner: int, done: int) -> None:
    rounds.note({learner: (done, 0)}, lambda _: True)
    rounds.keep(rounds.take_due())


def test_a_saved_round_waits_for_learners_until_one_has_completed_the_next(tmp_path: Path) -> None:
    _, rounds = syncer_in(tmp_path)
    taken = []
    for fast, slow in [(2, 2), (3, 2), (3, 3), (7, 6), (8, 6), (8, 7), (11, 8)]:
        rounds.note({0: (fast, 0), 1: (slow, 0)}, lambda number: number % 4 == 3)
        taken.append(rounds.take_due((0, 1)))
    assert taken == [{}, {}, {3: [0, 1]}, {}, {7: [0]}, {}, {11: [0]}]


def test_a_kept_round_has_no_merge_from_after_the_next_round(tmp_path: Path) -> None:
    merges, rounds = syncer_in(tmp_path)

    async def at_once(what: str, work: Callable[..., Any], *given: Any) -> Any:
        return work(*given)

    def snapshot(state: Any, number: int) -> Snapshot:
        return merges.snapshot(state, {}, None, number)

    async def merge_after(passed: list[int]) -> None:
        saver = MergeSaver(rounds, snapshot, merges.write, at_once, lambda: None)
        for number, done in enumerate(passed, 1):
            rounds.note({0: (done, 0)}, lambda _: True)
            await saver.save_if_due(trained(0)[1], number, [0])
            await saver.finish()

    rounds.retention = Retention(None)
    asyncio.run(merge_after([1, 4]))  # the syncer was cut off in between
    assert {n: label["merge"] for n, label in rounds.labels().items()} == {1: 1, 2: 1, 3: 1, 4: 2}


def test_a_learner_that_lags_is_not_part_of_a_kept_round(tmp_path: Path) -> None:
    merges, rounds = syncer_in(tmp_path)
    for learner, done in [(0, 1), (1, 1), (0, 2), (2, 1)]:
        merges.save(trained(0)[1])
        keep(rounds, learner, done)
    kept = {n: (label["merge"], label["learners"]) for n, label in rounds.labels().items()}
    assert kept == {1: (1, [0, 1]), 2: (2, [0])}


def test_a_round_that_gains_a_learner_after_its_copy_is_copied_again(tmp_path: Path) -> None:
    merges, rounds = syncer_in(tmp_path / "here")
    copy = UrlCopy(Home(merges.root, f"file://{tmp_path}/there"), stem=rounds.stem)
    for passes in ([(0, 1)], [(1, 1), (0, 2)]):
        for learner, done in passes:
            merges.save(trained(0)[1])
            keep(rounds, learner, done)
        copy.push()
        copy.bring_back(is_needed=True)  # waits for the copy
    assert read_sealed(tmp_path / "there/round-000001")["learners"] == [0, 1]
    assert not list(tmp_path.glob("there/merge-*"))


class Killed(BaseException):
    """The end of a process between two renames."""


def test_a_syncer_that_is_killed_at_any_rename_still_goes_back(tmp_path: Path) -> None:
    rename = Path.rename
    left = 0

    def dies(path: Path, target: Path) -> Path:
        nonlocal left
        if (left := left - 1) < 0:
            raise Killed
        return rename(path, target)

    for renames in itertools.count():
        root, left = tmp_path / str(renames), renames
        merges, rounds = syncer_in(root)
        for done in (1, 2, 3):
            merges.save(trained(done)[1])
            keep(rounds, 0, done)
        try:
            with mock.patch.object(Path, "rename", dies):
                syncer_in(root, 10)[1].abandon([BACK])
            break
        except Killed:
            merges, rounds = syncer_in(root, 11)
            rounds.abandon([BACK])
        assert merges.load(trained(0)[1]).rounds_completed == 1
        assert len(list(root.glob("abandoned-*/*"))) == 4
    assert renames == 5


@pytest.mark.parametrize(("rounds", "facts"), [(0, []), (1, ["after round 1"]), (2, ["state="])])
def test_a_program_that_cannot_skip_its_data_is_warned(
    notices: Notices, tmp_path: Path, rounds: int, facts: list[str]
) -> None:
    checkpoints = WorkerCheckpoints(tmp_path, RUN)
    for completed in range(rounds):
        checkpoints.save(*trained(completed + 1))
    rollbacks = [BACK.model_copy(update={"skip_data": True})]
    checkpoints.abandon(rollbacks)
    Keeper(checkpoints, None).skipped_to(rollbacks, has_loader=False)
    assert all(fact in line for fact, line in zip(facts, notices.problems, strict=True))
