"""The interactive figures of a report, drawn by Bokeh.

Each figure reads columns by name, so a live page needs only new columns, and no new
figures (`gossamer watch`).

A loss curve has vertical lines where a process was lost and where it returned. The gaps that
abandoned rounds leave in a run's curves over time, samples and bytes can be closed.
"""

import itertools
from bisect import bisect_left
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Literal, NamedTuple

import numpy as np

from gossamer.report.drawing.bokeh_data import Drawing, DrawnAxis, between, columns_as, model
from gossamer.report.drawing.plots import (
    DASHES,
    INK,
    TARGET,
    Axis,
    Columns,
    Curve,
    Look,
    looks_of,
    loss_curves,
    main_view,
    over_time,
    targets_of,
    whole_view,
)
from gossamer.report.drawing.swept import Swept
from gossamer.report.event_lines import IN_ORDER
from gossamer.report.reading.records import (
    ACTIVITIES,
    BLOCKED,
    DEAD,
    HIDDEN,
    JOINING,
    RETURNS,
    TRAINING,
    Record,
    by_seeds,
)
from gossamer.report.tables import BYTE_UNITS, TIME_UNITS, Unit, literal, unit_for

_AXES = ("time_s", "samples_total", "bytes_sent_total")
Mark = tuple[float, str]  # the rounds done by then, with a fraction, and what happened

_MARKS_MAX = 12  # more would hide the curve
_LABEL_WIDTH = 0.03  # of the curve's length
_TRAINED: Final = "train_loss"
_EVALUATED: Final = "eval_loss"
_ACTIVITY_COLOURS = {
    TRAINING: "#3a86d0",
    HIDDEN: "#2a9d6f",
    BLOCKED: "#d9731a",
    DEAD: "#d4566a",
    JOINING: "#a06bd6",
}
_KIND_COLOURS = ("#4c6a92", "#c9a227", "#8fb8de", "#8c5e58", "#a3b18a", "#c98bb9")  # no run's
_MARKERS = ("circle", "square", "triangle", "diamond", "inverted_triangle", "hex")
_END = 2 / 3  # of a curve's points are before its end
_SPIKES = "jumps of "  # before the name of a run: its source of marks
_SPANS_MAX = 20_000  # of a run's timeline: beyond that neighbours of a kind are drawn as one
_ROUNDS_SHOWN = 12  # of a long timeline at first: a hundred of them blur into one colour


def _without_gaps(record: Record) -> Record | None:
    """Return a run's curves with a usual round in place of each gap; None if they have none."""
    rounds = record.of("round")
    times = [event["time_s"] for event in rounds]
    undone = (event.get("time_s") for event in (*record.abandoned, *record.of("rollback")))
    gaps = sorted({bisect_left(times, time_s) for time_s in undone if time_s} - {len(rounds)})
    if not gaps or len(gaps) == len(rounds):
        return None
    numbers = [event["round"] for event in rounds]
    lengths = np.diff(numbers, prepend=0).clip(min=1)  # a long run's rounds are thinned
    events = [dict(event) for event in record.events if event["kind"] in ("round", "measure")]
    for axis in _AXES:
        steps = np.diff([float(event.get(axis, 0)) for event in rounds], prepend=0.0)
        usual = np.median(np.delete(steps / lengths, gaps))
        cuts = {numbers[gap]: max(0.0, steps[gap] - usual * lengths[gap]) for gap in gaps}
        for event in (event for event in events if axis in event):
            event[axis] -= sum(cut for first, cut in cuts.items() if event["round"] >= first)
    return replace(record, events=[*events, *record.of("activity"), *record.of("step")])


def marks_of(record: Record) -> list[Mark]:
    """Return the newest losses and returns of a run's processes."""
    points = record.points("train_loss")
    times, rounds = [0.0, *(p.time_s for p in points)], [0, *(p.round for p in points)]
    lost: set[int] = set()
    marks = []
    for event in record.events:
        peer_id = event.get("worker")
        if peer_id is None or "time_s" not in event:
            continue
        if event["kind"] == "lost" and event.get("cause") not in IN_ORDER:
            lost.add(peer_id)
        elif event["kind"] in RETURNS and peer_id in lost:
            lost.remove(peer_id)
        else:
            continue
        text = f"{record.name_of(peer_id)} {'lost' if peer_id in lost else 'back'}"
        marks.append((float(np.interp(event["time_s"], times, rounds)), text))
    return marks[-_MARKS_MAX:]


