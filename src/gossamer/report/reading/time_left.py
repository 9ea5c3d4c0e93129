"""The progress of runs that are watched: the round of how many, and the time that is left."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from gossamer.core.units import format_duration
from gossamer.runtime.performance.pace import Pace

if TYPE_CHECKING:
    from gossamer.report.reading.history import RunHistory
    from gossamer.report.reading.records import Record


class RunStanding(NamedTuple):
    """The progress of a run; `left_s` is None while its pace is not known."""

    done: int
    rounds: int
    left_s: float | None

    def __str__(self) -> str:
        left = "not known yet" if self.left_s is None else f"about {format_duration(self.left_s)}"
        return f"round {self.done:,} of {self.rounds:,}; time left: {left}"


class RoundTimer:
    """Gives runs their coordinator's time left, and times the rounds of those that lack one."""

    def __init__(self) -> None:
        self._paces: dict[Path, Pace] = {}

    def progress(
        self, record: Record, now_s: float, histories: Sequence[RunHistory] = ()
    ) -> RunStanding | None:
        """Return how far a run is; None where it is not running, or has no set number of rounds.

        Args:
            now_s: the reading of a steady clock.
        """
        rounds = record.settings.get("train.rounds") or record.row.get("rounds")
        if not rounds or not record.state.startswith("running"):
            self._paces.pop(record.path, None)  # a pause is no part of its pace
            return None
        done = record.row["rounds_done"]
        for history in histories:
            if history.is_of(record):
                return RunStanding(done, rounds, history.left_s)
        if record.is_real:
            pace = Pace()
            for event in record.of("round"):
                pace.note(event["round"] / rounds, event["time_s"])
        else:  # a simulation records only virtual time
            pace = self._paces.setdefault(record.path, Pace())
            pace.note(done / rounds, now_s)
        return RunStanding(done, rounds, pace.left_s())
