"""Progress on stderr: bars on a terminal, elsewhere a line every ten seconds.

Nothing is shown for what takes less than two seconds.
"""

import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Any

from rich.console import Console
from rich.progress import (
    BarColumn,
    Progress,
    ProgressColumn,
    Task,
    TaskID,
    TextColumn,
    TimeElapsedColumn,
)
from rich.table import Column
from rich.text import Text

from gossamer.core.shell import printable
from gossamer.core.units import format_duration
from gossamer.notices import notify
from gossamer.report.terminal import PlainConsole
from gossamer.runtime.performance.pace import Pace

QUIET_S = 2.0  # shorter work shows no progress
LINE_EVERY_S = 10.0  # between plain lines where stderr is no terminal
WARNINGS_SHOWN = 5  # of a run; its folder has all
REFRESH_S = 0.1
SHOWN = ("round", "train_loss", "time_s", "utilization")


class Display:
    """Progress of one or several runs, in turn or side by side; use as a context manager.

    Args:
        num_runs: how many there will be; with more than one an overall bar is added.
        console: where the output goes; default stderr.
    """

    def __init__(self, num_runs: int, console: Console | None = None) -> None:
        self.console = console or PlainConsole(stderr=True)
        self._num_runs = num_runs
        self._runs: list[RunProgress] = []
        self._begun = self._last_line = time.monotonic()
        self._bars: Progress | None = None
        self._overall: TaskID | None = None
        self._said: set[str] = set()

    def __enter__(self) -> Display:
        return self

    def __exit__(self, *exception: object) -> None:
        if self._bars is not None:
            self._bars.stop()

    def run(self, label: str, note: str | None = None) -> RunProgress:
        """Return the listener of the next run; `note` is printed at its start, once for all."""
        self._runs.append(RunProgress(self, label, note))
        return self._runs[-1]

    def show(self, run: RunProgress, *, at_end: bool = False) -> None:
        """Update what is shown; cheap if nothing has to be drawn."""
        now = time.monotonic()
        if now - self._begun < QUIET_S:
            return
        if self.console.is_terminal and not self.console.is_jupyter:  # its bars are widgets
            self._show_bars(run)
        elif now - self._last_line >= LINE_EVERY_S:
            self._last_line = now
            for number, known in enumerate(self._runs, 1):
                if not known.is_over:
                    self.say(known.line(f"[{number}/{self._num_runs}] " * (self._num_runs > 1)))
        if at_end and self._bars is not None and run.bar is not None:
            self._bars.stop_task(run.bar)

    def finish(self, run: RunProgress) -> None:
        """Mark a run as finished."""
        run.is_over = True
        self.show(run, at_end=True)

    def say(self, message: str) -> None:
        """Print a message above the progress bars."""
        console = self._bars.console if self._bars is not None else self.console
        console.print(message, markup=False, highlight=False, soft_wrap=True)

    def say_verdict(self, lines: Sequence[str]) -> None:
        """Print a verdict, unless its run is one of several."""
        if lines and self._num_runs == 1:
            self.say("\n".join(lines))

    @property
    def has_shown_progress(self) -> bool:
        """Return whether the work has lasted long enough for bars or lines."""
        return self._bars is not None or self._last_line > self._begun

    def notify(self, code: str, text: str) -> None:
        """Pass a simulated run's warning on to the user."""
        notify(code, text)

    def say_once(self, message: str | None) -> None:
        """Print a message that several runs may have in common."""
        if message is not None and message not in self._said:
            self._said.add(message)
            self.say(message)

    def _show_bars(self, run: RunProgress) -> None:
        if self._bars is None:
            self._bars = Progress(*_columns(), console=self.console, refresh_per_second=5)
            if self._num_runs > 1:
                self._overall = self._bars.add_task("all runs", total=self._num_runs, info="")
            self._bars.start()
        if run.bar is None:
            run.bar = self._bars.add_task(
                printable(run.label), total=run.total_steps or None, info=""
            )
        self._bars.update(
            run.bar, completed=run.steps, total=run.total_steps or None, info=run.info()
        )
        if self._overall is not None:
            done = sum(1 if known.is_over else known.share() for known in self._runs)
            self._bars.update(self._overall, completed=done)


