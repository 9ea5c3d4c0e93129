"""Curves drawn with characters in a terminal. Needs plotext, the extra `plot`."""

from __future__ import annotations

from collections.abc import Mapping

from gossamer.report.plots import OVER_TIME, Columns, Points, side_by_side
from gossamer.report.tables import unit_for
from gossamer.utils.shell import needs_extra

_HEIGHT = 18
_WIDTH_MAX = 100
_COLOURS = ("orange", "blue+", "green+", "magenta+", "red+", "yellow", "cyan+")
_MARKS = "abcdefghijklmnopqrstuvwxyz"  # where there are no colours to tell curves apart


def terminal_plot(curves: Mapping[str, Columns], *, width: int, coloured: bool) -> str:
    """Return loss against virtual time as text of at most `width` columns; "" without two points.

    Raises `ConfigError` where plotext is not installed.
    """
    near = {k: curve for k, curve in side_by_side(curves).items() if len(curve["x"]) > 1}
    if not near:
        return ""
    unit = unit_for(OVER_TIME.units, [curve["x"][-1] for curve in near.values()])
    lines = {k: list(zip(c["x"] / unit.size, c["loss"], strict=True)) for k, c in near.items()}
    title = f"eval loss against {OVER_TIME.label.format(unit.name)}"
    return draw_lines(lines, title=title, width=width, coloured=coloured)


def draw_lines(
    lines: Mapping[str, Points],
    *,
    title: str,
    width: int,
    coloured: bool,
    ticks: Mapping[float, str] | None = None,
) -> str:
    """Return the lines as text of at most `width` columns.

    Args:
        ticks: labels by their position on the horizontal axis; None: numbers.

    Raises `ConfigError` where plotext is not installed.
    """
    with needs_extra("plot", "drawing in the terminal"):
        import plotext
    figure = plotext.figure
    figure.clear()
    figure.plot_size(min(width, _WIDTH_MAX), _HEIGHT)
    figure.theme("colorless")
    for index, (label, found) in enumerate(lines.items()):
        xs, ys = [x for x, _ in found], [y for _, y in found]
        mark = _MARKS[index % len(_MARKS)]
        marker = plotext.marker("braille", _COLOURS[index % len(_COLOURS)]) if coloured else mark
        signal = figure.signal(xs, ys, marker=marker)
        signal.lines()
        signal.label(label)
        figure.draw(signal)
    if ticks is not None:
        figure.ruler("x").ticks(list(ticks), labels=list(ticks.values()))
    right = max(x for found in lines.values() for x, _ in found)
    top = max(y for found in lines.values() for _, y in found)
    figure.legend(x=right, y=top, ha="right", va="top", relative=True)  # where no curve is
    figure.title(title)
    text = str(figure.build())
    return text if coloured else str(plotext.uncolorize(text))
