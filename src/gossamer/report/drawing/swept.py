"""The settings that were swept: those in which some runs differ that are otherwise alike."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from gossamer.core.shell import printable
from gossamer.report.reading.records import Record, by_seeds, differing_settings, table_rows

Row = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Swept:
    """A setting with several values, and the results for them.

    Args:
        key: the setting.
        values: as they were written; numbers are in rising order.
        series: for runs that differ in nothing else, by their common name: the index of each one's
            value, and its row of the table. Runs that have failed or not ended are left out.
    """

    key: str
    values: Sequence[str]
    series: Mapping[str, Sequence[tuple[int, Row]]]


def swept_settings(records: Sequence[Record]) -> list[Swept]:
    """Return the settings that a comparison has swept, or that runs were given one by one."""
    groups = by_seeds(records)
    runs = [
        (group[0], row)
        for group, row in zip(groups.values(), table_rows(records), strict=True)
        if all(record.state == "finished" for record in group)
    ]
    keys = differing_settings([record for record, _ in runs])
    found = (
        _swept(key, runs, list(keys)) or _swept(key, runs, None)
        for key in keys
        if key not in ("method.name", "seed")
    )
    return [swept for swept in found if swept is not None]


def _swept(
    key: str, runs: Sequence[tuple[Record, Row]], differing: Sequence[str] | None
) -> Swept | None:
    """Return the results against one setting; None where no two runs differ in that alone.

    Args:
        differing: the settings that are not the same in all runs. None: runs are alike if their
            labels are, up to this setting. What follows in a label was tuned for each value.
    """
    # Other inner steps bring other rounds with them.
    follows = ("seed", key, *(["train.rounds"] if key == "method.inner_steps" else []))
    written = re.compile(rf" {re.escape(key.rpartition('.')[2])}=(\S+)")
    alike: dict[str, dict[str, tuple[Any, Row]]] = {}
    names: dict[str, str] = {}
    for record, row in runs:
        if (value := record.settings.get(key)) is None:
            continue
        match = written.search(row["label"])
        if differing is not None:
            others = str([record.settings.get(k) for k in differing if k not in follows])
            name = written.sub("", row["label"]) if match else printable(str(row["method"]))
        elif match:
            others = name = row["label"][: match.start()]
        else:
            continue
        names.setdefault(others, row["label"] if name in names.values() else name)
        alike.setdefault(others, {})[match[1] if match else printable(str(value))] = value, row
    series = {names[others]: found for others, found in alike.items() if len(found) > 1}
    if not series:
        return None
    values = {text: value for found in series.values() for text, (value, _) in found.items()}
    texts = list(values)
    if all(isinstance(value, int | float) for value in values.values()):
        texts.sort(key=values.__getitem__)
    return Swept(
        key,
        texts,
        {
            name: [(place, found[text][1]) for place, text in enumerate(texts) if text in found]
            for name, found in series.items()
        },
    )
