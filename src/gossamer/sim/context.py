"""The `Context` of a simulated worker or syncer, in which work takes virtual time.

Training takes its modelled time, and then does the numerics on the worker's own row (`SimTrainer`).
The copies and the arithmetic of a merge take theirs too (`MergeClock`).
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from gossamer.comm.context import MethodState, Outgoing
from gossamer.comm.transfers import Observer
from gossamer.core.process.cores import THREADS_MAX
from gossamer.core.seeding import torch_stream
from gossamer.decoupled.codec_costs import costs_with
from gossamer.decoupled.costs import MergeWork, SiteWork, syncer_threads
from gossamer.decoupled.storage.update_log import UpdateLog
from gossamer.errors import NonFiniteError
from gossamer.notices import NoticeRecord
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.membership.member_log import MemberLog
from gossamer.runtime.messaging.patience import Patience
from gossamer.sim.boundaries import Boundaries
from gossamer.sim.clock import sleep_until_ns, to_ns
from gossamer.sim.disks import READ_BYTES
from gossamer.sim.run_state import RunState
from gossamer.training.batched import BatchedEngine
from gossamer.training.replica import Replica, TrainReport

FORWARD_SHARE = 1 / 3  # of an inner step: a backward pass costs about two forward ones


class MergeClock:
    """Lets the time of `decoupled.costs` pass, for the model that the run is timed as."""

    def __init__(self, run: RunState, peer_id: int) -> None:
        self._run = run
        self._peer_id = peer_id
        timing = run.timing
        ranks = timing.ranks or 1
        threads = syncer_threads(timing.syncer_cores or THREADS_MAX)
        codec = timing.payload_dtype or run.method.codec_in_use
        site = SiteWork(
            model_values=timing.parameters or run.engine.layout.numel,
            ranks=ranks,
            is_on_cpu=bool(timing.trains_on_cpu),
            plain_bf16=bool(timing.plain_bf16),
        )
        on_cpu = costs_with(codec, site.model_values)
        costs, cores = (on_cpu, threads) if peer_id in run.syncers else (site.costs(on_cpu), ranks)
        self._value_s = {
            MergeWork.ENCODE: costs.encode_s / ranks,
            MergeWork.DECODE: costs.decode_s / threads,
            MergeWork.STEP: costs.step_s / threads,
            MergeWork.APPLY: costs.apply_s / ranks,
            MergeWork.FACTORS: costs.product_s / cores,
            MergeWork.REPLAY: costs.apply_s / cores,
            MergeWork.DISK: 1 / timing.disk_bytes_per_s,
        }
        self._loop_s = partial(site.pause_s, num_fragments=1, on_cpu=on_cpu)

    async def spend(self, work: MergeWork, num_values: int) -> None:
        """Wait for the time of this work on `num_values` of the trained model."""
        run = self._run
        timed_values = num_values * run.size_scale
        if work is MergeWork.DISK:
            run.disks[self._peer_id].clock.interpose(READ_BYTES, num_values)
        if work in self._value_s:
            seconds = timed_values * self._value_s[work]
            run.stats[self._peer_id].arithmetic_s += seconds
        else:
            seconds = self._loop_s(timed_values) / 2  # one of two directions
        await sleep_until_ns(run.loop.time_ns() + to_ns(seconds))
        await run.thaw(self._peer_id)


class SimTrainer:
    """Implements `gossamer.runtime.interfaces.Trainer` for one worker."""

    def __init__(self, run: RunState, boundaries: Boundaries, replica: Replica) -> None:
        self._run = run
        self._boundaries = boundaries
        self._replica = replica
        self._scratch: Tensor | None = None
        # A batched engine must know of all work that begins, to compute it in one pass.
        self._batched = run.engine if isinstance(run.engine, BatchedEngine) else None

    def scratch(self) -> Tensor:
        if self._scratch is None:  # the engine's gradient is every worker's
            self._scratch = torch.empty_like(self._replica.parameters)
        return self._scratch

    async def _spend(self, num_steps: int, num_points: int = 1, first: int | None = None) -> None:
        """Wait for the modelled time of inner steps; each counts once for each point."""
        run, worker = self._run, self._replica.worker
        start = end = run.loop.time_ns()
        first = self._replica.steps_completed if first is None else first
        if num_points == 1:
            end = run.compute.finish_ns(worker, start, first, num_steps)
        else:
            for step in range(first, first + num_steps):
                for _ in range(num_points):
                    end = run.compute.finish_ns(worker, end, step, 1)
        await sleep_until_ns(end)
        stopped_ns = run.plan.stopped_ns(worker, start, end)
        run.stats[worker].train_ns += end - start - stopped_ns
        run.stats[worker].counter += num_steps

    def _sizes(self, num_steps: int) -> list[tuple[tuple[int, int], int]]:
        """Return the next steps as runs of (slices, number of steps).

        The slices (see `Replica`) at the start of a step decide the size of its batch.
        """
        run = self._run
        worker = self._replica.worker
        step = self._replica.steps_completed
        begins_ns = run.loop.time_ns()
        slices = run.plan.slices_at(worker, begins_ns)
        if slices[1] == 1:
            return [(slices, num_steps)]
        sizes = [(slices, 1)]
        for index in range(step, step + num_steps - 1):
            begins_ns = run.compute.finish_ns(worker, begins_ns, index, 1)
            slices = run.plan.slices_at(worker, begins_ns)
            if slices == sizes[-1][0]:
                sizes[-1] = slices, sizes[-1][1] + 1
            else:
                sizes.append((slices, 1))
        return sizes

    async def train(self, num_steps: int) -> TrainReport:
        if self._batched is not None:
            self._batched.begin_steps(self._replica, num_steps)
        sizes = self._sizes(num_steps)
        await self._spend(num_steps)
        # The numerics happen when their time has passed: until then the rows hold what they held
        # at the round's start, which is what measurements look at.
        self._boundaries.before_write(self._replica.worker)
        reports = []
        for self._replica.slices, count in sizes:
            reports.append(self._run.engine.train(self._replica, count))
        report = reports[0] if len(reports) == 1 else _joined(reports)
        self._add_wild_noise(self._replica.parameters)
        self._note(report)
        self._boundaries.after_train(self._replica)
        return report

    async def gradient(self) -> tuple[Tensor, TrainReport]:
        if self._batched is not None:
            self._batched.begin_gradient(self._replica)
        ((self._replica.slices, _),) = self._sizes(1)
        await self._spend(1)
        self._boundaries.before_write(self._replica.worker)  # a forward pass may write to buffers
        gradient, report = self._run.engine.gradient(self._replica)
        self._add_wild_noise(gradient)
        return gradient, self._note(report)

    def apply_gradient(self, gradient: Tensor) -> None:
        self._boundaries.before_write(self._replica.worker)
        self._run.engine.apply_gradient(self._replica, gradient)

    def learning_rate(self) -> float:
        return self._run.engine.learning_rate(self._replica)

    async def gradients(
        self, points: Sequence[Tensor], num_batches: int
    ) -> tuple[list[Tensor], TrainReport]:
        engine, first = self._run.engine, self._replica.steps_completed
        engine.check_points(points, num_batches)
        ((self._replica.slices, _),) = self._sizes(1)  # of all that are loaded now
        if self._batched is not None:
            points = [point.clone() for point in points]
            self._batched.begin_gradients(self._replica, points, num_batches)
            await self._spend(num_batches, len(points))
        self._boundaries.before_write(self._replica.worker)  # buffers; the method, soon, parameters
        failure: NonFiniteError | None = None
        try:
            gradients, report = engine.gradients(self._replica, points, num_batches)
        except NonFiniteError as error:
            failure = error
        if self._batched is None:
            # Here the numerics come first and then their time: the points are those of the call,
            # and need no copy that would keep them while other tasks run.
            await self._spend(num_batches, len(points), first)
        if failure is not None:
            raise failure
        self._add_wild_noise(gradients[0])
        return gradients, self._note(report)

    def _add_wild_noise(self, values: Tensor) -> None:
        """Apply this worker's `faults.wild_updates` that have become due."""
        run, worker = self._run, self._replica.worker
        done = run.stats[worker].wild_updates
        for index, fault in enumerate(run.settings.faults.wild_updates):
            if fault.worker == worker and fault.start <= run.loop.time() and index not in done:
                done.append(index)
                if not values.is_meta:
                    generator = torch_stream(run.seed, "wild update", index)
                    noise = torch.randn(values.shape, generator=generator, device="cpu")
                    values.add_(noise.to(values), alpha=fault.scale)

    def _note(self, report: TrainReport) -> TrainReport:
        replica = self._replica
        self._run.trace.note(
            replica.worker, "train", replica.steps_completed, None, report.loss.hex()
        )
        self._run.listener.on_steps(report.num_steps)
        return report

    async def predict(self, positions_max: int | None = None) -> Tensor:
        run, replica = self._run, self._replica
        start = run.loop.time_ns()
        work_s = run.timing.step_time * FORWARD_SHARE
        await sleep_until_ns(run.compute.finish_ns_of(replica.worker, start, work_s))
        await run.thaw(replica.worker)
        return run.engine.predict(
            replica.parameters, replica.buffers, replica.counters, positions_max
        )


