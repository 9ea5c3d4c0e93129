"""Programs under `gossamer.join` have no launcher to average their models when training ends.

So unless `Method.workers_agree`, their workers end by agreeing on one model
(`gossamer.runtime.model_agreement`). A worker that comes too late for that gets the model as
`late_sites` describes, and writes no files. The worker here also tracks the program's data position
and `state=` objects, and handles an early stop.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Any

from gossamer.cluster.outcome import report_outcome
from gossamer.cluster.process import late_sites
from gossamer.cluster.process.delivery import LateDelivery
from gossamer.cluster.process.run_end import finished_workers
from gossamer.cluster.process.state_copies import StateCopySender
from gossamer.cluster.process.worker import CLOSE_GRACE_S, WorkerProcess
from gossamer.cluster.storage.checkpoint import Snapshot
from gossamer.cluster.storage.remote import Home
from gossamer.cluster.storage.user_state import GENERATORS, SHARDS
from gossamer.comm.context import MethodState
from gossamer.errors import TooLate
from gossamer.events import cause_of_end
from gossamer.measure.pooled import Sums
from gossamer.membership.protocol import HeldOutLoss, View
from gossamer.notices import notify, notify_once
from gossamer.runtime.context import WorkerContext
from gossamer.utils.run_files import worker_name


class UserWorkerProcess(WorkerProcess):
    """The worker that runs inside a user's own training program, under `gossamer.join`.

    It adds to `WorkerProcess` the program's data position, early stopping, and the final averaging
    of the sites' models.
    """

    _recorded_round: int | None = None  # of a Trainer's newest evaluations
    _pooled_step: int | None = None

    _second_signal_note = ""
    _has_template = False  # the template for exports of checkpoints is in the folder

    @cached_property
    def _late_arrival(self) -> late_sites.LateArrival:
        return late_sites.LateArrival()

    @cached_property
    def _state_copies(self) -> StateCopySender:
        return StateCopySender(self._engine, self._copy_store)

    @property
    def is_given_up(self) -> bool:
        """Return whether the run has given up on this worker, so a hung process may be ended.

        That is so if it was evicted, or if it has missed its deadline and has a checkpoint to
        restart from; but never during slow work that it has announced.
        """
        if any(until_s > time.monotonic() for until_s in dict(self.progress.busy_works).values()):
            return False
        view = self._view
        has_saved = self._saver is not None and self._saver.saved_round > 0
        is_overdue = view is not None and self.peer_id in view.overdue
        return self._out_of_sync is not None or (is_overdue and has_saved)

    async def _enter(self) -> MethodState | None:
        return await self._late_arrival.receive_during(
            super()._enter(), self._member, lambda: self._ctx
        )

    async def _take_part_in_one_run(self) -> dict[str, Any]:
        try:
            return await super()._take_part_in_one_run()
        except TooLate:
            load = partial(self._late_arrival.load, is_averaged=self._ends_with_average)
            known = self._member, self._replica, self._home
            if not await self._in_thread("loading the final model", load, *known):
                raise
        text = "the run has ended before this site could take part; its program has the final model"
        notify("too_late", text, severity="info")
        report_outcome("late", text)
        rounds = self._last_round
        self.progress.rounds_completed = rounds
        return {
            "worker": self.worker,
            "run_id": self.run_id,
            "rounds_completed": rounds,
            "came_late": True,
            "train_loss": math.nan,  # programs print it
            **self.progress.totals(),
        }

    @cached_property
    def first_site(self) -> int:
        """The lowest worker that takes part in the run's end; to be read once this one has."""
        view = self._newest_view()
        finished = [peer.worker for peer in finished_workers(view)]
        return min([self.worker, *finished, *view.running_workers()])

    @property
    def _may_revise(self) -> bool:
        if self.summary is None or self.summary["failure"]:
            return False
        return self.first_site == self.worker and self._program.may_revise()

    @property
    def result_home(self) -> Home | None:
        """The folder of this worker's results, and its URL."""
        if self._home is None:
            return None
        return self._home.below(worker_name(self.worker), run_id=self.run_id)

    def take_late_delivery(self) -> LateDelivery | None:
        """Return, once, the coordinator's wait for the program's end; the caller must end it."""
        delivery, self._results.late_delivery = self._results.late_delivery, None
        return delivery

    async def _boundary(self, ctx: WorkerContext, state: MethodState) -> None:
        if self._order is not None:
            await self._order.pass_boundary(ctx, state, leaves=self._is_last(state))
        await super()._boundary(ctx, state)
        if self.early_end.loop != "trains" and state.rounds_completed < ctx.num_rounds:
            limit = state.rounds_completed
            if ctx.syncers:
                # Learners do not reach their boundaries together, so those ahead get a round more.
                limit = min(limit + 1, ctx.num_rounds)
            timeout_s = self.job.settings.keepalive_s
            await self.early_end.await_loops(self._client, self.peer_id, limit, timeout_s)
        if state.rounds_completed < ctx.num_rounds and await self._ends_early(state):
            await self._measure(state.rounds_completed, is_end=True)

    def _snapshot(self, state: MethodState, left_out: Sequence[int]) -> Snapshot:
        snapshot = super()._snapshot(state, left_out)
        states = self._state_copies.take(snapshot.number)
        has_objects = bool(states.keys() - {GENERATORS, SHARDS})
        if has_objects and self.has_own_data and self._copies is not None:
            notify_once(
                "state_in_bucket",
                f"this site's checkpoints go to {self._copies.url} with the objects of `state=`, "
                f"which may hold examples of its own data; whoever can read that URL can read them",
                severity="info",
            )
        return snapshot.with_user_state(states)

    async def _pass_unsaved(self, state: MethodState) -> None:
        """After a round without a checkpoint, also back up the user's `state=`.

        A site that restarts then repeats no data.
        """
        await super()._pass_unsaved(state)
        if self._saver is not None and self._state_copies.is_small:
            await self._in_thread(
                "copying `state=`", self._state_copies.take, state.rounds_completed
            )
            self._state_copies.start_sending()

    async def _save(self, state: MethodState, *, may_overlap: bool, is_last: bool = False) -> None:
        write_template = self._program.write_template
        if self.root is not None and write_template is not None and not self._has_template:
            with suppress(OSError):  # the checkpoint says what is wrong with the disk
                await self._in_thread("saving the configuration", write_template, self.root)
                self._has_template = True
        await super()._save(state, may_overlap=may_overlap, is_last=is_last)
        sending = self._state_copies.start_sending()
        if is_last or state.rounds_completed >= self._last_round:
            await asyncio.wait([sending], timeout=CLOSE_GRACE_S)

    async def report_evaluation(self, rounds: int, step: int, sums: Sums, *, is_own: bool) -> None:
        """Pool a Trainer's evaluation, once in a step, and record it if it is its round's first."""
        if self._recorded_round != rounds:
            self._recorded_round = rounds
            await self._evaluator.report(rounds, sums, is_own=is_own, awaits=False)
        if self._pooled_step != step:
            self._pooled_step = step
            await self._evaluator.pool(rounds, step, sums, is_own=is_own)

    async def report_last_evaluation(self, rounds: int, sums: Sums) -> None:
        """Record a Trainer's first evaluation of the run's final model."""
        if self._recorded_round != rounds:
            self._recorded_round = rounds
            await self._evaluator.report(self._last_round, sums, is_own=False)

    @property
    def pooled_evaluations(self) -> tuple[HeldOutLoss, ...]:
        """The program's evaluations so far, each pooled over the sites; for any thread."""
        return self._evaluator.pooled

    @property
    def reaches_coordinator(self) -> bool:
        """True while the coordinator answers; for any thread."""
        return self._client.connected

    def _on_view(self, view: View) -> None:
        super()._on_view(view)
        self.early_end.on_view(view)

    async def _ends_early(self, state: MethodState) -> bool:
        """Return whether the run stops early after this round, and if so make it the method's last.

        If an early stop was requested, this first waits for the coordinator's decision.
        """
        index = state.rounds_completed
        await self.early_end.hold(self._client, index)
        end = self._newest_view().early_end
        earliest_end = 1 if self._method.num_syncers else self._last_round
        if end is None or index < earliest_end:
            self.early_end.next_boundary += 1
            return False
        assert self._ctx is not None
        is_saved = not index or self._is_due(index)
        self._ctx.num_rounds = index
        cause = cause_of_end(f"worker {end.worker}", end.reason)
        notify("ends_early", f"the run ends early, as {cause}", severity="info")
        if not is_saved and self._is_due(index):
            await self._save(state, may_overlap=False)
        return True
