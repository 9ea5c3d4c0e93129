"""Tuned comparisons: equal trials, nothing run twice, and what may be called a difference."""

import json
import math
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossamer.errors import ConfigError, Interrupted
from gossamer.lab.reproduce import results
from gossamer.lab.reproduce.findings import findings_of
from gossamer.lab.reproduce.tuned import (
    RATE_STEP,
    Contender,
    Results,
    Try,
    TunedComparison,
    next_tries,
    run_comparison,
)
from gossamer.recipe.loading import Recipe, build_recipe
from gossamer.sim.listener import StopFlag
from gossamer.sim.simulate import simulate_together

OUTER = (
    ("outer_learning_rate=0.9,outer_momentum=0.6", -2),
    ("outer_learning_rate=1,outer_momentum=0.2", 1),
)


def all_tries(loss: Any, shifts: list[int], num_tries: int) -> dict[Try, float]:
    """The scores of a search on a function of the try."""
    scores: dict[Try, float] = {}
    while tries := next_tries(scores, shifts, num_tries):
        assert not set(tries) & set(scores)
        scores |= {one: loss(one) for one in tries}
    return scores


@settings(deadline=None)
@given(
    best=st.integers(-4, 5),
    shifts=st.lists(st.integers(-3, 3), min_size=1, max_size=2),
    num_tries=st.integers(6, 9),
)
def test_the_search_ends_beside_the_best_learning_rate(
    best: int, shifts: list[int], num_tries: int
) -> None:
    scores = all_tries(lambda t: abs(t.exponent - shifts[t.outer] - best), shifts, num_tries)
    assert len(scores) == num_tries
    if len(shifts) == 1:  # else a smaller range is searched with each outer setting
        assert min(scores.values()) <= 1


@settings(max_examples=20)
@given(st.lists(st.floats(0, 9), min_size=81, max_size=81), st.integers(4, 12))
def test_every_method_has_the_same_number_of_tries(losses: list[float], number: int) -> None:
    for shifts in ([0], [-2, 1], [0, 0, 0, 0]):
        assert len(all_tries(lambda t: losses[t.exponent + 40], shifts, number)) == number


def recipe(**train: Any) -> Recipe:
    """Least squares, of which a run takes a few milliseconds."""
    tables = {
        "task": {"name": "least_squares", "dimension": 4, "samples": 64},
        "train": {"workers": 2, "rounds": 2, "optimizer": "sgd", "learning_rate": 0.05,
                  "weight_decay": 0, "clip_norm": 0, "schedule": "constant", **train},
        "method": {"name": "diloco", "inner_steps": 2},
        "measure": {"every": 0},
        "run": {"batched": True},
    }  # fmt: skip
    return build_recipe(tables, base=Path())


def comparison(path: Path, *contenders: Contender, **given: Any) -> TunedComparison:
    given = {"num_tries": 5, "tuning_seeds": 2, "seeds": 3, **given}
    return TunedComparison(given.pop("recipe", recipe()), contenders, Results(path), **given)


@pytest.mark.extended
def test_a_stopped_comparison_goes_on_and_runs_nothing_twice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    contenders = Contender("a", "diloco", OUTER), Contender("b", "gasloc:topology=complete", OUTER)
    stop, seen = StopFlag(), list[str]()

    def noted(runs: Any) -> Any:
        seen.extend(f"{r['method']} {r['seed']} {r['training'].learning_rate}" for r in runs)
        return simulate_together(runs)

    monkeypatch.setattr(results, "simulate_together", noted)

    def stop_after_one_pass(*_: Any) -> None:
        stop.request()

    path = tmp_path / "new" / "results.jsonl"
    with pytest.raises(Interrupted):
        run_comparison(comparison(path, *contenders), 10, stop, stop_after_one_pass)
    assert len(path.read_text().splitlines()) == 10
    del seen[10:]  # the pass that was stopped

    again = comparison(path, *contenders)
    run_comparison(again, 10, StopFlag())
    assert again.num_done == again.num_runs == len(seen) == len(set(seen)) == 2 * (5 * 2 + 3)
    first, second = again.standings()
    assert first.difference is None and second.difference is not None
    # On the complete graph GASLoC is DiLoCo, so there is nothing to tell apart but rounding.
    assert abs(second.difference.mean) < 1e-6
    assert (first.learning_rate, first.outer) == (second.learning_rate, second.outer)


@pytest.mark.parametrize("best", [-3, -1, 0, 4])
def test_the_search_does_not_depend_on_how_many_runs_end_together(
    best: int, tmp_path: Path
) -> None:
    """Even if the first trial of a stage is better than all before it."""

    def tried(num_together: int) -> set[float]:
        path = tmp_path / str(num_together)
        one = comparison(path, Contender("a", "diloco"), num_tries=7, tuning_seeds=1)
        rates = set()
        while runs := one.ready()[:num_together]:
            for run in runs:
                rate = run.recipe.train.learning_rate
                rates.add(rate)
                loss = abs(math.log(rate / 0.05, RATE_STEP) - best + 0.6)
                one.results.add([{"key": run.key, "eval_loss": loss}])
        assert one.num_done == one.num_runs
        return rates

    assert tried(1) == tried(100)


