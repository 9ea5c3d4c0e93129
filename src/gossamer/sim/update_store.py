"""The part of a simulated disk that holds a process's update log."""

import math
from dataclasses import dataclass, field

from torch import Tensor

from gossamer.decoupled.storage.update_log import LogEntry, LogMemory
from gossamer.sim.disk_clock import LOG_BYTES, DiskClock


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