def _mark_columns(marks: list[Mark], curve: Columns, *, is_labelled: bool) -> Columns:
    """Return the marks' positions on a curve's axis, and labels for those that have room."""
    xs = np.interp([done for done, _ in marks], [0, *curve["round"]], [0, *curve["x"]])
    texts = [text for _, text in marks]
    has_room = np.diff(xs, prepend=-np.inf) > _LABEL_WIDTH * max(curve["x"], default=0)
    labels = [t if is_labelled and fits else "" for t, fits in zip(texts, has_room, strict=True)]
    return {"x": xs, "text": texts, "label": labels}


def _draw_marks(plot: Drawing, source: str, name: str, colour: str) -> None:
    """Draw the marks of the run with this name."""
    at = columns_as({"x": "x"})
    lines = plot.add(
        "vspan", source, at | {"line_color": colour, "line_dash": {"value": [6]}, "name": name}
    )
    plot.hover([lines], [("", "$name: @text")], has_button=False)
    labels = model(
        "LabelSet",
        at | columns_as({"text": "label"}) | {"source": source, "y": 6, "y_units": "screen"},
    )
    labels.update(angle=np.pi / 2, x_offset=-2, text_color=colour, text_font_size="13px")
    plot.annotations.append(labels)


class Zoom(NamedTuple):
    """A part of a figure that the reader can choose, and a sentence on what is outside it."""

    x: tuple[float, float]
    y: tuple[float, float]
    note: str


@dataclass(frozen=True)
class Plot:
    """One figure of the page.

    Args:
        name: its element's id.
        columns: the columns of each of its sources, by name; figures with the same names are
            interchangeable.
        draw: describes the figure of these sources.
        about: what it shows, for people who cannot see it too. It names units and numbers that are
            drawn once, so that a live page is loaded again where they change.
        legend: the page draws it, as text that wraps. A click on a name hides the parts of the
            figure that have this name.
        zooms: by title; the first is shown at first.
        height: the height in pixels; None: the page's for a large figure, which depends on the
            screen.
        note: a sentence below a figure without zooms.
    """

    name: str
    columns: Mapping[str, Columns]
    draw: Callable[[], Drawing]
    about: str
    legend: Mapping[str, Look] = field(default_factory=dict)
    zooms: Mapping[str, Zoom] = field(default_factory=dict)
    height: int | None = None
    note: str = ""


def loss_plots(records: Sequence[Record]) -> dict[str, Plot]:
    """Return the loss against time, tokens or samples, bytes, and steps: {title: plot}."""
    unit = str(next((r.row["unit"] for r in records if r.row.get("unit")), "samples"))
    time = over_time(record.is_real for record in records)
    axes = {
        "time": Axis("time_s", time.label, time.units),
        unit: Axis("samples", literal(unit) + " trained{}", _COUNT_UNITS),
        "bytes": Axis("bytes_sent", "sent by each worker ({})", BYTE_UNITS),
    }
    if all(record.inner_steps for record in records):
        axes["steps"] = Axis("step", "optimizer steps{}", _COUNT_UNITS)
    if len({record.is_real for record in records}) > 1:  # virtual and real time do not compare
        axes = {"rounds": Axis("round", "rounds{}", _COUNT_UNITS), **axes}
    if any(record.row["workers"] > 1 for record in records):
        records = [_named_if_alone(record) for record in records]
    marks = {
        name: found for name, (run, *_) in by_seeds(records).items() if (found := marks_of(run))
    }
    # Runs that are compared keep their whole cost.
    if len(records) == 1 and (closed := _without_gaps(records[0])) is not None:
        records, kept = [closed], ", without the rounds that were undone"
        axes = {title: replace(axis, label=axis.label + kept) for title, axis in axes.items()}
    return {title: _loss_plot(records, title, axis, marks) for title, axis in axes.items()}


def _named_if_alone(record: Record) -> Record:
    """Return a run with a label that says if it has one worker; a comparison's says so already."""
    is_alone = record.row["workers"] == 1 and "is_alone" not in record.row
    return replace(record, label=f"{record.label}, one worker alone") if is_alone else record


_COUNT_UNITS = (Unit(" (billions)", 1e9), Unit(" (millions)", 1e6), Unit("", 1.0))


