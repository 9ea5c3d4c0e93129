"""The counts by which a process shows the coordinator that it gets on."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from gossamer.comm.tags import Tag
from gossamer.members.activity import Activity
from gossamer.members.exchanges import FAILED_EXCHANGES, RETRIES
from gossamer.members.messages import PEERS_SHOWN, Blame

PROGRESS_BYTES = 1 << 16  # more than votes, which are sent in a standstill too


@dataclass
class Progress(Activity):
    """Counts of a worker's work so far, and its present activity."""

    train_ns: int = 0
    samples: int = 0
    failed_transfers: int = 0
    records: dict[str, list[float]] = field(default_factory=dict)  # name: [count, sum]
    rounds_completed: int = 0
    round_started: int = -1
    loss: float | None = None  # mean training loss of the newest round; None where not finite
    counter: int = 0  # steps, messages received, boundaries, and what `count` adds
    repeats: bool = False  # an average of this round has failed, or waited for a deadline

    def __post_init__(self) -> None:
        super().__init__()
        # By peer and phase: timeouts since its last message of that phase.
        self.in_vain_s: dict[tuple[int, int], float] = {}
        self.blame: Blame | None = None  # in this round
        self._moved = 0
        self._letter_waits = 0

    def count(self) -> None:
        """Count progress of the communication, except during training: that may hang meanwhile."""
        self.counter += not self.trainings

    def count_bytes(self, total: int) -> None:
        """Count the bytes that have moved so far, as a transfer may take longer than a lease."""
        before, self._moved = self._moved, total // PROGRESS_BYTES
        if self._moved > before:
            self.count()

    @contextmanager
    def waiting_for_letter(self) -> Iterator[None]:
        """Count a wait for a letter as under way; it has a time limit of its own."""
        self._letter_waits += 1
        try:
            yield
        finally:
            self._letter_waits -= 1

    def count_letter_wait(self) -> None:
        """Count such a wait as progress: it holds up no other worker, and so is no hang."""
        if self._letter_waits:
            self.count()

    def note_in_vain(self, src: int, tag: Tag, waited_s: float) -> None:
        """Add the time for which a message of an average that is held up has not come."""
        self.in_vain_s[src, tag.phase] = self.in_vain_s.get((src, tag.phase), 0.0) + waited_s

    def of_failures(self) -> dict[str, Any]:
        """Return the counts of repeated averages and failed exchanges, for a report or summary."""
        return {name: int(self.records.get(name, (0,))[0]) for name in (RETRIES, FAILED_EXCHANGES)}

    def of_waiting(self) -> dict[str, Any]:
        """Return the fields of a report that describe the waits for peers."""
        in_vain_s: dict[int, float] = {}
        for (peer, _), seconds in self.in_vain_s.items():
            in_vain_s[peer] = in_vain_s.get(peer, 0.0) + seconds
        return {
            "waiting": self.is_waiting, "repeats": self.repeats, "blame": self.blame,
            "in_vain_s": tuple(in_vain_s.items())[:PEERS_SHOWN], "trains": self.trainings > 0,
        }  # fmt: skip

    @property
    def is_waiting(self) -> bool:
        """Return whether the worker does nothing but wait for peers, each time up to a deadline."""
        return self.waits > 0 and self.trainings == 0
