"""The figures of a run's history: each site's values over the rounds, with marks for incidents."""

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any

import numpy as np

from gossamer.core.metrics import METRICS, RECORD_TITLES, logged_names
from gossamer.core.shell import printable
from gossamer.report.drawing.bokeh_data import Drawing, DrawnAxis, columns_as
from gossamer.report.drawing.figures import Plot
from gossamer.report.drawing.plots import INK, Columns, Look, looks
from gossamer.report.reading.history import RunHistory
from gossamer.report.reading.records import Event
from gossamer.runtime.measure.pooled import rounds_of

_HELD_OUT = "Held-out loss"
_OF_RUN = {  # title: the kind of event, and its field
    _HELD_OUT: ("measure", "eval_loss"),
    "Disagreement of the replicas' weights (squared L2)": ("disagreement", "l2"),
    "Disagreement of the replicas' predictions (JS)": ("disagreement", "js"),
}
_LOGARITHMIC_FROM = 30.0  # highest over lowest value: a spike would flatten the rest
_MARKS = {
    "lost": ("site lost", Look("#d4566a", (4, 3))),
    "update_rejected": ("update rejected", Look("#c9a227", (4, 3))),
    "updates_jumped": ("all updates jumped", Look("#c9a227", (1, 3))),
    "diverged": ("diverged", Look("#d4566a", (1, 3))),
    "rollback": ("rollback", Look("#a06bd6", (8, 3))),
    "settings_changed": ("settings changed", Look(INK, (2, 5))),
    "ended_early": ("ended early", Look(INK, (8, 3))),
}
_ABANDONED = "abandoned "  # before a curve's name: the source of its abandoned rounds
_DOTS_MAX = 60


def history_plots(history: RunHistory, name: str) -> dict[str, Plot]:
    """Return a plot of each figure that the run has, by title."""
    marks: dict[str, Columns] = {}
    for kind, (label, _) in _MARKS.items():
        if events := history.of(kind):
            rounds = [max(0, event.get("to_round", event.get("round") or 0)) for event in events]
            marks[label] = {"round": rounds, "text": [history.line(event) for event in events]}
    series = sorted(history.series.items(), key=lambda item: item[0][1] or 0)
    sites = {f"worker {worker}": rows for (kind, worker), rows in series if kind == "boundary"}
    plots = {}
    for title, (kind, key) in _OF_RUN.items():
        rows = [row for row in history.series.get((kind, None), ()) if row.get(key) is not None]
        if rows:
            is_own = title == _HELD_OUT and any(row["replica"] for row in rows)
            shown = f"{title} of the sites' own replicas" if is_own else title
            curves = _held_out_curves(rows, key, "loss")
            plots[shown] = _plot(f"{name}-{key}", shown, key, curves, marks)
    measures = history.series.get(("measure", None), ())
    named = {n for row in measures for site in row.get("sites", ()) for n in site["metrics"]}
    for index, metric in enumerate(sorted(named)):
        title, key = f"{printable(metric)} (held out)", f"eval_{metric}"
        if curves := _held_out_curves(measures, key, metric):
            plots[title] = _plot(f"{name}-held-out-{index}", title, key, curves, marks)
    return plots | site_plots(sites, name, marks)


def _held_out_curves(rows: Sequence[Event], key: str, metric: str) -> dict[str, list[Event]]:
    """Return the pooled curve, apart from it the rounds that lack a site, and each site's own."""
    curves: dict[str, list[Event]] = {}
    for row in rows:
        values = {"some sites missing" if row.get("missing") else "all sites": row.get(key)}
        for site in row.get("sites", ()):
            own = site["loss"] if metric == "loss" else site["metrics"].get(metric)
            values[f"worker {site['worker']}"] = own
        for label, value in values.items():
            if value is not None:
                curves.setdefault(label, []).append({**row, key: value})
    # Workers come first, so that each has the colour of its other curves.
    return dict(sorted(curves.items(), key=lambda c: ("worker" not in c[0], len(c[0]), c[0])))


