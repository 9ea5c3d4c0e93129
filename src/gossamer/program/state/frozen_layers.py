"""Tells the default method which parameters a loop has frozen since the run began.

A GAN has one network frozen at each `run.step`, although it trains both. So a parameter counts only
if it is frozen whenever an optimizer steps, too.
"""

from threading import get_ident

import torch
from torch import Tensor

from gossamer.program.state.observer import WeightObserver
from gossamer.program.state.parameters import UserParameters
from gossamer.training.replica import Replica
from gossamer.training.step_hooks import BEFORE_STEP, Remove


class FrozenLayers(WeightObserver):
    """Keeps `Replica.frozen` at the parameters that no step of the current turn has trained.

    Attributes:
        is_needed: the turn's steps must be observed.
    """

    is_needed = False

    def __init__(self, values: UserParameters, replica: Replica) -> None:
        self._values = values
        self._replica = replica
        self._untrained: dict[int, Tensor] = {}  # by slot
        self._told: list[int] = []
        self._thread = get_ident()
        self._remove_hook: Remove | None = None

    def begin_turn(self) -> None:
        """Note the parameters that are frozen now."""
        frozen = self._values.frozen()
        tensors = self._values.tensors() if frozen else {}
        self._untrained = {slot: tensors[slot] for slot in frozen}
        self._thread = get_ident()
        self.is_needed = bool(frozen or self._told)
        if frozen and self._remove_hook is None:
            self._remove_hook = BEFORE_STEP.add(self._before_optimizer_step)

    def after_step(self, run_step: int, steps_left: float) -> None:
        self._drop_trained()
        if list(self._untrained) != self._told:
            self._told = list(self._untrained)
            self._replica.frozen = self._values.slices_of(self._told)

    def close(self) -> None:
        """Remove the hook."""
        if self._remove_hook is not None:
            self._remove_hook()

    def _before_optimizer_step(self, *_: object) -> None:
        if not torch.compiler.is_compiling() and get_ident() == self._thread:
            self._drop_trained()

    def _drop_trained(self) -> None:
        for slot in [slot for slot, tensor in self._untrained.items() if tensor.requires_grad]:
            del self._untrained[slot]
