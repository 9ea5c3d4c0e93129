"""The file in which a process tells its supervisor how it has ended, unless by a crash.

An exit code cannot say so, as torchrun and srun replace it. The ranks of a site append lines, and
the first one counts. `start` empties the file before each attempt: NFS would hide a new one from it
for a while.
"""

from __future__ import annotations

import atexit
import os
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path
from types import TracebackType
from typing import Literal, NamedTuple, cast, get_args

from gossamer.errors import SPOILT, ConfigError, Interrupted, RunFailed
from gossamer.notices import notify

OUTCOME_VARIABLE = "GOSSAMER_OUTCOME"
LAUNCHED_VARIABLE = "GOSSAMER_LAUNCH_OUTCOME"  # the same under `gossamer launch`
RESTARTS = "the run restarts, for a rollback or with new settings"
"""The message of an outcome after which the process is started again."""
REPLACED = "another coordinator has taken over the run"
"""Part of the refusal with which a coordinator ends when it has lost its bucket."""
CHANGED = "the run has finished, with another program"
"""The beginning of the refusal of a changed program."""
NOT_DELIVERED = "the model was not delivered to the coordinator"
"""The beginning of a coordinator's failure after which the sites have a sound model."""
NOT_ARRIVED = "training has finished, but the model has not reached"
"""The beginning of the same failure at a site."""
Ending = Literal["finished", "late", "spoilt", "stopped", "stranded", "refused"]


class Outcome(NamedTuple):
    """The outcome of a process's part in a run.

    "late": the run has finished without it. "stranded": it has given up on an unfinished run whose
    coordinator is away, so a restart would not help.
    """

    ending: Ending
    message: str = ""


def is_supervised() -> bool:
    """Return whether `gossamer start` has started this process."""
    return bool(os.environ.get(OUTCOME_VARIABLE))


def failed_end(failure: str) -> RunFailed:
    """Return the error for a run that has ended with this failure."""
    is_model_sound = failure.startswith((NOT_DELIVERED, NOT_ARRIVED))
    return RunFailed(failure if is_model_sound else f"{SPOILT}: {failure}")


def is_launched() -> bool:
    """Return whether `gossamer launch` has started this process."""
    return bool(os.environ.get(LAUNCHED_VARIABLE))


def resuming_command() -> str:
    """Return the words for the command that continues this process's run after a stop."""
    return "`gossamer launch --resume`" if is_launched() else "the same command"


def _own_file() -> str | None:
    return os.environ.get(OUTCOME_VARIABLE) or os.environ.get(LAUNCHED_VARIABLE)


def report_outcome(ending: Ending, message: str = "", *, to: Path | None = None) -> None:
    """Write this process's outcome if it is supervised, or a child's outcome `to` its file."""
    if not (path := to or _own_file()):
        return
    try:
        with Path(path).open("ab") as file:
            file.write(f"{ending} {' '.join(message.split())}\n".encode(errors="replace"))
    except OSError as error:
        notify(
            "outcome_not_written",
            f"cannot tell its supervisor that this process has {ending}: {error}",
        )


def report_round(index: int) -> None:
    """Tell the supervisor of a completed round, so that it knows progress from a repeated crash."""
    if path := _own_file():
        with suppress(OSError):  # a checkpoint says what is wrong with the disk
            Path(f"{path}.round").write_text(str(index), "utf-8")


def reported_round(path: Path | None) -> int:
    """Return the round that was last reported beside an outcome file; 0 if none was."""
    with suppress(OSError, ValueError):
        return int(Path(f"{path}.round").read_bytes()) if path else 0
    return 0


def clear_outcome(path: Path) -> None:
    """Leave an empty line in the file: its block has room for an outcome when the disk is full."""
    try:
        path.touch()
        with path.open("r+b", buffering=0) as file:
            file.truncate(1)
            file.write(b"\n")
    except OSError as error:
        notify("outcome_not_written", f"cannot write {path}: {error.strerror}")


def read_outcome(path: Path) -> Outcome | None:
    """Return the outcome in a file; None if it has none."""
    try:
        line = path.read_text(encoding="utf-8", errors="replace").lstrip().partition("\n")[0]
    except FileNotFoundError:
        return None
    ending, _, message = line.partition(" ")
    return Outcome(cast("Ending", ending), message) if ending in get_args(Ending) else None


def read_run_end(path: Path | None) -> Outcome | None:
    """Return the outcome in a file, if it says that the run has ended."""
    outcome = read_outcome(path) if path else None
    is_end = outcome and outcome.ending in ("finished", "late", "spoilt")
    return outcome if is_end and outcome != ("finished", RESTARTS) else None


def supervise_program() -> None:
    """Have a program's uncaught `ConfigError` reported, and keep torchrun from undoing an outcome.

    Raises `SystemExit` if its `--max-restarts` has restarted a site that was stopped or refused.
    """
    _shorten_tracebacks()
    if not (path := _own_file()):
        return
    atexit.register(_report_refusal)
    outcome = read_outcome(Path(path))
    if outcome is not None and outcome.ending != "finished":
        raise SystemExit(f"this site does not join again: {outcome.message}")


@cache
def _shorten_tracebacks() -> None:
    """Print an uncaught end of the run as one line, since no line of the program has caused it."""
    former = sys.excepthook

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        is_end = isinstance(error, RunFailed | Interrupted) or CHANGED in str(error)
        if is_end and error.__cause__ is None:
            error.__traceback__ = trace = None
        former(kind, error, trace)

    sys.excepthook = hook


def _report_refusal() -> None:
    if isinstance(error := getattr(sys, "last_value", None), ConfigError):
        report_outcome("refused", str(error))
