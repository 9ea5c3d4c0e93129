"""Sizes, rates and durations as people write them: "100Mbit/s", "1.5B", "30 ms", "1h30m".

Plain numbers are taken in the base unit: seconds, bytes per second, parameters. The planner
needs a rate with its unit, as `--link 100` could mean anything. Letter case counts only where it
tells bits from bytes. Each parser returns a finite number or raises `ValueError` with one line,
which gives both readings of a value that has two.

An estimate is a `Range`, which is written with both its ends.
"""

import contextlib
import math
import re
import reprlib
import sys
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Annotated, Any, NamedTuple

from pydantic import BeforeValidator, PlainSerializer, SerializationInfo

from gossamer.notices import notify_once

_LENGTH_MAX = 100  # characters of a quantity
_TYPOGRAPHY = str.maketrans(
    {
        "\N{MINUS SIGN}": "-",
        "\N{MICRO SIGN}": "u",
        "\N{GREEK SMALL LETTER MU}": "u",
        "\N{RIGHT SINGLE QUOTATION MARK}": "'",
    }
)
# A number with all that may separate its digits, and its unit.
_TERM = r"((?:\d+(?:[.,_' ]\d+)*\.?|\.\d+)(?:[eE][+-]?\d+)?) ?((?:[A-Za-z][A-Za-z/ ]*)?)"
_PLAIN = re.compile(r"(\d+(_\d+)*\.?\d*|\.\d+)([eE].*)?")
_GROUPED = re.compile(r"[1-9]\d{0,2}([,' ])\d{3}(\1\d{3})*(\.\d*)?")
_CLOCK = re.compile(r"(?:(\d+)-(?=.*:.*:))?(\d+):([0-5]\d)(?::([0-5]\d(?:\.\d+)?))?")  # as Slurm's

_DURATIONS = {
    name: seconds
    for seconds, names in (
        (1e-9, "ns nsec nanosecond nanoseconds"),
        (1e-6, "us usec microsecond microseconds"),
        (1e-3, "ms msec msecs millis millisecond milliseconds"),
        (1.0, "s sec secs second seconds"),
        (60.0, "m min mins minute minutes"),
        (3600.0, "h hr hrs hour hours"),
        (86400.0, "d day days"),
        (604800.0, "w wk week weeks"),
        (365 * 86400.0, "y yr yrs year years"),
    )
    for name in names.split()
} | {"": 1.0}
_DURATION_MAX_S = 1e12  # 30 thousand years: its nanoseconds can still be counted
_LATENCY_DOUBTED_S = 0.5  # more than by way of a geostationary satellite

_DECIMAL = {"": 1.0, "k": 1e3, "m": 1e6, "g": 1e9, "t": 1e12, "p": 1e15, "e": 1e18}
_PREFIXES = _DECIMAL | {"kilo": 1e3, "mega": 1e6, "giga": 1e9, "tera": 1e12, "peta": 1e15}


_PREFIXES |= {"ki": 2.0**10, "mi": 2.0**20, "gi": 2.0**30, "ti": 2.0**40}
_PREFIX = "|".join(_PREFIXES)
_RATE_UNIT = re.compile(
    rf"({_PREFIX}) ?(bits?|bytes?|b|)(ps|(?: ?/ ?| per )s(?:ec|econd)?|)", re.IGNORECASE
)
_COUNTS = {"": 1.0, "k": 1e3, "m": 1e6, "g": 1e9, "b": 1e9, "t": 1e12, "p": 1e15}
_COUNTS |= {"thousand": 1e3, "million": 1e6, "bn": 1e9, "billion": 1e9, "trillion": 1e12}

_needs_units: ContextVar[bool] = ContextVar("needs_units", default=False)


@contextlib.contextmanager
def units_needed() -> Iterator[None]:
    """Refuse rates without a unit within: what is read there was written by a person."""
    token = _needs_units.set(True)
    try:
        yield
    finally:
        _needs_units.reset(token)


