"""Losses of runs as curves: their colours, the part that is shown, and a picture of them.

The page, the files and the terminal all draw from these. The picture needs matplotlib, the extra
`plot`.
"""

from __future__ import annotations

import itertools
import math
import textwrap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from io import BytesIO
from statistics import fmean, median_low
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np

from gossamer.core.shell import needs_extra
from gossamer.report.reading.records import Point, Record, by_seeds
from gossamer.report.tables import TIME_UNITS, Unit, unit_for

if TYPE_CHECKING:
    from matplotlib.artist import Artist
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

# Readable on white and on black: a README is shown on either.
COLOURS = ("#d9731a", "#3a86d0", "#2a9d6f", "#a06bd6", "#d4566a", "#9a8420", "#2b9aa8")
INK = "#80858c"
DASHES = ((), (6, 3), (2, 2), (6, 2, 2, 2))  # on and off, in widths of the line
TARGET = "final loss of one worker alone"
STYLE: dict[Any, Any] = {
    "svg.hashsalt": "gossamer",  # the same picture is the same file
    "svg.fonttype": "none",  # text stays text: a tenth of the size
    "text.parse_math": False,  # a label with two $ is no formula
    "text.usetex": False,
    "axes.formatter.use_mathtext": False,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "grid.alpha": 0.25,
    **dict.fromkeys(("text.color", "axes.labelcolor", "axes.edgecolor", "grid.color"), INK),
    **dict.fromkeys(("xtick.color", "ytick.color"), INK),
}
_FOR_PAPERS: dict[Any, Any] = {
    "pdf.fonttype": 42,  # publishers refuse matplotlib's own, Type 3
    **{key: "black" for key, value in STYLE.items() if value == INK and key != "grid.color"},
}
_WIDTH, _HEIGHT, _LINE_HEIGHT = 7.2, 4.2, 0.2  # inches: the picture, its plot, a line of text
_LEGEND_CHARACTERS = 96  # that fit into the width
_FIRST_DROP = 1 / 8  # of a curve's points: they would take most of the height
_LOGARITHMIC = 6.0  # highest over lowest loss, from which the axis is logarithmic

Kind = Literal["png", "svg", "pdf"]
Loss = Literal["eval_loss", "train_loss"]
Columns = dict[str, Any]  # of a curve: arrays "x", "loss", "low", "high" and "round"
Points = Sequence[tuple[float, float]]  # (position on the axis, loss)


@dataclass(frozen=True, slots=True)
class Axis:
    """The axis that the loss is drawn against: a field of `Point`, its label, its units."""

    field: str
    label: str
    units: Sequence[Unit]


OVER_TIME = Axis("time_s", "virtual time ({})", TIME_UNITS)
_OVER_REAL_TIME = Axis("time_s", "time ({})", TIME_UNITS)
_OVER_BOTH = Axis("time_s", "time, virtual or real ({})", TIME_UNITS)


def over_time(are_real: Iterable[bool]) -> Axis:
    """Return the time axis of several runs.

    Args:
        are_real: for each run, whether it ran between real processes, not in the simulator.
    """
    kinds = set(are_real)
    if len(kinds) > 1:
        return _OVER_BOTH
    return _OVER_REAL_TIME if True in kinds else OVER_TIME


class Look(NamedTuple):
    """The colour and the dashes of a run's line."""

    colour: str
    dashes: tuple[int, ...] = ()


def looks() -> Iterator[Look]:
    """Yield all colours, and then the same ones with other dashes, without end."""
    return itertools.cycle(Look(colour, dashes) for dashes in DASHES for colour in COLOURS)


def looks_of(groups: Mapping[str, Sequence[Record]]) -> dict[str, Look]:
    """Return the look of each group of `by_seeds`, for all figures. One worker alone is grey."""
    coloured, grey = looks(), itertools.cycle(Look(INK, dashes) for dashes in DASHES)
    return {
        name: next(grey if group[0].row.get("is_alone") else coloured)
        for name, group in groups.items()
    }


@dataclass(frozen=True, slots=True)
class Curve:
    """The loss of a run, or the mean of its seeds.

    Args:
        target: the final loss of one worker alone, where it is compared with one.
    """

    columns: Columns
    look: Look
    has_failed: bool = False
    is_finished: bool = True
    is_alone: bool = False
    target: float | None = None

    def __len__(self) -> int:
        return len(self.columns["x"])

    @property
    def end(self) -> tuple[float, float]:
        """Return the position and the loss of the last point."""
        return float(self.columns["x"][-1]), float(self.columns["loss"][-1])

    def arrival(self) -> tuple[float, float] | None:
        """Return where the drawn line first comes down to the target; None where it does not."""
        xs, losses = self.columns["x"], self.columns["loss"]
        if self.target is None or not (below := np.flatnonzero(losses <= self.target + 1e-12)).size:
            return None
        around = [below[0], max(below[0] - 1, 0)]
        return float(np.interp(self.target, losses[around], xs[around])), self.target


