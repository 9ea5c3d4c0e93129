"""The rules of a site's last merge, and of an *overdue* one, the first after an outage.

Both are plain averages (`outer_step.plain_average`). A last merge is dense. No merge follows it and
corrects its rounding, and the error of an overdue merge is as large as many usual updates. So both
have more bits where the links allow it, and otherwise a scale that does not shorten them.
"""

from collections.abc import Collection, Sequence

from gossamer.decoupled.merging.rounding import Rounding

_LARGE_SHARE = 0.1  # of a run's steps; the rounding error of fewer hardly changes the model
_SHORT_WAIT_S = 10.0  # less than a run takes to start
_SHORT_WAIT_STEPS = 30  # learners count transfers in whole steps, too coarsely for less
_LONGER_RATIO = 2  # from which an interval is clearly longer than another


def overdue_after(*, usual_steps: int, round_steps: int) -> int:
    """Return the steps beyond which a merge is *overdue*: twice a round's and the usual merge's."""
    return _LONGER_RATIO * max(round_steps, usual_steps)


def is_overdue(steps: int, *, usual_steps: int, round_steps: int) -> bool:
    """Return whether a merge is known to be overdue; `usual_steps` of 0 means unknown."""
    is_known = usual_steps > 0
    return is_known and steps > overdue_after(usual_steps=usual_steps, round_steps=round_steps)


def deserves_precision(steps: int, *, usual_steps: int, wanted_steps: int, run_steps: int) -> bool:
    """Return whether a last or overdue merge of `steps` steps should be sent with more bits.

    It should if it covers a large share of the run, or if the link has bandwidth to spare.

    Args:
        usual_steps: the interval between the fragment's previous merges.
        wanted_steps: the interval that a fast link would give.
    """
    return steps > _LARGE_SHARE * run_steps or usual_steps <= _LONGER_RATIO * wanted_steps


def is_worth_waiting(
    steps: int, *, step_s: float, transfer_s: float, size_ratio: float, is_measured: bool = False
) -> bool:
    """Return whether sites should wait for the further bits of a last merge of `steps` steps.

    They should if that is short, or no longer than those steps took.

    Args:
        transfer_s: the time that the links need for a usual merge.
        size_ratio: a precise payload's size over a usual one's.
        is_measured: `transfer_s` follows from the links' rates, and not from counts of steps.
    """
    further_s = (size_ratio - 1) * transfer_s
    allowed_steps = steps if is_measured else max(steps, _SHORT_WAIT_STEPS)
    return further_s <= max(_SHORT_WAIT_S, allowed_steps * step_s)


def rounding_for(*, is_precise: bool, may_carry_sweep: bool) -> Rounding:
    """Return the rounding of a dense answer or update.

    Args:
        is_precise: it deserves precision, and is worth waiting for.
        may_carry_sweep: it may be the last, after partial merges whose unsent progress it has.
    """
    if is_precise:
        return Rounding.PRECISE
    if may_carry_sweep:
        return Rounding.UNSHORTENED
    return Rounding.USUAL


def share_of_sites(
    merged: Collection[int], recent: Collection[int], data_weights: Sequence[float] | None
) -> float:
    """Return the share of the `merged` sites among those and the `recent` ones.

    It scales a last merge. Sites finish one after the other, and the last one must not get more
    weight than it had in earlier merges.
    """

    def weight_of(sites: Collection[int]) -> float:
        return sum(data_weights[site] if data_weights else 1 for site in sorted(sites))

    weight = weight_of(merged)
    return weight / weight_of({*merged, *recent}) if weight else 1.0
