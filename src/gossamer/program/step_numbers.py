"""Chooses the numbers that `Run.steps` yields at a site which has its own pace.

Such a site takes more or fewer steps than the run counts, so it must repeat or skip numbers.
Programs save, evaluate and decay at *round* ones, by `step % 100 == 0` or `(step + 1) % 100 == 0`.
So it repeats and skips the others.
"""

_UNITS = tuple(digit * 10**power for power in range(1, 7) for digit in (1, 5))


class StepNumbers:
    """Follows the run's step with numbers of which each round one comes once."""

    _number = -1
    _run_step: int | None = None

    def next(self, run_step: int, last: int) -> int:
        """Return the number for the site's next step.

        Args:
            last: the run's last step number, which is never put off or given early.
        """
        begins = self._run_step is None or run_step < self._run_step  # as after a rollback
        self._run_step = run_step
        if begins or run_step >= last:
            self._number = run_step
        elif run_step > self._number:
            self._number = _first_round(self._number + 1, run_step)
        elif self._number % _UNITS[0] in (0, _UNITS[0] - 1):
            self._number = min(self._number + 1, last - 1)
        return self._number


def _first_round(first: int, run_step: int) -> int:
    """Return the lowest round number from `first` on that is still due; otherwise `run_step`.

    A multiple of 100 stays due for 100 steps of the run, and one of 10 for only 10.
    """
    found = [run_step]
    for unit in _UNITS:
        oldest = max(first, run_step - unit)
        found.append(max(oldest, oldest + -oldest % unit - 1))
    return min(found)
