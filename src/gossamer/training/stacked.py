"""The arithmetic of `batched`: one model, and AdamW or SGD, over replicas' stacked vectors."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils import _pytree as pytree

from gossamer.errors import ConfigError
from gossamer.training.devices import require_compiler
from gossamer.training.engine import Engine
from gossamer.training.layout import ParameterLayout
from gossamer.training.settings import Training
from gossamer.training.task import Batch

_Named = dict[str, Tensor]
_Rebuild = Callable[[list[Tensor]], Batch]
# The settings that batched training supports. A new one is refused until it is listed here.
_SUPPORTED = {
    "workers",
    "rounds",
    "batch_size",
    "sequence_length",
    "optimizer",
    "learning_rate",
    "beta1",
    "beta2",
    "epsilon",
    "momentum",
    "weight_decay",
    "clip_norm",
    "schedule",
    "warmup_steps",
    "schedule_steps",
    "final_learning_rate",
    "device",
    "compile",
}


@dataclass(frozen=True, slots=True, eq=False)
class Rows:
    """The vectors of N replicas: parameters [N, P], buffers [N, B], counters [N, I]."""

    parameters: Tensor
    buffers: Tensor
    counters: Tensor

    def __getitem__(self, chosen: slice) -> Rows:
        return Rows(self.parameters[chosen], self.buffers[chosen], self.counters[chosen])


class StackedModel(nn.Module):
    """An engine's model and loss, for several replicas at once.

    Args:
        is_compiled: whether to use `torch.compile`, at the first pass.
    """

    def __init__(self, engine: Engine, *, is_compiled: bool) -> None:
        super().__init__()
        self.model = engine.model
        self._task = engine.task
        self._layout = engine.layout
        self._buffer_layout = engine.buffer_layout
        self._compiled_rows = engine.training.workers if is_compiled else 0
        self._pass = self._losses
        if is_compiled:
            require_compiler(engine.device)
            self._pass = torch.compile(self._losses, dynamic=False)

    def forward(self, batch: Batch) -> Tensor:
        """Return one replica's loss; `functional_call` has put its tensors into the model."""
        return self._task.loss(self.model, batch).reshape(())

    def evaluate(self, rows: Rows, batches: Sequence[Batch]) -> tuple[Tensor, Tensor]:
        """Losses [N] and gradients [N, P] of N replicas; their buffers and counters are updated."""
        size = self._compiled_rows
        if not size or len(batches) == size:
            return self._evaluate(rows, batches)
        # Code is compiled for one number of rows, so the last ones are filled up with copies.
        losses, gradients = [], []
        for start in range(0, len(batches), size):
            count = min(size, len(batches) - start)
            chosen = [start + index % count for index in range(size)]
            filled = Rows(rows.parameters[chosen], rows.buffers[chosen], rows.counters[chosen])
            loss, gradient = self._evaluate(filled, [batches[index] for index in chosen])
            rows.buffers[start : start + count] = filled.buffers[:count]
            rows.counters[start : start + count] = filled.counters[:count]
            losses.append(loss[:count])
            gradients.append(gradient[:count])
        return torch.cat(losses), torch.cat(gradients)

    def _evaluate(self, rows: Rows, batches: Sequence[Batch]) -> tuple[Tensor, Tensor]:
        parameters = rows.parameters.detach().requires_grad_()
        buffers = self._buffer_layout.stacked(rows.buffers, rows.counters)
        leaves, rebuild = _stacked(batches)
        try:
            with sdpa_kernel(SDPBackend.MATH):  # fused attention would run replica by replica
                losses, buffers = self._pass(parameters, buffers, leaves, rebuild)
            (gradients,) = torch.autograd.grad(losses.sum(), parameters, materialize_grads=True)
        except RuntimeError as error:
            raise cannot_batch(str(error).splitlines()[0]) from error
        self._buffer_layout.store_stacked(buffers, rows.buffers, rows.counters)
        return losses.detach(), gradients

    def _losses(
        self, parameters: Tensor, buffers: _Named, leaves: list[Tensor], rebuild: _Rebuild
    ) -> tuple[Tensor, _Named]:
        """Return the loss of each replica, and the buffers as the model leaves them."""
        slots = self._layout.slots
        pieces = parameters.split_with_sizes([slot.end - slot.offset for slot in slots], dim=1)
        weights = {
            f"model.{slot.name}": piece.view(len(piece), *slot.shape).to(slot.dtype)
            for slot, piece in zip(slots, pieces, strict=True)
        }

        def one(weights: _Named, buffers: _Named, leaves: list[Tensor]) -> tuple[Tensor, _Named]:
            state = {**weights, **{f"model.{name}": value for name, value in buffers.items()}}
            loss = torch.func.functional_call(self, state, (rebuild(leaves),))
            return loss, {name: state[f"model.{name}"] for name in buffers}

        losses, after = torch.func.vmap(one)(weights, buffers, leaves)
        return losses, after


