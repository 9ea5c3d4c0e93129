"""Keeps a process's checkpoints as its coordinator says, and follows the run's rollbacks."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cached_property
from operator import itemgetter
from pathlib import Path
from typing import Any

from gossamer.cluster.storage.abandoned import abandoned_name, read_rollbacks, write_rollbacks
from gossamer.cluster.storage.best_record import BestRecord
from gossamer.cluster.storage.checkpoint import Checkpoints, WorkerCheckpoints
from gossamer.cluster.storage.remote import UrlCopy
from gossamer.cluster.storage.results import abandon_results
from gossamer.cluster.storage.user_state import has_objects
from gossamer.membership.checkpoint_plan import OLDER_KEPT
from gossamer.membership.lineage import Retention, last_generation, series_of
from gossamer.membership.protocol import BestVerdict, Rollback, Series, View
from gossamer.membership.settings import CHECKPOINTS_KEPT
from gossamer.notices import notify
from gossamer.utils.checkpoint_folders import newest_whole
from gossamer.utils.units import format_bytes

# Checkpoints that wait for a verdict, as a learner is ahead or the coordinator away.
WAITING_MIN, WAITING_MAX, WAITING_BYTES = 2, 32, 2**30  # the bytes are those of their parameters


class Keeper:
    """The checkpoints by rounds of a worker or syncer, on its disk and at its URL."""

    def __init__(
        self,
        checkpoints: Checkpoints,
        copies: UrlCopy | None,
        emit: Callable[[str, dict[str, Any]], None],
    ) -> None:
        self._checkpoints = checkpoints
        self._copies = copies
        self._emit = emit
        self._told_older = -1  # the number of older checkpoints when the need was last told
        self._recorded: Sequence[Rollback] = ()

    def kept(self) -> tuple[Series, ...]:
        """Return the checkpoints for a report, without reading the disk."""
        remote = {} if self._copies is None else self._copies.labels
        return series_of(remote | self._checkpoints.labels())

    def known_rollbacks(self, run_id: str) -> tuple[Rollback, ...]:
        """Return the rollbacks that this folder records, or that of its launched run."""
        root = self._checkpoints.root
        return read_rollbacks([root, root.parent], run_id)

    def follow(self, view: View) -> None:
        """Take the run's retention. While it stops for a rollback, nothing is removed."""
        is_pending = self._checkpoints.generation < last_generation(view.rollbacks)
        newest = None if is_pending else view.keep_checkpoints
        self._retain(Retention(newest, view.milestone_every, view.checkpoints.kept))
        self.take_verdict(view.checkpoints.verdict)

    @cached_property
    def best(self) -> BestRecord:
        """Return the record of the best round; the first use follows the fetch from the URL."""
        checkpoints = self._checkpoints  # a coordinator with a new store has yet to take their id
        ids = (label.get("run_id") for label in checkpoints.labels().values())
        return BestRecord.read(checkpoints.root, next(ids, checkpoints.run_id))

    def hold(self, number: int, loss: float, model_bytes: int) -> None:
        """Keep an evaluated checkpoint until a verdict; of too many, those of the lowest losses."""
        most = min(max(WAITING_BYTES // max(1, model_bytes), WAITING_MIN), WAITING_MAX)
        waiting = sorted((self.best.waiting | {number: loss}).items(), key=itemgetter(1))
        self._note_best(self.best.verdict, dict(waiting[:most]))

    def take_verdict(self, verdict: BestVerdict | None) -> None:
        """Keep a worker's best round, and release the others that a new verdict covers."""
        verdict = BestVerdict.newest([verdict, self.best.verdict])
        is_worker = isinstance(self._checkpoints, WorkerCheckpoints)
        if is_worker and verdict is not None and verdict != self.best.verdict:
            waiting = {n: loss for n, loss in self.best.waiting.items() if n > verdict.judged}
            self._note_best(verdict, waiting)

    def _note_best(self, verdict: BestVerdict | None, waiting: dict[int, float]) -> None:
        self.best = BestRecord(run_id=self._checkpoints.run_id, verdict=verdict, waiting=waiting)
        self._retain(self._checkpoints.retention)
        self.best.write(self._checkpoints.root)
        if self._copies is not None:
            self._copies.note_best()

    def _retain(self, retention: Retention) -> None:
        retention = retention._replace(best=self.best.rounds)
        self._checkpoints.retention = retention
        if self._copies is not None:
            self._copies.retention = retention

    def record(self, view: View) -> None:
        """Write the run's rollbacks to the folder, if they are new. Raises `OSError`."""
        if last_generation(view.rollbacks) > last_generation(self._recorded):
            write_rollbacks(self._checkpoints.root, view.run_id, view.rollbacks)
            self._recorded = view.rollbacks

    def enter(self, view: View, generation: int) -> None:
        """Begin a generation, and move aside what its rollbacks have abandoned."""
        self._checkpoints.generation = generation
        if rollbacks := view.rollbacks_until(generation):
            self.record(view)
            self._checkpoints.abandon(rollbacks)
            abandon_results(self._checkpoints.root, rollbacks)
            if self._copies is not None:
                self._copies.abandon(rollbacks)

    def skipped_to(self, rollbacks: Sequence[Rollback]) -> Path | None:
        """Return the newest abandoned checkpoint, if a program is still to skip its data."""
        checkpoints = self._checkpoints
        has_saved_since = checkpoints.offer().generation >= last_generation(rollbacks)
        if has_saved_since or not rollbacks[-1].skip_data:
            return None
        newest = newest_whole(checkpoints.root / abandoned_name(rollbacks), checkpoints.versions)
        if newest is not None and has_objects(newest):
            notify(
                "data_skipped",
                f"--skip-data: the objects of gm.join(state=...) continue from {newest}; data is "
                f"skipped only if its loader is among them",
                severity="info",
            )
        elif newest is not None or checkpoints.numbers():  # a new worker has nothing to skip
            lacks = f"it has no checkpoint after round {rollbacks[-1].to_round}"
            why = lacks if newest is None else "it is not in gm.join(state=...)"
            message = f"--skip-data cannot move this program's data: {why}"
            notify("data_not_skipped", f"{message}, so the same batches may come again")
        return newest

    def tell_need(self, num_rounds: int, every: int = 1, *, beside: int = 0) -> None:
        """Say what disk the checkpoints need, if more than usual or more than is free.

        Args:
            every: rounds between checkpoints.
            beside: the number of others of that size, such as a syncer's newest merges.
        """
        checkpoints = self._checkpoints
        newest, milestone_every, older, best = checkpoints.retention
        is_told = self._told_older >= min(len(older), OLDER_KEPT)
        if is_told or newest is None or not (labels := checkpoints.labels()):
            return
        last = max(labels)
        milestones = sum(bool(label.get("milestone")) for label in labels.values())
        if milestone_every:
            milestones += num_rounds // milestone_every - last // milestone_every
        to_come = -((last - num_rounds) // every) if every else 0  # with the last round
        newest_given, newest = newest, min(newest, len(labels) + to_come)
        count = newest + len(older) + bool(best) + milestones + 1  # one is being written
        with suppress(OSError):  # the next checkpoint says what is wrong with the disk
            size, free = checkpoints.size_of(last), shutil.disk_usage(checkpoints.root).free
            self._told_older = len(older)
            also = f", {len(older)} older" if older else ""
            also += ", the best" if best else ""
            message = (
                f"checkpoints in {checkpoints.root} need up to "
                f"{format_bytes((count + beside) * size)} (the newest {newest}{also} and "
                f"{milestones} milestones, of {format_bytes(size)} each); "
                f"{format_bytes(free)} are free"
            )
            if (count - len(labels)) * size > free:
                advice = "make room, or change cluster.keep_checkpoints or cluster.milestone_every"
                notify("disk_too_small", f"{message}: {advice}")
            elif newest_given > CHECKPOINTS_KEPT or milestone_every:
                self._emit("disk", {"message": message})
