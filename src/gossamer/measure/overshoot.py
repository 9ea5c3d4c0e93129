"""The warning for a run that ends well above its lowest held-out loss."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any

_RISE = 0.05  # as a share of the lowest loss
_OF_RANGE = 0.02  # and of the range of all losses: near zero, any noise is a large share


def overshoot_warning(events: Iterable[Mapping[str, Any]], method: Mapping[str, Any]) -> str | None:
    """Return a warning if the last held-out loss among a run's events is well above the lowest.

    Args:
        method: the settings of the run's method.
    """
    measured = [e for e in events if e["kind"] == "measure" and e.get("eval_loss") is not None]
    losses = [event["eval_loss"] for event in measured]
    if not losses or not all(map(math.isfinite, losses)):
        return None
    last, lowest = losses[-1], min(losses)
    if last - lowest <= max(_RISE * abs(lowest), _OF_RANGE * (max(losses) - lowest)):
        return None
    momentum = method.get("outer_momentum")
    outer = f"an outer_momentum below {momentum}, " if momentum else ""
    return (
        f"the held-out loss ends at {last:.4g}, well above its lowest, {lowest:.4g} in round "
        f"{measured[losses.index(lowest)]['round']}: the run overshoots or overfits; try {outer}a "
        f"smaller learning rate, fewer rounds or more data"
    )
