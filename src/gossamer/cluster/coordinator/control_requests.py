"""The coordinator's answers to a user's commands: status, history, drain, stop and rollback."""

import contextlib
from typing import Any

from gossamer.cluster.checkpoints.abandoned import beside_store, write_rollbacks
from gossamer.cluster.coordinator.admission import (
    check_may_stop,
)
from gossamer.cluster.coordinator.callers import Callers
from gossamer.cluster.coordinator.hosted_run import HostedRun
from gossamer.cluster.coordinator.run_status import run_status
from gossamer.cluster.net.certs import (
    COORDINATOR,
    SITES_NAME,
)
from gossamer.cluster.net.channels import common_name_of
from gossamer.cluster.settings import inner_steps_in
from gossamer.errors import NotOwner
from gossamer.events import Leaving
from gossamer.runtime.membership.protocol import (
    Dismissed,
    DismissRequest,
    HistoryPage,
    HistoryRequest,
    RollbackReply,
    RollbackRequest,
    Status,
    StatusRequest,
)
from gossamer.runtime.membership.rollback import decide, end_wait
from gossamer.runtime.membership.spec import EventRefused
from gossamer.runtime.membership.stops import drain


class ControlRequests:
    """Shows a run, and changes its course."""

    def __init__(self, run: HostedRun, callers: Callers) -> None:
        self._run = run
        self._callers = callers

    async def status(self, request: StatusRequest, context: Any) -> Status:
        """Return the status of the run."""
        return run_status(self._run)

    async def history_page(self, request: HistoryRequest, context: Any) -> HistoryPage:
        """Return the next events of the history."""
        return self._run.history.page(request.after)

    async def drain(self, request: DismissRequest, context: Any) -> Dismissed:
        """Drain one worker, or all processes.

        With certificates this needs the coordinator's, that of all sites, or the worker's own.
        """
        run = self._run
        if run.credentials and common_name_of(context) not in (COORDINATOR, SITES_NAME):
            if request.worker is None:
                check_may_stop(context)
            self._callers.certified(context, request.worker)
        before = set(run.membership.leaving)
        first = drain(run.membership, request.worker, run.clock.now())
        run.restart.note(request, run.membership.leaving - before)
        if request.worker is None or not run.membership.seats[request.worker].retired:
            run.emit("leaving", dict(Leaving(worker=request.worker, round=first)))
        return Dismissed(round=first)

    async def roll_back(self, request: RollbackRequest, context: Any) -> RollbackReply:
        """Record a rollback, and stop the run; it goes back when its coordinator starts again."""
        run = self._run
        if run.bucket is not None:
            run.membership.listing.labels = await run.bucket.checkpoints(run.membership.run_id)
        membership = run.membership
        inner_steps = inner_steps_in(run.settings.configuration)
        if request.to_round is None:
            return decide(membership, request, inner_steps)
        if run.credentials is not None:
            check_may_stop(context)
        reply = end_wait(membership, request, inner_steps, run.clock.now())
        if reply is None:
            reply = decide(membership, request, inner_steps)  # a refusal stops nothing
            stop = await self.drain(DismissRequest(worker=None, restarts=True), context)
            membership.has_long_rounds = False  # the rollback counts on the round that is planned
            if membership.phase == "running":
                reply = decide(membership, request, inner_steps, stops_at=stop.round)
            membership.rollbacks = reply.rollbacks
        if reply.rollbacks:
            with contextlib.suppress(OSError):  # saving the store says what is wrong with the disk
                write_rollbacks(beside_store(run.store.path), membership.run_id, reply.rollbacks)
        if run.bucket is not None:
            run.commit()
            try:
                await run.bucket.flush()
            except NotOwner as error:
                raise EventRefused("replaced", str(error), permanent=True) from None
        return reply.model_copy(update={"restarts": bool(run.restart.peers)})
