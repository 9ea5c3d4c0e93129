"""The results of `evaluate=`, and their way over ranks and sites into one figure."""

import json
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import gossamer as gm
from gossamer.cluster.coordinator.monitoring.history import History
from gossamer.cluster.coordinator.store import Store
from gossamer.cluster.record.fold import RunFold
from gossamer.program.engine.evaluation import sums_of
from gossamer.report.reading.history import RunHistory
from gossamer.runtime.measure.pooled import pool


@pytest.mark.parametrize(
    "returned",
    [
        *((0.3, 0.9), (0.3, 93.5), (0.3, 0.0), (6.0, math.exp(6.0)), [0.3, 0.4], [300.5, 400.5]),
        *([0.3], True, np.True_, torch.tensor(True), (0.3, True), "0.3", {"accuracy": 0.9}),
        *({"loss": 3.0, "count": 10}, {"loss": 1.0, "f1": [0.5, 0.6]}, {"loss": 1.0, 2: 1.0}),
    ],
    ids=repr,
)
def test_a_result_that_may_be_misread_is_refused(returned: object) -> None:
    with pytest.raises(gm.ConfigError, match=r'loss_sum, count.*"accuracy"'):
        sums_of(returned)


@pytest.mark.parametrize(
    "pair", [(6, 3), [6.0, 3.0], (torch.ones(1), np.int64(2)), (0, 0), (9, 250.5)]
)
def test_sums_with_counts_are_taken(pair: Any) -> None:
    assert sums_of(pair) == {"loss": tuple(map(float, pair))}


def test_sites_count_by_weight_or_else_by_count() -> None:
    sites = {
        0: sums_of({"loss": (90, 90), "accuracy": 1.0}),
        2: {"loss": (50, 10), "accuracy": (0, 30)},
    }
    plain, weighted = pool(sites, None), pool(sites, (0.125, 0.5, 0.375, 0.0))
    assert (plain["loss"], plain["metrics"], plain["missing"]) == (1.4, {"accuracy": 0.75}, [])
    assert (weighted["loss"], weighted["metrics"], weighted["missing"]) == (
        4,
        {"accuracy": 0.25},
        [1],
    )


@pytest.fixture
def history(tmp_path: Path) -> Iterator[History]:
    store = Store(tmp_path / "run.sqlite")
    yield History(store, "0" * 32, 2)
    store.close()


def evaluated(history: History, worker: int, losses: dict[int, float], present: list[int]) -> Any:
    for index, loss in losses.items():
        fields = {"worker": worker, "round": index, "loss_sum": loss, "count": 1, "replica": True}
        history.add("held_out", {**fields, "data_weights": [0.75, 0.25]}, 0)
        history.complete_evaluations(present, 0, is_in_step=False)
    return [(own.round, own.loss, own.missing) for own in history.evaluations(0, 0)]


def test_a_slow_site_is_awaited_and_a_lost_one_is_marked(history: History) -> None:
    assert evaluated(history, 0, {10: 4, 20: 2, 30: 1}, [0, 1]) == []
    assert evaluated(history, 1, {10: 8}, [0, 1]) == [(10, 5, [])]
    assert (history.latest_held_out() or {})["loss"] == 5
    assert evaluated(history, 0, {40: 0}, [0])[1:] == [(20, 2, [1]), (30, 1, [1]), (40, 0, [1])]
    assert (history.latest_held_out() or {})["missing"] == [1]


def test_sites_may_evaluate_at_different_rounds(history: History) -> None:
    evaluated(history, 0, {2: 16, 4: 12, 6: 8, 8: 4, 10: 0}, [0, 1])
    assert evaluated(history, 1, {5: 4, 9: 8}, [0, 1]) == [(5, 10, []), (9, 5, [])]


def test_a_finished_site_is_not_missing_from_a_later_evaluation(history: History) -> None:
    evaluated(history, 0, {10: 4, 12: 0}, [0, 1])
    evaluated(history, 1, {11: 8}, [0, 1])
    history.complete_evaluations([], 0, is_in_step=False, finished=[0, 1])
    assert evaluated(history, 0, {}, []) == [(11, 5, []), (12, 2, [])]
    assert (history.latest_held_out() or {})["missing"] == []


def test_a_program_that_trains_alone_has_its_metrics() -> None:
    run = gm.join(model=nn.Linear(1, 1), evaluate=lambda _: {"loss": (6, 3), "accuracy": 0.5})
    for _ in run.steps(2):
        run.step()
    assert (run.summary["eval_loss"], run.summary["eval_accuracy"]) == (2, 0.5)
    assert [(own.loss, own.metrics) for own in run.held_out] == [(2, {"accuracy": 0.5})] * 2


# By worker: the round, the step and the loss. Rounds have 30 steps, and worker 1 skips some steps.
TRAINERS = [
    (0, 0, 10, 8.0), (0, 0, 20, 6.0), (1, 0, 11, 10.0), (1, 0, 20, 4.0), (0, 1, 30, 3.0),
    (0, 1, 40, 2.0), (1, 1, 41, 4.0), (0, 1, 50, 1.0), (1, 1, 49, 2.0),
]  # fmt: skip
BY_STEP = [(10, 9.0), (20, 5.0), (30, 3.0), (40, 3.0), (50, 1.5)]


def of_trainers() -> Iterator[dict[str, Any]]:
    for worker, index, step, loss in TRAINERS:
        place = {"round": index, "step": step, "within": step / 30 - index, "span": 10}
        yield {"worker": worker, **place, "loss_sum": loss, "count": 1, "replica": True}


def shown(history: History) -> list[tuple[int, float]]:
    events = [json.loads(document) for document in history.page(0).events]
    rows = RunHistory(events, Path(), "running").series["measure", None]
    return [(row["step"], row["eval_loss"]) for row in rows if not row["is_abandoned"]]


def test_the_history_has_all_evaluations_of_a_round_until_they_are_undone(history: History) -> None:
    for fields in of_trainers():
        history.add("held_out", fields, 0)
        history.complete_evaluations([0, 1], 0, is_in_step=False)
    assert shown(history) == BY_STEP
    assert (history.latest_held_out() or {})["loss"] == 1.5
    assert history.evaluations(0, 0)[0].loss == 9.0  # the first of its round
    history.add("rollback", {"from_round": 1, "to_round": 1}, 1)
    assert shown(history) == BY_STEP[:3]
    assert history.latest_held_out() is None


def test_the_record_has_all_evaluations_of_a_round_until_they_are_undone() -> None:
    def measured() -> list[tuple[int, float]]:
        return [(event["step"], event["eval_loss"]) for event in fold.events() if "step" in event]

    fold = RunFold(2)
    for fields in of_trainers():
        fold.add("held_out", fields, time_s=fields["step"])
    assert measured() == BY_STEP and fold.row()["eval_loss"] == 1.5
    fold.add("rollback", {"from_round": 1, "to_round": 1, "generation": 1}, time_s=60)
    assert measured() == BY_STEP[:3]
