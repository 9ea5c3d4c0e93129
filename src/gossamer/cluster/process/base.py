"""Workers and syncers both have to join a run, stay in touch with its coordinator, and leave.

Their base class `Process` asks the coordinator for the run, opens a transport to its peers, and
takes part (`gossamer.runtime.participant`). Meanwhile it follows the coordinator's *views*
(snapshots of the membership), and reports its progress several times per failure timeout. Network,
control and method code share one asyncio loop; training runs in a thread.
"""

import asyncio
import logging
import math
from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import (
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    contextmanager,
    nullcontext,
    suppress,
)
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

from gossamer.cluster.bucket.home import Home
from gossamer.cluster.bucket.owner import Claim
from gossamer.cluster.bucket.remote import UrlCopy
from gossamer.cluster.checkpoints.update_files import UpdateFiles
from gossamer.cluster.coordinator import client
from gossamer.cluster.coordinator.client import Client, OtherRun
from gossamer.cluster.job import StepEngine, Work, spec_of
from gossamer.cluster.model.results import supersede_results
from gossamer.cluster.net.addresses import advertised, network_id, with_port_of
from gossamer.cluster.net.channels import ProcessLink, connections_of
from gossamer.cluster.net.validity import ExpiryNotes
from gossamer.cluster.outcome import (
    RESTARTS,
    Outcome,
    is_supervised,
    report_other_run,
    report_outcome,
    resuming_command,
)
from gossamer.cluster.process.ending.late_sites import left_alone, too_late
from gossamer.cluster.process.job_settings import changed_outer_warning, with_outer_of_run
from gossamer.cluster.process.locality import is_unlimited, link_share, neighbours_of
from gossamer.cluster.process.reports.logged import LoggedValues
from gossamer.cluster.process.reports.peer_logs import RateLog, WaitLog
from gossamer.cluster.process.reports.versions import gpu_id_of, gpus_of, platform_of
from gossamer.cluster.process.saving.folder import ProcessFolder
from gossamer.cluster.process.trainer import ProcessProgress, ThreadTrainer, print_stacks
from gossamer.cluster.progress_lines import ProgressPoint, showing_progress
from gossamer.cluster.record.folder_settings import restart_warning
from gossamer.cluster.record.journal import Journal
from gossamer.cluster.relay.protocol import TunnelSettings
from gossamer.cluster.site_name import site_name
from gossamer.cluster.transport.copier import Copier
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.cluster.transport.limits import Limits
from gossamer.comm.all_reduce.segments import num_segments
from gossamer.comm.context import MethodState, Outgoing, Rules
from gossamer.comm.tasks import uninterrupted
from gossamer.comm.transfers import Observer
from gossamer.core.files.run_files import folders_here, worker_folder
from gossamer.core.process.cores import use_share_of_cores
from gossamer.core.process.gc_tuning import light_collector
from gossamer.errors import (
    ConfigError,
    DiskFull,
    Interrupted,
    NoState,
    OutOfSync,
    RunFailed,
    TooLate,
    without_data,
)
from gossamer.events import Lost, ProcessTotals
from gossamer.methods.auto_outer import is_auto
from gossamer.notices import FLUSH_EVERY_S, Channel, NoticeRecord, notify
from gossamer.outer.rule import OuterValues
from gossamer.runtime.compiling import prepare_kernels
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.identity.description import describe_task, start_digest
from gossamer.runtime.membership.protocol import Entry, ProgressReport, Status, View
from gossamer.runtime.membership.records import Offer
from gossamer.runtime.membership.resuming import cause_of_rejoining
from gossamer.runtime.membership.settings import FIRST_STEP_S
from gossamer.runtime.membership.spec import NEWCOMERS_MAX
from gossamer.runtime.membership.views import Notes
from gossamer.runtime.participant import Participant, Peers
from gossamer.runtime.performance.goodput import Effort
from gossamer.runtime.progress import tally_of
from gossamer.training.devices import (
    current_device,
    device_thread,
    numerics_of,
    own_stream,
    thread_setup,
)
from gossamer.training.engine import Engine
from gossamer.training.replica import Replica
from gossamer.training.sharding import ShardedTensor

Events = Callable[[str, dict[str, Any]], None]
_log = logging.getLogger(__name__)

RESTART_S = 60.0  # long enough for a supervisor to restart the coordinator
EVENTS_EVERY_S = 0.25  # short, as a killed process loses the events that it has not sent
SMALL_PAYLOAD_BYTES = 64 * 2**20  # predictions and reports are below this
CHUNKS_UNTAKEN = 3
UNTAKEN_LEAST = 16 * 2**20
LONG_VECTOR = 1 << 20  # parameters; with fewer, a thread costs more than the arithmetic


def silent(kind: str, fields: dict[str, Any]) -> None:
    """Ignore an event."""


