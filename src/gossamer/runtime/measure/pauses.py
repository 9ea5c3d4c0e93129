"""Pauses in a program's loop, such as a validation, found from the times of its steps."""

from statistics import median_low

_BLOCK = 32  # steps that are judged together, as a loop's pace may change during a run
_PAUSE_FACTOR = 3  # shorter steps than so many usual ones may just have long examples
_PAUSE_LEAST_S = 0.1  # shorter ones may be waits for a core, or for a GPU's queue


class LoopPauses:
    """Sums the time by which steps have far exceeded the usual one.

    One thread adds steps, and any may read the sum.
    """

    def __init__(self) -> None:
        self._state: tuple[float, list[float]] = (0.0, [])  # of judged steps; the newer steps
        self._first_steps_s: list[float] = []

    def add_step(self, seconds: float) -> None:
        """Take the time from the end of one step to that of the next."""
        judged_s, recent = self._state
        recent.append(seconds)
        if len(self._first_steps_s) < _BLOCK:
            self._first_steps_s.append(seconds)
        if len(recent) == 2 * _BLOCK:
            self._state = (judged_s + _pauses_s(recent[:_BLOCK]), recent[_BLOCK:])

    def total_s(self) -> float:
        """Return the pauses so far."""
        judged_s, recent = self._state
        return judged_s + _pauses_s(list(recent))

    def first_s(self) -> float:
        """Return the pause of the first step, as for compiling."""
        steps_s = list(self._first_steps_s)
        return _pauses_s(steps_s, count=1)


def _pauses_s(steps_s: list[float], count: int | None = None) -> float:
    """Return the pauses of some steps, or of their first `count`."""
    if not steps_s:
        return 0.0
    usual_s = median_low(steps_s)
    limit_s = max(_PAUSE_FACTOR * usual_s, usual_s + _PAUSE_LEAST_S)
    return sum(seconds - usual_s for seconds in steps_s[:count] if seconds > limit_s)
