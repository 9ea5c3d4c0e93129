"""The progress of a cluster run: a live table on a terminal."""

from collections.abc import Mapping
from typing import Any

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from gossamer.core.metrics import GOODPUT_MEANING
from gossamer.core.shell import printable
from gossamer.core.units import format_bytes, format_duration
from gossamer.report.site_tables import pooled_line, trouble_lines
from gossamer.report.tables import plain_table
from gossamer.report.terminal import PlainConsole

Status = Mapping[str, Any]  # the coordinator's status, as JSON
STYLES = {"running": "green", "joining": "yellow", "waiting": "yellow", "lost": "red"}


class ClusterView:
    """Shows a live table of a run on a terminal, and elsewhere only the lines given to `say`.

    Args:
        title: the title of the run.
        console: where the output goes; default stderr.
    """

    def __init__(self, title: str, console: Console | None = None) -> None:
        self.console = console or PlainConsole(stderr=True)
        self.title = title
        self._live: Live | None = None

    def __enter__(self) -> ClusterView:
        if self.console.is_terminal:
            self._live = Live(console=self.console, auto_refresh=False)
            self._live.start()
        return self

    def __exit__(self, *exception: object) -> None:
        if self._live is not None:
            self._live.stop()

    @property
    def is_live(self) -> bool:
        """Return whether there is a live table, which shows each round."""
        return self._live is not None

    def update(self, status: Status, *, states: Mapping[int, str]) -> None:
        """Show the run as it is now.

        Args:
            status: the coordinator's.
            states: the launcher's state of each process that is not running normally.
        """
        if self._live is not None:
            self._live.update(self.render(status, states), refresh=True)

    def say(self, line: str) -> None:
        """Print a line that stays above the table."""
        self.console.print(line, markup=False, highlight=False, soft_wrap=True)

    def forward(self, line: str) -> None:
        """Print a line of the user's program above the table, with its own colours."""
        self.console.print(Text(line), soft_wrap=True)

    def render(self, status: Status, states: Mapping[int, str]) -> RenderableType:
        """Return the title, the progress, and a row for each worker."""
        workers = {row["worker"]: row for row in status["workers"]}
        done = min((w["rounds_completed"] for w in workers.values() if _trains(w)), default=0)
        total = status["num_rounds"]
        head = Table.grid(padding=(0, 2))
        bar = ProgressBar(total=total or None, completed=done, width=24)
        left = f", {text}" if (text := time_left(status)) else ""
        steps = [w["step"] for w in workers.values() if _trains(w) and w["step"]]
        step = f", step {min(steps)}" if steps else ""
        position = f"{done} of {total} rounds{step}{left}" if total else "starting"
        head.add_row(Text(printable(self.title), style="bold"), bar, position)
        troubles = (Text(line, style="yellow") for line in trouble_lines(status))
        return Group(head, *troubles, worker_table(status, states))


def _trains(worker: Mapping[str, Any]) -> bool:
    return worker["role"] == "worker" and worker["phase"] in ("running", "finished")


def worker_table(status: Status, states: Mapping[int, str]) -> Table:
    """Return a table with a row for each worker: its state, its progress, and what it waits for.

    Args:
        status: the coordinator's.
        states: a launcher's state of each process that is not running normally.
    """
    workers = {row["worker"]: row for row in status["workers"]}
    headings = "worker", "phase", "rounds", "loss", "goodput", "waited", "sent", "note"
    drop = [headings.index(heading) for heading in ("waited", "sent", "goodput")]
    table = plain_table(None, headings, (), texts=(0, 1, 7), drop=drop)
    for index in sorted({*range(status["num_workers"]), *workers}):
        row = workers.get(index)
        if row is not None and row["role"] == "syncer":
            table.add_row(*_syncer_row(row, index - status["num_workers"], states.get(index, "")))
            continue
        state = states.get(index, "")
        if row is None:
            table.add_row(str(index), Text("starting", "dim"), *[""] * 5, state)
            continue
        phase = _phase(row)
        table.add_row(
            str(index),
            phase,
            str(row["rounds_completed"]),
            "-" if row["loss"] is None else f"{row['loss']:.3f}",
            "-" if row.get("goodput") is None else f"{row['goodput']:.0%}",
            format_duration(row["blocked_s"]),
            format_bytes(row["bytes_sent"]),
            state or _note(row, workers.get(row["donor"], {}).get("role") == "syncer"),
        )
    if failures := [line for row in workers.values() if (line := _failures(row))]:
        table.caption = Text("\n".join(failures), "yellow")
    return table


