"""What a program has stored: its place in the data, its parameters, schedule and best weights.

Up to 0.6.0 a schedule had an estimated pace, or nothing, for counts of calls. A Trainer's best
weights have a label in the worker's folder.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

from gossamer.errors import UnknownVersion
from gossamer.notices import notify_once

FOLDERS = "the list of models"
"""Among the settings in the description of a program's model, since 0.6.0."""

STAYS_LOCAL = (
    "the optimizer trains parameters outside the model, and this run began before 0.6.0 without "
    "them: they are neither exchanged nor restored. A new run does both"
)
CALLS = "calls"  # the key of today's layout; that of 0.4.0 to 0.6.0 is "pace"
_PAUSE_MAX = 16  # steps without a call, after which those releases gave a scheduler no pace
LABEL_VERSION = 2


def lacks_outside(label: Mapping[str, Any]) -> bool:
    """Return whether a worker's checkpoint is of a run that exchanges only its model."""
    return FOLDERS not in (label.get("model") or {}).get("settings", {})


def exchanges_any_of(paths: Iterable[str], label: Mapping[str, Any]) -> bool:
    """Return whether a checkpoint's run exchanges parameters of the modules at these paths.

    Up to 0.11.0 it did so with an `AveragedModel` that the program had not frozen.
    """
    starts = tuple(f"'{path}." for path in paths)
    described = (label.get("model") or {}).items()
    return any(
        key.startswith("trained parameter") and own.startswith(starts) for key, own in described
    )


def open_owner(owner: str, known: Container[str], trained: Iterable[str]) -> str:
    """Return the name of the parameter that an optimizer's entry is of; 0.1.0 saved its position.

    Args:
        known: today's names.
        trained: those of this optimizer's parameters, in order.
    """
    if owner in known or not owner.isdecimal():
        return owner
    return next(islice(trained, int(owner), None), owner)


def open_order(saved: Any) -> Any:
    """Return a site's account of the data order, if it has one, with a notice if it is converted.

    Up to 0.6.0, a division had no version. Sites took the examples of an unshuffled dataset in
    turn, one at a time, which `block` can say. Streams and ranks' parts had other orders.
    """
    if not saved or saved["division"].get("version"):
        return saved
    notify_once(
        "data_converted",
        "this run began before 0.7.0, and goes on at the same step and epoch in today's order of "
        "the data. With a stream, a sampler of your own or several ranks at a site, this epoch may "
        "repeat and skip some examples",
        severity="info",
    )
    return {**saved, "division": {**saved["division"], "version": 1, "block": 1}}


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


def open_label(label: Mapping[str, Any], path: Path) -> dict[str, Any]:
    """Return a label in today's form. Version 1 has no number, and no history of scores."""
    if "version" not in label:
        return {**label, "version": LABEL_VERSION, "since": 0, "saved": []}
    if label["version"] != LABEL_VERSION:
        raise UnknownVersion.of(path, label["version"], (1, LABEL_VERSION))
    return dict(label)
