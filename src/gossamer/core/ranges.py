"""The range of an estimate, and its written forms."""

import math
from typing import NamedTuple

from gossamer.core.units import format_duration


class Range(NamedTuple):
    """The lowest and the highest estimate of a quantity; infinite: out of reach."""

    low: float
    high: float

    @property
    def middle(self) -> float:
        """The geometric mean of the ends."""
        return math.sqrt(self.low * self.high)

    def times(self, factor: float) -> Range:
        """Return the range with both ends multiplied."""
        return Range(self.low * factor, self.high * factor)

    def plus(self, amount: float) -> Range:
        """Return the range with an amount added to both ends."""
        return Range(self.low + amount, self.high + amount)


def format_span(low: str, high: str, between: str = " to ") -> str:
    """Return "2 to 3 d" for "2 d" and "3 d", and one of them if they are equal."""
    if low == high:
        return low
    number, _, unit = low.partition(" ")
    has_same_unit = high.endswith(f" {unit}")
    start = number if has_same_unit else low
    return f"{start}{between}{high}"


def format_factors(factors: Range, between: str = " to ") -> str:
    """Return "1.10 to 1.65"."""
    return format_span(f"{factors.low:.2f}", f"{factors.high:.2f}", between)


def format_durations(times: Range, between: str = " to ") -> str:
    """Return "6.2 to 9.5 min" for a range of seconds."""
    low, high = ("never" if time_s == math.inf else format_duration(time_s) for time_s in times)
    return format_span(low, high, between)
