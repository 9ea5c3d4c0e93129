"""Random draws for test cases, the same for the same name in every version of numpy."""

from collections.abc import Sequence

from gossamer.core.seeding import stream


class Draw:
    """Draws in order, of uniform numbers alone.

    Args:
        parts: name the stream.
    """

    def __init__(self, *parts: int | str) -> None:
        self._stream = stream(*parts)

    def random(self) -> float:
        """Return a number in [0, 1)."""
        return float(self._stream.random())

    def uniform(self, low: float, high: float) -> float:
        """Return a number in [low, high)."""
        return low + (high - low) * self.random()

    def randint(self, low: int, high: int) -> int:
        """Return a whole number, both ends included."""
        return low + int((high - low + 1) * self.random())

    def choice[T](self, options: Sequence[T]) -> T:
        """Return one of the options."""
        return options[self.randint(0, len(options) - 1)]
