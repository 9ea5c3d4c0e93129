"""A worker's checkpoints: when one is taken, and what it holds. `saver` writes the files.

Workers can resume together only from a round that all of them have saved. So the coordinator plans
the rounds to save (`runtime.membership.checkpoint_plan`), from the round and save times that
workers report. `SaveSchedule` is the worker's side: it follows the plan, and reports those times.
"""

import asyncio
import copy
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import median_low
from typing import Any

from gossamer.cluster.checkpoints.checkpoint import (
    ANCHORED,
    EVALUATES_ANCHOR,
    SHARED_MODEL,
    Snapshot,
)
from gossamer.cluster.checkpoints.user_state import GENERATORS, SHARDS
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.job import Work
from gossamer.cluster.process.member import Member
from gossamer.cluster.process.saving.folder import ProcessFolder
from gossamer.cluster.process.saving.save_turns import may_replace
from gossamer.cluster.process.saving.saver import LACKS_LAST, LastCheckpoint, Saver
from gossamer.cluster.process.saving.shutdown import Leaving, Shutdown
from gossamer.cluster.process.saving.state_copies import StateCopySender
from gossamer.comm.context import MethodState
from gossamer.decoupled.anchored_average import Anchored
from gossamer.notices import notify, notify_once
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.membership.checkpoint_plan import (
    INTERVAL_LEAST_S,
    SAVING_SHARE,
    SMALL_MODEL_BYTES,
)
from gossamer.runtime.membership.lineage import ALL_SITES, INTERIM, whole_round
from gossamer.runtime.membership.protocol import CheckpointPlan, Rollback, Saving, View
from gossamer.runtime.membership.settings import AUTO, Interval
from gossamer.runtime.membership.stops import LONG_ROUND_S
from gossamer.training.replica import Replica

_LABEL = "saving"  # the key in a checkpoint's metadata
_ROUNDS_TIMED = 15
_UNMERGED_MAX = 2  # rounds of a site's steps that merged weights may lack, to be evaluated
_LAST_COPY_S = 2.0  # the wait for the last copy of `state=` to be stored


class SaveSchedule:
    """Decides after which rounds a worker saves a checkpoint.

    It follows the coordinator's plan, unless the worker's own `checkpoint_every` (`given`) is a
    number of rounds.
    """

    def __init__(self, given: Interval | None, model_bytes: int) -> None:
        self.own_rounds = given if isinstance(given, int) else None
        self._fixed = Saving(given=given, is_large=model_bytes >= SMALL_MODEL_BYTES)
        self._rounds_s: deque[float] = deque(maxlen=_ROUNDS_TIMED)

    def every(self, plan: CheckpointPlan) -> int:
        """Return the current number of rounds between checkpoints; 0 means no checkpoints."""
        return plan.every if self.own_rounds is None else self.own_rounds

    def is_automatic(self, plan: CheckpointPlan) -> bool:
        """Return whether the user has left the interval to the run."""
        return {self._fixed.given, plan.given} <= {None, AUTO}

    def is_due(self, view: View, completed: int, *, is_end: bool) -> bool:
        """Return whether a checkpoint is due after `completed` rounds."""
        plan = view.checkpoints
        if self.every(plan) and (is_end or completed in plan.kept):
            return True
        periods = (self.own_rounds, view.milestone_every, view.evaluated_every)
        is_planned = self.own_rounds is None and plan.is_due(completed)
        return is_planned or any(every and completed % every == 0 for every in periods)

    def is_evaluated(self, view: View, completed: int, every: int) -> bool:
        """Return whether the model is to be evaluated after `completed` rounds.

        It is at each multiple of `every`, and at the first checkpointed round from there on.
        """
        if not every or completed < every:
            return False
        since = range(completed - completed % every, completed + 1)
        saved = (number for number in since if self.is_due(view, number, is_end=False))
        return completed in (since[0], next(saved, None))

    def warn_of_conflict(self, plan: CheckpointPlan) -> None:
        """Warn if the worker's and the run's `checkpoint_every` differ, and say which applies."""
        given = self._fixed.given
        if None not in (given, plan.given) and given != plan.given:
            used = plan.given if self.own_rounds is None else given
            notify_once(
                "setting_replaced",
                f"checkpoint_every is {given} in this worker's program or recipe, and {plan.given} "
                f"in the run; this worker uses {used}. Set it for the run only",
            )

    def label(self, plan: CheckpointPlan) -> dict[str, Any]:
        """Return the checkpoint plan's interval and retained rounds, as checkpoint metadata.

        They are stored because a coordinator may lose them.
        """
        return {_LABEL: {"interval": plan.given, "kept": list(plan.kept)}}

    def resume(self, document: Mapping[str, Any]) -> None:
        """Restore the checkpoint interval and the retained rounds from a checkpoint's metadata."""
        stored = document.get(_LABEL, {"interval": 1, "kept": ()})
        interval = stored["interval"] if self._fixed.given is None else None
        update = {"stored_interval": interval, "stored_kept": tuple(stored["kept"])}
        self._fixed = self._fixed.model_copy(update=update)

    def time_round(self, seconds: float) -> None:
        """Record the duration of a round; 0 means unknown, and is ignored."""
        if seconds:
            self._rounds_s.append(seconds)

    def report(self, plan: CheckpointPlan, save_s: float, upload_s: float | None) -> Saving:
        """Return this worker's settings and timings, from which the coordinator plans checkpoints.

        `upload_s` is None if the worker has no remote storage.
        """
        times = {"round_s": median_low(self._rounds_s or [0.0]), "save_s": save_s}
        url = {"has_url": upload_s is not None, "upload_s": upload_s or 0.0}
        return self._fixed.model_copy(update={"every": self.every(plan), **times, **url})


