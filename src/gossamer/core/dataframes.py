"""The events of a run as pandas tables: the extra `tables`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from gossamer.core.metrics import flattened
from gossamer.core.shell import needs_extra

if TYPE_CHECKING:
    from pandas import DataFrame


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
