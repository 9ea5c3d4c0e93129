"""A plan for several values of one setting."""

import math

from gossamer.core.checks import PLAN_POINTS_MAX, check_limit, prefixed
from gossamer.core.units import (
    format_count,
    parse_count,
    parse_duration,
    parse_latency,
    parse_rate,
    units_needed,
    write_duration,
)
from gossamer.errors import ConfigError, nearest
from gossamer.lab.plan.links import scaled
from gossamer.lab.plan.network_costs import with_latency
from gossamer.lab.plan.question import Question, with_batch

_POINTS = 7


def _write_rate(bytes_per_s: float) -> str:
    """Return "4.1Gbit/s", with the three digits that a label has room for."""
    for unit, size in (("Gbit/s", 1e9 / 8), ("Mbit/s", 1e6 / 8), ("kbit/s", 1e3 / 8)):
        if bytes_per_s >= size:
            return f"{bytes_per_s / size:.3g}{unit}"
    return f"{8 * bytes_per_s:.3g}bit/s"


_KINDS = {
    "network.bandwidth": (parse_rate, _write_rate),
    "network.latency": (parse_latency, write_duration),
    "failure_time": (parse_duration, write_duration),
    "step_time": (parse_duration, write_duration),
    "inner_steps": (parse_count, format_count),
    "step_tokens": (parse_count, format_count),
    "failures": (parse_count, format_count),
}


def parse_sweep(text: str) -> tuple[str, list[float], list[str]]:
    """Return the key, the values and their labels of "KEY=LOW..HIGH" or "KEY=A,B,C".

    Between LOW and HIGH are seven values, each the same factor above the last. Raises
    `ConfigError`.
    """
    key, equals, given = text.partition("=")
    if not equals:
        raise ConfigError(
            f"--sweep {text!r}: KEY=LOW..HIGH expected, such as "
            f"network.bandwidth=50Mbit/s..10Gbit/s, or KEY=A,B,C"
        )
    key = key.strip()
    if key not in _KINDS:
        raise ConfigError(f"--sweep {key!r}: cannot be swept; {nearest(key, _KINDS)}")
    parse, write = _KINDS[key]
    check_limit(given.count(",") + 1, PLAN_POINTS_MAX, "--sweep: values")
    low, dots, high = given.partition("..")
    with prefixed(f"--sweep {key}", ValueError), units_needed():
        values = [parse(part) for part in ([low, high] if dots else given.split(","))]
    if min(values) <= 0 or (dots and values[0] >= values[1]):
        raise ConfigError(f"--sweep {key}: numbers above 0, the lower one first; got {given!r}")
    if dots:
        ratio = values[1] / values[0]
        if math.isinf(ratio):
            raise ConfigError(f"--sweep {key}: the ends of {given!r} are too far apart")
        unit = 1 / 8 if parse is parse_rate else 1.0  # rates are read in bits
        between = [values[0] * ratio ** (i / (_POINTS - 1)) for i in range(1, _POINTS - 1)]
        values = [values[0], *(unit * _rounded(value / unit) for value in between), values[1]]
    if key == "inner_steps":
        values = [float(max(1, round(value))) for value in values]
    values = sorted(set(values))
    return key, values, [write(value) for value in values]


def _rounded(value: float) -> float:
    """Return a value with two digits, as labels have little room."""
    return round(value, 1 - math.floor(math.log10(value)))


def with_value(question: Question, key: str, value: float) -> Question:
    """Return the question with another value. With the bandwidth all links change in proportion."""
    network = question.network
    if key == "network.bandwidth":
        return question.changed({"network": scaled(network, value / network.bandwidth)})
    if key == "network.latency":
        return question.changed({"network": with_latency(network, value)})
    if key == "step_tokens" and value * question.inner_steps <= question.tokens:
        return with_batch(question.changed({key: value}))
    return question.changed({key: round(value) if key == "inner_steps" else value})
