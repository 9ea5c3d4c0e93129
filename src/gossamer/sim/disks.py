"""Simulated disks, on which the checkpoints of workers and syncers survive a crash.

Where all workers are lost, the run continues from them, as in the cluster runtime. A checkpoint is
written in the background, and counts once the disk's clock has passed its end. A disk also holds
its process's update log.

`DiskClock` counts the virtual time and the bytes of reads and writes. A site's processes share one
disk, which serves one request at a time. Requests that a process waits for go first, and delay
those in the background: checkpoints, and the moments of a joiner.
"""

import copy
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from torch import Tensor

from gossamer.comm.context import MethodState
from gossamer.comm.state import (
    below,
    moments_of,
    progress_of,
    put_back,
    state_scalars,
    state_tensors,
    tensors_by_name,
    with_tensors,
)
from gossamer.decoupled.storage.update_log import LogEntry, LogMemory
from gossamer.runtime.membership.checkpoint_plan import SMALL_MODEL_BYTES, rounds_between
from gossamer.runtime.membership.lineage import series_of
from gossamer.runtime.membership.protocol import Saving, Series
from gossamer.runtime.membership.records import Offer
from gossamer.runtime.membership.settings import CHECKPOINTS_KEPT
from gossamer.runtime.progress import Progress
from gossamer.sim.clock import VirtualLoop, sleep_until_ns, to_ns
from gossamer.training.devices import host_copy
from gossamer.training.replica import Replica

# The names of a run's records; the bytes are those of the model that it is timed as.
CHECKPOINT_BYTES = "checkpoint_bytes"
LOG_BYTES = "update_log_bytes"
MODEL_BYTES = "final_model_bytes"
READ_BYTES = "read_bytes"
DISK_WAIT_S = "disk_wait_s"

_ALIVE_EVERY_NS = 10**9
_LOG = "updates"
_UNWRITTEN = "unwritten"
_WRITING = "writing"
_NUM_MOMENTS = 2  # AdamW's, for a run without numerics
_USUAL_COPIES = 4  # of the weights in a checkpoint: two of them, and the moments


@dataclass(eq=False)
class DiskClock:
    """One process's requests to its site's disk.

    Args:
        rate: bytes per second.
        size_scale: the size of the model that the run is timed as, over the trained one's.
        progress: returns the process's, which records the bytes.
        beside: the clocks of the site's other processes.
    """

    loop: VirtualLoop
    rate: float
    size_scale: float
    progress: Callable[[], Progress]
    beside: list[DiskClock] = field(default_factory=list)
    began_ns: int = 0  # its newest request in the background
    until_ns: int = 0  # when that is done
    _waits_until_ns: int = 0

    @property
    def is_busy(self) -> bool:
        """True while the process's request in the background is under way."""
        return self.until_ns > self.loop.time_ns()

    @property
    def byte_s(self) -> float:
        """The seconds for a byte of the trained model."""
        return self.size_scale / self.rate

    def _charge(self, record: str, num_bytes: float) -> int:
        """Record the bytes, and return the nanoseconds that they take."""
        self.progress().record(record, num_bytes * self.size_scale)
        return to_ns(num_bytes * self.byte_s)

    def _busy_clocks(self) -> list[DiskClock]:
        # In a resumed run, another process may have been saved at a later instant.
        now_ns = self.loop.time_ns()
        return [c for c in (self, *self.beside) if c.began_ns <= now_ns < c.until_ns]

    def _free_ns(self) -> int:
        """Return when the requests that the site's processes wait for are done."""
        ends_ns = [clock._waits_until_ns for clock in (self, *self.beside)]
        return max(self.loop.time_ns(), *ends_ns)

    def start(self, record: str, num_bytes: float) -> None:
        """Begin a request in the background, after the site's earlier ones."""
        start_ns = max([self._free_ns(), *(clock.until_ns for clock in self._busy_clocks())])
        self.began_ns = self.loop.time_ns()
        self.until_ns = start_ns + self._charge(record, num_bytes)

    def interpose(self, record: str, num_bytes: int) -> None:
        """Read or write the update log, which delays this process's request in the background."""
        duration_ns = self._charge(record, num_bytes)
        if self.is_busy:
            self.until_ns += duration_ns

    def abandon(self) -> None:
        """End the process's requests unfinished."""
        self.until_ns = self._waits_until_ns = 0

    def request(self, record: str, num_bytes: float) -> int:
        """Begin a request that the process will `wait` for, and return when it is done."""
        duration_ns = self._charge(record, num_bytes)
        for clock in self._busy_clocks():
            clock.until_ns += duration_ns
        self._waits_until_ns = self._free_ns() + duration_ns
        return self._waits_until_ns

    async def wait(self) -> None:
        """Wait for the process's requests, but for that in the background."""
        await self._wait_until(self._waits_until_ns)

    async def finish(self) -> None:
        """Wait for the request in the background."""
        while self.is_busy:
            await self._wait_until(self.until_ns)

    async def _wait_until(self, end_ns: int) -> None:
        while (left_ns := end_ns - self.loop.time_ns()) > 0:
            pause_ns = min(left_ns, _ALIVE_EVERY_NS)
            await sleep_until_ns(self.loop.time_ns() + pause_ns)
            self.progress().record(DISK_WAIT_S, pause_ns / 1e9)
            self.progress().count()  # as a real process reports, so that it is not evicted


