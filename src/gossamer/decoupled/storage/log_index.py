"""The entries of an update log, and the search for those that lead to given weights.

Each entry names the weights that it starts from and those that it leads to, and is used only on the
way to weights that a peer has now. Entries from before a rollback, or of another run, are therefore
never reached.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence
from typing import NamedTuple, Protocol

from torch import Tensor

UNKNOWN_VERSION = -1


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


class LogFiles(Protocol):
    """The stored entries of an update log, for reading. No method raises an error."""

    def entries(self) -> Sequence[LogEntry]:
        """Return the entries that are stored now."""

    def read(self, entry: LogEntry) -> Tensor | None:
        """Return an entry's bytes; None if they are missing or damaged."""


class LogIndex:
    """The updates and snapshots of a log, by fragment. It never changes the files."""

    def __init__(self, files: LogFiles) -> None:
        self._files = files
        self._updates = defaultdict[int, list[LogEntry]](list)  # by fragment, the oldest first
        self._snapshots: dict[int, LogEntry] = {}

    @classmethod
    def of(cls, files: LogFiles) -> LogIndex:
        """Return the index of another process's log."""
        index = LogIndex(files)
        for entry in sorted(files.entries()):
            index._insert(entry)
        return index

    def _insert(self, entry: LogEntry) -> None:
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

    def updates(self, fragment: int) -> list[LogEntry]:
        """Return a fragment's updates, the oldest first."""
        return list(self._updates[fragment])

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
        content = self._files.read(entry)
        if content is None:
            self.discard(entry)
        return content
