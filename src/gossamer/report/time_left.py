"""The progress of runs that are watched: the round of how many, and the time that is left."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from gossamer.utils.pace import seconds_left
from gossamer.utils.units import format_duration

if TYPE_CHECKING:
    from gossamer.report.records import Record

ROUNDS_TIMED = 20  # the newest ones: a run's pace changes when workers come and go


class RunStanding(NamedTuple):
    """The progress of a run; `left_s` is None while its pace is not known."""

    done: int
    rounds: int
    left_s: float | None

    def __str__(self) -> str:
        left = "not known yet" if self.left_s is None else f"about {format_duration(self.left_s)}"
        return f"round {self.done:,} of {self.rounds:,}; time left: {left}"


class RoundTimer:
    """Estimates the time that runs still take, from when their rounds have ended.

    A simulation records only virtual time, so its rounds are timed here, as they are seen to end.
    """

    def __init__(self) -> None:
        self._seen: dict[Path, list[tuple[int, float]]] = {}  # a round, and when it was first seen

    def progress(self, record: Record, now_s: float) -> RunStanding | None:
        """Return how far a run is; None where it is not running, or has no set number of rounds.

        Args:
            now_s: the reading of a steady clock.
        """
        rounds = record.settings.get("train.rounds") or record.row.get("rounds")
        if not rounds or not record.state.startswith("running"):
            self._seen.pop(record.path, None)  # a pause is no part of its pace
            return None
        done = record.row["rounds_done"]
        seen = self._seen.setdefault(record.path, [])
        if not seen or seen[-1][0] != done:
            seen.append((done, now_s))
        ends = seen[1:]  # the first had ended at some time before it was seen
        if record.is_real:
            ends = [(event["round"], event["time_s"]) for event in record.of("round")]
        return RunStanding(done, rounds, time_left_s(ends, rounds - done, now_s - seen[-1][1]))


def time_left_s(
    ends: Sequence[tuple[int, float]], rounds_left: int, since_s: float
) -> float | None:
    """Return the time that so many rounds take at the recent pace; None while that is unknown.

    Args:
        ends: rounds with the times at which they ended, oldest first.
        since_s: the time since the last of them.
    """
    left_s = seconds_left(ends[-ROUNDS_TIMED:], max(0, rounds_left))
    if not left_s:
        return left_s
    return left_s - min(since_s, left_s / rounds_left)
