"""A worker's helper classes need its identity and connections, but must not depend on the worker.

They get this read-only record instead.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.job import Work
from gossamer.cluster.process.saving import InThread
from gossamer.cluster.process.trainer import ProcessProgress
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.errors import OutOfSync
from gossamer.membership.protocol import View


@dataclass(frozen=True)
class Member:
    """A worker's identity and connections in a run, valid until the worker next rejoins.

    Args:
        view: returns the coordinator's latest snapshot of the membership.
        eviction: returns the error with which the worker was evicted, if it was.
    """

    job: Work
    run_id: str
    worker: int
    incarnation: int
    report_every_s: float
    client: Client
    transport: GrpcTransport
    progress: ProcessProgress
    in_thread: InThread
    view: Callable[[], View]
    eviction: Callable[[], OutOfSync | None]

    @property
    def last_round(self) -> int:
        """Return the run's total number of rounds: as planned, or as agreed for an early stop."""
        end = self.view().early_end
        return self.job.training.rounds if end is None or end.round is None else end.round