def loss_curves(records: Sequence[Record], loss: Loss, axis: Axis) -> dict[str, Curve]:
    """Return the losses of runs by name: one curve for those that differ only in their seed."""
    groups = by_seeds(records)
    curves = {}
    for name, look in looks_of(groups).items():
        rows = [record.row for record in groups[name]]
        targets = [row["target_loss"] for row in rows if row.get("target_loss") is not None]
        curves[name] = Curve(
            _mean_and_range([record.points(loss) for record in groups[name]], axis),
            look,
            has_failed=any(row.get("failure") for row in rows),
            is_finished=all(record.state == "finished" for record in groups[name]),
            is_alone=bool(rows[0].get("is_alone")),
            target=fmean(targets) if targets and loss == "eval_loss" else None,
        )
    return curves


def targets_of(curves: Mapping[str, Curve]) -> list[float]:
    """Return the different targets of the curves."""
    return sorted({curve.target for curve in curves.values() if curve.target is not None})


def _mean_and_range(runs: Sequence[Sequence[Point]], axis: Axis) -> Columns:
    """Return the mean over seeds with the least and the greatest, at rounds that all have done."""
    common = set.intersection(*({point.round for point in run} for run in runs))
    kept = [[point for point in run if point.round in common] for run in runs]
    values = np.array([[p.value for p in run] for run in kept], dtype=np.float64)
    xs = np.array([[getattr(p, axis.field) for p in run] for run in kept], dtype=np.float64)
    return {
        "x": xs.mean(axis=0),
        "loss": values.mean(axis=0),
        "low": values.min(axis=0),
        "high": values.max(axis=0),
        "round": np.array([point.round for point in kept[0]], dtype=np.int32),
    }


class Edges(NamedTuple):
    """The edges of a plot of losses."""

    left: float
    right: float
    bottom: float
    top: float
    is_logarithmic: bool = False

    def outside(self, curves: Mapping[str, Curve], axis: Axis) -> dict[str, str]:
        """Return a line for each curve that ends outside the plot, by its name."""
        lines = {}
        for name, curve in curves.items():
            x, loss = curve.end if curve else (self.left, self.bottom)
            if not (x <= self.right and self.bottom <= loss <= self.top):
                unit = unit_for(axis.units, [x])
                shown = f"{loss:.2f}" if 0.1 <= abs(loss) < 1e4 else f"{loss:.2g}"
                rounded, units = float(f"{x / unit.size:.3g}"), unit.name.strip(" ()")
                position = f"{rounded:,g} {units.removesuffix('s' * (rounded == 1))}".strip()
                lines[name] = f"{name}: {shown} at {position}, outside the axes"
        return lines

    def free_side(self, curves: Mapping[str, Curve]) -> Literal["left", "right"]:
        """Return the side on which the curves are least in the way below their target."""
        aimed = [(c.columns, c.target) for c in curves.values() if c.target is not None]
        below = [x for found, target in aimed for x in found["x"][found["loss"] < target]]
        return "right" if below and min(below) < self.right - max(below) else "left"


def main_view(curves: Iterable[Curve], skipped: float = _FIRST_DROP) -> Edges:
    """Return the part in which the curves can be told apart. See `Edges.outside` for the others.

    A run that has failed does not count, nor does one that is far longer than the others.

    Args:
        skipped: the share of each curve's points, from its start, that may be above the top.
    """
    drawn = [curve for curve in curves if curve]
    return whole_view(_side_by_side([c for c in drawn if not c.has_failed] or drawn), skipped)


def whole_view(curves: Iterable[Curve], skipped: float = 0.0) -> Edges:
    """Return the part that has all curves and their targets, without their `skipped` starts."""
    xs, losses = [], []
    for curve in filter(None, curves):
        first = int(skipped * len(curve))
        xs += [*curve.columns["x"][first:]]
        losses += [*curve.columns["low"][first:], *curve.columns["high"][first:]]
        losses += [] if curve.target is None else [curve.target]
    losses = [float(loss) for loss in losses if math.isfinite(loss)] or [0.0]
    low, high, right = min(losses), max(losses), float(max(xs, default=0.0)) or 1.0
    left = float(min(xs, default=0.0)) if skipped > _FIRST_DROP else 0.0
    room = 0.03 * ((right - left) or right)
    left, right = max(0.0, left - room), right + room
    if low > 0 and high > _LOGARITHMIC * low:
        factor = (high / low) ** 0.05
        return Edges(left, right, low / factor**2, high * factor, is_logarithmic=True)
    room = 0.05 * ((high - low) or abs(high) or 1.0)
    return Edges(left, right, low - 1.6 * room, high + room)  # a target's name is below its line


def _side_by_side(curves: Sequence[Curve]) -> list[Curve]:
    """Return the curves without those that begin at 3 times the others' range, or end at 10 times.

    Data parallel takes and sends a hundred times what the others do: it would squeeze their curves.
    The shorter half of the finished runs stays, however short one is that has only begun.
    """
    near: list[Curve] = []
    ends = [curve.end[0] for curve in curves if curve.is_finished and curve.end[0]]
    reach = median_low(ends) if ends else 0.0
    for curve in sorted(curves, key=lambda curve: curve.end[0]):
        is_far = curve.columns["x"][0] > 3 * reach or curve.end[0] > 10 * reach
        if not (reach and is_far) or curve.is_alone:
            near.append(curve)
            reach = max(reach, curve.end[0])
    return near


