"""Sizes, rates and durations as people write them: "100Mbit/s", "1.5B", "30 ms".

Plain numbers are taken in the base unit: seconds, bytes per second, parameters. The planner
needs a rate with its unit, as `--link 100` could mean anything.
"""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Annotated, Any

from pydantic import BeforeValidator, PlainSerializer, SerializationInfo

_NUMBER = re.compile(r"^\s*([+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?)\s*([A-Za-z/%]*)\s*$")

_DURATIONS = {
    "": 1.0,
    "ns": 1e-9,
    "us": 1e-6,
    "ms": 1e-3,
    "s": 1.0,
    "min": 60.0,
    "h": 3600.0,
    "d": 86400.0,
    "w": 604800.0,
}
_DECIMAL = {"": 1.0, "k": 1e3, "K": 1e3, "M": 1e6, "G": 1e9, "T": 1e12, "P": 1e15}
_BINARY = {"Ki": 2.0**10, "Mi": 2.0**20, "Gi": 2.0**30, "Ti": 2.0**40}
_RATES = {f"{p}bit/s": f / 8 for p, f in _DECIMAL.items()}
_RATES |= {f"{p}bps": f / 8 for p, f in _DECIMAL.items()}
_RATES |= {f"{p}B/s": f for p, f in (_DECIMAL | _BINARY).items()}
_SIZES = {f"{p}B": f for p, f in (_DECIMAL | _BINARY).items()} | {"": 1.0}
_DURATION_MAX_S = 1e12  # 30 thousand years: its nanoseconds can still be counted
_COUNTS = {
    "": 1.0,
    "k": 1e3,
    "K": 1e3,
    "m": 1e6,
    "M": 1e6,
    "G": 1e9,
    "b": 1e9,
    "B": 1e9,
    "t": 1e12,
    "T": 1e12,
}


_needs_units: ContextVar[bool] = ContextVar("needs_units", default=False)


@contextlib.contextmanager
def units_needed() -> Iterator[None]:
    """Refuse rates without a unit within: what is read there was written by a person."""
    token = _needs_units.set(True)
    try:
        yield
    finally:
        _needs_units.reset(token)


def _parse(value: object, units: dict[str, float], what: str, example: str) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float | str):
        raise ValueError(f"{what} expected, such as {example}; got {value!r}")
    if isinstance(value, str):
        match = _NUMBER.match(value)
        if match is None or match.group(2) not in units:
            known = ", ".join(u for u in units if u)
            raise ValueError(f"{what} expected, such as {example}; got {value!r} (units: {known})")
        value = float(match.group(1)) * units[match.group(2)]
    if math.isnan(value):
        raise ValueError(f"{what} expected, such as {example}; got NaN")
    return float(value)


def parse_duration(value: object) -> float:
    """Return seconds from "2.355s", "30 ms", "1.5h" or a number of seconds."""
    seconds = _parse(value, _DURATIONS, "a duration", '"30ms"')
    if abs(seconds) > _DURATION_MAX_S:
        raise ValueError(f"at most {_DURATION_MAX_S:g} s expected; got {value!r}")
    return seconds


def parse_rate(value: object) -> float:
    """Return bytes per second from "100Mbit/s", "12.5 MB/s" or a number of bytes per second."""
    is_bare = (
        isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value)
    )
    if is_bare and _needs_units.get():
        raise ValueError(f'a data rate with its unit expected, such as "100Mbit/s"; got {value}')
    return _parse(value, _RATES, "a data rate", '"100Mbit/s"')


def parse_size(value: object) -> float:
    """Return bytes from "64MB", "1 GiB" or a number of bytes."""
    return _parse(value, _SIZES, "a size", '"64MB"')


def parse_count(value: object) -> float:
    """Return a count from "1.5B" (1.5e9), "300k" or a number."""
    return _parse(value, _COUNTS, "a count", '"1.5B"')


def write_duration(seconds: float) -> str:
    """Return "30ms" or "4.71s": text that `parse_duration` reads as exactly `seconds`."""
    return _exact(seconds, {"h": 3600.0, "min": 60.0, "s": 1.0, "ms": 1e-3}, "s", parse_duration)


def write_rate(bytes_per_s: float) -> str:
    """Return "100Mbit/s": text that `parse_rate` reads as exactly `bytes_per_s`."""
    units = {f"{prefix}bit/s": _RATES[f"{prefix}bit/s"] for prefix in ("T", "G", "M", "k", "")}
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

Duration = Annotated[float, BeforeValidator(parse_duration), _written(write_duration)]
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
