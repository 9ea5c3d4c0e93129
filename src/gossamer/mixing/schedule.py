"""Schedule of the steps at which each fragment is synchronised."""

from __future__ import annotations

from dataclasses import dataclass

from gossamer.errors import ConfigError


@dataclass(frozen=True)
class Schedule:
    """Steps at which each fragment is due: t = 1, 2, ... with t mod period = its offset.

    Offsets are distinct and evenly spread over 0 .. period - 1, so each fragment is due once in a
    period, and with as many fragments as steps exactly one is at each step. A single fragment is
    due at the end of each period.

    Raises `ConfigError` where there are more fragments than steps.
    """

    num_fragments: int
    period: int

    def __post_init__(self) -> None:
        if not 1 <= self.num_fragments <= self.period:
            raise ConfigError(
                f"fragments: from 1 to as many as the {self.period} steps of a cycle; "
                f"got {self.num_fragments}"
            )

    def offset(self, fragment: int) -> int:
        """Return a fragment's offset t_p, in 0 .. period - 1."""
        return fragment * self.period // self.num_fragments

    def due(self, step: int) -> int | None:
        """Return the fragment that is due at a global step; None if none is, or `step` < 1."""
        position = step % self.period
        nearest = -(-position * self.num_fragments // self.period)
        is_due = step > 0 and nearest < self.num_fragments and self.offset(nearest) == position
        return nearest if is_due else None

    def steps_since(self, fragment: int, step: int) -> int:
        """Return the steps from when the fragment was last due, or would have been, to `step`."""
        return (step - self.offset(fragment)) % self.period
