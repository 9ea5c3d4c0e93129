"""The values and callbacks of a user's training loop, for a worker that cannot import `program`.

`gossamer.join` passes them to the worker in one record.

`program_workload` reads the program's workload from it, for the run's verdict.
"""

from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from gossamer.cluster.process.data.position import DataPlan, Position
from gossamer.cluster.process.needs import ProgramSizes
from gossamer.notices import Channel
from gossamer.runtime.ending.best_model import BestHistory
from gossamer.runtime.ending.held_zeros import Masks
from gossamer.runtime.membership.protocol import UsedRate
from gossamer.runtime.performance.costs import Workload
from gossamer.training.settings import Training
from gossamer.training.step_hooks import WholeStep


class ProgramHooks(NamedTuple):
    """The values and callbacks that a user's training loop gives its worker process.

    The defaults are for a worker that trains from a recipe, without such a loop.
    """

    notices: Channel | None = None
    sizes: ProgramSizes | None = None
    position: Position | None = None  # if the program has given its length or its loader
    loader_length: int | None = None  # of a loader in `state=`
    has_own_data: bool = False  # see `Registration.has_own_data`
    has_evaluate: bool = False
    batch_growth: float = 1.0  # see `StepPlan`
    batch_divisor: float = 1.0  # likewise
    can_divide_batch: bool = False  # see `Workload`
    whole_step: Callable[[], WholeStep] = WholeStep
    used_rates: Callable[[], tuple[UsedRate, ...]] = tuple
    on_step_offset: Callable[[int], None] = lambda _: None
    read_bounds: Callable[[], tuple[list[str], Masks | None]] = lambda: ([], {})
    project: Callable[[], None] = lambda: None
    renew_statistics: Callable[[], bool] | None = None  # of a model with batch normalisation
    may_revise: Callable[[], bool] = lambda: False  # it has trained, and goes on after its loop
    may_move_state: Callable[[], bool] = lambda: False
    move_state: Callable[[], bool] = lambda: False  # the replica's vectors, to the model's device
    keep_frozen: Callable[[Sequence[str]], None] | None = None  # see `share_start`
    write_template: Callable[[Path], None] | None = None
    await_conclusion: Callable[[dict[str, Any]], float | None] | None = None  # of a Trainer
    best_history: Callable[[], BestHistory] = BestHistory  # likewise
    best_metric: Callable[[], tuple[str, int] | None] = lambda: None
    """Returns the name and sign (-1: higher is better) of a Trainer's best-model metric, if any."""


def program_workload(
    program: ProgramHooks,
    training: Training,
    *,
    site: int,
    run_steps: int,
    step: int,
    share_done: float,
) -> Workload:
    """Return a program's workload.

    Args:
        run_steps: the steps in the run's rounds.
        step: the run's step, as this site knows it.
        share_done: of the rounds, or of a token budget.
    """
    batch_divisor = max(1.0, program.batch_divisor)
    if training.tokens is not None:
        planned = training.tokens
        return Workload(
            unit="samples",
            planned=planned,
            share_done=share_done,
            is_shared=True,
            batch_divisor=batch_divisor,
        )
    position = program.position
    if position is None:
        return Workload(
            unit="batches",
            planned=run_steps * training.workers,
            step_examples=_relative_batch(training, site),
            planned_per_step=training.workers,
            share_done=share_done,
            batch_divisor=batch_divisor,
        )
    data = position.data_plan
    steps = data.steps or run_steps
    if data.steps is None:
        step = round(share_done * steps)
    planned = _examples_in(data, steps)
    counts_steps = data.steps is not None and not data.is_by_epochs
    own_size = data.size if data.has_loader else _relative_batch(training, site)
    return Workload(
        unit="examples" if data.has_loader and not data.counts_batches else "batches",
        planned=planned,
        step_examples=own_size * _place_size(data),
        planned_per_step=0 if data.is_by_epochs else _examples_in(data, 1),
        share_done=min(1.0, _examples_in(data, step) / planned),
        is_shared=data.shares_data or (data.is_asynchronous and not data.has_loader),
        missing=position.missing * _place_size(data),
        surplus=max(1.0, program.batch_growth) if counts_steps else 1.0,
        can_divide=program.can_divide_batch,
        batch_divisor=batch_divisor,
        epochs=steps / data.batching.epoch_steps if data.is_by_epochs else 0,
        shared_steps=0 if program.has_own_data else data.steps or 0,
    )


def shared_examples(program: ProgramHooks) -> int:
    """Return the examples of a shared dataset that this process has stepped on."""
    position = program.position
    if position is None or not position.data_plan.shares_data:
        return 0
    return position.num_stepped * _place_size(position.data_plan)


def _relative_batch(training: Training, site: int) -> float:
    """Return a site's batch as a multiple of the mean one, for a program without a loader."""
    sizes = training.batch_sizes
    return sizes[site % len(sizes)] / fmean(sizes) if sizes else 1.0


def _place_size(data: DataPlan) -> int:
    """Return the examples at a position of the data order; a batch of unknown size counts as 1."""
    return data.examples_per_place or 1


def _examples_in(data: DataPlan, steps: int) -> int:
    """Return the examples in so many steps of all sites; an epoch's last step may be short."""
    batching = data.batching
    step_size = sum(batching.sizes)
    epoch_size = min(batching.examples, batching.epoch_steps * step_size)
    epochs, further_steps = divmod(steps, batching.epoch_steps)
    return (epochs * epoch_size + further_steps * step_size) * _place_size(data)
