"""The benchmark at equal epochs trains the program that it is compared with."""

import math
import runpy
import subprocess
import sys

import pytest

from harnesses.written_commands import ROOT

FOLDER = ROOT / "benchmarks" / "same_model"
# In a process of its own, as the benchmark's modules have common names.
SHORT_RUNS = f"""
import sys
sys.path.insert(0, {str(FOLDER)!r})
import runs, simulated, tasks
from gossamer.training.engine import Engine

task = tasks.TASKS["short"] = tasks._characters("plays", 8, 1, 240)(
    batch_size=2, learning_rate=1e-2, job="D"
)
steps, loss, step = [], tasks.Task.loss, Engine._step
tasks.Task.loss = lambda *given: steps.append([given[2][0].tolist(), 0]) or loss(*given)

def noted(engine, replica, *more):
    step(engine, replica, *more)
    steps[-1][1] = replica.learning_rate

Engine._step = noted
score = simulated.simulate(runs.Run("short", 2, runs.DEFAULT))
batches, rates = zip(*(each for each in steps if each[1]))
assert list(batches) == task.data().train[task.batches(0)][0].tolist()
alone = [1e-2 * task.rate_share(n, 120) for n in range(120)]
assert list(rates[:6]) == alone[:6]  # the warm-up; then two sites hold the peak for longer
assert list(rates[12:]) == [min(2 * rate, 1e-2) for rate in alone[12:]]
assert score["loss"] < runs.train_data_parallel(runs.Run("short", epochs=0.25))["loss"]
"""

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("warm_python")]


def output_of(*arguments: str) -> str:
    done = subprocess.run([sys.executable, *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_the_sites_get_the_examples_and_rates_of_the_program_alone() -> None:
    output_of("-c", SHORT_RUNS)


def test_the_pages_have_the_tables_for_slow_links() -> None:
    printed = output_of(str(FOLDER / "slow_links.py"), "--show")
    default, alternatives = printed.strip().split("\n\n", 1)
    assert default in (ROOT / "docs" / "performance.md").read_text("utf-8")
    assert alternatives in (ROOT / "benchmarks" / "README.md").read_text("utf-8")


def test_a_page_has_the_table_of_ablations() -> None:
    table = output_of(str(FOLDER / "ablations.py"), "--show").strip()
    assert table in (ROOT / "benchmarks" / "README.md").read_text("utf-8")


def test_each_ablation_finds_the_rule_that_it_patches() -> None:
    program = f"""
import sys
sys.path.insert(0, {str(FOLDER)!r})
from ablations import WITHOUT
for rule in WITHOUT.values():
    with rule as replacement:
        print(getattr(rule.target, rule.attribute) is replacement)
"""
    assert output_of("-c", program).split() == ["True"] * 10


def test_a_page_has_the_table_of_the_presets_on_slow_links() -> None:
    table = output_of(str(FOLDER / "presets.py"), "--show").strip()
    assert "bert_w128" in table
    assert table in (ROOT / "docs" / "performance.md").read_text("utf-8")


@pytest.mark.parametrize(("loss", "seconds"), [(0.8, 125), (0.4, 250), (1.6, 62.5), (0, math.inf)])
def test_the_search_finds_the_time_to_a_loss(loss: float, seconds: float) -> None:
    search = runpy.run_path(str(FOLDER / "time_to_loss.py"))["time_to_loss"]
    found = search(lambda length: {"loss": 1 / length, "seconds": 100 * length}, loss)
    assert found == pytest.approx(seconds, rel=0.03)


def test_a_search_skips_missing_lengths_but_needs_one_that_suffices() -> None:
    search = runpy.run_path(str(FOLDER / "time_to_loss.py"))["time_to_loss"]
    scores = {1: {"loss": 3, "seconds": 100}, 4: {"loss": 1, "seconds": 400}}
    assert search(scores.get, 2) == pytest.approx(200)
    assert search(scores.get, 0.5) is None


def test_a_page_has_the_plans_for_tasks_outside_the_fit() -> None:
    printed = output_of(str(FOLDER / "epochs.py"), "held-out", "--show").strip()
    assert "of 10 factors lie in their range" in printed
    assert printed in (ROOT / "benchmarks" / "README.md").read_text("utf-8")


def test_a_page_has_the_planners_table() -> None:
    table = output_of(str(ROOT / "benchmarks" / "when_sites_pay.py"))
    assert "200 Mbit/s" in table
    assert table in (ROOT / "docs" / "how-to" / "plan.md").read_text("utf-8")
