"""Derives a run's `StepPlan` from what the sites' programs have declared."""

import math
from collections.abc import Sequence
from fractions import Fraction

from gossamer.cluster.process.position import ENDLESS, DataPlan
from gossamer.runtime.membership.protocol import SiteData
from gossamer.training.step_plan import StepPlan


def batch_divisor_of(sites: Sequence[SiteData]) -> Fraction:
    """Return the largest batch of the sites' programs, divided by the largest of their steps."""
    largest = max(site.batch * site.accumulate for site in sites)
    return Fraction(max(site.examples_alone for site in sites), largest)


def plan_of_program(data: DataPlan, batch_divisor: Fraction, *, is_shared: bool | None) -> StepPlan:
    """Return the steps and the batch of a run of programs.

    Args:
        is_shared: the sites divide one dataset; None without a prepared loader.
    """
    batching = data.batching
    program_size = max(batching.sizes) * batch_divisor
    steps = None if data.steps == ENDLESS else data.steps
    is_by_epochs = data.is_by_epochs and steps is not None
    step_ratio = Fraction(1)
    if is_by_epochs and is_shared:
        rounded = math.floor if batching.drops_last else math.ceil
        step_ratio = Fraction(rounded(batching.examples / program_size), batching.epoch_steps)
    elif is_by_epochs:
        step_ratio = 1 / batch_divisor
    # Without a loader the sizes are all 1, and only the ratio of the two batches means something.
    unit = data.examples_per_place or 1
    unit *= program_size.denominator
    return StepPlan(
        sites=len(batching.sizes),
        steps=steps,
        global_batch=sum(batching.sizes) * unit,
        program_batch=int(program_size * unit),
        batch_divisor=batch_divisor,
        step_ratio=step_ratio,
        counts_examples=is_shared is not None and not data.counts_batches,
        has_own_data=is_by_epochs and not is_shared,
    )
