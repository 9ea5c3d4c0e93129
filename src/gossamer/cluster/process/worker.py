"""A worker has to keep training through restarts, evictions and changes of the membership.

Its process joins the run, gets a training state, runs the method, and rejoins if necessary. At each
*boundary* (the point between two rounds) it sends its state to joining workers, saves, reports and
evaluates. With a large model it writes checkpoints while it trains (`cluster.process.saving`). Its
helpers are in `state_source`, `shutdown` and `ending`.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor

from gossamer.cluster.changes import Changes, step_offset
from gossamer.cluster.coordinator.reservations import free_port, reserve_index
from gossamer.cluster.job import StatefulEngine, WorkerJob
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.net.keepalive import grown
from gossamer.cluster.outcome import is_launched, is_supervised, report_round, resuming_command
from gossamer.cluster.process.base import Events, Process, silent
from gossamer.cluster.process.continuing import changes_since, check_fragments
from gossamer.cluster.process.data_order import DataOrder
from gossamer.cluster.process.early_ending import EarlyEnding
from gossamer.cluster.process.ending import Ending, ends_with_average, state_digest
from gossamer.cluster.process.evaluation import Evaluator
from gossamer.cluster.process.idling import warn_of_idling
from gossamer.cluster.process.last_round import reopening_offer
from gossamer.cluster.process.member import Member
from gossamer.cluster.process.norm_board import StatusNormBoard
from gossamer.cluster.process.program_hooks import ProgramHooks
from gossamer.cluster.process.run_end import Results
from gossamer.cluster.process.save_schedule import SaveSchedule
from gossamer.cluster.process.saving import Saver
from gossamer.cluster.process.shutdown import (
    GRACE_SHARE,  # noqa: F401 (released here)
    LEARNER_GRACE_S,  # noqa: F401
    Leaving,
    Shutdown,
)
from gossamer.cluster.process.state_copies import CopiesAtCoordinator, CopiesAtSite, CopyStore
from gossamer.cluster.process.state_source import SavedStates, StateFetcher, pack_for_joiner
from gossamer.cluster.process.stranding import unless_stranded
from gossamer.cluster.process.workload import program_workload
from gossamer.cluster.progress_lines import ProgressPoint, print_progress
from gossamer.cluster.storage.checkpoint import ANCHORED, SHARED_MODEL, Snapshot, WorkerCheckpoints
from gossamer.cluster.storage.remote import Home
from gossamer.comm.context import MethodState
from gossamer.comm.segments import EQUAL_WORK
from gossamer.comm.syncers.messages import RoundPassed
from gossamer.comm.tasks import in_background
from gossamer.errors import Interrupted, OutOfSync
from gossamer.events import Boundary, Joined, SettingsChanged
from gossamer.measure.costs import Workload
from gossamer.membership.lineage import ALL_SITES, whole_round
from gossamer.membership.protocol import (
    PEERS_SHOWN,
    Busy,
    CheckpointPlan,
    Effort,
    Entry,
    LeaveCause,
    OwnData,
    ProgressReport,
    Status,
)
from gossamer.membership.records import Offer
from gossamer.metrics import EFFECTIVE_STEPS
from gossamer.mixing.anchored_average import Anchored
from gossamer.notices import NoticeRecord, notify
from gossamer.runtime.advice import MethodAdvice
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.data_balance import DatasetSize, activity_with_work
from gossamer.runtime.donor import Donor
from gossamer.runtime.guard.judge import is_guarded
from gossamer.runtime.patience import Patience
from gossamer.runtime.remedies import setup_of
from gossamer.runtime.shared_start import share_start
from gossamer.runtime.state_transfer import Donation
from gossamer.runtime.syncer_link import SyncerLink
from gossamer.runtime.syncer_start import serving_syncers
from gossamer.runtime.worker import Worker
from gossamer.runtime.workload import model_size, recipe_workload
from gossamer.training.engine import Engine
from gossamer.training.trial_export import check_export
from gossamer.utils.fingerprint import changes_line
from gossamer.utils.run_files import worker_name

CLOSE_GRACE_S = 2.0
REPORT_PAUSE_S = 0.05  # the least time between two reports


class WorkerProcess(Process, Worker):
    """The process of one training worker: it joins a run, trains, checkpoints and writes results.

    Args:
        job: the training job; must equal the coordinator's.
        folder: the folder for checkpoints and results, or a URL that has copies of them; None: none
            are written. "{run}" in it stands for the beginning of the run's id.
        worker: the index wanted; None: a free one.
        events: called with each event, such as a round's end, a join or a peer's failure.
        digests: add a checksum of the state to these events.
        journal: record the events in `folder`.
        evaluates: evaluate the model as often as the coordinator says, as no launcher does so.
        program: the hooks of the user's own training loop; None: a recipe is trained.
    """

    finished = "did the last round"
    handles_signals = False  # True in a user's program, whose signal handlers call `end_within`
    _second_signal_note = " (Ctrl-C again: at once)"

    job: WorkerJob
    _result: dict[str, Any]  # the summary, before the coordinator knows of the end
    _checkpoints: WorkerCheckpoints | None = None
    _saver: Saver | None = None  # of those checkpoints
    _evaluator: Evaluator  # of the method's present run
    _running_state: MethodState | None = None  # while the method runs
    _first_step: int | None = None  # see `Effort`
    _boundary_step = 0  # steps completed at the last boundary
    _held_out: float | None = None  # the newest loss
    _held_out_round = 0
    _had_run_ended = False  # when this process came
    _has_reopened = False  # it has resumed from its last checkpoint, as of the round before
    _member: Member  # since its last join
    _source: StateFetcher  # loads the state for its latest join

    def __init__(
        self,
        job: WorkerJob,
        link: ProcessLink,
        *,
        folder: Path | str | None = None,
        worker: int | None = None,
        events: Events = silent,
        digests: bool = True,
        evaluates: bool = False,
        journal: bool = False,
        program: ProgramHooks | None = None,
    ) -> None:
        Process.__init__(self, job, link, events)
        self._home = None if folder is None else Home.of(folder)
        if folder is not None and isinstance(self._engine, Engine):
            check_export(self._engine)
        prints_progress = is_supervised() and not is_launched()
        self.show_progress = print_progress if prints_progress else None
        self.early_end = EarlyEnding(self.progress, self._newest_view)
        program = program or ProgramHooks()
        self._program = program
        self._order: DataOrder | None = None
        if program.position is not None:
            self._order = DataOrder(program.position, lambda: self._method, self._newest_view)
        self.notices = program.notices or self.notices
        self.shutdown = Shutdown(
            self.progress,
            self.notices,
            is_training=lambda: self._in_method,
            member=lambda: self._member,
            second_signal_note=self._second_signal_note,
        )
        self._results = Results()
        self._requested_index = worker
        self._digests = digests
        self._evaluates = evaluates
        self._keeps_journal = journal
        self._method = job.method
        self._moments = job.moments
        self._schedule = SaveSchedule(job.checkpoint_every, self._model_bytes)
        self._changes: Changes = {}  # settings changed since its checkpoint, not yet announced
        self._step_offset: int | None = None
        self._advised = set[str]()
        self._warned_of_equal_work = False
        self._equal_works = 0.0, 0.0  # counts of EQUAL_WORK at the last two boundaries

    @property
    def worker(self) -> int:
        """Return this worker's index."""
        return self.peer_id

    @property
    def _model_bytes(self) -> int:
        return self._replica.layout.numel * self._replica.layout.dtype.itemsize

    @property
    def _checkpoint_plan(self) -> CheckpointPlan:
        return CheckpointPlan() if self._view is None else self._view.checkpoints

    # -------------------------------------------------------------------------------- start and end

    @property
    def _saves_and_ends(self) -> bool:
        return self.shutdown.saves_and_ends

    def end_after_round(self) -> bool:
        return self.shutdown.end_after_round()

    @property
    def is_saving(self) -> bool:
        """Return whether the worker may be saving: it is between rounds, or writes a checkpoint."""
        return self.shutdown.is_saving

    def end_within(self, grace_s: float, stop: Callable[[], None]) -> None:
        if not self.stopped:
            self.shutdown.end_within(grace_s, stop, is_learner=self._method.num_syncers > 0)

    def _present_syncers(self) -> tuple[int, ...]:
        return super()._present_syncers() if self.shutdown.awaits_merges else ()

    def stop_note(self) -> str:
        if self._home is None:
            completed = self.progress.rounds_completed
            return f"stopped after {completed} rounds; without `folder=` nothing is saved"
        return self.shutdown.stop_note(super().stop_note(), self.root)

    def cause_of(self, error: BaseException) -> LeaveCause:
        is_within_round = isinstance(error, Interrupted) and self.shutdown.note_interruption()
        return "stopped" if is_within_round else super().cause_of(error)

    async def _leave_folder(self) -> None:
        try:
            if self._saver is not None:
                await self._saver.close()
        finally:
            await super()._leave_folder()
            is_drained = self.shutdown.leaving is Leaving.DRAINED
            await self._results.deliver(
                self.summary, is_drained=is_drained, may_revise=self._may_revise
            )

    @property
    def _may_revise(self) -> bool:
        """Return whether what a program does after its loop can change the run's model."""
        return False

    async def _join(self) -> None:
        await super()._join()
        self._member = Member(
            job=self.job,
            run_id=self.run_id,
            worker=self.peer_id,
            incarnation=self.incarnation,
            report_every_s=self._report_every_s,
            client=self._client,
            transport=self._transport,
            progress=self.progress,
            in_thread=self._in_thread,
            view=self._newest_view,
            eviction=lambda: self._out_of_sync,
            unless_evicted=self._run_as_member,
            settle=self._settle,
        )
        sent_bytes = self._syncers.remainder_bytes if hasattr(self, "_syncers") else 0
        self._syncers = SyncerLink(
            self.job.method, self._transport, self._newest_view, self._in_thread, sent_bytes
        )
        if self._link.credentials and is_supervised():
            differ = self.has_own_replica and not self._ends_with_average
            models = self.job.training.workers if differ else 1
            self._results.serve(self._link, models * self._model_bytes)

    async def _close(self) -> None:
        self._end_training()
        self._donor.cancel()
        self._transport.inbox.extender = None
        await self._transport.close(0.0 if self.stopped else CLOSE_GRACE_S)

    async def _open(self, stack: AsyncExitStack) -> None:
        if self._requested_index is None:
            # Others may ask for an index before this process has joined.
            link = self._link
            reservation, holder = await reserve_index(
                self._client, listen=link.listen, advertise=link.advertise
            )
            self.peer_id = reservation.worker
            stack.enter_context(holder)
            free_port(holder, link.listen)
        await super()._open(stack)
        loop = asyncio.get_running_loop()
        self._client.own_data = await loop.run_in_executor(self._thread, self._own_data)

    def _own_data(self) -> OwnData:
        """Return the size of the dataset that only this site has; this may read the data."""
        if isinstance(self._engine, Engine) and self.peer_id < self.job.training.workers:
            return OwnData(examples=self._engine.examples_of(self.peer_id))
        return getattr(self._engine, "own_data", OwnData())

    @property
    def has_own_data(self) -> bool:
        """Return whether this site's data is its own, by the run's settings or by its program."""
        return self._program.has_own_data or super().has_own_data

    def _copy_store(self) -> CopyStore:
        """Return the place for copies of `state=`, which may hold examples of the site's data."""
        if self.has_own_data:
            return CopiesAtSite(self.root, self._newest_view(), self._entered.generation)
        return CopiesAtCoordinator(self._client)

    def _take_peer_id(self, status: Status) -> None:
        """Set this worker's index (as requested, or else as reserved), and set up its folder."""
        if self._requested_index is not None:  # otherwise `_open` has reserved one
            self.peer_id = self._requested_index
        self.index = self.peer_id
        self._replica.worker = self.peer_id
        self._method = self.job.method  # now with the run's outer learning rate and momentum
        self._measure_every = status.measure_every
        self._others_train = status.phase == "running"
        self._had_run_ended = status.phase == "ended"
        if self._home is not None:
            name = worker_name(self.peer_id)
            stem = WorkerCheckpoints.stem
            root = self._use_folder(self._home, name, stem=stem)
            self._checkpoints = WorkerCheckpoints(root, self.run_id)
            self._keep(self._checkpoints)
            self._results = Results(root, self._copies)
            self._saver = Saver(
                self._checkpoints,
                self.progress,
                in_thread=self._in_thread,
                on_saved=self._upload,
            )
            self.shutdown.saver = self._saver
            if self._keeps_journal:
                self._journal = self._new_journal(root, parameters=self._replica.layout.numel)
        self._donor = Donor(self.peer_id, self._pack_in_thread, self._reassign)

    def _upload(self) -> None:
        """Upload the new checkpoint to remote storage if that is due, or if it may be the last."""
        if self._copies is not None and self._saver is not None:
            is_planned = self.shutdown.leaving is Leaving.NO and self._schedule.own_rounds is None
            every = self._checkpoint_plan.upload_every if is_planned else 1
            self._copies.note_saved(self._saver.saved_round, every)

    def _offer(self) -> Offer:
        if self._checkpoints is None:
            return Offer()
        self._checkpoints.sweep()
        if self._copies is not None:
            damaged = self._checkpoints.damaged()
            self._copies.bring_back(is_needed=not self._others_train, damaged=damaged)
        return self._checkpoints.offer()

    def _rounds_to_offer(self, offer: Offer) -> tuple[int, ...]:
        return (self._reopening_offer() or offer).numbers

    def _reopening_offer(self) -> Offer | None:
        """Return this worker's checkpoints if they reopen the last round; see `last_round`."""
        if self._checkpoints is None or self._is_end_settled():
            return None
        return reopening_offer(self._checkpoints.labels(), self._method, self.job.training)

    def _is_end_settled(self) -> bool:
        """Return whether the run had finished before this process came, so its verdict stands."""
        rounds = self.job.training.rounds
        return self._had_run_ended or self._results.has_succeeded(self.run_id, rounds)

    def _settle_job(self, offer: Offer) -> None:
        super()._settle_job(offer)
        self._method = self.job.method
        if offer.numbers:
            assert self._checkpoints is not None
            newest = self._checkpoints.about(max(offer.numbers))
            changes = changes_since(newest, self._checkpoints.root, self.job)
            check_fragments(self.job, changes, self._replica.layout)
            self._schedule.resume(newest)
        self._update_saving()

    def _update_saving(self) -> None:
        """Refresh the checkpoint settings and timings that are reported to the coordinator."""
        if self._saver is not None:
            times = self._saver.cost_s, None if self._copies is None else self._copies.upload_s
            assert self._keeper is not None and self._checkpoints is not None
            whole = whole_round(self._checkpoints.labels()) or 0
            kept = {"verdict": self._keeper.best.verdict, "whole_round": whole}
            saving = self._schedule.report(self._checkpoint_plan, *times)
            self._client.saving = saving.model_copy(update=kept)
        if self._method.starts_from_syncers(self.job.training.workers):
            borrows = not self.job.settings.needs_donor
            self._client.saving = self._client.saving.model_copy(update={"borrows": borrows})

    def announce(self, changes: Changes, *, are_shared: bool = False) -> None:
        """Report the settings that changed when this worker resumed, as an event or a warning.

        If the changes apply to all workers (`are_shared`), only the lowest-numbered emits the
        event.
        """
        first = min(self._newest_view().running_workers(), default=self.peer_id)
        records = not are_shared or first == self.peer_id
        if records:
            self._emit(
                "settings_changed",
                dict(SettingsChanged(round=self._entered.round, changes=changes)),
            )
        if not records or not isinstance(self._engine, Engine):  # a program prints no events
            logging.getLogger(__name__).warning("%s", changes_line(self._entered.round, changes))

    def _count_steps_from(self, state: MethodState) -> None:
        """Set the step offset that makes learning-rate schedules end at the run's last step.

        An offset is needed if `inner_steps` has changed since the run began.
        """
        done = state.rounds_completed, self._replica.steps_completed
        self._step_offset = step_offset(self.job.configuration, *done)
        self._program.on_step_offset(self._step_offset)
        if isinstance(self._engine, Engine):
            self._engine.step_offset = self._step_offset

    async def _entry(self) -> Entry:
        entry = await super()._entry()
        self._has_reopened = False
        saved = None
        if self._home is not None:
            assert self._checkpoints is not None and self._keeper is not None
            saved = SavedStates(self._home, self._checkpoints, self._keeper, self._copies)
        position = self._program.position
        has_loader = position is not None and position.data_plan.has_loader
        self._source = StateFetcher(
            self._member,
            entry,
            saved,
            self._engine,
            copy_store=self._copy_store,
            has_loader=has_loader,
        )
        assert self._ctx is not None
        # The data weights are unknown until all sites have joined.
        data_weights = self.data_weights
        self._ctx.data_weights = data_weights
        self._evaluator.data_weights = data_weights
        rollbacks = self._source.rollbacks
        self._replica.skipped_steps = rollbacks[-1].skipped_steps if rollbacks else 0
        is_first = entry.start == "seed" and self.index == 0
        if is_first and isinstance(self._engine, Engine):
            note = self._engine.opening_note(self.job.method.scaling_rule)
            if note:  # launchers print events
                self._emit(*NoticeRecord("step_factor", note, "info").event())
        return entry

    # ---------------------------------------------------------------------------------- coordinator

    async def _report(self) -> None:
        """Send progress reports to the coordinator, periodically and at the end of each round.

        The members of later rounds depend on the latter. This loop also ends a worker that is
        stopping after a signal, once it has saved or no longer can.
        """
        progress = self.progress
        while True:
            await asyncio.sleep(REPORT_PAUSE_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(self._report_every_s):
                    await progress.report_now.wait()
            progress.report_now.clear()
            self._warn_of_cut_off()
            if self.shutdown.leaving is Leaving.AFTER_SAVING and not self.shutdown.is_unsaved:
                self.stop()
                raise Interrupted(
                    f"stopped after saving round {progress.rounds_completed} in {self.root}; "
                    f"{resuming_command()} continues from there"
                )
            is_held_up = progress.repeats and self._transport.unreached  # not by a slow peer
            if self._saves_and_ends and is_held_up and not self._client.connected:
                self.stop()  # a peer has ended first, and only the coordinator could leave it out
                raise Interrupted("stopped without saving, as a peer and the coordinator are gone")
            counters = self._transport.counters
            busy = progress.busy_with()
            if busy is None:  # else bytes that come in would hide that the work hangs
                progress.count_bytes(counters.bytes_sent + counters.bytes_received)
                progress.count_letter_wait()
            self._update_saving()
            await self._send(self._new_report(busy))
            self._advise(self._client.answer.advice)

    def _advise(self, lines: Sequence[str]) -> None:
        """Show each line of the coordinator's advice to the user, once."""
        for line in lines:
            if line not in self._advised:
                self._advised.add(line)
                notify("advice", line)

    def _steps_here(self) -> int | None:
        """Return the steps that this process has done itself, if its engine counts them."""
        return self._engine.steps_here if isinstance(self._engine, StatefulEngine) else None

    def _new_report(self, busy: Busy | None = None) -> ProgressReport:
        progress = self.progress
        saves_if_signalled = self.handles_signals and self.shutdown.is_unsaved
        return ProgressReport(
            round_started=progress.round_started,
            rounds_completed=progress.rounds_completed,
            progress=progress.counter,
            busy=busy,
            starting=progress.starting,
            **self.early_end.for_report(),
            **progress.of_waiting(),
            **progress.of_failures(),
            unreached=self._transport.unreached,
            saves_at_signal=self._saves_and_ends or saves_if_signalled,
            ends_at_signal=self._saves_and_ends,
            loss=progress.loss,
            step=0 if progress.starting else self._replica.steps_completed,
            steps_here=self._steps_here(),
            effective_inner_steps=progress.mean_of(EFFECTIVE_STEPS),
            share_done=self._share_done(),
            ages=progress.ages(),
            transfer=progress.transfer(),
            checkpoint_every=self._schedule.every(self._checkpoint_plan),
            utilization=progress.utilization(),
            blocked_s=progress.blocked_s(),
            bytes_sent=progress.ledger.total(),
            hidden_s=progress.hidden_s(),
            sent_to=progress.last_sent_to[:PEERS_SHOWN],
            effort=self._effort(),
            earlier=None if self._journal is None else self._journal.earlier_time,
            sums=progress.sums,
            arithmetic=progress.arithmetic(),
            update_norms=progress.update_norms,
            size=model_size(self._replica.layout),
            platform=self._platform,
            gpus=self._gpus,
            step_offset=self._step_offset,
            learning_rates=self._program.used_rates(),
            **self._rates.for_report(),
        )

    def _effort(self) -> Effort | None:
        effort = super()._effort()
        if effort is None:
            return None
        tally = effort.tally
        step = self._replica.steps_completed
        setup = setup_of(self._method, model_size(self._replica.layout))
        workload = self._workload().with_setup(setup)
        is_program = not isinstance(self._engine, Engine)
        if is_program and self.job.training.tokens is None:  # `num_samples` may count anything
            examples = (self._steps_here() or 0) * workload.step_examples
            tally = tally.model_copy(update={"examples": examples, "examples_s": tally.stepping_s})
        steps = {"first_step": self._first_step or 0, "step": step}
        return effort.model_copy(update={"tally": tally, "workload": workload, **steps})

    def _workload(self) -> Workload:
        """Return the run's planned work, of which an early end does only a share."""
        training = self.job.training
        share_done = max(0.0, self._share_done())
        if self.progress.rounds_completed >= training.rounds:
            share_done = 1.0
        elif training.tokens is None:
            share_done *= min(1.0, self._last_round / training.rounds)
        if isinstance(self._engine, Engine):
            return recipe_workload(self._engine, share_done)
        run_steps = training.rounds * self._method.inner_steps + (self._step_offset or 0)
        return program_workload(
            self._program,
            training,
            site=self.worker,
            run_steps=max(1, run_steps),
            step=self._replica.steps_completed,
            share_done=share_done,
        )

    async def _report_finished(self, failure: str) -> None:
        self._update_saving()
        if self._client.connected:  # the status keeps the step and loss of the last report
            with suppress(OutOfSync, TimeoutError):
                async with asyncio.timeout(grown(self._report_every_s)):
                    await self._client.report(self._new_report())
        await super()._report_finished(failure)

    def _share_done(self) -> float:
        """Return the completed fraction of the run: of its token budget, or else of its rounds."""
        of_tokens = self._replica.share_of_run
        if of_tokens is not None:
            return of_tokens
        steps = max(0, self._replica.steps_completed - self._boundary_step)
        rounds = self.progress.rounds_completed + min(1.0, steps / self._method.inner_steps)
        return min(1.0, rounds / max(1, self._last_round))

    def _position(self) -> ProgressPoint | None:
        progress = self.progress
        trains_or_has_ended = self._in_method or self.summary
        if progress.starting or not trains_or_has_ended:
            return None
        return ProgressPoint(
            rounds_completed=progress.rounds_completed,
            num_rounds=self._last_round,
            step=self._replica.steps_completed,
            share=1.0 if self.summary else self._share_done(),
            loss=progress.loss,
            goodput=self._member.goodput(),
            held_out=self._held_out,
            held_out_round=self._held_out_round,
            best_score=self._client.best_score,
            held_out_note=" (at this site)" if self.data_weights else "",
        )

    def _emit(self, kind: str, fields: dict[str, Any]) -> None:
        if kind == "held_out" and fields["count"]:
            self._held_out = fields["loss_sum"] / fields["count"]
            self._held_out_round = fields["round"]
            self._hold(fields["round"], fields["loss_sum"] / fields["count"])
        super()._emit(kind, fields)

    def _warn_of_cut_off(self) -> None:
        """Warn the user, once per peer, about workers that this one cannot reach."""
        alone = (
            ". The coordinator is out of reach too: this worker resumes when they are back; if the "
            "run has ended, stop it"
        )
        for warning in self._newly_cut_off(self._transport.unreached):
            text = warning
            if cause := self._client.answer.expiry:
                text += f"; {cause}"
            if not self._client.connected:
                text += alone
            notify("cut_off", text)

    def _end_method(self) -> None:
        self._end_training()
        super()._end_method()

    async def _reassign(self, entry: Entry, reason: str) -> None:
        self.apply(await self._client.reassign(entry.worker, entry.attempt, reason))

    # ------------------------------------------------------------------------------------------ run

    async def _run_method(self, state: MethodState) -> None:
        """Train to the last round, and end the run."""
        assert self._ctx is not None
        ending = Ending(
            member=self._member,
            entry=self._entered,
            ctx=self._ctx,
            state=state,
            program=self._program,
            order=self._order,
            evaluator=self._evaluator,
            results=self._results,
            saver=self._saver,
            reopening_offer=self._reopening_offer,
            is_settled=self._is_end_settled,
            journal=self._journal,
        )
        with ExitStack() as training:

            def commit() -> None:
                training.close()
                self._commit()

            training.enter_context(serving_syncers(self._ctx, self._method, state))
            await self._follow_data(state, training)
            ending.prepare()
            await self._train(state)
            self._result = await ending.run(self.drift, commit)

    async def _finish(self, state: MethodState) -> dict[str, Any]:
        return self._result

    async def _follow_data(self, state: MethodState, training: ExitStack) -> None:
        """Enter a program's data order; without one, warn if this site will idle at the end."""
        method = self._method
        waits_at_end = self.job.shares_final_model and method.num_syncers and method.ends_by_tokens
        if self._order is not None:
            await self._run_as_member(
                self._order.enter(
                    self._replica, state, self._entered, self._client, self.progress.count
                )
            )
            training.enter_context(self._order.claiming())
        elif waits_at_end and self.job.training.tokens is None:
            watch = warn_of_idling(self._client, self.progress, state.rounds_completed)
            training.enter_context(in_background(watch))

    async def _train(self, state: MethodState) -> None:
        self.progress.start_clock()
        if self._first_step is None:
            self._first_step = self._replica.steps_completed
        self.progress.starting = True
        self.shutdown.start_training()
        self._count_steps_from(state)
        self._note_start(state)
        assert self._ctx is not None
        with self._taped(
            self._ctx,
            moments_of=self._source.moments_of,
            loan=self._source.loan,
            **({"reopens": True} if self._has_reopened else {}),
            skipped_steps=self._replica.skipped_steps,
            step_offset=self._step_offset,
            guards_updates=is_guarded(self._method, self._replica),
        ):
            self._running_state = state
            progress = self.progress
            try:
                # An all-reduce is repeated until the coordinator leaves a lost site out.
                async with unless_stranded(self._member, self._saver, lambda: progress.repeats):
                    await super()._run_method(state)
            finally:
                self._running_state = None
                if self._saver is not None:
                    await self._saver.close()
        await self._evaluator.finish()

    def _note_start(self, state: MethodState) -> None:
        """Start the timers since the last exchange and checkpoint, as training begins.

        If the worker resumes, also tell the user from which round and source.
        """
        self._expect_exchanges()
        self._schedule.warn_of_conflict(self._checkpoint_plan)
        if self._saver is not None and self._schedule.every(self._checkpoint_plan):
            self._expect_checkpoints()
        if state.rounds_completed:
            source = self._source.describe(self._ctx.syncers if self._ctx else ())
            where = f"round {state.rounds_completed}, step {self._replica.steps_completed}"
            text = f"worker {self.worker} resumes after {where}, from {source}"
            notify("resumed", text, severity="info")

    def _expect_exchanges(self) -> None:
        if self._method.num_syncers or self.has_peers:
            self.progress.expect("exchange")

    def _new_context(self) -> WorkerContext:
        ctx = super()._new_context()
        self.early_end.next_boundary = 0
        self._client.held_out = ()  # the run may have gone back
        self._evaluator = Evaluator(
            self._engine,
            self._replica,
            thread=self._thread,
            progress=self.progress,
            client=self._client,
            emit=self._emit,
            data_weights=self.data_weights,
        )
        patience = Patience(
            self.peer_id,
            ctx.deadline,
            self.progress,
            send=self._transport.dispatch,
            is_working=self._is_working,
            warn=ctx.warn_once,
        )
        self._transport.inbox.extender = patience
        ctx.patience = patience
        ctx.advice = MethodAdvice(self._method, notify, self._seems_sound, knows_faults=False)
        ctx.hands_on = self._hands_on
        return ctx

    def _hands_on(self, state: MethodState) -> bool:
        """Return whether the state at the end of this round may be used outside the method.

        It may be saved as a checkpoint, sent to a joining worker, or be the final result.
        """
        index = state.rounds_completed
        view = self._newest_view()
        may_end = self._is_last(state) or self.early_end.is_possible
        is_kept = index >= self._last_round or self._is_due(index) or self._holds_copies
        return bool(may_end or is_kept or view.joining_workers())

    def _norm_board(self) -> StatusNormBoard:
        return StatusNormBoard(self._client, self.peer_id, self.progress, 3 * self._report_every_s)

    def _seems_sound(self, peer: int) -> bool:
        """Return whether a peer seems healthy: it is still a member, and is reachable."""
        return not self._log.is_gone(peer) and peer not in self._transport.unreached

    def _is_working(self) -> bool:
        """Return whether peers should keep waiting for this worker past their timeout.

        They should during its first step and announced slow work, as the coordinator limits both.
        """
        progress = self.progress
        is_first_step = progress.starting and progress.trainings > 0
        if not self._client.connected:
            return False
        return is_first_step or progress.busy_with() is not None

    async def _begin(self) -> MethodState:
        has_one_start = self._newest_view().has_one_start  # in the view that all begin with
        if self.progress.began_s is not None or self._took_donation:
            await self._in_thread("building its model again", self._start_afresh)
        assert self._ctx is not None
        if not has_one_start:
            keep = self._program.keep_frozen
            keep_frozen = None
            if keep is not None:
                keep_frozen = partial(self._in_thread, "reading weights", keep)
            await share_start(self._ctx, self._log.of_round(0).workers, keep_frozen)
        return await self._ctx.compute(self.job.method.init, self._replica)

    def _start_afresh(self) -> None:
        """Rebuild the engine and the model replica as they were before the first round."""
        self._engine, self._replica = self._build()
        self._replica.worker = self.worker
        self._ctx = self._new_context()

    async def _resume(self, round_index: int) -> MethodState:
        assert self._ctx is not None
        if self._entered.donor is not None:
            return await self._source.borrow(self._ctx, self._syncers, self._entered.donor)
        if self._saver is not None:
            self._saver.saved_round = round_index
        training = self.job.training
        if round_index + 1 == training.rounds and self._method.is_asynchronous(training.workers):
            self._has_reopened = self._reopening_offer() is not None
        saved_round = training.rounds if self._has_reopened else round_index
        state, self._changes = await self._source.load_checkpoint(self._replica, saved_round)
        state.rounds_completed = round_index
        return state

    async def _joined(self, entry: Entry, state: MethodState, seconds: float) -> None:
        # The syncers' state may be of a later round.
        entry = entry.model_copy(update={"round": state.rounds_completed})
        self._entered = entry
        self._source.loan = self._loan
        await self._source.complete_donation(self._replica, entry.round)
        about = Joined(donor=entry.donor, round=entry.round, seconds=seconds)
        self._events("joined", {**about, "digest": await self._event_digest(state)})

    def state_digest(self, state: MethodState) -> str | None:
        """Return a checksum of the parameters and the method's shared state, to compare workers."""
        return state_digest(self._replica, state)

    async def _event_digest(self, state: MethodState) -> str | None:
        """Return the checksum of the training state for an event; None if checksums are off."""
        if not self._digests:
            return None
        await self._complete_boundary()
        return await self._compute_in_thread(lambda: self.state_digest(state))

    # ----------------------------------------------------------------------------------- boundaries

    async def _complete_boundary(self) -> None:
        """Make sure that the replica has the model's parameters, before they are read."""
        if self._ctx is not None:
            await self._ctx.complete_boundary()

    async def _pack_in_thread(self, state: MethodState) -> Donation:
        """Snapshot the training state for a joining worker, in the training thread."""
        await self._complete_boundary()
        copy = partial(pack_for_joiner, self.job, self._replica, state, self.root)
        return await self._in_thread("copying its state for a joiner", copy)

    async def _boundary(self, ctx: WorkerContext, state: MethodState) -> None:
        """Do the work between two rounds: serve joining workers, checkpoint, report and evaluate.

        Raises `Interrupted` if this worker is to leave the run after this round.
        """
        index = state.rounds_completed
        self.shutdown.pass_boundary(state.last_merge_s())
        self._schedule.time_round(self.shutdown.round_s)
        self._boundary_step = self._replica.steps_completed
        self._expect_exchanges()
        try:
            await self._at_boundary(ctx, state)
        except OutOfSync:
            if self._entered.start == "donor" and self._entered.round == index:
                # Its donor is lost, and nobody else may have this state.
                await self._save(state, may_overlap=False)
            raise
        is_saved = bool(index) and self._is_due(index)
        await self._syncers.send_remainder(ctx, state, self._entered, is_saved=is_saved)
        is_last = self._is_last(state)
        if self._saver is not None:
            every = self._schedule.own_rounds or 0
            self._syncers.tell(ctx, RoundPassed(step=index, checkpoint_every=every))
        if index and (is_last or self._is_due(index)):
            trains_on = not is_last and index < ctx.num_rounds
            may_overlap = self._is_large and trains_on
            await self._save(state, may_overlap=may_overlap, is_last=is_last)
            if not is_last and self._saver is not None and self._is_last(state):  # a signal came
                await self._saver.finish()
                is_last = self._saver.saved_round == index
        elif index != self._entered.round:
            await self._pass_unsaved(state)
        progress = self.progress
        self._warn_of_equal_work()
        self._evaluator.compare_losses(self._advise)
        if self._keeper is not None:
            self._keeper.tell_need(ctx.num_rounds, self._schedule.every(self._checkpoint_plan))
        activity = activity_with_work(self._method, ctx, self._dataset_size())
        fields = Boundary(
            round=index,
            loss=progress.loss,
            utilization=progress.utilization(),
            goodput=self._member.goodput(),
            digest=await self._event_digest(state),
            activity=activity and {**activity, "step": self._boundary_step},
            logged=self.logged.take(),
            **progress.totals(),  # type: ignore[typeddict-item]  # `delay_s` comes later
        )
        metrics = {
            "learning_rate": float(self._replica.used_rate),
            "update_norm": self._judge.round_norm,
        }
        self._report_boundary({**fields, **metrics})
        if self._changes:
            self.announce(self._changes, are_shared=True)
            self._changes = {}
        if is_last:
            done = await self._end_in_order(state)
            if self._checkpoints is not None:
                done.add_note(f"saved in {self.root}; {resuming_command()} rejoins the run")
            raise done
        if index >= ctx.num_rounds:
            await self._measure(index, is_end=True)
        elif self._schedule.is_evaluated(self._newest_view(), index, self._measure_every):
            await self._measure(index)

    def _hold(self, index: int, loss: float) -> None:
        """Protect an evaluated round's checkpoint, if any, from removal, as it may be the best."""
        if self._keeper is not None and index and self._is_due(index):
            self._keeper.hold(index, loss, self._model_bytes)

    @property
    def has_peers(self) -> bool:
        """Return whether the run was planned with other workers, or has some now."""
        members = self._log.of_round(self.progress.rounds_completed).workers
        return max(self.job.training.workers, len(members)) > 1

    @property
    def has_own_replica(self) -> bool:
        """Return whether this worker's weights differ from the other workers' at a round's end."""
        return not self._method.workers_agree and self.has_peers

    def shared_model(self, is_at_boundary: bool) -> Tensor | None:
        """Return the last synchronised weights, if they should be evaluated instead of the replica.

        That applies if sites have their own datasets (data weights), as a replica then fits its
        site's data far better than the run's model does. Otherwise the result is None.
        """
        state = self._running_state
        ctx = self._ctx
        if state is None or ctx is None:
            return None
        if self.data_weights is None or not self.has_peers:
            return None
        if is_at_boundary and not state.update_base:
            return None
        name = state.update_base or next(iter(state.equals_parameters), "")
        return getattr(state, name) if name else ctx.base

    def evaluates_own_model(self, is_at_boundary: bool) -> bool:
        """Return whether an evaluation now would use weights that differ from the other sites'."""
        if self.shared_model(is_at_boundary) is None:
            return self.has_own_replica or (self.has_peers and not is_at_boundary)
        return self.has_own_replica and not self._method.num_syncers

    async def _measure(self, index: int, *, is_end: bool = False) -> None:
        """Evaluate the model after round `index`, and send the results to the coordinator.

        Nothing is evaluated if a launcher does that, or if this process has not trained yet.
        """
        if not self._evaluates and self._newest_view().evaluated_every:
            self._hold(index, 0.0)  # for the launcher, which evaluates the oldest first
        if not self._evaluates or index == self._entered.round:
            return
        await self._complete_boundary()
        if self.has_own_replica:
            await self._evaluator.sketch(index)
        if not (is_end and self._ends_with_average):  # the final average is evaluated instead
            is_own = self.evaluates_own_model(is_at_boundary=True)
            shared = self.shared_model(is_at_boundary=True)
            await self._evaluator.evaluate(index, is_own=is_own, shared=shared)

    @property
    def _ends_with_average(self) -> bool:
        return ends_with_average(self.job, self._replica)

    @property
    def _last_round(self) -> int:
        return self._member.last_round

    def _is_due(self, index: int) -> bool:
        """Return whether round `index` gets a checkpoint.

        It does if the schedule says so, or if the latest rollback has returned the run to it.
        """
        assert self._ctx is not None
        is_end = index >= self._ctx.num_rounds
        is_first = any(index == last.to_round for last in self._source.rollbacks[-1:])
        return is_first or self._schedule.is_due(self._newest_view(), index, is_end=is_end)

    @property
    def _holds_copies(self) -> bool:
        return bool(self._schedule.every(self._checkpoint_plan)) and self.shutdown.needs_copies

    async def _pass_unsaved(self, state: MethodState) -> None:
        """After a round without a checkpoint, copy the state to memory if SIGTERM would need it."""
        if self._saver is not None and self._holds_copies:
            await self._complete_boundary()
            take = partial(self._snapshot, state, self.left_out)
            await self._saver.hold(take, self._workers_here())

    def _dataset_size(self) -> DatasetSize:
        if isinstance(self._engine, Engine):
            return DatasetSize.of_task(self._engine, self._replica)
        agreement = self._newest_view().agreement
        site_data = dict(enumerate(agreement.sites if agreement else ())).get(self.peer_id)
        examples = self._client.own_data.examples
        if not examples or site_data is None:
            return DatasetSize(examples, self._program.loader_length)
        return DatasetSize(examples, examples / (site_data.batch * site_data.accumulate))

    def _report_boundary(self, fields: dict[str, Any]) -> None:
        """Emit the event for a round's end, once any pending checkpoint is on disk.

        Listeners read the checkpoints when they get the event.
        """
        if fields["round"] != self._entered.round:
            report_round(fields["round"])
        if self._saver is not None:
            self._saver.check()
        if self._saver is None or self._saver.writing_round is None:
            self._events("boundary", fields)
            return
        passed_s = time.monotonic()
        self._saver.when_written(
            lambda: self._events("boundary", {**fields, "delay_s": time.monotonic() - passed_s})
        )

    async def _save(self, state: MethodState, *, may_overlap: bool, is_last: bool = False) -> None:
        """Write a checkpoint, if this worker has a folder; in the background if `may_overlap`."""
        await self._complete_boundary()  # also for a program that ends here without a folder
        if self._saver is None:
            return
        take = partial(self._snapshot, state, self.left_out)
        if may_overlap:
            await self._saver.save_in_background(take, self._workers_here())
        else:
            await self._saver.save(take, is_last=is_last)

    def _anchored(self, state: MethodState) -> Anchored | None:
        return self._method.anchored(state, self._replica.layout, self.job.training.workers)

    def _snapshot(self, state: MethodState, left_out: Sequence[int]) -> Snapshot:
        snapshot = Snapshot.at_boundary(self._replica, state, left_out)
        if anchored := self._anchored(state):
            snapshot.tensors.update(anchored.tensors())
            snapshot.document[ANCHORED] = True
        snapshot.document.update(self._schedule.label(self._checkpoint_plan))
        if self.data_weights is not None:
            last = max(0, snapshot.number - 1)
            here = {w for w in self._log.of_round(last).workers if self._log.takes_part(w, last)}
            here |= {peer.worker for peer in self._newest_view().peers if peer.phase == "finished"}
            needed = {worker for worker, share in enumerate(self.data_weights) if share}
            snapshot.document[ALL_SITES] = needed <= here.difference(left_out)
            if state.update_base and self.has_peers:
                snapshot.document[SHARED_MODEL] = f"state.{state.update_base}"
        return snapshot

    def _workers_here(self) -> int:
        """Return the number of running or joining workers on this worker's host, at least 1."""
        view = self._newest_view()
        workers = {*view.running_workers(), *view.joining_workers()}
        hosts = {peer.worker: peer.address.rpartition(":")[0] for peer in view.peers}
        return max(1, sum(hosts.get(worker) == hosts.get(self.peer_id) for worker in workers))

    def _warn_of_equal_work(self) -> None:
        """Warn once if two workers have trained on the same batches in two rounds in a row.

        One round proves little: before its first step, a joining worker may send the very values
        that it has copied from another.
        """
        before, last = self._equal_works
        count, _ = self.progress.records.get(EQUAL_WORK, (0, 0.0))
        self._equal_works = last, count
        if before < last < count and not self._warned_of_equal_work:
            self._warned_of_equal_work = True
            notify(
                "same_batches",
                "two workers have sent the same outer gradient: they train on the same batches, "
                "and one of them adds nothing. Give each its own part of the data, by its index "
                "(with `gm.join`: `run.worker` of `run.num_workers`, known before `with`)",
            )
