"""A heat's picture: the held-out loss over time, for one machine, the rivals and Gossamer.

Each point is the end of a whole run with the first seed, and its time is as run. A point within a
run would mislead, as its learning rate has not yet decayed.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import matplotlib as mpl
from entrants import NEVER, Entrant, Field
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator
from standings import ALONE, GOSSAMER, SYSTEMS, entrant_of
from store import Missing
from time_to_loss import LENGTHS

from gossamer.report.plots import COLOURS, INK, STYLE

WIDTH = 1.1  # of the time axis, as a multiple of one machine's time
LINE_COLOURS = dict(zip(reversed(SYSTEMS), COLOURS, strict=False)) | {ALONE: INK}


def _points(field: Field, entrant: Entrant) -> list[tuple[float, float]]:
    """Return the minutes and losses of longer and longer runs, to the target or the edge."""
    points = []
    for epochs in (0.25, *LENGTHS):
        with suppress(Missing):
            score = entrant.score(epochs, 0)
            points.append((score["seconds"] / 60, score["loss"]))
            if score["loss"] <= field.target(0) or score["seconds"] > WIDTH * field.alone_s:
                break
    return points


def _outcome(field: Field, entrant: Entrant) -> str:
    finish = entrant.finish(field.target(0), 0)
    if finish is NEVER:
        return "not reached"
    minutes = finish.seconds / 60
    duration = f"{minutes:.0f} min" if minutes < 120 else f"{minutes / 60:.0f} h"
    return f"{duration}, beyond the plot" if finish.seconds > WIDTH * field.alone_s else duration


def draw(field: Field, systems: Sequence[str], path: Path) -> None:
    """Write the picture; raise `Missing` if a system lacks the runs for its row of the table."""
    with mpl.rc_context(STYLE | {"font.size": 10}):
        figure = Figure(figsize=(8.2, 3.4), layout="constrained")
        axes = figure.subplots()
        for system in systems:
            entrant = entrant_of(field, system)
            label = f"{SYSTEMS[system]}\n{_outcome(field, entrant)}"
            minutes, losses = zip(*_points(field, entrant), strict=True)
            width = 2.8 if system == GOSSAMER else 1.4
            axes.plot(minutes, losses, ".-", color=LINE_COLOURS[system], lw=width, label=label)
        axes.axhline(field.target(0), color=INK, linestyle=":")
        axes.xaxis.set_major_locator(MaxNLocator(integer=True, steps=[1, 5, 10]))
        axes.set(xlim=(0, WIDTH * field.alone_s / 60), xlabel="minutes, on a scaled clock")
        axes.set_ylabel("held-out loss after a run of this length")
        title = f"A tiny model ({field.heat.task}), timed as {field.heat.job.describe()}"
        if field.heat.is_disturbed:
            title += ",\nwith a slow site and restarts"
        axes.set_title(title, loc="left", size="medium")
        figure.legend(loc="outside right", frameon=False, title="time to one machine's loss")
        figure.savefig(path, transparent=True, metadata={"Date": None, "Creator": None})
