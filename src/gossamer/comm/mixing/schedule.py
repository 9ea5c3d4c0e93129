"""Schedule of the steps at which each fragment is synchronised."""

from dataclasses import dataclass

from gossamer.errors import ConfigError


@dataclass(frozen=True)
class Schedule:
    """Steps at which each fragment is due: t = 1, 2, ... with t mod period = its offset.

    Offsets are evenly spread over 0 .. period - 1, so each fragment is due once in a period. They
    are distinct unless there are more fragments than steps. A single fragment is due at the end of
    each period.
    """

    num_fragments: int
    period: int

    def check_one_at_a_time(self) -> None:
        """Raise `ConfigError` if several fragments are due at one step."""
        if self.num_fragments > self.period:
            raise ConfigError(
                f"fragments: from 1 to as many as the {self.period} steps of a cycle; "
                f"got {self.num_fragments}"
            )

    def offset(self, fragment: int) -> int:
        """Return a fragment's offset t_p, in 0 .. period - 1."""
        return fragment * self.period // self.num_fragments

    def all_due(self, step: int) -> range:
        """Return the fragments that are due at a global step; none if `step` < 1."""
        position = step % self.period
        first, end = (-(-at * self.num_fragments // self.period) for at in (position, position + 1))
        return range(first, end if step > 0 else first)

    def due(self, step: int) -> int | None:
        """Return the fragment that is due, if any, where they are due one at a time."""
        return next(iter(self.all_due(step)), None)

    def steps_since(self, fragment: int, step: int) -> int:
        """Return the steps from when the fragment was last due, or would have been, to `step`."""
        return (step - self.offset(fragment)) % self.period

    def steps_to_next(self, step: int) -> int:
        """Return the steps from `step` to the next at which any fragment is due."""
        position = step % self.period
        return self.offset(-(-(position + 1) * self.num_fragments // self.period)) - position
