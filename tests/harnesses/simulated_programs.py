"""Simulated workers that take their examples from the data order, as `gm.join` programs do.

`Position`, its account, queue and claims, and the `DataLedger` are the product's. This file stands
in for the user's loop and for the call to the coordinator, on the virtual clock.
"""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from queue import SimpleQueue
from typing import Any, NamedTuple
from unittest.mock import patch

from torch import Tensor

from gossamer.cluster.process.data.data_order import DataOrder
from gossamer.cluster.process.data.position import DataPlan, Position
from gossamer.cluster.process.ending.offers import reopening_offer
from gossamer.comm.context import MethodState
from gossamer.comm.state import progress_of
from gossamer.errors import check
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.membership.protocol import Entry
from gossamer.runtime.membership.records import Offer
from gossamer.runtime.order.ledger import DataLedger, Sites
from gossamer.runtime.order.messages import Answer, Claim
from gossamer.runtime.order.ranges import Ranges
from gossamer.sim import disks, world
from gossamer.sim.clock import VirtualLoop
from gossamer.sim.context import SimTrainer, _joined
from gossamer.sim.run_state import RunState
from gossamer.sim.worker import SimWorker
from gossamer.training.replica import Replica, TrainReport
from gossamer.training.settings import Training

_TIME_MAX_S = 3000  # regular claims hide a deadlock from the clock


class Step(NamedTuple):
    """A step that a site has completed."""

    at_s: float
    worker: int
    places: list[int]


@dataclass
class Programs:
    """The programs of one run.

    Args:
        drawn: by worker, the places of its step under way, of which the task makes a batch.
        trained: by worker, its parameters after its newest step.
        is_spoilt: a site has called its result so.
        num_missing: the most examples that a site has reported as missing.
        rejected: the places that the guard has dropped for good, as the sites know at their end.
    """

    data_plan: DataPlan
    drawn: dict[int, list[int]]
    steps: list[Step] = field(default_factory=list)
    trained: dict[int, Tensor] = field(default_factory=dict)
    ledgers: dict[object, DataLedger] = field(default_factory=dict)  # one a coordinator's process
    is_spoilt: bool = False
    num_missing: int = 0
    rejected: set[int] = field(default_factory=set)
    run: RunState = field(init=False)

    @contextmanager
    def as_workers(self) -> Iterator[None]:
        """Let a simulation in this block have these programs as its workers."""
        with ExitStack() as stack:
            for owner, name, value in (
                (world, "SimWorker", partial(_Site, self)),
                (disks, "progress_of", _progress_with_schedule),
                (asyncio, "run_coroutine_threadsafe", _Asked),
                (VirtualLoop, "call_soon_threadsafe", VirtualLoop.call_soon),
            ):
                stack.enter_context(patch.object(owner, name, value))
            yield


def _progress_with_schedule(replica: Replica) -> dict[str, Any]:
    """Return what a simulated checkpoint keeps, and the data order as a real one has it."""
    return progress_of(replica) | {"schedule": dict(replica.schedule)}


class _UserThread:
    """A thread for calls that block. It runs only while the event loop stands still."""

    current = threading.local()

    def __init__(self) -> None:
        self.pool = ThreadPoolExecutor(1, initializer=setattr, initargs=(self.current, "own", self))
        self._waits: SimpleQueue[Any] = SimpleQueue()
        self._goes_on: SimpleQueue[bool] = SimpleQueue()

    async def call(self, work: Callable[..., Any], *args: Any) -> Any:
        result = self.pool.submit(work, *args)
        result.add_done_callback(lambda _: self._waits.put(None))
        while (wait := self._waits.get()) is not None:
            try:
                await wait()
            except asyncio.CancelledError:
                self._goes_on.put(False)
                self._waits.get()
                raise
            self._goes_on.put(True)
        return result.result()

    def wait(self, task: asyncio.Task[Any], timeout_s: float | None) -> None:
        self._waits.put(partial(asyncio.wait, [task], timeout=timeout_s))
        if not self._goes_on.get():
            raise asyncio.CancelledError


class _Asked(Future[Any]):
    """A coroutine's result, for which the user's thread waits in virtual time."""

    def __init__(self, work: Coroutine[Any, Any, Any], loop: VirtualLoop) -> None:
        super().__init__()
        self._task = loop.create_task(work)
        self._task.add_done_callback(
            lambda task: self.cancel() if task.cancelled() else self.set_result(task.result())
        )

    def result(self, timeout: float | None = None) -> Any:
        if not self.done():
            _UserThread.current.own.wait(self._task, timeout)
        return super().result(0)


class _Client:
    """A site's calls to the coordinator's ledger."""

    def __init__(self, site: _Site) -> None:
        self._site, self._run = site, site.programs.run

    @property
    def connected(self) -> bool:
        plan, now_ns = self._run.plan, self._run.loop.time_ns()
        is_cut = plan.outages[self._site.peer_id].covered_until(now_ns) > now_ns
        return not is_cut and not self._site._coordinator._is_away

    def check_reach(self) -> None:
        """Wait for the coordinator without a limit."""

    async def claim_data(self, claim: Claim) -> Answer | None:
        run, site = self._run, self._site
        check(run.loop.time() < _TIME_MAX_S, "the run does not end")
        await run.thaw(site.peer_id)
        await asyncio.sleep(run.settings.network.latency)
        membership, phases = run.membership, ("joining", "running", "finished")
        seats = [own for own in membership.seats if own.role == "worker" and own.phase in phases]
        sites = Sites(
            incarnations={own.worker: own.incarnation for own in seats},
            running=[own.worker for own in seats if own.phase == "running"],
            present=membership.log.present(claim.round).workers,
            members=lambda index: membership.log.of_round(index).workers,
            syncers=[
                (syncer, sum(e["kind"] == "lost" and e["worker"] == syncer for e in run.history))
                for syncer in run.syncers
                if syncer not in run.syncer_absences
            ],
        )
        if not self.connected or sites.incarnations.get(site.peer_id) != site.incarnation:
            return None
        ledger = site.programs.ledgers.setdefault(membership, DataLedger())
        answer = ledger.answer(site.peer_id, claim, sites)
        await asyncio.sleep(run.settings.network.latency)
        return answer if self.connected else None


