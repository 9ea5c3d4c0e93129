"""Random fault plans in which an operator kills all workers, rolls back, and starts them again."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any
from unittest import mock

import torch

from gossamer.errors import RunFailed, check
from gossamer.runtime.membership.protocol import JoinRequest, Rollback, RollbackRequest, View
from gossamer.runtime.membership.rollback import decide
from gossamer.runtime.membership.settings import FoundingSettings
from gossamer.runtime.membership.state_machine import Membership
from gossamer.sim.clock import to_ns
from gossamer.sim.coordinator import SimCoordinator
from gossamer.sim.faults.settings import CrashAt, JoinAt
from gossamer.sim.worker import SimWorker
from harnesses.draws import Draw
from harnesses.fault_cases import INNER_STEPS, RETIRE_AFTER_S, STEP_S, FaultCase, Steps


class Operator:
    """Rolls a simulated run back at a time, and checks each checkpoint that is loaded later."""

    def __init__(self, at_s: float, draw: Draw) -> None:
        self._at_s = at_s
        self._draw = draw
        self._files: dict[int | None, tuple[Rollback, ...]] = {}  # each worker's `rollbacks.json`
        self._abandoned: list[object] = []
        self.has_gone_back = False

    def _roll_back(self, coordinator: SimCoordinator) -> None:
        run = coordinator._run
        membership = run.membership
        if coordinator._is_away or run.finished:
            return
        for record in membership.seats:
            record.kept = run.disks[record.worker].kept()
        possible = decide(membership, RollbackRequest(to_round=None), INNER_STEPS).possible
        if not possible:
            return
        to = self._draw.choice([number for series in possible for number in series.rounds])
        reply = decide(membership, RollbackRequest(to_round=to), INNER_STEPS)
        self._abandoned = [own for disk in run.disks for n, own in disk._saved.items() if n != to]
        membership.go_back(reply.rollbacks, run.loop.time())
        coordinator.commit()

    @contextmanager
    def at_work(self) -> Iterator[None]:
        """Act in the simulation that is run inside."""
        begin, join = SimCoordinator.__init__, Membership.join
        apply, resume = SimWorker.apply, SimWorker._resume

        def begins(coordinator: SimCoordinator, *args: Any) -> None:
            begin(coordinator, *args)
            coordinator._loop.call_weakly_at_ns(to_ns(self._at_s), self._roll_back, coordinator)

        def joins(membership: Membership, request: JoinRequest, now_s: float) -> Any:
            known = {"rollbacks": self._files.get(request.worker, ())}
            return join(membership, request.model_copy(update=known), now_s)

        def applies(worker: SimWorker, view: View) -> None:
            if view.rollbacks:
                self._files[worker.peer_id] = view.rollbacks
            apply(worker, view)

        async def resumes(worker: SimWorker, index: int) -> Any:
            # A store that is lost before a returning worker knows of the rollback takes it along.
            if worker._run.membership.rollbacks or worker.peer_id in self._files:
                self.has_gone_back = True
                loaded = worker._disk._saved[index]
                check(all(loaded is not own for own in self._abandoned), f"round {index} came back")
            return await resume(worker, index)

        with (
            mock.patch.object(SimCoordinator, "__init__", begins),
            mock.patch.object(Membership, "join", joins),
            mock.patch.object(SimWorker, "apply", applies),
            mock.patch.object(SimWorker, "_resume", resumes),
        ):
            yield


@dataclass(frozen=True)
class RollbackCase:
    """A fault case with a rollback; the run may begin again while one worker is still away."""

    case: FaultCase

    def verify(self) -> str:
        """Run it and return how it ended. Raises `InvariantViolated` where a rule is broken."""
        draw = Draw("rollback", self.case.seed)
        at_s = round(draw.uniform(0.3, 0.9) * self.case.rounds * INNER_STEPS * STEP_S, 3)
        case = self._with_restarts(at_s, draw)
        all_ = FoundingSettings(start_timeout=1.0, retire_after=RETIRE_AFTER_S)
        few = all_.model_copy(update={"min_workers": case.workers - 1})
        case = replace(case, founding=draw.choice([all_, few]))
        operator = Operator(at_s + 0.001, draw)
        try:
            with operator.at_work():
                result = case.run(Steps(case.workers))
        except RunFailed as error:
            stays_away = any(crash.return_after is None for crash in case.faults.crashes)
            check("all workers are lost" in str(error) and stays_away, f"it failed: {error}")
            return "all workers lost"
        check(bool(result.workers), "it ended without anybody who did the last round")
        rows = result.parameters[list(result.workers)]
        check(bool(torch.isfinite(rows).all()), "values that are not finite")
        if case._reduces_all:
            check(all(torch.equal(rows[0], row) for row in rows), "workers that do not agree")
        check(result.summary["time_s"] <= at_s + case.longest_s, "it took too long")
        return "rolled back" if operator.has_gone_back else "not rolled back"

    def _with_restarts(self, at_s: float, draw: Draw) -> FaultCase:
        case = self.case
        grows = case.method.takes_newcomers and case.seed % 2
        joins = (JoinAt(start=at_s / 8),) if grows else ()
        workers = range(case.workers + len(joins))
        away_s = [round(draw.uniform(0.1, case.deadline_s), 3) for _ in workers]
        kills = [CrashAt(worker=w, start=at_s, return_after=s) for w, s in enumerate(away_s)]
        faults = case.faults.model_copy(
            update={"crashes": (*case.faults.crashes, *kills), "joins": joins}
        )
        return replace(case, faults=faults, spans_s=(*case.spans_s, *away_s))