class _UnreadableError(ValueError):
    """A quantity cannot be read; the message, if there is one, says why."""


@dataclass(frozen=True, slots=True)
class _Quantity:
    """A kind of quantity.

    Args:
        expected: how its errors begin.
        units: the main ones, for errors.
        read: returns the value of a text without a sign; raises `_UnreadableError`.
    """

    expected: str
    units: str
    read: Callable[[str], float]

    def parse(self, value: object) -> float:
        """Return the value in the base unit. Raises `ValueError`."""
        try:
            number = self._number(value)
            if abs(number) > sys.float_info.max:
                raise _UnreadableError("not a finite number")
        except _UnreadableError as error:
            why = str(error) or f"units: {self.units}"
            raise ValueError(f"{self.expected}; got {reprlib.repr(value)} ({why})") from None
        if math.isnan(number):
            raise ValueError(f"{self.expected}; got NaN")
        return float(number)

    def _number(self, value: object) -> float:
        if isinstance(value, int | float) and not isinstance(value, bool):
            return value
        if not isinstance(value, str) or len(value) > _LENGTH_MAX:
            raise _UnreadableError
        text = " ".join(value.translate(_TYPOGRAPHY).split())
        return -self.read(text[1:]) if text.startswith("-") else self.read(text.removeprefix("+"))


def _term(text: str) -> tuple[float, str]:
    """Return the number and the unit of "1,000 Mbit/s"."""
    match = re.fullmatch(_TERM, text)
    if match is None:
        raise _UnreadableError
    digits, unit = match.groups()
    if _PLAIN.fullmatch(digits):
        return float(digits), unit
    whole, _, rest = digits.partition(",")
    if whole.isdecimal() and rest.isdecimal():
        if not _GROUPED.fullmatch(digits):
            raise _UnreadableError(
                f"a comma separates thousands or values; for a fraction write {whole}.{rest}"
            )
        if rest != "000":
            raise _UnreadableError(
                f"ambiguous: the comma may be a decimal point; write {whole}{rest} or "
                f"{whole}.{rest}"
            )
    if not _GROUPED.fullmatch(digits):
        raise _UnreadableError("write the number as in 1234.5 or 1,234.5")
    return float(re.sub("[,' ]", "", digits)), unit


def _scaled_term(text: str, factors: dict[str, float], ending: str) -> float:
    """Return a number times the factor of its unit, which may have an `ending` without meaning."""
    number, unit = _term(text)
    name = re.sub(f" ?({ending})$", "", unit.lower())
    if name not in factors:
        raise _UnreadableError
    return number * factors[name]


def _read_duration(text: str) -> float:
    if clock := _CLOCK.fullmatch(text):
        days, first, second, third = clock.groups()
        if third is None:
            raise _UnreadableError(f"ambiguous: write {first}h{second}min or {first}min{second}s")
        return 3600.0 * (24 * int(days or 0) + int(first)) + 60 * int(second) + float(third)
    # A term ends with its unit, which the "e" of "1e3" is not.
    terms = re.split(r"(?<=[A-Za-z])(?<![\d.][eE]),?(?: and)? ?(?=\d)", text)
    seconds = 0.0
    larger = math.inf
    for number, unit in map(_term, terms):
        if unit == "M":
            raise _UnreadableError("ambiguous: M may be minutes or months; write min, or days as d")
        if unit.lower() not in _DURATIONS:
            raise _UnreadableError
        size = _DURATIONS[unit.lower()]
        if size >= larger or (not unit and len(terms) > 1):
            raise _UnreadableError("each part needs a unit, the largest first, as in 1h30min")
        seconds += number * size
        larger = size
    return seconds