def _stacked(batches: Sequence[Batch]) -> tuple[list[Tensor], _Rebuild]:
    """Return the batches' stacked tensors, and a function that rebuilds one batch.

    Raises `ConfigError` where batches differ in more than the values of their tensors.
    """
    flat = [pytree.tree_flatten(batch) for batch in batches]
    first, shape = flat[0]
    columns: list[Any] = list(zip(*(leaves for leaves, _ in flat), strict=True))
    is_tensor = [isinstance(leaf, Tensor) for leaf in first]
    for column, stacks in zip(columns, is_tensor, strict=True):
        if not stacks and not all(_is_same(leaf, column[0]) for leaf in column):
            raise cannot_batch(
                f"batches differ in a {type(column[0]).__name__}, not in tensors only"
            )
    try:
        tensors = [torch.stack(c) for c, stacks in zip(columns, is_tensor, strict=True) if stacks]
    except RuntimeError as error:
        raise cannot_batch(f"batches of workers differ in shape ({error})") from error

    def rebuild(tensors: list[Tensor]) -> Batch:
        given = iter(tensors)
        pairs = zip(first, is_tensor, strict=True)
        return pytree.tree_unflatten([next(given) if t else leaf for leaf, t in pairs], shape)

    return tensors, rebuild


def _is_same(first: object, second: object) -> bool:
    """Return whether two parts of batches that are no tensors are known to be equal."""
    return first is second or (isinstance(first, int | float | str) and first == second)


def cannot_batch(why: str) -> ConfigError:
    """Return the error for a task whose replicas cannot share a pass."""
    return ConfigError(
        f"run.batched: this task's replicas cannot be computed together: {why}; leave run.batched "
        f"out"
    )


def refuse_unbatched(training: Training) -> None:
    """Raise `ConfigError` for settings that only unbatched training supports."""
    if training.optimizer not in ("adamw", "sgd"):
        raise ConfigError(
            f"run.batched: replicas are computed together with the optimizers adamw and sgd; "
            f"train.optimizer is {training.optimizer!r}: use one of them, or leave run.batched out"
        )
    for name, field in type(training).model_fields.items():
        value = getattr(training, name)
        if name not in _SUPPORTED and value != field.default:
            raise ConfigError(
                f"run.batched: train.{name} = {value!r} is not possible where replicas are "
                f"computed together; leave one of them out"
            )


class StackedMoments:
    """The inner optimizers of M replicas.

    Args:
        parameters: [M, P], updated in place.
        states: the optimizer state of each replica, as `InnerOptimizer.state_tensors` gives them;
            copied.
    """

    def __init__(
        self,
        training: Training,
        layout: ParameterLayout,
        parameters: Tensor,
        states: Sequence[Mapping[str, Tensor]],
    ) -> None:
        self._training = training
        self._num_decayed = layout.num_decayed
        self._parameters = parameters
        bounds = [(0, layout.num_decayed), (layout.num_decayed, layout.numel)]
        self._slices = [slice(start, stop) for start, stop in bounds if start < stop]
        names = ["exp_avg", "exp_avg_sq"]
        if training.optimizer == "sgd":
            names = ["momentum_buffer"] if training.momentum else []
        self._moments = {name: torch.zeros_like(parameters) for name in names}
        self._steps = [0] * len(states)
        for row, state in enumerate(states):
            for name, value in state.items():
                index, _, key = name.partition(".")
                if key == "step":
                    self._steps[row] = int(value)
                else:
                    self._moments[key][row, self._slices[int(index)]] = value

    def step(self, gradients: Tensor, rates: Sequence[float]) -> None:
        """Do one update of the first N replicas, as torch's own optimizers do it.

        Args:
            gradients: [N, P], overwritten.
            rates: learning rate of each.
        """
        count = len(rates)
        parameters = self._parameters[:count]
        for row in range(count):
            self._steps[row] += 1
        moments = [moment[:count] for moment in self._moments.values()]
        if self._training.optimizer == "sgd":
            self._sgd(parameters, gradients, moments, _column(rates, parameters))
        else:
            self._adamw(parameters, gradients, moments, rates)

    def _sgd(
        self, parameters: Tensor, gradients: Tensor, moments: Sequence[Tensor], rate: Tensor
    ) -> None:
        decayed = slice(0, self._num_decayed)
        decay = self._training.weight_decay
        gradients[:, decayed].add_(parameters[:, decayed], alpha=decay)
        if moments:
            gradients = moments[0].mul_(self._training.momentum).add_(gradients)
        parameters.sub_(gradients * rate)

    def _adamw(
        self,
        parameters: Tensor,
        gradients: Tensor,
        moments: Sequence[Tensor],
        rates: Sequence[float],
    ) -> None:
        training, steps = self._training, self._steps
        first, second = moments
        kept = _column([1 - rate * training.weight_decay for rate in rates], parameters)
        parameters[:, : self._num_decayed].mul_(kept)
        first.lerp_(gradients, 1 - training.beta1)
        second.mul_(training.beta2).addcmul_(gradients, gradients, value=1 - training.beta2)
        pairs = list(zip(rates, steps, strict=False))
        size = _column([-rate / (1 - training.beta1**step) for rate, step in pairs], parameters)
        scale = _column([math.sqrt(1 - training.beta2**step) for _, step in pairs], parameters)
        denominator = second.sqrt().div_(scale).add_(training.epsilon)
        parameters.addcdiv_(first * size, denominator)

    def state(self, row: int) -> dict[str, Tensor]:
        """Return a replica's state, as `InnerOptimizer.load_state_tensors` takes it; views."""
        state: dict[str, Tensor] = {}
        for index, piece in enumerate(self._slices):
            if self._training.optimizer == "adamw":
                state[f"{index}.step"] = torch.tensor(
                    float(self._steps[row]), device=self._parameters.device
                )
            state |= {f"{index}.{key}": m[row, piece] for key, m in self._moments.items()}
        return state


def _column(values: Sequence[float], like: Tensor) -> Tensor:
    """Return a column [N, 1] with one value for each row."""
    return torch.tensor(values, dtype=like.dtype, device=like.device)[:, None]
