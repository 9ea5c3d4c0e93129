"""Training, evaluation and prediction with one module that serves many replicas.

The module's parameters are views of whichever flat vector is being worked on, and all replicas of a
process share one gradient vector: M replicas cost their vectors and optimizer state, and nothing
else.

The vectors are the rows of one [M, P] tensor, each aligned to 16 bytes for compiled code.
Low-precision weights are rounded copies of the vector, renewed after each step, so that small
updates are not lost.

Everything is on one device. From an asynchronous device scalars are read once a call and not in
each step, because reading one waits for all work that is queued there.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import cached_property, partial
from typing import cast
from weakref import WeakSet

import torch
from torch import Tensor, nn

from gossamer.core.introspection import implements
from gossamer.core.seeding import derive_seed
from gossamer.core.tensors.values import norm_of
from gossamer.errors import ConfigError, NonFiniteError
from gossamer.training.batches import cut, cut_to, moved, part_of, shrunk
from gossamer.training.data_shares import shares_of
from gossamer.training.devices import (
    Generators,
    compile_model,
    find_device,
    host_copy,
    move_model,
    rounding,
    to_device,
    uncompiled,
)
from gossamer.training.divided_steps import DividedSteps, noise_of
from gossamer.training.forward_passes import (
    check_parts,
    log_probabilities,
    micro_batch_size,
    probe_logits,
)
from gossamer.training.generate import stream
from gossamer.training.layout import ParameterLayout, gather, merge, scatter
from gossamer.training.model.buffers import BufferLayout
from gossamer.training.model.norm_statistics import NormStatistics
from gossamer.training.model.saved_tensors import exported_tensors
from gossamer.training.model.watch import SharedModuleCheck, check_viewable
from gossamer.training.optimizers.inner import InnerOptimizer, hidden_matrices, learning_rate_at
from gossamer.training.replica import Replica, TrainReport
from gossamer.training.scaling.rate_limits import GradientNoise, is_of_adagrad, is_of_sgd, safe_rate
from gossamer.training.scaling.step_factor import Scaling, ScalingRule
from gossamer.training.scaling.step_plan import StepPlan
from gossamer.training.settings import Training, is_own
from gossamer.training.step_hooks import StepWatcher
from gossamer.training.task import (
    Batch,
    Counts,
    HoldsOutBySite,
    Predicts,
    Scores,
    Task,
    Writes,
    examples_of,
    prediction_loss,
)

SAMPLE_LENGTH = 64  # bytes or tokens of a text that is written during a run

ROW_ALIGNMENT_BYTES = 16  # compiled code expects this of each replica, if it found it in the first

_BUILT: WeakSet[nn.Module] = WeakSet()  # models that engines of this process have taken over

_NO_SCALING = Scaling()

Number = float | Tensor
"""A number, or a scalar that a device has yet to compute."""


def _units_of(task: Task, training: Training) -> tuple[str, int]:
    """Return the unit in which training is counted, and how many the largest step has."""
    divisor = training.batch_divisor
    if implements(task, Counts):
        return task.unit, max(1, task.units_per_batch // divisor)
    if training.batch_sizes is not None:  # merges weight workers by these counts
        return "samples", training.batch_size // divisor
    if training.tokens and divisor > 1:
        raise ConfigError(
            f"train.tokens counts whole batches of {type(task).__name__}, which global_batch = "
            f'"keep" divides; give the task `unit` and `units_per_batch`, or set train.rounds'
        )
    return "batches", 1


@dataclass(frozen=True, slots=True)
class EvalReport:
    """Mean held-out loss, and the task's own metrics (mean over the evaluation batches)."""

    loss: float
    metrics: dict[str, float]


