"""Finds learning-rate schedules that do not follow the run.

A schedule that counts only the site's steps drifts from the run's, which would go unnoticed.
"""

from collections.abc import Callable, Sequence

import numpy as np
import torch
from torch.utils.hooks import RemovableHandle

from gossamer.errors import ConfigError
from gossamer.program.schedule.run_length import RunLength
from gossamer.program.schedule.schedule_pacing import PacedSchedule
from gossamer.program.state.optimizer import UserOptimizer
from gossamer.training.optimizers.state import layers_of
from gossamer.training.optimizers.weight_points import is_pytorchs

DRIFT_SHARE = 0.1  # of the run; a schedule that is further off gets a warning
_STEPS_WATCHED = 64  # by which even an inverse square root has become smooth
_STEPS_COMPARED = 9
_ORDER = 6  # of the differences that vanish for a smooth function of the count
_ROUGHNESS = 1e-5  # of a step's change; the times of steps vary far more
_STEP_RATIO_REFUSED = 1.25  # a ratio nearer to 1 may come from rounding the accumulation


def call_before_steps(optimizer: UserOptimizer, call: Callable[[], None]) -> list[RemovableHandle]:
    """Register `call` as a step pre-hook of the first optimizer, and return the hooks' handles.

    It is not called within a compiled step.
    """

    def hook(*_: object) -> None:
        if not torch.compiler.is_compiling():  # each new count would compile the step again
            call()

    layers = layers_of(optimizer.stepping()[0])
    hooked = (layer for layer in layers if "_optimizer_step_pre_hooks" in vars(layer))
    return [layer.register_step_pre_hook(hook) for layer in hooked]


def _has_scheduler(optimizer: torch.optim.Optimizer) -> bool:
    # `initial_lr` is no sign of one: loops that compute their rates set it too.
    return hasattr(optimizer.step, "_wrapped_by_lr_sched")


def _follows_count(rates: Sequence[float]) -> bool:
    """Return whether the rates of successive steps are a smooth function of their number."""
    return bool(abs(np.diff(rates, _ORDER)).max() < _ROUGHNESS * abs(np.diff(rates)).max())


class OwnCounterCheck:
    """Refuses a loop that computes its learning rate from a count of steps, as if it took all.

    It is for a program that has neither given the run a scheduler, nor asked for its length. A rate
    that follows the clock or the loss does not lag, and changes irregularly from step to step.

    Args:
        step_ratio: the steps of the program alone, divided by those of a site.
    """

    def __init__(self, optimizer: UserOptimizer, step_ratio: float) -> None:
        self._optimizer = optimizer
        self._step_ratio = step_ratio
        self._rates: list[float] = []
        # Other optimizers may adapt their `lr` themselves.
        is_constant = is_pytorchs(layers_of(optimizer.optimizers[0])[0])
        self._applies = is_constant and step_ratio >= _STEP_RATIO_REFUSED

    def check(self) -> None:
        """Look at the rate after a step. Raises `ConfigError` in the loop's first steps."""
        if not self._applies:
            return
        rates = self._rates
        rates.append(float(self._optimizer.learning_rate))
        self._applies = len(set(rates)) == len(rates) < _STEPS_WATCHED
        if len(rates) >= _STEPS_COMPARED and _follows_count(rates[-_STEPS_COMPARED:]):
            raise ConfigError(
                f"this loop sets its learning rate by its own count of steps, and a site takes "
                f"only {1 / self._step_ratio:.0%} of them, so the schedule would lag. Compute it "
                f"from `step = run.progress * total`, where `total` is the steps of the program "
                f"alone"
            )


class DriftCheck:
    """Detects a learning-rate schedule that follows the site's step count, not the run's.

    Attributes:
        is_over: the check has ended: it has warned, or the loop reads `Run.progress` to set its
            learning rate.
    """

    def __init__(self, optimizer: UserOptimizer | None, schedule: PacedSchedule | None) -> None:
        self._optimizer = optimizer
        self._schedule = schedule
        self._first: tuple[int, int, float] | None = None  # run step, site steps, learning rate
        self.is_over = False

    def begin_again(self) -> None:
        """Restart the drift measurement, after a schedule was loaded from a checkpoint or peer."""
        self._first = None

    def warning(self, length: RunLength, position: int, own_steps: int) -> str | None:
        """Return a warning, once, if the learning-rate schedule has drifted far from the run.

        Args:
            position: the run's global step, in the steps that the schedule counts.
            own_steps: the steps that this process has done.
        """
        if self.is_over or self._optimizer is None:
            return None
        rate = self._optimizer.learning_rate  # read only where it decides, as a GPU's needs a wait
        began, earlier, first_rate = self._first = self._first or (position, own_steps, float(rate))
        own_steps -= earlier
        is_near = abs(position - began - own_steps) <= DRIFT_SHARE * length.num_steps
        if is_near or own_steps < 3:  # fewer do not show how the loop steps its schedulers
            return None
        if self._schedule is not None:
            culprit = " and ".join(self._schedule.unmoved())
        else:  # without tokens, a rate that the loop computes may go by `steps_completed`
            has_scheduler = any(map(_has_scheduler, layers_of(self._optimizer.optimizers[0])))
            is_off = (has_scheduler or length.tokens is not None) and float(rate) != first_rate
            culprit = "its learning-rate schedule" if is_off else ""
        if not culprit:
            return None
        self.is_over = True
        return (
            f"the run has gone from step {began} to {position} of {length.num_steps} while this "
            f"worker did {own_steps} steps, and {culprit} does not follow: pass a scheduler of "
            f"PyTorch to `run.prepare` and step it with each step, or compute the rate from "
            f"`run.progress`"
        )
