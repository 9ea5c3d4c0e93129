"""Finds a loss that has risen well above its best level.

`loss_trend` sets the recent training loss beside its best earlier level, for an alert. Its windows
count rounds, so that one rule suits rounds of any length. `overshoot_warning` is for a run that
ends well above its lowest held-out loss.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from statistics import median
from typing import Any, NamedTuple

_RECENT, _LEVEL, _LEVEL_LEAST, _NOISE = 3, 10, 5, 30  # rounds
_RISE = 0.05  # as a share of the lowest loss
_OF_RANGE = 0.02  # and of the range of all losses: near zero, any noise is a large share
_OF_NOISE, _NOISE_WINDOW = 8, 30  # and as a multiple of the noise in the last evaluations


class LossTrend(NamedTuple):
    """The lowest of the last losses, the lowest moving median before, and the noise there."""

    recent: float
    baseline: float
    noise: float


def loss_trend(losses: Sequence[float]) -> LossTrend | None:
    """Return the trend of successive rounds' losses; None if they are too few."""
    ends = range(_LEVEL_LEAST, len(losses) - _RECENT + 1)
    if not ends:
        return None
    baseline, end = min((median(losses[max(0, end - _LEVEL) : end]), end) for end in ends)
    changes = [b - a for a, b in pairwise(losses[max(0, end - _NOISE) : end])]
    slope = median(changes)  # a steady fall is no noise
    return LossTrend(min(losses[-_RECENT:]), baseline, median(abs(c - slope) for c in changes))


def comparable_losses(measured: Sequence[Mapping[str, Any]], *, has_own_data: bool) -> list[float]:
    """Return the losses by which successive evaluations are ranked.

    A site's own model suits its own data better than any average does. So with own data the final
    average counts as no worse than the sites' models at the evaluation before.
    """
    losses = [event["eval_loss"] for event in measured]
    for index in range(1, len(losses)) if has_own_data else ():
        if measured[index - 1].get("replica") and not measured[index].get("replica"):
            losses[index] = min(losses[index - 1 : index + 1])
    return losses


def _noise(losses: Sequence[float]) -> float:
    """Return the upper quartile of the distances to a moving median; 0 for a smooth valley."""
    inner = (n for n in range(1, len(losses) - 1) if losses[n] != min(losses))
    distances = sorted(abs(losses[n] - median(losses[n - 1 : n + 2])) for n in inner)
    return distances[3 * len(distances) // 4] if distances else 0.0


def overshoot_warning(
    events: Iterable[Mapping[str, Any]],
    method: Mapping[str, Any],
    kept: int | None = None,
    *,
    has_own_data: bool = False,
) -> str | None:
    """Return a warning if the last held-out loss among a run's events is well above the lowest.

    Args:
        method: the settings of the run's method.
        kept: the best saved round.
    """
    measured = [e for e in events if e["kind"] == "measure" and e.get("eval_loss") is not None]
    measured = [event for event in measured if not event.get("missing")]
    losses = comparable_losses(measured, has_own_data=has_own_data)
    if not losses or not all(map(math.isfinite, losses)):
        return None
    last, lowest = losses[-1], min(losses)
    if noise := _OF_NOISE * _noise(losses[-_NOISE_WINDOW:]):  # the lowest is then partly luck
        noise += min(median(losses[n : n + 3]) for n in range(len(losses) - 2)) - lowest
    if last - lowest <= max(noise, _RISE * abs(lowest), _OF_RANGE * (max(losses) - lowest)):
        return None
    momentum = method.get("outer_momentum")
    outer = f"an outer_momentum below {momentum}, " if momentum else ""
    is_earlier = kept is not None and kept < measured[-1]["round"]
    export = f". `gossamer export --best` writes the model of round {kept}" if is_earlier else ""
    last = measured[-1]["eval_loss"]
    return (
        f"the held-out loss ends at {last:.4g}, well above its lowest, {lowest:.4g} in round "
        f"{measured[losses.index(lowest)]['round']}: the run overshoots or overfits; try {outer}a "
        f"smaller learning rate, fewer rounds or more data{export}"
    )
