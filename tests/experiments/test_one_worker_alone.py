"""`gossamer compare --alone`: the row of one worker alone, and the time to its final loss."""

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from gossamer.report.comparison import ALONE, entries_of, with_targets
from gossamer.report.outcomes import plain_words
from gossamer.report.over_seeds import over_seeds
from gossamer.report.reading.records import read_records

Gossamer = Callable[..., Any]
FIELDS = ("is_alone", "target_loss", "time_to_target_s", "speedup")


def compared(entries: list[Any], *curves: list[float | None]) -> list[dict[str, Any]]:
    """Return the rows of runs that are measured once a minute."""
    rows = [
        {"label": e.label, "seed": e.seed, "failure": None, "eval_loss": curve[-1]}
        | {"rounds": len(curve), "time_s": 60.0 * len(curve)}
        for e, curve in zip(entries, curves, strict=True)
    ]
    measured = [
        [{"time_s": 60.0 * (i + 1), "eval_loss": loss} for i, loss in enumerate(curve)]
        for curve in curves
    ]
    return with_targets(entries, rows, measured)


def test_the_time_is_that_of_the_first_measurement_at_or_below_the_final_loss() -> None:
    entries = entries_of([ALONE, "quick", "never"])
    rows = compared(entries, [5, 4, 4, 3, 3, 2], [None, 2, 2.5, 1], [4, 2.01])
    assert [[row[key] for key in FIELDS] for row in rows] == [
        [True, 2, 360, 1],
        [False, 2, 120, 3],
        [False, 2, None, None],
    ]
    assert plain_words(rows)[:2] == [
        "quick reaches the final loss of one worker alone (2) with a speed-up of 3.0, "
        "after 2.0 min.",
        "Not reached by: never.",
    ]
    slow = compared(entries[:2], [2], [3, 2])
    assert "in 2.0 times as long" in plain_words(slow)[0]


def test_each_seed_has_its_own_target_and_a_mean_needs_all_seeds() -> None:
    entries = entries_of([ALONE, "a", "b"], seeds=[0, 1])
    rows = compared(entries, [4, 4, 4, 3], [4, 4, 4, 2], [3, 2], [3, 2], [3], [3])
    _, a, b = means = over_seeds([rows[:2], rows[2:4], rows[4:]])
    assert (a["speedup"], b["speedup"]) == ((4 + 2) / 2, None)
    assert plain_words(means)[1] == "Not reached with every seed by: b."


@pytest.mark.parametrize(("key", "targets"), [("task.model", [3, 2]), ("train.beta1", [2, 2])])
def test_in_a_sweep_the_target_is_that_of_the_same_task_with_the_best_training(
    key: str, targets: list[int]
) -> None:
    entries = entries_of([ALONE, "a"], points=[[f"{key}=1"], [f"{key}=2"]])
    rows = compared(entries, [3], [2], [1], [1])
    assert [row["target_loss"] for row in rows[2:]] == targets


@pytest.mark.parametrize("row", [{"rounds": 1, "failure": "diverged"}, {"failure": None}])
def test_a_worker_that_has_failed_or_not_ended_sets_no_target(row: dict[str, Any]) -> None:
    (found,) = with_targets(entries_of([ALONE]), [{**row, "eval_loss": 9.0, "time_s": 1}], [[]])
    assert found["target_loss"] is None


@pytest.mark.extended
def test_the_worker_alone_is_tuned_as_often_and_runs_once_for_all_links(
    gossamer: Gossamer, folder: Path, simulation: Any
) -> None:
    options = "--alone-rounds 3 --tune train.learning_rate=1e-3..1e-2 --tries 2 --out c --json"
    sweep = "network.bandwidth=1Mbit/s,1Gbit/s"
    outcome = gossamer("compare", "recipe.toml", "--sweep", sweep, *options.split())
    assert outcome.code == 0, outcome.err
    assert sorted((c["workers"], c["rounds"]) for c in simulation.calls) == (
        [(1, 3)] * 3 + [(3, 2)] * 6
    )
    assert [row["is_alone"] for row in outcome.json["rows"]] == [True, False, False]
    assert "add --set measure.every=1" in outcome.err


@pytest.mark.extended
def test_a_resumed_comparison_and_its_report_have_the_same_times(
    gossamer: Gossamer, folder: Path
) -> None:
    changes = ["--set", "task.model=llama-pico", "--set", "timing.speeds=[1,4,2]"]
    options = ["--alone", "--set", "measure.every=1", "--out", "c", "--json"]
    rows = gossamer("compare", "recipe.toml", *changes, *options).json["rows"]
    assert (rows[0]["workers"], rows[0]["bytes_sent"]) == (1, 0)
    assert rows[0]["time_s"] == pytest.approx(2 * 2 * 0.1 / 4)  # the fastest of the three
    assert rows[1]["target_loss"] == rows[0]["eval_loss"]
    shutil.rmtree(folder / "c" / "alone")
    resumed = gossamer("compare", "--resume", "c", "--json").json["rows"]
    reported = [record.row for record in read_records([folder / "c"])]
    for found in (resumed, reported):
        assert [[r[key] for key in FIELDS] for r in found] == [[r[k] for k in FIELDS] for r in rows]
