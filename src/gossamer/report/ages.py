"""The time since each process's last merge or mix, checkpoint and upload, in words."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from gossamer.core.metrics import AGES, EFFECTIVE_STEPS, mean
from gossamer.core.units import format_duration

_NAMED_MAX = 4


def age_lines(processes: Iterable[Mapping[str, Any]], name: Callable[[int], str]) -> list[str]:
    """Return a line for each kind of age, with the oldest first.

    Args:
        processes: each with `worker` and `ages`, as in a status.
        name: returns the name of a peer id.
    """
    ages = {row["worker"]: row["ages"] for row in processes}
    lines = []
    for kind, words in AGES.items():
        known = [(peer_id, own[kind]) for peer_id, own in ages.items() if kind in own]
        parts = []
        for peer_id, age in sorted(known, key=lambda item: -item[1]["seconds"])[:_NAMED_MAX]:
            span = format_duration(age["seconds"])
            parts.append(
                f"{f'{span} ago' if age['count'] else f'none in {span}'} ({name(peer_id)})"
            )
        if len(known) > _NAMED_MAX:
            parts.append(f"newer at {len(known) - _NAMED_MAX} more")
        if parts:
            lines.append(f"last {words}: {', '.join(parts)}")
    return lines


def merge_interval_lines(processes: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return a line with the merge interval of a status's living learners, if they report one."""
    steps = [row[EFFECTIVE_STEPS] for row in processes if row["alive"] and row.get(EFFECTIVE_STEPS)]
    if not steps:
        return []
    line = f"merge interval: a worker takes {mean(steps):.0f} steps between two merges"
    least, most = round(min(steps)), round(max(steps))
    return [line if least == most else f"{line} ({least} to {most}, depending on the worker)"]
