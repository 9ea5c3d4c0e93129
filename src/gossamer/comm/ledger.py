"""The ledger: sent bytes, by round, kind, sender and receiver."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

import torch
from torch import Tensor

BALLOT = torch.uint64
"""The type of votes, and of nothing else that is sent."""


def own_bytes(payload: Tensor) -> int:
    """Return the bytes that a payload is charged with if it is not scaled to a larger model.

    A vote counts as one byte: its digests are bookkeeping, as the headers of messages are, which
    are not counted either.
    """
    return 1 if payload.dtype is BALLOT else payload.numel() * payload.element_size()


class LedgerEntry(NamedTuple):
    """The bytes from one sender to one receiver for one purpose in one round."""

    round_index: int
    kind: str
    sender: int
    receiver: int
    num_bytes: int
    num_messages: int


@dataclass
class Ledger:
    """Counts sent bytes, including failed and repeated transfers.

    `control` bytes (votes, reports) are counted under the kind of the collective they serve.

    Args:
        by_round: count each round separately. Off in a cluster run, where memory must not grow with
            the number of rounds.
    """

    by_round: bool = True
    _cells: dict[tuple[int, str, int, int], list[int]] = field(default_factory=dict)

    def add(self, round_index: int, kind: str, sender: int, receiver: int, num_bytes: int) -> None:
        """Count one message."""
        key = (round_index if self.by_round else 0, kind, sender, receiver)
        cell = self._cells.get(key)
        if cell is None:
            self._cells[key] = [num_bytes, 1]
        else:
            cell[0] += num_bytes
            cell[1] += 1

    def load(self, entries: Iterable[LedgerEntry]) -> None:
        """Add entries, such as those of a checkpoint."""
        for entry in entries:
            key = (entry.round_index, entry.kind, entry.sender, entry.receiver)
            cell = self._cells.setdefault(key, [0, 0])
            cell[0] += entry.num_bytes
            cell[1] += entry.num_messages

    def entries(self) -> list[LedgerEntry]:
        """Return all entries, sorted."""
        return [LedgerEntry(*key, *cell) for key, cell in sorted(self._cells.items())]

    def of_sender(self, sender: int) -> list[LedgerEntry]:
        """Return the entries for what one worker has sent, sorted."""
        return [entry for entry in self.entries() if entry.sender == sender]

    def total(
        self,
        *,
        round_index: int | None = None,
        kind: str | None = None,
        sender: int | None = None,
        receiver: int | None = None,
    ) -> int:
        """Bytes of all entries that match what is given."""
        return sum(
            cell[0]
            for key, cell in self._cells.items()
            if (round_index is None or key[0] == round_index)
            and (kind is None or key[1] == kind)
            and (sender is None or key[2] == sender)
            and (receiver is None or key[3] == receiver)
        )

    def by_kind(self) -> dict[str, int]:
        """Bytes by kind, sorted by name."""
        totals: dict[str, int] = {}
        for key, cell in self._cells.items():
            totals[key[1]] = totals.get(key[1], 0) + cell[0]
        return dict(sorted(totals.items()))
