"""The comparison with one worker alone: the time in which each run reaches its final loss."""

from collections.abc import Mapping, Sequence
from typing import Any

from gossamer.core.units import format_duration

Row = Mapping[str, Any]
Events = Sequence[Mapping[str, Any]]


def reaching(baseline: Row | None, measured: Events) -> dict[str, float | None]:
    """Return a run's `target_loss`, `time_to_target_s` and `speedup`.

    The time is that of the first measurement at or below the target, not interpolated.

    Args:
        baseline: the row of the worker alone.
        measured: the run's events of the kind "measure".
    """
    if baseline is None:
        return dict.fromkeys(("target_loss", "time_to_target_s", "speedup"))
    target = baseline["eval_loss"]
    known = (event for event in measured if event.get("eval_loss") is not None)
    time_s = next((event["time_s"] for event in known if event["eval_loss"] <= target), None)
    speedup = baseline["time_s"] / time_s if time_s else None
    return {"target_loss": target, "time_to_target_s": time_s, "speedup": speedup}


def words_of_target(rows: Sequence[Row]) -> list[str]:
    """Return who reaches the final loss of one worker alone first, and who never does."""
    others = [row for row in rows if not row.get("is_alone") and row.get("target_loss") is not None]
    if not others:
        return []
    reached = [row for row in others if row["speedup"] is not None and not row.get("failure")]
    missed = [str(row["label"]) for row in others if row["time_to_target_s"] is None]
    always = " with every seed" if any(row.get("seeds") for row in rows) else ""
    if len(missed) == len(others):
        return [f"No method reaches the final loss of one worker alone{always}."]
    words = []
    if reached:
        best = max(reached, key=lambda row: row["speedup"])
        words.append(
            f"{best['label']} reaches the final loss of one worker alone "
            f"({best['target_loss']:.3g}) {_how_soon(best['speedup'])}, after "
            f"{format_duration(best['time_to_target_s'])}."
        )
    if missed:
        words.append(f"Not reached{always} by: {', '.join(missed)}.")
    return words


def _how_soon(speedup: float) -> str:
    if speedup >= 1.05:
        return f"with a speed-up of {speedup:.1f}"
    return "in about the same time" if speedup > 1 / 1.05 else f"in {1 / speedup:.1f} times as long"