class Process(Participant):
    """The base class of worker and syncer processes, which takes one from joining a run to exit.

    Args:
        job: the training job; must equal the coordinator's.
        events: called with each event, as (kind, fields).
    """

    finished: ClassVar[str]  # the reason that the coordinator is given at the end

    index: int  # among the workers, or among the syncers
    run_id: str
    summary: dict[str, Any] | None = None  # set once the results are written
    stop_reason = "stopped by its program"  # sent to the coordinator after a cancellation
    show_progress: Callable[[str], None] | None = None  # prints a progress line
    _entered: Entry  # the coordinator's latest decision on where this process gets its state
    first_step_s = FIRST_STEP_S  # the time that the coordinator allows for a first step
    progress: ProcessProgress
    _transport: GrpcTransport
    _rates: RateLog  # the bandwidth measured by `_transport`
    _neighbours: frozenset[int] = frozenset()  # peers that have shared this process's machine
    _start_digest = ""  # checksum of a recipe's initial model, as this process has built it

    def __init__(self, job: Work, link: ProcessLink, events: Events) -> None:
        super().__init__()
        self.job = job
        self._given_job = job
        self._machine = site_name()
        self._link = link
        self._folder = ProcessFolder()  # until the run is known
        self._events: Events = partial(self._record, events)
        self._engine, self._replica = self._build()
        self.notices = Channel(inherits=True)
        self.notices.listener = events
        self._is_large = self._replica.layout.numel >= LONG_VECTOR
        self._device = self._replica.parameters.device
        model_device = self._replica.model_device or self._device
        self._platform = platform_of(model_device)
        self._gpus = gpus_of(model_device, self._num_ranks())
        self._gpu_id = gpu_id_of(model_device)
        self._thread = device_thread(self._device, self.role)
        self._arithmetic = device_thread(self._device, f"{self.role}-arithmetic")
        if self._is_large:
            self._arithmetic.submit(use_share_of_cores)
        self.progress = ProcessProgress(trains_on_cpu=model_device.type == "cpu")
        self.logged = LoggedValues()
        self._copier = Copier(self._device, self.progress.run)
        self._later_stream = ExitStack()  # see `_follow_replica`
        self._trainer: ThreadTrainer | None = None  # of the method's present run
        self.stopped = False

    @property
    def root(self) -> Path | None:
        """This process's output folder, if it has one."""
        return self._folder.root

    # --------------------------------------------------------------------------------- what differs

    def _build(self) -> tuple[StepEngine, Replica]:
        """Build the training engine and the model replica that this process starts with."""
        engine = self.job.build_engine()
        _, (replica,) = engine.new_replicas(1)
        if isinstance(engine, Engine):
            replica.model = describe_task(engine)
            self._start_digest = start_digest(engine, replica.model)
        return engine, replica

    @abstractmethod
    def _take_peer_id(self, status: Status) -> None:
        """Set this process's `peer_id` in the run, and what depends on it, like its folder."""

    @abstractmethod
    def _offer(self) -> Offer:
        """Return the checkpoints that this process can resume from, to offer to the coordinator.

        Runs in the training thread, as it reads the disk.
        """

    def _rounds_to_offer(self, offer: Offer) -> tuple[int, ...]:
        """Return the rounds from which this process can resume with the checkpoints of `offer`."""
        return offer.numbers

    def _num_ranks(self) -> int:
        """Return the number of processes in this site."""
        parameters = self._replica.parameters
        return parameters.group.size if isinstance(parameters, ShardedTensor) else 1

    def _works_without_coordinator(self) -> bool:
        """Return whether the process can go on without the coordinator (while its method runs)."""
        return self._in_method

    @abstractmethod
    async def _report(self) -> None:
        """Report this process's progress to the coordinator, until cancelled."""

    @abstractmethod
    def _position(self) -> ProgressPoint | None:
        """Return the training progress to show on the console; None while there is no training."""

    def _expect_checkpoints(self) -> None:
        """Start the timers that report the time since the last checkpoint and the last upload."""
        self.progress.expect("checkpoint")
        if self._folder.copies is not None:
            self.progress.expect("upload")

    @abstractmethod
    async def _boundary(self, ctx: WorkerContext, state: MethodState) -> None:
        """Handle the end of a round (on a syncer, of a merge): save the method's state if due."""

    @abstractmethod
    async def _finish(self, state: MethodState) -> dict[str, Any]:
        """Return the summary, once the final results are in this process's folder.

        If the result is not valid, the summary's "failure" says why in one line. The process then
        ends with that error, and so does the coordinator.
        """

    async def _close(self) -> None:
        """Close the connections to the other workers and syncers."""
        await self._transport.close(0.0)

    # -------------------------------------------------------------------------------- start and end

    async def run(self) -> dict[str, Any]:
        """Join the run, work until it ends, and return this process's summary.

        Raises `ConfigError` if the run refuses this process, `NonFiniteError` if training diverged
        here, `DiskFull` if the result does not fit, `CheckpointError` if files are damaged,
        `RunFailed` if the coordinator is needed and cannot be reached or if the written result is
        marked as failed, `TooLate` if the run ends before this process could take part, and
        `CommError` if communication fails for good.
        """
        for thread in (self._thread, self._arithmetic):
            thread.submit(self.notices.enter)
        with (
            self.notices.entered(),
            light_collector(),
            current_device(self._device),
            self._later_stream,
            self._reporting_outcome(),
        ):
            try:
                while True:
                    try:
                        return await self._take_part_in_one_run()
                    except OtherRun as error:
                        notify("other_run", f"{error}; joining that one")
                        report_other_run()
                        self._forget_run()
            finally:
                self._thread.shutdown(wait=False)
                self._arithmetic.shutdown(wait=False, cancel_futures=True)
                self._copier.close()

    @contextmanager
    def _reporting_outcome(self) -> Iterator[None]:
        """Tell the supervisor (`gossamer start`) of an exit that a restart would not fix."""
        try:
            yield
        except (TooLate, ConfigError, DiskFull, NoState) as error:
            report_outcome(*Outcome.of(error))
            raise
        except Interrupted as error:
            if self._client.is_restarting:
                report_outcome("stopped", RESTARTS, "restart")
            elif not self._saves_and_ends:  # torchrun also sends a signal when another rank dies
                report_outcome(*Outcome.of(error))
            raise
        except RunFailed as error:
            if self.summary is not None:
                report_outcome(*Outcome.of(error))
            raise
        report_outcome("finished", reason="restart" if self._client.is_restarting else None)

    async def _take_part_in_one_run(self) -> dict[str, Any]:
        """Connect to the coordinator, work in its current run, and return this process's summary.

        Raises as `run` does, and `OtherRun` if the coordinator now has a different run to join.
        That happens only while this process waits: one that is training continues its run.
        """
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._leave_folder)  # last, once the peers know of the end
            self._client = Client(
                self._link.coordinator,
                credentials=self._link.credentials,
                keepalive_s=self.job.settings.keepalive_s,
                proxy=self._link.proxy,
            )
            stack.push_async_callback(self._client.close)
            await self._open(stack)
            if self._folder.disk is not None:
                stack.enter_context(self._folder.disk.explaining_errors())
            stack.push_async_callback(self._close)
            await self._join()
            stack.enter_context(self.notices.connected(self._pass_on))
            self._client.before_leaving = self.notices.flush
            self._transport.open_tunnels()
            try:
                with showing_progress(self._position, self.show_progress, self._client.troubles):
                    summary = await self._run_tasks()
                    self.summary = summary
            except BaseException as error:  # the journal records a cancellation too
                if isinstance(error, Interrupted):
                    self._note_rollback(error)
                is_cancelled = isinstance(error, asyncio.CancelledError) and not str(error)
                if is_cancelled or isinstance(error, Interrupted):
                    self._end_journal("stopped")
                else:
                    self._end_journal("failed", reason=str(error) or type(error).__name__)
                raise
            self._end_journal("end", failure=summary.get("failure"))
            if failure := summary.get("failure"):
                raise RunFailed(failure)
            return summary

    def stop(self) -> None:
        """Stop this process after the current training step, and send nothing more."""
        self.stopped = True
        self._end_training()

    def end_within(self, grace_s: float, stop: Callable[[], None]) -> None:
        """Handle SIGTERM: save a checkpoint and exit within `grace_s`, or else call `stop`."""
        if not self.end_after_round():
            stop()

    def stop_note(self) -> str:
        """Return the message that tells the user, after `stop`, what is saved and how to resume."""
        return f"stopped; {resuming_command()} continues from the newest checkpoint"

    def _note_rollback(self, stop: Interrupted) -> None:
        """Add a note to the exception `stop` if the run was stopped for a rollback or a restart."""
        view = self._newest_view()
        generation = self._entered.generation if hasattr(self, "_entered") else math.inf
        if view.rollbacks and view.rollbacks[-1].generation > generation:
            stop.__notes__ = [
                f"the run is rolled back to round {view.rollbacks[-1].to_round}, from which "
                f"{resuming_command()} continues"
            ]
        if self._client.is_restarting and is_supervised():
            stop.__notes__ = [RESTARTS]

    def hangs(self) -> bool:
        """Wait for the training thread to go idle, and return True if it does not in time.

        The wait lasts at most one failure timeout. An evicted process whose method has ended does
        not wait, and returns whether the thread is busy right now.
        """
        is_out = self._was_evicted and not self._in_method
        timeout_s = 0.0 if is_out else self.job.settings.deadline_s
        return self._trainer is not None and not self._trainer.idle.wait(timeout_s)

    def _end_training(self) -> None:
        if self._trainer is not None:
            self._trainer.stopping = True

    def _commit(self) -> None:
        """End the training for good, so that nothing in the background interrupts the results."""
        self._is_committed = True
        self._rates.emit(always=True)

    async def _run_tasks(self) -> dict[str, Any]:
        """Run the method beside the background tasks, write the results, and return the summary.

        After an error or a cancellation, the coordinator is told why this process leaves.
        """
        main = asyncio.create_task(self.take_part(), name="main")
        tasks = [
            main,
            asyncio.create_task(self._watch(), name="watch"),
            asyncio.create_task(self._report(), name="report"),
            asyncio.create_task(self._send_events(), name="history"),
            asyncio.create_task(self._watch_waits(), name="reach"),
            asyncio.create_task(self._warn_of_expiry(), name="expiry"),
            asyncio.create_task(self._copier.watch(), name="copies"),
            asyncio.create_task(self._watch_own_work(), name="own work"),
            asyncio.create_task(self._log_rates(), name="rates"),
        ]
        try:
            state = await self._last_state(main, tasks)
            summary = await self._finish(state)
            await self._report_finished(summary.get("failure") or "")
            return summary
        except asyncio.CancelledError as cancelled:
            main.cancel()
            await asyncio.wait([main])  # with its end the method's transfers are cancelled
            failure = str(cancelled)  # in a training loop of the user's own
            with suppress(OutOfSync):
                if failure:
                    await self._client.leave("error", failure)
                else:
                    await self._client.leave("stopped", self.stop_reason)
            raise
        except OtherRun:  # whose coordinator knows nothing of this process
            raise
        except BaseException as error:  # a drain, divergence, a full disk, the user's own code
            if not main.done():  # left running, it would see its eviction and rejoin
                self.stop()
                main.cancel()
                if self.role == "syncer":  # it saves first: the run may end once it has left
                    await asyncio.wait([main])
            with suppress(OutOfSync):
                cause = self.cause_of(error)
                await self._client.leave(cause, without_data(error), effort=self._effort())
            raise
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _last_state(
        self, main: asyncio.Task[MethodState | None], tasks: Sequence[asyncio.Task[Any]]
    ) -> MethodState:
        """Wait for `main`, which is one of `tasks`. Raises `TooLate` if it has taken no part."""
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        if not self._is_committed:
            for task in done - {main}:
                task.result()  # an error in the background ends the process
        state = await main
        if state is None:
            if failure := self._newest_view().failure:  # its supervisor must not exit with 0
                report_outcome("spoilt", failure)
            raise too_late(self._newest_view(), self.job, self.role, self.root)
        return state

    def _effort(self) -> Effort | None:
        """Return this process's times and tally; None before its first round."""
        progress = self.progress
        effort = progress.effort()
        if effort is None:
            return None
        tally = tally_of(
            progress,
            self.job.method.inner_steps,
            alive_s=effort.time_s,
            bytes_sent=self._bytes_over_links(),
            transfer_s=self._rates.busiest_s(),
        )
        if progress.core_use is not None:
            tally += progress.core_use.tally()
        return effort.model_copy(update={"tally": tally})

    def _bytes_over_links(self) -> int:
        """Return the bytes sent, without those that have stayed on one of several machines."""
        if self._view is not None and not self._link.is_played:
            self._neighbours = self._neighbours.union(neighbours_of(self._view, self.peer_id))
        ledger = self.progress.ledger
        return ledger.total() - sum(ledger.total(receiver=peer) for peer in self._neighbours)

    async def _report_finished(self, failure: str) -> None:
        """Tell the coordinator that this process has finished, waiting a while if it is restarting.

        Otherwise the coordinator would consider this process lost, and keep all joining workers
        waiting for it.
        """
        leave = partial(
            self._client.leave,
            "finished",
            self.finished,
            left_out=self.left_out,
            failure=failure,
            mixing=self.mixing,
            effort=self._effort(),
        )
        try:
            if await leave() or self._newest_view().phase == "ended":  # it ended earlier
                return
            self._client.check_reach()
            notify(
                "end_not_reported",
                f"this {self.role} has finished, and its results are written; it waits up to "
                f"{RESTART_S:g} s to report that to the coordinator",
            )
            await leave(timeout_s=RESTART_S)
        except TooLate:
            supersede_results(self.root, self.job.result, self._folder.copies)
            raise
        except OutOfSync, RunFailed:  # the work is done all the same
            return
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or not self.stopped:
                raise
            task.uncancel()

    async def _open(self, stack: AsyncExitStack) -> None:
        """Fetch the run's id and settings from the coordinator, and start listening for peers.

        Clean-up callbacks go on `stack`.
        """
        status = await self._client.status()
        link = self._link
        self.run_id = status.run_id
        self.job = with_outer_of_run(self._given_job, status)
        self._take_peer_id(status)
        parameters = self._replica.parameters
        advertise = advertised(link.listen, link.advertise, link.coordinator)
        self._transport = GrpcTransport(
            self.peer_id,
            status.run_id,
            listen=link.listen,
            advertise=advertise,
            data_port=link.data_port,
            credentials=link.credentials,
            rate=link.rate,
            delay_s=link.delay_s,
            limits=self._limits(),
            num_workers=self.job.training.workers,
            num_syncers=self.job.method.num_syncers,
            copier=self._copier,
            ranks=parameters.group if isinstance(parameters, ShardedTensor) else None,
            tunnels=self._tunnel_settings(),
            on_lost_letter=self.progress.count_failed_transfer,
            is_unlimited=self._is_unlimited,
        )
        name = f"{self.role} {self.index}"
        self._rates = RateLog(self._transport, name, partial(self._emit, "rates"))
        say = partial(notify, severity="info")
        self.progress.transfers.observer = Observer(name, say, self._transport.link_bytes)
        self._peers = Peers(self.peer_id, self._transport, self._tell_loss)
        bound = await self._transport.start()
        self._address = with_port_of(bound, advertise) or bound

    def _is_unlimited(self, message: Outgoing) -> bool:
        if self._view is None:
            return False
        return is_unlimited(self._view, self.peer_id, message, is_played=self._link.is_played)

    def _tell_loss(self, peer_id: int) -> None:
        peer = self._view.peer(peer_id) if self._view else None
        self._events("lost", dict(Lost(worker=peer_id, machine=peer.machine if peer else "")))

    def _tunnel_settings(self) -> TunnelSettings | None:
        """Return the settings for tunnels to peers that cannot be dialled directly.

        None without certificates, as all processes are then on one host.
        """
        if self._link.credentials is None:
            return None
        return TunnelSettings(
            self._link.coordinator,
            self._link.credentials,
            keepalive_s=self.job.settings.keepalive_s,
            patience_s=self.job.settings.deadline_s,
            proxy=self._client.proxy,
        )

    def _use_folder(self, home: Home, name: str, *, stem: str) -> Path:
        """Make the subfolder `name` of the run's folder this process's output folder; return it.

        If `home` has a URL, uploads to it are set up; `stem` is the prefix of checkpoint names.
        """
        process_home = home.below(name, run_id=self.run_id)
        copies = None
        if process_home.url is not None:
            copies = UrlCopy(process_home, stem=stem, claim=Claim(self._link.credentials))
            copies.on_copied = partial(self.progress.mark, "upload")
            copies.rate = self._link.rate
        updates = UpdateFiles(
            process_home.folder,
            lambda: self._replica.parameters.nbytes,
            lambda: self._client.connected,
            partial(self._folders_beside, process_home.folder.parent),
        )
        self._folder = ProcessFolder(home, process_home.folder, copies, updates=updates)
        return process_home.folder

    def _folders_beside(self, run: Path) -> list[Path]:
        """Return for a syncer the folders that the workers on its machine would have."""
        if self.role != "syncer":
            return []
        view = self._newest_view()
        local = view.on_machine_of(self.peer_id)
        workers = [p.worker for p in view.peers if p.role == "worker" and p.worker in local]
        return [worker_folder(folder, worker) for folder in folders_here(run) for worker in workers]

    def _new_journal(self, root: Path, **more: int) -> Journal:
        job = self.job
        about = {
            "method": job.method.name,
            self.role: self.index,
            "workers": job.training.workers,
            "syncers": job.method.num_syncers,
            "rounds": job.training.rounds,
            "inner_steps": job.method.inner_steps,
            "seed": job.settings.seed,
            "run_id": self.run_id,
            "world": "cluster",
            "settings": job.configuration,
            "recipe": None if job.recipe is None else dict(job.recipe),
        }
        if isinstance(self._engine, Engine):
            about["unit"] = self._engine.unit
        return Journal(root, about | more)

    def _end_journal(self, kind: str, **fields: str | None) -> None:
        """Write the last event, with the final totals, to this process's event log (journal)."""
        self._folder.end_journal(kind, self.totals() | fields)

    def totals(self) -> ProcessTotals:
        """Return this process's cumulative samples, times and bytes, for the summary."""
        return self.progress.totals()

    async def _leave_folder(self) -> None:
        """Wait for pending uploads, and release the checkpoint folder."""
        await self._folder.leave(self._thread, has_finished=self.summary is not None)

    def _limits(self) -> Limits:
        """Return the transport's limits on incoming message size, buffered bytes and connections.

        The size limit follows from the model's size. In an all-reduce, enough chunks from each peer
        may be buffered to keep the links busy. With syncers there is no buffer limit: messages wait
        until they are read.
        """
        size = self._replica.parameters.nbytes
        buffers = max(self._replica.buffers.nbytes, self._replica.counters.nbytes)
        ema = sum(map(math.prod, self._replica.ema_shapes.values()))  # syncers send it whole
        ema *= self._replica.layout.dtype.itemsize
        workers = self.job.training.workers
        chunk = size / num_segments(self._replica.layout.numel, workers) / workers
        has_letters = self.job.method.num_syncers > 0
        method = self.job.method
        peers_max = workers + method.num_syncers
        if method.takes_newcomers:
            peers_max += NEWCOMERS_MAX
        untaken_max = max(CHUNKS_UNTAKEN * chunk, UNTAKEN_LEAST)
        return Limits(
            payload_max=max(method.payload_vectors_max * size, buffers, SMALL_PAYLOAD_BYTES) + ema,
            keepalive=self.job.settings.keepalive_s,
            untaken_max=None if has_letters else untaken_max,
            connections_max=connections_of(peers_max),
        )

    # ---------------------------------------------------------------------------------- coordinator

    def apply(self, view: View) -> None:
        self._transport.revoke(dict(view.editions))  # before any connection to a peer in it
        super().apply(view)
        if self._link.rate is not None and view.owners and not self._link.is_played:
            share = link_share(self._newest_view(), self.peer_id)
            self._transport.limit_rate(share * self._link.rate)
        self._folder.follow(self._newest_view())

    def _settle_job(self, offer: Offer) -> None:
        """Label the next checkpoints with the job's settings, which are now final."""
        checkpoints = self._folder.checkpoints
        if checkpoints is None:
            return
        checkpoints.settings = self.job.configuration

    async def _prepare_kernels(self, num_values: int) -> None:
        """Compile the kernels for a model of this size now, so that no merge waits for that."""
        given = self.job.method, self._replica.parameters, num_values
        await self._in_thread("compiling its kernels", prepare_kernels, *given)

    async def _join(self) -> None:
        offer = await asyncio.get_running_loop().run_in_executor(self._thread, self._offer)
        keeper = self._folder.keeper
        await asyncio.get_running_loop().run_in_executor(self._thread, self._settle_job, offer)
        await self._prepare_kernels(self._replica.layout.numel)
        run_id = offer.run_id or self.run_id
        rollbacks = () if keeper is None else keeper.known_rollbacks(run_id)
        reply = await self._client.join(
            address=self._address,
            configuration=self.job.configuration,
            worker=self.peer_id,
            role=self.role,
            run_id=offer.run_id,
            checkpoint_rounds=self._rounds_to_offer(offer),
            generation=offer.generation,
            left_out=offer.left_out,
            start_digest=self._start_digest,
            machine=self._machine,
            network=network_id(),
            rollbacks=rollbacks,
        )
        for warning in reply.warnings:
            notify("admission", warning)
        if reply.view.run_id != self.run_id:  # the coordinator was replaced since `_open`
            await self._client.leave("stopped", "it joins again, as the run here has changed")
            raise OtherRun(f"the coordinator holds run {reply.view.run_id}, not {self.run_id}")
        self.incarnation = reply.incarnation
        if self._folder.journal is not None:
            self._folder.journal.set_clock(reply.clock_s)
        self._report_every_s = reply.report_every_s
        self.first_step_s = reply.first_step_s
        self.apply(reply.view)

    async def _entry(self) -> Entry:
        entry = await super()._entry()
        self._entered = entry
        _log.debug("%s %d is admitted: %s", self.role, self.index, entry)
        await self._folder.take_over(entry, self._newest_view, self._in_thread)
        if self._folder.home is not None and entry.start == "seed":
            option = 'folder="{}"' if self.job.recipe is None else "--out {}"
            chosen = OuterValues._fields if is_auto(self._given_job.method) else ()
            search = partial(restart_warning, option=option, ignored=chosen)
            known = self._folder.home.folder, self.run_id, self.job.configuration
            if warning := await self._in_thread("looking for earlier checkpoints", search, *known):
                notify("starts_anew", warning)
        if self.root and entry.start == "checkpoint" and is_auto(self._given_job.method):
            compare = partial(changed_outer_warning, self.job, self.root)
            if warning := await self._in_thread("reading its earlier settings", compare):
                notify("outer_changed", warning)
        return entry

    def _taped(self, ctx: WorkerContext, **about: object) -> AbstractContextManager[None]:
        """Return a context manager that records the method's events on a tape, for a later replay.

        Nothing is recorded if this process has no folder, or the job wants no tape.

        Args:
            about: more about the state that the method starts from, which a replay needs.
        """
        if self.root is None or not self.job.tape:
            return nullcontext()
        process = {
            "run_id": self.run_id,
            "place": self.peer_id,
            "role": self.role,
            "life": self._transport.process_id.hex(),
            "workers": self.job.training.workers,
            "syncers": self.job.method.num_syncers,
            "rounds": self.job.training.rounds,
            "machine": numerics_of(self._device),
            "configuration": self.job.configuration,
        }
        tape = self._folder.tape(process, is_replayable=self.job.recipe is not None)
        ctx.recorder = tape
        entry = self._entered.model_dump(exclude={"worker", "attempt"})
        rules = {"beside": ctx.computes_in_thread, **asdict(ctx.rules)}
        if ctx.data_weights is not None:
            entry["data_weights"] = list(ctx.data_weights)
        return tape.part({**entry, **about, **rules})

    async def _leave(self, error: OutOfSync) -> None:
        with suppress(OutOfSync):
            await self._client.leave(cause_of_rejoining(error), str(error), timeout_s=math.inf)

    async def _watch(self) -> None:
        """Apply the coordinator's membership updates, and handle evictions, until cancelled."""

        def position() -> tuple[int, int]:
            return self.progress.round_started, self.progress.rounds_completed

        while True:
            incarnation = self.incarnation
            try:
                async for view in self._client.watch(position):
                    self.apply(view)
            except OutOfSync as error:
                await self._on_evicted(error, incarnation)

    async def _send(self, report: ProgressReport) -> None:
        """Send a progress report to the coordinator, and handle an eviction in its reply."""
        incarnation = self.incarnation
        try:
            await self._client.report(report)
        except OutOfSync as error:
            await self._on_evicted(error, incarnation)

    def _record(self, listener: Events, kind: str, fields: dict[str, Any]) -> None:
        """Write an event to the event log, queue it for the coordinator, and call `listener`."""
        if kind != "stopped":  # see `_end_journal`
            self._folder.record(kind, fields)
        if hasattr(self, "_entered"):  # before that it has no part in the run
            self._client.outbox.put(kind, fields, self._entered.generation)
        listener(kind, fields)

    def _pass_on(self, notice: NoticeRecord) -> None:
        """Write a notice for the user to the event log, and queue it for the coordinator.

        May be called from any thread.
        """
        self._folder.record(*notice.event())
        if notice.code != "advice":  # advice came from the coordinator
            generation = self._entered.generation if hasattr(self, "_entered") else 0
            self._client.outbox.put(*notice.shortened().event(), generation)

    async def _send_events(self) -> None:
        """Send queued events to the coordinator, for the run's history, soon after they occur.

        They travel separately from the progress reports, which other workers may be waiting for.
        """
        loop = asyncio.get_running_loop()
        has_events = asyncio.Event()

        def wake() -> None:
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(has_events.set)

        self._client.outbox.on_event = wake
        while True:
            has_events.clear()
            if self._client.outbox.is_empty:
                with suppress(TimeoutError):
                    async with asyncio.timeout(FLUSH_EVERY_S / 2):
                        await has_events.wait()
            await asyncio.sleep(EVENTS_EVERY_S)
            if self._client.connected:  # else the counts would crowd the outbox
                self.notices.flush_if_due()
            await self._client.send_events()

    async def _on_evicted(self, error: OutOfSync, incarnation: int) -> None:
        """Handle an eviction, which the coordinator may report many times."""
        _log.info("%s %d is evicted: %s", self.role, self.index, error)
        self.on_evicted(error, incarnation)
        await asyncio.sleep(self._report_every_s)

    async def _watch_waits(self) -> None:
        """Periodically log what this process waits for, and end the process if the wait is futile.

        Raises `RunFailed` if it needs the coordinator, or its peers, and they stay away for long.
        """
        loop = asyncio.get_running_loop()
        notes = Notes(self.job.settings.deadline_s)
        waits = WaitLog(self.role, self.job.settings.deadline_s)
        had_company_s = loop.time()
        while True:
            await asyncio.sleep(self._report_every_s)
            if not self._works_without_coordinator():
                self._client.check_reach()
            view = self._newest_view()
            waits_to_return = self._was_evicted and not self._in_method
            if not waits_to_return or view.phase != "gathering":
                had_company_s = loop.time()
            elif loop.time() - had_company_s >= client.AWAY_PATIENCE_S:
                raise left_alone(self.job, self.role)
            trains = self._in_method and bool(view.running_workers())
            if self.peer_id in view.leaving and not trains:
                self.stop()
                raise Interrupted("stopped gracefully")
            if note := notes.due("" if self._in_method else view.note, loop.time()):
                notify("waits_for_run", f"this {self.role} waits: {note}", severity="info")
            awaited = self._transport.inbox.awaited
            progress = self.progress
            position = None
            if progress.is_waiting:
                position = progress.round_started, progress.samples
            peers = [peer for peer in view.peers if peer.worker in awaited]
            for line in waits.due(peers, position, loop.time()):
                notify("waits_for_peer", line, severity="info")

    async def _watch_own_work(self) -> None:
        """Warn, with stack traces, whenever Gossamer's own work (saving, copying, ...) stalls.

        The process checks this itself, as the coordinator may be unreachable or may keep waiting.
        """
        deadline_s = self.job.settings.deadline_s
        reported = None
        while True:
            await asyncio.sleep(self._report_every_s)
            work = self.progress.stalled(deadline_s)
            if work is not None and work != reported:
                reported = work
                print_stacks()
                notify(
                    "stalled",
                    f"this {self.role} has made no progress for {deadline_s:g} s in "
                    f"{work.reason}; check its disk and its device. Its threads' stack traces "
                    f"were printed to stderr",
                )

    async def _log_rates(self) -> None:
        """Periodically emit an event with the bandwidth from each peer, while the method runs."""
        while True:
            await asyncio.sleep(self._report_every_s)
            if self._in_method:
                self._rates.emit_if_due(asyncio.get_running_loop().time())

    async def _warn_of_expiry(self) -> None:
        """Warn before this process's or the CA's certificate expires, and after a peer's has."""
        notes = ExpiryNotes()
        credentials = self._link.credentials
        warned = {""}
        while True:
            due = notes.due({} if credentials is None else credentials.ends)
            for message in (*due, self._client.answer.expiry):
                if message not in warned:
                    warned.add(message)
                    notify("certificate_expires", message)
            await asyncio.sleep(self._report_every_s)

    def _follow_replica(self) -> None:
        """Let all threads work as if the replica had begun on the device that it is on now."""
        device = self._replica.parameters.device
        if device == self._device:
            return
        self._device = device
        self._later_stream.enter_context(own_stream(device))
        for thread in (self._thread, self._arithmetic):
            thread.submit(thread_setup(device))
        self._copier.use_device(device)
        if self._trainer is not None:
            self._trainer.use_device(device)

    async def _in_thread[R](self, what: str, work: Callable[..., R], *args: Any) -> R:
        """Run `work(*args)` in the training thread, with no time limit, and return its result.

        Peers wait for as long as the work makes progress. `what` names the work in messages.
        """
        counted = partial(self.progress.run, what, work, *args)
        return await asyncio.get_running_loop().run_in_executor(self._thread, counted)

    async def _compute_in_thread[R](self, work: Callable[[], R]) -> R:
        """Run tensor arithmetic in a separate thread; see `gossamer.comm.context.Context.compute`.

        The work has ended when this returns or raises, so it cannot write to reused memory.
        """
        progress = self.progress
        counted = partial(progress.run, "arithmetic on its parameters", progress.compute, work)
        loop = asyncio.get_running_loop()
        done: asyncio.Future[R] = loop.run_in_executor(self._arithmetic, counted)
        return await uninterrupted(done)

    async def _idle(self) -> None:
        """Wait for the current training step to end, before this evicted process rejoins the run.

        The step would otherwise write to the new parameters. And if it hangs, the other workers
        must not be left waiting for this one to join.
        """
        free = asyncio.get_running_loop().run_in_executor(self._thread, lambda: None)
        done, _ = await asyncio.wait([free], timeout=self.job.settings.deadline_s)
        if not done:
            print_stacks()
            notify(
                "step_hangs",
                "this worker was evicted during a training step that has not ended; it joins "
                "again after that step. If the step hangs, stop this process and start it again. "
                "Its threads' stack traces were printed to stderr",
            )
            await free

    def _emit(self, kind: str, fields: dict[str, Any]) -> None:
        self._events(kind, fields)

    def _present_syncers(self) -> tuple[int, ...]:
        return self._newest_view().running_syncers()

    def _listeners(self) -> tuple[int, ...]:
        """Return the workers that get a syncer's updates without taking part in its merges."""
        return self._newest_view().joining_workers()

    def _learners(self) -> Callable[[], tuple[int, ...]]:
        """Return a function that lists the workers currently taking part in the run."""
        return lambda: self._newest_view().running_workers()

    @property
    def data_weights(self) -> tuple[float, ...] | None:
        """Return each site's weight in averages, if sites have their own datasets; otherwise None.

        The weights are known once the run has begun.
        """
        return None if self._view is None else self._view.data_weights

    @property
    def has_own_data(self) -> bool:
        """Return whether each site has data of its own, of which nothing may be quoted."""
        return self.job.training.data_weights is not None or self.data_weights is not None

    def _new_context(self) -> WorkerContext:
        job = self.job
        self._trainer = ThreadTrainer(
            self._engine,
            self._replica,
            thread=self._thread,
            progress=self.progress,
            step_time_s=job.step_time_s,
        )
        ctx = WorkerContext(
            worker=self.peer_id,
            spec=spec_of(job),
            replica=self._replica,
            trainer=self._trainer,
            endpoint=self._transport,
            members=lambda: self._log,
            boundary=self._boundary,
            progress=self.progress,
            ledger=self.progress.ledger,
            report=self.progress.report_now.set,
            notify=notify,
            connected=self._learners(),
            joining=self._listeners,
            present_syncers=self._present_syncers,
            norm_ratio_max=job.method.norm_ratio_max,
            training=job.training,
            data_weights=self.data_weights,
            in_thread=self._compute_in_thread if self._is_large else None,
            endpoint_copies=True,
            recorded=lambda _, name, value: self.logged.add(name, value),
        )
        ctx.is_replayable = job.recipe is not None
        ctx.rules = Rules(
            answers_between_steps=self._trainer.has_costly_copies,
            works_beside_steps=self._trainer.has_costly_copies and self._is_large,
            takes_means_early=True,
            trains_on_cpu=self.progress.trains_on_cpu,
            ranks=self._num_ranks(),
        )
        ctx.needed_ahead = self._transport.bytes_ahead
        ctx.measured_stall_s = self._transport.stall_s
        ctx.assigned_owners = lambda: self._newest_view().owners
        ctx.peers_here = lambda: self._newest_view().on_machine_of(self.peer_id)
        ctx.measured_rate = self._transport.link_rate
        if job.method.logs_updates(job.training.workers):
            ctx.fetching_workers = lambda: self._newest_view().joining_workers()
            ctx.update_log = self._folder.updates.log if self._folder.updates else None
        return ctx
