"""The length of a run around a user's loop, and checks of the tokens that may decide it."""

from __future__ import annotations

from dataclasses import dataclass

from gossamer.errors import ConfigError

CHECKED_STEPS = 20  # a loop's first steps, which show how many tokens it counts
LENGTHS_APART = 10  # a factor that unequal batches hardly explain, unlike another unit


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
    """Finds a loop whose counts do not fit the `train.tokens` that end its run."""

    def __init__(self) -> None:
        self._num_steps = self._num_tokens = 0

    def add(self, length: RunLength, num_steps: int, num_tokens: int) -> str | None:
        """Count a site's steps; return a warning if the run will be far from its planned length.

        Raises `ConfigError` if the loop counts no tokens.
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