class RunProgress:
    """The progress of one run; a listener of the simulator.

    Attributes:
        latest: what is known of the run's last round, by `SHOWN`.
        is_over: the run has ended.
    """

    def __init__(self, display: Display, label: str, note: str | None = None) -> None:
        self.label = label
        self._note = note
        self.total_steps = 0
        self.steps = 0
        self.bar: TaskID | None = None
        self._display = display
        self.latest: dict[str, Any] = {}
        self.is_over = False
        self._shown_at = 0.0
        self._warnings = 0
        self._transfers = 0

    def on_start(self, total_steps: int, start_steps: int) -> None:
        self.total_steps = total_steps
        self.steps = start_steps
        self._display.say_once(self._note)

    def on_steps(self, num_steps: int) -> None:
        self.steps += num_steps
        now = time.monotonic()
        if now - self._shown_at >= REFRESH_S:
            self._shown_at = now
            self._display.show(self)

    def on_event(self, kind: str, fields: Mapping[str, Any]) -> None:
        if kind in ("round", "measure", "end"):
            self.latest.update({name: fields[name] for name in SHOWN if name in fields})
        elif kind == "start":
            self._display.say_once(fields.get("note"))
        elif kind == "memory":  # before a run of more than a little
            self._display.say(str(fields["message"]))
        elif kind == "warning" and (self._warnings < WARNINGS_SHOWN or fields.get("is_advice")):
            self._warnings += 1
            self._display.notify(fields.get("code", "other"), fields["message"])
        elif fields.get("code") == "transfer" and self._transfers < WARNINGS_SHOWN:
            self._transfers += 1  # its progress is in virtual time, for which nobody waits
            self._display.say(f"{fields['message']} (virtual)")
        if kind == "measure":
            for line in evaluation_lines(fields):
                self._display.say(line)

    def share(self) -> float:
        """Return the share of the run that is done, 0 to 1."""
        return min(1.0, self.steps / self.total_steps) if self.total_steps else 0.0

    def info(self) -> str:
        """Return the latest figures: "round 12 · loss 2.413 · 1.3 h virtual"."""
        known = self.latest
        parts = []
        if (rounds := known.get("round")) is not None:
            parts.append(f"round {rounds}")
        if (loss := known.get("train_loss")) is not None:
            parts.append(f"loss {loss:.3f}")
        if (seconds := known.get("time_s")) is not None:
            parts.append(f"{format_duration(seconds)} virtual")
        if (utilization := known.get("utilization")) is not None:
            parts.append(f"{utilization:.1%} utilised")
        return " · ".join(parts)

    def line(self, position: str = "") -> str:
        """Return the progress as one plain line."""
        info = self.info()
        return f"{position}{self.label}: {self.share():.0%}" + (f" · {info}" if info else "")


def evaluation_lines(event: Mapping[str, Any]) -> list[str]:
    """Return the lines of an evaluation: its sample texts, and the loss before training."""
    loss = event.get("eval_loss") if event["round"] == 0 else None
    return ([] if loss is None else [f"before training: eval loss {loss:.4f}"]) + [
        f"round {event['round']} writes: {' '.join(text.split())}"
        for text in event.get("samples", ())
    ]


class _TimeLeftColumn(ProgressColumn):
    """The time left of each bar."""

    def __init__(self) -> None:
        super().__init__(Column(min_width=7))
        self._paces: defaultdict[TaskID, Pace] = defaultdict(Pace)

    def render(self, task: Task) -> Text:
        pace = self._paces[task.id]
        pace.note(task.percentage / 100, task.get_time())
        left_s = 0.0 if task.finished else pace.left_s()
        text = "-:--:--" if left_s is None else str(timedelta(seconds=round(left_s)))
        return Text(text, style="progress.remaining")


def _columns() -> list[ProgressColumn]:
    return [
        TextColumn("{task.description}", markup=False, table_column=Column(no_wrap=True)),
        BarColumn(bar_width=12, table_column=Column(min_width=12)),
        TextColumn("{task.percentage:>3.0f}%", table_column=Column(min_width=4)),
        TimeElapsedColumn(table_column=Column(min_width=7)),
        _TimeLeftColumn(),
        TextColumn("{task.fields[info]}", markup=False, table_column=Column(no_wrap=True)),
    ]
