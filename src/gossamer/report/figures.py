"""The interactive figures of a report, drawn by Bokeh.

Each figure reads columns by name, so a live page needs only new columns, and no new
figures (`gossamer watch`).
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from gossamer.report.plots import (
    COLOURS,
    INK,
    Axis,
    Columns,
    loss_curves,
    over_time,
    side_by_side,
)
from gossamer.report.records import (
    ACTIVITIES,
    BLOCKED,
    DEAD,
    HIDDEN,
    JOINING,
    TRAINING,
    Record,
    by_seeds,
)
from gossamer.report.tables import BYTE_UNITS, TIME_UNITS, Unit, literal, unit_for

if TYPE_CHECKING:
    from bokeh.models import ColumnDataSource
    from bokeh.models.renderers import DataRenderer
    from bokeh.plotting import figure as Figure

_TRAINED: Final = "train_loss"
_EVALUATED: Final = "eval_loss"
_ACTIVITY_COLOURS = {
    TRAINING: "#3a86d0",
    HIDDEN: "#2a9d6f",
    BLOCKED: "#d9731a",
    DEAD: "#d4566a",
    JOINING: "#a06bd6",
}
_SPIKES = "jumps of "  # before the name of a run: its source of marks
_SPANS_MAX = 20_000  # of a run's timeline: beyond that neighbours of a kind are drawn as one


@dataclass(frozen=True)
class Plot:
    """One figure of the page.

    Args:
        name: its element's id.
        columns: of each of its sources, by name; figures with the same names are interchangeable.
        draw: makes the figure from these sources.
        about: what it shows, for people who cannot see it too. It names units and numbers that are
            drawn once, so that a live page is loaded again where they change.
    """

    name: str
    columns: Mapping[str, Columns]
    draw: Callable[[Mapping[str, ColumnDataSource]], Figure]
    about: str


def loss_plots(records: Sequence[Record]) -> dict[str, Plot]:
    """Return the loss against time, against tokens or samples, and against bytes: {title: plot}."""
    unit = str(next((r.row["unit"] for r in records if r.row.get("unit")), "samples"))
    time = over_time(record.is_real for record in records)
    axes = {
        "time": Axis("time_s", time.label, time.units),
        unit: Axis("samples", literal(unit) + " trained{}", _COUNT_UNITS),
        "bytes": Axis("bytes_sent", "sent by each worker ({})", BYTE_UNITS),
    }
    return {title: _loss_plot(records, title, axis) for title, axis in axes.items()}


_COUNT_UNITS = (Unit(" (billions)", 1e9), Unit(" (millions)", 1e6), Unit("", 1.0))


def _loss_plot(records: Sequence[Record], title: str, axis: Axis) -> Plot:
    groups = by_seeds(records)
    columns = {
        f"{loss} {name}": curve
        for loss in (_TRAINED, _EVALUATED)
        for name, curve in loss_curves(records, loss, axis).items()
    }
    far = max((c["x"][-1] for c in columns.values() if len(c["x"])), default=1.0)
    unit = unit_for(axis.units, [far])
    for found in columns.values():
        found["x"] = found["x"] / unit.size
    near = side_by_side(columns)
    num_drawn = sum(len(found["x"]) > 0 for found in columns.values())
    reach = max(found["x"][-1] for found in near.values()) if len(near) < num_drawn else None
    label = axis.label.format(unit.name)
    return Plot(
        f"loss-{title}",
        columns,
        lambda sources: _draw_losses(groups, sources, label, reach),
        f"Loss of each run against {label}: training in every round, evaluation where measured",
    )


def _draw_losses(
    groups: Mapping[str, Sequence[Record]],
    sources: Mapping[str, ColumnDataSource],
    label: str,
    reach: float | None,
) -> Figure:
    """Draw the losses.

    Args:
        reach: where the axis ends at first, as curves beyond that would press the others together.
    """
    from bokeh.models import HoverTool, PlainText, Range1d

    plot = _figure(y_axis_label="loss (lower is better)", frame_height=200)
    plot.xaxis.axis_label = PlainText(text=label)  # Bokeh looks for TeX in a string
    measured: list[DataRenderer] = []
    for (name, group), colour in zip(groups.items(), itertools.cycle(COLOURS)):
        shown = f"{name} ({len(group)} seeds, mean and range)" if len(group) > 1 else name
        trained, evaluated = sources[f"{_TRAINED} {name}"], sources[f"{_EVALUATED} {name}"]
        if len(group) > 1:
            for source in (trained, evaluated):
                plot.varea(
                    "x",
                    "low",
                    "high",
                    source=source,
                    fill_color=colour,
                    fill_alpha=0.15,
                    legend_label=shown,
                )
        alpha = 0.45 if len(evaluated.data["x"]) else 1.0  # faint only next to the evaluations
        plot.line(
            "x", "loss", source=trained, line_color=colour, line_alpha=alpha, legend_label=shown
        )
        plot.line(
            "x", "loss", source=evaluated, line_color=colour, line_width=2, legend_label=shown
        )
        dots = plot.scatter(
            "x", "loss", source=evaluated, color=colour, size=6, legend_label=shown, name=name
        )
        measured.append(dots)
    plot.add_tools(
        HoverTool(
            renderers=measured,
            tooltips=[("", "$name"), ("round", "@round"), ("evaluation loss", "@loss{0.0000}")],
        )
    )
    if reach is not None:
        plot.x_range = Range1d(start=0, end=1.03 * reach)
    _place_legend(plot)
    return plot


def timeline_plot(record: Record, name: str) -> Plot:
    """Return what each worker of a run did at which time."""
    spans = sorted(record.spans(), key=lambda span: (span.worker, span.start_s))
    end_s = max((span.end_s for span in spans), default=0.0)
    unit = unit_for(TIME_UNITS, [end_s])
    shortest_s = end_s * record.row["workers"] / _SPANS_MAX if len(spans) > _SPANS_MAX else 0.0
    columns = {}
    for activity in (kind for kind in ACTIVITIES if any(s.activity == kind for s in spans)):
        drawn: list[list[float]] = []
        for span in spans:
            if span.activity != activity:
                continue
            if drawn and drawn[-1][0] == span.worker and span.start_s - drawn[-1][2] < shortest_s:
                drawn[-1][2] = span.end_s
            else:
                drawn.append([span.worker, span.start_s, span.end_s])
        cells = np.array(drawn, dtype=np.float64).reshape(-1, 3)
        columns[activity] = {
            "worker": cells[:, 0],
            "start": cells[:, 1] / unit.size,
            "end": cells[:, 2] / unit.size,
            "seconds": cells[:, 2] - cells[:, 1],
        }
    workers = sorted({span.worker for span in spans})
    label = f"{'' if record.is_real else 'virtual '}time ({unit.name})"

    def draw(sources: Mapping[str, ColumnDataSource]) -> Figure:
        from bokeh.models import HoverTool, Range1d

        plot = _figure(
            x_axis_label=label,
            y_axis_label="worker",
            frame_height=40 + 26 * len(workers),
        )
        for activity, source in sources.items():
            plot.hbar(
                y="worker",
                left="start",
                right="end",
                height=0.8,
                source=source,
                color=_ACTIVITY_COLOURS[activity],
                line_width=0,
                legend_label=activity,
                name=activity,
            )
        plot.add_tools(
            HoverTool(
                tooltips=[("worker", "@worker"), ("is", "$name"), ("for", "@seconds{0.00} s")]
            )
        )
        plot.yaxis.ticker = workers
        plot.y_range = Range1d(start=max(workers, default=0) + 0.6, end=-0.6)  # the first is on top
        _place_legend(plot)
        return plot

    about = f"Timeline of {len(workers)} workers against {label}: {', '.join(ACTIVITIES)}"
    return Plot(name, columns, draw, about)


def exchange_plot(record: Record, name: str) -> Plot:
    """Return in how many rounds each worker has sent something to each other."""
    counts = record.exchanges()
    most = max(counts.values(), default=1)
    ticks = sorted({worker for pair in counts for worker in pair})
    columns = {
        "exchanges": {
            "sender": np.array([sender for sender, _ in counts], dtype=np.int32),
            "receiver": np.array([receiver for _, receiver in counts], dtype=np.int32),
            "rounds": np.array(list(counts.values()), dtype=np.int32),
            "share": np.array([rounds / most for rounds in counts.values()]),
        }
    }

    def draw(sources: Mapping[str, ColumnDataSource]) -> Figure:
        from bokeh.models import HoverTool, Range1d

        plot = _figure(
            x_axis_label="to worker", y_axis_label="from worker", frame_height=280, max_width=460
        )
        plot.rect(
            "receiver",
            "sender",
            0.92,
            0.92,
            source=sources["exchanges"],
            color=COLOURS[1],
            fill_alpha="share",
            line_alpha=0.4,
        )
        plot.add_tools(HoverTool(tooltips=[("", "@sender to @receiver in @rounds rounds")]))
        plot.xaxis.ticker = plot.yaxis.ticker = ticks
        plot.y_range = Range1d(start=ticks[-1] + 0.6 if ticks else 1, end=-0.6)
        return plot

    about = f"Rounds in which each of {len(ticks)} workers has sent something to another"
    return Plot(name, columns, draw, about)


def disagreement_plots(records: Sequence[Record]) -> dict[str, Plot]:
    """Return how far the workers are apart, by each measure that some run has: {title: plot}."""
    measures = {
        "Jensen-Shannon distance of their predictions": ("js_distance", "JS distance"),
        "Distance of their parameters from the mean": ("consensus_l2", "L2 distance"),
    }
    return {
        title: _disagreement_plot(records, key, label)
        for title, (key, label) in measures.items()
        if any(record.points(key) for record in records)
    }


def _disagreement_plot(records: Sequence[Record], key: str, label: str) -> Plot:
    columns: dict[str, Columns] = {}
    for record in records:
        points = record.points(key)
        spikes = {point.round for point in record.spikes()}
        near = [p for p in points if any(p.round - 1 <= spike <= p.round for spike in spikes)]
        for name, found in ((record.label, points), (f"{_SPIKES}{record.label}", near)):
            if not found:
                continue
            columns[name] = {
                "round": np.array([p.round for p in found], dtype=np.int32),
                "value": np.array([p.value for p in found], dtype=np.float64),
            }

    def draw(sources: Mapping[str, ColumnDataSource]) -> Figure:
        from bokeh.models import HoverTool

        plot = _figure(x_axis_label="round", y_axis_label=label, height=300)
        colours = dict(zip([r.label for r in records], itertools.cycle(COLOURS)))
        for name, source in sources.items():
            if name.startswith(_SPIKES):
                plot.scatter(
                    "round",
                    "value",
                    source=source,
                    marker="x",
                    size=14,
                    line_width=3,
                    color="#d4566a",
                    legend_label="the training loss jumped",
                    name=name.removeprefix(_SPIKES),
                )
                continue
            colour = colours[name]
            plot.line("round", "value", source=source, color=colour, legend_label=name)
            plot.scatter(
                "round", "value", source=source, color=colour, size=5, legend_label=name, name=name
            )
        plot.add_tools(
            HoverTool(tooltips=[("", "$name"), ("round", "@round"), ("", "@value{0.0000}")])
        )
        _place_legend(plot)
        return plot

    return Plot(f"disagreement-{key}", columns, draw, f"{label} against rounds")


def bytes_plot(records: Sequence[Record]) -> Plot | None:
    """Return what each run has sent, by the kind of message; None where nothing is known."""
    sent = {r.label: r.row.get("bytes_by_kind") or {} for r in records}
    kinds = sorted({kind for found in sent.values() for kind in found})
    if not kinds:
        return None
    unit = unit_for(BYTE_UNITS, [sum(found.values()) for found in sent.values()])
    columns: dict[str, Columns] = {
        "bytes": {
            "run": list(sent),
            **{k: [found.get(k, 0) / unit.size for found in sent.values()] for k in kinds},
        }
    }

    def draw(sources: Mapping[str, ColumnDataSource]) -> Figure:
        from bokeh.models import HoverTool

        plot = _figure(
            x_axis_label=f"sent by all workers ({unit.name})",
            y_range=list(sent)[::-1],
            frame_height=40 + 30 * len(sent),
        )
        colours = [colour for colour, _ in zip(itertools.cycle(COLOURS), kinds)]
        plot.hbar_stack(
            kinds, y="run", height=0.7, source=sources["bytes"], color=colours, legend_label=kinds
        )
        plot.add_tools(
            HoverTool(tooltips=[("", "@run"), ("kind", "$name"), (unit.name, "@$name{0,0.000}")])
        )
        _place_legend(plot)
        return plot

    return Plot("bytes", columns, draw, f"Sent by all workers ({unit.name}), by kind of message")


def _figure(**options: Any) -> Figure:
    """Return an empty figure as wide as its container, readable on white and on black."""
    from bokeh.plotting import figure

    plot = figure(
        sizing_mode="stretch_width",
        tools="pan,box_zoom,wheel_zoom,reset,save",
        active_drag=None,  # a finger that goes over the page scrolls it
        toolbar_location="above",
        background_fill_color=None,
        border_fill_color=None,
        outline_line_color=None,
        **options,
    )
    plot.toolbar.logo = None
    for axis in plot.axis:
        axis.axis_label_text_color = axis.major_label_text_color = INK
        axis.axis_line_color = axis.major_tick_line_color = axis.minor_tick_line_color = INK
        axis.axis_label_text_font_style = "normal"
    plot.grid.grid_line_color = INK
    plot.grid.grid_line_alpha = 0.25
    return plot


def _place_legend(plot: Figure) -> None:
    """Put the legend below the curves; a click on a name hides what it names."""
    (legend,) = plot.legend
    legend.click_policy = "hide"
    legend.location = "top_left"
    legend.label_text_color = INK
    legend.background_fill_color = legend.border_line_color = None
    legend.label_text_font_size = "12px"
    legend.spacing = 0
    plot.add_layout(legend, "below")
