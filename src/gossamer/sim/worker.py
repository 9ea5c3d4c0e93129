"""One process of a simulated worker, which takes part in a run as in the cluster runtime.

Its peers read its update norms without delay (`SimNormBoard`).
"""

import asyncio
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any

from torch import Tensor

from gossamer.comm.context import MethodState
from gossamer.comm.slow_links.slice_average import global_weights_of
from gossamer.comm.state import check_state, settle
from gossamer.core.seeding import derive_seed
from gossamer.decoupled.learner import LearnerState
from gossamer.errors import OutOfSync
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.ending.model_agreement import agree_on_model
from gossamer.runtime.guard.alarms import GUARD_EVENTS, alarm_line
from gossamer.runtime.guard.history import PeerNorms
from gossamer.runtime.measure.data_balance import DatasetSize
from gossamer.runtime.measure.site_shares import SiteWork
from gossamer.runtime.membership.protocol import (
    Entry,
    JoinRequest,
    LeaveCause,
    LeaveRequest,
    ReassignRequest,
    Report,
    UpdateNorms,
    View,
    WatchRequest,
)
from gossamer.runtime.membership.records import Offer
from gossamer.runtime.membership.resuming import cause_of_rejoining
from gossamer.runtime.membership.views import view_of
from gossamer.runtime.participant import Peers
from gossamer.runtime.transfer.donor import Donation, Donor, pack
from gossamer.runtime.transfer.syncer_link import SyncerLink
from gossamer.runtime.transfer.syncer_start import serving_syncers
from gossamer.runtime.worker import Worker, activity_with_work
from gossamer.sim.boundaries import Boundaries
from gossamer.sim.clock import sleep_until_ns
from gossamer.sim.context import new_context, patience_of
from gossamer.sim.coordinator import SimCoordinator
from gossamer.sim.disks import CHECKPOINT_BYTES, MODEL_BYTES, checkpoint_bytes
from gossamer.sim.network.transport import SimEndpoint
from gossamer.sim.run_state import RunState
from gossamer.training.layout import gather, scatter
from gossamer.training.replica import Replica


