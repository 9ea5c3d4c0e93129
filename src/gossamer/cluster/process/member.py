"""A worker's helper classes need its identity and connections, but must not depend on the worker.

They get this read-only record instead.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.job import WorkerJob
from gossamer.cluster.process.saving import InThread
from gossamer.cluster.process.trainer import ProcessProgress
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.errors import OutOfSync
from gossamer.membership.protocol import SiteTime, View


@dataclass(frozen=True)
class Member:
    """A worker's identity and connections in a run, valid until the worker next rejoins.

    Args:
        view: returns the coordinator's latest snapshot of the membership.
        eviction: returns the error with which the worker was evicted, if it was.
        unless_evicted: runs work that involves other workers; raises `OutOfSync` at an eviction.
        settle: waits until all that was sent has arrived or has failed.
    """

    job: WorkerJob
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
    unless_evicted: Callable[[Coroutine[Any, Any, object]], Awaitable[None]]
    settle: Callable[[], Awaitable[None]]

    @property
    def last_round(self) -> int:
        """Return the run's total number of rounds: as planned, or as agreed for an early stop."""
        end = self.view().early_end
        return self.job.training.rounds if end is None or end.round is None else end.round

    def goodput(self) -> float | None:
        """Return this site's goodput: the share of its time whose training reached the model.

        The site's earlier processes, and the downtime between them, are included.
        """
        site_time = SiteTime(useful_s=self.progress.useful_s(), time_s=self.progress.elapsed_s())
        return (self.client.answer.earlier + site_time).goodput
