"""Batched training: the steps of many small replicas in one vectorised pass.

A step of a small model is mostly overhead, which is paid here once for all. The engine is told what
each worker has begun. As soon as the first of it is due, all of it is computed on copies, by one
model over the stacked vectors (`torch.func.vmap`), and each worker takes its result when its own
time has passed. If a replica was changed in between, its result is dropped and its steps are
computed again alone, so the order of events is that of an unbatched run. Results differ from
unbatched ones by rounding, which AdamW magnifies where a gradient is close to zero.

Several runs can share a pass, too: see `JointPass`.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from threading import Condition

import torch
from torch import Tensor

from gossamer.core.tensors.values import norm_of
from gossamer.errors import ConfigError, NonFiniteError
from gossamer.training.engine import Engine
from gossamer.training.replica import Replica, TrainReport
from gossamer.training.settings import Training
from gossamer.training.stacked import (
    Rows,
    StackedModel,
    StackedMoments,
    cannot_batch,
    refuse_unbatched,
)
from gossamer.training.task import Task

_TOLERANCE = 1e-3  # of the first gradients, relative; wrong ones are off by far more
_CREDIT = 4  # discarded results after which a worker's steps are done alone
# Settings in which the replicas of a pass may differ.
_PER_RUN_SETTINGS = {
    "workers",
    "rounds",
    "learning_rate",
    "schedule",
    "warmup_steps",
    "schedule_steps",
    "final_learning_rate",
}


class _Rendezvous[W]:
    """Collects the work of several threads, of which only one runs at a time.

    So torch's global state (random generators, the choice of attention) never changes under a
    thread: others run only while it waits in `do`.

    Args:
        num_threads: number of threads; each runs entirely within `turn`.
        do_all: does the work that the remaining threads have submitted.
    """

    def __init__(self, num_threads: int, do_all: Callable[[Sequence[W]], None]) -> None:
        self._num_left = num_threads
        self._do_all = do_all
        self._changed = Condition()
        self._submitted: list[W] = []
        self._num_done = 0  # calls of `do_all` so far

    @contextmanager
    def turn(self) -> Iterator[None]:
        """Wait for this thread's turn, and take part until the end of the block."""
        with self._changed:
            try:
                yield
            finally:
                self._num_left -= 1
                self._do_if_all_are_here()

    def do(self, work: W) -> None:
        """Submit work, and wait until all other threads have submitted theirs or left."""
        mine = self._num_done
        self._submitted.append(work)
        self._do_if_all_are_here()
        self._changed.wait_for(lambda: self._num_done > mine)

    def _do_if_all_are_here(self) -> None:
        if self._submitted and len(self._submitted) == self._num_left:
            submitted = self._submitted
            self._submitted = []
            try:
                self._do_all(submitted)
            finally:  # an error ends this thread; nobody waits for it
                self._num_done += 1
                self._changed.notify_all()


@dataclass(eq=False)
class _Work:
    """Inner steps or gradients that a worker has begun.

    Args:
        engine: the engine of its run.
        replica: the worker's own.
        num_steps: inner steps, or batches of gradients.
        points: where gradients are taken, [P] each; none: steps are made.
        at_replica: the one point is the replica's parameters, whatever these are at the end.
    """

    engine: BatchedEngine
    replica: Replica
    num_steps: int
    points: Sequence[Tensor] = ()
    at_replica: bool = False
    is_computed: bool = False
    result: _Result | None = None


@dataclass(eq=False)
class _Result:
    """The outcome of a worker's work.

    Args:
        begun: the replica as it was, and `ended` as it is afterwards, both on copies.
        loss: mean over the steps; of gradients, at the first point.
        moments: the state of the optimizer, where steps were made.
        gradients: [P] each, where gradients were taken.
    """

    begun: Replica
    ended: Replica
    loss: float
    moments: dict[str, Tensor] = field(default_factory=dict)
    gradients: Sequence[Tensor] = ()

    def fits(self, replica: Replica, *, parameters: bool) -> bool:
        """Return whether the replica still is as it was when this was computed."""
        then = self.begun
        return (
            replica.steps_completed == then.steps_completed
            and (not parameters or torch.equal(replica.parameters, then.parameters))
            and torch.equal(replica.buffers, then.buffers)
            and torch.equal(replica.counters, then.counters)
        )

    def adopt(self, replica: Replica) -> None:
        """Copy the resulting buffers and counts to a replica; no weights or optimizer state."""
        replica.buffers.copy_(self.ended.buffers)
        replica.counters.copy_(self.ended.counters)
        replica.steps_completed = self.ended.steps_completed
        replica.samples_completed = self.ended.samples_completed
        replica.learning_rate = self.ended.learning_rate
        replica.rate_sum += self.ended.rate_sum - self.begun.rate_sum


