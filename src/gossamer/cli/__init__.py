"""The `gossamer` command: its subcommands, and how their errors are reported.

Exit codes: 0 done; 2 the user's mistake, one line on stderr; 3 the run failed; 130 interrupted.

A module here has the options and the output of a command or a group, and `options` what they share.
`PANELS` below leads from a command to its module. `plan` has the forms of `gossamer plan`, and
`hosts` the commands for runs over SSH. The other packages do the work. What is slow to import is
imported where it is used, so that `--help` is quick.
"""

from __future__ import annotations

import errno
import functools
import gc
import io
import os
import platform
import re
import signal
import sys
from collections.abc import Callable, Sequence
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

import gossamer as package
from gossamer.cli import (
    certs,
    compare,
    control,
    info,
    init,
    launch,
    model,
    prepare,
    probe,
    processes,
    relay,
    replay,
    report,
    reproduce,
    rollback,
    start,
    syncer,
    topology,
    train,
)
from gossamer.cli.help import (
    CommandWithExamples,
    CommandWithProgram,
    GroupWithExamples,
    GroupWithProgram,
    refusal,
)
from gossamer.cli.hosts import project
from gossamer.cli.plan import bandwidth, command, goodput, rounds
from gossamer.core.debug_log import start_debug_log
from gossamer.core.redaction import scrubbed
from gossamer.core.shell import gossamer_command, print_note
from gossamer.errors import ConfigError, GossamerError, Interrupted
from gossamer.lab.experiments.pool import share_cores
from gossamer.notices import Channel, is_left_to_launcher, log_notice

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

USER_MISTAKE = 2
RUN_FAILED = 3
INTERRUPTED = 130
BROKEN_PIPE = 141
_NO_MEMORY = re.compile("can't allocate memory|out of memory")  # PyTorch's, on the CPU and on GPUs

# Newer typers carry a click of their own, so its base error is found through typer.
ClickException: type[Exception] = next(
    kind for kind in typer.BadParameter.__mro__ if kind.__name__ == "ClickException"
)

app = typer.Typer(
    name="gossamer",
    cls=GroupWithExamples,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
    rich_markup_mode="markdown",
    help=(
        "Train one model on several machines with slow links between them, or simulate such a "
        "run.\n\n"
        f"Start with `{gossamer_command('demo')}`. Exit codes: 0 done, 2 wrong options or "
        "settings, 3 the run failed, 130 interrupted (it can be resumed)."
    ),
)
planning = typer.Typer(rich_markup_mode="markdown")

SIMULATING = "Simulate"
PANELS: dict[str, tuple[Callable[..., None], ...]] = {  # of the help page
    "Run between real processes": (
        launch.launch,
        prepare.prepare,
        start.start,
        control.status,
        control.stop,
        control.drain,
        project.runs,
        project.clean,
        project.send_packages,
        rollback.rollback,
        relay.relay,
        probe.probe,
        replay.replay,
    ),
    SIMULATING: (compare.demo, init.init, train.train, compare.compare),
    "Look at runs": (report.report, report.watch, model.export, model.sample, model.sensitivity),
    "Look things up": (
        info.recipes,
        info.methods,
        topology.topology,
        reproduce.reproduce,
        info.doctor,
    ),
    "Advanced: single processes, without site files": (
        certs.certs,
        processes.coordinator,
        processes.worker,
        syncer.syncer,
    ),
}
for panel, functions in PANELS.items():
    for function in functions:
        takes_program = function in (launch.launch, start.start)
        kind = CommandWithProgram if takes_program else CommandWithExamples
        app.command(cls=kind, rich_help_panel=panel)(function)
app.command("recipe", cls=CommandWithExamples, hidden=True)(info.recipes)  # as people type it
planning.callback(cls=GroupWithProgram, invoke_without_command=True, no_args_is_help=True)(
    command.plan
)
planning.command("time", cls=CommandWithExamples)(compare.plan_time)
planning.command("goodput", cls=CommandWithExamples)(goodput.plan_goodput)
planning.command("bandwidth", cls=CommandWithExamples)(bandwidth.plan_bandwidth)
planning.command("rounds", cls=CommandWithExamples)(rounds.plan_rounds)
app.add_typer(planning, name="plan", rich_help_panel=SIMULATING)


def _print_version(wanted: bool) -> None:
    if wanted:
        torch = version("torch")
        python = platform.python_version()
        typer.echo(f"gossamer {package.__version__} (torch {torch}, Python {python})")
        raise typer.Exit


VersionOption = Annotated[
    bool,
    typer.Option("--version", is_eager=True, callback=_print_version, help="Print the versions."),
]


@app.callback()
def gossamer(version: VersionOption = False) -> None:
    """Keep `gossamer` a group, whose help is the app's."""