def _loss_plot(
    records: Sequence[Record], title: str, axis: Axis, marks: Mapping[str, list[Mark]]
) -> Plot:
    trained, evaluated = (loss_curves(records, loss, axis) for loss in (_TRAINED, _EVALUATED))
    # An evaluation or two are no curve: the training loss then shows how the run went.
    shown = [*evaluated.values(), *(c for name, c in trained.items() if len(evaluated[name]) < 3)]
    views = {
        "after the first drop": main_view(shown),
        "the end": main_view(shown, _END),
        "everything": whole_view([*evaluated.values(), *trained.values()]),
    }
    first = next(iter(views.values()))
    unit = unit_for(axis.units, [first.right])
    ends = {name: curve or trained[name] for name, curve in evaluated.items()}
    lowest = min((c.columns["low"].min() for c in (*shown, *trained.values()) if c), default=0.0)
    is_logarithmic = main_view(ends.values()).is_logarithmic and lowest > 0
    zooms = {
        name: Zoom(
            (view.left / unit.size, view.right / unit.size),
            (0.95 * lowest if is_logarithmic and view.bottom <= 0 else view.bottom, view.top),
            " ".join(f"{line}." for line in view.outside(ends, axis).values()),
        )
        for name, view in views.items()
    }
    columns: dict[str, Columns] = {}
    for loss, curves in ((_TRAINED, trained), (_EVALUATED, evaluated)):
        for name, curve in curves.items():
            columns[f"{loss} {name}"] = {**curve.columns, "x": curve.columns["x"] / unit.size}
            if curve.target is not None:
                met = np.array(curve.arrival() or [], dtype=np.float64).reshape(-1, 2)
                columns[f"arrival {name}"] = {"x": met[:, 0] / unit.size, "loss": met[:, 1]}
    for name, found in marks.items():
        line = columns[f"{_TRAINED} {name}"]
        columns[f"marks {name}"] = _mark_columns(found, line, is_labelled=len(marks) == 1)
    label = axis.label.format(unit.name)

    def draw() -> Drawing:
        zoom = next(iter(zooms.values()))
        y = DrawnAxis(
            "loss (lower is better)", between(*zoom.y), is_logarithmic=bool(is_logarithmic)
        )
        plot = Drawing(DrawnAxis(label, between(*zoom.x)), y)
        _draw_losses(plot, evaluated, columns)
        for name in marks:
            _draw_marks(plot, f"marks {name}", name, trained[name].look.colour)
        _draw_targets(plot, targets_of(evaluated), first.free_side(evaluated))
        return plot

    about = f"Loss of each run against {label}: training in every round, evaluation where measured"
    about += "; logarithmic" * bool(is_logarithmic)
    about += "".join(f"; {TARGET}: {target:.3g}" for target in targets_of(evaluated))
    legend = {name: curve.look for name, curve in evaluated.items()}
    return Plot(f"loss-{title}", columns, draw, about, legend, zooms)


def _draw_losses(plot: Drawing, curves: Mapping[str, Curve], sources: Container[str]) -> None:
    """Draw each run's losses, their range over seeds, and a ring where it meets its target."""
    measured = []
    for name, curve in curves.items():
        trained = f"{_TRAINED} {name}"
        evaluated = f"{_EVALUATED} {name}"
        own = {"color": curve.look.colour, "name": name}
        band = columns_as({"x": "x", "y1": "low", "y2": "high"}) | own
        points = columns_as({"x": "x", "y": "loss"}) | own
        dashes = [2 * length for length in curve.look.dashes]
        is_curve = len(curve) > 2
        plot.add("varea", evaluated if is_curve else trained, band | {"alpha": 0.15})
        alpha = 0.3 if is_curve else 0.8  # faint only next to the evaluations
        plot.add("line", trained, points | {"line_alpha": alpha, "line_dash": dashes})
        plot.add("line", evaluated, points | {"line_width": 2, "line_dash": dashes})
        size = 6 if len(curve) <= 30 else 3
        measured.append(plot.add("scatter", evaluated, points | {"size": size}))
        if f"arrival {name}" in sources:
            plot.add(
                "scatter",
                f"arrival {name}",
                points | {"size": 13, "fill_alpha": 0, "line_width": 2},
            )
    plot.hover(measured, [("", "$name"), ("round", "@round"), ("evaluation loss", "@loss{0.0000}")])


def _draw_targets(plot: Drawing, targets: Sequence[float], side: Literal["left", "right"]) -> None:
    """Draw the final loss of one worker alone as a line with its name."""
    for target in targets:
        line = model(
            "Span", {"location": target, "line_color": INK, "line_dash": [2, 4], "line_width": 2}
        )
        label = model("Label", {"y": target, "y_offset": -8, "text": f"{TARGET}: {target:.3g}"})
        label.update(x=model("Node", {"target": "frame", "symbol": side}), text_align=side)
        label.update(x_offset=6 if side == "left" else -6)
        label.update(text_baseline="top", text_color=INK, text_font_size="13px")
        plot.annotations += [line, label]