class _Loop(SimTrainer):
    """A user's loop: a turn has as many steps as the position gives it."""

    def __init__(self, site: _Site, ctx: WorkerContext) -> None:
        super().__init__(site._run, site._boundaries, site._replica)
        self._site, self._ctx = site, ctx

    async def _call(self, used: int, work: Callable[..., bool], *args: int) -> bool:
        """Call the position; in the thread, which is slow, if the queue may ask for places."""
        data_plan, queue = self._site.in_data.data_plan, self._site.in_data.queue
        if data_plan.is_asynchronous and queue.peek(used + 1 + data_plan.prefetched):
            return work(*args)
        return await self._site.thread.call(work, *args)

    async def _turn(self, num_steps: int) -> AsyncIterator[None]:
        site, replica = self._site, self._replica
        position, programs, worker = site.in_data, site.programs, site.peer_id
        position.follow(position.take_entry(), replica.steps_completed)
        goes_on = await self._call(0, position.begin_turn, num_steps, self._ctx.round_index)
        position.show_in(replica)
        while goes_on:
            places = programs.drawn[worker] = list(position.queue.peek(0).places)
            position.queue.num_drawn = 1
            yield
            programs.steps.append(Step(self._run.loop.time(), worker, places))
            programs.trained[worker] = replica.parameters.clone()
            goes_on = await self._call(1, position.advance)
            position.show_in(replica)

    async def train(self, num_steps: int) -> TrainReport:
        step = super().train
        reports = [await step(1) async for _ in self._turn(num_steps)]
        return _joined(reports) if reports else TrainReport(0, 0.0, 0)

    async def gradients(
        self, points: Sequence[Tensor], num_batches: int
    ) -> tuple[list[Tensor], TrainReport]:
        step = super().gradients
        steps = [await step(points, 1) async for _ in self._turn(num_batches)]
        gradients, reports = zip(*steps, strict=True)
        return [sum(own) / len(steps) for own in zip(*gradients, strict=True)], _joined(reports)


class _Site(SimWorker):
    """A simulated process with the data order of a program's worker."""

    def __init__(self, programs: Programs, *args: Any) -> None:
        super().__init__(*args)
        self.programs, programs.run = programs, self._run
        self.in_data = Position(programs.data_plan, lambda told: told())
        self._client = _Client(self)
        self._order = DataOrder(self.in_data, lambda: self._method, self._newest_view)

    @property
    def _entered(self) -> Entry:
        return self._newest_view().entry(self.peer_id)

    def _reopening_offer(self) -> Offer | None:
        run = self._run
        labels = {
            number: {
                "run_id": run.membership.run_id,
                "generation": saved.generation,
                "left_out": saved.left_out,
                "state": saved.scalars,
                **saved.progress,
            }
            for number, saved in self._disk._saved.items()
        }
        training = Training(workers=run.num_workers, rounds=run.num_rounds)
        return reopening_offer(labels, self._method, training)

    def _offer(self) -> Offer:
        return self._reopening_offer() or super()._offer()

    async def _resume(self, round_index: int) -> MethodState:
        reopens = self.in_data.data_plan.is_asynchronous and self._reopening_offer()
        saved_round = self._run.num_rounds if reopens else round_index
        state = await super()._resume(saved_round)
        state.rounds_completed = round_index
        self._replica.schedule = dict(self._disk._saved[saved_round].progress["schedule"])
        return state

    def _new_context(self) -> WorkerContext:
        ctx = super()._new_context()
        ctx._trainer = _Loop(self, ctx)
        return ctx

    async def _run_method(self, state: MethodState) -> None:
        await self._run_as_member(
            self._order.enter(
                self._replica, state, self._entered, self._client, self.progress.count
            )
        )
        self.thread = _UserThread()
        repeating = asyncio.create_task(self.in_data.claims.repeat())
        try:
            await super()._run_method(state)
            failure = await self._order.check_end(self._reopening_offer)
            self.training_failure = self.training_failure or failure
            self.programs.num_missing = max(self.programs.num_missing, self.in_data.missing)
            self.programs.rejected.update(Ranges(self.in_data.claims.account.claim.rejected))
            self.programs.is_spoilt |= bool(self.training_failure)
        finally:
            self.in_data.claims.is_closed = True
            repeating.cancel()
            self.thread.pool.shutdown(wait=False)

    async def _write_results(self, state: MethodState) -> None:
        await self._disk.clock.finish()  # a real site can reopen from a checkpoint in its memory
        await super()._write_results(state)

    async def _agree_on_model(self, ctx: WorkerContext, state: MethodState) -> tuple[int, ...]:
        workers = await super()._agree_on_model(ctx, state)
        self.in_data.note_final_average(has_own_work=self.peer_id in workers)
        return workers

    async def _boundary(self, ctx: WorkerContext, state: MethodState) -> None:
        await self._order.pass_boundary(ctx, state, leaves=self._is_last(state))
        await super()._boundary(ctx, state)
