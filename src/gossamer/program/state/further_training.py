"""Notices that a program trains its weights further after its loop, at its own site alone.

Gradients alone are no sign, as saliency maps and adversarial tests compute them too.
"""

import functools
from collections.abc import Iterable

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from gossamer.program.state.parameters import sampled

_STATES_OF_TRAINING = 3  # two may be the last weights and the best, each tested with gradients

_open: list[TrainingWatch] = []


class _GradientHook:
    """Counts the different values at which one parameter has got a gradient."""

    def __init__(self, parameter: Tensor) -> None:
        self.num_states = 0
        self._parameter = parameter
        self._num_gradients = 0
        self._sample: Tensor | None = None
        self.handle = parameter.register_hook(self._count)  # type: ignore[no-untyped-call]

    def _count(self, gradient: Tensor) -> None:
        self._num_gradients += 1
        is_due = self._num_gradients.bit_count() == 1  # ever more rarely: it waits for the device
        if is_due:
            sample = sampled(self._parameter.detach()).to("cpu", copy=True)
            if self._sample is None or not sample.equal(self._sample):
                self.num_states += 1
            self._sample = sample


class TrainingWatch:
    """Watches parameters for an optimizer's step, and for changes from gradient to gradient.

    The latter reveals steps by hand, and those of an optimizer with master weights.
    """

    def __init__(self, parameters: Iterable[Tensor]) -> None:
        self._parameters = set(parameters)
        self._hooks = [_GradientHook(p) for p in self._parameters if p.requires_grad]
        self._has_stepped = False
        _watch_optimizers()
        _open.append(self)

    @property
    def has_trained(self) -> bool:
        """True if any of the parameters was trained since this watch began."""
        has_moved = any(hook.num_states >= _STATES_OF_TRAINING for hook in self._hooks)
        return self._has_stepped or has_moved

    def note_step(self, optimizer: Optimizer) -> None:
        """Record a step of any optimizer in the process."""
        for group in optimizer.param_groups:
            if not self._parameters.isdisjoint(group["params"]):
                self._has_stepped = True

    def close(self) -> None:
        """Remove the hooks from the parameters."""
        _open.remove(self)
        for hook in self._hooks:
            hook.handle.remove()


@functools.cache
def _watch_optimizers() -> None:
    # Never removed: the garbage collector may close a watch while PyTorch iterates over its hooks.
    register_optimizer_step_post_hook(_after_step)


def _after_step(optimizer: Optimizer, *_: object) -> None:
    if not torch.compiler.is_compiling():
        for watch in list(_open):
            watch.note_step(optimizer)
