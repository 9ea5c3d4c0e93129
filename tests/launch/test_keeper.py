"""The keeper of a user's program: it ends like the program, and leaves nothing of it behind."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from harnesses.polling import wait_until

PATIENCE_S = 60.0

# Starts a process in a session of its own, as torchrun does, says its id, and then goes on.
LAUNCHER = "setsid sleep 1000 & echo $!; "
# Says its parent's id when it is connected, and saves for longer than its wrapper would wait.
JOINED = """
import os, pathlib, signal, time
from gossamer.cluster.signal_relay import follow_relay

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
follow_relay()
print(os.getppid(), flush=True)
signal.sigwait([signal.SIGTERM])
time.sleep(1.5)
pathlib.Path("saved").touch()
"""


def keeper(folder: Path, *words: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "gossamer.launch.processes.reaper", str(folder), *words]
    pipe = subprocess.PIPE
    return subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True)


def output_at_exit(process: subprocess.Popen[str]) -> tuple[str, str]:
    """Return stdout and stderr. `communicate` alone closes stdin, which kills the program."""
    process.wait(PATIENCE_S)
    return process.communicate()


@pytest.mark.processes
@pytest.mark.parametrize(("script", "code"), [("exit 3", 3), ("kill -TERM $$", -15)])
def test_it_ends_as_its_program_does(tmp_path: Path, script: str, code: int) -> None:
    with keeper(tmp_path, "sh", "-c", f"sleep 0.2; pwd; {script}") as process:
        told, _ = output_at_exit(process)
    assert (process.returncode, told) == (code, f"{tmp_path}\n")


@pytest.mark.processes
def test_a_program_that_is_not_there_is_refused(tmp_path: Path) -> None:
    with keeper(tmp_path, "torchrn") as process:
        _, words = output_at_exit(process)
    assert process.returncode == 2
    assert words.startswith("error: cannot start 'torchrn' in") and "No such file" in words


@pytest.mark.processes
@pytest.mark.parametrize("how", ["its launcher hangs up", "the program is killed"])
def test_nothing_of_a_program_stays(tmp_path: Path, how: str) -> None:
    script = LAUNCHER + ("kill -KILL $$" if how == "the program is killed" else "wait")
    with keeper(tmp_path, "sh", "-c", script) as process:
        assert process.stdin is not None and process.stdout is not None
        left = Path("/proc") / process.stdout.readline().strip()
        if how == "its launcher hangs up":
            assert left.exists()
            process.stdin.close()
        assert process.wait(PATIENCE_S) == -9
    wait_until(lambda: not left.exists())


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.parametrize(
    ("script", "signalled"),
    [
        ("{}; sleep 1000", "keeper"),
        ("{}; sleep 1000", "wrapper"),
        ("trap 'kill -KILL $!; exit' TERM; setsid {} & wait", "keeper"),
    ],
    ids=["a script", "a script that a scheduler ends", "an impatient torchrun"],
)
def test_a_wrapper_does_not_cut_saving_short(tmp_path: Path, script: str, signalled: str) -> None:
    (tmp_path / "joined.py").write_text(JOINED)
    with keeper(tmp_path, "sh", "-c", script.format(f"'{sys.executable}' joined.py")) as process:
        assert process.stdout is not None
        wrapper = int(process.stdout.readline())
        wait_until(lambda: psutil.Process(process.pid).num_threads() == 5)  # with the connection's
        os.kill(wrapper if signalled == "wrapper" else process.pid, signal.SIGTERM)
        process.wait(PATIENCE_S)
    assert (tmp_path / "saved").exists()


# The keeper's new child signals it, and is then held up before it can ask to end with it.
SIGNALLED_AT_FORK = """
import os, signal, threading, time
from gossamer.launch.processes import reaper

threading.Thread(target=time.sleep, args=(60,), daemon=True).start()

def signal_keeper():
    os.kill(os.getppid(), signal.SIGTERM)
    time.sleep(0.5)

os.register_at_fork(after_in_child=signal_keeper)
print(reaper.main(".", "sleep", "30"))
"""


# The signal goes to a thread that was there before the keeper, as one of `sitecustomize` is.
SIGNALLED_IN_THREAD = """
import signal, threading, time
from gossamer.launch.processes import reaper

def signal_this_thread():
    while not callable(signal.getsignal(signal.SIGTERM)):
        time.sleep(0.01)
    signal.pthread_kill(threading.get_ident(), signal.SIGTERM)

threading.Thread(target=signal_this_thread).start()
print(reaper.main(".", "sleep", "30"))
"""


@pytest.mark.processes
@pytest.mark.parametrize("script", [SIGNALLED_AT_FORK, SIGNALLED_IN_THREAD], ids=["fork", "thread"])
def test_a_signal_to_the_keeper_reaches_the_program(tmp_path: Path, script: str) -> None:
    words, pipe = [sys.executable, "-c", script], subprocess.PIPE
    with subprocess.Popen(words, cwd=tmp_path, stdin=pipe, stdout=pipe, text=True) as process:
        told, _ = output_at_exit(process)
    assert (process.returncode, told) == (0, f"{-signal.SIGTERM}\n")


UNDER_NOHUP = """
import signal
from gossamer.launch.processes import reaper

signal.signal(signal.SIGHUP, signal.SIG_IGN)
reaper.main(".", "sh", "-c", "kill -HUP $$; echo survived; kill -TERM $$; echo twice")
"""


@pytest.mark.processes
def test_the_program_ignores_only_the_signals_that_its_keeper_did(tmp_path: Path) -> None:
    words, pipe = [sys.executable, "-c", UNDER_NOHUP], subprocess.PIPE
    with subprocess.Popen(words, cwd=tmp_path, stdin=pipe, stdout=pipe, text=True) as process:
        told, _ = output_at_exit(process)
    assert told == "survived\n"


# Signals its keeper, and says what comes back, for one signal after the other.
SIGNALS_THRICE = """
import os, signal

numbers = [signal.SIGINT, signal.SIGHUP, signal.SIGTERM]
signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
for number in numbers:
    os.kill(os.getppid(), number)
    print(signal.sigwait(numbers).name)
"""


@pytest.mark.processes
def test_later_signals_reach_the_program_too(tmp_path: Path) -> None:
    with keeper(tmp_path, sys.executable, "-c", SIGNALS_THRICE) as process:
        told, _ = output_at_exit(process)
    assert (process.returncode, told.split()) == (0, ["SIGINT", "SIGHUP", "SIGTERM"])
