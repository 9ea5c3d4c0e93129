"""The progress that partial merges delay, and that the sites learn a second time meanwhile.

A learner gives up all that it has sent, but an update's factors hold only a part of the answers.
The rest waits in the syncer's error for its slice. Most networks hardly depend on that rest, so it
is still progress when it arrives. A model that depends on all directions alike, as a regression
does, learns it again. The error then counts twice, and momentum overshoots further.

The syncer sees that in the slices of the answers, which repeat its error. It then limits the
momentum. It keeps the error, as very steady gradients look the same, and would lose progress.
If the relearning lasts, the factors' bytes go to the slices. Factors cause most of the error, and
their rounding keeps the global weights from settling, which would spoil the last merge.
"""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor

from gossamer.comm.syncers.outer_step import Occasion

_USUAL_OVERLAP = 0.3  # transformers have up to as much
_FULL_OVERLAP = 0.5  # a regression has more, even at the end of a decay
_MEMORY = 0.9  # of the sums, in each merge
_LASTING_MERGES = 5  # in a run's first few, any model's gradients are steady


@dataclass
class RelearningState:
    """The checkpointed state of `Relearning`.

    Args:
        product: the running sum of the error's products with the answers' mean.
        square: that of its products with itself.
        full_merges: the merges of all fragments with a share of 1, since that was last 0.
    """

    product: float = 0.0
    square: float = 0.0
    full_merges: float = 0.0


class Relearning:
    """A syncer's running regression of the answers' slices on its error."""

    def __init__(self, state: RelearningState) -> None:
        self.state = state
        self._by_tile: dict[int, tuple[float, float]] = {}

    @property
    def share(self) -> float:
        """The share of the error that counts as learnt again, from 0 to 1."""
        state = self.state
        overlap = state.product / state.square if state.square else 0.0
        return min(1.0, max(0.0, (overlap - _USUAL_OVERLAP) / (_FULL_OVERLAP - _USUAL_OVERLAP)))

    @property
    def is_lasting(self) -> bool:
        """True if the model has relearnt for so long that factors do it more harm than good."""
        return self.state.full_merges >= _LASTING_MERGES

    def limited(self, occasion: Occasion) -> Occasion:
        """Return a merge's occasion with a gain of at most 1 / `share`."""
        if not self.share:
            return occasion
        limit = round(100 / self.share)
        return occasion._replace(gain_percent_max=min(limit, occasion.gain_percent_max or limit))

    def compare(self, tile: int, error: Tensor, mean: Tensor) -> None:
        """Note the error and the answers' mean in a tile's slice; any thread may call this."""
        error = error.to(mean)
        self._by_tile[tile] = float(error @ mean), float(error @ error)

    def end_merge(self, share_of_values: float) -> None:
        """Add the compared tiles of a fragment, which has this share of the syncer's values."""
        state = self.state
        state.product *= _MEMORY
        state.square *= _MEMORY
        for _, (product, square) in sorted(self._by_tile.items()):  # whatever the threads' order
            state.product += product
            state.square += square
        self._by_tile.clear()
        if self.share == 1:
            state.full_merges += share_of_values
        elif self.share == 0:
            state.full_merges = 0.0
