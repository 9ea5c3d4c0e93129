"""Detects a loop that counts its samples in another unit than the run's token budget.

If `train.tokens` ends a run, a loop that counts another unit would make the run far longer or
shorter than its schedule. So the counts of the first steps are extrapolated.
"""

from dataclasses import dataclass

from gossamer.errors import ConfigError

CHECKED_STEPS = 20  # a loop's first steps, which show how many tokens it counts
LENGTHS_APART = 10  # a mismatch by this factor points to a wrong unit, not to unequal batches


@dataclass(frozen=True)
class RunLength:
    """The planned length of a run.

    Args:
        num_steps: rounds times inner steps; the length of the schedules.
        tokens: the token count of all workers together, if they end the run.
    """

    num_steps: int
    num_workers: int
    tokens: float | None = None


class TokenCheck:
    """Detects a loop whose `num_samples` do not fit the run's token budget (`train.tokens`)."""

    def __init__(self) -> None:
        self._num_steps = self._num_tokens = 0

    def add(self, length: RunLength, num_steps: int, num_tokens: int) -> str | None:
        """Add a site's steps and tokens; return a warning if they are far off the planned length.

        The check is made once, after the first steps. Raises `ConfigError` if they have no tokens.
        """
        if length.tokens is None or self._num_steps >= CHECKED_STEPS:
            return None
        self._num_steps += num_steps
        self._num_tokens += num_tokens
        if self._num_steps < CHECKED_STEPS:
            return None
        if not self._num_tokens:
            raise ConfigError(
                f"run.step: train.tokens = {length.tokens:g} ends this run, and this loop has "
                f"counted none in {self._num_steps} steps; pass each step's tokens as "
                f"`num_samples=`"
            )
        per_step = self._num_tokens / self._num_steps
        needed = length.tokens / (per_step * length.num_workers)
        if 1 / LENGTHS_APART < needed / length.num_steps < LENGTHS_APART:
            return None
        return (
            f"at {per_step:g} a step, as this loop counts, train.tokens = {length.tokens:g} takes "
            f"about {needed:.0f} steps of each worker, and rounds and schedule are planned for "
            f"{length.num_steps}: give `num_samples=` in the unit of train.tokens, or change "
            f"--rounds"
        )
