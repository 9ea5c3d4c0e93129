"""The update log's share of a disk's time and room, for 8B parameters on a manual clock."""

import json
import math

import pytest
import torch
from torch import Tensor

from gossamer.decoupled.storage.update_log import (
    _CHAIN_SHARE,
    _DUE_COPIES,
    _SERVING_SHARE,
    LogEntry,
    LogIndex,
    LogMemory,
    Stamp,
    UpdateLog,
)

MODEL_BYTES = 32 * 10**9
DISK_BYTES_PER_S = 250e6
FAST, SLOW = 55e6, 11e6  # the bytes of updates in each second, on links of 1 and 0.2 Gbit/s
LEARNER = 3


def blank(num_bytes: int) -> Tensor:
    return torch.empty(num_bytes, dtype=torch.uint8, device="meta")


class Host:
    """A `LogStore` that counts bytes, with a log whose fragments get dense updates in turn."""

    def __init__(self, rate: float, num_fragments: int = 24, limit_bytes: float = math.inf) -> None:
        self.limit_bytes = limit_bytes
        self.time_s = 0.0
        self.written_bytes = 0
        self.peak_bytes = 0
        self.stored = set[LogEntry]()
        self.memory = LogMemory()
        self.log = UpdateLog(self, self.memory)
        self.newest = Stamp(0, 1)
        self.fragments = range(num_fragments)
        self.size = MODEL_BYTES // 24
        self.interval_s = MODEL_BYTES / 20 / rate

    def now_s(self) -> float:
        return self.time_s

    def byte_s(self) -> float:
        return 1 / DISK_BYTES_PER_S

    def entries(self) -> list[LogEntry]:
        return list(self.stored)

    def accepts(self, entry: LogEntry) -> bool:
        return True

    def write(self, entry: LogEntry, content: Tensor) -> None:
        self.stored.add(entry)
        self.written_bytes += entry.num_bytes
        self.peak_bytes = max(self.peak_bytes, sum(own.num_bytes for own in self.stored))

    def read(self, entry: LogEntry) -> Tensor:
        return blank(entry.num_bytes)

    def remove(self, entry: LogEntry) -> None:
        self.stored.remove(entry)

    def merge(self, count: int, *, with_learner: bool = False) -> Host:
        for _ in range(count):
            base = self.newest
            self.newest = Stamp(base.version + 1, 1)
            for p in self.fragments:
                self.time_s += self.interval_s / len(self.fragments)
                if with_learner:
                    self.log.note_held(p, {LEARNER: self.newest.version})
                self.log.append(p, base, self.newest, num_updates=1, content=blank(self.size // 20))
                self.log.compact(p, self.newest, self.size, lambda: blank(self.size))
        return self

    @property
    def disk_share(self) -> float:
        return self.written_bytes / DISK_BYTES_PER_S / self.time_s

    def rebuilt_share(self) -> float:
        """Return the share of the fragments that a crash now would leave nearly up to date."""
        index = LogIndex.of(self)
        reached = (index.reachable(p, Stamp(0, 1)) for p in self.fragments)
        recent = [own for own in reached if own and own[-1].version >= self.newest.version - 2]
        return len(recent) / len(self.fragments)


def written_bytes_per_s(
    update_bytes_per_s: float, disk_bytes_per_s: float, owned_share: float = 1 / 4
) -> float:
    """Return what the logs of a host write at most, whose syncer merges a share of the model."""
    chains = update_bytes_per_s * (1 + 1 / _DUE_COPIES)
    served = update_bytes_per_s * owned_share
    written = min(chains, _CHAIN_SHARE * disk_bytes_per_s)
    return written + min(served, _SERVING_SHARE * disk_bytes_per_s)


def syncer_beside_a_worker() -> Host:
    host = Host(FAST, num_fragments=6)
    host.log.neighbour = lambda: host
    return host.merge(60, with_learner=True)


def test_a_host_on_a_fast_link_writes_for_less_than_a_tenth_of_the_time() -> None:
    worker = Host(FAST).merge(60)
    syncer = syncer_beside_a_worker()
    assert worker.disk_share + syncer.disk_share < 0.1
    planned = written_bytes_per_s(FAST, DISK_BYTES_PER_S) / DISK_BYTES_PER_S
    assert worker.disk_share + syncer.disk_share == pytest.approx(planned, rel=0.2)
    assert sum(entry.num_bytes for entry in worker.memory.unwritten) <= MODEL_BYTES / 8


@pytest.mark.parametrize(("rate", "least"), [(FAST, 0.1), (SLOW, 0.9), (SLOW / 2, 1.0)])
def test_the_share_buys_whole_chains(rate: float, least: float) -> None:
    host = Host(rate)
    shares = [host.merge(10).rebuilt_share() for _ in range(16)]
    assert sum(shares) / len(shares) >= least
    assert host.disk_share < 0.075


def test_a_syncer_keeps_all_that_an_absent_learner_lacks_even_at_its_own_stop() -> None:
    syncer = syncer_beside_a_worker()
    left_with = Stamp(syncer.newest.version - 1, 1)
    syncer.merge(18).log.flush()
    index = LogIndex.of(syncer)
    assert all(index.path(p, [left_with], syncer.newest) for p in syncer.fragments)


def test_a_learner_that_never_returns_costs_only_one_length_of_the_log() -> None:
    syncer = syncer_beside_a_worker()
    syncer.merge(200)
    assert syncer.disk_share < 0.021


@pytest.mark.extended
@pytest.mark.parametrize("copies", [0, 0.5, 1.5, 2])
def test_the_log_keeps_to_a_limit_of_bytes(copies: float) -> None:
    host = Host(SLOW / 4, limit_bytes=copies * MODEL_BYTES).merge(50)
    assert host.peak_bytes <= host.limit_bytes
    assert host.rebuilt_share() >= copies / 2
    host.limit_bytes /= 2
    assert sum(entry.num_bytes for entry in host.merge(1).stored) <= host.limit_bytes


def test_a_saved_memory_is_the_same() -> None:
    memory = syncer_beside_a_worker().memory
    plain, tensors = memory.saved()
    assert LogMemory.from_saved(json.loads(json.dumps(plain)), tensors) == memory
