"""Measures the gradient noise of a program's SGD; see `gossamer.training.gradient_noise`."""

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils import get_total_norm

from gossamer.program.ranks.site import Site
from gossamer.training.dtensors import local_part
from gossamer.training.gradient_noise import MEASURED_EVERY, GradientNoise, is_of_sgd


class LoopNoise:
    """Pairs the gradients that optimizers get with the loss that `run.step` gets afterwards.

    Args:
        num_values: of the site's trained parameters, which its ranks may copy or shard.

    Attributes:
        noise: the same on all ranks.
    """

    noise = GradientNoise()

    def __init__(self, optimizers: Sequence[Any], site: Site, num_values: int) -> None:
        self._optimizers = optimizers
        self._site = site
        self._num_values = num_values
        self._num_steps = 0
        self._norms: dict[int, Tensor] = {}  # by the optimizer's id, until they are read

    @property
    def _is_due(self) -> bool:
        return self._num_steps % MEASURED_EVERY == 0

    @torch.no_grad()
    def see_gradients(self, optimizer: Any) -> None:
        """Note the norm of the gradients with which an optimizer is about to step."""
        if not self._is_due or _knows_norm(optimizer):
            return
        gradients = [
            _values_of(parameter.grad)
            for group in filter(is_of_sgd, optimizer.param_groups)
            for parameter in group["params"]
            if parameter.grad is not None
        ]
        norm = get_total_norm(gradients)
        scale = getattr(optimizer, "grad_scale", None)  # a fused step undoes a `GradScaler`'s
        self._norms[id(optimizer)] = norm if scale is None else norm / scale

    def stepped(self, loss: Tensor | float | None) -> None:
        """Count a step of the run, and measure it if that is due; called on all ranks."""
        is_due = self._is_due
        self._num_steps += 1
        if not is_due:
            return
        groups = [group for optimizer in self._optimizers for group in optimizer.param_groups]
        if not any(map(is_of_sgd, groups)):
            return
        squared_norm = sum(float(norm) ** 2 for norm in self._norms.values())
        self._norms.clear()
        parameters = (parameter for group in groups for parameter in group["params"])
        num_held = sum(local_part(held).numel() for held in parameters if held.requires_grad)
        if isinstance(loss, Tensor):
            loss = float(loss.detach())
        of_rank = [math.nan if loss is None else loss, squared_norm, num_held]
        loss_sum, square_sum, held_sum = self._site.sum(of_rank)
        num_copies = max(1.0, held_sum / self._num_values)
        of_site = square_sum / num_copies
        for optimizer in filter(_knows_norm, self._optimizers):
            of_site += optimizer.site_gradient_norm() ** 2
        if of_site:  # otherwise the step was skipped, or its gradients are hidden
            self.noise = self.noise.after(loss_sum / self._site.size, of_site)


def _knows_norm(optimizer: object) -> bool:
    """Return whether an optimizer shows no gradients, but their norm, as DeepSpeed's does."""
    return hasattr(optimizer, "site_gradient_norm")


def _values_of(gradient: Tensor) -> Tensor:
    return gradient.coalesce().values() if gradient.is_sparse else local_part(gradient)
