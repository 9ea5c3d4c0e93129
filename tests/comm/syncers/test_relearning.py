"""The syncer's judgement of whether its sites learn delayed progress again."""

from __future__ import annotations

import torch

from gossamer.comm.syncers.relearning import Relearning, RelearningState


def merge(relearning: Relearning, overlap: float, times: int) -> None:
    """Merge four fragments, whose answers repeat this share of the error."""
    error = torch.ones(3)
    for _ in range(4 * times):
        relearning.compare(0, error, overlap * error)
        relearning.end_merge(1 / 4)


def test_relearning_lasts_from_the_fifth_merge_until_it_has_ceased() -> None:
    relearning = Relearning(RelearningState())
    for overlap, times, is_lasting in (1, 4, False), (1, 1, True), (0.4, 9, True), (0.1, 3, False):
        merge(relearning, overlap, times)
        assert relearning.is_lasting == is_lasting


def test_slight_relearning_never_counts_as_lasting() -> None:
    relearning = Relearning(RelearningState())
    merge(relearning, 0.4, 20)
    assert relearning.share > 0
    assert not relearning.is_lasting
