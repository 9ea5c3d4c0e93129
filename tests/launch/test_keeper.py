"""The keeper of a user's program: it ends like the program, and leaves nothing of it behind."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from harnesses.polling import wait_until

PATIENCE_S = 60.0

# Starts a process in a session of its own, as torchrun does, says its id, and then goes on.
LAUNCHER = "setsid sleep 1000 & echo $!; "


def keeper(folder: Path, *words: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "gossamer.launch.reaper", str(folder), *words]
    pipe = subprocess.PIPE
    return subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True)


@pytest.mark.processes
@pytest.mark.parametrize(("script", "code"), [("exit 3", 3), ("kill -TERM $$", -15)])
def test_it_ends_as_its_program_does(tmp_path: Path, script: str, code: int) -> None:
    with keeper(tmp_path, "sh", "-c", f"pwd; {script}") as process:
        told, _ = process.communicate(timeout=PATIENCE_S)
    assert (process.returncode, told) == (code, f"{tmp_path}\n")


@pytest.mark.processes
def test_a_program_that_is_not_there_is_refused(tmp_path: Path) -> None:
    with keeper(tmp_path, "torchrn") as process:
        _, words = process.communicate(timeout=PATIENCE_S)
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
