"""The worker of a user's own loop: it ends with the final average.

Programs with `gossamer.join` have no launcher to average their models, so unless
`Method.workers_agree` they end with an all-reduce. It comes after the last checkpoint, and is on no
tape. A worker that comes too late for it gets the model as `late_sites` says, and writes no files.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor

from gossamer.cluster.job import StatefulEngine, spec_of
from gossamer.cluster.outcome import report_outcome
from gossamer.cluster.process import late_sites, lending
from gossamer.cluster.process.data_claims import DataClaims
from gossamer.cluster.process.evaluation import EVALUATION_S
from gossamer.cluster.process.idling import warn_of_idling
from gossamer.cluster.process.position import Position
from gossamer.cluster.process.user_learners import REPEAT_S, DoneLearners
from gossamer.cluster.process.worker import CLOSE_GRACE_S, WorkerProcess
from gossamer.cluster.storage.checkpoint import Snapshot
from gossamer.cluster.storage.results import read_final, read_summary, write_final, write_summary
from gossamer.cluster.storage.user_state import RankStates, is_small, small_copy
from gossamer.comm.best_model import share_best
from gossamer.comm.context import MethodState
from gossamer.comm.final_average import average_replicas
from gossamer.comm.syncers.letters import NOTHING
from gossamer.comm.traffic import CONTROL
from gossamer.errors import Interrupted, OutOfSync, TooLate
from gossamer.events import cause_of_end
from gossamer.measure.pooled import workers_named
from gossamer.membership.protocol import Entry, View
from gossamer.notices import notify
from gossamer.runtime.context import WorkerContext
from gossamer.utils.run_files import FINAL

_HAS_CONCLUDED = "has_concluded"


class UserWorkerProcess(WorkerProcess):
    """A worker in a user's program; see `WorkerProcess` and `user_learners`."""

    _second_signal_note = ""
    _unsent_copy: tuple[int, bytes] | None = None  # the newest `small_copy`, with its round
    _sending_copies: asyncio.Task[None] | None = None
    _has_small_state = True  # as far as is known: objects in `state=` that are cheap to take
    _handed: tuple[Tensor, Tensor] | None = None  # the final model, while it waited
    write_template: Callable[[Path], None] | None = None  # until it has been called
    best_metric = ("score", 1)  # a Trainer's name for it, and -1 if higher is better
    await_conclusion: Callable[[dict[str, Any]], float | None] | None = None  # of a Trainer
    position: Position | None = None  # of a program that has given its length or its loader

    @property
    def is_given_up(self) -> bool:
        """Return whether it is evicted, or overdue with a checkpoint, and not in announced work."""
        if any(until_s > time.monotonic() for until_s in dict(self.progress.busy_works).values()):
            return False
        view, has_saved = self._view, self._saver is not None and self._saver.saved_round > 0
        is_overdue = view is not None and self.peer_id in view.overdue
        return self._out_of_sync is not None or (is_overdue and has_saved)

    async def _enter(self) -> MethodState | None:
        receiving = asyncio.create_task(late_sites.receive(self._transport))
        try:
            state = await super()._enter()
        finally:
            handed = None if receiving.cancel() else receiving.result()
        trains = state is not None and state.rounds_completed < self._last_round
        self._handed = None if trains else handed
        return state

    async def _take_part_in_one_run(self) -> dict[str, Any]:
        try:
            return await super()._take_part_in_one_run()
        except TooLate:
            if not await self._in_thread("loading the final model", self._load_final_model):
                raise
        text = "the run has ended before this site could take part; its program has the final model"
        notify("too_late", text, severity="info")
        report_outcome("late", text)
        self.progress.rounds_completed = rounds = self._last_round
        return {
            "worker": self.worker,
            "run_id": self.run_id,
            "rounds_completed": rounds,
            "came_late": True,
            "train_loss": math.nan,  # programs print it
            **self.progress.totals(),
        }

    def _load_final_model(self) -> bool:
        """Give the replica the others' result, and return whether that was to be had."""
        if self._handed is not None:
            late_sites.load_received(self._replica, *self._handed)
            self._handed = None
            return True
        workers = [peer.worker for peer in self._finished_workers()]
        rounds = 0 if self._newest_view().early_end else self._last_round
        return self._home is not None and late_sites.load_saved(
            self._replica,
            self._home,
            self.run_id,
            rounds,
            workers,
            is_averaged=self._ends_with_average,
        )

    async def _serve_late_sites(self) -> None:
        def waiting() -> set[int]:
            self.progress.count()  # it is not this worker that holds the run up
            return late_sites.waiting_in(self._newest_view())

        ending = [
            *self._newest_view().running_workers(),
            *(p.worker for p in self._finished_workers()),
        ]
        is_first = min(ending, default=None) == self.peer_id
        if is_first and not (self.drift or self._lost_data()) and waiting():
            replica, deadline_s = self._replica, self.job.settings.deadline_s
            rest = await self._in_thread(
                "copying buffers", lending.remainder_of, replica, MethodState()
            )
            await late_sites.hand_out(
                self._transport, replica.parameters, rest, waiting, deadline_s
            )

    async def _train(self, state: MethodState) -> None:
        tasks = []
        method = self._method
        if self.position is not None:
            await self._run_as_member(self._enter_order(self.position, state))
            tasks.append(asyncio.create_task(self.position.claims.repeat()))
        elif method.num_syncers and method.ends_by_tokens and self.job.training.tokens is None:
            watch = warn_of_idling(self._client, self.progress, state.rounds_completed)
            tasks.append(asyncio.create_task(watch))
        try:
            await self._train_and_average(state)
            await self._evaluator.await_pooled()
            if self.position is not None:
                failure = await self.position.check_coverage()  # it warns beside another, too
                self.drift = self.drift or failure
            if self.await_conclusion is None:
                await self._serve_late_sites()
        finally:
            if self.position is not None:
                self.position.claims.is_closed = True
            for ended in [task for task in tasks if not task.cancel()]:
                ended.result()

    async def _write_results(self, state: MethodState) -> dict[str, Any]:
        """Write the last model; then take a Trainer's last evaluation, and its best model."""
        earlier = read_summary(self.root) if self.root and self._saved_average(state) else {}
        summary = await super()._write_results(state)
        if self.await_conclusion is None or summary["failure"]:
            return summary
        if "best" in earlier:
            summary["best"] = earlier["best"]
        with self.progress.busy("the Trainer's last evaluation and save", EVALUATION_S):
            score = await asyncio.to_thread(self.await_conclusion, summary)
            self.progress.count()
        if score is not None:
            await self._run_as_member(self._share_best(state, score, summary))
        if "best" in summary:
            name, sign = self.best_metric
            self._client.best_score = f"{name:.80} {sign * summary['best']['score']:.4g}"
        await self._evaluator.await_pooled()
        if pooled := self._client.held_out:
            summary["held_out"] = pooled[-1].model_dump(exclude={"sites"})
        if self.root is not None:
            await self._in_thread("writing its results", write_summary, self.root, summary)
        if self._copies is not None:
            self._copies.push()
        await self._serve_late_sites()
        return summary

    async def _share_best(self, state: MethodState, score: float, summary: dict[str, Any]) -> None:
        """Make the sites' best checkpoint the result, and note it in `summary`."""
        ctx = self._ctx
        assert ctx is not None
        if not await self._await_conclusions():
            text = "another site has finished with the last model, so this one keeps no best either"
            notify("best_not_shared", f"{text}; give all sites the same settings")
            return
        ctx.end_method()
        offer = score if math.isfinite(score) else None
        best = await share_best(ctx, ctx.planned_round(ctx.num_rounds), offer)
        await self._settle()
        if best is None:
            return
        mean = "the weighted mean of " * (len(best.workers) > 1)
        text = f"the run's model is {mean}the best checkpoint of {workers_named(best.workers)}"
        notify("best_model", text, severity="info")
        if self.root is not None and not self._ends_with_average:
            await self._in_thread("writing its results", write_final, self.root, self._replica)
        summary.update(await super()._write_results(state), best=best._asdict())

    async def _await_conclusions(self) -> bool:
        """Wait until all others offer a best model; return False if one finishes without."""
        transport, ready = self._transport, {self.peer_id}
        while not self._finished_workers():
            for worker in (others := {*self._newest_view().running_workers()} - {self.peer_id}):
                step = time.monotonic_ns()
                transport.post(worker, _HAS_CONCLUDED, NOTHING, step=step, traffic=CONTROL)
                if transport.poll(worker, _HAS_CONCLUDED) is not None:
                    ready.add(worker)
            if others <= ready:
                return True
            self.progress.count()  # it is not this worker that holds the run up
            await asyncio.sleep(REPEAT_S)
        return False

    async def _enter_order(self, position: Position, state: MethodState) -> None:
        connect = partial(
            DataClaims,
            client=self._client,
            view=self._newest_view,
            members=lambda index: self._log.of_round(index).workers,
            on_wait=self.progress.count,
        )
        await position.enter(self._replica, state.rounds_completed, connect)

    async def _train_and_average(self, state: MethodState) -> None:
        average = self._saved_average(state)
        await super()._train(state)
        if average is not None:
            await self._in_thread("loading the final average", read_final, average, self._replica)
        elif self._ends_with_average:
            await self._run_as_member(self._average_models(state))
            await self._settle()
            await self._run_as_member(self._evaluator.evaluate(self._last_round, is_own=False))

    @property
    def _ends_with_average(self) -> bool:
        return not self._method.workers_agree or bool(self._replica.ema_shapes)

    async def _boundary(self, ctx: WorkerContext, state: MethodState) -> None:
        if self.position is not None:
            await self._pass_boundary(self.position, ctx, state)
        await super()._boundary(ctx, state)
        if self.ending.loop != "trains" and state.rounds_completed < ctx.num_rounds:
            # Learners do not reach their boundaries together, so those ahead get a round more.
            limit = min(state.rounds_completed + bool(ctx.syncers), ctx.num_rounds)
            timeout_s = self.job.settings.keepalive_s
            await self.ending.await_loops(self._client, self.peer_id, limit, timeout_s)
        if state.rounds_completed < ctx.num_rounds and await self._ends_early(state):
            await self._measure(state.rounds_completed, is_end=True)

    async def _pass_boundary(
        self, position: Position, ctx: WorkerContext, state: MethodState
    ) -> None:
        leaves, is_end = self._is_last(state), state.rounds_completed >= ctx.num_rounds
        # Unmerged steps reach a mean of the replicas. Own data resumes only with this checkpoint.
        is_averaged = is_end and not self._method.starts_from_syncers(ctx.num_workers)
        keeps = is_averaged or ((leaves or is_end) and not position.course.shares_data)
        view = self._newest_view()
        await position.pass_boundary(
            self._replica,
            state.rounds_completed,
            is_last=leaves or is_end,
            unmerged=0 if keeps else self._method.unmerged_steps(state),
            reaches_all=self._method.reaches_all,
            all_leave={*view.running_workers()} <= {*view.leaving},
        )

    async def _continue_own_data(self, entry: Entry) -> None:
        # A process that has trained is further in its data than its checkpoints are.
        if isinstance(self._engine, StatefulEngine) and not self._engine.steps_here:
            reason, own = "reading its own checkpoints", None
            if self._checkpoints is not None:
                own = await self._in_thread(reason, self._data_of, None)
            saved = -1 if own is None else int(own.name.rpartition("-")[2])
            copy = await self._client.copy_state(entry.round, after=saved)
            load = partial(self._engine.load_user_state, own, copy, has_donor=True)
            await self._in_thread(reason, load)

    def _snapshot(self, state: MethodState, left_out: Sequence[int]) -> Snapshot:
        snapshot = super()._snapshot(state, left_out)
        return snapshot.with_user_state(self._take_user_state(snapshot.number))

    def _take_user_state(self, completed: int) -> RankStates:
        states = self._engine.take_user_state() if isinstance(self._engine, StatefulEngine) else {}
        if copy := small_copy(states):
            self._unsent_copy = completed, copy
        self._has_small_state = bool(copy) and is_small(states)
        return states

    async def _pass_unsaved(self, state: MethodState) -> None:
        """Also send the coordinator `state=`, so that a site that returns repeats no data."""
        await super()._pass_unsaved(state)
        if self._saver is not None and self._has_small_state:
            await self._in_thread("copying `state=`", self._take_user_state, state.rounds_completed)
            self._start_sending_copies()

    def _start_sending_copies(self) -> asyncio.Task[None]:
        if self._sending_copies is None or self._sending_copies.done():
            self._sending_copies = asyncio.create_task(self._send_copies())
        return self._sending_copies

    async def _save(self, state: MethodState, *, may_overlap: bool, is_last: bool = False) -> None:
        if self.root is not None and self.write_template is not None:
            with suppress(OSError):  # the checkpoint says what is wrong with the disk
                await self._in_thread("saving the configuration", self.write_template, self.root)
                self.write_template = None
        await super()._save(state, may_overlap=may_overlap, is_last=is_last)
        sending = self._start_sending_copies()
        if is_last or state.rounds_completed >= self._last_round:
            await asyncio.wait([sending], timeout=CLOSE_GRACE_S)

    async def _send_copies(self) -> None:
        while self._unsent_copy is not None and self._client.connected:
            copy, self._unsent_copy = self._unsent_copy, None
            await self._client.copy_state(*copy)

    def _on_view(self, view: View) -> None:
        super()._on_view(view)
        self.ending.on_view(view)

    async def _ends_early(self, state: MethodState) -> bool:
        """Hold while an early end is being decided; if it is at this boundary, end the method."""
        index = state.rounds_completed
        await self.ending.hold(self._client, index)
        end = self._newest_view().early_end
        if end is None or index < (1 if self._method.num_syncers else self._last_round):
            self.ending.next_boundary += 1
            return False
        assert self._ctx is not None
        is_saved = not index or self._is_due(index)
        self._ctx.num_rounds = index
        cause = cause_of_end(f"worker {end.worker}", end.reason)
        notify("ends_early", f"the run ends early, as {cause}", severity="info")
        if not is_saved and self._is_due(index):
            await self._save(state, may_overlap=False)
        return True

    def _remove_stale_result(self, state: MethodState) -> None:
        if self._saved_average(state) is None:
            super()._remove_stale_result(state)

    async def _average_models(self, state: MethodState) -> None:
        """Replace this worker's model by the run's, as its user's program continues with it.

        The checkpoints keep the worker's own values, from which a longer run continues.
        Raises `TooLate` if the others have finished without this worker.
        """
        ctx = self._ctx
        assert ctx is not None
        if self._out_of_sync is not None:
            raise self._out_of_sync
        self._check_none_finished()
        ctx.end_method()
        if ctx.num_rounds != self._last_round:  # a slower learner of a run that has ended early
            ctx.num_rounds = self._last_round
            self._transport.begin_round(ctx.num_rounds)
        if ctx.syncers:
            await self._wait_for_learners(ctx)
        last = ctx.planned_round(ctx.num_rounds)
        has_drifted = bool(self.drift)
        try:
            workers = await average_replicas(
                ctx, last, has_drifted, spec_of(self.job).num_peers, self._anchored(state)
            )
        except OutOfSync:
            self._check_none_finished()  # if one has, there is no run left to join again
            raise
        if self.position is not None and self.peer_id not in workers:
            self.position.lose_unmerged()
        retired = {peer.worker for peer in self._newest_view().peers if peer.retired}
        expected = {*range(ctx.num_workers), *last.members.workers} - retired
        if missing := [str(w) for w in sorted(expected) if w not in workers]:
            notify(
                "final_average_incomplete",
                f"the final average of the models is without worker {', '.join(missing)}",
            )

    async def _wait_for_learners(self, ctx: WorkerContext) -> None:
        """Wait until the other learners have done their rounds, which may take many deadlines.

        Raises `Interrupted` on a stop or drain, and `TooLate` as `_check_none_finished` does.
        """
        done = DoneLearners(self._transport)
        announce_at_s = began_s = time.monotonic()
        ask_at_s = began_s + self._report_every_s
        seen = 0
        while True:
            if time.monotonic() >= ask_at_s:
                with suppress(TimeoutError):  # the coordinator is away
                    async with asyncio.timeout(self._report_every_s):
                        done.note_status(await self._client.status())
                ask_at_s = time.monotonic() + self._report_every_s
            view = self._newest_view()
            others = {*view.running_workers(), *view.joining_workers()} - {self.peer_id}
            awaited = done.still_training(view, sorted(others))
            if not awaited or time.monotonic() >= announce_at_s:
                announce_at_s = time.monotonic() + REPEAT_S
                done.announce([*others, *view.running_syncers()], self.incarnation)
            if not awaited:
                return
            if self.peer_id in view.leaving:
                raise Interrupted(
                    "shut down gracefully after its last round, before the final average"
                )
            self._check_none_finished()
            if time.monotonic() - began_s > ctx.deadline:
                ctx.warn_once(
                    "final average",
                    f"this worker has done its rounds, and waits for worker "
                    f"{', '.join(map(str, awaited))} to average the models",
                )
            seen = await ctx.mail(seen, REPEAT_S)

    def _check_none_finished(self) -> None:
        """Raise `TooLate` if another worker has ended with the run's model."""
        if self._finished_workers():
            raise self._too_late()

    def _saved_average(self, state: MethodState) -> Path | None:
        """Return the file with the final average, if this worker has finished this run before."""
        if self.root is None or state.rounds_completed < self._last_round:
            return None
        summary, path = read_summary(self.root), self.root / FINAL
        if "generation" not in summary:  # the first release saved the worker's own weights there
            return None
        is_same_run = summary.get("run_id") == self.run_id
        is_same_round = summary.get("rounds_completed") == state.rounds_completed
        return path if is_same_run and is_same_round and path.is_file() else None
