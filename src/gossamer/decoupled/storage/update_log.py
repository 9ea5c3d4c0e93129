"""The update log: a process's recent updates of the global weights, on a share of its disk's time.

An update is far smaller than the weights, and decodes to the same bits everywhere. So a process
that has missed some replays them (`decoupled.updates.recovery`). The log is a cache: any entry may
be missing, which costs only time. It has two uses:

- A fragment's *chain*, a snapshot with all updates since, rebuilds its weights after a crash. A
  machine needs only one, so a syncer leaves the chains to its *neighbour*, the worker beside it.
- A syncer's updates bring a learner that was away up to date.

On a fast link, updates come faster than a disk could take them. So a log earns *credit* as time
passes, and each write spends some. An update waits in memory for credit. If it has to leave memory
unwritten, the older entries are useless: they go too, and the fragment is *paused* until credit is
to spare. So the log keeps whole chains of some fragments, rather than pieces of all. Only an update
that a learner still lacks is written on debt.

The rule has no clock or disk of its own; both are its `LogStore`'s.

Each entry names the weights that it starts from and those that it leads to, and is used only on the
way to weights that a peer has now. Entries from before a rollback, or of another run, are therefore
never reached.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from torch import Tensor

UNKNOWN_VERSION = -1
# Sizes, in copies of the weights that the process holds.
KEPT_COPIES = 2  # the room that a log with chains can use well
SERVED_COPIES = 1  # that of a log without; more updates would be larger than a snapshot
MEMORY_SHARE = 1 / 8  # for unwritten updates
_CHAIN_ROOM = 1.5  # a chain's mean size
_DEBT_COPIES = 2  # an absence until a snapshot is cheaper, and the fetching of that

SNAPSHOT_EVERY = 48
"""The updates of a fragment after which a snapshot is due, to bound the CPU time of a restart."""

_UPDATES_IN_MEMORY = 2  # of each fragment, however large: a learner's answer confirms the older
_URGENT_SHARE = 7 / 8  # of a chain's greatest length
_BURST_S = 60.0  # of credit at the start, so that a small model's log never waits

# Shares of the disk's time, for a log with chains and for one without.
_CHAIN_SHARE = 0.07
_SERVING_SHARE = 0.02
# In sizes of a snapshot: the updates after which the next is due, or the chain is given up.
_DUE_COPIES = 1.0
_CHAIN_COPIES = 2.0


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


class LogStore(LogFiles, Protocol):
    """The disk of an update log. It writes in the background, and raises no error.

    Attributes:
        limit_bytes: the most that the log may keep there.
    """

    limit_bytes: float

    def now_s(self) -> float:
        """Return the time."""

    def byte_s(self) -> float:
        """Return the seconds that the disk takes to write a byte."""

    def accepts(self, entry: LogEntry) -> bool:
        """Return whether the disk can take an entry now."""

    def write(self, entry: LogEntry, content: Tensor) -> None:
        """Store an entry's bytes, which the caller no longer changes."""

    def remove(self, entry: LogEntry) -> None:
        """Remove an entry, after the writes so far."""


@dataclass
class LogMemory:
    """The part of a log that ends with its process.

    Args:
        credit_s: the time that has passed, less the time in which the writes so far are earned.
        credited_s: when the credit last grew.
        sizes: the bytes of each fragment's snapshot.
        held: by fragment and learner, a version that the learner has or is about to get.
        unwritten: the updates that are not on the disk.
    """

    credit_s: float = _BURST_S
    credited_s: float | None = None
    sizes: dict[int, int] = field(default_factory=dict)
    paused: set[int] = field(default_factory=set)
    held: dict[int, dict[int, int]] = field(default_factory=dict)
    unwritten: dict[LogEntry, Tensor] = field(default_factory=dict)

    def saved(self) -> tuple[dict[str, Any], dict[str, Tensor]]:
        """Return the plain values and the tensors, for the checkpoint of a simulation."""
        plain = {
            "credit_s": self.credit_s,
            "credited_s": self.credited_s,
            "sizes": list(self.sizes.items()),
            "paused": sorted(self.paused),
            "held": [(p, list(versions.items())) for p, versions in self.held.items()],
        }
        return plain, {entry.name: content for entry, content in self.unwritten.items()}

    @classmethod
    def from_saved(cls, plain: Mapping[str, Any], tensors: Mapping[str, Tensor]) -> LogMemory:
        """Return the memory that `saved` has described."""
        return cls(
            plain["credit_s"],
            plain["credited_s"],
            dict(plain["sizes"]),
            set(plain["paused"]),
            {p: dict(versions) for p, versions in plain["held"]},
            {LogEntry.named(name): content for name, content in tensors.items()},
        )


