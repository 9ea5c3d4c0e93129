"""The time in which a run reaches a loss, by a search over the run's length.

A learning rate decays over the whole run, so no point of a longer run stands for a shorter one.
"""

import math
from collections.abc import Callable, Mapping

LENGTHS = (0.5, 0.75, 1, 1.5, 2, 3, 4, 6, 8)
"""Multiples of the program's epochs. They are fixed, so that searches share their stored runs."""


def time_to_loss(
    score_at: Callable[[float], Mapping[str, float] | None], loss: float, first: float = 1
) -> float | None:
    """Return the seconds, interpolated between the two lengths whose losses enclose `loss`.

    They are infinite if no length reaches it, and None if the scores that could tell are missing.

    Args:
        score_at: returns the "loss" and the "seconds" of a run of this length.
        first: the one of `LENGTHS` with which the search begins.
    """
    too_short = None
    enough = None
    index = LENGTHS.index(first)
    while too_short is None or enough is None:
        if not 0 <= index < len(LENGTHS):
            return enough["seconds"] if enough else math.inf
        score = score_at(LENGTHS[index])
        if score is None and too_short and index + 1 < len(LENGTHS):
            index += 1  # a loss falls ever more slowly, so a wider interpolation errs upwards
            continue
        if score is None:
            return None
        if score["loss"] <= loss:
            enough = score
            index -= 1
        else:
            too_short = score
            index += 1
    if not math.isfinite(too_short["loss"]):
        return enough["seconds"]
    share = (too_short["loss"] - loss) / (too_short["loss"] - enough["loss"])
    return too_short["seconds"] * (enough["seconds"] / too_short["seconds"]) ** share