def _joined(reports: Sequence[TrainReport]) -> TrainReport:
    """Return the report of steps that were done in several calls."""
    num_steps = sum(report.num_steps for report in reports)
    loss = sum(report.loss * report.num_steps for report in reports) / num_steps
    return TrainReport(num_steps, loss, sum(report.num_samples for report in reports))


def new_context(
    run: RunState,
    boundaries: Boundaries,
    peer_id: int,
    *,
    members: Callable[[], MemberLog],
    boundary: Callable[[WorkerContext, MethodState], Awaitable[None]],
    report: Callable[[], None] = lambda: None,
) -> WorkerContext:
    """Return a context for the worker or syncer `peer_id`; other arguments: see `WorkerContext`."""
    replica = run.replicas[peer_id]
    is_worker = peer_id not in run.syncers
    ctx = WorkerContext(
        worker=peer_id,
        spec=run.spec,
        replica=replica,
        trainer=SimTrainer(run, boundaries, replica),
        endpoint=run.endpoints[peer_id],
        members=members,
        boundary=boundary,
        progress=run.stats[peer_id],
        ledger=run.ledger,
        report=report,
        notify=run.notify,
        recorded=boundaries.record if is_worker else _ignore,
        connected=run.connected,
        present_syncers=lambda: tuple(s for s in run.syncers if s not in run.syncer_absences),
        joining=run.listeners,
        norm_ratio_max=run.method.norm_ratio_max,
        cuts_averages=run.settings.cuts_averages,
        training=run.engine.training,
        data_weights=run.engine.data_weights,
    )
    ctx.rules = replace(
        ctx.rules,
        ranks=run.timing.ranks or 1,
        size_scale=run.size_scale,
        trains_on_cpu=bool(run.timing.trains_on_cpu),
        plain_bf16=bool(run.timing.plain_bf16),
    )
    if run.method.logs_updates(run.num_workers):
        ctx.fetching_workers = run.joiners
        # A learner's log is read only after a crash or a move, and a simulated disk takes memory.
        faults = run.settings.faults
        if not is_worker or faults.has_crashes or (run.owners and not faults.is_empty):
            ctx.update_log = _update_log(run, peer_id)
    ctx.assigned_owners = lambda: run.owners
    if peer_id in run.syncer_sites:
        ctx.peers_here = lambda: (run.syncer_sites[peer_id],)
    ctx.transfers.observer = _observer(run, peer_id)
    ctx.measured_rate = lambda sender: run.letters.link_rate(sender, peer_id)
    ctx.modelled_work = MergeClock(run, peer_id).spend
    return ctx


