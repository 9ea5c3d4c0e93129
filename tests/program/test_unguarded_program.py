"""A loader's process imports the program again, as it is no fork."""

import subprocess
import sys
from pathlib import Path

import pytest

import gossamer as gm
from harnesses.joining import coordinator

pytestmark = [pytest.mark.extended, pytest.mark.processes]

PROGRAM = """
import sys, torch, gossamer as gm
run = gm.join(sys.argv[1], method=gm.LocalSGD(inner_steps=2), model=torch.nn.Linear(1, 1))
print("index", run.worker, flush=True)
list(torch.utils.data.DataLoader([1], num_workers=1, multiprocessing_context="spawn"))
"""


def test_it_takes_no_place_in_the_run_and_names_the_remedy(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(PROGRAM)
    with coordinator(tmp_path, gm.LocalSGD(inner_steps=2), workers=2, rounds=2) as address:
        command = [sys.executable, "train.py", address]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode != 0
    assert done.stdout.count("index") == 1
    assert 'join the run too; put the training under `if __name__ == "__main__":`' in done.stderr
