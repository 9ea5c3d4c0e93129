"""The update log: a process's recent updates of the global weights, on its disk.

An update is far smaller than the weights, and decodes to the same bits everywhere. So a process
that has missed some replays them (`comm.syncers.updates.recovery`). Each entry names the weights
that it starts from and those that it leads to, and is used only on the way to weights that a peer
has now. Entries from before a rollback, or of another run, are therefore never reached.

For each fragment the log has one snapshot, and updates of at most the snapshot's size. It is a
cache: any entry may be missing, which costs only time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple, Protocol

from torch import Tensor

UNKNOWN_VERSION = -1

SNAPSHOT_EVERY = 48
"""The updates of a fragment between two snapshots, which bound the CPU time of a restart."""


class Stamp(NamedTuple):
    """The identity of a fragment's global weights."""

    version: int
    checksum: int

    def find_in(self, stamps: Collection[Stamp]) -> Stamp | None:
        """Return the one of `stamps` that has these weights, perhaps without their version."""
        if self in stamps:
            return self
        unversioned = Stamp(UNKNOWN_VERSION, self.checksum)
        has_values = self.checksum != 0  # a simulation may only be timed
        return unversioned if has_values and unversioned in stamps else None


class LogEntry(NamedTuple):
    """The label of `num_updates` updates from `base` to `result`; without any, of a snapshot."""

    number: int  # larger is newer
    fragment: int
    base: Stamp
    result: Stamp
    num_updates: int
    num_bytes: int

    @property
    def name(self) -> str:
        """The label as a file name."""
        numbers = self.number, self.fragment, *self.base, *self.result, *self[4:]
        return "_".join(map(str, numbers))

    @classmethod
    def named(cls, name: str) -> LogEntry:
        """Return the entry with this `name`. Raises `ValueError` for any other text."""
        number, fragment, *stamps, num_updates, num_bytes = map(int, name.split("_"))
        base_version, base_checksum, version, checksum = stamps
        base = Stamp(base_version, base_checksum)
        return cls(number, fragment, base, Stamp(version, checksum), num_updates, num_bytes)


class LogStore(Protocol):
    """The disk of an update log. It writes in the background, and raises no error."""

    def entries(self) -> Sequence[LogEntry]:
        """Return the entries that earlier processes have left."""

    def accepts(self, entry: LogEntry) -> bool:
        """Return whether the disk has the room and the time for an entry now."""

    def write(self, entry: LogEntry, content: Tensor) -> None:
        """Store an entry's bytes, which the caller no longer changes."""

    def read(self, entry: LogEntry) -> Tensor | None:
        """Return an entry's bytes; None if they are missing or damaged."""

    def remove(self, entry: LogEntry) -> None:
        """Remove an entry, after the writes so far."""


class UpdateLog:
    """The index of a process's logged updates and snapshots; for one thread at a time."""

    def __init__(self, store: LogStore) -> None:
        self._store = store
        self._updates = defaultdict[int, list[LogEntry]](list)  # by fragment, the oldest first
        self._snapshots: dict[int, LogEntry] = {}
        self._next_number = 0
        for entry in sorted(store.entries()):
            self._insert(entry)

    def _insert(self, entry: LogEntry) -> None:
        self._next_number = entry.number + 1
        if entry.num_updates:
            self._updates[entry.fragment].append(entry)
            return
        if older := self._snapshots.get(entry.fragment):
            self.discard(older)
        self._snapshots[entry.fragment] = entry

    def discard(self, entry: LogEntry) -> None:
        """Remove an entry."""
        if entry.num_updates:
            self._updates[entry.fragment].remove(entry)
        else:
            del self._snapshots[entry.fragment]
        self._store.remove(entry)

    def append(
        self, fragment: int, base: Stamp, result: Stamp, *, num_updates: int, content: Tensor
    ) -> None:
        """Log the updates that have led from `base` to `result`."""
        entry = LogEntry(self._next_number, fragment, base, result, num_updates, len(content))
        if self._store.accepts(entry):
            self._store.write(entry, content)
            self._insert(entry)

    def compact(
        self, fragment: int, newest: Stamp, num_bytes: int, copy: Callable[[], Tensor]
    ) -> None:
        """Drop the updates beyond a fragment's `num_bytes`, and take a snapshot if one is due.

        Args:
            copy: returns the bytes of the `newest` weights.
        """
        updates = self._updates[fragment]
        while sum(entry.num_bytes for entry in updates) > num_bytes:
            self.discard(updates[0])
        if not self._is_snapshot_due(fragment, newest):
            return
        entry = LogEntry(self._next_number, fragment, newest, newest, 0, num_bytes)
        if self._store.accepts(entry):
            self._store.write(entry, copy())
            self._insert(entry)

    def _is_snapshot_due(self, fragment: int, newest: Stamp) -> bool:
        snapshot = self.snapshot(fragment)
        since = self.path(fragment, [snapshot.result], newest) if snapshot else None
        if snapshot is None or since is None:
            return True
        # A busy disk needs some time before the updates that follow the old one are dropped.
        is_large = sum(entry.num_bytes for entry in since) > snapshot.num_bytes / 2
        return is_large or sum(entry.num_updates for entry in since) >= SNAPSHOT_EVERY

    def updates(self, fragment: int) -> list[LogEntry]:
        """Return a fragment's updates, the oldest first."""
        return list(self._updates[fragment])

    def forget(self, fragment: int) -> None:
        """Remove all entries of a fragment."""
        for entry in filter(None, [*self.updates(fragment), self.snapshot(fragment)]):
            self.discard(entry)

    def snapshot(self, fragment: int) -> LogEntry | None:
        """Return a fragment's snapshot."""
        return self._snapshots.get(fragment)

    def path(self, fragment: int, starts: Collection[Stamp], end: Stamp) -> list[LogEntry] | None:
        """Return the entries that lead from the nearest of `starts` to `end`; None if none do."""
        path = list[LogEntry]()
        for entry in reversed(self._updates[fragment]):
            if end.find_in(starts):
                break
            if entry.result == end:
                path.append(entry)
                end = entry.base
        return path[::-1] if end.find_in(starts) else None

    def reachable(self, fragment: int, held: Stamp) -> list[Stamp]:
        """Return the weights that the log can rebuild, given the `held` ones; the newest last."""
        snapshot = self.snapshot(fragment)
        reached = {held: -1}
        if snapshot:
            reached[snapshot.result] = snapshot.number
        for entry in self._updates[fragment]:
            if entry.base in reached:
                reached[entry.result] = entry.number
        del reached[held]
        return sorted(reached, key=reached.__getitem__)

    def read(self, entry: LogEntry) -> Tensor | None:
        """Return an entry's bytes; None if they are damaged, and then the entry is dropped."""
        content = self._store.read(entry)
        if content is None:
            self.discard(entry)
        return content
