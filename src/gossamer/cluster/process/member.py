"""A worker's membership in a run, as its parts see it."""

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
    """A worker's identity and connections, from one join to the next.

    Args:
        view: returns the coordinator's newest view.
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
        """Return the rounds that the run ends with."""
        end = self.view().early_end
        return self.job.training.rounds if end is None or end.round is None else end.round
