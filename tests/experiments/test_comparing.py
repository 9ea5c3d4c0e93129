"""`gossamer compare` with seeds, sweeps and tuning."""

import math
import multiprocessing
import statistics
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest

from gossamer.cli.compare import run_comparison
from gossamer.core.files.checkpoint_folders import seal
from gossamer.errors import ConfigError, Interrupted, RunFailed
from gossamer.lab.experiments import runner as side_by_side
from gossamer.lab.experiments.tuning import TunedRange, propose
from gossamer.report.comparison import Comparison, entries_of
from gossamer.report.over_seeds import SeedMean, over_seeds
from gossamer.report.tables import remarks, table_cells
from gossamer.sim.listener import StopFlag

Gossamer = Callable[..., Any]


def seeds(label: str, *losses: float | None, first: int = 0) -> list[dict[str, Any]]:
    """Rows of runs that differ in their seed."""
    return [
        {"label": label, "seed": first + i, "workers": 4, "failure": None, "eval_loss": loss}
        for i, loss in enumerate(losses)
    ]


def test_differences_are_taken_seed_by_seed() -> None:
    """The seeds differ much more than the methods, of which one is always worse by about 0.1."""
    best, worse, noisy = over_seeds(
        [
            seeds("best", 1.0, 2.0, 3.0),
            seeds("worse", 1.1, 2.11, 3.09),
            seeds("noisy", 1.5, 1.7, 3.1),
        ]
    )
    assert [row["verdict"] for row in (best, worse, noisy)] == [
        "lowest",
        "worse",
        "cannot be told apart",
    ]
    # Student's t for two degrees of freedom is 4.303, the deviation 1 and 0.01.
    assert best["eval_loss_half"] == pytest.approx(4.303 / math.sqrt(3), rel=1e-3)
    assert worse["above_lowest"] == pytest.approx(0.1)
    assert worse["above_lowest_half"] == pytest.approx(0.01 * 4.303 / math.sqrt(3), rel=1e-3)
    assert (best["workers"], best["seeds"], best["seed"]) == (4, 3, None)
    rows = [best, worse, noisy]
    assert table_cells(rows)[0] == ["method", "eval\nloss", "±", "above\nlowest", "±"]
    assert remarks(rows)[:2] == [
        "best has the lowest mean eval loss.",
        "Cannot be told apart from it: noisy.",
    ]


@pytest.mark.parametrize(("seeds", "quantile"), [(30, 2.045), (41, 2.021), (121, 1.980)])
def test_intervals_are_those_of_students_t(seeds: int, quantile: float) -> None:
    values = [float(i) for i in range(seeds)]
    error = statistics.stdev(values) / math.sqrt(seeds)
    assert SeedMean.of(values).half == pytest.approx(quantile * error, rel=1e-3)


def test_other_seeds_are_no_pairs() -> None:
    _, other = over_seeds([seeds("a", 1.0, 2.0, 3.0), seeds("b", 1.1, 2.1, 3.1, first=7)])
    assert other["verdict"] == "cannot be told apart"


def test_a_failed_seed_is_told_and_left_out() -> None:
    runs = seeds("a", 1.0, 9.0, 3.0)
    runs[1]["failure"] = "its eval loss rose"
    (row,) = over_seeds([runs])
    assert row["eval_loss"] == 2.0
    assert row["failure"] == "1 of 3 seeds, such as: its eval loss rose"


def test_runs_that_were_not_trained_equally_are_told() -> None:
    rows = [
        {"label": n, "samples": n, "unit": "tokens", "failure": None} for n in (960, 1000, 9000)
    ]
    assert remarks(rows[:2]) == []
    assert remarks(rows) == ["Not trained equally: 9000 on 9,000 tokens, 960 on 960."]


def test_single_runs_stay_what_they_are() -> None:
    runs = [*seeds("a", 1.0), *seeds("b", 2.0)]
    assert over_seeds([[run] for run in runs]) == runs


