"""A learner's estimates of the links' speed, from its own counts of steps, which replays repeat."""

import math
from collections.abc import Sequence
from statistics import median

from gossamer.decoupled.learner import LearnerState
from gossamer.decoupled.updates.fragment_record import FragmentRecord

_HAND_OFF_STEPS = 2  # from an answer to its update, even on the fastest link
_START_STEPS = 7  # until a fast link has brought the first updates


def observed_interval(state: LearnerState) -> float:
    """Return the steps between two dense merges of a value, as they occur.

    Sites drift apart most in a run's first steps. So until an interval is complete, it is
    extrapolated from the fragments that have had their first merge.
    With partial merges it is the length of a sweep.
    """
    return _between_merges(state) * (state.form.num_slices if state.form else 1)


def _between_merges(state: LearnerState) -> float:
    if state.merge_gaps:
        return median(state.merge_gaps.values())
    steps = int(state.steps.max())
    num_merged = int(state.versions.count_nonzero())
    steps_per_fragment = (steps - _START_STEPS) / (num_merged + 1)
    return max(steps, steps_per_fragment * len(state.versions))


def transfer_steps(state: LearnerState, records: Sequence[FragmentRecord]) -> float:
    """Return an upper estimate of the steps for which a usual merge of the model fills a link.

    That is at most the merge interval, and at most the sum of all fragments' round trips.
    """
    trips = [record.carried_steps for record in records if record.carried_steps is not None]
    if not trips:
        return 0.0
    one_by_one = len(records) * max(0.0, median(trips) - _HAND_OFF_STEPS)
    return min(one_by_one, median(state.merge_gaps.values() or [math.inf]))
