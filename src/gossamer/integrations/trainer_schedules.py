"""Lets a Trainer by epochs make the learning-rate schedule that it has alone.

The run then moves that schedule by its count of examples, as it does for `Run.prepare`.
"""

import math
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, Self

from gossamer.integrations.hooks import wrapped
from gossamer.program.schedule.schedules import evaluate_within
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


def setup_optimizers(part: TrainerRun, setup: Callable[[Any], None], trainer: Any) -> None:
    """Stand for `setup_optimizers` of Lightning's strategy, which calls `configure_optimizers`."""
    loop = trainer.fit_loop
    # A module that has asked for the Trainer's steps already, in its `setup`, has got the run's.
    if part.data.is_ordered or trainer.max_steps >= 0 or part.schedule.is_fixed():
        setup(trainer)
        return
    with ExitStack() as lengths:

        def setup_data(call: Callable[[], None]) -> None:
            call()
            lengths.enter_context(_lengths_alone(part, loop))

        with wrapped(loop, "setup_data", setup_data):
            setup(trainer)
    if schedulers := [config.scheduler for config in trainer.lr_scheduler_configs]:

        def _start(start: Callable[..., None], *length: Any, **named: Any) -> None:
            if part.schedule.batches_alone():
                part.schedule.count_alone(schedulers)
                evaluate_within(schedulers, partial(_lengths_alone, part, loop))
            start(*length, **named)

        part.hooks.enter_context(wrapped(part, "start", _start))
    elif part.data.is_ordered:  # it sets its rates by `global_step`, and so needs the run's steps
        setup(trainer)


@contextmanager
def _lengths_alone(part: TrainerRun, loop: Any) -> Iterator[None]:
    """Give Lightning's counts of batches, and so `estimated_stepping_batches`, as alone."""
    with ExitStack() as changes:
        if batches := part.schedule.batches_alone():
            changes.enter_context(part.schedule.length_alone())
            changes.callback(setattr, loop, "max_batches", loop.max_batches)
            loop.max_batches = batches
            accumulation = part.data.division.accumulation
            if accumulation is not None:
                trainer = loop.trainer
                before = trainer.accumulate_grad_batches
                changes.callback(setattr, trainer, "accumulate_grad_batches", before)
                trainer.accumulate_grad_batches = accumulation.program
        yield
