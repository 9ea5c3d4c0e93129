"""Tables of runs and other figures, for the terminal and the report page.

In a narrow terminal a table drops columns, before it breaks a name or a word (`FittedTable`).
"""

import copy
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from rich import box
from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderResult
from rich.table import Column, Table
from rich.text import Text

from gossamer.core.metrics import GOODPUT_MEANING, SLICE_TIMES
from gossamer.core.shell import printable
from gossamer.core.units import format_duration
from gossamer.report.outcomes import plain_words
from gossamer.report.terminal import PlainConsole

_PROSE_MIN = 20  # characters: a column of sentences is not wrapped more narrowly
_UNLIMITED = 1_000_000
Row = Mapping[str, Any]  # a summary, with "label" in a comparison


class FittedTable(Table):
    """A table of strings that says below it for which columns there was no room.

    Figures, which are aligned right, stay on one line, and so do names in the first column up to
    half of the width. Other text is wrapped between words. A word is folded only if it does not fit
    beside the columns that are never dropped.

    Attributes:
        drop: indices of the columns that may go, the least important first. None: the figures from
            the right, except for the first.
        legend: the meanings of columns by index, printed below the table for those that fit.
    """

    def __init__(self, *, drop: Sequence[int] | None = None, **options: Any) -> None:
        super().__init__(**options)
        self.drop = drop
        self.legend: dict[int, str] = {}

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        room = min(options.max_width, self.width or _UNLIMITED)
        wanted = {index: _widths(column, index, room) for index, column in enumerate(self.columns)}

        def spare(widths: dict[int, int]) -> int:
            table = self._with(widths)
            table.width = table.min_width = None
            return room - console.measure(table, options=options.update_width(_UNLIMITED)).maximum

        if spare({index: most for index, (_, most) in wanted.items()}) >= 0:
            yield from super().__rich_console__(console, options)
            yield from (Text(line, "dim") for line in self.legend.values())
            return
        widths = {index: least for index, (least, _) in wanted.items()}
        figures = [i for i, column in enumerate(self.columns) if i and column.justify == "right"]
        for index in figures[:0:-1] if self.drop is None else self.drop:
            if spare(widths) < 0:
                del widths[index]
        left = spare(widths)
        if left < 0:
            widest = max(widths, key=widths.__getitem__)
            widths[widest] = max(widths[widest] + left, min(widths[widest], 8))
        for index in sorted(widths, key=lambda index: index in figures):  # text before headings
            more = max(0, min(left, wanted[index][1] - widths[index]))
            widths[index] += more
            left -= more
        yield from Table.__rich_console__(self._with(widths), console, options)
        yield from (Text(line, "dim") for index, line in self.legend.items() if index in widths)
        if gone := [c.header for index, c in enumerate(self.columns) if index not in widths]:
            names = dict.fromkeys(" ".join(_plain(heading).split()) for heading in gone)
            yield Text(f"No room in {room} columns for: {', '.join(names)}.", "dim")

    def _with(self, widths: dict[int, int]) -> Table:
        """Return a copy that has only these columns, each of its width."""
        table = copy.copy(self)
        table.columns, table.rows = [], []
        for index, width in widths.items():
            old = self.columns[index]
            table.add_column(
                old.header, justify=old.justify, vertical=old.vertical, overflow="fold", width=width
            )
        for cells in zip(*(self.columns[index].cells for index in widths), strict=True):
            table.add_row(*cells)
        return table


def _plain(cell: object) -> str:
    return printable(str(cell), keep="\n\t")


