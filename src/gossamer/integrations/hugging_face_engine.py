"""Hooks for the functions by which a Hugging Face Trainer sets up its DeepSpeed engine."""

from collections.abc import Callable
from importlib import import_module
from typing import Any

from gossamer.integrations.hooks import wrapped
from gossamer.integrations.trainer_schedules import steps_alone
from gossamer.program.trainer_run import TrainerRun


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
