"""A launched site whose device runs out of memory."""

import subprocess
import sys
from pathlib import Path

import pytest

from gossamer.launch.processes.tracebacks import final_exception
from harnesses import device_trainer

TRACEBACK = 'Traceback (most recent call last):\n  File "train.py", line 1\n    step()\n'


def test_the_cause_of_a_death_is_its_exceptions_first_line() -> None:
    raised = f"{TRACEBACK}torch.AcceleratorError: CUDA error: out of memory\nSearch for\nCompile"
    caught = f"{TRACEBACK}ValueError: caught\n"
    assert final_exception(caught + raised) == "torch.AcceleratorError: CUDA error: out of memory"
    assert final_exception(caught + "step\n" * 20 + "no data") == ""
    assert final_exception("no data") == ""


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.scheduled
def test_a_trainer_that_fills_its_device_returns_with_the_state_on_the_host(tmp_path: Path) -> None:
    (tmp_path / "full-1").touch()
    command = [sys.executable, "-m", "gossamer", "launch", "--workers=2", "--attach", "--out=run"]
    command += ["--", sys.executable, device_trainer.__file__, str(tmp_path)]
    done = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=900, check=False
    )
    console = done.stdout + done.stderr
    assert done.returncode == 0, console
    assert "has died (exit code 1): torch.OutOfMemoryError: toy out of memory" in console
    assert device_trainer.check_run(tmp_path, tmp_path / "run/model", 2) == [
        ["cpu>toy"],
        ["cpu>toy", "cpu"],
    ]