class BatchedEngine(Engine):
    """An engine that computes together what several workers have begun.

    Args:
        joint: the pass that it shares with other runs.

    Raises `ConfigError` where the model, the task or the optimizer does not allow it.
    """

    def __init__(
        self,
        task: Task,
        training: Training,
        *,
        seed: int,
        total_steps: int,
        joint: JointPass | None = None,
    ) -> None:
        refuse_unbatched(training)
        # The pass is compiled as a whole, and the model in it must not be.
        plain = training.model_copy(update={"compile": False})
        super().__init__(task, plain, seed=seed, total_steps=total_steps, real=True)
        self._stack = StackedModel(self, is_compiled=training.compile)
        self._joint = joint
        self._alike: dict[BatchedEngine, bool] = {}  # cache of `is_like`
        self._begun: dict[int, _Work] = {}  # by worker
        self._credit: dict[int, int] = {}  # by worker: grows with each result that was used
        self._check_batched_gradients(training.workers)

    def begin_steps(self, replica: Replica, num_steps: int) -> None:
        """Register inner steps under way: `train` follows when their time has passed."""
        self._begun[replica.worker] = _Work(self, replica, num_steps)

    def begin_gradient(self, replica: Replica) -> None:
        """Register a gradient under way: `gradient` follows when its time has passed."""
        self._begun[replica.worker] = _Work(
            self, replica, 1, (replica.parameters,), at_replica=True
        )

    def begin_gradients(self, replica: Replica, points: Sequence[Tensor], num_batches: int) -> None:
        """Register gradients under way: `gradients` follows with the same arguments.

        `points` must not change until then.
        """
        self._begun[replica.worker] = _Work(self, replica, num_batches, points)

    def train(
        self, replica: Replica, num_steps: int, on_step: Callable[[], None] | None = None
    ) -> TrainReport:
        result = self._result(replica)
        if result is None:
            return super().train(replica, num_steps, on_step)
        assert replica.optimizer is not None
        replica.parameters.copy_(result.ended.parameters)
        replica.optimizer.load_state_tensors(result.moments)
        result.adopt(replica)
        return TrainReport(num_steps, result.loss, num_steps * self.units_of(replica))

    def gradient(self, replica: Replica) -> tuple[Tensor, TrainReport]:
        result = self._result(replica)
        if result is None:
            return super().gradient(replica)
        result.adopt(replica)
        return result.gradients[0], TrainReport(1, result.loss, self.units_of(replica))

    def gradients(
        self,
        replica: Replica,
        points: Sequence[Tensor],
        num_batches: int,
        on_step: Callable[[], None] | None = None,
    ) -> tuple[list[Tensor], TrainReport]:
        result = self._result(replica)
        if result is None:
            return super().gradients(replica, points, num_batches, on_step)
        result.adopt(replica)
        num_samples = num_batches * self.units_of(replica)
        return list(result.gradients), TrainReport(num_batches, result.loss, num_samples)

    def _result(self, replica: Replica) -> _Result | None:
        """Return the batched result of a worker's work; None if it must be computed alone."""
        work = self._begun.pop(replica.worker, None)
        if work is None:
            return None
        if self._can_batch(work, work):
            group = [
                other for other in (work, *self._begun.values()) if self._can_batch(other, work)
            ]
            if self._joint is not None:
                self._joint.do(group)
            elif len(group) > 1:
                self.compute_or_leave(group)
        if work.result is None:
            return None
        fits = work.result.fits(replica, parameters=work.at_replica or not work.points)
        credit = self._credit.get(replica.worker, _CREDIT) + (1 if fits else -1)
        self._credit[replica.worker] = min(credit, 2 * _CREDIT)
        return work.result if fits else None

    def _can_batch(self, other: _Work, work: _Work) -> bool:
        """Return whether work can be done in a pass with `work`, and is likely to be of use."""
        alike = bool(other.points) is bool(work.points)
        is_of_use = self._credit.get(other.replica.worker, _CREDIT) > 0
        return alike and is_of_use and not other.is_computed

    def compute_or_leave(self, group: Sequence[_Work]) -> None:
        """Compute a group's work, or none of it if a later step's batches cannot be stacked."""
        try:
            self._compute(group)
        except ConfigError:
            for work in group:
                work.is_computed = True

    def is_like(self, work: _Work) -> bool:
        """Return whether another run's work can be done here: its gradients are the same."""
        other = work.engine
        if other not in self._alike:
            names = _PER_RUN_SETTINGS ^ set(Training.model_fields)
            settings = [engine.training.model_dump(include=names) for engine in (self, other)]
            alike = settings[0] == settings[1] and self.layout.slots == other.layout.slots
            self._alike[other] = other is self or (alike and self._has_gradient_of(work))
        return self._alike[other]

    def _has_gradient_of(self, work: _Work) -> bool:
        with self.generators.preserved():
            batch = work.engine._load(work.replica)
            mine, theirs = (
                engine._stack.evaluate(_copies([work.replica])[0], [batch])[1]
                for engine in (self, work.engine)
            )
        error, size = (float(torch.linalg.vector_norm(g)) for g in (mine - theirs, theirs))
        return error <= _TOLERANCE * size

    def _compute(self, group: Sequence[_Work]) -> None:
        """Compute a group's work. Non-finite results are dropped: computed alone, they raise."""
        ordered = sorted(group, key=lambda work: -work.num_steps)
        self.model.train()
        with self.generators.preserved():
            results = (self._gradients_of if ordered[0].points else self._steps_of)(ordered)
        for work, result in zip(ordered, results, strict=True):
            work.is_computed = True
            work.result = result

    # -------------------------------------------------------------------------------- the passes

    def _steps_of(self, group: Sequence[_Work]) -> list[_Result | None]:
        """Compute the inner steps of a group that is sorted by descending number of steps."""
        rows, begun, ended = _copies([work.replica for work in group])
        states = [w.replica.optimizer.state_tensors() if w.replica.optimizer else {} for w in group]
        moments = StackedMoments(self.training, self.layout, rows.parameters, states)
        losses = torch.zeros(len(group), dtype=torch.float64, device=rows.parameters.device)
        for step in range(group[0].num_steps):
            active = [
                (w.engine, replica)
                for replica, w in zip(ended, group, strict=True)
                if w.num_steps > step
            ]
            count = len(active)
            batches = [engine._load(replica) for engine, replica in active]
            values, gradients = self._stack.evaluate(rows[:count], batches)
            for engine, replica in active:
                replica.learning_rate = engine.learning_rate(replica)
                engine._count(replica, 1, float("nan"))
            norms = norm_of(gradients)
            losses[:count] += values + 0 * norms  # not finite where one of them is not
            if (most := self.training.clip_norm) > 0:
                gradients.mul_((most / norms).clamp_(max=1.0)[:, None])
            moments.step(gradients, [replica.learning_rate for _, replica in active])
        return [
            _Result(start, end, loss / work.num_steps, moments.state(row))
            if loss - loss == 0.0
            else None
            for row, (work, start, end, loss) in enumerate(
                zip(group, begun, ended, losses.tolist(), strict=True)
            )
        ]

    def _gradients_of(self, group: Sequence[_Work]) -> list[_Result | None]:
        """Compute a group's gradients, one row for each point; sorted as for `_steps_of`."""
        owners = [work for work in group for _ in work.points]
        firsts: list[int] = []  # by row: that of the same worker's first point
        for work in group:
            firsts += [len(firsts)] * len(work.points)
        rows, begun, ended = _copies([work.replica for work in owners])
        points = [point.detach() for work in group for point in work.points]
        rows.parameters.copy_(torch.stack(points))
        sums = torch.zeros_like(rows.parameters)
        losses = torch.zeros(len(owners), dtype=torch.float64, device=sums.device)
        for step in range(group[0].num_steps):
            count = sum(work.num_steps > step for work in owners)
            loaded = {
                first: owners[first].engine._load(ended[first])
                for first in dict.fromkeys(firsts[:count])
            }
            batches = [loaded[first] for first in firsts[:count]]
            values, gradients = self._stack.evaluate(rows[:count], batches)
            sums[:count] += gradients
            losses[:count] += values + 0 * torch.linalg.vector_norm(gradients, dim=1)
            for row, first in enumerate(firsts[:count]):
                if row > first:  # all points see the buffers that the first one leaves
                    ended[row].buffers.copy_(ended[first].buffers)
                    ended[row].counters.copy_(ended[first].counters)
                elif not owners[row].at_replica:  # else `apply_gradient` makes a step of it
                    engine = owners[row].engine
                    ended[row].learning_rate = engine.learning_rate(ended[row])
                    engine._count(ended[row], 1, float("nan"))
        results: list[_Result | None] = []
        found = losses.tolist()
        for first in dict.fromkeys(firsts):
            work = owners[first]
            mine = slice(first, first + len(work.points))
            if sum(found[mine]) - sum(found[mine]) != 0.0:
                results.append(None)
                continue
            means = [total / work.num_steps for total in sums[mine]]
            loss = found[first] / work.num_steps
            results.append(_Result(begun[first], ended[first], loss, gradients=means))
        return results

    def _check_batched_gradients(self, num_workers: int) -> None:
        """Raise `ConfigError` unless two replicas have the same gradients together as alone."""
        _, (first, *replicas) = self.new_replicas(5)
        for replica, worker in zip(replicas, (0, num_workers - 1) * 2, strict=True):
            replica.worker = worker
        group = [_Work(self, r, 1, (r.parameters,), at_replica=True) for r in replicas[:2]]
        try:
            alone = [Engine.gradient(self, replica)[0].clone() for replica in replicas[2:]]
            self._compute(group)
        except NonFiniteError:
            return  # the run itself will raise it
        finally:
            self.attach(first.parameters, first.buffers, first.counters)  # initial weights
        for work, gradient in zip(group, alone, strict=True):
            if work.result is None:
                continue
            error = torch.linalg.vector_norm(work.result.gradients[0] - gradient)
            if error > _TOLERANCE * torch.linalg.vector_norm(gradient):
                raise cannot_batch("replicas have other gradients together than alone")


