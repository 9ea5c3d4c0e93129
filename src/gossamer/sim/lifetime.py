"""Records of a simulated worker: its work over all its processes, and its absence."""

from __future__ import annotations

from dataclasses import dataclass

from gossamer.runtime.progress import Progress


@dataclass
class Absence:
    """A worker's absence: its reason, and when it ends (nanoseconds; None: never)."""

    return_ns: int | None
    reason: str


@dataclass
class Lifetime(Progress):
    """A worker's work over all its processes; times in nanoseconds of virtual time."""

    alive_since_ns: int | None = None
    alive_ns: int = 0  # of earlier processes
    finished_ns: int | None = None

    def ends(self, now_ns: int) -> None:
        """Note that its process ends now."""
        if self.alive_since_ns is not None:
            self.alive_ns += now_ns - self.alive_since_ns
            self.alive_since_ns = None
