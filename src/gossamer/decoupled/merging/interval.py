"""The steps between two merges: few give a better model, but take time from training.

A link needs no term here. A slow one gets smaller messages (`sizes`), and a fragment is not pulled
again before its last merge is done.
"""

import math

MERGES_PER_RUN = 1000  # more would cost traffic, and hardly improve the model
TARGET_STEPS = 12  # longer intervals harm so much that smaller messages, or CPU time, pay
_INTERVAL_LEAST = 3  # a step for the pull, one for the update, one on the merged values
_INTERVAL_MAX = 24  # by a run's length; that of Decoupled DiLoCo's published runs
_COST_SHARE = 0.05  # of the loop's time, that merges may take
_TARGET_S_LEAST = 2.0  # shorter intervals depend on latency more than on size


def merge_interval(round_steps: int, num_rounds: int, cost_steps: float) -> int:
    """Return the steps between two merges, at most a round's.

    Args:
        cost_steps: the time that a merge takes from a site's loop (`gossamer.decoupled.costs`).
    """
    by_length = min(round_steps * num_rounds // MERGES_PER_RUN, _INTERVAL_MAX)
    by_cost = cost_steps / _COST_SHARE
    # Merges waste time as 1 / interval, and drift as the interval: a root has the least sum.
    by_cost = min(by_cost, math.sqrt(by_cost * TARGET_STEPS))
    return min(round_steps, max(_INTERVAL_LEAST, by_length, math.ceil(by_cost)))


def target_s(wanted_steps: int, step_s: float) -> float:
    """Return the time in which a merge must cross the links; `wanted_steps` is `merge_interval`."""
    return max(max(TARGET_STEPS, wanted_steps) * step_s, _TARGET_S_LEAST)
