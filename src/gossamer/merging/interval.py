"""The steps between two merges: few give a better model, but take time from training.

A link needs no term here. A slow one gets smaller messages (`sizes`), and a fragment is not pulled
again before its last merge is done.
"""

import math

from gossamer.migrations.tuning import Tuning, tuning_of

_TODAY = tuning_of()


def merge_interval(
    round_steps: int, num_rounds: int, cost_steps: float, tuning: Tuning = _TODAY
) -> int:
    """Return the steps between two merges, at most a round's.

    Args:
        cost_steps: the time that a merge takes from a site's loop (`gossamer.mixing.costs`).
    """
    run_steps = round_steps * num_rounds
    by_length = int(min(run_steps // tuning.merges_per_run, tuning.interval_max))
    by_cost = cost_steps / tuning.cost_share
    if tuning.shortens_costly_intervals:
        # Merges waste time as 1 / interval, and drift as the interval: a root has the least sum.
        by_cost = min(by_cost, math.sqrt(by_cost * tuning.target_steps))
    return min(round_steps, max(tuning.interval_least, by_length, math.ceil(by_cost)))


def target_s(wanted_steps: int, step_s: float, tuning: Tuning) -> float:
    """Return the time in which a merge must cross the links; `wanted_steps` is `merge_interval`."""
    return max(max(tuning.target_steps, wanted_steps) * step_s, tuning.target_s_least)
