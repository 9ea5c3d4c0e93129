"""The warm Python behaves as a new one does, so that tests of processes can trust it."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

pytestmark = pytest.mark.extended

COLD = sys.executable

TELLS = """
import os, signal, sys
ignored = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
print(sys.argv, os.getcwd(), os.environ.get("MINE"), sys.stdin.read(), ignored, sys.path[0])
print("torch" in dir(), __name__, file=sys.stderr)
sys.exit({exit})
"""
WAITS = """
import signal, sys, time
signal.signal(signal.SIGINT, signal.default_int_handler)  # tests in the background ignore it
{before}
print("ready", flush=True)
for _ in range(6000):  # a signal that comes just before a sleep is handled only after it
    time.sleep(0.1)
"""


@pytest.fixture(params=["cold", "warm"])
def python(request: pytest.FixtureRequest, warm_python: Path) -> Iterator[str]:
    yield COLD if request.param == "cold" else str(warm_python)


@pytest.mark.parametrize("exit_with", ["0", "7", "'words'"])
def test_a_program_has_what_it_was_given(tmp_path: Path, python: str, exit_with: str) -> None:
    (tmp_path / "file.py").write_text(TELLS.format(exit=exit_with))
    for arguments in (["-c", TELLS.format(exit=exit_with)], ["-m", "file"], ["file.py"]):
        done = subprocess.run(
            [python, *arguments, "a b", "--c"], cwd=tmp_path, env={**os.environ, "MINE": "x"},
            input="told", capture_output=True, text=True, check=False,
        )  # fmt: skip
        first = {"-c": "-c", "-m": str(tmp_path / "file.py"), "file.py": "file.py"}[arguments[0]]
        path = "" if first == "-c" else tmp_path
        assert done.stdout == f"{[first, 'a b', '--c']} {tmp_path} x told False {path}\n"
        assert done.stderr == "False __main__\n" + ("words\n" if exit_with == "'words'" else "")
        assert done.returncode == (1 if exit_with == "'words'" else int(exit_with))


@pytest.mark.parametrize(
    ("before", "number", "code"),
    [
        ("", signal.SIGTERM, -signal.SIGTERM),
        ("", signal.SIGKILL, -signal.SIGKILL),
        ("", signal.SIGINT, -signal.SIGINT),
        ("signal.signal(signal.SIGTERM, lambda *given: sys.exit(5))", signal.SIGTERM, 5),
    ],
)
def test_signals_reach_the_program(python: str, before: str, number: int, code: int) -> None:
    command = [python, "-c", WAITS.format(before=before)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        try:
            assert process.stdout is not None and process.stdout.readline() == b"ready\n"
            process.send_signal(number)
            assert process.stdout.read() == b""  # the program itself is gone
            assert process.wait() == code
        finally:
            process.kill()


def test_a_command_finds_itself_warm_too(warm_python: Path) -> None:
    program = "import shutil, sys; print(sys.executable, shutil.which('gossamer'))"
    told = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert told.split() == [str(warm_python), str(warm_python.with_name("gossamer"))]
    assert "diloco" in subprocess.check_output(["gossamer", "methods"], text=True)