@pytest.mark.extended
def test_a_sweep_runs_every_combination_with_every_seed(
    gossamer: Gossamer, folder: Path, simulation: Any
) -> None:
    outcome = gossamer(
        "compare", "recipe.toml", "--sweep", "method.inner_steps=2,3", "--method", "diloco",
        "--sweep", "network.bandwidth=100Mbit/s,1Gbit/s", "--method", "GlobalM1", "--seeds", "2",
        "--out", "c", "--json", "--set", "train.rounds=3",
    )  # fmt: skip
    assert outcome.code == 0, outcome.err
    called = [(c["method"].name, c["method"].inner_steps, c["seed"]) for c in simulation.calls]
    assert len(called) == 16 and len(set(called)) == 8
    assert {seed for _, _, seed in called} == {5, 6}  # the recipe's is 5
    rounds = {(c["method"].inner_steps, c["rounds"]) for c in simulation.calls}
    assert rounds == {(2, 3), (3, 2)}  # equally many steps
    labels = [row["label"] for row in outcome.json["over_seeds"]]
    assert labels[1] == "diloco inner_steps=2 bandwidth=1Gbit/s"
    assert len(labels) == 8
    assert gossamer("report", "c").code == 0


@pytest.mark.extended
@pytest.mark.parametrize(
    ("baseline", "key"),
    [("local_sgd", "method.outer_momentum"), ("minibatch_sgd", "train.weight_decay")],
)
def test_a_baseline_that_lacks_a_swept_setting_runs_once_for_each_other_point(
    baseline: str, key: str, gossamer: Gossamer, folder: Path, simulation: Any
) -> None:
    methods = ["--method", baseline, "--method", "diloco"]
    sweeps = ["--sweep", f"{key}=0.1,0.2", "--sweep", "train.workers=2,3"]
    outcome = gossamer("compare", "recipe.toml", *methods, *sweeps, "--json")
    assert outcome.code == 0, outcome.err
    name = key.partition(".")[2]
    assert [row["label"] for row in outcome.json["rows"]] == [
        *(f"{baseline} workers={n}" for n in (2, 3)),
        *(f"diloco {name}={value} workers={n}" for value in (0.1, 0.2) for n in (2, 3)),
    ]
    assert len(simulation.calls) == 6
    assert f"{baseline} has no setting {key}" in outcome.err


def test_a_baseline_that_lacks_a_tuned_setting_has_no_tries(
    gossamer: Gossamer, folder: Path, simulation: Any
) -> None:
    methods = ["--method", "local_sgd", "--method", "diloco"]
    tuned = ["--tune", "method.outer_momentum=0.1..0.5", "--tries", "2"]
    outcome = gossamer("compare", "recipe.toml", *methods, *tuned, "--json")
    baseline, best = (row["label"] for row in outcome.json["rows"])
    assert baseline == "local_sgd" and best.startswith("diloco outer_momentum=0.")
    called = [call["method"].name for call in simulation.calls]
    assert called == ["diloco", "diloco", "local_sgd", "diloco"]


def test_without_a_method_it_is_the_recipes_own(
    gossamer: Gossamer, folder: Path, simulation: Any
) -> None:
    outcome = gossamer("compare", "recipe.toml", "--seeds", "3", "--json")
    assert [row["label"] for row in outcome.json["rows"]] == ["diloco"] * 3
    assert {call["method"].outer_learning_rate for call in simulation.calls} == {0.5}


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (["--sweep", "method.inner_steps"], "KEY=A,B,... expected"),
        (["--sweep", "seed=1,2"], "give --seeds N instead"),
        (["--sweep", "method.inner_step=1,2"], "did you mean 'method.inner_steps'"),
        (
            ["--method", "diloco", "--method", "local_sgd", "--sweep", "method.gamma=1,2"],
            "method.gamma",
        ),
        (["--tune", "train.learning_rate=1,2"], "KEY=LOW..HIGH expected"),
        (["--tune", "train.learning_rate=2..1"], "KEY=LOW..HIGH expected"),
        (["--tune", "train.learning_rate=1.0..inf"], "KEY=LOW..HIGH expected"),
        (["--tune", "method.outer_momentum=0.5..2.0"], "method.outer_momentum"),
        (["--tune", "seed=1..5"], "give --seeds N instead"),
        (["--tune", "train.warmup=1..5", "--sweep", "train.warmup=1,2"], "given twice"),
        (["--tune", "train.learning_rat=1..2"], "did you mean 'train.learning_rate'"),
        (["--resume", "c", "--seeds", "2"], "--resume takes all runs from its folder"),
    ],
)
def test_what_cannot_be_compared_is_one_line_and_no_folder(
    options: list[str], said: str, gossamer: Gossamer, folder: Path, simulation: Any
) -> None:
    outcome = gossamer("compare", "recipe.toml", *options)
    assert outcome.code == 2
    assert said in outcome.error_line
    assert [path.name for path in folder.iterdir()] == ["recipe.toml"]


