"""The coordinator's answers to a user's commands: status, history, drain, stop and rollback.

The status is the membership's, with what only the run's coordinator knows.
"""

import contextlib
import json
import time
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any

from gossamer.cluster.checkpoints.abandoned import beside_store, write_rollbacks
from gossamer.cluster.coordinator.hosted_run import KEPT_EVENTS, HostedRun
from gossamer.cluster.coordinator.requests.callers import Callers
from gossamer.cluster.net.certs import COORDINATOR, SITES_NAME
from gossamer.cluster.net.channels import common_name_of
from gossamer.cluster.settings import inner_steps_in
from gossamer.errors import NotOwner
from gossamer.events import Leaving
from gossamer.runtime.measure.site_shares import site_shares, summed_work
from gossamer.runtime.membership.protocol import (
    MAX_MESSAGE_BYTES,
    Dismissed,
    DismissRequest,
    Event,
    HeldOutLoss,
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
from gossamer.runtime.membership.views import status_of


def run_status(run: HostedRun) -> Status:
    """Return the status of the run."""
    now = run.clock.now()
    events = [Event(age_s=now - at, kind=kind, fields=f) for at, kind, f in run.newest_events]
    status = status_of(run.membership, now, events, run.troubles())
    fields = {
        "name": run.name,
        "note": run.note_with_expiry(),
        "left_s": run.left_s,
        "measure_every": run.settings.measure_every,
        "outer": run.settings.outer,
        "data_weights": run.data_weights,
        "examples": run.examples,
        "prepared": run.restart.status(run.membership),
        "advice": run.advice,
        "platforms": _peers_by_platform(run),
        **_of_history(run),
    }
    if not run.has_length and status.phase == "ended":  # its programs may ask for more
        fields["phase"] = "gathering"
    if run.places is not None:
        fields["spares"] = run.places.spares(now)
    if run.models is not None:
        fields["delivery"] = run.models.progress()
    return status.model_copy(update=fields)


def _peers_by_platform(run: HostedRun) -> dict[str, tuple[int, ...]]:
    platforms: dict[str, tuple[int, ...]] = {}
    for peer_id, platform in sorted(run.platforms.items()):
        platforms[platform] = (*platforms.get(platform, ()), peer_id)
    return platforms


def _of_history(run: HostedRun) -> dict[str, Any]:
    """Return the fields of the status that come from the history."""
    held_out = run.history.latest_held_out()
    return {
        "incidents": _aged(run.history.incidents()[-KEPT_EVENTS:]),
        "shares": site_shares(summed_work(run.history.latest().values())),
        "problems": _aged(run.history.problems()),
        "held_out": held_out and HeldOutLoss(**held_out),
        "best_score": run.best_score,
    }


def _aged(rows: Sequence[Mapping[str, Any]]) -> tuple[Event, ...]:
    """Return the newest rows of the history that the status has room for, as its events."""
    sizes = accumulate(len(json.dumps(row)) for row in reversed(rows))
    num_left_out = sum(size > MAX_MESSAGE_BYTES // 8 for size in sizes)
    return tuple(
        Event(age_s=max(0.0, time.time() - row.pop("at_s")), kind=row.pop("kind"), fields=row)
        for row in map(dict, rows[num_left_out:])
    )


def _check_may_stop(context: Any) -> None:
    """Refuse a caller without the coordinator's certificate."""
    if common_name_of(context) != COORDINATOR:
        text = "only the coordinator's certificate can stop a run, or roll it back"
        raise EventRefused("identity", text, permanent=True)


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
                _check_may_stop(context)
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
            _check_may_stop(context)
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
