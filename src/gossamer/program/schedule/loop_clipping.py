"""Lets a program's `clip_grad_norm_` clip by the whole batch's norm, when sites divide the batch.

`gossamer.training.scaling.whole_batch` has the rule. PyTorch has no hook for clipping, so while
such a run is under way, the function that scales gradients by a given norm is replaced.
`clip_grad_norm_` looks it up in each call, however the program has imported that. Other models are
clipped as ever.
"""

import math
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.cuda import is_current_stream_capturing
from torch.nn.utils import clip_grad
from torch.optim import Optimizer

from gossamer.core.private import set_private
from gossamer.training.scaling.whole_batch import RecentParts, sketch_of, whole_norm
from gossamer.training.tensor_kinds import gathered, local_part, summed_over

_STORED_MAX = 16  # calls in a step; one for each tensor would add megabytes to a state's header

_clip_by_norm = torch.nn.utils.clip_grads_with_norm_
_lock = threading.Lock()  # the sites of a process may be threads
_open: list[LoopClipping] = []


class LoopClipping:
    """Clips some parameters' gradients as parts of a whole batch's, until `close` is called.

    Args:
        optimizers: those that train the parameters; without any, one is taken to train all.
    """

    def __init__(
        self,
        parameters: Iterable[Tensor],
        batch_divisor: float,
        optimizers: Iterable[Optimizer] = (),
    ) -> None:
        self.parameters = {parameter: index for index, parameter in enumerate(parameters)}
        self._by_optimizer = list(map(_parameters_of, optimizers)) or [set(self.parameters)]
        # By the first parameter of a call, as a program may clip each network or layer by itself.
        self._recent: dict[int, RecentParts] = defaultdict(lambda: RecentParts(batch_divisor))
        with _lock:
            _install(_clip_by_whole_norm)
            _open.append(self)

    def state(self) -> dict[str, Any]:
        """Return the recent gradients' figures as JSON; this waits for their device."""
        stored = sorted(self._recent)[:_STORED_MAX]
        return {str(first): self._recent[first].state() for first in stored}

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore a result of `state`."""
        self._recent.clear()
        for first, rows in state.items():
            self._recent[int(first)].load(rows)

    def close(self) -> None:
        """Leave the clipping to PyTorch again."""
        with _lock:
            if self in _open:
                _open.remove(self)
            if not _open:
                _install(_clip_by_norm)

    @torch.no_grad()
    def norm_of_batch(self, parameters: Sequence[Tensor], norm: Tensor) -> Tensor:
        """Return the whole batch's norm, from this site's; equal on ranks that share gradients."""
        parameters = self._with_idle(parameters)
        plain_norm = gathered(norm)
        sketch = sketch_of(list(map(_local_gradient, parameters)), plain_norm.device)
        meshes = [sharded.device_mesh for sharded in parameters if hasattr(sharded, "device_mesh")]
        if meshes:
            widest = max(meshes, key=lambda mesh: mesh.size())
            # Shards have other values at the same positions, which the shift keeps apart.
            sketch = summed_over(widest, sketch.roll(widest.get_rank()))
        first = next(self.parameters[own] for own in parameters if own in self.parameters)
        recent = self._recent[first]
        return whole_norm(recent, plain_norm.reshape(()), sketch).to(norm.dtype)

    def _with_idle(self, parameters: Sequence[Tensor]) -> list[Tensor]:
        """Return a call's parameters in the model's order, with those that it lacks as idle.

        Accelerate passes only parameters that have a gradient, but sketches are comparable only
        for the same ones. So a call with all of an optimizer's gradients has all its parameters.
        """
        found = dict.fromkeys(parameters)
        for trained in self._by_optimizer:
            if trained.isdisjoint(parameters):
                continue
            if all(own in found or own.grad is None for own in trained):
                known = trained.intersection(self.parameters)
                found.update(dict.fromkeys(own for own in known if own.requires_grad))
        return sorted(found, key=lambda own: self.parameters.get(own, math.inf))


def _parameters_of(optimizer: Optimizer) -> set[Tensor]:
    groups = getattr(optimizer, "param_groups", ())  # a wrapper may have none
    return {parameter for group in groups for parameter in group["params"]}


def _local_gradient(parameter: Tensor) -> Tensor:
    """Return this rank's gradient; zeros for a missing one, so that the others keep their place."""
    if parameter.grad is None or parameter.grad.is_sparse:
        local = local_part(parameter)
        return local.new_zeros(()).expand(local.numel())
    return local_part(parameter.grad)


def _install(clip: Callable[..., Any]) -> None:
    set_private(clip_grad, "_clip_grads_with_norm_", clip)
    torch.nn.utils.clip_grads_with_norm_ = clip


def _clip_by_whole_norm(
    parameters: Tensor | Iterable[Tensor],
    max_norm: float,
    total_norm: Tensor,
    foreach: bool | None = None,
) -> None:
    """Stand for `torch.nn.utils.clip_grads_with_norm_`."""
    given = [parameters] if isinstance(parameters, Tensor) else list(parameters)
    # Programs give an infinite limit in order to log the norm.
    if not _is_recorded(total_norm) and math.isfinite(max_norm):
        trained = [parameter for parameter in given if parameter.requires_grad]
        has_gradient = any(parameter.grad is not None for parameter in trained)
        for clipping in tuple(_open):
            if has_gradient and not clipping.parameters.keys().isdisjoint(trained):
                total_norm = clipping.norm_of_batch(trained, total_norm)
    _clip_by_norm(given, max_norm, total_norm, foreach)


def _is_recorded(norm: Tensor) -> bool:
    """Return whether a compiler or a CUDA graph records this call, to repeat it without Python."""
    return torch.compiler.is_compiling() or (norm.is_cuda and is_current_stream_capturing())
