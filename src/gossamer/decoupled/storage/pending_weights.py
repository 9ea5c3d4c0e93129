"""The fragments that a new syncer merges before it has their weights.

Answers and updates are differences, so a merge needs no weights. Until a fragment's have come from
a learner (`gossamer.runtime.transfer.syncer_start`), the syncer's values of it mean nothing:

- Its updates have no checksum, and the newest stay in memory. They bring the fetched weights up to
  date, and also a learner that has missed some.
- It serves no snapshot, and the syncer saves no checkpoint.
- A dense merge replaces a partial one whose masks refer to the weights
  (`gossamer.comm.codec.partial.masks`).

The first checksum afterwards shows each learner that it has the syncer's bits.
"""

from collections.abc import Iterable
from typing import NamedTuple

from torch import Tensor

UNCHECKED = -1  # in place of a checksum

_BYTES_KEPT = 1  # for each value: four dense ternary updates


class KeptUpdate(NamedTuple):
    """An update's payload, and the version that it starts from."""

    base_version: int
    payload: Tensor


class PendingWeights:
    """The fragments whose weights a process lacks, with their newest updates; false if none.

    Attributes:
        fetched: the fragment whose weights are under way; none of its updates is dropped.
    """

    def __init__(self, fragments: Iterable[int] = ()) -> None:
        self._updates: dict[int, list[KeptUpdate]] = {fragment: [] for fragment in fragments}
        self.fetched: int | None = None

    def __bool__(self) -> bool:
        return bool(self._updates)

    def __contains__(self, fragment: int) -> bool:
        return fragment in self._updates

    def keep(self, fragment: int, numel: int, update: KeptUpdate) -> None:
        """Keep the newest update of a fragment with `numel` values."""
        updates = self._updates[fragment]
        updates.append(update)
        while fragment != self.fetched and len(updates) > 1:
            if sum(kept.payload.nbytes for kept in updates) <= _BYTES_KEPT * numel:
                break
            del updates[0]

    def updates(self, fragment: int, since: int = 0) -> list[KeptUpdate]:
        """Return a fragment's kept updates that start from the version `since` or a later one."""
        return [kept for kept in self._updates.get(fragment, ()) if kept.base_version >= since]

    def discard(self, fragment: int) -> None:
        """Note that a fragment has its weights."""
        self._updates.pop(fragment, None)