class SimNormBoard:
    """Implements `gossamer.runtime.guard.history.NormBoard` for one worker."""

    is_timed = True

    def __init__(self, run: RunState, worker: int) -> None:
        self._run = run
        self._worker = worker

    def publish(self, norms: UpdateNorms, *, is_urgent: bool) -> None:
        self._run.stats[self._worker].update_norms = norms
        self._run.new_norms.set()
        self._run.new_norms.clear()

    async def read(self) -> list[PeerNorms]:
        stats = self._run.stats
        return [
            PeerNorms(
                stats[seat.worker].update_norms or UpdateNorms(),
                is_running=seat.phase == "running",
                trains=stats[seat.worker].trainings > 0,
            )
            for seat in self._run.membership.seats
            if seat.role == "worker" and seat.worker != self._worker
            if seat.phase in ("running", "finished")
        ]

    async def changed(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(self._run.spec.report_every_s):
                await self._run.new_norms.wait()


class SimWorker(Worker):
    """One process of a worker, from its start to its end.

    Args:
        peer_id: the worker's index.
        state: the state of a resumed run, to continue from; its boundary was passed before the run
            stopped.
    """

    _transport: SimEndpoint

    def __init__(
        self,
        run: RunState,
        boundaries: Boundaries,
        coordinator: SimCoordinator,
        peer_id: int,
        state: MethodState | None = None,
    ) -> None:
        super().__init__()
        self.peer_id = peer_id
        self.incarnation = 0
        self._run = run
        self._boundaries = boundaries
        self._coordinator = coordinator
        self._method = run.method
        self._moments = run.moments
        self._replica = run.replicas[peer_id]
        self._transport = run.endpoints[peer_id]
        self._peers = Peers(peer_id, self._transport, lambda lost: None)
        self._donor = Donor(peer_id, self._pack, self._reassign)
        self._disk = run.disks[peer_id]
        self._syncers = SyncerLink(
            run.method,
            self._transport,
            self._newest_view,
            self._in_thread,
            load_anchor=self._load_anchor,
        )
        self._has_moments = state is not None  # in memory, or being read
        self._uses_syncers_weights = run.method.starts_from_syncers(run.num_workers)
        self._saving = self._disk.saving.model_copy(update={"borrows": self._uses_syncers_weights})
        self._state = state
        self._skips_boundary = state is not None
        self.progress = run.stats[peer_id]
        self.progress.round_started = -1
        self.progress.rounds_completed = 0
        self.progress.forget_round()

    # ----------------------------------------------------------------------------- coordinator

    def connect_as_founder(self, incarnation: int) -> None:
        """Connect as an initial member of the run, without joining."""
        self.incarnation = incarnation
        self.apply(self._coordinator.view)
        self._coordinator.opened(self)

    def identity(self) -> dict[str, Any]:
        """Return the fields that identify this process in its messages to the coordinator."""
        return {
            "worker": self.peer_id,
            "run_id": self._run.membership.run_id,
            "incarnation": self.incarnation,
        }

    def position(self) -> dict[str, Any]:
        """Return the worker's position in the run, for its messages."""
        progress = self.progress
        return {
            "round_started": progress.round_started,
            "rounds_completed": progress.rounds_completed,
        }

    def known_view(self) -> View:
        """Return the newest view of the run that this process has."""
        return self._newest_view()

    def watch(self) -> WatchRequest:
        """Return a request to watch the run's views from now on."""
        return WatchRequest(**self.identity(), **self.position())

    def report(self) -> Report:
        """Return a report of the worker's present progress."""
        progress, unreached = self.progress, self._transport.unreached
        progress.counter += self._trains
        progress.count_letter_wait()
        progress.count_bytes(self._run.network.bytes_moved(self.peer_id))
        for warning in self._newly_cut_off(unreached):
            self._run.notify("cut_off", warning)
        return Report(
            **self.identity(),
            **self.position(),
            progress=progress.counter,
            **progress.of_waiting(),
            unreached=unreached,
            kept=self._disk.kept(),
            saving=self._saving,
        )

    @property
    def _trains(self) -> bool:
        """Return whether steps have been under way up to this instant."""
        before_ns = self._run.loop.time_ns() - 1
        stands_still = self._run.plan.stuck[self.peer_id].covered_until(before_ns) > before_ns
        return self.progress.trainings > 0 and not stands_still

    async def _idle(self) -> None:
        """Wait until training no longer hangs: until then no other worker may wait for this one."""
        now_ns = self._run.loop.time_ns()
        await sleep_until_ns(self._run.plan.stuck[self.peer_id].covered_until(now_ns))

    def _offer(self) -> Offer:
        """Return the checkpoints that this process can resume from."""
        return self._disk.offer(self._run.membership.run_id)

    async def _join(self) -> None:
        coordinator = self._coordinator
        coordinator.forget(self)  # or a coordinator without its store would take it for a member
        offer = self._offer()
        self._run.num_joins += 1
        nonce = derive_seed(self._run.seed, "join", self.peer_id, self._run.num_joins)
        request = JoinRequest(
            worker=self.peer_id,
            role="worker",
            address=f"worker-{self.peer_id}",
            nonce=f"{nonce:032x}",
            run_id=offer.run_id,
            checkpoint_rounds=offer.numbers,
            generation=offer.generation,
            left_out=offer.left_out,
            kept=self._disk.kept(),
            saving=self._saving,
            configuration="{}",
            fingerprint="0" * 32,
        )
        self.incarnation = await coordinator.ask(
            self.peer_id, lambda now_s: self._run.membership.join(request, now_s).incarnation
        )
        self.apply(view_of(self._run.membership))
        coordinator.opened(self)
        watch = self.watch()
        coordinator.send_event(self, lambda now_s: self._run.membership.attach(watch, now_s))

    async def _leave(self, error: OutOfSync) -> None:
        with suppress(OutOfSync):
            await self._coordinator.ask(
                self.peer_id, self.leaves(cause_of_rejoining(error), str(error))
            )

    def leaves(self, cause: LeaveCause, reason: str) -> Callable[[float], None]:
        """Return the membership event with which this process leaves."""
        request = LeaveRequest(
            **self.identity(),
            cause=cause,
            reason=reason,
            left_out=self.left_out,
            failure=self.training_failure or "",
            mixing=self.mixing,
        )
        return lambda now_s: self._run.membership.leave(request, now_s)

    async def _reassign(self, entry: Entry, reason: str) -> None:
        request = ReassignRequest(
            **self.identity(), joiner=entry.worker, attempt=entry.attempt, reason=reason
        )
        await self._coordinator.ask(
            self.peer_id, lambda now_s: self._run.membership.reassign(request, now_s)
        )
        self.apply(view_of(self._run.membership))

    # ----------------------------------------------------------------------------------- running

    async def run(self) -> MethodState | None:
        """Take part until the end; see `Participant.take_part`."""
        if not self.incarnation:
            await self._join()
        return await self.take_part()

    def close(self) -> None:
        """Cancel the transfers to joiners."""
        self._donor.cancel()

    def _new_context(self) -> WorkerContext:
        ctx = new_context(
            self._run,
            self._boundaries,
            self.peer_id,
            members=lambda: self._log,
            boundary=self._boundary,
            report=lambda: self._coordinator.report(self),
        )
        ctx.patience = patience_of(self._run, self.peer_id, self._is_working, ctx.warn_once)
        ctx.advice = self._run.advice
        return ctx

    def _norm_board(self) -> SimNormBoard:
        return SimNormBoard(self._run, self.peer_id)

    def _emit(self, kind: str, fields: dict[str, Any]) -> None:
        if kind in GUARD_EVENTS:  # the coordinator reports the others
            about = {"worker": self.peer_id, "time_s": self._run.loop.time()}
            self._run.emit(kind, {**about, **fields})
            line = alarm_line(kind, fields, f"worker {self.peer_id}")
            self._run.notify(kind, line)

    def _is_working(self) -> bool:
        """Return whether it trains, and count its bytes: neither is counted as time passes."""
        self.progress.count_bytes(self._run.network.bytes_moved(self.peer_id))
        return self._trains

    async def _enter(self) -> MethodState | None:
        if self._state is not None:
            state = self._state
            self._state = None
            self._ctx = self._new_context()
            self._ctx.continues = True
            return state
        self._boundaries.before_write(self.peer_id)
        entered = await super()._enter()
        self._has_moments = True
        return entered

    async def _take_donation(self, entry: Entry) -> MethodState | None:
        borrows = entry.donor in self._run.syncers
        if self._keeps_moments(borrows=borrows) and not self._has_moments:
            self._has_moments = True
            self._disk.read_moments(self._replica)  # while the weights travel
        return await super()._take_donation(entry)

    def _keeps_moments(self, *, borrows: bool) -> bool:
        return self._moments == "keep" or (borrows and self._moments != "reset")

    async def _in_thread(self, what: str, work: Callable[..., Any], *args: Any) -> Any:
        """Do work for which a real process uses a thread; only its reading takes time."""
        result = work(*args)
        await self._disk.clock.wait()
        return result

    async def _run_method(self, state: MethodState) -> None:
        run, ctx, stats = self._run, self._ctx, self._run.stats[self.peer_id]
        assert ctx is not None
        as_program = run.settings.as_programs
        with serving_syncers(ctx, self._method, state) if as_program else nullcontext():
            if ctx.continues and stats.finished_ns and state.rounds_completed >= run.num_rounds:
                self._resume_waiting(ctx, state)
            else:
                if ctx.continues and stats.finished_ns:
                    self._catch_up(state)
                run.entered(self.peer_id)
                await super()._run_method(state)
                stats.finished_ns = run.loop.time_ns()
            agrees = self._uses_syncers_weights or (as_program and not self._method.workers_agree)
            agrees |= global_weights_of(state) is not None
            # In a checkpoint of an earlier release, learners have finished one by one.
            if agrees and all(peer.phase != "finished" for peer in self._newest_view().peers):
                await self._run_as_member(self._agree_on_model(ctx, state))
        if as_program:
            await self._write_results(state)

    async def _write_results(self, state: MethodState) -> None:
        """Write the model, which a program waits for, and then the last checkpoint."""
        self._disk.abandon_checkpoint()
        clock = self._disk.clock
        clock.request(MODEL_BYTES, self._replica.parameters.nbytes)
        await clock.wait()
        self._run.written_ns = self._run.loop.time_ns()
        clock.start(CHECKPOINT_BYTES, checkpoint_bytes(self._replica, state))

    def _catch_up(self, state: MethodState) -> None:
        """Give a learner the merges that came while it waited for a run that is now extended."""
        if isinstance(state, LearnerState):
            settle(state, self._replica)
            for part in self._method.lent_fragments(self._replica.layout):
                if not state.tokens[part.index]:
                    scatter(
                        self._replica.parameters, part.slices, gather(state.anchor, part.slices)
                    )

    def _resume_waiting(self, ctx: WorkerContext, state: MethodState) -> None:
        """Continue a learner that was saved after its rounds, while it waited for the others."""
        settle(state, self._replica)
        ctx.encoding = self._method.encoding(state)
        ctx.round_index = self.progress.rounds_completed = state.rounds_completed
        self._transport.begin_round(ctx.round_index)
        self._skips_boundary = False
        self._boundaries.resume(self.peer_id, state)

    async def _agree_on_model(self, ctx: WorkerContext, state: MethodState) -> tuple[int, ...]:
        run, worker = self._run, self.peer_id

        def still_training() -> list[int]:
            view = self._newest_view()
            learners = (*view.running_workers(), *view.joining_workers())
            return [w for w in learners if w not in run.waiting and w not in run.agreed_ns]

        self._boundaries.before_write(worker)
        run.anchored[worker] = self._method.anchored(state, run.engine.layout, run.num_workers)
        run.in_method.discard(worker)
        run.waiting[worker] = state
        run.notify_syncers()
        own = {} if run.settings.as_programs else {worker: self._replica.parameters.clone()}
        try:
            workers = await agree_on_model(
                ctx,
                self._method,
                state,
                view=self._newest_view,
                still_training=still_training,
                is_spoilt=bool(self.training_failure),
            )
        finally:
            del run.waiting[worker]
        run.agreed_ns[worker] = run.loop.time_ns()
        run.own_parameters |= own
        return workers

    def _load_anchor(self, replica: Replica) -> Tensor | None:
        """Load a checkpoint's global weights, or else those with which a new process begins."""
        versions = self._disk.load_anchor(replica)
        if versions is None:
            _, (fresh,) = self._run.engine.new_replicas(1)
            replica.parameters.copy_(fresh.parameters)
        return versions

    async def _begin(self) -> MethodState:
        self._run.go_back(0)
        if self._replica.steps_completed or self._took_donation:
            self._run.start_afresh(self.peer_id)
        return self._method.init(self._replica)

    async def _resume(self, round_index: int) -> MethodState:
        self._run.go_back(round_index)
        blank = self._method.init(self._replica)
        state = self._disk.load(round_index, self._replica, type(blank))
        await self._disk.clock.wait()
        return state

    async def _joined(self, entry: Entry, state: MethodState, seconds: float) -> None:
        if self._keeps_moments(borrows=self._loan is not None):
            await self._disk.moments_read()
            self._disk.load_moments(self._replica)
        self._disk.drop_after(state.rounds_completed)
        if self._loan:
            self.progress.rounds_completed = state.rounds_completed
            self._boundaries.members_changed()
            for syncer in self._run.syncers:  # it may report fewer steps than before
                self._run.letters.boxes[syncer].count_anew(self.peer_id)

    async def _pack(self, state: MethodState) -> Donation:
        return pack(self._replica, state, self._moments, rounded=self._method.rounded_for_joiners)

    async def _boundary(self, ctx: WorkerContext, state: MethodState) -> None:
        if self._skips_boundary:  # it was passed before the run was saved
            self._skips_boundary = False
            self._boundaries.resume(self.peer_id, state)
        else:
            await self._pass_boundary(ctx, state)
        if self._is_last(state):
            self._boundaries.abandon_checkpoints()  # the others may pass this boundary meanwhile
            ended = await self._end_in_order(state)
            await self._run.messages.settled(self.peer_id)  # what is on its way ends with a process
            raise ended

    async def _pass_boundary(self, ctx: WorkerContext, state: MethodState) -> None:
        """Give the state to joiners, and have the boundary measured and saved."""
        self._run.trace.note(self.peer_id, "boundary", state.rounds_completed, None, "")
        if self._run.engine.real:
            check_state(state, self._replica)  # now, and not when it is saved at the run's end
        await self._at_boundary(ctx, state)
        size = DatasetSize.of_task(self._run.engine, self._replica)
        if (activity := activity_with_work(self._method, ctx, size)) is not None:
            self._run.work[self.peer_id] += SiteWork.of(activity)
            about = {"worker": self.peer_id, "round": state.rounds_completed}
            self._run.emit("activity", {**about, "time_s": ctx.now(), **activity})
        entry = self._newest_view().entry(self.peer_id)
        if entry is not None and self._uses_syncers_weights:
            await self._syncers.send_remainder(ctx, state, entry, is_saved=False)
        if self._disk.is_due(state.rounds_completed):
            await self._disk.clock.finish()
            generation = 0 if entry is None else entry.generation
            self._disk.save(self._replica, state, generation, ctx.left_out)
        self._boundaries.pass_boundary(ctx, state)
