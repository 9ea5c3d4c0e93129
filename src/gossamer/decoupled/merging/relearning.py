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

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from torch import Tensor

from gossamer.decoupled.merging.outer_step import Occasion

_USUAL_OVERLAP = 0.3  # transformers have up to as much
_FULL_OVERLAP = 0.5  # a regression has more, even at the end of a decay
_MEMORY = 0.9  # of the sums, in each merge
_LASTING_MERGES = 5  # in a run's first few, any model's gradients are steady


class Overlap(NamedTuple):
    """The products of the syncer's error in a tile's slice with the answers' mean, and itself."""

    product: float
    square: float

    @classmethod
    def of(cls, error: Tensor, mean: Tensor) -> Overlap:
        error = error.to(mean)
        return cls(float(error @ mean), float(error @ error))


@dataclass(frozen=True)
class Relearning:
    """A running regression of the answers' slices on the syncer's error; checkpoints have it.

    Args:
        product, square: the running sums of the `Overlap`s.
        full_merges: the merges of all fragments with a share of 1, since that was last 0.
    """

    product: float = 0.0
    square: float = 0.0
    full_merges: float = 0.0

    @property
    def share(self) -> float:
        """The share of the error that counts as learnt again, from 0 to 1."""
        overlap = self.product / self.square if self.square else 0.0
        return min(1.0, max(0.0, (overlap - _USUAL_OVERLAP) / (_FULL_OVERLAP - _USUAL_OVERLAP)))

    @property
    def is_lasting(self) -> bool:
        """True if the model has relearnt for so long that its factors get the rank 1."""
        return self.full_merges >= _LASTING_MERGES

    def limited(self, occasion: Occasion) -> Occasion:
        """Return a merge's occasion with a gain of at most 1 / `share`."""
        if not self.share:
            return occasion
        limit = round(100 / self.share)
        return occasion._replace(gain_percent_max=min(limit, occasion.gain_percent_max or limit))

    def after_merge(self, overlaps: Iterable[Overlap], share_of_values: float) -> Relearning:
        """Return the regression with one more fragment, which has this share of the values."""
        product = self.product * _MEMORY
        square = self.square * _MEMORY
        for overlap in overlaps:
            product += overlap.product
            square += overlap.square
        share = Relearning(product, square).share
        full_merges = self.full_merges
        if share == 1:
            full_merges += share_of_values
        elif share == 0:
            full_merges = 0.0
        return Relearning(product, square, full_merges)
