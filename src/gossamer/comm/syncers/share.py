"""The part of the flat vector that one syncer process holds."""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Iterable
from dataclasses import replace

from gossamer.mixing.fragments import Fragment
from gossamer.training.layout import cut_slices, merge


class SyncerShare:
    """Slices of the flat vector [P], which lie one behind the other in a syncer's own vectors.

    Attributes:
        slices: ascending, with neighbours joined.
        numel: the length of the syncer's vectors.
        is_whole: whether that is P.
    """

    def __init__(self, slices: Iterable[slice], model_numel: int) -> None:
        self.slices = merge(sorted(slices, key=lambda piece: piece.start))
        self._offsets = [0, *itertools.accumulate(s.stop - s.start for s in self.slices)]
        self.numel = self._offsets[-1]
        self.model_numel = model_numel
        self.is_whole = self.numel == model_numel

    @classmethod
    def whole(cls, model_numel: int) -> SyncerShare:
        """Return the share of a syncer that holds everything."""
        return cls([slice(0, model_numel)], model_numel)

    def local(self, piece: slice) -> slice | None:
        """Return where a slice of the flat vector is in the syncer's; None if it is not there."""
        index = bisect.bisect_right(self.slices, piece.start, key=lambda s: s.start) - 1
        if index < 0 or piece.stop > self.slices[index].stop:
            return None
        shift = self._offsets[index] - self.slices[index].start
        return slice(piece.start + shift, piece.stop + shift)

    def holds(self, slices: Iterable[slice]) -> bool:
        """Return whether all these slices of the flat vector are in the share."""
        return all(self.local(piece) is not None for piece in slices)

    def placed(self, part: Fragment) -> Fragment:
        """Return a fragment with slices of the syncer's vectors; none if it is another's."""
        return replace(part, slices=merge(filter(None, map(self.local, part.slices))))

    def pieces(self, size: int) -> list[tuple[slice, ...]]:
        """Return the slices of the flat vector for each `size` values of the syncer's vectors."""
        return cut_slices(self.slices, [size] * -(-self.numel // size))
