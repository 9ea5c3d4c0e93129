"""Lets a Lightning Trainer by epochs make the learning-rate schedule that it has alone.

The run then moves that schedule by its count of examples, as it does for `Run.prepare`.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from gossamer.integrations.hooks import wrapped
from gossamer.program.schedule.lengths import evaluate_within
from gossamer.program.trainer_run import TrainerRun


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
