"""Utilisation against one setting of a plan, in the terminal and as an SVG file."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from io import BytesIO

from gossamer.core.shell import needs_extra
from gossamer.report.drawing.plots import STYLE, Points, add_legend, looks
from gossamer.report.drawing.terminal_plot import draw_lines


@dataclass(frozen=True, slots=True)
class Sweep:
    """Results for several values of one setting.

    Args:
        key: the setting, as in `plan.toml`.
        values: numbers above 0, in order.
        labels: the values as people write them.
        utilization: by method, one for each value.
    """

    key: str
    values: Sequence[float]
    labels: Sequence[str]
    utilization: Mapping[str, Sequence[float]]

    @property
    def title(self) -> str:
        """Return what is drawn against what."""
        return f"share of the time that sites train, in percent, against {self.key}"

    @property
    def ticks(self) -> dict[float, str]:
        """Return the labels by their positions: steps are factors."""
        return {math.log10(v): label for v, label in zip(self.values, self.labels, strict=True)}

    def lines(self) -> dict[str, Points]:
        """Return the curves in percent."""
        return {
            method: [(x, 100 * share) for x, share in zip(self.ticks, shares, strict=True)]
            for method, shares in self.utilization.items()
        }


def sweep_in_terminal(sweep: Sweep, *, width: int, coloured: bool) -> str:
    """Return the curves as text. Raises `ConfigError` where plotext is not installed."""
    return draw_lines(
        sweep.lines(), title=sweep.title, width=width, coloured=coloured, ticks=sweep.ticks
    )


def sweep_as_svg(sweep: Sweep) -> bytes:
    """Return the curves as a picture. Raises `ConfigError` where matplotlib is not installed."""
    with needs_extra("plot", "drawing"):
        from matplotlib import rc_context
        from matplotlib.figure import Figure
    with rc_context(STYLE):
        figure = Figure(figsize=(7.6, 4.4), layout="constrained")
        plot = figure.add_subplot()
        keys = {}
        for (method, found), (colour, dashes) in zip(sweep.lines().items(), looks(), strict=False):
            xs, ys = zip(*found, strict=True)
            (keys[method],) = plot.plot(xs, ys, marker="o", ms=4, color=colour, dashes=dashes)
        plot.set_xticks(list(sweep.ticks), list(sweep.ticks.values()))
        plot.set_xlabel(sweep.key)
        plot.set_ylabel("time spent training (%)")
        plot.set_ylim(0, 102)
        add_legend(figure, keys)
        file = BytesIO()
        figure.savefig(file, format="svg", metadata={"Date": None}, transparent=True)
    return file.getvalue()
