"""The rates that pairs of processes achieved, and which are relayed, as a table for people."""

from collections.abc import Iterable, Mapping, Sequence
from statistics import median
from typing import Any, NamedTuple

from rich.table import Table

from gossamer.core.units import format_megabits
from gossamer.report.tables import plain_table

_MATRIX_MAX = 8  # processes whose matrix fits into 80 columns
_SLOWEST_SHOWN = 8
_RELAYED_SHOWN = 6  # processes
_WIDTH = 80


class Pair(NamedTuple):
    """One direction between two processes, which have names such as "worker 0" or "syncer 1".

    Args:
        bytes_per_s: while payload was under way; None: there was too little to measure.
        path: "direct", "tunnel" or "relayed".
    """

    source: str
    destination: str
    bytes_per_s: float | None
    path: str


class RateTable(NamedTuple):
    """The texts of a table of pairs; the first `num_names` columns have names."""

    title: str
    headings: list[str]
    rows: list[list[str]]
    remarks: list[str]
    num_names: int

    def for_terminal(self) -> Table:
        """Return the table for a console."""
        texts = range(self.num_names)
        table = plain_table(self.title, self.headings, self.rows, texts=texts, remarks=self.remarks)
        table.padding = 0, 0, 0, 1
        table.min_width = min(max(map(len, [self.title, *self.remarks])), _WIDTH)
        return table


def pairs_of_status(status: Mapping[str, Any]) -> list[Pair]:
    """Return the pairs in a coordinator's status."""
    syncers = {row["worker"] for row in status["workers"] if row["role"] == "syncer"}

    def name(peer_id: int) -> str:
        index = peer_id - status["num_workers"]
        return f"syncer {index}" if peer_id in syncers else f"worker {peer_id}"

    return [
        Pair(name(pair["source"]), name(pair["destination"]), pair["bytes_per_s"], pair["path"])
        for pair in status["pairs"]
    ]


def pairs_of_events(events: Iterable[Mapping[str, Any]]) -> list[Pair]:
    """Return the pairs of a run from its "rates" events, oldest first.

    An event has the sums since its process began, so the newest of each process counts.
    """
    newest = {(event["destination"], event["process"]): event for event in events}
    sums: dict[tuple[str, str], tuple[float, float, str]] = {}
    for (destination, _), event in newest.items():
        for source, cell in event["sources"].items():
            num_bytes, seconds, _ = sums.get((source, destination), (0.0, 0.0, ""))
            sums[source, destination] = (
                num_bytes + cell["bytes"],
                seconds + cell["seconds"],
                cell["path"],
            )
    pairs = [
        Pair(*names, num_bytes / seconds if seconds > 0 else None, path)
        for names, (num_bytes, seconds, path) in sums.items()
    ]
    return sorted(pairs, key=lambda pair: (_order(pair.source), _order(pair.destination)))


def rate_table(
    pairs: Sequence[Pair], *, left_out: int = 0, matrix_max: int = _MATRIX_MAX
) -> RateTable | None:
    """Return a matrix of all pairs, or among many processes the slowest; None if none is known.

    Args:
        left_out: the number of further pairs, which are not the slowest.
        matrix_max: the most processes that a matrix may have.
    """
    # A relay carries both directions, and one end may not have had to connect yet.
    relayed = {frozenset(pair[:2]) for pair in pairs if pair.path == "relayed"}
    rates = {pair[:2]: pair.bytes_per_s for pair in pairs if pair.bytes_per_s is not None}
    names = sorted({name for pair in (*rates, *relayed) for name in pair}, key=_order)
    if not names:
        return None
    if len(names) <= matrix_max and not left_out:
        return _matrix(names, rates, relayed)
    return _slowest(rates, relayed, left_out)


def _matrix(
    names: Sequence[str], rates: Mapping[tuple[str, str], float], relayed: set[frozenset[str]]
) -> RateTable:
    def cell(source: str, destination: str) -> str:
        if source == destination:
            return ""
        rate = rates.get((source, destination))
        mark = "*" if frozenset((source, destination)) in relayed else ""
        return mark + ("-" if rate is None else format_megabits(rate))

    short = [name.removeprefix("worker ") for name in names]
    rows = [[source, *(cell(source, destination) for destination in names)] for source in names]
    cells = [text for row in rows for text in row[1:]]
    legend = ["* relayed"] * bool(relayed)
    legend += ["- no payload measured"] * any(text.endswith("-") for text in cells)
    remarks = ["; ".join(legend)] if legend else []
    if any(name.startswith("syncer") for name in names):
        remarks.append("A syncer is the process that merges the workers' updates.")
    return RateTable("Mbit/s achieved, from row to column", ["", *short], rows, remarks, 1)


def _slowest(
    rates: Mapping[tuple[str, str], float], relayed: set[frozenset[str]], left_out: int
) -> RateTable:
    rows = [
        [*pair, "relayed" if frozenset(pair) in relayed else "", format_megabits(rates[pair])]
        for pair in sorted(rates, key=rates.__getitem__)[:_SLOWEST_SHOWN]
    ]
    remarks = []
    if left_out:
        remarks.append(f"{left_out:,} more pairs, none of the slowest, are left out.")
    elif rates:
        middle, most = format_megabits(median(rates.values())), format_megabits(max(rates.values()))
        remarks.append(f"Of {len(rates):,} pairs the median has {middle}, the fastest {most}.")
    remarks += _relayed_lines(relayed)
    return RateTable("The slowest pairs", ["from", "to", "", "Mbit/s"], rows, remarks, 3)


def _relayed_lines(relayed: set[frozenset[str]]) -> list[str]:
    """Return a line for each process with relayed pairs; each pair is named once."""
    partners: dict[str, list[str]] = {}
    for first, second in (sorted(pair, key=_order) for pair in relayed):
        partners.setdefault(first, []).append(second)
    names = sorted(partners, key=_order)
    lines = [f"Relayed: {name} with {_listed(partners[name])}" for name in names[:_RELAYED_SHOWN]]
    if more := sum(len(partners[name]) for name in names[_RELAYED_SHOWN:]):
        lines.append(f"Relayed: {more:,} more; --json lists them")
    return lines


def _listed(names: Iterable[str]) -> str:
    """Return names with ranges of indices, such as "workers 1-4, 7 and syncer 0"."""
    ranges: dict[str, list[list[int]]] = {}
    for name in sorted(names, key=_order):
        role, index = name.split()
        own = ranges.setdefault(role, [])
        if own and own[-1][-1] == int(index) - 1:
            own[-1].append(int(index))
        else:
            own.append([int(index)])
    return " and ".join(
        f"{role}{'s' * (sum(map(len, own)) > 1)} "
        + ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in own)
        for role, own in ranges.items()
    )


def _order(name: str) -> tuple[bool, int]:
    role, index = name.split()
    return role != "worker", int(index)
