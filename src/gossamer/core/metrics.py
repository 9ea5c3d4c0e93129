"""The table of metrics, which drives journals, the history, pages, trackers and Prometheus.

A new metric is an entry of `METRICS`, and a field of that name in the worker's "boundary" event
(`cluster.process.worker`). Values of `ctx.record` and `run.log` need no entry: events carry them in
the mapping `logged`.

Over a run, the values become pandas tables (the extra `tables`), or curves that are `thinned`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from gossamer import events
from gossamer.core.shell import needs_extra

if TYPE_CHECKING:
    from pandas import DataFrame


NAMES_MAX = 64  # logged by one process; with the next limit, a round fits into one sent event
NAME_BYTES_MAX = 64


def mean(values: Sequence[float]) -> float:
    """Return the mean, also of values that are not finite."""
    return sum(values) / len(values)


@dataclass(frozen=True)
class Metric:
    """A figure of one site in one round.

    Args:
        title: the heading of its curves.
        unit: shown after the title.
        is_linear: drawn from zero, and never on a logarithmic axis.
        reduction: makes the run's value of the sites' values.
        peak: its highest (1) or lowest (-1) values survive when a long curve is thinned.
        gauge: its name in Prometheus after "gossamer_site_", if not the name in `METRICS`.
        of_run: the name of the run's value, if not the name in `METRICS`.
    """

    title: str
    help: str
    unit: str = ""
    reduction: Callable[[Sequence[float]], float] = mean
    is_linear: bool = False
    peak: int = 0
    gauge: str = ""
    of_run: str = ""


GOODPUT_MEANING = "the share of the sites' time whose work reaches the model"

METRICS = {
    "loss": Metric("Training loss", "Mean over the round's steps.", peak=1, of_run="train_loss"),
    "update_norm": Metric("Update norm (L2)", "Size of the site's own change.", peak=1),
    "learning_rate": Metric(
        "Learning rate", "Of the first parameter group, with the run's scaling.", is_linear=True
    ),
    "tokens_per_s": Metric(
        "Throughput",
        "Including waits.",
        unit="tokens or samples per second",
        reduction=sum,
        is_linear=True,
        peak=-1,
        gauge="tokens_per_second",
    ),
    "blocked_s": Metric(
        "Waits in each round",
        "Time without training.",
        "s",
        is_linear=True,
        peak=1,
        gauge="wait_seconds",
    ),
    "goodput": Metric(
        "Goodput so far",
        "Share of the time whose work reaches the model.",
        is_linear=True,
        gauge="goodput_ratio",
    ),
    "utilization": Metric(
        "Utilisation so far",
        "Share of the time spent training.",
        is_linear=True,
        gauge="utilization_ratio",
    ),
}

LINK_SHORTFALL = "link_shortfall"
"""A learner's record for each pull: the factor by which links are too slow for a dense merge."""

SLICE_TIMES = "slice_times"
"""A key of `bytes_by_kind` in runs whose gossip was replaced by an all-reduce of slices."""

EFFECTIVE_STEPS = "effective_inner_steps"
"""Recorded by a learner: its steps between two merges of one fragment, the effective H."""

OVERWRITTEN_STEPS = "overwritten_steps"
"""Recorded by a learner that has lost unmerged steps, whose examples are to be read again."""

RECORD_TITLES = {
    EFFECTIVE_STEPS: "Steps between two merges",
    OVERWRITTEN_STEPS: "Steps that were lost before a merge",
    LINK_SHORTFALL: "Factor by which the links are too slow for whole merges",
    "discarded_s": "Training that no merge has used (s)",
    "discarded_tokens": "Training that no merge has used (tokens or samples)",
    "last_merge_s": "Wait for the last merge (s)",
    "final_model_s": "Wait for the final model (s)",
}
"""The headings of the curves that the default method records."""

AGES = {"exchange": "merge or mix", "checkpoint": "checkpoint", "upload": "upload"}
"""What a process does again and again, by name; it reports the time since each was last done."""

# The other columns of a table of rounds, and the keys that trackers keep for themselves.
_TAKEN = frozenset(("run", "seed", "step", "time", "timestamp", "project", "metrics")).union(
    *(fields.__annotations__ for fields in (events.Carried, events.Round, events.Measurement))
)


def is_name(name: object) -> bool:
    """Return whether a value may be logged under this name."""
    return isinstance(name, str) and name.isprintable() and 0 < len(name.encode()) <= NAME_BYTES_MAX


def site_metrics(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the metrics among the fields of a site's round, None if unknown, and any `logged`."""
    logged = {"logged": fields["logged"]} if fields.get("logged") else {}
    return {name: fields.get(name) for name in METRICS} | logged


def over_sites(rows: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the run's values of the metrics that any site has in a round."""
    found: dict[str, Any] = {
        metric.of_run or name: metric.reduction(values)
        for name, metric in METRICS.items()
        if (values := _known(rows, name))
    }
    for name in logged_names(rows):
        values = _known((row.get("logged", {}) for row in rows), name)
        found.setdefault("logged", {})[name] = mean(values) if values else None
    return found


def _known(rows: Iterable[Mapping[str, Any]], name: str) -> list[float]:
    return [row[name] for row in rows if row.get(name) is not None]


def logged_names(rows: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return the names that were logged in any of these events."""
    return sorted({name for row in rows for name in row.get("logged", ())})


def flattened(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return an event with its logged values as fields; a name that is taken gets "logged/"."""
    found = dict(fields)
    for name, value in found.pop("logged", {}).items():
        is_taken = name in found or name in METRICS or name in _TAKEN
        found[f"logged/{name}" if is_taken else name] = value
    return found


def rounds_of(events: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return a row for each round: the figures at its end, and its evaluation."""
    rows: dict[int, dict[str, Any]] = {}
    for event in events:
        if event["kind"] in ("round", "measure"):
            fields = {k: v for k, v in event.items() if k not in ("kind", "schema_version")}
            rows.setdefault(event["round"], {}).update(flattened(fields))
    return [rows[index] for index in sorted(rows)]


def frame(rows: Sequence[Mapping[str, Any]]) -> DataFrame:
    """Return rows as a pandas table. Raises `ConfigError` where pandas is not installed."""
    with needs_extra("tables", "a table of results"):
        import pandas
    return pandas.DataFrame([dict(row) for row in rows])


def thinned(rounds: Sequence[int], peaks: Sequence[Sequence[float]], num_spans: int) -> list[int]:
    """Return the indices of the points to keep, in order.

    The rounds are cut into at most `num_spans` spans. Each keeps its last point, and the greatest
    of each column of `peaks`. Their length is a power of two, so that a curve that grows can be
    thinned again without losing a span's peak. Where the rounds go back, both ends stay.
    """
    if not rounds:
        return []
    shift = ((max(rounds) - min(rounds)) // max(1, num_spans - 1)).bit_length()
    kept, first = {0}, 0
    for end in range(1, len(rounds) + 1):
        goes_back = end < len(rounds) and rounds[end] < rounds[end - 1]
        if goes_back:
            kept.add(end)
        if goes_back or end == len(rounds) or rounds[end] >> shift != rounds[first] >> shift:
            kept.add(end - 1)
            kept.update(max(range(first, end), key=column.__getitem__) for column in peaks)
            first = end
    return sorted(kept)
