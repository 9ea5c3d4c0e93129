"""The scaled race's rivals are the systems that they stand for, and its search finds the best."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from gossamer.lab.plan.data_parallel import power_sgd_factor
from harnesses.written_commands import ROOT

FOLDERS = [str(ROOT / "benchmarks" / name) for name in ("race", "same_model")]
# In a process of its own, as the benchmark's modules have common names.
START = f"""
import sys
sys.path[:0] = {FOLDERS!r}
from dataclasses import replace
from math import isclose
from pathlib import Path
from heats import Heat
from rivals import DILOCO, FP16, POWER_SGD, Lane, Rival
"""
TINY_TASK = """
import os, tasks
from rival_training import score_in_one_process, use_one_core
use_one_core()
task = tasks._characters("plays", 8, 1, 64)(batch_size=8, learning_rate=0.05, job="C")
"""
REAL_RANKS = """
from rival_sites import Course
from rival_timing import run_sites
os.environ["GLOO_SOCKET_IFNAME"] = "lo"
rival = Rival(POWER_SGD, 1)
course = Course(task, rival, Path.cwd(), ["127.0.0.1"] * 4, [0] * 4, kill_step=4)
losses = [site["loss"] for site in run_sites(course, lambda site: None, 0)]
expected = score_in_one_process(task, rival, 0)["loss"]
assert all(isclose(loss, expected, abs_tol=2e-4) for loss in losses), (losses, expected)
assert not isclose(expected, score_in_one_process(task, Rival(FP16), 0)["loss"], abs_tol=5e-3)
"""
AVERAGED_SGD = """
import runs
task = tasks.TASKS["tiny"] = replace(task, optimizer_type=tasks.SGD, learning_rate=0.5)
expected = runs.train_data_parallel(runs.Run("tiny"))["loss"]
for interval in 1, 12:
    loss = score_in_one_process(task, Rival(DILOCO, interval, outer=(1, 0)), 0)["loss"]
    assert isclose(loss, expected, abs_tol=2e-4) == (interval == 1), (interval, loss, expected)
"""
SEARCH = """
from entrants import Field
from measurements import Measurements
from standings import BY_RANK, HELD, row_of
from store import Store

class Known(Measurements):
    def score(self, run):
        return {"loss": 1, "accuracy": 0.5, "steps": 300}

    def shapes(self, task):
        return [(128, 128)]

    def rival_score(self, heat, rival, epochs, seed):
        needed = {1: 8, 2: 6, 4: 4, 8: 3}.get(rival.size, 1.5) + abs(rival.rate - 2)
        return {"loss": needed / epochs, "accuracy": 0.5}

field = Field(Known(Store(Path("none")), Path("none")), Heat("bert_w128", "1Gbit/s"))
row = row_of(field, BY_RANK, [0, 1])
assert row[1:6] == ["rank 16, rate x 2", "calculated", "2", "1.50", "50.0"], row
# A ring sends 1.5 times 16 bits for each value. The sides of the 8B's matrices sum to 2.886M.
step_s = 2 / 3 * 1.075 + 24 * 16 * 2.886e6 / 1e9
for cell in row[6:]:
    assert isclose(float(cell), 1200 / (450 * step_s), abs_tol=0.01), row

# All wait for a site of half the speed, and for two that are away for 30 s each.
field = Field(Known(Store(Path("none")), Path("none")), Heat("bert_w128", "disturbed"))
row = row_of(field, BY_RANK, [0, 1])
step_s = 2 / 3 * 2 * 1.075 + 24 * 16 * 2.886e6 / 1e9
assert isclose(float(row[-1]), 1200 / (450 * step_s + 2 * 30), abs_tol=0.01), row

class BetterHeld(Known):
    def rival_score(self, heat, rival, epochs, seed):
        return {"loss": (0.75 if rival.holds_peak else 1) / epochs, "accuracy": 0.5}

field = Field(BetterHeld(Store(Path("none")), Path("none")), Heat("bert_w128", "1Gbit/s"))
for system in BY_RANK, DILOCO, FP16, HELD:
    row = row_of(field, system, [0])
    assert row[1].endswith("held peak") and row[4] == "0.75", row
assert row[-1] == "1.33", row
"""

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("warm_python")]


def output_of(folder: Path, *arguments: str) -> str:
    command = [sys.executable, *arguments]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_the_search_finds_the_best_settings_and_their_speed(tmp_path: Path) -> None:
    output_of(tmp_path, "-c", START + SEARCH)


@pytest.mark.skipif(sys.platform != "linux", reason="the race needs Linux")
def test_powersgd_in_one_process_has_the_loss_of_four_restarted_ranks(tmp_path: Path) -> None:
    output_of(tmp_path, "-c", START + TINY_TASK + REAL_RANKS)


def test_diloco_that_averages_each_step_of_sgd_is_data_parallel(tmp_path: Path) -> None:
    output_of(tmp_path, "-c", START + TINY_TASK + AVERAGED_SGD)


def test_the_pages_and_the_plan_agree_with_the_stored_runs(tmp_path: Path) -> None:
    printed = output_of(tmp_path, f"{FOLDERS[0]}/race.py", "--show")
    details, *_, summary = printed.strip().split("\n\n")
    assert summary in (ROOT / "docs" / "performance.md").read_text("utf-8")
    rows = [row.split(" | ") for row in details.splitlines() if "PowerSGD" in row]
    assert len(rows) >= 18
    for job, _, _, settings, _, _, epochs, *_ in rows:
        rank = int(re.findall(r"\d+", settings)[0])
        kind = "from scratch" if "scratch" in job else "fine-tuning"
        planned = power_sgd_factor(rank, kind, is_lora="lora" in job)
        measured = float(epochs.partition("±")[0])
        if "usual" in job:  # the plan assumes the best learning rate, at which all need more epochs
            assert measured < planned, (job, settings)
        else:
            assert planned == pytest.approx(measured, rel=0.2), (job, settings)
