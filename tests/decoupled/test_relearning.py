"""The syncer's judgement of whether its sites learn delayed progress again."""

import torch

from gossamer.decoupled.merging.relearning import Overlap, Relearning


def merge(relearning: Relearning, overlap: float, times: int) -> Relearning:
    """Merge four fragments, whose answers repeat this share of the error."""
    error = torch.ones(3)
    for _ in range(4 * times):
        relearning = relearning.after_merge([Overlap.of(error, overlap * error)], 1 / 4)
    return relearning


def test_relearning_lasts_from_the_fifth_merge_until_it_has_ceased() -> None:
    relearning = Relearning()
    for overlap, times, is_lasting in (1, 4, False), (1, 1, True), (0.4, 9, True), (0.1, 3, False):
        relearning = merge(relearning, overlap, times)
        assert relearning.is_lasting == is_lasting


def test_slight_relearning_never_counts_as_lasting() -> None:
    relearning = Relearning()
    relearning = merge(relearning, 0.4, 20)
    assert relearning.share > 0
    assert not relearning.is_lasting
