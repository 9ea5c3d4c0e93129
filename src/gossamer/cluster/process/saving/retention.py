"""Checkpoints fill the disk, but a resume, a rollback or the best model may need older ones.

`Keeper` applies the coordinator's retention policy to one process's checkpoints, keeps candidates
for the best round until the coordinator's *verdict* on them, and moves aside the checkpoints that a
rollback has abandoned.
"""

from collections.abc import Sequence
from functools import cached_property
from operator import itemgetter
from pathlib import Path

from gossamer.cluster.bucket.remote import UrlCopy
from gossamer.cluster.checkpoints.abandoned import (
    ROLLBACKS,
    abandoned_name,
    read_rollbacks,
    write_rollbacks,
)
from gossamer.cluster.checkpoints.checkpoint import Checkpoints
from gossamer.cluster.checkpoints.user_state import has_objects
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.model.best_record import BestRecord
from gossamer.cluster.model.results import abandon_results
from gossamer.core.files.checkpoint_folders import newest_whole
from gossamer.notices import notify
from gossamer.runtime.host_budget import CANDIDATES_MAX
from gossamer.runtime.membership.lineage import Retention, last_generation, series_of
from gossamer.runtime.membership.protocol import BestVerdict, Rollback, Series, View
from gossamer.stored.checkpoints import VERSIONS


class Keeper:
    """Decides which checkpoints a worker or syncer retains, on its disk and in remote storage."""

    def __init__(self, checkpoints: Checkpoints, copies: UrlCopy | None) -> None:
        self._checkpoints = checkpoints
        self._copies = copies
        self._recorded: Sequence[Rollback] = ()

    def kept(self) -> tuple[Series, ...]:
        """Return the rounds that have a local or remote checkpoint, without reading the disk."""
        remote = {} if self._copies is None else self._copies.labels
        return series_of(remote | self._checkpoints.labels())

    def known_rollbacks(self, run_id: str) -> tuple[Rollback, ...]:
        """Return the run's rollbacks, as recorded in this process's folder or its parent."""
        root = self._checkpoints.root
        return read_rollbacks([root, root.parent], run_id)

    def follow(self, view: View) -> None:
        """Adopt the checkpoint retention policy and the best round from the coordinator's `view`.

        While the run is stopping for a rollback, no checkpoint is removed.
        """
        is_pending = self._checkpoints.generation < last_generation(view.rollbacks)
        newest = None if is_pending else view.keep_checkpoints
        self._retain(Retention(newest, view.milestone_every, view.checkpoints.kept))
        self.take_verdict(view.checkpoints.verdict)

    @cached_property
    def best(self) -> BestRecord:
        """Return the stored record of which round has the best held-out loss, and of candidates.

        The file is read at the first use, which comes after the download from remote storage.
        """
        checkpoints = self._checkpoints  # a new coordinator may not have adopted their run id yet
        ids = (label.get("run_id") for label in checkpoints.labels().values())
        return BestRecord.read(checkpoints.root, next(ids, checkpoints.run_id))

    def hold(self, number: int, loss: float) -> None:
        """Protect round `number`'s checkpoint from removal until the coordinator picks the best.

        They pile up while this learner is ahead of the others, or the coordinator is unreachable.
        If there are too many, or the disk lacks room, those with the lowest losses are kept.
        """
        waiting = sorted((self.best.waiting | {number: loss}).items(), key=itemgetter(1))
        self._note_best(self.best.verdict, dict(waiting[:CANDIDATES_MAX]))

    def take_verdict(self, verdict: BestVerdict | None) -> None:
        """Apply the coordinator's choice of the best round to a worker's checkpoints.

        The best round's checkpoint is kept. The other rounds that were judged may now be removed.
        """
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
        """Write the run's list of rollbacks to the folder, if it has grown. Raises `OSError`."""
        if last_generation(view.rollbacks) > last_generation(self._recorded):
            write_rollbacks(self._checkpoints.root / ROLLBACKS, view.run_id, view.rollbacks)
            self._recorded = view.rollbacks

    def enter(self, view: View, generation: int) -> None:
        """On joining the run, move aside the checkpoints and results that rollbacks have abandoned.

        New checkpoints are labelled with `generation`, which rises at each restart of the run.
        """
        self._checkpoints.generation = generation
        if rollbacks := view.rollbacks_until(generation):
            self.record(view)
            self._checkpoints.abandon(rollbacks)
            abandon_results(self._checkpoints.root, rollbacks)
            if self._copies is not None:
                self._copies.abandon(rollbacks)

    def skipped_to(self, rollbacks: Sequence[Rollback], *, has_loader: bool) -> Path | None:
        """Return the checkpoint whose data position to resume from after a `--skip-data` rollback.

        That is the newest checkpoint that the rollback abandoned. None if there is none, if no data
        is to be skipped, or if this process has saved since the rollback. A prepared loader
        (`has_loader`) skips without a checkpoint, so its user needs no notice.
        """
        checkpoints = self._checkpoints
        has_saved_since = checkpoints.offer().generation >= last_generation(rollbacks)
        if has_saved_since or not rollbacks[-1].skip_data:
            return None
        newest = newest_whole(checkpoints.root / abandoned_name(rollbacks), VERSIONS)
        if has_loader:
            return newest
        if newest is not None and has_objects(newest):
            notify(
                "data_skipped",
                f"--skip-data: the objects of gm.join(state=...) continue from {newest}; data is "
                f"skipped only if its loader is among them",
                severity="info",
            )
        elif newest is not None or checkpoints.numbers():  # a new worker has nothing to skip
            why = "its loader is not in `run.prepare` or `state=`"
            if newest is None:
                why = f"it has no checkpoint after round {rollbacks[-1].to_round}"
            message = f"--skip-data cannot move this program's data: {why}"
            notify("data_not_skipped", f"{message}, so the same batches may come again")
        return newest