def picture(
    curves: Mapping[str, Curve],
    axis: Axis,
    *,
    loss: Loss = "eval_loss",
    title: str = "",
    kind: Kind = "png",
) -> bytes:
    """Return the curves as an image; empty where nothing was measured.

    Args:
        loss: what was measured.
        title: what the picture shows.
        kind: "png"; "svg" without a background, for pages; "pdf" in black without a title, for
            papers.

    Raises `ConfigError` where matplotlib is not installed.
    """
    with needs_extra("plot", "drawing"):
        from matplotlib import rc_context
        from matplotlib.figure import Figure
        from matplotlib.ticker import LogLocator
    if not any(curves.values()):
        return b""
    view = main_view(curves.values())
    unit = unit_for(axis.units, [view.right])
    outside = view.outside(curves, axis)
    with rc_context(STYLE | (_FOR_PAPERS if kind == "pdf" else {})):
        figure = Figure(figsize=(_WIDTH, _HEIGHT), layout="constrained")
        plot = figure.add_subplot()
        keys = {
            outside.get(name, name): _draw_curve(plot, curve, unit)
            for name, curve in curves.items()
            if curve
        }
        _draw_targets(plot, curves, unit, view.free_side(curves))
        plot.set_yscale("log" if view.is_logarithmic else "linear")
        if view.is_logarithmic:  # the usual labels are formulas, which `STYLE` turns off
            steps = (1, 2, 3, 5) if view.top < 300 * view.bottom else (1,)
            plot.yaxis.set_major_locator(LogLocator(subs=steps))
            plot.yaxis.set_major_formatter("{x:g}")
            plot.yaxis.set_minor_formatter("")
        plot.set_xlim(view.left / unit.size, view.right / unit.size)
        plot.set_ylim(view.bottom, view.top)
        if kind != "pdf":
            plot.set_title(textwrap.fill(title, 68), loc="left", fontsize=11, fontweight="bold")
        plot.set_xlabel(axis.label.format(unit.name))
        measured = {"eval_loss": "evaluation", "train_loss": "training"}[loss]
        plot.set_ylabel(f"{measured} loss (lower is better)")
        add_legend(figure, keys)
        file = BytesIO()
        undated = {"svg": {"Date": None}, "pdf": {"CreationDate": None}}.get(kind)
        figure.savefig(file, format=kind, dpi=150, metadata=undated, transparent=kind != "png")
    return file.getvalue()


def _draw_curve(plot: Axes, curve: Curve, unit: Unit) -> Artist:
    """Draw a curve with its range over seeds, and return its line."""
    found, (colour, dashes) = curve.columns, curve.look
    xs = found["x"] / unit.size
    if (found["low"] < found["high"]).any():
        plot.fill_between(xs, found["low"], found["high"], color=colour, alpha=0.15, lw=0)
    marker = "o" if len(curve) <= 15 else ""  # more of them would hide the line
    (line,) = plot.plot(
        xs, found["loss"], marker=marker, markersize=3.5, lw=1.7, color=colour, dashes=dashes
    )
    return line


def _draw_targets(plot: Axes, curves: Mapping[str, Curve], unit: Unit, side: str) -> None:
    """Draw the final loss of one worker alone as a line, with a ring where a curve meets it."""
    for target in targets_of(curves):
        plot.axhline(target, color=INK, linestyle=":", linewidth=1.2)
        plot.annotate(
            f"{TARGET}: {target:.3g}",
            (0.01 if side == "left" else 0.99, target),
            (0, -6),
            xycoords=("axes fraction", "data"),
            textcoords="offset points",
            ha=side,
            va="top",
            fontsize=9,
        )
    for curve in curves.values():
        if (arrival := curve.arrival()) is not None:
            x, loss = arrival
            plot.plot(x / unit.size, loss, "o", ms=8, mfc="none", mew=1.7, color=curve.look.colour)


def add_legend(figure: Figure, keys: Mapping[str, Artist]) -> None:
    """Name the lines below the plot, where no curve is, and make the figure that much higher."""
    names = [textwrap.fill(name, _LEGEND_CHARACTERS, break_on_hyphens=False) for name in keys]
    num_columns = min(len(names), max(1, _LEGEND_CHARACTERS // (max(map(len, keys)) + 8)))
    num_lines = math.ceil(sum(name.count("\n") + 1 for name in names) / num_columns)
    figure.set_figheight(figure.get_figheight() + _LINE_HEIGHT * num_lines)
    legend = figure.legend(
        list(keys.values()),
        ["-"] * len(names),  # matplotlib would leave out a name that begins with _
        loc="outside lower center",
        ncols=math.ceil(len(names) / math.ceil(len(names) / num_columns)),
        frameon=False,
        fontsize=9,
    )
    for text, name in zip(legend.get_texts(), names, strict=True):
        text.set_text(name)
