"""A worker's helper classes need its identity and connections, but must not depend on the worker.

They get this read-only record instead.

The functions beside it are questions about the run that several of them ask.
"""

from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.job import StepEngine, WorkerJob
from gossamer.cluster.process.trainer import InThread, ProcessProgress
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.errors import OutOfSync
from gossamer.runtime.membership.protocol import Peer, View
from gossamer.runtime.performance.goodput import SiteTime
from gossamer.training.replica import Replica


@dataclass(frozen=True)
class Member:
    """A worker's identity and connections in a run, valid until the worker next rejoins.

    Args:
        view: returns the coordinator's latest snapshot of the membership.
        engine, replica: return the present ones, which a new start from the seed replaces.
        has_own_data: returns whether nothing of this site's data may be quoted.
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
    engine: Callable[[], StepEngine]
    replica: Callable[[], Replica]
    has_own_data: Callable[[], bool]
    eviction: Callable[[], OutOfSync | None]
    unless_evicted: Callable[[Coroutine[Any, Any, object]], Awaitable[None]]
    settle: Callable[[], Awaitable[None]]

    @property
    def last_round(self) -> int:
        """Return the run's total number of rounds: as planned, or as agreed for an early stop."""
        end = self.view().early_end
        return self.job.training.rounds if end is None or end.round is None else end.round

    @property
    def has_peers(self) -> bool:
        """Return whether the run was planned with other workers, or has some now."""
        members = self.view().log.member_log.of_round(self.progress.rounds_completed).workers
        return max(self.job.training.workers, len(members)) > 1

    @property
    def has_own_replica(self) -> bool:
        """Return whether this worker's weights differ from the other workers' at a round's end."""
        return not self.job.method.workers_agree and self.has_peers

    def goodput(self) -> float | None:
        """Return this site's goodput: the share of its time whose training reached the model.

        The site's earlier processes, and the downtime between them, are included.
        """
        site_time = SiteTime(useful_s=self.progress.useful_s(), time_s=self.progress.elapsed_s())
        return (self.client.answer.earlier + site_time).goodput


def finished_workers(view: View) -> list[Peer]:
    """Return the workers that have finished with the final model, without those that came late."""
    late = {entry.worker for entry in view.entries if entry.start == "over"}
    done = [peer for peer in view.peers if peer.phase == "finished" and peer.worker not in late]
    return [peer for peer in done if peer.role == "worker"]


def ends_with_average(job: WorkerJob, replica: Replica) -> bool:
    """Return whether the workers average their models after the last round."""
    models_differ = not job.method.workers_agree or bool(replica.ema_shapes)
    return job.shares_final_model and models_differ
