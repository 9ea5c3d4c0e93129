"""Simulated training: modelled time, then the numerics on the worker's own row."""

from collections.abc import Sequence

import torch
from torch import Tensor

from gossamer.core.seeding import torch_stream
from gossamer.errors import NonFiniteError
from gossamer.sim.boundaries import Boundaries
from gossamer.sim.clock import sleep_until_ns
from gossamer.sim.run_state import RunState
from gossamer.training.batched import BatchedEngine
from gossamer.training.replica import Replica, TrainReport

FORWARD_SHARE = 1 / 3  # of an inner step: a backward pass costs about two forward ones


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
