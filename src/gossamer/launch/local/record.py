"""The record that a local launch keeps in its run's folder, and its results."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from gossamer.cluster.coordinator.server import Coordinator
from gossamer.cluster.record.fold import RunClock, RunFold
from gossamer.cluster.settings import CoordinatorSettings
from gossamer.launch.local.local_sites import Work
from gossamer.launch.results import RunResults
from gossamer.runtime.membership.persistence import take_accounts


class LaunchRecord(ABC):
    """Folds a launch's events into rounds. Runs of recipes and of programs store them differently.

    Args:
        earlier: the last event with totals of the launch that this one resumes.
        stored: the state of that launch's coordinator, whose goodput continues.

    Attributes:
        finished: the workers that have written their results.
        lost: the events of processes that the run has lost.
        saves_at_stop: a stopped process completes its round; a user's program reports that itself.
    """

    saves_at_stop = False

    def __init__(
        self, work: Work, earlier: Mapping[str, Any] | None, stored: dict[str, Any] | None
    ) -> None:
        self.work = work
        self.finished: set[int] = set()
        self.lost: list[dict[str, Any]] = []
        self._stored = stored
        self._workers = range(work.recipe.train.workers)
        num_syncers = work.recipe.method.num_syncers
        self._fold = RunFold(len(self._workers), earlier, num_syncers=num_syncers, keeps=False)
        self._clock = RunClock(earlier)

    @abstractmethod
    def settings(self, listen: str) -> CoordinatorSettings:
        """Return the settings of the run's coordinator."""

    @abstractmethod
    async def finish(self) -> dict[str, Any]:
        """Return the figures that only this launcher has. Raises `RunFailed` without a result."""

    @abstractmethod
    def write_results(self, summary: dict[str, Any]) -> RunResults:
        """Call `results.write_results` with this kind of run's model."""

    @abstractmethod
    def _write(self, kind: str, fields: Mapping[str, Any]) -> None:
        """Store an event of the run."""

    def follow(self, coordinator: Coordinator, say: Callable[[str], None]) -> None:
        """Take the run's coordinator before it starts, and the console for evaluations."""
        self._coordinator = coordinator
        self._say = say
        if self._stored is not None:
            take_accounts(coordinator.membership, self._stored["membership"])

    async def before_workers(self, stop: asyncio.Event) -> None:
        """Return when the workers may start, or at a stop."""
        return

    def look(self) -> None:
        """Record what has changed in the coordinator's status."""
        return

    def on_coordinator_event(self, kind: str, fields: dict[str, Any]) -> None:
        """Record an event of the coordinator."""
        self._write(kind, fields)
        self._fold.add(kind, fields, time_s=self._clock.time_s())
        if kind == "lost":
            if fields["cause"] != "drained":
                self.lost.append(fields)
            self._complete_rounds(self._clock.time_s())

    def on_process_event(self, peer_id: int, kind: str, fields: dict[str, Any]) -> None:
        """Record an event of a worker, a syncer or its supervisor."""
        if kind == "boundary":
            self._on_boundary(peer_id, fields)
        elif kind == "end" and peer_id in self._workers:
            self.finished.add(peer_id)
            last = {"round": fields["rounds_completed"], "loss": fields["train_loss"]}
            self._on_boundary(peer_id, fields | last)
        else:
            self._fold.add(kind, fields, worker=peer_id, time_s=self._clock.time_s())
            if kind not in ("merged", "stopped", "end"):  # a syncer's totals are in the rounds
                self._write(kind, {"worker": peer_id, **fields})

    def on_stop(self) -> None:
        """Record that the run has ended unfinished, with the totals from which it resumes."""
        self._write("stopped", self._fold.standing(self._clock.time_s()) | self._goodput())

    def _on_rounds(self, events: list[dict[str, Any]], taking_part: Sequence[int]) -> None:
        """Take the rounds that the run has newly completed; programs' journals have them."""
        return

    def _goodput(self) -> dict[str, Any]:
        return {"goodput": self._coordinator.membership.accounts.total().goodput}

    def _on_boundary(self, worker: int, fields: Mapping[str, Any]) -> None:
        delay_s = fields.get("delay_s", 0.0)  # the event has waited for its checkpoint
        self._clock.start(delay_s)
        time_s = self._clock.time_s(delay_s)
        self._fold.add("boundary", fields, worker=worker, time_s=time_s)
        activity = fields.get("activity")
        if activity is not None:
            about = {"time_s": time_s, "worker": worker, "round": fields["round"]}
            self._write("activity", about | activity)
        self._complete_rounds(time_s)

    def _complete_rounds(self, time_s: float) -> None:
        workers = self._coordinator.membership.seats[: len(self._workers)]
        taking_part = [s.worker for s in workers if s.phase in ("running", "finished")]
        if events := self._fold.complete(taking_part, time_s):
            self._on_rounds([event | self._goodput() for event in events], taking_part)
