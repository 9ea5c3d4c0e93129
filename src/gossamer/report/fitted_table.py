"""A table that drops columns in a narrow terminal, before it breaks a name or a word."""

import copy
from collections.abc import Sequence
from typing import Any

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderResult
from rich.table import Column, Table
from rich.text import Text

from gossamer.core.shell import printable

_PROSE_MIN = 20  # characters: a column of sentences is not wrapped more narrowly
_UNLIMITED = 1_000_000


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
