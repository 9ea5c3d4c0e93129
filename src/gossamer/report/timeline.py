"""One timeline for the journals of processes whose own clocks differ."""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from typing import Any

Life = Sequence[dict[str, Any]]  # the events of one process


class Timeline:
    """The run's time: the seconds of the coordinator's clock in which any of `lives` went on."""

    def __init__(self, lives: Iterable[Life]) -> None:
        self._spans: list[list[float]] = []  # first and last clock, and the run's time before
        clocks = ([event["clock_s"] for event in life] for life in lives if life)
        for first_s, last_s in sorted((min(own), max(own)) for own in clocks):
            if self._spans and first_s <= self._spans[-1][1]:
                self._spans[-1][1] = max(self._spans[-1][1], last_s)
            else:
                self._spans.append([first_s, last_s, self.time_s(first_s)])

    def time_s(self, clock_s: float) -> float:
        """Return the run's time at a time of the coordinator's clock."""
        begun = bisect_right(self._spans, clock_s, key=lambda span: span[0])
        if not begun:
            return 0.0
        first_s, last_s, before_s = self._spans[begun - 1]
        return before_s + min(clock_s, last_s) - first_s


def set_clocks(journals: Sequence[Sequence[Life]]) -> None:
    """Give a `clock_s` to the events that lack one, so that equal rounds end together."""
    ends: dict[int, float] = {}  # by round
    latest_s = 0.0
    old = [life for lives in journals for life in lives if "clock_s" not in life[0]]
    for life in sorted(old, key=lambda life: min(_round_ends(life), default=0)):
        own = _round_ends(life)
        times = [event["time_s"] for event in life if "time_s" in event] or [0.0]
        common = next((index for index in own if index in ends), None)
        time_s = _start_s(life, times[0])
        offset_s = latest_s - time_s if common is None else ends[common] - own[common]
        for event in life:
            time_s = event.get("time_s", time_s)
            event["clock_s"] = time_s + offset_s
        ends = {index: end_s + offset_s for index, end_s in own.items()} | ends
        latest_s = max(latest_s, time_s + offset_s)


def _round_ends(life: Life) -> dict[int, float]:
    return {e["round"]: e["time_s"] for e in life if e["kind"] in ("round", "joined", "end")}


def _start_s(life: Life, first_s: float) -> float:
    """Return when a process began; its first event may be from the end of a round."""
    for event in life:
        if event["kind"] == "activity":
            length_s = sum(event[key] for key in ("hidden_s", "training_s", "blocked_s"))
            return min(first_s, float(event["time_s"] - length_s))
    return first_s
