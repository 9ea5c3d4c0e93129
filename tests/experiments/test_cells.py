"""Tables whose cells are runs in several processes."""

import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from gossamer.lab.experiments import pool
from gossamer.lab.experiments.pool import run_cells

CELLS = """
import time
from pathlib import Path

def endless(name):
    Path(name).touch()
    time.sleep(3600)
"""
TABLE = """
import os, signal
from pathlib import Path
from cells import endless
from gossamer.lab.experiments.pool import run_cells
signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's `&` has it ignored
Path("group").write_text(str(os.getpgrp()))
run_cells(endless, ["a", "b", "c", "d"], jobs=2, label="table")
"""
COMPUTE = """
import torch

def compute(size):
    torch.ones(size).sum()
    return torch.get_num_threads()
"""
AFTER_THREADS = """
import torch
from cells import compute
from gossamer.lab.experiments.pool import run_cells
torch.set_num_threads(2)
compute(1_000_000)  # its threads are not in the processes that are forked now
print(run_cells(compute, [1_000_000] * 4, jobs=2, label="table"))
"""


@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_ends_the_cells_that_are_under_way(tmp_path: Path, number: int) -> None:
    (tmp_path / "cells.py").write_text(CELLS)
    with subprocess.Popen(
        [sys.executable, "-c", TABLE], cwd=tmp_path, stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    ) as table:  # fmt: skip
        while not (tmp_path / "a").exists() or not (tmp_path / "b").exists():
            assert table.poll() is None
            time.sleep(0.05)
        if number == signal.SIGINT:  # a terminal sends it to all of its processes
            os.killpg(int((tmp_path / "group").read_text()), number)
        else:
            table.send_signal(number)
        output, _ = table.communicate()  # ends when no process has the output any more
    assert not (tmp_path / "c").exists()
    assert b"Process" not in output  # no traceback of theirs


@pytest.mark.usefixtures("warm_python")
def test_cells_compute_after_torch_has_used_several_threads(tmp_path: Path) -> None:
    (tmp_path / "cells.py").write_text(COMPUTE)
    found = subprocess.run(
        [sys.executable, "-c", AFTER_THREADS], cwd=tmp_path, capture_output=True, check=True
    )
    assert found.stdout.decode().strip() == "[1, 1, 1, 1]"


def test_many_cores_share_few_cells(monkeypatch: pytest.MonkeyPatch) -> None:
    """They were computed one after another where a process would have had less than two."""
    asked = []

    class Pool(ThreadPoolExecutor):  # processes would import torch
        def __init__(self, jobs: int, *_: Any, **options: Any) -> None:
            asked.append(jobs)
            super().__init__(jobs)

    monkeypatch.setattr(pool, "ProcessPoolExecutor", Pool)
    assert run_cells(abs, [-4, -3, -2, -1], jobs=64, label="table") == [4, 3, 2, 1]
    assert asked == [2]


def test_a_container_has_the_cores_of_its_quota(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.delenv("OMP_WAIT_POLICY", raising=False)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(8), raising=False)
    monkeypatch.setattr("gossamer.core.process.cgroups._groups", lambda _: [tmp_path])
    for quota, cores in (("max 100000", 8), ("250000 100000", 2), ("50000 100000", 1)):
        (tmp_path / "cpu.max").write_text(quota)
        assert pool.usable_cores() == cores
        pool.share_cores()
        assert os.environ.pop("OMP_NUM_THREADS", "8") == str(cores)
        assert os.environ.pop("OMP_WAIT_POLICY") == "PASSIVE"
