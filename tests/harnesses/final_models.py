"""Learners at the end of a run, with their final models: two fragments, and rounds of 10 steps."""

from typing import NamedTuple

import pytest
import torch

from gossamer.decoupled.anchored_average import Anchored, MergeRecord, Vectors


def learner(anchor, versions, buffer, *, progress=0.0, steps=0, stale_steps=0):
    counts = [steps] * 2
    record = MergeRecord([[(0, 1)], [(1, 2)]], 10, versions, counts, counts, stale_steps)
    values = torch.tensor(anchor).float()
    vectors = values + torch.tensor(progress), torch.tensor([float(buffer)]), torch.tensor([buffer])
    return vectors, Anchored(record, values)


class Case(NamedTuple):
    learners: list[tuple[Vectors, Anchored]]
    parameters: list[float]
    buffer: float
    shares: tuple[float, ...] | None = None
    num_rounds: int = 20

    def check(self, model: Vectors) -> None:
        assert model[0].tolist() == pytest.approx(self.parameters, abs=1e-5)
        assert model[1].item() == pytest.approx(self.buffer)
        assert model[2] == max(vectors[2] for vectors, _ in self.learners)


_UNMERGED = [
    learner([1, 2], [9, 9], 2, progress=4, steps=60),
    learner([1, 2], [9, 9], 6, progress=8, steps=20),
]
# A run of 20 rounds keeps work of up to 4 rounds ago, and one of 5 rounds up to 2.
_THREE_ROUNDS_OLD = [learner([1, 2], [5, 5], 2, progress=6, steps=3), learner([3, 4], [35, 35], 4)]
CASES = {
    "three rounds behind": Case(_THREE_ROUNDS_OLD, [6, 7], 3),
    "cut off in a short run": Case(_THREE_ROUNDS_OLD, [3, 4], 4, num_rounds=5),
    "each has one newest fragment": Case(
        [learner([1, 2], [9, 5], 2), learner([3, 4], [8, 6], 4)], [1, 4], 3
    ),
    "cut off for long": Case(
        [learner([1, 2], [5, 5], 2, progress=7, steps=3), learner([3, 4], [50, 50], 4)], [3, 4], 4
    ),
    "back from a pause": Case(
        [learner([3, 4], [50, 50], 2, stale_steps=9), learner([3, 4], [50, 50], 4)], [3, 4], 4
    ),
    "no last merge of one": Case(
        [learner([1, 2], [8, 8], 2, progress=6, steps=3), learner([3, 4], [9, 9], 4)], [6, 7], 3
    ),
    "no syncer": Case(_UNMERGED, [6, 7], 4),
    "no syncer, own data": Case(_UNMERGED, [7, 8], 3, (0.75, 0.25)),
    "no syncer, one paused": Case([_UNMERGED[0], learner([1, 2], [9, 9], 6)], [5, 6], 2),
    "apart": Case(
        [learner([0, 0], [9, 9], 2, progress=own, steps=900) for own in ([21, 0], [0, 21])],
        [21, 0],
        2,
    ),
}