@dataclass
class SimUpdateStore:
    """A `LogStore` in memory, whose writes keep the disk busy; a busy one takes no snapshot.

    Args:
        memory: that of the log of the disk's present process.
    """

    clock: DiskClock
    busy_until_s: float = 0.0
    contents: dict[str, Tensor] = field(default_factory=dict)  # by the entries' names
    limit_bytes: float = math.inf
    memory: LogMemory = field(default_factory=LogMemory)

    def now_s(self) -> float:
        return self.clock.loop.time()

    def byte_s(self) -> float:
        return self.clock.byte_s

    def end_process(self) -> None:
        """Lose what the log has only in memory."""
        self.memory = LogMemory()

    def entries(self) -> list[LogEntry]:
        return list(map(LogEntry.named, self.contents))

    def accepts(self, entry: LogEntry) -> bool:
        backlog_s = self.busy_until_s - self.now_s()
        return bool(entry.num_updates) or backlog_s < self._write_s(entry) / 2

    def _write_s(self, entry: LogEntry) -> float:
        return entry.num_bytes * self.byte_s()

    def write(self, entry: LogEntry, content: Tensor) -> None:
        self.busy_until_s = max(self.busy_until_s, self.now_s()) + self._write_s(entry)
        self.clock.interpose(LOG_BYTES, entry.num_bytes)
        self.contents[entry.name] = content

    def read(self, entry: LogEntry) -> Tensor | None:
        return self.contents.get(entry.name)

    def remove(self, entry: LogEntry) -> None:
        self.contents.pop(entry.name, None)


class SaveRounds(NamedTuple):
    """The rounds after which processes save: `first`, and from there on each `every`; 0: none."""

    every: int
    first: int

    @classmethod
    def by_cost(cls, model_bytes: float, *, rate: float, round_s: float) -> SaveRounds:
        """Return the rounds that a real run chooses for a large model; none for a small one."""
        if model_bytes < SMALL_MODEL_BYTES:
            return cls(0, 0)
        save_s = _USUAL_COPIES * model_bytes / rate
        every = rounds_between(None, save_s=save_s, round_s=round_s, is_large=True)
        return cls(max(2, every), first=1)  # with 1, a syncer would save each merge

    def newest(self, completed: int) -> int:
        """Return the newest of these rounds up to `completed`; 0 if there is none."""
        if not self.every or completed < self.first:
            return 0
        return completed - (completed - self.first) % self.every


def _moments_bytes(replica: Replica) -> int:
    """Return the size of a worker's optimizer state."""
    if replica.optimizer is None:
        return _NUM_MOMENTS * replica.parameters.nbytes
    return sum(tensor.nbytes for tensor in moments_of(replica).values())


def state_bytes(state: MethodState) -> int:
    """Return the size of a method's state, which is all of a syncer's checkpoint."""
    return sum(tensor.nbytes for tensor in state_tensors(state).values())


def checkpoint_bytes(replica: Replica, state: MethodState) -> int:
    """Return the size of a worker's checkpoint."""
    return replica.parameters.nbytes + state_bytes(state) + _moments_bytes(replica)


