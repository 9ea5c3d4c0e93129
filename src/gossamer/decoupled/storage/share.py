"""A syncer that merges only some fragments should not need memory for the whole model.

`SyncerShare` maps positions in the model's flat parameter vector to the syncer's shorter vectors.
"""

import bisect
import itertools
from collections.abc import Iterable
from dataclasses import replace

from gossamer.comm.mixing.fragments import Fragment
from gossamer.training.layout import cut_slices, merge


class SyncerShare:
    """The slices of the flat parameter vector [P] that one syncer stores, packed end to end.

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
        """Return the share of a syncer that stores all of the model's parameters."""
        return cls([slice(0, model_numel)], model_numel)

    def local(self, piece: slice) -> slice | None:
        """Map a slice of the model's flat vector to the syncer's packed one; None if not stored."""
        index = bisect.bisect_right(self.slices, piece.start, key=lambda s: s.start) - 1
        if index < 0 or piece.stop > self.slices[index].stop:
            return None
        shift = self._offsets[index] - self.slices[index].start
        return slice(piece.start + shift, piece.stop + shift)

    def holds(self, slices: Iterable[slice]) -> bool:
        """Return whether this syncer stores all these slices of the flat parameter vector."""
        return all(self.local(piece) is not None for piece in slices)

    def placed(self, part: Fragment) -> Fragment:
        """Return a fragment with its slices mapped into the syncer's packed vectors.

        Slices that this syncer does not store are dropped.
        """
        return replace(part, slices=merge(filter(None, map(self.local, part.slices))))

    def pieces(self, size: int) -> list[tuple[slice, ...]]:
        """Split the syncer's values into chunks of `size`; return their slices of the model."""
        return cut_slices(self.slices, [size] * -(-self.numel // size))
