"""The merge interval of `merge_every = "auto"`, for runs and for their plans.

A link needs no term here: a fragment is not pulled again before its last merge is done.
"""

from __future__ import annotations

import math

MERGES_PER_RUN = 1000
"""More merges would cost traffic, and hardly improve the model."""

_STEPS_LEAST = 3  # for the pull, for the update, and one on the merged values
_LOOP_SHARE = 0.05  # of the loop's time, that merges may take
_FRAGMENT_S = 0.006  # two hand-offs, and letters that hold the interpreter's lock
_VALUE_S = 0.5e-9  # copies between a GPU and its host
_CPU_VALUE_S = 20e-9  # a loop on the CPU also shares its cores with the codecs


def merge_cost_s(num_values: float, num_fragments: int, *, is_on_cpu: bool = False) -> float:
    """Return the estimated time that one merge of all fragments takes from a training loop."""
    return num_fragments * _FRAGMENT_S + num_values * (_CPU_VALUE_S if is_on_cpu else _VALUE_S)


def merge_interval(inner_steps: int, num_rounds: int, cost_steps: float) -> int:
    """Return the steps between two merges, at most a round's, if one costs `cost_steps`."""
    by_length = inner_steps * num_rounds // MERGES_PER_RUN
    return min(inner_steps, max(_STEPS_LEAST, by_length, math.ceil(cost_steps / _LOOP_SHARE)))