@dataclass(frozen=True)
class MemoryCheckpoint:
    """A checkpoint in memory of one worker at a round boundary; the tensors are copies."""

    generation: int
    tensors: dict[str, Tensor]
    progress: dict[str, Any]
    scalars: dict[str, Any]
    left_out: Sequence[int] = ()  # see `Offer`
    num_bytes: float = 0.0  # that a real process would write

    @classmethod
    def of(cls, replica: Replica, state: MethodState, generation: int) -> MemoryCheckpoint:
        """Copy a worker's state."""
        tensors = tensors_by_name(replica, state_tensors(state)) | moments_of(replica)
        return cls(
            generation,
            {name: host_copy(tensor) for name, tensor in tensors.items()},
            progress_of(replica),
            state_scalars(state),
        )

    def restore(self, replica: Replica, kind: type[MethodState]) -> MethodState:
        """Restore the replica, and return the method's state, of its `kind`."""
        put_back(replica, self.tensors, self.progress)
        own = {name: tensor.clone() for name, tensor in below("state.", self.tensors).items()}
        return with_tensors(kind, own, self.scalars)


class Disk:
    """The newest checkpoints of one worker or syncer, by completed rounds.

    Its methods begin their reads on the `clock`, for which the caller then waits.

    Attributes:
        updates: the files of its update log.
    """

    def __init__(self, rounds: SaveRounds, clock: DiskClock) -> None:
        self.clock = clock
        self.updates = SimUpdateStore(clock)
        self.saving = Saving(every=rounds.every)
        self._rounds = rounds
        self._saved: dict[int, MemoryCheckpoint] = {}
        self._writing: int | None = None  # the round of one of these that may be unfinished

    def _complete(self) -> dict[int, MemoryCheckpoint]:
        """Return the finished checkpoints, after removing those that newer ones have replaced."""
        if not self.clock.is_busy:
            self._writing = None
        finished = sorted(number for number in self._saved if number != self._writing)
        for old in finished[:-CHECKPOINTS_KEPT]:
            del self._saved[old]
        return {number: self._saved[number] for number in finished[-CHECKPOINTS_KEPT:]}

    def _newest(self) -> MemoryCheckpoint | None:
        complete = self._complete()
        return complete[max(complete)] if complete else None

    def write(self, number: int, checkpoint: MemoryCheckpoint, num_bytes: float) -> None:
        """Begin to write a round's checkpoint in the background."""
        self._complete()
        self._saved[number] = replace(checkpoint, num_bytes=num_bytes)
        self._writing = number
        self.clock.start(CHECKPOINT_BYTES, num_bytes)

    def is_due(self, completed: int) -> bool:
        """Return whether a worker saves after so many rounds."""
        return 0 < completed == self._rounds.newest(completed)

    def save(
        self, replica: Replica, state: MethodState, generation: int, left_out: list[int]
    ) -> None:
        """Begin to save the boundary before round `state.rounds_completed`; see `clock.finish`."""
        checkpoint = replace(MemoryCheckpoint.of(replica, state, generation), left_out=left_out)
        self.write(state.rounds_completed, checkpoint, checkpoint_bytes(replica, state))

    def saves_each_merge(self, state: MethodState) -> bool:
        """Return whether a syncer does; that takes no time here."""
        return self._rounds.every <= 1 or not state.recovers_merges

    def save_merge(
        self, replica: Replica, state: MethodState, completed: int, share: float
    ) -> None:
        """Begin to save a syncer's state, if that is due and its last checkpoint is written.

        Args:
            completed: the rounds of its first learner.
            share: the part of the model that it owns, and so writes.
        """
        due = self._rounds.newest(completed)
        if self.saves_each_merge(state) or due in self._saved or self.clock.is_busy:
            return
        newest = max(self._saved, default=None)
        self._saved = {number: own for number, own in self._saved.items() if number == newest}
        self.write(due, MemoryCheckpoint.of(replica, state, 0), share * state_bytes(state))

    def load_merge(self, replica: Replica, last: MethodState) -> MethodState | None:
        """Return a syncer's state after a crash, given its `last` merge's; None if it has none."""
        if self.saves_each_merge(last):
            return last
        newest = self._newest()
        return None if newest is None else copy.deepcopy(newest).restore(replica, type(last))

    def read_merge(self) -> int:
        """Begin to read the checkpoint of `load_merge`, and return when that is done."""
        newest = self._newest()
        return 0 if newest is None else self.clock.request(READ_BYTES, newest.num_bytes)

    def abandon_checkpoint(self) -> None:
        """Give up the checkpoint that is being written, if any."""
        self._saved = self._complete()
        self._writing = None
        self.clock.abandon()

    def end_process(self) -> None:
        """Lose what a crash leaves unwritten."""
        self.abandon_checkpoint()
        self.updates.end_process()

    def content(self) -> tuple[dict[str, Any], dict[str, Tensor]]:
        """Return the checkpoints as JSON by round, and their tensors by round and name."""
        plain = {
            str(completed): {name: value for name, value in vars(own).items() if name != "tensors"}
            for completed, own in self._saved.items()
        }
        tensors = {
            f"{completed}.{name}": tensor
            for completed, own in self._saved.items()
            for name, tensor in own.tensors.items()
        }
        if self._writing is not None:
            times = {"began_ns": self.clock.began_ns, "until_ns": self.clock.until_ns}
            plain[_WRITING] = {"round": self._writing, **times}
        if self.updates.contents or self.updates.memory != LogMemory():
            memory, unwritten = self.updates.memory.saved()
            plain[_LOG] = {"busy_until_s": self.updates.busy_until_s, "memory": memory}
            tensors |= {f"{_UNWRITTEN}.{name}": raw for name, raw in unwritten.items()}
            tensors |= {f"{_LOG}.{name}": raw for name, raw in self.updates.contents.items()}
        return plain, tensors

    def refill(self, plain: dict[str, Any], tensors: dict[str, Tensor]) -> None:
        """Restore the checkpoints that `content` returned."""
        self._saved = {
            int(completed): MemoryCheckpoint(tensors=below(f"{completed}.", tensors), **own)
            for completed, own in plain.items()
            if completed not in (_LOG, _WRITING)
        }
        if writing := plain.get(_WRITING):
            self._writing = writing["round"]
            self.clock.began_ns = writing["began_ns"]
            self.clock.until_ns = writing["until_ns"]
        if _LOG in plain:
            self.updates.busy_until_s = plain[_LOG]["busy_until_s"]
            self.updates.contents = below(f"{_LOG}.", tensors)
            if memory := plain[_LOG].get("memory"):
                self.updates.memory = LogMemory.from_saved(memory, below(f"{_UNWRITTEN}.", tensors))

    def erase(self) -> None:
        """Lose all files."""
        self._saved = {}
        self.updates.contents = {}

    def load_anchor(self, replica: Replica) -> Tensor | None:
        """See `SyncerLink.load_anchor`."""
        newest = self._newest()
        if newest is None:
            return None
        self.clock.request(READ_BYTES, replica.parameters.nbytes)
        replica.parameters.copy_(newest.tensors["state.anchor"])
        return newest.tensors["state.versions"].clone()

    def offer(self, run_id: str) -> Offer:
        """Return the checkpoints that the worker can resume from."""
        return Offer.of({r: {"run_id": run_id, **vars(own)} for r, own in self._complete().items()})

    def kept(self) -> tuple[Series, ...]:
        """Return the checkpoints of all generations."""
        return series_of({completed: vars(own) for completed, own in self._complete().items()})

    def load(self, round_index: int, replica: Replica, kind: type[MethodState]) -> MethodState:
        """Restore the replica, drop later checkpoints, and return the method's state."""
        self.drop_after(round_index)
        self.clock.request(READ_BYTES, self._saved[round_index].num_bytes)
        return self._saved[round_index].restore(replica, kind)

    def drop_after(self, round_index: int) -> None:
        """Drop the checkpoints of later rounds: the run continues from this one."""
        self._saved = {r: s for r, s in self._saved.items() if r <= round_index}

    def read_moments(self, replica: Replica) -> None:
        """Begin to read the newest checkpoint's optimizer state in the background, if any."""
        newest = self._newest()
        if newest is not None:
            saved = sum(tensor.nbytes for tensor in below("moments.", newest.tensors).values())
            self.clock.start(READ_BYTES, saved or _moments_bytes(replica))

    async def moments_read(self) -> None:
        """Wait until `read_moments` is done; a checkpoint that is being written may go on."""
        if self._writing is None:
            await self.clock.finish()

    def load_moments(self, replica: Replica) -> None:
        """Load only the optimizer state of the newest checkpoint; zero where there is none yet."""
        if self._rounds.every and replica.optimizer is not None:
            newest = self._newest()
            replica.optimizer.load_state_tensors(
                below("moments.", newest.tensors if newest else {})
            )
