"""How a command that trains is stopped: by signals, and by a terminal that is closed."""

import asyncio
import multiprocessing
import os
import pty
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from gossamer import cli
from gossamer.core.process.signals import leave_signals_to_parent, signals_call, signals_held_back
from gossamer.lab.experiments.single import stopping_on_signals
from gossamer.report.run_folder import RunFolder

PATIENCE_S = 120.0


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_each_signal_stops_both_kinds_of_command(number: signal.Signals) -> None:
    before = signal.getsignal(number)
    with stopping_on_signals() as stop:
        os.kill(os.getpid(), number)
        assert stop.requested

    async def process() -> None:
        stopped = asyncio.Event()
        with signals_call(stopped.set):
            os.kill(os.getpid(), number)
            await asyncio.wait_for(stopped.wait(), PATIENCE_S)

    asyncio.run(process())
    assert signal.getsignal(number) is before


def test_a_closed_terminal_is_told_of_more_than_once_and_aborts_nothing() -> None:
    with stopping_on_signals() as stop:
        for number in (signal.SIGHUP, signal.SIGHUP, signal.SIGTERM, signal.SIGHUP):
            os.kill(os.getpid(), number)
        assert stop.requested
        with pytest.raises(KeyboardInterrupt):
            os.kill(os.getpid(), signal.SIGTERM)


def test_under_nohup_a_closed_terminal_stops_nothing() -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with stopping_on_signals() as stop:
            os.kill(os.getpid(), signal.SIGHUP)
            assert not stop.requested
    finally:
        signal.signal(signal.SIGHUP, before)


@pytest.mark.extended
@pytest.mark.processes
def test_ctrl_c_does_not_end_a_process_that_is_still_starting() -> None:
    """The one that starts it decides what becomes of its work."""
    process = multiprocessing.get_context("spawn").Process(target=leave_signals_to_parent)
    with signals_held_back():
        process.start()
    assert process.pid is not None
    os.kill(process.pid, signal.SIGINT)
    process.join(PATIENCE_S)
    assert process.exitcode == 0


ON_TERMINAL = """
import fcntl, sys, termios
from gossamer.cli import main
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
main(sys.argv[1:])
"""


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
def test_a_run_whose_terminal_is_closed_is_saved(folder: Path) -> None:
    """Whatever it writes to the terminal from then on fails."""
    ours, theirs = pty.openpty()
    settings = ["--set", "train.rounds=100000", "--set", "measure.every=0"]
    run = subprocess.Popen(
        [sys.executable, "-c", ON_TERMINAL, "train", "recipe.toml", "--out", "o", *settings],
        stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True,
    )  # fmt: skip
    try:
        os.close(theirs)
        due_s, metrics = time.monotonic() + PATIENCE_S, folder / "o/metrics.jsonl"
        while not (metrics.is_file() and '"kind": "round"' in metrics.read_text()):
            shown = os.read(ours, 10_000)
            assert run.poll() is None and time.monotonic() < due_s, shown
        os.close(ours)
        assert run.wait(PATIENCE_S) == 130
    finally:
        run.kill()
        run.wait()
    assert RunFolder(folder / "o").latest_checkpoint() is not None


def test_a_terminal_that_is_closed_takes_what_is_written(monkeypatch: pytest.MonkeyPatch) -> None:
    """The signal may come later than the next line of progress."""
    ours, theirs = pty.openpty()
    with os.fdopen(theirs, "w") as terminal:
        monkeypatch.setattr("sys.stderr", terminal)
        cli._repair_streams()
        print("before", file=sys.stderr)
        assert os.read(ours, 100).strip() == b"before"
        os.close(ours)
        print("after", file=sys.stderr)
        with pytest.raises(OSError, match="Input/output error"):
            print("after", file=terminal, flush=True)
        os.dup2(os.open(os.devnull, os.O_WRONLY), theirs)  # so that it can be closed


ENDS_SLOWLY = """
import atexit, time
from gossamer.cli import main
atexit.register(lambda: (print("ending", flush=True), time.sleep(3600)))
main(["methods", "no-such-method"])
"""


@pytest.mark.usefixtures("warm_python")
def test_ctrl_c_while_a_command_ends_changes_neither_its_code_nor_its_output() -> None:
    with subprocess.Popen(
        [sys.executable, "-c", ENDS_SLOWLY],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as command:
        assert command.stdout is not None
        assert command.stdout.readline() == "ending\n"
        command.send_signal(signal.SIGINT)
        _, errors = command.communicate()
    assert command.returncode == cli.USER_MISTAKE
    assert errors.count("\n") == 1