def _read_rate(text: str) -> float:
    number, unit = _term(text)
    match = _RATE_UNIT.fullmatch("Gbit" if unit.lower() in ("gbe", "gige") else unit)
    if match is None or not any(match.groups()[:2]):
        raise _UnreadableError
    prefix, what, per_second = match.groups()
    letter = prefix[:1].upper() + ("i" if prefix[1:].lower() == "i" else "")
    both = f"write {letter}bit/s for bits or {letter}B/s for bytes, which is 8 times as much"
    is_bits = what == "b" or what.lower().startswith("bit")
    if not per_second and what and not what.lower().startswith("bit"):  # lines are sold as "1 Gbit"
        raise _UnreadableError(f"that is a size; {both}")
    # The case of a lone B says nothing where all letters have the same, but "mbps" is always bits.
    is_lower = what == "b" and prefix not in ("", "k") and unit.islower() and per_second != "ps"
    if not what or is_lower or (what == "B" and unit.isupper()):
        raise _UnreadableError(f"ambiguous: {both}")
    return number * (_PREFIXES[prefix.lower()] / (8 if is_bits else 1))


_DURATION = _Quantity(
    'a duration expected, such as "30ms"', "ns, us, ms, s, min, h, d, w, y", _read_duration
)
_RATE = _Quantity(
    'a data rate expected, such as "100Mbit/s"', "bit/s, bps or B/s, with k, M, G or T", _read_rate
)
_SIZE = _Quantity(
    'a size expected, such as "64MB"',
    "B, with k, M, G, T or Ki, Mi, Gi, Ti",
    lambda text: _scaled_term(text, _PREFIXES, "b|bytes?"),
)
_COUNT = _Quantity(
    'a count expected, such as "1.5B"',
    "k, M, B, T",
    lambda text: _scaled_term(text, _COUNTS, "tokens|samples|params|parameters|flops|flop/s"),
)


def parse_duration(value: object) -> float:
    """Return seconds from "2.355s", "30 ms", "10 minutes", "1h30m", "01:30:00" or a number."""
    # TOML reads HH:MM:SS without quotes as a time of day.
    seconds = _DURATION.parse(str(value) if hasattr(value, "isoformat") else value)
    if abs(seconds) > _DURATION_MAX_S:
        raise ValueError(f"at most {_DURATION_MAX_S:g} s expected; got {reprlib.repr(value)}")
    return seconds


def parse_latency(value: object) -> float:
    """Return seconds as `parse_duration` does, and warn of a number that looks like milliseconds.

    Settings that are copied pass here again, as floats, so a float is doubted only within
    `units_needed`.
    """
    seconds = parse_duration(value)
    last = str(value).strip()[-1]
    if last == "m":
        raise ValueError(f"{value!r} is ambiguous as a latency; write ms, or min for minutes")
    is_typed = _needs_units.get() or not isinstance(value, float)
    if is_typed and not (last.isalpha() or ":" in str(value)) and seconds >= _LATENCY_DOUBTED_S:
        notify_once(
            "unit_missing",
            f"latency = {seconds:g} has no unit, and is read as {seconds:g} seconds; write "
            f'"{seconds:g}ms" for milliseconds, or "{seconds:g}s"',
        )
    return seconds


def parse_rate(value: object) -> float:
    """Return bytes per second from "100Mbit/s", "1Gb/s", "12.5 MB/s" or a number of them."""
    rate = _RATE.parse(value)
    if not isinstance(value, str) and _needs_units.get():
        raise ValueError(f'a data rate with its unit expected, such as "100Mbit/s"; got {value}')
    return rate


def parse_size(value: object) -> float:
    """Return bytes from "64MB", "1 GiB", "80g" or a number of bytes."""
    return _SIZE.parse(value)


def parse_count(value: object) -> float:
    """Return a count from "1.5B" (1.5e9), "300k", "2 trillion", "1,000,000" or a number."""
    return _COUNT.parse(value)


def write_duration(seconds: float) -> str:
    """Return "30ms" or "4.71s": text that `parse_duration` reads as exactly `seconds`."""
    return _exact(seconds, {"h": 3600.0, "min": 60.0, "s": 1.0, "ms": 1e-3}, "s", parse_duration)


