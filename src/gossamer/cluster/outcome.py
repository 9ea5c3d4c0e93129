"""How a process has ended, and the file in which it tells its supervisor, unless it crashes.

An exit code cannot say so, as torchrun and srun replace it. The ranks of a site append lines, and
the first one counts. `start` empties the file before each attempt: NFS would hide a new one from it
for a while. A line is `ENDING[:REASON] MESSAGE`. Only people read the message.
"""

import errno
import os
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path
from types import TracebackType
from typing import Literal, NamedTuple, cast, get_args

from gossamer.errors import (
    ConfigError,
    CoordinatorReplaced,
    DiskFull,
    GossamerError,
    Interrupted,
    NoState,
    ProgramChanged,
    Restarting,
    RunFailed,
    Spoilt,
    TooLate,
    Undelivered,
)
from gossamer.notices import notify
from gossamer.stored.runs import current_outcome

OUTCOME_VARIABLE = "GOSSAMER_OUTCOME"
LAUNCHED_VARIABLE = "GOSSAMER_LAUNCH_OUTCOME"  # set under `gossamer launch`, to anything
RESTARTS = "the run restarts, for a rollback or with new settings"

Ending = Literal[
    "finished",
    "late",  # the run has finished without it
    "spoilt",  # the run has ended, but its model is not to be trusted
    "undelivered",  # the run has finished, but its model has stayed at the sites
    "stopped",
    "stranded",  # it has given up on a run whose coordinator is away, so a restart would not help
    "full",  # its disk has no room for the result or the program's files
    "no_state",  # no site has a checkpoint from which the run could resume
    "refused",  # for a mistake of the user
]
Reason = Literal[
    "restart",  # stopped or finished for a rollback or new settings; it is started again
    "replaced",  # refused, as another coordinator has taken over
    "changed",  # refused, as the run has finished with another program
    "refused_later",  # finished, and its program has then made a mistake
]
FAILED_ENDS: tuple[Ending, ...] = ("spoilt", "undelivered")

_ERRORS: dict[tuple[Ending, Reason | None], type[GossamerError]] = {  # subclasses come first
    ("refused", "replaced"): CoordinatorReplaced,
    ("refused", "changed"): ProgramChanged,
    ("refused", None): ConfigError,
    ("stopped", "restart"): Restarting,
    ("stopped", None): Interrupted,
    ("full", None): DiskFull,
    ("no_state", None): NoState,
    ("late", None): TooLate,
    ("undelivered", None): Undelivered,
}


class Outcome(NamedTuple):
    """The outcome of a process's part in a run."""

    ending: Ending
    message: str = ""
    reason: Reason | None = None

    @classmethod
    def of(cls, error: GossamerError) -> Outcome:
        """Return the outcome of a process that ends with an error which no restart would cure."""
        for (ending, reason), kind in _ERRORS.items():
            if isinstance(error, kind):
                return cls(ending, str(error), reason)
        return cls("spoilt", str(error))

    @classmethod
    def parse(cls, line: str) -> Outcome | None:
        """Return the outcome in a line of its file; None if that is empty or damaged."""
        label, _, message = current_outcome(line).partition(" ")
        ending, _, reason = label.partition(":")
        if ending not in get_args(Ending) or reason not in ("", *get_args(Reason)):
            return None
        return cls(cast("Ending", ending), message, cast("Reason | None", reason or None))

    @property
    def is_run_end(self) -> bool:
        """Return whether the whole run has ended, well or not."""
        return self.ending in ("finished", "late", *FAILED_ENDS) and self.reason != "restart"

    def error(self) -> GossamerError:
        """Return the error with which a command reports an outcome other than "finished"."""
        if self.ending == "spoilt":
            return Spoilt(f"the run has ended, but its result is spoilt: {self.message}")
        kind = _ERRORS.get((self.ending, self.reason), RunFailed)
        return kind(self.message)


def is_supervised() -> bool:
    """Return whether `gossamer start` or `gossamer launch` has started this process."""
    return bool(os.environ.get(OUTCOME_VARIABLE))


def is_launched() -> bool:
    """Return whether `gossamer launch` has started this process."""
    return bool(os.environ.get(LAUNCHED_VARIABLE))


def resuming_command() -> str:
    """Return the words for the command that continues this process's run after a stop."""
    return "`gossamer launch --resume`" if is_launched() else "the same command"


def _own_file() -> str | None:
    return os.environ.get(OUTCOME_VARIABLE)


def report_outcome(
    ending: Ending, message: str = "", reason: Reason | None = None, *, to: Path | None = None
) -> None:
    """Write this process's outcome if it is supervised, or a child's outcome `to` its file."""
    if not (path := to or _own_file()):
        return
    label = f"{ending}:{reason}" if reason else ending
    try:
        with Path(path).open("ab") as file:
            file.write(f"{label} {' '.join(message.split())}\n".encode(errors="replace"))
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


def reported_round(path: Path) -> int:
    """Return the round that was last reported beside an outcome file; 0 if none was."""
    with suppress(OSError, ValueError):
        return int(Path(f"{path}.round").read_bytes())
    return 0


def report_other_run() -> None:
    """Tell `gossamer start` that the coordinator holds another run, which may be a later one."""
    if is_supervised():
        with suppress(OSError):  # a checkpoint says what is wrong with the disk
            Path(f"{_own_file()}.other-run").write_bytes(b"1")


def has_met_other_run(path: Path) -> bool:
    """Return whether another run was reported beside an outcome file since the last call."""
    # This creates the file ahead of a report, as NFS would hide a new one.
    with suppress(OSError), Path(f"{path}.other-run").open("ab") as mark:
        if mark.tell():
            mark.truncate(0)
            return True
    return False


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
        lines = path.read_text(encoding="utf-8", errors="replace").lstrip().split("\n")
    except FileNotFoundError:
        return None
    first, *later = map(Outcome.parse, lines)
    refusals = [outcome for outcome in later if outcome and outcome.ending == "refused"]
    if first == Outcome("finished") and refusals:
        return Outcome("finished", refusals[0].message, "refused_later")
    return first


def read_run_end(path: Path) -> Outcome | None:
    """Return the outcome in a file, if it says that the run has ended."""
    outcome = read_outcome(path)
    return outcome if outcome and outcome.is_run_end else None


def supervise_program() -> None:
    """Shorten the tracebacks of a run's end, and keep torchrun from undoing an outcome.

    Raises `SystemExit` if its `--max-restarts` has restarted a site that was stopped or refused.
    """
    _shorten_tracebacks()
    if not (path := _own_file()):
        return
    outcome = read_outcome(Path(path))
    if outcome is not None and outcome.ending != "finished":
        raise SystemExit(f"this site does not join again: {outcome.message}")


@cache
def _shorten_tracebacks() -> None:
    """Print an uncaught end of the run as one line, since no line of the program has caused it.

    A program that ends for a full disk also tells its supervisor.
    """
    former = sys.excepthook

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        is_end = isinstance(error, RunFailed | Interrupted | ProgramChanged)
        if is_end and error.__cause__ is None:
            error.__traceback__ = trace = None
        if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
            remedy = f"make room there; {resuming_command()} then continues the run"
            report_outcome("full", f"the program's disk is full ({error}); {remedy}")
        former(kind, error, trace)

    sys.excepthook = hook


def report_uncaught_refusal() -> None:
    """At a program's exit, report an uncaught `ConfigError`, also one from before `gm.join`."""
    error = getattr(sys, "last_value", None)
    if isinstance(error, ConfigError):
        report_outcome(*Outcome.of(error))
