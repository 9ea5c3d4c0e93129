"""Lets a Trainer by epochs make the learning-rate schedule that it has alone.

The run then moves that schedule by its count of examples, as it does for `Run.prepare`.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, Self

from gossamer.cluster.join.schedules import evaluate_within
from gossamer.integrations.hooks import wrapped
from gossamer.integrations.trainer_run import TrainerRun


class AnyEpochs(int):
    """A number of passes that no Trainer reaches, which its log shows as the planned epochs."""

    planned: int

    def __new__(cls, planned: int) -> Self:
        made = super().__new__(cls, sys.maxsize)
        made.planned = planned
        return made

    def __format__(self, form: str) -> str:
        return format(self.planned, form)


def _may_count_alone(part: TrainerRun) -> bool:
    """Return whether neither a setting nor earlier training has fixed the schedule's steps."""
    is_fixed = part.first_step or part.given_steps or part.run.tokens
    return not (is_fixed or part.run._keeps_former_schedule())


def _batches_alone(part: TrainerRun) -> int | None:
    """Return the batches of an epoch alone; None unless the sites divide one dataset."""
    loader = part.run._loader
    if loader is None or not part.epoch_steps or not loader._is_shared:
        return None
    batches, rest = divmod(loader.batching().examples, loader.site_batch)
    batches = part.run._schedules.batches = batches + (rest > 0 and not loader._drops_last)
    return batches


def scheduler_hook(part: TrainerRun, trainer: Any) -> Callable[..., Any]:
    """Return the hook for `create_scheduler` of a Hugging Face Trainer."""
    args = trainer.args

    def _create(
        create: Callable[..., Any], num_training_steps: int, *more: Any, **named: Any
    ) -> Any:
        if args.max_steps > 0 or not _may_count_alone(part) or not (count := _batches_alone(part)):
            return create(num_training_steps, *more, **named)
        steps = math.ceil(args.num_train_epochs * -(-count // args.gradient_accumulation_steps))
        made = create(steps, *more, **named)
        part.run._schedules.count_alone(trainer.lr_scheduler)
        return made

    return _create


def setup_optimizers(part: TrainerRun, setup: Callable[[Any], None], trainer: Any) -> None:
    """Stand for `setup_optimizers` of Lightning's strategy, which calls `configure_optimizers`."""
    loop = trainer.fit_loop
    # A module that has asked for the Trainer's steps already, in its `setup`, has got the run's.
    if part.is_ordered or trainer.max_steps >= 0 or not _may_count_alone(part):
        setup(trainer)
        return
    with ExitStack() as lengths:

        def setup_data(call: Callable[[], None]) -> None:
            call()
            lengths.enter_context(_lengths_alone(part, loop))

        with wrapped(loop, "setup_data", setup_data):
            setup(trainer)
    if schedulers := [config.scheduler for config in trainer.lr_scheduler_configs]:
        part.hooks.enter_context(wrapped(part, "start", partial(_start, part, loop, schedulers)))
    elif part.is_ordered:  # it sets its rates by `global_step`, and so needs the run's steps
        setup(trainer)


def _start(
    part: TrainerRun, loop: Any, schedulers: list[Any], start: Callable[..., None], *length: Any
) -> None:
    if _batches_alone(part):
        part.run._schedules.count_alone(schedulers)
        evaluate_within(schedulers, partial(_lengths_alone, part, loop))
    start(*length)


@contextmanager
def _lengths_alone(part: TrainerRun, loop: Any) -> Iterator[None]:
    """Give Lightning's counts of batches, and so `estimated_stepping_batches`, as alone."""
    with ExitStack() as changes:
        if batches := _batches_alone(part):
            changes.enter_context(part.run._schedules.length_alone())
            changes.callback(setattr, loop, "max_batches", loop.max_batches)
            loop.max_batches = batches
        yield