def write_rate(bytes_per_s: float) -> str:
    """Return "100Mbit/s": text that `parse_rate` reads as exactly `bytes_per_s`."""
    units = {f"{prefix}bit/s": _DECIMAL[prefix.lower()] / 8 for prefix in ("T", "G", "M", "k", "")}
    return _exact(bytes_per_s, units, "B/s", parse_rate)


def _exact(
    value: float, units: dict[str, float], base: str, parse: Callable[[object], float]
) -> str:
    """Return `value` in the largest unit of which it is a short multiple, else in `base`.

    What is less than one of the smallest unit is written in that.
    """
    smallest = min(units.values())
    for unit, size in units.items():
        text = f"{value / size:.6g}{unit}"
        fits = abs(value) >= size or (size == smallest and value != 0)
        if fits and "e" not in text and parse(text) == value:
            return text
    return f"{value:.17g}{base}" if parse(f"{value:g}{base}") != value else f"{value:g}{base}"


def _written(write: Callable[[float], str]) -> PlainSerializer:
    """Return a serializer that writes units where `model_dump` is given `WITH_UNITS`."""

    def serialize(value: float, info: SerializationInfo) -> Any:
        return write(value) if info.context == WITH_UNITS and value is not None else value

    return PlainSerializer(serialize)


WITH_UNITS = {"units": True}
"""The context of `model_dump` for files that people read."""

_WRITTEN_DURATION = _written(write_duration)
Duration = Annotated[float, BeforeValidator(parse_duration), _WRITTEN_DURATION]
Latency = Annotated[float, BeforeValidator(parse_latency), _WRITTEN_DURATION]
Rate = Annotated[float, BeforeValidator(parse_rate), _written(write_rate)]
Size = Annotated[float, BeforeValidator(parse_size)]
Count = Annotated[float, BeforeValidator(parse_count)]


def format_bytes(num_bytes: float) -> str:
    """Return a size such as "3 GB", with decimal prefixes, as network equipment counts."""
    return _scaled(num_bytes, "B")


def format_megabits(bytes_per_s: float) -> str:
    """Return a rate as a number of Mbit/s, with three digits or as a whole number."""
    value = 8e-6 * bytes_per_s
    return f"{value:.0f}" if value >= 100 else f"{value:.3g}" if value >= 0.1 else f"{value:.3f}"


def format_count(count: float) -> str:
    """Return a count such as "1.5B" or "875k"."""
    count = _three_digits(count)
    for limit, suffix in ((1e12, "T"), (1e9, "B"), (1e6, "M"), (1e3, "k")):
        if abs(count) >= limit:
            return f"{count / limit:.3g}{suffix}"
    return f"{count:.3g}"


def format_workers(count: int) -> str:
    """Return a number of workers in words: "1 worker", "4 workers"."""
    return f"{count} worker{'' if count == 1 else 's'}"


def format_duration(seconds: float) -> str:
    """Return a duration such as "45.2 s", "3.5 min" or "2.7 years", never thousands of days."""
    if abs(seconds) >= 1000 * 86400.0:
        return f"{seconds / (365 * 86400.0):,.1f} years"
    for limit, suffix in ((2 * 86400.0, "d"), (3600.0, "h"), (60.0, "min")):
        if abs(seconds) >= limit:
            unit = 86400.0 if suffix == "d" else limit
            return f"{seconds / unit:.1f} {suffix}"
    return f"{seconds:.3g} s"


def _scaled(value: float, unit: str) -> str:
    value = _three_digits(value)
    units = ((1e18, "E"), (1e15, "P"), (1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k"))
    for limit, prefix in units:
        if abs(value) >= limit:
            return f"{value / limit:.3g} {prefix}{unit}"
    return f"{value:.3g} {unit}"


def _three_digits(value: float) -> float:
    """Return what is shown of a value, by which its prefix is chosen: 999.9 MB are 1 GB."""
    return float(f"{value:.3g}")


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
