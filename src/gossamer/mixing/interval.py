"""Frequent merges give a better model but take time from training: this rule sets their interval.

Real learners time a merge's copies and arithmetic. Simulations and plans use `mixing.costs`.
A link needs no term here: a fragment is not pulled again before its last merge is done.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from statistics import median_low

from gossamer.migrations.releases import NEWEST, Release, is_before
from gossamer.mixing.costs import FRAGMENT_S, NOT_COMPILED, MergeCosts, loop_s

MERGES_PER_RUN = 1000
"""More merges would cost traffic, and hardly improve the model."""

TARGET_STEPS = 12
"""Longer intervals harm the model so much that smaller messages, or more CPU time, pay."""

_STEPS_LEAST = 3  # for the pull, for the update, and one on the merged values
_LONG_RUN_STEPS = 24  # that of Decoupled DiLoCo's published runs, of up to 1.3T tokens
_LOOP_SHARE = 0.05  # of the loop's time, that merges may take at intervals up to the target
_COSTS_KEPT = 4


def merge_cost_s(
    num_values: float,
    num_fragments: int,
    *,
    ranks: int = 1,
    is_on_cpu: bool = False,
    plain_bf16: bool = False,
    costs: MergeCosts = NOT_COMPILED,
) -> float:
    """Return the estimated time that one merge of all fragments takes from a site's loop."""
    seconds = loop_s(num_values, num_fragments, ranks, plain_bf16=plain_bf16)
    if is_on_cpu:  # the loop also shares its cores with the codecs
        seconds += costs.learner_s(num_values) / ranks
    return seconds


def merge_interval(
    inner_steps: int, num_rounds: int, cost_steps: float, release: Release = NEWEST
) -> int:
    """Return the steps between two merges, at most a round's, if one costs `cost_steps`."""
    by_length = inner_steps * num_rounds // MERGES_PER_RUN
    by_cost = cost_steps / _LOOP_SHARE
    if not is_before(release, "0.10.0"):
        by_length = min(by_length, _LONG_RUN_STEPS)
        # Merges waste time as 1 / interval, and drift as the interval: a root has the least sum.
        by_cost = min(by_cost, math.sqrt(by_cost * TARGET_STEPS))
    return min(inner_steps, max(_STEPS_LEAST, by_length, math.ceil(by_cost)))


class MergeCost:
    """The `seconds` that a merge of all fragments takes from a loop: the median of recent merges.

    Messages count with a constant. Their thread also does steady work, such as reports, so its time
    would grow with the interval, and lengthen that in turn.

    Args:
        overhead_s: returns the running total of the time for copies and arithmetic. If it stands
            still, the estimate stays.
    """

    def __init__(self, estimate_s: float, num_fragments: int, overhead_s: Callable[[], float]):
        self.seconds = estimate_s
        self._recent = deque([estimate_s], maxlen=_COSTS_KEPT)
        self._num_fragments = num_fragments
        self._num_updates = 0
        self._overhead_s = overhead_s
        self._total_s = overhead_s()

    def count_update(self) -> None:
        """Count one fragment's update, and take a measurement after a whole model's."""
        self._num_updates += 1
        if self._num_updates % self._num_fragments == 0:
            before_s = self._total_s
            self._total_s = self._overhead_s()
            if self._total_s > before_s:
                messages_s = self._num_fragments * FRAGMENT_S
                self._recent.append(self._total_s - before_s + messages_s)
                self.seconds = median_low(self._recent)  # disturbances only ever add time