def sweep_plots(swept: Swept, looks: Mapping[str, Look], name: str) -> list[Plot]:
    """Return the final loss and the time of runs against a setting in which they differ."""
    rows = [row for series in swept.series.values() for _, row in series]
    unit = unit_for(TIME_UNITS, [row["time_s"] for row in rows])
    time = over_time(row.get("world") == "cluster" for row in rows).label.format(unit.name)
    results = {"time_s": (time, unit.size)}
    if any(row.get("eval_loss") is not None for row in rows):
        results = {"eval_loss": ("final evaluation loss", 1.0), **results}
    return [
        _sweep_plot(swept, looks, f"{name}-{key}", key, label=label, size=size)
        for key, (label, size) in results.items()
    ]


def _sweep_plot(
    swept: Swept, looks: Mapping[str, Look], name: str, key: str, *, label: str, size: float
) -> Plot:
    columns: dict[str, Columns] = {}
    for title, series in swept.series.items():
        known = [(place, row) for place, row in series if row.get(key) is not None]
        values = np.array([row[key] / size for _, row in known], dtype=np.float64)
        halves = np.array([row.get(f"{key}_half") or 0.0 for _, row in known], dtype=np.float64)
        columns[title] = {
            "place": [place for place, _ in known],
            "value": values,
            "low": values - halves,
            "high": values + halves,
            "run": [row["label"] for _, row in known],
            "colour": [looks[row["label"]].colour for _, row in known],
        }
    # A line joins several runs, so it has no run's colour: its dots have.
    legend = dict(zip(columns, (Look(INK, d) for d in itertools.cycle(DASHES)), strict=False))

    def draw() -> Drawing:
        places = list(range(len(swept.values)))
        x = DrawnAxis(swept.key, between(-0.4, len(places) - 0.6), places, swept.values)
        plot = Drawing(x, DrawnAxis(label))
        if key == "time_s":  # or a thousandth of a difference would fill the plot
            plot.y.range.update(start=0, range_padding=0.1)
        points = columns_as({"x": "place", "y": "value"})
        bars = columns_as(
            {"x0": "place", "y0": "low", "x1": "place", "y1": "high", "color": "colour"}
        )
        coloured = points | columns_as({"color": "colour"})
        dots = []
        for title, marker in zip(columns, itertools.cycle(_MARKERS)):
            dashes = [2 * length for length in legend[title].dashes]
            plot.add(
                "line",
                title,
                points | {"name": title, "color": INK, "line_width": 1.5, "line_dash": dashes},
            )
            plot.add("segment", title, bars | {"name": title, "line_width": 2})
            dots.append(
                plot.add("scatter", title, coloured | {"name": title, "marker": marker, "size": 11})
            )
        plot.hover(dots, [("", "@run"), (label, "@value")])
        return plot

    about = f"{label} against {swept.key}: {', '.join(swept.values)}"
    return Plot(name, columns, draw, about, legend, height=380)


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
        columns[activity] = {  # further digits would only enlarge the page
            "worker": cells[:, 0],
            "start": (cells[:, 1] / unit.size).round(7),
            "end": (cells[:, 2] / unit.size).round(7),
            "seconds": (cells[:, 2] - cells[:, 1]).round(9),
        }
    workers = sorted({span.worker for span in spans})
    label = f"{'' if record.is_real else 'virtual '}time ({unit.name})"
    ends = [e["time_s"] / unit.size for e in record.of("activity") if e["worker"] in workers[:1]]
    is_routine = record.state == "finished" and DEAD not in columns  # else its later rounds matter
    is_cut = is_routine and len(ends) > 2 * _ROUNDS_SHOWN
    note = f"The first {_ROUNDS_SHOWN} rounds. The button Reset shows all." if is_cut else ""

    def draw() -> Drawing:
        plot = Drawing(DrawnAxis(label), _workers_downwards("worker", workers))
        if is_cut:
            plot.x.range = between(0, ends[_ROUNDS_SHOWN - 1])
            plot.x.range.update(reset_start=0, reset_end=end_s / unit.size)
        shape = columns_as({"y": "worker", "left": "start", "right": "end"})
        shape.update(height=0.8, line_width=0)
        bars = [
            plot.add(
                "hbar", activity, shape | {"name": activity, "color": _ACTIVITY_COLOURS[activity]}
            )
            for activity in columns
        ]
        plot.hover(bars, [("worker", "@worker"), ("is", "$name"), ("for", "@seconds{0.00} s")])
        return plot

    about = f"Timeline of {len(workers)} workers against {label}: {', '.join(ACTIVITIES)}"
    about += f". {note}" * is_cut
    legend = {activity: Look(_ACTIVITY_COLOURS[activity]) for activity in columns}
    height = min(130 + 32 * len(workers), 900)
    return Plot(name, columns, draw, about, legend, height=height, note=note)


