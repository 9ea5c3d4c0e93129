"""A program's schedule. Up to 0.6.0 it had an estimated pace, or nothing, for counts of calls."""

from collections.abc import Mapping, Sequence
from typing import Any

CALLS = "calls"  # the key of today's layout; that of 0.4.0 to 0.6.0 is "pace"
_PAUSE_MAX = 16  # steps without a call, after which those releases gave a scheduler no pace


def stored_calls(
    state: Mapping[str, Any],
    steps: int,
    time: int | None,
    schedulers: Sequence[tuple[int | None, Any]],
    *,
    is_late: bool,
) -> Any:
    """Return the fields of `Progress` and of each `CallCount`, from a schedule of any release.

    Args:
        steps: the run's step at the checkpoint.
        time: at which the schedule goes on; None: where it was saved.
        schedulers: each loaded scheduler's own count, and its `WatchedScheduler`.
        is_late: the loop is known to step its schedulers after `run.step`.
    """
    if CALLS in state:
        return state[CALLS]
    saved = state.get("pace", {"position": steps, "steps": steps})
    steps, epoch = saved["steps"], saved.get("epoch")
    time = saved["position"] if time is None else time
    cadences = saved.get("cadences") or [
        {"calls": calls, "last_call": steps - is_late, "period": 1, "is_late": is_late}
        for calls in saved.get("calls", [count or 0 for count, _ in schedulers])
    ]
    counts = []
    for cadence, (count, watched) in zip(cadences, schedulers, strict=False):
        calls, last, made = cadence["calls"], cadence["last_call"], count or 0
        is_repeatable, offset = watched.count.is_repeatable, cadence.get("offset", 0)
        is_recent = calls > cadence.get("between_epochs", 0) and steps - last <= _PAUSE_MAX
        pace = round(calls / max(1, steps - cadence["is_late"])) * is_recent
        pace = pace or int(watched.is_told_steps and steps > 0)
        early = 0 if cadence["is_late"] else pace
        is_periodic = epoch is None and calls > 0 and "cadences" in saved
        counts.append(
            {
                "made": made,
                "is_by_steps": pace > 0 or is_periodic,
                "is_repeatable": is_repeatable,
                "is_late": cadence["is_late"],
                "in_step": early,
                "recent": early,
                "usual": pace or int(is_periodic or not is_repeatable or _is_by_epoch(cadence)),
                "first_step": min(1, calls),
                "last_step": steps - 1 if pace else last,
                "period": 1 if pace else cadence["period"],
                "due_by_epochs": made,
                "due_by_steps": made - early + pace * (time - saved["position"]),
                "since_time": max(0, time - 1),
                "since_step": max(0, steps - 1),
                "unit": int(offset is not None) if watched.is_told_steps else None,
                "offset": offset or 0,
            }
        )
    progress = {"steps": steps, "from_time": time - 1, "time": time}
    return {"progress": progress | {"from_epoch": epoch, "epoch": epoch}, "counts": counts}


def stored_safe_of_tables(scaling: Mapping[str, Any]) -> float:
    """Return the safe learning rate of embeddings; up to 0.6.0 it was that of the other weights."""
    rate = scaling.get("safe_of_tables")
    return float(scaling["safe_rate"] if rate is None else rate)


def _is_by_epoch(cadence: Mapping[str, Any]) -> bool:
    known = cadence.get("is_by_epoch")
    return not cadence["calls"] if known is None else bool(known)