def _num_bytes(entries: Iterable[LogEntry]) -> int:
    return sum(entry.num_bytes for entry in entries)


class UpdateLog(LogIndex):
    """A process's logged updates and snapshots; for one thread at a time.

    Args:
        memory: that of this process's earlier log, if it had one.

    Attributes:
        neighbour: in a syncer, returns the log of a worker on its machine, if there is one.
    """

    def __init__(self, store: LogStore, memory: LogMemory | None = None) -> None:
        super().__init__(store)
        self.neighbour: Callable[[], LogFiles | None] = lambda: None
        self._store = store
        self._memory = memory or LogMemory()
        self._has_chains = True
        self._next_number = 0
        if self._memory.credited_s is None:
            self._memory.credited_s = store.now_s()
        for entry in sorted([*store.entries(), *self._memory.unwritten]):
            self._insert(entry)

    def _insert(self, entry: LogEntry) -> None:
        self._next_number = entry.number + 1
        super()._insert(entry)

    def discard(self, entry: LogEntry) -> None:
        super().discard(entry)
        if self._memory.unwritten.pop(entry, None) is None:
            self._store.remove(entry)

    def read(self, entry: LogEntry) -> Tensor | None:
        content = self._memory.unwritten.get(entry)
        return super().read(entry) if content is None else content

    def _entries(self, fragment: int) -> list[LogEntry]:
        return list(filter(None, [*self._updates[fragment], self.snapshot(fragment)]))

    def forget(self, fragment: int) -> None:
        """Remove all entries of a fragment."""
        for entry in self._entries(fragment):
            self.discard(entry)
        self._memory.sizes.pop(fragment, None)
        self._memory.held.pop(fragment, None)
        self._memory.paused.discard(fragment)

    def sources(self) -> list[LogIndex]:
        """Return the logs from which this process can rebuild weights; its own is the first."""
        files = self.neighbour()
        return [self] if files is None else [self, LogIndex.of(files)]

    def note_held(self, fragment: int, versions: Mapping[int, int]) -> None:
        """Note versions that learners have, or are about to get; they may ask for all later."""
        held = self._memory.held.get(fragment, {})
        newer = {learner: max(own, held.get(learner, 0)) for learner, own in versions.items()}
        self._memory.held[fragment] = held | newer

    def append(
        self, fragment: int, base: Stamp, result: Stamp, *, num_updates: int, content: Tensor
    ) -> None:
        """Log the updates that have led from `base` to `result`; `compact` must follow."""
        entry = LogEntry(self._next_number, fragment, base, result, num_updates, len(content))
        self._memory.unwritten[entry] = content
        self._insert(entry)

    def compact(
        self, fragment: int, newest: Stamp, num_bytes: int, copy: Callable[[], Tensor]
    ) -> None:
        """Write what the credit allows of a fragment, and drop what is beyond the log's limits.

        Args:
            num_bytes: the size of the fragment's snapshot.
            copy: returns the bytes of its `newest` weights.
        """
        memory = self._memory
        memory.sizes[fragment] = num_bytes
        self._has_chains = self.neighbour() is None
        self._earn()
        if all(entry.result != newest for entry in self._entries(fragment)):
            memory.paused.add(fragment)  # these weights have come whole
        self._write_updates(fragment)
        if self._has_chains:
            self._renew_chain(fragment, newest, copy)
        else:
            self._leave_chain(fragment)
        self._limit_length(fragment)
        self._limit_memory(fragment)
        self._limit_disk()

    def flush(self) -> None:
        """Write the updates in memory that a restart may need, as the process ends in order."""
        for entry in list(self._memory.unwritten):
            if self._is_lacked(entry) or self._is_in_chain(entry):
                self._write_update(entry, least_credit_s=-math.inf)

    # --------------------------------------------------------------------------------------- credit

    def _cost_s(self, num_bytes: float) -> float:
        """Return the time in which the log earns the writing of so many bytes."""
        share = _CHAIN_SHARE if self._has_chains else _SERVING_SHARE
        return num_bytes * self._store.byte_s() / share

    def _full_credit_s(self) -> float:
        """Return the most credit that is saved up: a new chain leaves another its snapshot."""
        return _BURST_S + 2 * self._cost_s(max(self._memory.sizes.values()))

    def _has_spare_credit(self) -> bool:
        return self._memory.credit_s >= self._full_credit_s() - _BURST_S / 2

    def _earn(self) -> None:
        memory = self._memory
        assert memory.credited_s is not None
        now_s = self._store.now_s()
        earned_s = max(0.0, now_s - memory.credited_s)
        memory.credit_s = min(memory.credit_s + earned_s, self._full_credit_s())
        memory.credited_s = now_s

    # -------------------------------------------------------------------------------------- writing

    def _write(self, entry: LogEntry, content: Tensor) -> None:
        self._memory.credit_s -= self._cost_s(entry.num_bytes)
        self._store.write(entry, content)

    def _unwritten(self, fragment: int) -> list[LogEntry]:
        return [entry for entry in self._updates[fragment] if entry in self._memory.unwritten]

    def _write_update(self, entry: LogEntry, least_credit_s: float) -> bool:
        """Move an update from memory to the disk if there are credit and room; return whether."""
        if self._memory.credit_s < least_credit_s or not self._store.accepts(entry):
            return False
        if not self._make_room(entry.num_bytes, self._spare_updates()):
            return False
        self._write(entry, self._memory.unwritten.pop(entry))
        return True

    def _write_updates(self, fragment: int) -> None:
        if fragment in self._memory.paused:
            return
        for entry in self._unwritten(fragment):
            if not self._write_update(entry, least_credit_s=0.0):
                return

    def _leave_chain(self, fragment: int) -> None:
        if snapshot := self.snapshot(fragment):
            self.discard(snapshot)
        if self._has_spare_credit():
            self._memory.paused.discard(fragment)

    def _renew_chain(self, fragment: int, newest: Stamp, copy: Callable[[], Tensor]) -> None:
        """Take a snapshot, if one is due and the log can afford it."""
        memory = self._memory
        entry = LogEntry(self._next_number, fragment, newest, newest, 0, memory.sizes[fragment])
        is_wanted = self._is_snapshot_due(fragment, newest) and self._has_room_for_chain(fragment)
        if not (is_wanted and self._store.accepts(entry)):
            return
        # If need be the old chain goes first, and a crash during the write finds none.
        replaced = [own for own in self._entries(fragment) if own not in memory.unwritten]
        replaced = [own for own in replaced if not self._is_lacked(own)]
        if self._make_room(entry.num_bytes, dict.fromkeys([*self._spare_updates(), *replaced])):
            self._write(entry, copy())
            self._insert(entry)
            memory.paused.discard(fragment)

    def _is_snapshot_due(self, fragment: int, newest: Stamp) -> bool:
        """Return whether to take a snapshot; scarce credit is for the chains that would end."""
        memory = self._memory
        if fragment in memory.paused:
            return self._has_spare_credit()
        size = memory.sizes[fragment]
        is_affordable = memory.credit_s >= self._cost_s(size) + _BURST_S / 4
        snapshot = self.snapshot(fragment)
        since = self.path(fragment, [snapshot.result], newest) if snapshot else None
        if since is None or _num_bytes(since) > _URGENT_SHARE * _CHAIN_COPIES * size:
            return is_affordable
        is_large = _num_bytes(since) > _DUE_COPIES * size
        is_long = sum(entry.num_updates for entry in since) >= SNAPSHOT_EVERY
        return (is_large or is_long) and self._has_spare_credit()

    # --------------------------------------------------------------------------------------- limits

    def _is_in_chain(self, update: LogEntry) -> bool:
        """Return whether a restart would replay an update, on a snapshot or on older weights."""
        if not self._has_chains or update.fragment in self._memory.paused:
            return False
        snapshot = self.snapshot(update.fragment)
        return snapshot is None or snapshot.number < update.number

    def _is_lacked(self, entry: LogEntry) -> bool:
        """Return whether a learner that the log reaches back to may ask for an entry."""
        if not entry.num_updates:
            return False
        oldest = self._updates[entry.fragment][0]
        versions = self._memory.held.get(entry.fragment, {}).values()
        return any(oldest.base.version <= own <= entry.result.version for own in versions)

    def _give_up(self, update: LogEntry) -> None:
        """Drop an update that was wanted, and the older entries, which lead nowhere without it."""
        snapshot = self.snapshot(update.fragment)
        if snapshot is None or snapshot.number < update.number:
            self._memory.paused.add(update.fragment)
        for entry in self._entries(update.fragment):
            if entry.number <= update.number:
                self.discard(entry)

    def _limit_length(self, fragment: int) -> None:
        size = self._memory.sizes[fragment]
        updates = self._updates[fragment]
        while _num_bytes(updates) > SERVED_COPIES * size:
            if not self._is_in_chain(updates[0]):
                self.discard(updates[0])
            elif _num_bytes(updates) > _CHAIN_COPIES * size:
                self._give_up(updates[0])
            else:
                return

    def _limit_memory(self, fragment: int) -> None:
        """Take a fragment's older updates out of memory; write those that a learner lacks."""
        memory = self._memory
        all_bytes = sum(memory.sizes.values())
        debt_max_s = self._cost_s(_DEBT_COPIES * all_bytes)
        # A full disk must not make a learner miss the updates during its fetch of a snapshot.
        lacked_bytes_max = MEMORY_SHARE * all_bytes + max(memory.sizes.values())
        while unwritten := self._unwritten(fragment):
            are_few = sum(entry.num_updates for entry in unwritten) <= _UPDATES_IN_MEMORY
            if are_few or _num_bytes(unwritten) <= MEMORY_SHARE * memory.sizes[fragment]:
                return
            oldest = unwritten[0]
            if self._is_lacked(oldest):
                if self._write_update(oldest, least_credit_s=-debt_max_s):
                    continue
                if _num_bytes(memory.unwritten) <= lacked_bytes_max:
                    return
            self._give_up(oldest)

    def _stored(self) -> list[LogEntry]:
        updates = (entry for entries in self._updates.values() for entry in entries)
        written = (entry for entry in updates if entry not in self._memory.unwritten)
        return [*written, *self._snapshots.values()]

    def _spare_updates(self) -> Iterable[LogEntry]:
        """Yield the stored updates that no chain and no known learner needs, the oldest first."""
        updates = sorted(entry for entry in self._stored() if entry.num_updates)
        yield from [own for own in updates if not (self._is_in_chain(own) or self._is_lacked(own))]

    def _has_room_for_chain(self, fragment: int) -> bool:
        """Return whether the limit of bytes fits a fragment's chain, beside those that exist."""
        others = (own for own in self._snapshots.values() if own.fragment != fragment)
        snapshot_bytes = _num_bytes(others) + self._memory.sizes[fragment]
        return _CHAIN_ROOM * snapshot_bytes <= self._store.limit_bytes

    def _make_room(self, num_bytes: int, spare: Iterable[LogEntry]) -> bool:
        """Drop `spare` entries until so many more bytes are within the limit; return whether."""
        if math.isinf(self._store.limit_bytes):
            return True
        excess = _num_bytes(self._stored()) + num_bytes - self._store.limit_bytes
        dropped = []
        for entry in spare if excess > 0 else ():
            dropped.append(entry)
            excess -= entry.num_bytes
            if excess <= 0:
                break
        if excess > 0:
            return False
        for entry in dropped:
            self.discard(entry)
        return True

    def _limit_disk(self) -> None:
        """Keep to a limit that was lowered, or that an earlier process did not have."""
        while not self._make_room(0, self._spare_updates()):
            fragment = max(entry.fragment for entry in self._stored())
            for entry in self._entries(fragment):
                self.discard(entry)
            self._memory.paused.add(fragment)