@pytest.mark.parametrize(
    ("error", "said"),
    [
        (RunFailed("all workers were lost"), "all workers were lost"),
        (TypeError("my mistake"), "TypeError: my mistake"),
    ],
)
def test_a_run_that_fails_does_not_keep_the_others_from_running(
    error: Exception, said: str, gossamer: Gossamer, folder: Path, simulation: Any
) -> None:
    def ending(done: int, stop: Any) -> None:
        if simulation.calls[-1]["method"].name == "diloco":
            raise error

    simulation.ending = ending
    methods = ["--method", "diloco", "--method", "GlobalM1"]
    outcome = gossamer("compare", "recipe.toml", *methods, "--out", "c")
    assert outcome.code == 0, outcome.err
    assert f"FAILED: diloco, {said}" in outcome.out
    again = gossamer("compare", "--resume", "c")
    assert again.code == 0 and "not run again, as they would fail again: c/diloco;" in again.err
    assert len(simulation.calls) == 2
    alone = gossamer("compare", "recipe.toml", "--method", "diloco")
    assert alone.code == 3
    assert "every run has failed" in alone.err


def test_a_run_that_is_refused_later_keeps_no_others_from_running_and_is_left_to_do(
    gossamer: Gossamer, folder: Path, simulation: Any
) -> None:
    def losses(done: int) -> float:
        if simulation.calls[-1]["method"].name == "local_sgd" and len(simulation.calls) == 2:
            raise ConfigError("its state cannot be saved")
        return 1.0

    simulation.losses = losses
    methods = [word for name in ("diloco", "local_sgd", "GlobalM1") for word in ("--method", name)]
    outcome = gossamer("compare", "recipe.toml", *methods, "--out", "c")
    assert outcome.code == 2
    assert outcome.error_line.endswith("continue with: gossamer compare --resume c")
    assert [entry.label for entry in Comparison.reopen(folder / "c").left()] == ["local_sgd"]
    assert gossamer("compare", "--resume", "c").code == 0


def test_a_comparison_that_goes_on_is_not_carried_out_twice(
    gossamer: Gossamer, folder: Path, simulation: Any
) -> None:
    """The second process would begin the run anew that the first one is at."""

    def resume_elsewhere(done: int, stop: Any) -> None:
        with pytest.raises(ConfigError, match="another process"):
            run_comparison(Comparison.reopen(folder / "c"), json=True)

    simulation.ending = resume_elsewhere
    outcome = gossamer("compare", "recipe.toml", "--method", "diloco", "--out", "c")
    assert outcome.code == 0, outcome.err
    assert len(simulation.calls) == 1


