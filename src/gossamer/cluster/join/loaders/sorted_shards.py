"""The check of whether a stream's shards are sorted, by class or by source."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any

from torch.utils._pytree import keystr, tree_leaves_with_path

_ROWS = 16  # read from the start of a shard
_RUNS_MAX = 2  # of equal values in these; two shuffled classes have so few once in 2,000 shards
_SHARDS_MAX = 10


def sorting_field(rows_of: Callable[[int], Iterable[Any]], count: int) -> str | None:
    """Return a field whose value lasts within a shard, and is another one in a later shard.

    If no value lasts in the first shard, no other one is opened.
    """
    first = _lasting_values(rows_of(0))
    for index in range(count - 1, 0, -count // _SHARDS_MAX) if first else ():
        for field, values in _lasting_values(rows_of(index)).items():
            if field in first and values.isdisjoint(first[field]):
                return field
    return None


def _lasting_values(rows: Iterable[Any]) -> dict[str, set[object]]:
    """Return the values of each field that hardly changes in the first rows."""
    columns = defaultdict[str, list[object]](list)
    for row in itertools.islice(rows, _ROWS):
        for path, value in tree_leaves_with_path(row, lambda part: isinstance(part, list)):
            if isinstance(value, int | float | str | bytes):
                columns[keystr(path)].append(value)
    return {
        field: set(values)
        for field, values in columns.items()
        if len(values) == _ROWS
        and len([*itertools.groupby(values)]) <= _RUNS_MAX
        and not field.startswith("['__")  # WebDataset adds the shard's own name
    }