@dataclass(eq=False, kw_only=True)
class Checkpointer:
    """Takes one worker's checkpoints at its boundaries. Without a folder it takes none.

    Args:
        member: returns the worker's current connections; called only once it has joined.
        may_overlap: the model is large enough to write checkpoints while it trains.
        defers_last: the checkpoint of the run's end is written after the program's loop.
        state_copies, write_template: of a program.
        has_evaluate: the program has given `evaluate=`.
    """

    schedule: SaveSchedule
    shutdown: Shutdown
    member: Callable[[], Member]
    may_overlap: bool
    state_copies: StateCopySender | None
    write_template: Callable[[Path], None] | None
    defers_last: bool = False
    has_evaluate: bool = False
    saver: Saver | None = None
    rollbacks: Sequence[Rollback] = ()  # of the run, until the worker's last entry
    _folder: ProcessFolder = field(default_factory=ProcessFolder)
    _has_template: bool = False  # the template for exports of checkpoints is in the folder
    _follows_trainer: bool = False  # see `note_trainer_save`
    _trainer_step: int = 0  # of a Trainer's last checkpoint
    _taken_s: float = field(default_factory=time.monotonic)  # when the last checkpoint was taken
    _boundary_s: float = field(default_factory=time.monotonic)  # when the last round ended

    def use(self, folder: ProcessFolder, saver: Saver) -> None:
        """Save to this folder from now on."""
        self._folder = folder
        self.saver = saver
        self.shutdown.saver = saver

    @property
    def every(self) -> int:
        """The present number of rounds between checkpoints; 0: there are none."""
        return self.schedule.every(self.member().view().checkpoints)

    @property
    def holds_copies(self) -> bool:
        """True if rounds without a checkpoint are copied to memory, in case of SIGTERM."""
        return bool(self.every) and self.shutdown.needs_copies and self._may_copy

    def is_due(self, ctx: WorkerContext, index: int) -> bool:
        """Return whether round `index` gets a checkpoint.

        It does if the schedule says so, or if the latest rollback has returned the run to it.
        """
        is_end = index >= ctx.num_rounds
        is_first = any(index == last.to_round for last in self.rollbacks[-1:])
        return is_first or self.schedule.is_due(self.member().view(), index, is_end=is_end)

    def evaluates_anchor(self, anchored: Anchored) -> bool:
        """Return whether `evaluate=` gets the merged weights, which a best round's export then has.

        It does not if they are old, as its result would stand still while training goes on.
        """
        record = anchored.record
        is_recent = all(record.versions) and max(record.steps) <= _UNMERGED_MAX * record.round_steps
        return self.has_evaluate and self.member().has_peers and is_recent

    def note_trainer_save(self, first_step: int) -> None:
        """Ask for an interim checkpoint if a Trainer saves more often than the run.

        Nobody can resume the run from a Trainer's files, yet its user counts on their interval.

        Args:
            first_step: at which this process has begun to train.
        """
        member = self.member()
        step = member.replica().steps_completed
        steps_between = step - max(self._trainer_step, first_step)
        self._trainer_step = step
        is_rarer = self.every * member.job.method.inner_steps > steps_between
        self._follows_trainer = is_rarer and time.monotonic() >= self._taken_s + LONG_ROUND_S

    def wants_interim(self) -> bool:
        """Return whether an *interim* checkpoint is due: one in the middle of a round.

        It follows a Trainer's own, or a part of a round that is longer than the usual interval.
        """
        if self.saver is None or not self.schedule.is_automatic(self.member().view().checkpoints):
            return False
        interval_s = max(INTERVAL_LEAST_S, self.saver.cost_s / SAVING_SHARE)
        is_long = time.monotonic() > max(self._taken_s, self._boundary_s) + interval_s
        return self._follows_trainer or is_long

    async def save_interim(self, ctx: WorkerContext, state: MethodState) -> None:
        """Save a paused round as if it were complete; after a resume the next one has the rest."""
        completed = copy.copy(state)
        completed.rounds_completed += 1
        await self.save(ctx, completed, overlaps=self.may_overlap)

    async def pass_boundary(
        self, ctx: WorkerContext, state: MethodState, *, leaves: Callable[[], bool], is_first: bool
    ) -> bool:
        """Save the completed round if that is due, and return whether the worker can leave now.

        Args:
            leaves: returns whether the worker is to leave at this boundary.
            is_first: the worker has entered the run at this boundary.
        """
        index = state.rounds_completed
        self._boundary_s = time.monotonic()
        if is_first:
            self._taken_s = self._boundary_s
        is_last = leaves()
        # The full checkpoint of a stop may hold room that a Trainer is about to need.
        shrinks = is_first and bool(self.every) and not self._has_full_place
        if index and (is_last or shrinks or self.is_due(ctx, index)):
            is_end = index >= ctx.num_rounds
            overlaps = self.may_overlap and not (is_last or is_end)
            await self.save(ctx, state, overlaps=overlaps, is_last=is_last, is_end=is_end)
            if not is_last and self.saver is not None and leaves():  # a signal came
                await self.saver.finish()
                is_last = self.saver.saved_round == index
        elif not is_first:
            await self._pass_unsaved(ctx, state)
        if self._folder.disk is not None:
            self._folder.disk.plan(self.member().view(), ctx.num_rounds, self.every)
        return is_last

    async def save(
        self,
        ctx: WorkerContext,
        state: MethodState,
        *,
        overlaps: bool = False,
        is_last: bool = False,
        is_end: bool = False,
    ) -> None:
        """Write a checkpoint; in the background if it `overlaps` the training.

        Args:
            is_last, is_end: the worker stops after this round; the run ends with it.
        """
        self._follows_trainer = False
        self._taken_s = time.monotonic()
        await self._save_template()
        await ctx.complete_boundary()  # also for a program that ends here without a folder
        if self.saver is None:
            return
        is_full = is_last or await self._has_place()
        take = partial(self._snapshot, ctx.replica, state, tuple(ctx.left_out), is_full=is_full)
        has_turn = await self._has_turn(state.rounds_completed)
        if is_full and is_end:
            await self._save_end(self.saver, take, state.rounds_completed)
        elif has_turn and is_end:
            await self.saver.save_last(take)
        elif has_turn and overlaps and self._may_copy:
            await self.saver.save_in_background(take, self._workers_here())
        elif has_turn:
            await self.saver.save(take, is_last=is_last)
        if self.state_copies is not None:
            sending = self.state_copies.start_sending()
            if is_last or state.rounds_completed >= self.member().last_round:
                await asyncio.wait([sending], timeout=_LAST_COPY_S)

    def hold(self, ctx: WorkerContext, index: int, loss: float) -> None:
        """Protect an evaluated round's checkpoint, if any, from removal, as it may be the best."""
        if self._folder.keeper is not None and index and self.is_due(ctx, index):
            self._folder.keeper.hold(index, loss)

    def upload(self) -> None:
        """Upload the new checkpoint to remote storage if that is due, or if it may be the last."""
        if self._folder.copies is not None and self.saver is not None:
            if self.saver.saved_round > self.member().progress.rounds_completed:  # an interim one
                return
            is_planned = self.shutdown.leaving is Leaving.NO and self.schedule.own_rounds is None
            every = self.member().view().checkpoints.upload_every if is_planned else 1
            self._folder.copies.note_saved(self.saver.saved_round, every)

    def update_report(self, client: Client, job: Work, view: View | None) -> None:
        """Refresh the checkpoint settings and timings that `client` reports to the coordinator."""
        folder = self._folder
        if self.saver is not None:
            assert folder.keeper is not None and folder.checkpoints is not None
            plan = CheckpointPlan() if view is None else view.checkpoints
            upload_s = None if folder.copies is None else folder.copies.upload_s
            whole = whole_round(folder.checkpoints.labels()) or 0
            kept = {"verdict": folder.keeper.best.verdict, "whole_round": whole}
            kept["has_model"] = folder.disk is not None and folder.disk.has_result
            saving = self.schedule.report(plan, self.saver.cost_s, upload_s)
            client.saving = saving.model_copy(update=kept)
        if job.method.starts_from_syncers(job.training.workers):
            borrows = not job.settings.needs_donor
            client.saving = client.saving.model_copy(update={"borrows": borrows})

    async def _save_end(self, saver: Saver, take: Callable[[], Snapshot], index: int) -> None:
        """Save the run's last round, or only copy it if the program's model goes first."""
        if self.defers_last and not self._is_needed(saver.writing_round, index):
            await saver.abandon()
        if self.defers_last and self._may_copy:
            await saver.hold_last(take, self._workers_here())
        else:
            await saver.save_last(take)

    def _is_needed(self, number: int | None, last: int) -> bool:
        """Return whether a round's checkpoint has a use beside that of the `last` round."""
        if number is None or number == last or self._folder.checkpoints is None:
            return False
        retention = self._folder.checkpoints.retention
        return retention.is_milestone(number) or number in retention.best

    def is_behind_loop(self, index: int) -> bool:
        """Return whether a loop that ends after round `index` would wait for its checkpoint."""
        return self.defers_last and self.saver is not None and self.saver.writing_round == index

    @asynccontextmanager
    async def saving_at_failure(self) -> AsyncIterator[None]:
        """Write the copy of the run's end if the block does not succeed: a resume then needs it."""
        async with AsyncExitStack() as unless_ended:
            if self.saver is not None:
                unless_ended.push_async_callback(self.saver.write_last)
            yield
            unless_ended.pop_all()

    async def hand_over_last(self) -> LastCheckpoint | None:
        """Leave the copy of the run's end, if there is one, and the folder to a thread."""
        saver = self.saver
        if saver is None or saver.last is None:
            return None
        checkpoints = self._folder.checkpoints
        assert isinstance(checkpoints, WorkerCheckpoints)
        try:
            await asyncio.to_thread(checkpoints.admit, saver.last)
        except OSError as error:
            notify("checkpoint_failed", f"{error}; {LACKS_LAST}")
            saver.last = None
            return None
        checkpoints.admit = lambda _: None  # which would keep the program's model in memory
        self._folder.stays_locked = True
        assert self._folder.disk is not None
        return LastCheckpoint(saver.last, checkpoints, self._folder.copies, self._folder.disk.room)

    async def close(self) -> None:
        """Wait for a checkpoint that is being written, and free the memory of its copy."""
        if self.saver is not None:
            await self.saver.close()

    @property
    def _may_copy(self) -> bool:
        return self._folder.disk is None or self._folder.disk.room.budget.copies_in_memory

    @property
    def _has_full_place(self) -> bool:
        return self._folder.disk is None or self._folder.disk.allowed > 0

    async def _has_turn(self, index: int) -> bool:
        """Return whether to save a round; never all sites replace their only checkpoints."""
        disk = self._folder.disk
        assert self.saver is not None
        if disk is None or not (disk.room.budget.saves_in_turns and self.saver.saved_round):
            return True
        return await may_replace(self.member(), self.saver.saved_round, index, self.every)

    async def _has_place(self) -> bool:
        """Fit the host's budget anew, and return whether it has a place for a full checkpoint."""
        disk = self._folder.disk
        return disk is None or await self.member().in_thread("measuring its disk", disk.has_place)

    async def _save_template(self) -> None:
        root = self._folder.root
        if root is not None and self.write_template is not None and not self._has_template:
            with suppress(OSError):  # the checkpoint says what is wrong with the disk
                await self.member().in_thread("saving the configuration", self.write_template, root)
                self._has_template = True

    async def _pass_unsaved(self, ctx: WorkerContext, state: MethodState) -> None:
        """After a round without a checkpoint, copy the state to memory if SIGTERM would need it.

        Also back up the user's `state=`, so that a site that restarts repeats no data.
        """
        if self.saver is None:
            return
        if self.holds_copies:
            await ctx.complete_boundary()
            take = partial(self._snapshot, ctx.replica, state, tuple(ctx.left_out))
            await self.saver.hold(take, self._workers_here())
        copies = self.state_copies
        if copies is not None and copies.is_small:
            await self.member().in_thread("copying `state=`", copies.take, state.rounds_completed)
            copies.start_sending()

    def _snapshot(
        self, replica: Replica, state: MethodState, left_out: Sequence[int], *, is_full: bool = True
    ) -> Snapshot:
        member = self.member()
        job = member.job
        view = member.view()
        snapshot = Snapshot.at_boundary(replica, state, left_out)
        if anchored := job.method.anchored(state, replica.layout, job.training.workers):
            snapshot.tensors.update(anchored.tensors())
            snapshot.document[ANCHORED] = True
            if self.evaluates_anchor(anchored):
                snapshot.document[EVALUATES_ANCHOR] = True
        snapshot.document.update(self.schedule.label(view.checkpoints))
        if snapshot.number > member.progress.rounds_completed:
            snapshot.document[INTERIM] = True
        if view.data_weights is not None:
            log = view.log.member_log
            last = max(0, snapshot.number - 1)
            here = {worker for worker in log.of_round(last).workers if log.takes_part(worker, last)}
            here |= {peer.worker for peer in view.peers if peer.phase == "finished"}
            needed = {worker for worker, share in enumerate(view.data_weights) if share}
            snapshot.document[ALL_SITES] = needed <= here.difference(left_out)
            if state.update_base and member.has_peers:
                snapshot.document[SHARED_MODEL] = f"state.{state.update_base}"
        return self._with_user_state(snapshot if is_full else snapshot.weights_only())

    def _with_user_state(self, snapshot: Snapshot) -> Snapshot:
        if self.state_copies is None:
            return snapshot
        states = self.state_copies.take(snapshot.number)
        has_objects = bool(states.keys() - {GENERATORS, SHARDS})
        uploads = self._folder.copies
        if has_objects and self.member().has_own_data() and uploads is not None:
            notify_once(
                "state_in_bucket",
                f"this site's checkpoints go to {uploads.url} with the objects of `state=`, "
                f"which may hold examples of its own data; whoever can read that URL can read them",
                severity="info",
            )
        return snapshot.with_user_state(states)

    def _workers_here(self) -> int:
        """Return the number of running or joining workers on this worker's host, at least 1."""
        member = self.member()
        view = member.view()
        workers = {*view.running_workers(), *view.joining_workers()}
        hosts = {peer.worker: peer.address.rpartition(":")[0] for peer in view.peers}
        return max(1, sum(hosts.get(worker) == hosts.get(member.worker) for worker in workers))