@pytest.mark.parametrize(("jobs", "threads"), [(1, 3), (2, 1)])
def test_runs_have_the_threads_of_the_first_start_however_they_are_resumed(
    jobs: int, threads: int, gossamer: Gossamer, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another number of threads adds up in another order: last bits would differ."""
    monkeypatch.setattr("torch.get_num_threads", lambda: 3)
    monkeypatch.setattr(side_by_side.Runner, "run", lambda runner, comparison: None)
    gossamer("compare", "recipe.toml", "--seeds", "2", "--jobs", jobs, "--out", "c")
    assert Comparison.reopen(folder / "c").recipe().run.threads == threads


def test_a_comparison_that_cannot_be_resumed_now_is_kept(
    gossamer: Gossamer, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such as one without a run yet, where a package is missing. A new one leaves nothing."""

    def refuse(runner: object, comparison: Comparison) -> None:
        raise ConfigError("ray is missing")

    (folder / "c").mkdir()
    with monkeypatch.context() as stopped:
        stopped.setattr(side_by_side.Runner, "run", lambda runner, comparison: None)
        gossamer("compare", "recipe.toml", "--seeds", "2", "--out", "old")
    monkeypatch.setattr(side_by_side.Runner, "run", refuse)
    assert gossamer("compare", "--resume", "old").code == 2
    assert len(Comparison.reopen(folder / "old").entries) == 2
    assert gossamer("compare", "recipe.toml", "--seeds", "2", "--out", "c").code == 2
    assert list((folder / "c").iterdir()) == []


def test_a_run_has_a_folder_of_its_own_whatever_its_method_is_called() -> None:
    folders = [entry.folder for entry in entries_of(["модуль:Класс", "x" * 300, "x" * 300])]
    assert folders == ["run", "x" * 200, "x" * 200 + "-2"]


def test_a_diverged_run_exits_with_3(gossamer: Gossamer, folder: Path, simulation: Any) -> None:
    simulation.losses = lambda done: 2.0 + done
    outcome = gossamer("train", "recipe.toml", "--json")
    assert outcome.code == 3
    assert "the run has diverged: its eval loss rose from 3.000 to 4.000" in outcome.err


@pytest.mark.extended
def test_tuning_finds_the_same_when_it_is_stopped(
    gossamer: Gossamer, folder: Path, simulation: Any
) -> None:
    simulation.eval_loss = lambda given: 1 + math.log(given["training"].learning_rate / 2e-3) ** 2
    asked = ["--tune", "train.learning_rate=1e-4..1e-1", "--tries", "7", "--seeds", "2"]
    whole = gossamer("compare", "recipe.toml", *asked, "--out", "whole")
    assert whole.code == 0, whole.err
    tried = [call["training"].learning_rate for call in simulation.calls]
    assert len(tried) == 7 + 2
    assert tried[:4] == pytest.approx([2.37e-4, 1.33e-3, 7.5e-3, 4.22e-2])  # in equal factors
    best = min(tried[:7], key=lambda rate: abs(math.log(rate / 2e-3)))
    assert set(tried[7:]) == {best} and best not in tried[:4]
    assert [call["seed"] for call in simulation.calls] == [7] * 7 + [5, 6]  # fresh ones at the end

    def interrupt(done: int, stop: Any) -> None:
        if len(simulation.calls) == 9 + 6:
            raise Interrupted("stopped")

    simulation.ending = interrupt
    assert gossamer("compare", "recipe.toml", *asked, "--out", "parts").code == 130
    simulation.ending = lambda done, stop: None
    assert gossamer("compare", "--resume", "parts").code == 0
    one, other = (Comparison.reopen(folder / name) for name in ("whole", "parts"))
    assert one.entries == other.entries
    assert len(simulation.calls) == 2 * 9 + 1


class PoolInThisProcess:
    """Stands in for `ProcessPoolExecutor`, so that the runs meet the stand-in for the simulator."""

    def __init__(self, *given: object, **options: object) -> None: ...

    def __enter__(self) -> PoolInThisProcess:
        return self

    def __exit__(self, *error: object) -> None: ...

    def submit(self, work: Callable[..., Any], *given: object) -> Future[Any]:
        future: Future[Any] = Future()
        try:
            future.set_result(work(*given))
        except OSError as error:
            future.set_exception(error)
        return future


def test_an_error_while_tuning_names_the_comparison_to_resume(
    gossamer: Gossamer, folder: Path, simulation: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def ending(done: int, stop: Any) -> None:
        save(simulation.calls[-1]["checkpoint_dir"] / "round-000001")
        raise OSError(28, "No space left on device")

    def save(checkpoint: Path) -> None:
        checkpoint.mkdir(parents=True)
        seal(checkpoint, {})

    simulation.ending = ending
    monkeypatch.setattr(side_by_side, "ProcessPoolExecutor", PoolInThisProcess)
    monkeypatch.setattr(side_by_side, "_halt", StopFlag(), raising=False)
    reader, writer = multiprocessing.Pipe(duplex=False)
    monkeypatch.setattr(side_by_side, "_news", writer, raising=False)
    asked = ["--tune", "train.learning_rate=1e-4..1e-1", "--jobs", "2", "--out", "c"]
    outcome = gossamer("compare", "recipe.toml", *asked)
    assert outcome.code == 3
    assert outcome.err.endswith("continue with: gossamer compare --resume c\n")
    assert reader.poll()  # progress, for the process that shows it


def test_first_tries_are_spread_over_every_range() -> None:
    ranges = [TunedRange.parse(text) for text in ("a=0.0..1.0", "b=1..4", "c=1e-3..1e1")]
    points = propose(ranges, [], 4, seed=3)
    columns = [sorted(column) for column in zip(*points, strict=True)]
    assert columns == [[0.125, 0.375, 0.625, 0.875], [1, 2, 3, 4], [0.00316, 0.0316, 0.316, 3.16]]
    with pytest.raises(ConfigError, match=r"such as train\.learning_rate"):
        TunedRange.parse("a=low..high")
