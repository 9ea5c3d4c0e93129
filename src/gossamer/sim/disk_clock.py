"""The virtual time and the bytes of a simulated process's reads and writes.

A site's processes share one disk, which serves one request at a time. Requests that a process waits
for go first, and delay those in the background: checkpoints, and the moments of a joiner.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from gossamer.runtime.progress import Progress
from gossamer.sim.clock import VirtualLoop, sleep_until_ns, to_ns

# The names of a run's records; the bytes are those of the model that it is timed as.
CHECKPOINT_BYTES = "checkpoint_bytes"
LOG_BYTES = "update_log_bytes"
MODEL_BYTES = "final_model_bytes"
READ_BYTES = "read_bytes"
DISK_WAIT_S = "disk_wait_s"

_ALIVE_EVERY_NS = 10**9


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