def _update_log(run: RunState, peer_id: int) -> UpdateLog:
    store = run.disks[peer_id].updates
    log = UpdateLog(store, store.memory)
    if peer_id in run.syncer_sites:
        log.neighbour = lambda: run.disks[run.syncer_sites[peer_id]].updates
    return log


def _observer(run: RunState, peer_id: int) -> Observer:
    def say(code: str, text: str) -> None:
        kind, fields = NoticeRecord(code, text, "info").event()
        run.emit(kind, {**fields, "time_s": run.loop.time()})

    def call_later(delay_s: float, callback: Callable[[], None]) -> asyncio.Handle:
        # Weakly, so that a transfer which can never end is still found to be a deadlock.
        return run.loop.call_weakly_at_ns(run.loop.time_ns() + to_ns(delay_s), callback)

    link_bytes = partial(run.network.link_bytes, peer_id)
    return Observer(run.spec.name_of(peer_id), say, link_bytes, call_later, run.size_scale)


def patience_of(
    run: RunState, peer_id: int, is_working: Callable[[], bool], warn: Callable[[str, str], None]
) -> Patience:
    """Return a new `Patience` for a worker, and route the worker's queries to it."""

    def send(message: Outgoing) -> None:
        now_ns = run.loop.time_ns()
        is_frozen = run.plan.hangs[peer_id].covered_until(now_ns) > now_ns
        if not is_frozen:
            # With no bytes, so that no transfer takes longer.
            run.messages.send(peer_id, message, 0)

    patience = Patience(
        peer_id, run.deadline_s, run.stats[peer_id], send=send, is_working=is_working, warn=warn
    )
    run.messages.boxes[peer_id].extender = patience
    return patience


def _ignore(round_index: int, name: str, value: float) -> None:
    """Ignore a metric of a syncer, which is in no round."""
