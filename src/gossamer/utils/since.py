"""The wording of something that has been wrong for a while."""

from __future__ import annotations

from datetime import datetime, timedelta

from gossamer.utils.units import format_duration


def trouble_line(text: str, age_s: float) -> str:
    """Return a trouble with the local time at which it began."""
    now = datetime.now()
    began = now - timedelta(seconds=age_s)
    day = "" if began.date() == now.date() else f"{began:%Y-%m-%d} "
    return f"{text}, since {day}{began:%H:%M:%S} ({format_duration(round(age_s))})"
