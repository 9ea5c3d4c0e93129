"""Lets a Hugging Face Trainer by epochs make the learning-rate schedule that it has alone.

The run then moves that schedule by its count of examples, as it does for `Run.prepare`. Under
DeepSpeed the engine makes the schedule, so the functions that set it up are hooked too.
"""

import math
import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any, Self

from gossamer.integrations.hooks import wrapped
from gossamer.program.trainer_run import TrainerRun


class AnyEpochs(int):
    """A number of passes that no Trainer reaches, which its log shows as the planned epochs."""

    planned: int

    def __new__(cls, planned: int) -> Self:
        made = super().__new__(cls, sys.maxsize)
        made.planned = planned
        return made

    def __format__(self, form: str) -> str:
        return format(self.planned, form)


def steps_alone(part: TrainerRun, args: Any) -> int | None:
    """Return the steps of a Hugging Face Trainer alone; None if its schedule counts the run's."""
    schedule = part.schedule
    if args.max_steps > 0 or schedule.is_fixed():
        return None
    count = schedule.steps_alone()
    if not count:
        return None
    return math.ceil(float(args.num_train_epochs * count))


def scheduler_hook(part: TrainerRun, trainer: Any) -> Callable[..., Any]:
    """Return the hook for `create_scheduler` of a Hugging Face Trainer."""

    def _create(
        create: Callable[..., Any], num_training_steps: int, *more: Any, **named: Any
    ) -> Any:
        steps = steps_alone(part, trainer.args)
        if not steps:
            return create(num_training_steps, *more, **named)
        made = create(steps, *more, **named)
        part.schedule.count_alone(trainer.lr_scheduler)
        return made

    return _create


def hook_engine(part: TrainerRun, trainer: Any) -> None:
    """Give the engine the schedule that it has alone, and no checkpoint from within the run."""

    def _initialize(call: Callable[..., Any], _: Any, num_training_steps: int, **named: Any) -> Any:
        steps = steps_alone(part, trainer.args)
        if steps:
            part.hooks.enter_context(wrapped(part, "start", _start))
        return call(trainer, steps or num_training_steps, **named)

    def _start(start: Callable[..., None], *length: Any, **named: Any) -> None:
        part.schedule.count_alone(trainer.lr_scheduler)  # which the engine has made by now
        start(*length, **named)

    def _create_scheduler(create: Callable[..., Any], *given: Any, **named: Any) -> Any:
        # For the engine's optimizer, a copy of the Trainer without the placeholder is asked. That
        # copy's hooks lead to the original.
        is_placeholder = hasattr(trainer.lr_scheduler, "lr_scheduler_callable")
        if is_placeholder and hasattr(named.get("optimizer"), "param_groups"):
            trainer.lr_scheduler = None
        return create(*given, **named)

    def _load(load: Callable[..., None], *given: Any, **named: Any) -> None:
        if part.first_step or part.has_started:  # any other may be of a site with other ranks
            load(*given, **named)

    module = import_module("transformers.trainer")
    part.hooks.enter_context(wrapped(module, "deepspeed_init", _initialize))
    part.hooks.enter_context(wrapped(module, "deepspeed_load_checkpoint", _load))
    part.hooks.enter_context(wrapped(trainer, "create_scheduler", _create_scheduler))