def exchange_plot(record: Record, name: str, look: Look) -> Plot:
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

    def draw() -> Drawing:
        x = DrawnAxis("to worker", ticks=ticks)
        plot = Drawing(x, _workers_downwards("from worker", ticks), max_width=460)
        cell = columns_as({"x": "receiver", "y": "sender", "fill_alpha": "share"})
        cell.update(width=0.92, height=0.92, color=look.colour, line_alpha=0.4)
        cells = plot.add("rect", "exchanges", cell)
        plot.hover([cells], [("", "@sender to @receiver in @rounds rounds")])
        return plot

    about = f"Rounds in which each of {len(ticks)} workers has sent something to another"
    return Plot(name, columns, draw, about, height=400)


def disagreement_plots(records: Sequence[Record]) -> dict[str, Plot]:
    """Return how far the workers are apart, by each measure that some run has: {title: plot}."""
    measures = {
        "Jensen-Shannon distance of their predictions": ("js_distance", "JS distance"),
        "Distance between their parameters": ("consensus_l2", "squared L2 distance"),
    }
    return {
        title: _disagreement_plot(records, key, label)
        for title, (key, label) in measures.items()
        if any(record.points(key) for record in records)
    }


def _disagreement_plot(records: Sequence[Record], key: str, label: str) -> Plot:
    groups = by_seeds(records)
    names = {record.label: name for name, group in groups.items() for record in group}
    looks = looks_of(groups)
    columns: dict[str, Columns] = {}
    legend: dict[str, Look] = {}
    for record in records:
        points = record.points(key)
        spikes = {point.round for point in record.spikes()}
        near = [p for p in points if any(p.round - 1 <= spike <= p.round for spike in spikes)]
        for name, found in ((record.label, points), (f"{_SPIKES}{record.label}", near)):
            if not found:
                continue
            legend[names[record.label]] = looks[names[record.label]]
            columns[name] = {
                "round": np.array([p.round for p in found], dtype=np.int32),
                "value": np.array([p.value for p in found], dtype=np.float64),
            }

    def draw() -> Drawing:
        plot = Drawing(DrawnAxis("round"), DrawnAxis(label))
        dots = []
        for run, name in names.items():
            own = columns_as({"x": "round", "y": "value"})
            own.update(color=looks[name].colour, name=name)
            dashes = [2 * length for length in looks[name].dashes]
            if run in columns:
                plot.add("line", run, own | {"line_width": 1.5, "line_dash": dashes})
                dots.append(plot.add("scatter", run, own | {"size": 4}))
            if _SPIKES + run in columns:
                plot.add(
                    "scatter", _SPIKES + run, own | {"marker": "x", "size": 14, "line_width": 3}
                )
        plot.hover(dots, [("", "$name"), ("round", "@round"), ("", "@value{0.0000}")])
        return plot

    return Plot(f"disagreement-{key}", columns, draw, f"{label} against rounds", legend, height=400)


def bytes_plot(records: Sequence[Record]) -> Plot | None:
    """Return what each run has sent, by the kind of message; None where nothing is known."""
    groups = by_seeds(records)  # the first of several seeds stands for all
    sent = {name: group[0].row.get("bytes_by_kind") or {} for name, group in groups.items()}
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
    legend = dict(zip(kinds, map(Look, itertools.cycle(_KIND_COLOURS)), strict=False))

    def draw() -> Drawing:
        runs = DrawnAxis(range=model("FactorRange", {"factors": list(sent)[::-1]}))
        plot = Drawing(DrawnAxis(f"sent by all workers ({unit.name})"), runs)
        bars = []
        for index, kind in enumerate(kinds):
            bar = columns_as({"y": "run"})
            bar["left"] = {"expr": model("Stack", {"fields": kinds[:index]})}
            bar["right"] = {"expr": model("Stack", {"fields": kinds[: index + 1]})}
            bar.update(name=kind, color=legend[kind].colour, height=0.7)
            bars.append(plot.add("hbar", "bytes", bar))
        plot.hover(bars, [("", "@run"), ("kind", "$name"), (unit.name, "@$name{0,0.000}")])
        return plot

    about = f"Sent by all workers ({unit.name}), by kind of message"
    return Plot("bytes", columns, draw, about, legend, height=110 + 34 * len(sent))


def _workers_downwards(label: str, workers: Sequence[int]) -> DrawnAxis:
    return DrawnAxis(label, between(max(workers, default=0) + 0.6, -0.6), workers)
