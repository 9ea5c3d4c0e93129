"""A worker in every runtime: it trains, sends its state to joiners, and gets one when it joins."""

import asyncio
import math
from abc import abstractmethod
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, ClassVar

from gossamer.comm.context import MethodState
from gossamer.comm.state import settle
from gossamer.errors import Interrupted, OutOfSync, PayloadCorrupt, PeerLost, RunFailed
from gossamer.methods.base import Method
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.guard.history import NormBoard
from gossamer.runtime.guard.judge import Judge, is_guarded
from gossamer.runtime.measure.data_balance import DatasetSize
from gossamer.runtime.measure.site_shares import SiteWork
from gossamer.runtime.membership.protocol import Entry, View
from gossamer.runtime.membership.spec import Moments
from gossamer.runtime.membership.stops import is_drained
from gossamer.runtime.message_base import Role
from gossamer.runtime.participant import Participant, Stopped
from gossamer.runtime.transfer.donor import Donor, accept, join_tag
from gossamer.runtime.transfer.syncer_link import Loan, SyncerLink
from gossamer.stored.states import split_residual
from gossamer.training.replica import Replica

_RETRY_S = 0.1  # a donation that fails at once, again and again, must not flood the coordinator

_TAKING_PART = ("running", "joining")


class Worker(Participant):
    """Base of workers in every runtime."""

    _cut_off: tuple[int, ...] = ()  # peers in the last warning
    role: ClassVar[Role] = "worker"
    stopped = False  # by its user
    training_failure: str | None = None  # after the last round: why its model is spoilt, if it is

    _method: Method  # of the run
    _moments: Moments  # with which a joiner continues
    _replica: Replica
    _donor: Donor
    _syncers: SyncerLink
    _loan: Loan | None = None  # the origin of its state, if it has joined from the syncers
    _judge: Judge  # of the method's present run
    _ctx: WorkerContext | None = None
    _running: asyncio.Task[object] | None = None  # the method
    _took_donation = False

    # --------------------------------------------------------------------------------- what differs

    @abstractmethod
    def _new_context(self) -> WorkerContext:
        """Return a context for the method's next run."""

    @abstractmethod
    def _norm_board(self) -> NormBoard:
        """Return the exchange of update norms with the other workers."""

    @abstractmethod
    async def _begin(self) -> MethodState:
        """Return the state before the first round."""

    @abstractmethod
    async def _resume(self, round_index: int) -> MethodState:
        """Return the state of this worker's own checkpoint of a round."""

    @abstractmethod
    async def _reassign(self, entry: Entry, reason: str) -> None:
        """Tell the coordinator that a donor's state does not reach its joiner."""

    async def _joined(self, entry: Entry, state: MethodState, seconds: float) -> None:
        """React to a donor's state that has arrived."""
        return

    # ---------------------------------------------------------------------------------------- views

    def _on_view(self, view: View) -> None:
        changed = PeerLost("the members of the round have changed")
        self._transport.forsake(self._log.is_forsaken, changed)
        self._donor.on_view(view)

    def _newly_cut_off(self, unreached: tuple[int, ...]) -> list[str]:
        """Return a warning for each worker that takes part, and can no longer be reached."""
        peers = self._newest_view().peers if unreached else ()
        there = {p.worker for p in peers if p.role == "worker" and p.phase in _TAKING_PART}
        before = self._cut_off
        self._cut_off = tuple(peer for peer in unreached if peer in there)
        return [
            f"worker {self.peer_id} cannot reach worker {peer}: the run continues around that "
            f"link, or without one of the two"
            for peer in self._cut_off
            if peer not in before
        ]

    def _end_method(self) -> None:
        if self._running is not None:
            self._running.cancel()

    # ------------------------------------------------------------------------------------------ run

    async def _enter(self) -> MethodState | None:
        self._ctx = self._new_context()
        self._transport.begin_letters()
        self._donor.begin()
        while True:
            entry = await self._entry()
            if entry.start == "over":
                return None
            self._loan = None
            self._replica.update_history = {}  # unless a checkpoint has one
            if entry.start == "seed":
                return await self._begin()
            if entry.start == "checkpoint":
                return await self._resume(entry.round)
            state = await self._take_donation(entry)
            if state is not None:
                return state

    async def _run_method(self, state: MethodState) -> None:
        """Run the method to its last round, then wait until all that was sent has arrived."""
        assert self._ctx is not None
        settle(state, self._replica)
        self._syncers.note_start(state)
        split_residual(self._method, state, self._replica.layout)
        self._ctx.encoding = self._method.encoding(state)
        self._ctx.leaves_at = self._leaves_at
        method = self._method
        self._replica.scaling_rule = method.scaling_rule
        risk = method.codec_risk()
        if risk and self.peer_id in self._log.planned(state.rounds_completed).workers[:1]:
            self._ctx.warn_once("codec_risk", risk)
        with self._guarding(self._ctx, state):
            await self._run_as_member(method.run(self._ctx, state))
        if state.rounds_completed < self._ctx.num_rounds:
            raise RunFailed(
                f"{type(self._method).__name__}.run returned after {state.rounds_completed} of "
                f"{self._ctx.num_rounds} rounds; it has to go through `ctx.rounds(state)` to the "
                f"end"
            )
        exchanges = self._ctx.exchanges
        takes_part = self._log.takes_part
        unmixed = exchanges.failure(self.peer_id, self._ctx.num_rounds, takes_part)
        self.training_failure = self._ctx.failure or unmixed or self._judge.failure
        self.mixing = exchanges.mixing(takes_part)
        await self._settle()

    @contextmanager
    def _guarding(self, ctx: WorkerContext, state: MethodState) -> Iterator[None]:
        """Watch the method's losses, and check its updates unless that is switched off."""
        self._judge = Judge(
            self._method,
            ctx.spec,
            self._replica,
            state.rounds_completed,
            progress=self.progress,
            board=self._norm_board(),
            emit=self._emit,
            has_own_data=ctx.data_weights is not None,
        )
        if is_guarded(self._method, self._replica):
            ctx.guard_updates(state, self._judge)
        try:
            yield
        finally:
            ctx.end_guard()

    async def _run_as_member(self, work: Coroutine[Any, Any, object]) -> None:
        """Run work that involves the other workers. Raises `OutOfSync` on an eviction."""
        self._running = asyncio.create_task(work, name="method")
        try:
            await self._running
        except asyncio.CancelledError, Stopped:
            if self._out_of_sync is None or self.stopped:
                raise asyncio.CancelledError from None
            raise self._out_of_sync from None
        finally:
            self._running = None

    async def _settle(self) -> None:
        """Wait until all that was sent, to joiners too, has arrived or has failed."""
        await self._donor.finish()
        await self._transport.settled()

    @property
    def left_out(self) -> tuple[int, ...]:
        return () if self._ctx is None else tuple(self._ctx.left_out)

    def _is_last(self, state: MethodState) -> bool:
        """Return whether this worker shuts down at this boundary, before the run's end."""
        return self._leaves_at(state.rounds_completed)

    def _leaves_at(self, index: int) -> bool:
        assert self._ctx is not None
        view = self._newest_view()
        # The rounds that it lacks would be trained alone. In a resumed run it gets a state.
        is_left_behind = (
            self.peer_id in view.leaving
            and view.running_workers() == (self.peer_id,)
            and self._ctx.exchanges.is_failing
        )
        ends_early = is_left_behind or (view.has_long_rounds and not self._method.workers_agree)
        is_due = self._saves_and_ends or ends_early or is_drained(view, self.peer_id, index)
        return is_due and index < self._ctx.num_rounds

    async def _end_in_order(self, state: MethodState) -> Interrupted:
        """Finish sending, and return the error with which a drained worker ends."""
        await self._settle()
        return Interrupted(f"shut down gracefully after {state.rounds_completed} rounds")

    async def _at_boundary(self, ctx: WorkerContext, state: MethodState) -> None:
        """Send the state between two rounds to joiners.

        Raises `OutOfSync` if this worker was evicted.
        """
        if self._out_of_sync is not None:
            raise self._out_of_sync
        if self._log.is_gone(self.peer_id):
            raise OutOfSync(f"worker {self.peer_id} was evicted by the others")
        await self._judge.end_round(state.rounds_completed, ctx.round_loss)
        await self._donor.at_boundary(ctx, state, self._newest_view)

    # -------------------------------------------------------------------------------------- joining

    async def _take_donation(self, entry: Entry) -> MethodState | None:
        """Return a donor's state; None if the coordinator has to decide again."""
        assert self._ctx is not None and entry.donor is not None
        loop = asyncio.get_running_loop()
        started = loop.time()
        self._took_donation = True  # perhaps in part
        try:
            state = await self._while_it_holds(entry, self._accept(self._ctx, entry))
            reason = f"the state of {self._ctx.spec.name_of(entry.donor)} did not come"
        except PayloadCorrupt as error:
            state = None
            reason = str(error)
        if state is None and self._holds(entry) and loop.time() - started < _RETRY_S:
            await asyncio.sleep(_RETRY_S)
        if not self._holds(entry):
            return None
        if state is None:
            await self._reassign(entry, reason)
            return None
        await self._joined(entry, state, loop.time() - started)
        return state

    async def _accept(self, ctx: WorkerContext, entry: Entry) -> MethodState | None:
        """Receive the state of an entry's donor; None if it does not come."""
        assert entry.donor is not None
        if entry.donor in ctx.syncers:
            fetched = await self._syncers.fetch_current(ctx, entry, entry.donor)
            state, self._loan = fetched or (None, None)
            if fetched and self._moments == "reset" and self._replica.optimizer is not None:
                await ctx.compute(self._replica.optimizer.load_state_tensors, {})
            return state
        blank = await ctx.compute(self._method.init, self._replica)
        # No time limit: the donor may be in a long round, and if it fails, a newer view says so.
        tag = join_tag(entry)
        return await accept(ctx, entry.donor, tag, blank, self._moments, patience_s=math.inf)

    def _holds(self, entry: Entry) -> bool:
        """Return whether the coordinator's decision still stands."""
        view = self._newest_view()
        is_to_stay = self._out_of_sync is None and self.peer_id not in view.leaving
        return is_to_stay and view.entry(self.peer_id) == entry

    async def _while_it_holds(
        self, entry: Entry, work: Coroutine[Any, Any, MethodState | None]
    ) -> MethodState | None:
        """Return the result of `work`; None if the coordinator decides otherwise meanwhile."""
        task = asyncio.create_task(work, name="accept")
        try:
            while not task.done() and self._holds(entry):
                self._changed.clear()
                await self._done_or_changed(task)
            return task.result() if task.done() else None
        finally:
            task.cancel()
            await asyncio.wait([task])


def activity_with_work(
    method: Method, ctx: WorkerContext, size: DatasetSize
) -> dict[str, Any] | None:
    """Return the activity of the round before a boundary, with its `work` if it has trained."""
    activity, steps, samples = ctx.round_activity, ctx.round_steps, ctx.round_samples
    if activity is None or ctx.round_loss is None or not abs(ctx.round_loss) < 1e50:
        return activity
    seconds = max(1e-9, activity["training_s"] + activity["hidden_s"] + activity["blocked_s"])
    influence: float = steps  # an update grows with its steps
    if method.weighs_by_samples:  # times tokens * tokens / steps, of the time between two merges
        influence = samples * samples / seconds
    elif method.weighs_by_batch:
        influence *= ctx.weight(ctx.worker)
    work = SiteWork(
        steps=steps,
        samples=max(0, samples),
        seconds=seconds,
        loss_sum=ctx.round_loss * steps,
        influence=influence,
        epochs=steps / (size.epoch_steps or math.inf),
        examples=size.examples,
        first_loss=ctx.round_loss if ctx.round_index == 1 else None,
        data_weight=ctx.data_weights[ctx.worker] if ctx.data_weights else None,
    )
    return {**activity, "work": work.model_dump(exclude_defaults=True)}
