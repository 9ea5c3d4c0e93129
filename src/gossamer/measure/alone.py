"""The time that a run's program would take on the fastest site alone.

A run cannot measure two things, and so gives a range:

- A step with the whole batch takes at least as long as one with a site's part of it, as on a GPU
  that neither fills, and at most proportionally longer.
- Work beside the steps, such as validation, comes as often as at one site if it follows the epochs.
  If it follows the steps, of which the program may take more alone, it comes more often.
"""

from __future__ import annotations

from typing import NamedTuple

from gossamer.measure.costs import RunCosts


class TimeAlone(NamedTuple):
    """Seconds; `estimate_s` holds if a step's time follows its batch, and other work the epochs."""

    least_s: float
    estimate_s: float
    most_s: float


def seconds_at_fastest(run: RunCosts) -> float:
    """Return the time that the fastest site needs for the steps that have reached the model."""
    seconds = sum(site.useful_examples for site in run.sites) / run.top_speed
    return max(0.0, seconds - sum(syncer.discarded_s for syncer in run.syncers))


def time_alone(run: RunCosts) -> TimeAlone:
    """Return the time of the program alone, for its share of the examples that were trained."""
    work = run.workload
    steps_s = seconds_at_fastest(run) / work.surplus
    # A simulated step's time follows its batch.
    quickest_steps_s = steps_s if run.is_simulated else steps_s / work.batch_divisor
    tallies = [site.tally for site in run.sites if site.tally.speed]
    beside_s = [tally.beside_steps_s for tally in tallies]
    busiest_steps_s = max(tally.examples for tally in tallies) / run.top_speed
    step_ratio = max(1.0, quickest_steps_s / busiest_steps_s)
    return TimeAlone(
        least_s=quickest_steps_s / run.timed_share + min(beside_s),
        estimate_s=(steps_s + max(beside_s)) / run.timed_share,
        most_s=(steps_s + step_ratio * max(beside_s)) / run.timed_share,
    )