def has_trouble(status: Status) -> bool:
    """Return whether a process of a finished run has not finished, or had failures."""
    return any(row["phase"] != "finished" or _failures(row) for row in status["workers"])


def time_left(status: Status) -> str:
    """Return the coordinator's estimate in words; empty if it has none."""
    return f"about {format_duration(status['left_s'])} left" if status["left_s"] else ""


def goodput_line(status: Status) -> str:
    """Return the run's goodput and its meaning as a line; empty if nobody has trained."""
    return (
        "" if status["goodput"] is None else f"goodput {status['goodput']:.0%} ({GOODPUT_MEANING})"
    )


def held_out_line(status: Status) -> str:
    """Return the newest held-out loss as a line; empty if there is none."""
    return "" if status["held_out"] is None else pooled_line(status["held_out"])


def newest_events(status: Status) -> list[Mapping[str, Any]]:
    """Return the recent events and the newest incidents and problems, each once, oldest first."""
    earlier = [
        incident
        for incident in status["incidents"]
        if not any(
            event["kind"] == incident["kind"]
            and event["fields"].items() <= incident["fields"].items()
            for event in status["events"]
        )
    ]
    # A measurement of every round would crowd out the rest.
    outdated = [event for event in status["events"] if event["kind"] == "disagreement"][:-1]
    counted = {problem["fields"]["message"] for problem in status["problems"]}
    outdated += [event for event in status["events"] if event["fields"].get("message") in counted]
    if not status["note"]:  # a wait that is over would read like a present one
        outdated += [event for event in status["events"] if event["kind"] == "waiting"]
    recent = [event for event in status["events"] if event not in outdated]
    return sorted([*earlier, *recent, *status["problems"]], key=lambda event: -event["age_s"])


def _failures(row: Mapping[str, Any]) -> str:
    """Return a worker's repeated averages and failed exchanges as a line; empty if it has none."""
    counts = {"repeated average": row["retries"], "failed exchange": row["failed_exchanges"]}
    parts = [f"{count} {name}{'s' * (count > 1)}" for name, count in counts.items() if count]
    return f"worker {row['worker']}: {', '.join(parts)}" if parts else ""


def _syncer_row(row: Mapping[str, Any], index: int, state: str) -> list[Text | str]:
    """Return the row of a syncer, which counts no rounds."""
    phase = _phase(row)
    sent = format_bytes(row["bytes_sent"])
    return [f"syncer {index}", phase, *[""] * 4, sent, state or _note(row)]


def _phase(row: Mapping[str, Any]) -> Text:
    phase = "retired" if row.get("retired") else row.get("trouble") or row["phase"]
    return Text(phase, "red" if row.get("trouble") else STYLES.get(phase, ""))


def _note(row: Mapping[str, Any], borrows: bool = False) -> str:
    if borrows:
        return "copies the syncers' state"
    if row["donor"] is not None:
        return f"copies the state of worker {row['donor']}"
    if row["joiners"]:
        return "gives its state to " + ", ".join(str(j) for j in row["joiners"])
    if row["why"]:
        return str(row["why"])
    if row["waits_for"]:
        names = "waits for " + ", ".join(str(worker) for worker in row["waits_for"])
        cut_off = set(row["waits_for"]) & set(row["unreached"])
        return f"{names}, which it cannot reach" if cut_off else names
    return ""