def site_plots(
    sites: Mapping[str, Sequence[Event]], name: str, marks: Mapping[str, Columns]
) -> dict[str, Plot]:
    """Return a plot of each metric and logged value in the sites' rounds, by title."""
    plots = {}

    def add(title: str, key: str, rounds: Mapping[str, Sequence[Event]]) -> None:
        curves = {site: [r for r in rounds[site] if r.get(key) is not None] for site in rounds}
        if any(curves.values()):
            plots[title] = _plot(f"{name}-{key}", title, key, curves, marks)

    for key, metric in METRICS.items():
        add(f"{metric.title} ({metric.unit})" if metric.unit else metric.title, key, sites)
    for index, logged in enumerate(logged_names(row for rows in sites.values() for row in rows)):
        key = f"logged-{index}"  # a user's name is text, and never an identifier on the page
        rounds = {
            site: [{**row, key: row.get("logged", {}).get(logged)} for row in rows]
            for site, rows in sites.items()
        }
        add(RECORD_TITLES.get(logged, f"{printable(logged)} (logged)"), key, rounds)
    return plots


def _columns(name: str, events: Sequence[Event], key: str) -> dict[str, Columns]:
    """Return the sources of a curve: the rounds that count, and a segment to each abandoned one."""

    def column(events: Sequence[Event], field: str) -> Any:
        values = [rounds_of(event) if field == "round" else event[field] for event in events]
        return np.array(values, dtype=np.float64)

    kept = [event for event in events if not event.get("is_abandoned")]
    steps = [pair for pair in pairwise([*events[:1], *events]) if pair[1].get("is_abandoned")]
    starts = [early if early["round"] < late["round"] else late for early, late in steps]
    ends = [late for _, late in steps]
    columns: dict[str, Columns] = {
        name: {"round": column(kept, "round"), "value": column(kept, key)}
    }
    if steps:
        columns[_ABANDONED + name] = {
            "x": column(starts, "round"),
            "y": column(starts, key),
            "round": column(ends, "round"),
            "value": column(ends, key),
        }
    return columns


def _plot(
    name: str,
    title: str,
    key: str,
    curves: Mapping[str, Sequence[Event]],
    marks: Mapping[str, Columns],
) -> Plot:
    columns = dict(marks)
    for label, events in curves.items():
        columns |= _columns(label, events, key)
    values = [event[key] for events in curves.values() for event in events]
    from_zero = key in METRICS and METRICS[key].is_linear
    is_logarithmic = not from_zero and 0 < _LOGARITHMIC_FROM * min(values) < max(values)
    has_dots = len(values) <= _DOTS_MAX * len(curves)
    legend = dict(zip(curves, looks(), strict=False))
    legend |= {label: look for label, look in _MARKS.values() if label in marks}

    def draw() -> Drawing:
        rounds = DrawnAxis("round", has_exponents=False)
        plot = Drawing(rounds, DrawnAxis(is_logarithmic=is_logarithmic))
        if from_zero:
            plot.y.range.update(start=0)
        points = columns_as({"x": "round", "y": "value"})
        steps = columns_as({"x0": "x", "y0": "y", "x1": "round", "y1": "value"})
        lines = []
        spans = []
        for label, look in legend.items():
            own = {"line_color": look.colour, "name": label, "line_width": 1.5}
            if label in marks:
                dashes = {"value": look.dashes}  # a plain list would have one value for each mark
                spans.append(
                    plot.add("vspan", label, own | {"x": points["x"], "line_dash": dashes})
                )
                continue
            lines.append(plot.add("line", label, points | own | {"line_dash": look.dashes}))
            if has_dots:
                plot.add("scatter", label, points | own | {"size": 3, "fill_color": look.colour})
            if _ABANDONED + label in columns:
                plot.add("segment", _ABANDONED + label, steps | own | {"line_alpha": 0.3})
        plot.hover(lines, [("", "$name"), ("round", "@round{0}"), ("", "@value")], has_button=False)
        plot.hover(spans, [("", "@text")], has_button=False)
        return plot

    about = f"{title} against rounds" + "; logarithmic" * is_logarithmic + "; with dots" * has_dots
    note = METRICS[key].help if key in METRICS else "0: the sites agree." * (key in ("l2", "js"))
    return Plot(name, columns, draw, about, legend, height=300, note=note)
