"""One model over the stacked vectors of several replicas: their losses and gradients in a pass."""

from __future__ import annotations  # `torch.compile` cannot trace those of an inner function

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils import _pytree as pytree

from gossamer.errors import ConfigError
from gossamer.training.devices import require_compiler
from gossamer.training.engine import Engine
from gossamer.training.task import Batch

_Named = dict[str, Tensor]
_Rebuild = Callable[[list[Tensor]], Batch]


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
