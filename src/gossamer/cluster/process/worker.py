"""The process of a worker, for a recipe or inside a user's program.

It joins the run, gets a training state, runs the method, and rejoins if necessary. At each
*boundary* (the point between two rounds) it sends its state to joining workers, saves, reports and
evaluates. This module puts its parts in order; the package's docstring lists them.
"""

import asyncio
import logging
import operator
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, AsyncExitStack, ExitStack, nullcontext, suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from gossamer.cluster.bucket.home import Home
from gossamer.cluster.changes import Changes, step_offset
from gossamer.cluster.checkpoints.checkpoint import SMALL_BYTES
from gossamer.cluster.checkpoints.disk_keeper import Attempt, DiskKeeper
from gossamer.cluster.checkpoints.worker import SavedMoments, WorkerCheckpoints
from gossamer.cluster.coordinator.reservations import free_port, reserve_index
from gossamer.cluster.job import WorkerJob
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.net.keepalive import grown
from gossamer.cluster.outcome import (
    is_launched,
    is_supervised,
    report_round,
    resuming_command,
)
from gossamer.cluster.process.base import Events, Process, silent
from gossamer.cluster.process.data.data_order import DataOrder
from gossamer.cluster.process.ending import late_sites
from gossamer.cluster.process.ending.delivery import Results
from gossamer.cluster.process.ending.early_ending import EarlyEnding
from gossamer.cluster.process.ending.ending import Ending, state_digest
from gossamer.cluster.process.ending.offers import CheckpointOffers
from gossamer.cluster.process.ending.stranding import unless_stranded
from gossamer.cluster.process.evaluation import Evaluator, Measurements
from gossamer.cluster.process.job_settings import changes_since, check_fragments
from gossamer.cluster.process.member import Member, ends_with_average, finished_workers
from gossamer.cluster.process.needs import worker_needs
from gossamer.cluster.process.program_hooks import ProgramHooks
from gossamer.cluster.process.reports.norm_board import StatusNormBoard
from gossamer.cluster.process.reports.reporter import Reporter
from gossamer.cluster.process.reports.wasted_work import EqualWorkWatch, warn_of_idling
from gossamer.cluster.process.saving.checkpointer import Checkpointer, SaveSchedule
from gossamer.cluster.process.saving.saver import LastCheckpoint, Saver
from gossamer.cluster.process.saving.shutdown import (
    GRACE_SHARE,  # noqa: F401 (released here)
    LEARNER_GRACE_S,  # noqa: F401
    Leaving,
    Shutdown,
)
from gossamer.cluster.process.saving.state_copies import (
    CopiesAtCoordinator,
    CopiesAtSite,
    CopyStore,
    StateCopySender,
)
from gossamer.cluster.process.state_source import SavedStates, StateFetcher, pack_for_joiner
from gossamer.cluster.progress_lines import ProgressPoint, print_progress
from gossamer.comm.context import MethodState
from gossamer.comm.state import settle
from gossamer.comm.tasks import in_background
from gossamer.core.files.run_files import worker_name
from gossamer.core.fingerprint import changes_line
from gossamer.decoupled.messages import RoundPassed
from gossamer.errors import CheckpointError, Interrupted, OutOfSync, TooLate
from gossamer.events import Boundary, Joined, SettingsChanged
from gossamer.notices import NoticeRecord, notify
from gossamer.runtime.advice import MethodAdvice
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.guard.judge import is_guarded
from gossamer.runtime.membership.protocol import (
    Busy,
    Entry,
    LeaveCause,
    ProgressReport,
    Status,
    View,
)
from gossamer.runtime.membership.records import Offer
from gossamer.runtime.messaging.patience import Patience
from gossamer.runtime.performance.goodput import Effort
from gossamer.runtime.transfer.donor import Donation, Donor
from gossamer.runtime.transfer.shared_start import share_start
from gossamer.runtime.transfer.syncer_link import SyncerLink
from gossamer.runtime.transfer.syncer_start import serving_syncers
from gossamer.runtime.worker import Worker, activity_with_work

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

    last_checkpoint: LastCheckpoint | None = None  # if it is written after the program's loop
    _moments_ahead: asyncio.Task[SavedMoments | None] | None = None  # until its method runs

    job: WorkerJob
    member: Member  # since its last join
    _offers: CheckpointOffers  # in the present run
    _evaluated_round: int | None = None
    _saved: SavedStates | None = None  # if it has a folder
    _source: StateFetcher  # loads the state for its latest join
    _entry_step = 0  # at which it has last begun to train
    _has_reopened = False  # it has resumed from its last checkpoint, as of the round before
    _result: dict[str, Any]  # the summary, before the coordinator knows of the end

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
        if folder is not None:
            job.check_export(self._engine)
        prints_progress = is_supervised() and not is_launched()
        self.show_progress = print_progress if prints_progress else None
        self._requested_index = worker
        self._digests = digests
        self._keeps_journal = journal
        self._method = job.method
        self._moments = job.moments
        self._changes: Changes = {}  # settings changed since its checkpoint, not yet announced
        self._program = program or ProgramHooks()
        self.notices = self._program.notices or self.notices

        def member() -> Member:
            return self.member

        self.early_end = EarlyEnding(self.progress, self._newest_view)
        self.shutdown = Shutdown(
            self.progress,
            self.notices,
            is_training=lambda: self._in_method,
            member=member,
            second_signal_note="" if program else " (Ctrl-C again: at once)",
        )
        self._checkpointer = Checkpointer(
            schedule=SaveSchedule(job.checkpoint_every, self._model_bytes),
            shutdown=self.shutdown,
            member=member,
            may_overlap=self._is_large,
            state_copies=StateCopySender(self._engine, self._copy_store) if program else None,
            write_template=self._program.write_template,
            defers_last=job.shares_final_model and self._model_bytes >= SMALL_BYTES,
            has_evaluate=self._program.has_evaluate,
        )
        self.measurements = Measurements(member, self._checkpointer, evaluates=evaluates)
        self._reporter = Reporter(
            member=member,
            shutdown=self.shutdown,
            early_end=self.early_end,
            checkpointer=self._checkpointer,
            used_rates=self._program.used_rates,
            platform=self._platform,
            gpus=self._gpus,
            gpu_id=self._gpu_id,
        )
        self._order: DataOrder | None = None
        if self._program.position is not None:
            self._order = DataOrder(self._program.position, lambda: self._method, self._newest_view)
        self._equal_work = EqualWorkWatch(self.progress)
        self._late_arrival = late_sites.LateArrival()
        self.results = Results()

    @property
    def worker(self) -> int:
        """Return this worker's index."""
        return self.peer_id

    @property
    def disk(self) -> DiskKeeper | None:
        """The keeper of this worker's part of the host's budget; None without a folder."""
        return self._folder.disk

    def note_trainer_save(self) -> None:
        """Note that a Trainer has reached a step at which it saves; for the training's thread."""
        if self._in_method:
            self._checkpointer.note_trainer_save(self._entry_step)

    def writing_for_trainer(self) -> AbstractContextManager[Attempt]:
        """Return the context in which a Trainer saves a checkpoint; see `DiskKeeper`."""
        sizes = self._program.sizes
        if self.disk is None or sizes is None or not self.disk.room.needs.program:
            return nullcontext(operator.call)
        return self.disk.writing_for_trainer(sizes.trainer_checkpoint)

    @property
    def _model_bytes(self) -> int:
        return self._replica.layout.numel * self._replica.layout.dtype.itemsize

    # -------------------------------------------------------------------------------- start and end

    @property
    def _saves_and_ends(self) -> bool:
        return self.shutdown.saves_and_ends

    def end_after_round(self) -> bool:
        return self.shutdown.end_after_round()

    @property
    def is_given_up(self) -> bool:
        """Return whether the run has given up on this worker, so a hung process may be ended.

        That is so if it was evicted, or if it has missed its deadline and has a checkpoint to
        restart from; but never during slow work that it has announced.
        """
        if any(until_s > time.monotonic() for until_s in dict(self.progress.busy_works).values()):
            return False
        view = self._view
        saver = self._checkpointer.saver
        has_saved = saver is not None and saver.saved_round > 0
        is_overdue = view is not None and self.peer_id in view.overdue
        return self._out_of_sync is not None or (is_overdue and has_saved)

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
            await self._checkpointer.close()
            self.last_checkpoint = await self._checkpointer.hand_over_last()
        finally:
            await super()._leave_folder()
            is_drained = self.shutdown.leaving is Leaving.DRAINED
            await self.results.deliver(
                self.summary, is_drained=is_drained, may_revise=self._may_revise
            )

    @property
    def _may_revise(self) -> bool:
        """Return whether what a program does after its loop can change the run's model."""
        if self.summary is None or self.summary["failure"]:
            return False
        return self.first_site == self.worker and self._program.may_revise()

    @cached_property
    def first_site(self) -> int:
        """The lowest worker that takes part in the run's end; to be read once this one has."""
        view = self._newest_view()
        finished = [peer.worker for peer in finished_workers(view)]
        return min([self.worker, *finished, *view.running_workers()])

    @property
    def result_home(self) -> Home | None:
        """The folder of this worker's results, and its URL."""
        if self._home is None:
            return None
        return self._home.below(worker_name(self.worker), run_id=self.run_id)

    async def _take_part_in_one_run(self) -> dict[str, Any]:
        try:
            return await super()._take_part_in_one_run()
        except TooLate:
            if not self.job.shares_final_model:
                raise
            is_averaged = ends_with_average(self.job, self._replica)
            load = partial(self._late_arrival.load, is_averaged=is_averaged)
            known = self.member, self._replica, self._home
            if not await self._in_thread("loading the final model", load, *known):
                raise
        return late_sites.end_late(self.member)

    async def _enter(self) -> MethodState | None:
        self._follow_replica()  # an eviction may have interrupted `_move_state`
        entering = super()._enter()
        if not self.job.shares_final_model:
            return await entering
        return await self._late_arrival.receive_during(
            entering, self.member, lambda: self._ctx, self._syncers
        )

    async def _join(self) -> None:
        await super()._join()
        self.member = Member(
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
            engine=lambda: self._engine,
            replica=lambda: self._replica,
            has_own_data=lambda: self.has_own_data,
            eviction=lambda: self._out_of_sync,
            unless_evicted=self._run_as_member,
            settle=self._settle,
        )
        former = getattr(self, "_syncers", None)
        self._syncers = SyncerLink(
            self.job.method, self._transport, self._newest_view, self._in_thread
        )
        if former is not None:
            self._syncers.remainder_bytes = former.remainder_bytes
            self._syncers.former_state = former.former_state
        if isinstance(self._folder.checkpoints, WorkerCheckpoints):
            self._syncers.load_anchor = self._folder.checkpoints.load_anchor
        if self._link.credentials and is_supervised():
            differ = self.member.has_own_replica and not ends_with_average(self.job, self._replica)
            models = self.job.training.workers if differ else 1
            self.results.serve(self._link, models * self._model_bytes)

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
        self._client.own_data = await loop.run_in_executor(
            self._thread, self.job.own_data, self._engine, self.peer_id
        )

    @property
    def has_own_data(self) -> bool:
        """Return whether this site's data is its own, by the run's settings or by its program."""
        return self._program.has_own_data or super().has_own_data

    def _copy_store(self) -> CopyStore:
        """Return the place for copies of `state=`, which may hold examples of the site's data."""
        if self.has_own_data:
            return CopiesAtSite(self.root, self._newest_view(), self._entered.generation)
        return CopiesAtCoordinator(self._client, self._link.credentials)

    def _take_peer_id(self, status: Status) -> None:
        """Set this worker's index (as requested, or else as reserved), and set up its folder."""
        if self._requested_index is not None:  # otherwise `_open` has reserved one
            self.peer_id = self._requested_index
        self.index = self.peer_id
        self._replica.worker = self.peer_id
        self._method = self.job.method  # now with the run's outer learning rate and momentum
        self.measurements.every = status.measure_every
        if self._home is not None:
            self._open_folder(self._home)
        if self.disk is not None and status.phase == "gathering":
            self.disk.room.check()
        self._offers = CheckpointOffers(self._folder, self.results, status)
        self._donor = Donor(self.peer_id, self._pack_in_thread, self._reassign)

    def _open_folder(self, home: Home) -> None:
        root = self._use_folder(home, worker_name(self.peer_id), stem=WorkerCheckpoints.stem)
        folder = self._folder
        checkpoints = WorkerCheckpoints(root, self.run_id)
        folder.checkpoints = checkpoints
        folder.retain(checkpoints, self._client, self._emit)
        assert folder.keeper is not None and folder.disk is not None
        sizes = self._program.sizes
        needs = worker_needs(
            self.job,
            self._replica,
            sizes,
            may_overlap=self._checkpointer.may_overlap,
            defers_last=self._checkpointer.defers_last,
        )
        if sizes is None or sizes.trainer is None:
            folder.disk.room.expect(needs)
        else:
            files = sizes.trainer
            folder.disk.room.expect(needs, files.folder, takes_turns=files.takes_turns)
        self._saved = SavedStates(home, checkpoints, folder.keeper, folder.copies)
        self.results = Results(root, folder.copies)
        saver = Saver(
            checkpoints,
            self.progress,
            in_thread=self._in_thread,
            write=folder.disk.write,
            on_saved=self._checkpointer.upload,
        )
        self._checkpointer.use(folder, saver)
        if self._keeps_journal:
            folder.journal = self._new_journal(root, parameters=self._replica.layout.numel)

    def _offer(self) -> Offer:
        return self._offers.offer()

    def _rounds_to_offer(self, offer: Offer) -> tuple[int, ...]:
        return (self._offers.reopening(self.job) or offer).numbers

    def _settle_job(self, offer: Offer) -> None:
        super()._settle_job(offer)
        self._method = self.job.method
        if offer.numbers:
            checkpoints = self._folder.checkpoints
            assert checkpoints is not None
            newest = checkpoints.about(max(offer.numbers))
            changes = changes_since(newest, checkpoints.root, self.job)
            check_fragments(self.job, changes, self._replica.layout)
            self._checkpointer.schedule.resume(newest)
        self._checkpointer.update_report(self._client, self.job, self._view)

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
        if not records or not self.job.prints_events:
            logging.getLogger(__name__).warning("%s", changes_line(self._entered.round, changes))

    async def _entry(self) -> Entry:
        entry = await super()._entry()
        if self.disk is not None and entry.start != "over":
            # One that returns to a running run trains on: the other sites can keep the model.
            may_refuse = entry.start != "donor" and self.progress.began_s is None
            begin = partial(self.disk.begin, may_refuse=may_refuse)
            await self._in_thread("reserving its disk", begin)
        self._has_reopened = False
        position = self._program.position
        has_loader = position is not None and position.data_plan.has_loader
        self._source = StateFetcher(
            self.member,
            entry,
            self._saved,
            self._engine,
            copy_store=self._copy_store,
            has_loader=has_loader,
        )
        assert self._ctx is not None
        # The data weights are unknown until all sites have joined.
        data_weights = self.data_weights
        self._ctx.data_weights = data_weights
        self.measurements.evaluator.data_weights = data_weights
        rollbacks = self._source.rollbacks
        self._checkpointer.rollbacks = rollbacks
        self._replica.skipped_steps = rollbacks[-1].skipped_steps if rollbacks else 0
        is_first = entry.start == "seed" and self.index == 0
        if is_first:
            note = self.job.opening_note(self._engine)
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
            self._hurry_if_leaving()
            self._pause_for_interim()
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
            self._checkpointer.update_report(self._client, self.job, self._view)
            await self._send(self._new_report(busy))
            self._reporter.advise(self._client.answer.advice)

    def _hurry_if_leaving(self) -> None:
        """Shorten the wait for a stop, a drain or a signal; see `Shutdown.hurry`."""
        ctx = self._ctx
        if ctx is None or not self._in_method or self.progress.starting:
            return
        completed = self.progress.rounds_completed
        is_within_round = self.progress.round_started >= completed
        is_signalled = self.shutdown.leaving is Leaving.AFTER_ROUND
        if is_within_round and (is_signalled or self.peer_id in self._newest_view().leaving):
            last = next(filter(self._leaves_at, range(completed + 1, ctx.num_rounds)), None)
            steps_done = self._replica.steps_completed - self._reporter.boundary_step
            rounds_left = (last or ctx.num_rounds) - completed
            self.shutdown.hurry(self._replica, rounds_left, steps_done, self._method.inner_steps)

    def _pause_for_interim(self) -> None:
        """Let a round pause for an interim checkpoint, if one is due and a resume could use it."""
        progress = self.progress
        completed = progress.rounds_completed
        is_within_round = self._in_method and progress.round_started >= completed
        if not is_within_round or progress.starting or not self._can_pause:
            return
        # Only the planned last round can be reopened; see `reopening_offer`.
        last = self.member.last_round
        is_usable = completed + 1 < last or last == self.job.training.rounds
        if is_usable and not self._leaves_at(completed + 1) and self._checkpointer.wants_interim():
            self._replica.paused_round = completed

    @property
    def _can_pause(self) -> bool:
        """True if the data order counts the run's steps, so that a resume trains a round's rest."""
        has_default_rule = self._method.starts_from_syncers(self.job.training.workers)
        return has_default_rule and self._replica.rounds_passed is not None

    async def _save_paused(self, ctx: WorkerContext, state: MethodState) -> None:
        assert self._order is not None
        self._order.position.note_pause(self._replica)
        await self._checkpointer.save_interim(ctx, state)

    def _new_report(self, busy: Busy | None = None) -> ProgressReport:
        return self._reporter.report(busy, self._effort(), self._rates, self._folder.journal)

    def _effort(self) -> Effort | None:
        effort = super()._effort()
        return None if effort is None else self._reporter.with_workload(effort)

    async def _report_finished(self, failure: str) -> None:
        self._checkpointer.update_report(self._client, self.job, self._view)
        if self._client.connected:  # the status keeps the step and loss of the last report
            with suppress(OutOfSync, TimeoutError):
                async with asyncio.timeout(grown(self._report_every_s)):
                    await self._client.report(self._new_report())
        await super()._report_finished(failure)

    def _position(self) -> ProgressPoint | None:
        trains_or_has_ended = self._in_method or self.summary
        if self.progress.starting or not trains_or_has_ended:
            return None
        return self._reporter.position(has_ended=bool(self.summary))

    def _emit(self, kind: str, fields: dict[str, Any]) -> None:
        if kind == "held_out" and fields["count"]:
            assert self._ctx is not None
            loss = fields["loss_sum"] / fields["count"]
            self._reporter.note_held_out(fields["round"], loss)
            if fields["round"] != self._evaluated_round or "step" not in fields:
                self._evaluated_round = fields["round"]  # its first is nearest to its checkpoint
                self._checkpointer.hold(self._ctx, fields["round"], loss)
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

    def _on_view(self, view: View) -> None:
        super()._on_view(view)
        self.early_end.on_view(view)

    def _end_method(self) -> None:
        self._end_training()
        super()._end_method()

    async def _reassign(self, entry: Entry, reason: str) -> None:
        self.apply(await self._client.reassign(entry.worker, entry.attempt, reason))

    # ------------------------------------------------------------------------------------------ run

    async def _run_method(self, state: MethodState) -> None:
        """Train to the last round, and end the run."""
        assert self._ctx is not None
        self._moments_ahead = None
        ending = Ending(
            member=self.member,
            entry=self._entered,
            ctx=self._ctx,
            state=state,
            program=self._program,
            order=self._order,
            evaluator=self.measurements.evaluator,
            results=self.results,
            saver=self._checkpointer.saver,
            offers=self._offers,
            journal=self._folder.journal,
            disk=self.disk,
            defers_checkpoint=self._checkpointer.defers_last,
        )
        with ExitStack() as training:

            def commit() -> None:
                training.close()
                self._commit()

            training.enter_context(serving_syncers(self._ctx, self._method, state))
            await self._follow_data(state, training)
            ending.prepare()
            async with self._checkpointer.saving_at_failure():
                await self._train(state)
                self._result = await ending.run(self.training_failure, commit)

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
        self.progress.starting = True
        self.shutdown.start_training()
        self._replica.cut_round = self._replica.paused_round = None
        step = self._entry_step = self._replica.steps_completed
        offset = step_offset(self.job.configuration, state.rounds_completed, step)
        self._reporter.start_training(step, offset)
        self.job.set_step_offset(self._engine, offset)
        self._note_start(state)
        assert self._ctx is not None
        with self._taped(
            self._ctx,
            moments_of=self._source.moments_of,
            loan=self._source.loan,
            **({"reopens": True} if self._has_reopened else {}),
            skipped_steps=self._replica.skipped_steps,
            step_offset=offset,
            guards_updates=is_guarded(self._method, self._replica),
        ):
            progress = self.progress
            try:
                # An all-reduce is repeated until the coordinator leaves a lost site out.
                async with unless_stranded(
                    self.member, self._checkpointer.saver, lambda: progress.repeats
                ):
                    with self.measurements.following(self._ctx, state, self._entered):
                        await super()._run_method(state)
            finally:
                await self._checkpointer.close()
        await self.measurements.evaluator.finish()

    def _note_start(self, state: MethodState) -> None:
        """Start the timers since the last exchange and checkpoint, as training begins.

        If the worker resumes, also tell the user from which round and source.
        """
        self._expect_exchanges()
        self._checkpointer.schedule.warn_of_conflict(self._newest_view().checkpoints)
        if self._checkpointer.saver is not None and self._checkpointer.every:
            self._expect_checkpoints()
        if state.rounds_completed or self._has_reopened:
            source = self._source.describe(self._ctx.syncers if self._ctx else ())
            where = f"step {self._replica.steps_completed}"
            if state.rounds_completed:
                where = f"round {state.rounds_completed}, {where}"
            text = f"worker {self.worker} resumes after {where}, from {source}"
            notify("resumed", text, severity="info")

    def _expect_exchanges(self) -> None:
        if self._method.num_syncers or self.member.has_peers:
            self.progress.expect("exchange")

    def _new_context(self) -> WorkerContext:
        ctx = super()._new_context()
        self.early_end.next_boundary = 0
        self._client.held_out = ()  # the run may have gone back
        self.measurements.evaluator = Evaluator(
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
        ctx.save_paused = self._save_paused
        return ctx

    def _hands_on(self, state: MethodState) -> bool:
        """Return whether the state at the end of this round may be used outside the method.

        It may be saved as a checkpoint, sent to a joining worker, or be the final result.
        """
        index = state.rounds_completed
        view = self._newest_view()
        may_end = self._is_last(state) or self.early_end.is_possible
        assert self._ctx is not None
        is_saved = self._checkpointer.is_due(self._ctx, index) or self._checkpointer.holds_copies
        is_kept = is_saved or index >= self.member.last_round or index == self._replica.paused_round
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
        if self._saved is not None and (damaged := self._saved.checkpoints.read_damage):
            raise CheckpointError(  # the next process would offer and read them again
                f"the run begins anew, and this process has read a damaged checkpoint into its "
                f"model; repair or remove {', '.join(map(str, damaged))}, and start it again"
            )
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
        if self._checkpointer.saver is not None:
            self._checkpointer.saver.saved_round = round_index
        training = self.job.training
        if round_index + 1 == training.rounds and self._method.is_asynchronous(training.workers):
            self._has_reopened = self._offers.reopening(self.job) is not None
        saved_round = training.rounds if self._has_reopened else round_index
        state, self._changes = await self._source.load_checkpoint(self._replica, saved_round)
        state.rounds_completed = round_index
        return state

    async def _accept(self, ctx: WorkerContext, entry: Entry) -> MethodState | None:
        has_room = not self._was_evicted  # or its earlier optimizer state is still in memory
        if entry.donor in ctx.syncers and has_room and self._moments_ahead is None:
            self._moments_ahead = self._source.read_moments_ahead(self._replica)
        return await super()._accept(ctx, entry)

    async def _joined(self, entry: Entry, state: MethodState, seconds: float) -> None:
        # The syncers' state may be of a later round.
        entry = entry.model_copy(update={"round": state.rounds_completed})
        self._entered = entry
        self._source.loan = self._loan
        moments = None if self._moments_ahead is None else await self._moments_ahead
        await self._source.complete_donation(self._replica, entry.round, moments)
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
        checkpointer = self._checkpointer
        if self._order is not None:
            await self._order.pass_boundary(ctx, state, leaves=self._is_last(state))
        self.shutdown.pass_boundary(state.last_merge_s())
        checkpointer.schedule.time_round(self.shutdown.round_s)
        self._reporter.boundary_step = self._replica.steps_completed
        self._expect_exchanges()
        try:
            await self._at_boundary(ctx, state)
        except OutOfSync:
            if self._entered.start == "donor" and self._entered.round == index:
                # Its donor is lost, and nobody else may have this state.
                await checkpointer.save(ctx, state)
            raise
        is_saved = bool(index) and checkpointer.is_due(ctx, index)
        await self._syncers.send_remainder(ctx, state, self._entered, is_saved=is_saved)
        if checkpointer.saver is not None:
            every = checkpointer.schedule.own_rounds or 0
            self._syncers.tell(ctx, RoundPassed(step=index, checkpoint_every=every))
        is_last = await checkpointer.pass_boundary(
            ctx, state, leaves=partial(self._is_last, state), is_first=index == self._entered.round
        )
        self._equal_work.pass_boundary()
        self.measurements.evaluator.compare_losses(self._reporter.advise)
        self._report_boundary(await self._boundary_fields(ctx, state))
        if self._changes:
            self.announce(self._changes, are_shared=True)
            self._changes = {}
        if is_last:
            done = await self._end_in_order(state)
            saver = checkpointer.saver
            if saver is not None and saver.failure:
                done.add_note(f"this round is not saved ({saver.failure})")
                done.add_note(f"{resuming_command()} continues from an earlier one")
            elif self.root is not None:
                done.add_note(f"saved in {self.root}; {resuming_command()} rejoins the run")
            raise done
        await self.measurements.pass_boundary(ctx, index)
        has_rounds_left = index < ctx.num_rounds
        if has_rounds_left and await self.early_end.is_last_boundary(self.member, ctx, index):
            await self._end_early(state)
        elif has_rounds_left and self._program.may_move_state():
            await self._move_state(state)

    async def _move_state(self, state: MethodState) -> None:
        """Move the replica and the method's state to the model's device, if that has room.

        At a boundary no method has work under way, and each looks its vectors up afterwards.
        """
        what = "moving its state to its device"
        if await self._in_thread(what, self._program.move_state):
            self._follow_replica()
            await self._in_thread(what, settle, state, self._replica)
            assert self._ctx is not None
            self._ctx.note_moved()

    async def _end_early(self, state: MethodState) -> None:
        """Make the completed round the method's last, and save and evaluate it as such."""
        ctx = self._ctx  # the method's own: with a tape, a boundary gets only a copy
        assert ctx is not None
        index = state.rounds_completed
        is_saved = not index or self._checkpointer.is_due(ctx, index)
        ctx.num_rounds = index
        is_missing = not is_saved or self._checkpointer.is_behind_loop(index)
        if is_missing and self._checkpointer.is_due(ctx, index):
            await self._checkpointer.save(ctx, state, is_end=True)
        await self.measurements.pass_boundary(ctx, index)

    async def _boundary_fields(self, ctx: WorkerContext, state: MethodState) -> dict[str, Any]:
        """Return the fields of the event for a round's end."""
        progress = self.progress
        dataset = self.job.dataset_size(self._engine, self._replica, self._newest_view())
        activity = activity_with_work(self._method, ctx, dataset)
        fields = Boundary(
            round=state.rounds_completed,
            loss=progress.loss,
            utilization=progress.utilization(),
            goodput=self.member.goodput(),
            digest=await self._event_digest(state),
            activity=activity and {**activity, "step": self._reporter.boundary_step},
            logged=self.logged.take(),
            **progress.totals(),  # type: ignore[typeddict-item]  # `delay_s` comes later
        )
        metrics = {
            "learning_rate": float(self._replica.used_rate),
            "update_norm": self._judge.round_norm,
        }
        return {**fields, **metrics}

    def _report_boundary(self, fields: dict[str, Any]) -> None:
        """Emit the event for a round's end, once any pending checkpoint is on disk.

        Listeners read the checkpoints when they get the event.
        """
        if fields["round"] != self._entered.round:
            report_round(fields["round"])
        saver = self._checkpointer.saver
        if saver is not None:
            saver.check()
        if saver is None or saver.writing_round is None:
            self._events("boundary", fields)
            return
        passed_s = time.monotonic()
        saver.when_written(
            lambda: self._events("boundary", {**fields, "delay_s": time.monotonic() - passed_s})
        )
