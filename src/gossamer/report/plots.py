"""Losses of runs as curves, and a picture of them.

The picture needs matplotlib, the extra `plot`.
"""

from __future__ import annotations

import itertools
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from io import BytesIO
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from gossamer.report.records import Point, Record, by_seeds
from gossamer.report.tables import TIME_UNITS, Unit, unit_for
from gossamer.utils.shell import needs_extra

if TYPE_CHECKING:
    from matplotlib.axes import Axes

# Readable on white and on black: a README is shown on either.
COLOURS = ("#d9731a", "#3a86d0", "#2a9d6f", "#a06bd6", "#d4566a", "#9a8420", "#2b9aa8")
INK = "#80858c"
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
_NAME_HEIGHT, _CURVES_HEIGHT = 0.24, 3.5  # inches: a curve's name, and the curves above the names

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


def loss_curves(records: Sequence[Record], loss: Loss, axis: Axis) -> dict[str, Columns]:
    """Return the losses of runs by name: one curve for those that differ only in their seed."""
    groups = by_seeds(records).items()
    return {name: _mean_and_range([r.points(loss) for r in group], axis) for name, group in groups}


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


def side_by_side(curves: Mapping[str, Columns]) -> dict[str, Columns]:
    """Return the curves without those that begin at over three times the others' range.

    Data parallel takes and sends a hundred times what the others do: it would squeeze their curves.
    Curves without a point are left out.
    """
    drawn = {label: curve for label, curve in curves.items() if len(curve["x"])}
    reach = 0.0
    for xs in sorted((curve["x"] for curve in drawn.values()), key=lambda xs: float(xs[0])):
        if reach and xs[0] > 3 * reach:
            break
        reach = max(reach, xs[-1])
    return {label: curve for label, curve in drawn.items() if curve["x"][0] <= reach}


def picture(
    curves: Mapping[str, Columns],
    axis: Axis,
    *,
    loss: Loss = "eval_loss",
    title: str = "",
    mark: float | None = None,
    kind: Kind = "png",
) -> bytes:
    """Return the curves as an image; empty where nothing was measured.

    Args:
        loss: what was measured.
        title: what the picture shows.
        mark: a position on the axis that gets a line.
        kind: "png"; "svg" without a background, for pages; "pdf" in black without a title, for
            papers.

    Raises `ConfigError` where matplotlib is not installed.
    """
    with needs_extra("plot", "drawing"):
        from matplotlib import rc_context
        from matplotlib.figure import Figure
    near = side_by_side(curves)
    if not near:
        return b""
    unit = unit_for(axis.units, [curve["x"][-1] for curve in near.values()])
    with rc_context(STYLE | (_FOR_PAPERS if kind == "pdf" else {})):
        names = _NAME_HEIGHT * len(near)
        figure = Figure(figsize=(7.6, _CURVES_HEIGHT + names + 0.9), layout="constrained")
        plot = figure.add_subplot()
        _draw_curves(plot, near, unit, names / (_CURVES_HEIGHT + names))
        if mark is not None:
            plot.axvline(mark / unit.size, color=INK, linestyle=":")
        far = {k: curve for k, curve in curves.items() if len(curve["x"]) and k not in near}
        plot.text(1, 1, _beyond(far, axis), transform=plot.transAxes, ha="right", va="top")
        if kind != "pdf":
            plot.set_title(textwrap.fill(title, 76), loc="left", fontsize=11, fontweight="bold")
        plot.set_xlabel(axis.label.format(unit.name))
        measured = {"eval_loss": "evaluation", "train_loss": "training"}[loss]
        plot.set_ylabel(f"{measured} loss (lower is better)")
        file = BytesIO()
        undated = {"svg": {"Date": None}, "pdf": {"CreationDate": None}}.get(kind)
        figure.savefig(file, format=kind, dpi=150, metadata=undated, transparent=kind != "png")
    return file.getvalue()


def _draw_curves(plot: Axes, near: Mapping[str, Columns], unit: Unit, share: float) -> None:
    """Draw each curve with its range over seeds, and with its name on a line below its end.

    The longest run's name is the highest, so that no name is in another's way.

    Args:
        share: of the plot's height that the names take.
    """
    colours = itertools.cycle(COLOURS)
    rows = sorted(near, key=lambda name: -near[name]["x"][-1])
    for label, curve in near.items():
        colour = next(colours)
        xs = curve["x"] / unit.size
        ys = curve["loss"]
        plot.plot(xs, ys, marker="o", markersize=4, linewidth=2, color=colour)
        if (curve["low"] < curve["high"]).any():
            plot.fill_between(xs, curve["low"], curve["high"], color=colour, alpha=0.15, lw=0)
        plot.annotate(
            f" {label}",
            (xs[-1], ys[-1]),
            (xs[-1], share * (1 - (rows.index(label) + 0.8) / len(near))),
            textcoords=("data", "axes fraction"),
            color=colour,
            arrowprops={"arrowstyle": "-", "color": colour, "relpos": (0, 0), "shrinkA": 0},
        )
    low = min(curve["low"].min() for curve in near.values())
    high = max(curve["high"].max() for curve in near.values())
    room = (high - low or 1.0) * 1.05
    plot.set_ylim(high - room / (1 - share), high + 0.05 * room)


def _beyond(far: Mapping[str, Columns], axis: Axis) -> str:
    """Return where the curves end that are too far to the right, a line each."""
    lines = []
    for label, curve in far.items():
        x, loss = curve["x"][-1], curve["loss"][-1]
        unit = unit_for(axis.units, [x])
        lines.append(
            f"{label}: {loss:.2f} at {x / unit.size:,.0f} {unit.name} \N{RIGHTWARDS ARROW}"
        )
    return "\n".join(lines)
