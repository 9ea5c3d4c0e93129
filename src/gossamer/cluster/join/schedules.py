"""Finds learning-rate schedules whose length does not fit the run."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from typing import Any

from gossamer.cluster.join.rate_checks import DRIFT_SHARE
from gossamer.cluster.join.run_length import RunLength
from gossamer.cluster.join.scheduler_kinds import count_of
from gossamer.errors import ConfigError

_LENGTHS = ("T_max", "total_steps", "num_training_steps")  # in PyTorch's and in Transformers'


def check_pace(given: object, num_processes: int, num_steps: Callable[[], int]) -> None:
    """Raise `ConfigError` for a schedule of the run's steps that is stepped once for each process.

    There is a warning if its length cannot be seen.

    Args:
        given: the `scheduler=` of `gm.join`.
        num_steps: returns those of the run; all processes of the site call it.
    """
    for wrapper in given if isinstance(given, Sequence) else (given,):
        is_prepared = getattr(wrapper, "step_with_optimizer", False)
        if num_processes == 1 or not is_prepared or getattr(wrapper, "split_batches", True):
            continue
        how = (
            f"Accelerate steps a scheduler that it has prepared {num_processes} times in each "
            f"step, once for each process"
        )
        advice = (
            "Leave it out of `accelerator.prepare`, and step it `if accelerator.sync_gradients`"
        )
        length = _length(getattr(wrapper, "scheduler", None))
        if length is None:
            warnings.warn(
                f"{how}, so a schedule in the run's steps is too fast. {advice}", stacklevel=3
            )
        elif length <= num_steps():
            raise ConfigError(
                f"scheduler: {how}, so this schedule of {length} steps would end after "
                f"{-(-length // num_processes)} of the run's {num_steps()}. {advice}"
            )


def steps_left_in(given: object) -> list[int]:
    """Return the steps up to the end of each of these schedulers that shows its length."""
    each = given if isinstance(given, Sequence) else (given,)
    return [length - (count_of(own) or 0) for own in each if (length := _length(own)) is not None]


def length_warning(steps_left: Sequence[int], run: RunLength) -> str | None:
    """Return a warning if tokens end the run, and a schedule was made for many more steps."""
    longest = max(steps_left, default=0)
    if run.tokens is None or longest <= (1 + DRIFT_SHARE) * run.num_steps:
        return None
    return (
        f"the learning-rate schedule has {longest} steps, and train.tokens ends this run at its "
        f"step {run.num_steps}, however many steps the worker does; make it for `run.num_steps`"
    )


def _length(scheduler: Any) -> int | None:
    """Return the number of steps that a schedule was made for; None if it does not show them."""
    known = dict(getattr(scheduler, "__dict__", {}))
    for function in known.get("lr_lambdas", ()):
        known |= getattr(function, "keywords", {})
    return next((known[name] for name in _LENGTHS if isinstance(known.get(name), int)), None)