class JointPass(_Rendezvous[Sequence[_Work]]):
    """A pass that several runs share; each run is simulated in a thread of its own.

    Runs whose model, loss and optimizer are the same share it; others have one each.
    """

    def __init__(self, num_runs: int) -> None:
        super().__init__(num_runs, _compute_jointly)


def _compute_jointly(groups: Sequence[Sequence[_Work]]) -> None:
    """Do the work of several runs, that of each run in a group of its own."""
    left = list(groups)
    while left:
        first = left[0][0]
        shared = [
            group
            for group in left
            if bool(group[0].points) is bool(first.points) and first.engine.is_like(group[0])
        ]
        first.engine.compute_or_leave([work for group in shared for work in group])
        left = [group for group in left if group not in shared]


def _copies(replicas: Sequence[Replica]) -> tuple[Rows, list[Replica], list[Replica]]:
    """Return stacked rows to compute on, and copies of the replicas for before and after."""

    def stacked() -> Rows:
        return Rows(
            torch.stack([replica.parameters for replica in replicas]),
            torch.stack([replica.buffers for replica in replicas]),
            torch.stack([replica.counters for replica in replicas]),
        )

    def on(rows: Rows) -> list[Replica]:
        vectors = zip(replicas, rows.parameters, rows.buffers, rows.counters, strict=True)
        return [
            replace(replica, parameters=p, buffers=b, counters=c, optimizer=None)
            for replica, p, b, c in vectors
        ]

    rows = stacked()
    return rows, on(stacked()), on(rows)