def _widths(column: Column, index: int, room: int) -> tuple[int, int]:
    """Return the least width of a column, and that in which nothing of it is wrapped."""
    heading, cells = _plain(column.header), "\n".join(map(_plain, column.cells))
    word = max(map(cell_len, f"{heading} {cells}".split()), default=0)
    line = max(map(cell_len, cells.split("\n")))
    whole = line if column.justify == "right" else min(line, _PROSE_MIN if index else room // 2)
    return max(word, whole), max(line, *map(cell_len, heading.split("\n")))


@dataclass(frozen=True, slots=True)
class Unit:
    """A unit of measurement: its name in a heading, and its size in base units."""

    name: str
    size: float


TIME_UNITS = (Unit("hours", 3600.0), Unit("minutes", 60.0), Unit("seconds", 1.0))
BYTE_UNITS = (Unit("GB", 1e9), Unit("MB", 1e6), Unit("kB", 1e3))


@dataclass(frozen=True, slots=True)
class RunColumn:
    """A column of the comparison: heading, the summary's key, how its value is written.

    Where there are `units`, the heading's {} is the largest in which some row is 1 or more, one
    for the whole column so that its numbers can be compared. {equal_time} is the time of the rows'
    `equal_time_eval_loss`.
    """

    heading: str
    key: str
    show: Callable[[Any], str]
    units: tuple[Unit, ...] = (Unit("", 1.0),)
    only_if_nonzero: bool = False
    unless: str | None = None  # a key that says more, where some row has it


def literal(name: str) -> str:
    """Return a name that a task has chosen, as a part of a heading or label that is formatted."""
    return printable(name).replace("{", "{{").replace("}", "}}")


def unit_for(units: Sequence[Unit], values: Sequence[float]) -> Unit:
    """Return the largest unit in which some value is 1 or more."""
    return next((u for u in units if max(abs(v) for v in values) >= u.size), units[-1])


def _number(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def _perplexity(value: float) -> str:
    return f"{value:.2f}" if value < 1e6 else f"{value:.0e}"  # of a run that has diverged


_QUALITY = (
    RunColumn("{} to\nloss of\n1 worker", "time_to_target_s", _number, units=TIME_UNITS),
    RunColumn("speed-\nup", "speedup", "{:.1f}".format),
    RunColumn("rounds", "rounds_done", lambda v: f"{v:.0f}"),
    RunColumn("training\nloss", "last_train_loss", lambda v: f"{v:.4f}"),
    RunColumn("eval\nloss", "eval_loss", lambda v: f"{v:.4f}"),
    RunColumn("±", "eval_loss_half", lambda v: f"{v:.4f}"),
    RunColumn("above\nlowest", "above_lowest", lambda v: f"{v:.4f}"),
    RunColumn("±", "above_lowest_half", lambda v: f"{v:.4f}"),
    RunColumn("loss\nafter\n{equal_time}", "equal_time_eval_loss", lambda v: f"{v:.4f}"),
    RunColumn("perplexity", "eval_perplexity", _perplexity, unless="eval_bits_per_byte"),
    RunColumn("bits\n/ byte", "eval_bits_per_byte", lambda v: f"{v:.3f}"),
    RunColumn("accuracy", "eval_accuracy", lambda v: f"{v:.1%}"),
    RunColumn("excess\nloss", "eval_excess_loss", lambda v: f"{v:.3g}"),
)
_COST = (
    RunColumn("utilisation", "utilization", lambda v: f"{v:.1%}"),
    RunColumn("goodput", "goodput", lambda v: f"{v:.1%}"),
    RunColumn("virtual\n{}", "time_s", _number, units=TIME_UNITS),
    RunColumn("{} sent\n/ worker", "bytes_sent", _number, units=BYTE_UNITS),
    RunColumn("consensus\nL2", "consensus_l2", _number),
    RunColumn("JS\ndistance", "js_distance", lambda v: f"{v:.4f}"),
    RunColumn("failed", "failed_transfers", _number, only_if_nonzero=True),
    RunColumn("retries", "retries", _number, only_if_nonzero=True),
)
_LEGEND = {
    "utilization": "utilisation: the share of time spent training, not waiting",
    "goodput": f"goodput: {GOODPUT_MEANING}",
    "consensus_l2": "consensus L2: how far the workers' weights differ; 0 if they are equal",
    "js_distance": "JS distance: how far the workers' predictions differ (Jensen-Shannon)",
}
# The order in which columns go where they do not fit. None stands for a task's own metrics; the
# loss, its interval and the time to the target stay.
_DROPPED = (
    *("consensus_l2", "js_distance", "eval_perplexity", "eval_bits_per_byte", "retries", None),
    *("above_lowest_half", "above_lowest", "equal_time_eval_loss", "failed_transfers"),
    *("eval_excess_loss", "utilization", "goodput", "eval_accuracy", "bytes_sent"),
    *("rounds_done", "time_s"),
)


def _columns(rows: Sequence[Row]) -> list[RunColumn]:
    """Return the columns, also those of the metrics that only the runs' tasks know."""
    known = {column.key for column in _QUALITY}
    found = dict.fromkeys(key for row in rows for key in row if key.startswith("eval_"))
    own = [
        RunColumn(literal(key.removeprefix("eval_")).replace("_", "\n"), key, "{:.4g}".format)
        for key in found
        if key not in known
    ]
    return [*_QUALITY, *own, *_COST]


def table_cells(rows: Sequence[Row]) -> tuple[list[str], list[list[str]]]:
    """Return headings, and each row's cells; "-" for what was not measured.

    Columns of which no row knows anything are left out, and rows that failed are marked.
    """
    headings, body = _keyed_cells(rows)
    return list(headings.values()), body


def _with_bytes_between_machines(row: Row) -> Row:
    """Return a real run's row with the bytes of its verdict; journals count those in a host too."""
    verdict = row.get("verdict")
    if not isinstance(verdict, Mapping) or verdict["is_simulated"] or not row.get("workers"):
        return row
    has_all_bytes = verdict["is_whole"] and not verdict.get("is_extrapolated")
    return {**row, "bytes_sent": verdict["bytes_sent"] / row["workers"]} if has_all_bytes else row


def _keyed_cells(rows: Sequence[Row]) -> tuple[dict[str, str], list[list[str]]]:
    rows = [_with_bytes_between_machines(row) for row in rows]
    headings = {"label": "method"}
    body = [[_name(row) + (" FAILED" if row.get("failure") else "")] for row in rows]
    equal_time = next((t for row in rows if (t := row.get("equal_time_s")) is not None), 0.0)
    for column in _columns(rows):
        values = [row.get(column.key) for row in rows]
        known = [value for value in values if value is not None]
        if not (any(known) if column.only_if_nonzero else known):
            continue
        if column.unless is not None and any(row.get(column.unless) is not None for row in rows):
            continue
        unit = unit_for(column.units, known)
        heading = column.heading.format(unit.name, equal_time=format_duration(equal_time))
        if any(row.get("world") == "cluster" for row in rows):
            heading = heading.removeprefix("virtual\n")
        headings[column.key] = heading
        for cells, value in zip(body, values, strict=True):
            cells.append("-" if value is None else column.show(value / unit.size))
    return headings, body


def remarks(rows: Sequence[Row]) -> list[str]:
    """Return the lines below the table: which rows failed, and what it shows."""
    failed = [f"FAILED: {_name(row)}, {row['failure']}." for row in rows if row.get("failure")]
    failed += [
        f"{_name(row)}: figures of worker {', '.join(map(str, row['missing']))} are missing; add "
        f"the folder with each one's metrics.jsonl."
        for row in rows
        if row.get("missing")
    ]
    caveats = [*_replaced_gossip(rows), *_unequal_training(rows), *_mixed_clocks(rows)]
    return [*failed, *plain_words(rows), *caveats]


def _replaced_gossip(rows: Sequence[Row]) -> list[str]:
    """Return a line that names the runs whose figures are not those of their paper's algorithm."""
    names = [_name(row) for row in rows if SLICE_TIMES in (row.get("bytes_by_kind") or {})]
    if not names:
        return []
    return [f"{', '.join(names)}: an all-reduce of slices replaced the gossip on these slow links."]


def _mixed_clocks(rows: Sequence[Row]) -> list[str]:
    """Return a line that names the simulated runs among real ones."""
    simulated = [_name(row) for row in rows if row.get("world") == "sim"]
    is_mixed = simulated and any(row.get("world") == "cluster" for row in rows)
    return [f"The time of {', '.join(simulated)} is virtual, not real."] if is_mixed else []


def _unequal_training(rows: Sequence[Row]) -> list[str]:
    """Return a warning where runs that are compared by their last loss differ in training data."""
    ended = [row for row in rows if row.get("samples") and not row.get("failure")]
    amounts = {
        row["samples"]: row for row in ended if "worker" not in row and not row.get("is_alone")
    }
    if not amounts or max(amounts) <= 1.05 * min(amounts):
        return []
    least, most = (amounts[choose(amounts)] for choose in (min, max))
    unit = most.get("unit") or "samples"
    return [
        f"Not trained equally: {_name(most)} on {most['samples']:,.0f} {unit}, {_name(least)} on "
        f"{least['samples']:,.0f}."
    ]


def comparison_table(rows: Sequence[Row]) -> Table:
    """Return the table of runs, one row each, with its remarks below."""
    headings, body = _keyed_cells(rows)
    known = {"label", *(column.key for column in (*_QUALITY, *_COST))}
    kinds = [key if key in known else None for key in headings]
    drop = [index for key in _DROPPED for index, kind in enumerate(kinds) if kind == key]
    table = plain_table(
        _setting(rows), list(headings.values()), body, remarks=remarks(rows), drop=drop
    )
    table.legend = {index: _LEGEND[key] for index, key in enumerate(headings) if key in _LEGEND}
    table.padding = 0
    for column in table.columns:
        column.vertical = "bottom"
    return table


def plain_table(
    title: str | None,
    headings: Sequence[str],
    rows: Iterable[Sequence[str]],
    *,
    texts: Container[int] = (0,),
    remarks: Sequence[str] = (),
    drop: Sequence[int] | None = None,
) -> FittedTable:
    """Return a table of figures.

    Args:
        texts: indices of the columns with words, which are aligned left.
        remarks: lines below the table.
        drop: indices of the columns that go where not all fit, the least important first. None:
            the figures from the right.
    """
    table = FittedTable(
        drop=drop,
        title=title,
        title_justify="left",
        title_style="italic",
        caption="\n".join(remarks) or None,
        caption_justify="left",
        caption_style="",
        box=box.SIMPLE_HEAD,
        show_edge=False,
        pad_edge=False,
    )
    for index, heading in enumerate(headings):
        table.add_column(heading, justify="left" if index in texts else "right")
    for cells in rows:
        table.add_row(*cells)
    return table


def fields_table(title: str, fields: Mapping[str, str]) -> Table:
    """Return a table of two columns, names and values."""
    table = Table(
        title=title,
        show_header=False,
        title_justify="left",
        title_style="italic",
        box=box.SIMPLE,
    )
    table.add_column(overflow="fold")
    table.add_column(overflow="fold")
    for name, value in fields.items():
        table.add_row(name, value)
    return table


def stdout_console() -> Console:
    """Return a console for tables on stdout, as wide as the terminal, or wide where it is none."""
    console = PlainConsole()
    return console if console.is_terminal else PlainConsole(width=160)


def _name(row: Row) -> str:
    return printable(str(row.get("label", row.get("method", "run"))))


_SINGULAR = {"workers": "{} worker", "rounds": "{} round", "inner_steps": "{} inner step a round"}


def _setting(rows: Sequence[Row]) -> str:
    """Return the settings that the rows have in common, for the title."""
    rows = [row for row in rows if not row.get("is_alone")] or rows
    first = rows[0] if rows else {}
    parts = []
    for key, text in (
        ("workers", "{} workers"),
        ("rounds", "{} rounds"),
        ("inner_steps", "{} inner steps a round"),
        ("seed", "seed {}"),
        ("seeds", "{} seeds each"),
    ):
        value = first.get(key)
        if value is not None and all(row.get(key) == value for row in rows):
            parts.append((_SINGULAR.get(key, text) if value == 1 else text).format(value))
    return ", ".join(parts)
