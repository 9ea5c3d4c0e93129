"""A run's sites and troubles as plain text, from the coordinator's status as JSON."""

from collections.abc import Mapping
from typing import Any

from gossamer.cluster.progress_lines import trouble_line
from gossamer.core.units import format_duration
from gossamer.printing import printable

SITE_HEADINGS = ("site", "process", "state", "GPUs", "speed", "last merge")
_TIMED = ("running", "cut off", "finished")  # in other states the last speed would mislead


def site_rows(status: Mapping[str, Any]) -> list[list[str]]:
    """Return a row for each process that has joined; earlier releases stored fewer fields."""
    rows = []
    is_slow = any(0 < (row.get("steps_per_s") or 0) < 1 for row in status["workers"])
    for row in status["workers"]:
        index = row["worker"] - status["num_workers"] * (row["role"] == "syncer")
        state = "retired" if row.get("retired") else row.get("trouble") or row["phase"]
        rows.append(
            [
                printable(row.get("name") or row["address"]),
                f"{row['role']} {index}",
                state,
                printable(row.get("gpus") or "-"),
                _speed(row.get("steps_per_s") if state in _TIMED else None, is_slow=is_slow),
                _age(row.get("ages", {}).get("exchange")),
            ]
        )
    return rows


def trouble_lines(status: Mapping[str, Any]) -> list[str]:
    """Return a line for each thing that is wrong now, which says since when."""
    return [printable(trouble_line(t["text"], t["age_s"])) for t in status.get("troubles", ())]


def _speed(steps_per_s: float | None, *, is_slow: bool) -> str:
    """Return a speed in its column's one unit, which is a time if any site `is_slow`."""
    if not steps_per_s:
        return "-"
    return f"{1 / steps_per_s:.2f} s/step" if is_slow else f"{steps_per_s:.1f} steps/s"


def _age(age: Mapping[str, float] | None) -> str:
    if age is None:
        return "-"
    span = format_duration(round(age["seconds"]))
    return f"{span} ago" if age["count"] else f"none in {span}"