def main(arguments: Sequence[str] | None = None) -> None:
    """The entry point: run a command and exit with its code."""
    _repair_streams(sys.argv[1:] if arguments is None else arguments)
    share_cores()
    code = run(arguments)
    if "triton" not in sys.modules:  # which would print its frozen objects as leaks
        gc.freeze()  # else the last collection looks at all of PyTorch, for most of a second
    # It still takes a moment to end. Ctrl-C then shall not print a traceback or change the code.
    signal.signal(signal.SIGINT, lambda *_: os._exit(code))
    sys.exit(code)


@functools.cache
def parser() -> Callable[..., Any]:
    """Return the command with all subcommands; making it takes a tenth of a second."""
    return typer.main.get_command(app)


def run(arguments: Sequence[str] | None = None) -> int:
    """Run a command and return the exit code; typed failures become lines on stderr."""
    try:
        start_debug_log()
        given = arguments if arguments is None else list(arguments)
        with Channel().entered():  # keeps early notices for the command's worker or coordinator
            code = parser()(args=given, prog_name=gossamer_command(), standalone_mode=False)
        sys.stdout.flush()
    except (BrokenPipeError, SystemExit) as error:
        if isinstance(error, SystemExit) and not error.code:
            return 0  # completions of the shell end so
        _silence_stdout()  # click and rich exit where nobody reads any more
        return BROKEN_PIPE
    except ConfigError as error:
        return _fail("error", error, USER_MISTAKE)
    except Interrupted as error:
        if is_left_to_launcher("interrupted"):  # which says it once, for the whole run
            log_notice("interrupted", f"interrupted: {error}", "info")
            return INTERRUPTED
        return _fail("interrupted", error, INTERRUPTED)
    except KeyboardInterrupt, typer.Abort:
        return INTERRUPTED  # what there is to say was said where it happened
    except (GossamerError, OSError) as error:
        return _print_error("\n".join([f"error: {error}", *_notes(error)]), RUN_FAILED)
    except (MemoryError, RuntimeError) as error:
        if isinstance(error, RuntimeError) and not _NO_MEMORY.search(str(error)):
            raise
        detail = f" ({_one_line(str(error))})" if str(error) else ""
        advice = "choose fewer workers, a smaller model or smaller batches"
        line = f"error: out of memory{detail}; {advice}"
        return _print_error("\n".join([line, *_notes(error)]), RUN_FAILED)
    except ClickException as error:
        if type(error).__name__ == "NoArgsIsHelpError":  # the help was shown
            return _print_error(
                "error: a command is missing; choose one of those above", USER_MISTAKE
            )
        context = getattr(error, "ctx", None)
        help_page = f" (see: {context.command_path} --help)" if context is not None else ""
        return _print_error(f"error: {_one_line(refusal(error))}{help_page}", USER_MISTAKE)
    return code if isinstance(code, int) else 0


def _fail(kind: str, error: BaseException, code: int) -> int:
    return _print_error(
        "; ".join(_one_line(part) for part in [f"{kind}: {error}", *_notes(error)]), code
    )


def _notes(error: BaseException) -> list[str]:
    """Return the notes that an error got on its way: its files, how to continue, its trace."""
    return getattr(error, "__notes__", [])


def _print_error(line: str, code: int) -> int:
    for argument in sys.argv[1:]:  # errors quote what was given, also a URL where none belongs
        line = scrubbed(line, argument)
    print_note(line)
    return code


def _one_line(text: str) -> str:
    return " ".join(text.split())


class _LossyOutput(io.FileIO):
    """A terminal that may be closed, or a log whose disk may be full: neither must end a run."""

    def write(self, data: ReadableBuffer) -> int:
        """Write the data, or discard it if the terminal was closed or the disk is full."""
        try:
            return super().write(data)
        except OSError as error:
            if error.errno not in (errno.EIO, errno.ENOSPC, errno.EDQUOT):
                raise
            return memoryview(data).nbytes


def _repair_streams(words: Sequence[str] = ()) -> None:
    """Replace a missing stdout or stderr by the null device, and guard terminals and logs.

    Otherwise the first file that the program opens would get their number, and their output.
    """
    logs = [sys.__stderr__]
    if words and words[0] in ("start", "launch") and "--json" not in words:
        logs.append(sys.__stdout__)  # otherwise it has a result, whose loss is an error
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is None:
            stream = Path(os.devnull).open("w", encoding="utf-8")  # noqa: SIM115  (to the end)
        elif stream.isatty() or (stream in logs and stream.seekable()):
            raw = _LossyOutput(stream.fileno(), "w", closefd=False)
            stream = io.TextIOWrapper(
                io.BufferedWriter(raw), stream.encoding, stream.errors, line_buffering=True
            )
        if isinstance(stream, io.TextIOWrapper) and stream.errors == "strict":
            stream.reconfigure(errors="backslashreplace")  # for names that its encoding lacks
        setattr(sys, name, stream)


def _silence_stdout() -> None:
    """Send the interpreter's last flush nowhere, as nobody reads any more and it would fail."""
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, sys.stdout.fileno())
    os.close(null)
