"""The progress that partial merges delay, and that the sites learn a second time meanwhile.

A learner gives up all that it has sent, but an update's factors hold only a part of the answers.
The rest waits in the syncer's error for its slice. Most networks hardly depend on that rest, so it
is still progress when it arrives. A model that depends on all directions alike, as a regression
does, learns it again. The error then counts twice, and momentum overshoots further.

The syncer sees that in the slices of the answers, which repeat its error. It then limits the
momentum. It keeps the error, as very steady gradients look the same, and would lose progress.
"""

from __future__ import annotations

from torch import Tensor

from gossamer.comm.syncers.outer_step import Occasion

_USUAL_OVERLAP = 0.3  # transformers have up to as much
_FULL_OVERLAP = 0.5  # a regression has more, even at the end of a decay
_MEMORY = 0.9  # of the sums, in each merge


class Relearning:
    """A syncer's running regression of the answers' slices on its error.

    Args:
        sums: of the error's products with the answers' mean, and with itself; updated in place.
    """

    def __init__(self, sums: list[float]) -> None:
        self._sums = sums
        self._by_tile: dict[int, tuple[float, float]] = {}

    @property
    def share(self) -> float:
        """The share of the error that counts as learnt again, from 0 to 1."""
        product, square = self._sums
        overlap = product / square if square else 0.0
        return min(1.0, max(0.0, (overlap - _USUAL_OVERLAP) / (_FULL_OVERLAP - _USUAL_OVERLAP)))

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

    def end_merge(self) -> None:
        """Add the compared tiles to the sums, in an order that does not depend on threads."""
        product, square = (_MEMORY * each for each in self._sums)
        for _, (tile_product, tile_square) in sorted(self._by_tile.items()):
            product += tile_product
            square += tile_square
        self._sums[:] = [product, square]
        self._by_tile.clear()
