"""Vertical lines on a loss curve, where a process was lost and where it returned."""

import numpy as np

from gossamer.report.drawing import Drawing, columns_as, model
from gossamer.report.event_lines import IN_ORDER
from gossamer.report.plots import Columns
from gossamer.report.records import RETURNS, Record

Mark = tuple[float, str]  # the rounds done by then, with a fraction, and what happened

_MARKS_MAX = 12  # more would hide the curve
_LABEL_WIDTH = 0.03  # of the curve's length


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


def mark_columns(marks: list[Mark], curve: Columns, *, is_labelled: bool) -> Columns:
    """Return the marks' positions on a curve's axis, and labels for those that have room."""
    xs = np.interp([done for done, _ in marks], [0, *curve["round"]], [0, *curve["x"]])
    texts = [text for _, text in marks]
    has_room = np.diff(xs, prepend=-np.inf) > _LABEL_WIDTH * max(curve["x"], default=0)
    labels = [t if is_labelled and fits else "" for t, fits in zip(texts, has_room, strict=True)]
    return {"x": xs, "text": texts, "label": labels}


def draw_marks(plot: Drawing, source: str, name: str, colour: str) -> None:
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