@pytest.mark.extended
def test_a_learning_rate_that_diverges_loses(tmp_path: Path) -> None:
    wild = comparison(tmp_path / "r", Contender("a", "local_sgd"), recipe=recipe(learning_rate=1e3))
    run_comparison(wild, 30, StopFlag())
    rows = [json.loads(line) for line in (tmp_path / "r").read_text().splitlines()]
    assert {row["learning_rate"] for row in rows if row["seed"] < 100} == {
        min(row["learning_rate"] for row in rows)
    }
    (standing,) = wild.standings()
    assert not standing.is_inside
    assert any("end of the learning rates" in remark for remark in findings_of(wild, "").remarks)


@pytest.mark.extended
def test_a_worse_method_is_called_worse_and_the_paper_stands_beside_it(tmp_path: Path) -> None:
    short = Contender("short", "local_sgd:inner_steps=1")
    both = comparison(tmp_path / "r", Contender("long", "local_sgd:inner_steps=20"), short)
    assert findings_of(both, "").rows == ()
    run_comparison(both, 30, StopFlag())
    found = findings_of(both, "", {"short": 3.5}).as_json()["rows"]
    assert [row["verdict"] for row in found] == ["", "worse"]
    assert [row["paper"] for row in found] == [None, 3.5]


def test_mistakes_show_before_the_first_run(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="unknown setting 'momentun'"):
        comparison(tmp_path / "r", Contender("a", "diloco:momentun=1"))
    with pytest.raises(ConfigError, match="at least 4 "):
        comparison(tmp_path / "r", Contender("a", "diloco"), num_tries=3)
    (tmp_path / "r").write_text("no results\n")
    with pytest.raises(ConfigError, match="name another file"):
        comparison(tmp_path / "r", Contender("a", "diloco"))


def test_a_file_that_cannot_be_written_shows_before_the_first_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(results, "simulate_together", None)
    (tmp_path / "results.jsonl.d").write_text("a file")
    found = comparison(tmp_path / "results.jsonl.d" / "results.jsonl", Contender("a", "diloco"))
    with pytest.raises(OSError, match=r"results\.jsonl\.d"):
        run_comparison(found, 12, StopFlag())


def test_a_missing_device_is_no_bad_result(tmp_path: Path) -> None:
    there = recipe(device="cuda:99")
    elsewhere = comparison(tmp_path / "results", Contender("A", "diloco"), recipe=there)
    with pytest.raises(ConfigError, match="cuda:99"):
        run_comparison(elsewhere, 30, StopFlag())
    assert not (tmp_path / "results").read_text()


def test_two_processes_keep_each_others_results(tmp_path: Path) -> None:
    path = tmp_path / "results.jsonl"
    first, second = Results(path), Results(path)
    first.add([{"key": "a"}])
    second.add([{"key": "b"}])
    first.add([{"key": "c"}])
    keys = {json.loads(line)["key"] for line in path.read_text().splitlines()}
    assert keys == {"a", "b", "c"}


def test_results_that_a_person_has_joined_are_read(tmp_path: Path) -> None:
    path = tmp_path / "results.jsonl"
    rows = [{"key": "a", "label": "1\u20282"}, {"key": "b"}]
    for row in rows:
        Results(path).add([row])
    path.write_text(path.read_text().replace("\n", "\n\n"), "utf-8-sig", newline="\r\n")
    again = Results(path)
    assert [again._rows[row["key"]] for row in rows] == rows


def test_one_worker_with_all_batches_sees_the_samples_of_all(tmp_path: Path) -> None:
    contenders = (
        Contender("all", "data_parallel"),
        Contender("in one", "local_sgd", is_alone=True, has_all_batches=True),
        Contender("alone", "local_sgd", is_alone=True),
    )
    runs = comparison(tmp_path / "none", *contenders, recipe=recipe(batch_size=3)).ready()
    sizes = {run.label: (run.recipe.train.workers, run.recipe.train.batch_size) for run in runs}
    assert sizes == {"all": (2, 3), "in one": (1, 6), "alone": (1, 3)}


def test_a_damaged_line_of_results_is_named(tmp_path: Path) -> None:
    path = tmp_path / "results.jsonl"
    path.write_text('{"key": "a"}\n\n{"key": "b", "lab')
    with pytest.raises(ConfigError, match=r"line 3 of .*delete it"):
        Results(path)
    path.write_text("a list of something else")
    with pytest.raises(ConfigError, match=r"line 1 of .*name another file"):
        Results(path)