class Engine:
    """Computes the inner steps, gradients and evaluations of a process's replicas.

    Args:
        task: what is trained; its model is built once, from the run's seed.
        training: the inner training's settings.
        seed: the run's seed.
        total_steps: inner steps of the whole run, for the learning-rate schedule.
        real: False puts everything on the meta device, where tensors have shapes and no storage.
        trains: False for an engine that only evaluates, and takes no memory for a gradient.
    """

    data_weights: tuple[float, ...] | None = None
    """After `weigh_sites`, the shares of the workers' data; see `Context.data_weights`."""
    examples: tuple[int | None, ...] = ()
    """With such shares, the size of each worker's data, where it is known."""

    def __init__(
        self,
        task: Task,
        training: Training,
        *,
        seed: int,
        total_steps: int,
        real: bool,
        trains: bool = True,
    ) -> None:
        self.task = task
        self.training = training
        self.seed = seed
        self.total_steps = total_steps
        self.step_offset = 0  # steps beyond `total_steps`, as earlier rounds had another length
        self.real = real
        self.device = find_device(training.device) if real else torch.device("meta")
        self.generators = Generators(self.device)
        self._is_async_device = self.device.type not in ("cpu", "meta")
        self._parts_are_checked = False
        self._last_worker = 0  # that has trained here: a site may have only its own data
        self._unchecked: list[tuple[Tensor, NonFiniteError]] = []  # numbers that must be finite
        self.model = self._build()
        self._is_initial = True  # it has the weights that it was built with
        self.layout = ParameterLayout.of(self.model)
        may_scale = training.tokens or training.batch_divisor > 1
        has_headroom = real and may_scale and training.optimizer in ("adamw", "muon")
        self._safe_rate = safe_rate(self.model) if has_headroom else 0.0
        if real:
            check_viewable(self.model, self.layout)
            move_model(self.model, self.device)
            if training.compile:
                compile_model(self.model, self.device)
        self.buffer_layout = BufferLayout.of(self.model)
        self.norm_statistics = NormStatistics(self.model)
        self.unit, self.units_per_batch = _units_of(task, training)
        if training.tokens is not None:
            self.total_steps = training.steps_for_tokens(self.units_per_batch)
        self.plan = StepPlan.of_recipe(training, self.total_steps)
        self._batch_divisor = training.batch_divisor
        self.step_timer = StepWatcher()  # a real run's worker replaces it
        self._optimizer_settings = {"momentum": training.momentum}
        if training.optimizer != "sgd":
            self._optimizer_settings = {"eps": training.epsilon}
        self._micro_batches = training.micro_batches
        self._parameters = dict(self.model.named_parameters())
        self._hidden: frozenset[str] = frozenset()
        if training.optimizer == "muon":
            self._hidden = hidden_matrices(self.model)
        gradient_numel = self.layout.numel if trains else 0
        self._gradient = self._new(gradient_numel).zero_()
        self._cast = [s for s in self.layout.slots if s.dtype is not self.layout.dtype]
        self._views: dict[str, Tensor] = {}  # that `attach` has given the parameters
        self._check: SharedModuleCheck | None = None
        if real and trains:
            self._check = SharedModuleCheck(self.model, self.layout, self.buffer_layout)
            self._collect_gradients(self._gradient)

    def weigh_sites(self) -> None:
        """Set `data_weights` in a process that has all workers' data. Raises `ConfigError`."""
        if self.training.data_weights is not None:
            self.examples = tuple(map(self.examples_of, range(self.training.workers)))
            self.data_weights = shares_of(self.training.data_weights, self.examples)

    def examples_of(self, worker: int) -> int | None:
        """Return the size of a worker's own data, if known. Raises `ConfigError` if it must be."""
        weights = self.training.data_weights
        if not weights:
            return None
        return examples_of(self.task, worker, is_needed=weights == "size")

    @property
    def holds_out_by_site(self) -> bool:
        """Return whether each worker has held-out data of its own."""
        return self.training.data_weights is not None and implements(self.task, HoldsOutBySite)

    def _build(self) -> nn.Module:
        """Build the model on the CPU, so that its initial weights are the same on every device."""
        seeded = self.generators.seeded(derive_seed(self.seed, "init"))
        with seeded, torch.device("cpu" if self.real else "meta"):
            model = self.task.build()
        if self.real and model in _BUILT:
            raise ConfigError(
                f"{type(self.task).__name__}.build returned a model that was trained already; it "
                f"has to return a new one each time, such as copy.deepcopy(self.model)"
            )
        _BUILT.add(model)
        return model

    def _new(self, *shape: int, dtype: torch.dtype | None = None) -> Tensor:
        return torch.empty(*shape, dtype=dtype or self.layout.dtype, device=self.device)

    def _new_rows(self, count: int) -> Tensor:
        """Return a tensor [count, P] with gaps after its rows, so that each row is aligned."""
        size = self.layout.numel
        dtype = self.layout.dtype
        stride = size + -size % (ROW_ALIGNMENT_BYTES // dtype.itemsize)
        return torch.empty_strided((count, size), (stride, 1), dtype=dtype, device=self.device)

    def _collect_gradients(self, flat: Tensor) -> None:
        """Let backward accumulate straight into a flat gradient [P]."""
        for name, view in self.layout.views(flat).items():
            parameter = self._parameters[name]
            if parameter.dtype is self.layout.dtype:
                parameter.grad = view

    def new_replicas(self, num_workers: int) -> tuple[Tensor, list[Replica]]:
        """Return the parameters [M, P] and `num_workers` replicas with the initial weights."""
        start = self._new(self.layout.numel)
        model = self.model if self._is_initial else self._build()
        parameters = dict(model.named_parameters())
        for name, view in self.layout.views(start).items():
            view.copy_(parameters[name].detach())
        floats = self._new(self.buffer_layout.num_floats, dtype=self.buffer_layout.dtype)
        integers = self._new(self.buffer_layout.num_integers, dtype=torch.int64)
        self.buffer_layout.store(model, floats, integers)
        rows = self._new_rows(num_workers).copy_(start)
        trains = self.real and len(self._gradient) > 0
        replicas = [
            Replica(
                worker=worker,
                layout=self.layout,
                parameters=rows[worker],
                buffers=floats.clone(),
                counters=integers.clone(),
                optimizer=self._new_optimizer(rows[worker]) if trains else None,
                learning_rate=learning_rate_at(0, self.training, self.total_steps),
                buffer_sizes=self.buffer_layout.sizes,
            )
            for worker in range(num_workers)
        ]
        return rows, replicas

    def _new_optimizer(self, parameters: Tensor) -> InnerOptimizer:
        optimizer = InnerOptimizer(
            parameters,
            self._gradient,
            self.layout.num_decayed,
            self.training,
            layout=self.layout,
            hidden=self._hidden,
        )
        if is_own(self.training.optimizer):
            self._optimizer_settings = optimizer.settings
        return optimizer

    def attach(self, parameters: Tensor, buffers: Tensor, counters: Tensor) -> None:
        """Point the module at a flat vector and give it these buffers.

        A vector from another device, such as one read from a file, is copied to this one.
        """
        self._is_initial = False
        parameters = to_device(parameters, self.device)
        for name, view in self.layout.views(parameters).items():
            parameter = self._parameters[name]
            if parameter.dtype is self.layout.dtype:
                parameter.data = view
                self._views[name] = view
        self._refresh_cast(parameters)
        self.buffer_layout.load(self.model, buffers, counters)

    def _refresh_cast(self, parameters: Tensor) -> None:
        """Renew the low-precision weights from the flat vector."""
        for slot in self._cast:
            piece = parameters[slot.offset : slot.end].view(slot.shape)
            self._parameters[slot.name].data.copy_(piece)

    def train(
        self, replica: Replica, num_steps: int, on_step: Callable[[], None] | None = None
    ) -> TrainReport:
        """Do `num_steps` inner steps of a replica, in place; `on_step` is called after each.

        Raises `NonFiniteError` where the loss or the gradient stops being finite.
        """
        if not self.real:
            return self._count(replica, num_steps, float("nan"))
        total: Number = 0.0
        divided = self._divided_steps(replica)
        self.attach(replica.parameters, replica.buffers, replica.counters)
        self.model.train()
        with self.generators.preserved(), self._deferred_checks():
            for _ in range(num_steps):
                self.step_timer.begin_step()
                batch = self._load(replica)
                loss = self._forward_backward(replica, batch, self._gradient.zero_())
                replica.note_loss(loss)
                total += loss
                with self.step_timer.optimizing():
                    self._step(replica, divided, loss)
                self.step_timer.end_step()
                if on_step is not None:
                    on_step()
        if divided is not None:
            divided.store()
        self.buffer_layout.store(self.model, replica.buffers, replica.counters)
        return TrainReport(num_steps, float(total) / num_steps, num_steps * self.units_of(replica))

    def gradient(self, replica: Replica) -> tuple[Tensor, TrainReport]:
        """The gradient [P] on the replica's next batch; shared memory, not a copy."""
        num_samples = self.units_of(replica)
        if not self.real:
            return self._gradient, TrainReport(1, float("nan"), num_samples)
        self.attach(replica.parameters, replica.buffers, replica.counters)
        self.model.train()
        with self.generators.preserved(), self._deferred_checks():
            batch = self._load(replica)
            loss = self._forward_backward(replica, batch, self._gradient.zero_())
        self.buffer_layout.store(self.model, replica.buffers, replica.counters)
        replica.note_loss(loss)
        return self._gradient, TrainReport(1, float(loss), num_samples)

    def scratch(self) -> Tensor:
        """Return the gradient vector [P], which each training call overwrites."""
        return self._gradient

    def check_points(self, points: Sequence[Tensor], num_batches: int) -> None:
        """Raise `ConfigError` where there are no points, one is not [P], or there is no batch."""
        check_points(points, num_batches, self.layout.numel)

    def gradients(
        self,
        replica: Replica,
        points: Sequence[Tensor],
        num_batches: int,
        on_step: Callable[[], None] | None = None,
    ) -> tuple[list[Tensor], TrainReport]:
        """Mean gradients [P] at `points` over the next batches; the loss is the first point's.

        See `Context.gradients`. `points` must not change meanwhile; `on_step` is called after
        each evaluation.
        """
        self.check_points(points, num_batches)
        points = [point.detach().to(self.layout.dtype) for point in points]
        if not self.real:
            report = self._count(replica, num_batches, float("nan"))
            return [torch.empty_like(self._gradient) for _ in points], report
        sums = [torch.zeros_like(self._gradient) for _ in points]
        loss: Number = 0.0
        self.model.train()
        try:
            with self.generators.preserved(), self._deferred_checks():
                for _ in range(num_batches):
                    loss += self._add_gradients(replica, points, sums, on_step)
        finally:
            self._collect_gradients(self._gradient)
        if num_batches > 1:
            for total in sums:
                total.div_(num_batches)
        num_samples = num_batches * self.units_of(replica)
        return sums, TrainReport(num_batches, float(loss) / num_batches, num_samples)

    def _add_gradients(
        self,
        replica: Replica,
        points: Sequence[Tensor],
        sums: Sequence[Tensor],
        on_step: Callable[[], None] | None,
    ) -> Number:
        """Add the next batch's gradients to `sums`, count the step, return the first loss."""
        replica.learning_rate = self.learning_rate(replica)
        batch = self._load(replica)
        drawn = self.generators.states()
        floats = torch.empty_like(replica.buffers)
        integers = torch.empty_like(replica.counters)
        loss: Number = 0.0
        for index, (point, total) in enumerate(zip(points, sums, strict=True)):
            self.attach(point, replica.buffers, replica.counters)
            self._collect_gradients(total)
            self.generators.restore(drawn)
            value = self._forward_backward(replica, batch, total)
            self._check_finite("gradient", self._number(norm_of(total)), replica)
            if index == 0:
                loss = value
                replica.note_loss(loss)
                self.buffer_layout.store(self.model, floats, integers)
            if on_step is not None:
                on_step()
        replica.buffers.copy_(floats)
        replica.counters.copy_(integers)
        self._count(replica, 1, float("nan"))
        return loss

    def apply_gradient(self, replica: Replica, gradient: Tensor) -> None:
        """One inner-optimizer step with a given gradient [P]."""
        if not self.real:
            self._count(replica, 1, float("nan"))
            return
        if gradient.data_ptr() != self._gradient.data_ptr():
            self._gradient.copy_(gradient)
        with self._deferred_checks():
            self._step(replica)

    def _count(self, replica: Replica, num_steps: int, loss: float) -> TrainReport:
        replica.steps_completed += num_steps
        replica.rate_sum += num_steps * replica.learning_rate
        num_samples = num_steps * self.units_of(replica)
        replica.samples_completed += num_samples
        return TrainReport(num_steps, loss, num_samples)

    def units_of(self, replica: Replica) -> int:
        """Tokens or samples in the replica's next batch; 1 where the task counts batches."""
        present, slices = self._share_of(replica)
        return max(1, self.units_per_batch * present // slices)

    def _share_of(self, replica: Replica) -> tuple[int, int]:
        """Return (n, m): the replica trains on n of m equal slices of the largest step's batch."""
        present, slices = replica.slices
        if present != slices or self.training.batch_sizes is None:
            return present, slices
        size, largest = self.training.share_of_batch(replica.worker)
        return size // self._batch_divisor, largest // self._batch_divisor

    def check_slices(self, slices: int) -> None:
        """Raise `ConfigError` unless batches can be divided among so many slices of a worker."""
        if self.training.batch_sizes is not None:
            raise ConfigError(
                "train.batch_sizes and faults.chaos.slices both change the size of a batch; leave "
                "one of them out"
            )
        if self.units_per_batch % slices:
            raise ConfigError(
                f"faults.chaos.slices: the {self.units_per_batch} {self.unit} of a step cannot be "
                f"divided among {slices} slices; choose a number that divides them"
            )
        if self.real:
            with self.generators.preserved():
                shrunk(self.task.train_batch(0, 0), 1, slices)

    @contextmanager
    def _deferred_checks(self) -> Iterator[None]:
        """Run the finiteness checks that were deferred within the block, at its end."""
        self._unchecked.clear()
        yield
        if self._unchecked:
            values = torch.stack([value.double() for value, _ in self._unchecked]).tolist()
            for value, (_, error) in zip(values, self._unchecked, strict=True):
                if value - value != 0.0:
                    raise error

    def _number(self, scalar: Tensor) -> Number:
        """Return a scalar as a float, or as a tensor if reading it would wait for the device."""
        if self._is_async_device:
            return scalar.detach().double()
        return float(scalar)

    def _load(self, replica: Replica) -> Batch:
        """Seed the generators for the replica's next step, and return its batch."""
        step = replica.steps_completed + replica.skipped_steps
        self.generators.seed(derive_seed(self.seed, "step", replica.worker, step))
        number, part = divmod(step, self._batch_divisor)
        batch = part_of(self.task.train_batch(replica.worker, number), part, self._batch_divisor)
        self._last_worker = replica.worker
        return moved(shrunk(batch, *self._share_of(replica)), self.device)

    def _forward_backward(self, replica: Replica, batch: Batch, flat: Tensor) -> Number:
        """Accumulate a batch's gradient in `flat`, and return the mean loss."""
        total: Number = 0.0
        if self._micro_batches > 1 and not self._parts_are_checked:
            self._check_parts(batch)
        for part, share in cut(batch, self._micro_batches):
            for slot in self._cast:
                self._parameters[slot.name].grad = None
            with self._rounding():
                loss = self.task.loss(self.model, part)
            _check_loss(loss)
            weighted = loss if share == 1.0 else loss * share
            weighted.backward()  # type: ignore[no-untyped-call]  # torch's own stub is untyped
            for slot in self._cast:
                grad = self._parameters[slot.name].grad
                if grad is not None:
                    flat[slot.offset : slot.end].view(slot.shape).add_(grad)
            total += self._number(weighted.detach())
        self._check_finite("training loss", total, replica)
        self._follow_model(replica)
        return total

    def _follow_model(self, replica: Replica) -> None:
        """Take over what the task's loss has done to the parameters: frozen some, or set `data`."""
        if self._check is not None:
            self._check.after_batch()
        slots = (s for s in self.layout.slots if not self._parameters[s.name].requires_grad)
        frozen = merge(slice(slot.offset, slot.end) for slot in slots)
        if frozen != replica.frozen:
            replica.frozen = frozen
        for name, view in self._views.items():
            parameter = self._parameters[name]
            if parameter.data_ptr() != view.data_ptr():
                parameter.data = view.copy_(parameter.data)

    def _check_parts(self, batch: Batch) -> None:
        """Raise `ConfigError` where a batch's loss is not the mean of those of its parts."""
        drawn = self.generators.states()
        self.model.eval()  # where parts do not see each other, as in batch normalisation
        with torch.no_grad(), self._rounding():
            check_parts(self.task, self.model, batch, self._micro_batches)
        self.model.train()
        self.generators.restore(drawn)
        self._parts_are_checked = True

    def _rounding(self) -> AbstractContextManager[object]:
        """Return the autocast context of forward passes."""
        if self.training.precision == "bf16":
            return rounding(self.device)
        return nullcontext()

    def _divided_steps(self, replica: Replica) -> DividedSteps | None:
        if self._batch_divisor <= 1:
            return None
        is_sgd = replica.scaling_rule.is_on and is_of_sgd(self._optimizer_settings)
        return DividedSteps(replica, self._batch_divisor, self.training.clip_norm, is_sgd=is_sgd)

    def _is_adagrad(self) -> bool:
        return self._batch_divisor > 1 and is_of_adagrad(self._optimizer_settings)

    def _noise_limit(self, noise: GradientNoise) -> float:
        return noise.limit(self._optimizer_settings) if self._batch_divisor > 1 else 0.0

    def _step(
        self, replica: Replica, divided: DividedSteps | None = None, loss: Number = 0.0
    ) -> None:
        """Clip the gradient, and do one update of the inner optimizer."""
        assert replica.optimizer is not None
        replica.learning_rate = self.learning_rate(replica)
        measured = norm_of(self._gradient)
        norm = self._number(measured)
        self._check_finite("gradient", norm, replica)
        limit = self.training.clip_norm
        if divided is not None:
            divided.prepare(self._gradient, measured, loss)
        elif isinstance(norm, Tensor) and limit > 0:
            self._gradient.mul_((limit / norm).clamp(max=1.0))
        elif 0 < limit < norm:
            self._gradient.mul_(limit / norm)
        held = gather(replica.parameters, replica.frozen)  # momentum and decay would move them
        replica.optimizer.step(replica.learning_rate)
        scatter(replica.parameters, replica.frozen, held)
        self._refresh_cast(replica.parameters)
        self._count(replica, 1, float("nan"))

    def learning_rate(self, replica: Replica) -> float:
        """Return the next inner step's rate with its scaling, and set `outer_gain_max`."""
        training = self.training
        step = replica.steps_completed
        if replica.share_of_run is not None:
            step = int(replica.share_of_run * self.total_steps)
        rate = learning_rate_at(step, training, self.total_steps + self.step_offset)
        # Only a token budget ends sooner with more workers.
        speedup = replica.speedup if training.tokens else None
        scaling = self._scaling(replica.scaling_rule, speedup, replica.inner_share)
        if scaling.is_neutral:
            replica.outer_gain_max = float("inf")
            return rate
        peak = training.learning_rate
        safe = self._safe_rate
        highest = rate if step < training.warmup_steps else peak
        limit = self._noise_limit(noise_of(replica))
        is_adagrad = self._is_adagrad()
        used = scaling.rate(
            rate, highest, peak=peak, safe=safe, noise_limit=limit, is_adagrad=is_adagrad
        )
        factor = used / rate if rate else scaling.factor_max
        replica.outer_gain_max = scaling.outer_gain_max(factor, peak=peak, safe=safe)
        return used

    def _scaling(
        self, rule: ScalingRule, active_sites: float | None, inner_share: float = 1.0
    ) -> Scaling:
        if not rule.is_on:
            return _NO_SCALING
        speedup = self.plan.speedup(active_sites)
        return Scaling(
            speedup=speedup,
            batch_divisor=self._batch_divisor,
            always=rule.always,
            inner_share=inner_share,
        )

    def opening_note(self, rule: ScalingRule) -> str:
        """Return the line about a divided batch and the learning-rate scaling; may be empty."""
        parts = []
        if self.training.global_batch == "keep":
            parts.append(self.plan.describe())
        elif self.training.global_batch == "auto":
            parts.append('train.global_batch = "auto" leaves a recipe\'s batch whole; see "keep"')
        scaling = self._scaling(rule, None)
        if not scaling.is_neutral:
            safe = self._safe_rate
            peak = self.training.learning_rate
            limit = self._noise_limit(GradientNoise())
            is_adagrad = self._is_adagrad()
            parts.append(
                scaling.describe(peak=peak, safe=safe, noise_limit=limit, is_adagrad=is_adagrad)
            )
            if self._could_keep_steps():
                parts.append('train.global_batch = "keep" would keep the steps of one worker alone')
        elif rule.is_on:
            parts.append(
                "no learning-rate scaling, which applies only to workers that share train.tokens, "
                'or with train.global_batch = "keep"'
            )
        return "; ".join(parts)

    def _could_keep_steps(self) -> bool:
        """Return whether a recipe that has not chosen its `global_batch` has a batch to divide."""
        kept = self.training.model_copy(update={"global_batch": "keep"})
        is_divisible = kept.batch_divisor > 1 and self.unit != "batches"
        return is_divisible and self.training.global_batch is None

    def _check_finite(self, what: str, value: Number, replica: Replica) -> None:
        """Raise `NonFiniteError` unless a number is finite, now or when `_deferred_checks` ends."""
        if isinstance(value, Tensor) or value - value != 0.0:  # NaN and infinities
            error = NonFiniteError(
                what,
                worker=replica.worker,
                step=replica.steps_completed,
                learning_rate=self.learning_rate(replica),
            )
            if not isinstance(value, Tensor):
                raise error
            self._unchecked.append((value, error))

    @cached_property
    def _micro_batch_size(self) -> int | None:
        with self.generators.preserved():
            return micro_batch_size(self.task, self.training, self._last_worker)

    @contextmanager
    def _evaluating(self, parameters: Tensor, buffers: Tensor, counters: Tensor) -> Iterator[None]:
        self.attach(parameters, buffers, counters)
        self.model.eval()
        seeded = self.generators.seeded(derive_seed(self.seed, "evaluation"))
        with torch.no_grad(), seeded, self._rounding():
            yield

    def renewed(
        self, parameters: Tensor, buffers: Tensor, counters: Tensor, worker: int | None = None
    ) -> tuple[Tensor, Tensor, Tensor]:
        """Return the vectors with normalisation statistics that fit the weights; none is changed.

        Args:
            worker: whose training data to use; None: those of all.
        """
        statistics = self.norm_statistics
        if not statistics.can_be_renewed:
            return parameters, buffers, counters
        workers = range(self.training.workers) if worker is None else [worker]
        smallest = min(map(self.training.share_of_batch, workers), key=lambda s: s[0] / s[1])
        parts = (
            moved(part, self.device)
            for batch in statistics.batches(self.task, workers)
            for part, _ in cut(shrunk(batch, *smallest), self.training.accumulate)
        )
        # Compiled code would be compiled again for each momentum.
        eager = uncompiled() if self.training.compile else nullcontext()
        with eager, self._evaluating(parameters, buffers, counters):
            statistics.renew(lambda part: self.task.loss(self.model, part), parts)
        fresh = torch.empty_like(buffers)
        self.buffer_layout.store(self.model, fresh, torch.empty_like(counters))
        return parameters, fresh, counters

    def evaluate(
        self, parameters: Tensor, buffers: Tensor, counters: Tensor, worker: int | None = None
    ) -> EvalReport:
        """Loss and metrics of a flat vector [P] on the held-out set, or on a worker's own."""
        batches = self.task.eval_batches
        if worker is not None and self.holds_out_by_site:
            batches = partial(cast("HoldsOutBySite", self.task).eval_batches_of, worker)
        losses: list[float] = []
        metrics: dict[str, list[float]] = {}
        with self._evaluating(parameters, buffers, counters):
            for batch in batches():
                report = self._evaluate_batch(batch)
                losses.append(report.loss)
                for name, value in report.metrics.items():
                    metrics.setdefault(name, []).append(value)
        if not losses:
            raise ConfigError("the task has no evaluation batches")
        means = {name: sum(values) / len(values) for name, values in metrics.items()}
        return EvalReport(sum(losses) / len(losses), means)

    def _evaluate_batch(self, batch: Batch) -> EvalReport:
        """Return the loss and the metrics of one held-out batch, computed in micro-batches."""
        losses: list[tuple[float, float]] = []
        metrics: dict[str, list[tuple[float, float]]] = {}
        scores = self.task.metrics if implements(self.task, Scores) else None
        for given, share in cut_to(batch, self._micro_batch_size):
            part = moved(given, self.device)
            losses.append((float(prediction_loss(self.task, self.model, part)), share))
            scored = scores(self.model, part) if scores else {}
            for name, value in scored.items():
                metrics.setdefault(name, []).append((float(value), share))
        return EvalReport(_mean(losses), {name: _mean(parts) for name, parts in metrics.items()})

    @property
    def predicts(self) -> bool:
        """Return whether the task's models give distributions that can be compared."""
        return implements(self.task, Predicts)

    def predict(
        self,
        parameters: Tensor,
        buffers: Tensor,
        counters: Tensor,
        positions_max: int | None = None,
    ) -> Tensor:
        """Log-probabilities on the fixed probe batch, fp32 [positions, classes]."""
        if not implements(self.task, Predicts):
            raise ConfigError(
                f"{type(self.task).__name__} has no predictions to compare: give it the methods "
                f"`predict(model, batch)` and `probe_batch()`"
            )
        with self._evaluating(parameters, buffers, counters):
            batch = self.task.probe_batch()
            logits = probe_logits(self.task, self.model, batch, self._micro_batch_size, self.device)
            return to_device(log_probabilities(logits, positions_max), self.device)

    def write(
        self, parameters: Tensor, buffers: Tensor, counters: Tensor, num_texts: int
    ) -> list[str]:
        """Return texts that a flat vector's model generates, always from the same seeds."""
        if not implements(self.task, Writes):
            raise ConfigError(f"{type(self.task).__name__} writes no texts")
        with self._evaluating(parameters, buffers, counters):
            writer = self.task.writer(self.model)
            seeds = [derive_seed(self.seed, "samples", index) for index in range(num_texts)]
            return ["".join(stream(writer, "", length=SAMPLE_LENGTH, seed=seed)) for seed in seeds]

    def state_dict(
        self, parameters: Tensor, buffers: Tensor, counters: Tensor
    ) -> dict[str, Tensor]:
        """The model's own state dict for a flat vector, copied to host memory."""
        self.attach(parameters, buffers, counters)
        return {name: host_copy(value) for name, value in exported_tensors(self.model).items()}


def check_points(points: Sequence[Tensor], num_batches: int, size: int) -> None:
    """Raise `ConfigError` where there are no points, one is not [size], or there is no batch."""
    if not points or any(tuple(point.shape) != (size,) for point in points):
        shapes = [list(point.shape) for point in points]
        raise ConfigError(f"gradients: points of shape [{size}] needed; got shapes {shapes}")
    if num_batches < 1:
        raise ConfigError(f"gradients: num_batches must be at least 1, got {num_batches}")


def _mean(parts: Sequence[tuple[float, float]]) -> float:
    """Return the weighted mean of pairs (value, weight)."""
    return sum(value * weight for value, weight in parts) / sum(weight for _, weight in parts)


def _check_loss(loss: object) -> None:
    """Raise `ConfigError` where a task's loss cannot be differentiated."""
    if isinstance(loss, Tensor) and loss.numel() == 1 and loss.requires_grad:
        return
    got = repr(loss)
    if isinstance(loss, Tensor):
        got = f"shape {list(loss.shape)}"
        if not loss.requires_grad:
            got += " without a gradient"
    raise ConfigError(f"the task's loss must be a scalar tensor with a gradient; got {got}")
