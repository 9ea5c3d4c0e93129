"""The workload of a user's program, for the run's verdict."""

from statistics import fmean

from gossamer.cluster.process.position import DataPlan
from gossamer.cluster.process.program_hooks import ProgramHooks
from gossamer.runtime.performance.costs import Workload
from gossamer.training.settings import Training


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
