"""Curves drawn with characters in a terminal. Needs plotext, the extra `plot`."""

import itertools
from collections.abc import Container, Mapping, Sequence

import numpy as np
from rich.color import Color, ColorSystem

from gossamer.core.shell import needs_extra
from gossamer.report.drawing.plots import (
    INK,
    OVER_TIME,
    TARGET,
    Curve,
    Edges,
    Points,
    looks,
    main_view,
    targets_of,
)
from gossamer.report.tables import unit_for

_HEIGHT = 20
_WIDTH_MAX = 100
_MARKS = "abcdefghijklmnopqrstuvwxyz"  # where colours do not tell the curves apart


def terminal_plot(curves: Mapping[str, Curve], *, width: int, coloured: bool) -> str:
    """Return loss against virtual time as text of at most `width` columns; "" without two points.

    Raises `ConfigError` where plotext is not installed.
    """
    if all(len(curve) < 2 for curve in curves.values()):
        return ""
    view = main_view(curves.values())
    unit = unit_for(OVER_TIME.units, [view.right])
    outside = view.outside(curves, OVER_TIME)
    lines: dict[str, Points] = {}
    colours = {}
    for target in targets_of(curves):  # first, so that the curves cover it
        label = f"{TARGET}: {target:.3g}"
        lines[label], colours[label] = [(0.0, target), (view.right / unit.size, target)], INK
    levels = list(lines)
    for name, curve in curves.items():
        if curve:
            label = outside.get(name, name)
            xs = curve.columns["x"] / unit.size
            # plotext walks along all of a line, even if it is far outside.
            losses = np.minimum(curve.columns["loss"], view.top + 20 * (view.top - view.bottom))
            lines[label], colours[label] = list(zip(xs, losses, strict=True)), curve.look.colour
    return draw_lines(
        lines,
        title=f"eval loss against {OVER_TIME.label.format(unit.name)}",
        width=width,
        coloured=coloured,
        colours=colours,
        levels=levels,
        view=view._replace(right=view.right / unit.size),
    )


def draw_lines(
    lines: Mapping[str, Points],
    *,
    title: str,
    width: int,
    coloured: bool,
    ticks: Mapping[float, str] | None = None,
    colours: Mapping[str, str] | None = None,
    levels: Container[str] = (),
    view: Edges | None = None,
) -> str:
    """Return the lines as text of at most `width` columns, with their names below.

    Args:
        ticks: labels by their position on the horizontal axis; None: numbers.
        colours: the colours of the lines; None: those of `looks`.
        levels: the lines that are no data, and are drawn with dashes.
        view: None: all of the lines.

    Raises `ConfigError` where plotext is not installed.
    """
    with needs_extra("plot", "drawing in the terminal"):
        import plotext
    width = min(width, _WIDTH_MAX)
    colours = colours or {label: look.colour for label, look in zip(lines, looks(), strict=False)}
    figure = plotext.figure
    figure.clear()
    figure.plot_size(width, _HEIGHT)
    figure.theme("colorless")
    keys, taken, marks = [], set[str](), itertools.cycle(_MARKS)
    for label, found in lines.items():
        mark = "-" if label in levels else next(marks)
        if coloured and label not in levels and colours[label] not in taken:
            mark = "braille"
            taken.add(colours[label])
        colour = Color.parse(colours[label]).downgrade(ColorSystem.EIGHT_BIT).number  # all have it
        xs, ys = [float(x) for x, _ in found], [float(y) for _, y in found]
        signal = figure.signal(xs, ys, marker=plotext.marker(mark, colour))
        signal.lines()
        figure.draw(signal)
        keys.append((f"\x1b[38;5;{colour}m{mark.replace('braille', '⣿')}\x1b[0m", label))
    if ticks is not None:
        figure.ruler("x").ticks(list(ticks), labels=list(ticks.values()))
    if view is not None:
        figure.ruler("x").lim(view.left, view.right)
        figure.ruler("y").lim(view.bottom, view.top)
    figure.title(title)
    text = "\n".join([str(figure.build()).rstrip("\n"), *_legend(keys, width)])
    return text if coloured else str(plotext.uncolorize(text))


def _legend(keys: Sequence[tuple[str, str]], width: int) -> list[str]:
    """Return lines with each mark and its name, as many in a line as fit."""
    lines: list[str] = []
    used = width
    for mark, label in keys:
        if used + len(label) + 5 > width:
            lines.append("")
            used = 0
        lines[-1] += f"   {mark} {label}"
        used += len(label) + 5
    return lines
