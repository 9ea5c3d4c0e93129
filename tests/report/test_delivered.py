"""A run's summary and table have the evaluation of the model that it has delivered."""

from pathlib import Path
from typing import Any

import pytest

from gossamer.cluster.model.results import write_summary
from gossamer.report.reading.delivered import replacement_in, with_evaluation_of
from gossamer.runtime.measure.pooled import measure_fields, pool

CURVE = [(0.9, 0.5), (0.4, 0.8), (0.5, 0.8), (0.65, 0.7)]  # worker 1's loss and accuracy
MEASURES = [
    measure_fields(pool({0: {"loss": (1, 1)}, 1: {"loss": (loss, 1), "accuracy": (hits, 1)}}, None))
    for loss, hits in CURVE
]
LAST = (0.825, 0.7)
BEST = {"best": {"workers": [1], "score": 0.4}}


@pytest.mark.parametrize(
    ("marks", "expected"),
    [
        (BEST, (0.4, 0.8)),
        ({}, LAST),
        ({"best": {"workers": [1], "score": -0.5}}, (None, None)),  # a loss and an accuracy match
        ({"best": {"workers": [1], "score": -0.8}}, (None, 0.8)),  # either of two checkpoints
        ({"best": {"workers": [0, 1], "score": 0.4}}, (None, None)),
        (BEST | {"revised": True}, (None, None)),
        ({"changed_by_hooks": True}, (None, None)),
        (BEST | {"rounds_completed": 2}, LAST),  # the run has trained on since
        (BEST | {"run_id": "other"}, LAST),
    ],
)
def test_the_evaluation_is_of_the_chosen_model(
    marks: dict[str, Any], expected: tuple[float | None, float | None], tmp_path: Path
) -> None:
    write_summary(tmp_path / "delivered/worker-000", {"run_id": "a", "rounds_completed": 4} | marks)
    row = with_evaluation_of(replacement_in(tmp_path, "a", 4), MEASURES[-1], MEASURES)
    assert (row["eval_loss"], row["eval_accuracy"]) == pytest.approx(expected)
