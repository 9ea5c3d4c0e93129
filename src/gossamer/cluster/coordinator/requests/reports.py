"""The coordinator's answers to processes that tell of themselves: progress, events, the end."""

from typing import Any, cast

from gossamer.cluster.coordinator.best_round import evaluations
from gossamer.cluster.coordinator.client import FORGOTTEN
from gossamer.cluster.coordinator.hosted_run import HostedRun
from gossamer.cluster.coordinator.requests.callers import Callers
from gossamer.cluster.progress_lines import (
    TROUBLES_SHOWN,
)
from gossamer.notices import notify
from gossamer.runtime.measure.rising_loss import overshoot_warning
from gossamer.runtime.membership import stops
from gossamer.runtime.membership.checkpoint_plan import interval_line
from gossamer.runtime.membership.protocol import (
    Accepted,
    EventBatch,
    LeaveRequest,
    ReassignRequest,
    Report,
    View,
)
from gossamer.runtime.membership.spec import EventRefused


class ReportRequests:
    """Passes a process's news to the membership, the history and the adviser."""

    def __init__(self, run: HostedRun, callers: Callers) -> None:
        self._run = run
        self._callers = callers
        self._told_interval = -1  # rounds between checkpoints, as last printed
        self._told_lag_s = 0.0  # of the uploads, likewise

    async def report(self, request: Report, context: Any) -> Accepted:
        """Take a process's progress, and return what its console shows of the run."""
        run = self._run
        self._callers.certified(context, request.worker)
        if request.round_started >= 0:  # others join again
            run.request_restore(request.run_id)
        lost_data = run.membership.lost_data
        run.membership.report(request, run.clock.now())
        if run.membership.lost_data != lost_data:  # the view names a saved round
            run.membership.revision += 1
        self._tell_interval()
        run.adviser.note(request, run.membership.generation)
        run.adviser.tell_traffic(request, run.new_view, run.plan.num_rounds)
        if request.platform:
            run.platforms[request.worker] = request.platform
        run.offsets.note_report(request.worker, request.step_offset)
        if decided := stops.note_end_report(run.membership, request):
            run.commit()
            run.emit("ended_early", decided)
        # A launcher names the run that it resumes, and continues its goodput by itself.
        if request.earlier is not None and run.settings.run_id is None:
            run.membership.accounts.restore(request.worker, request.earlier)
        earlier = run.membership.accounts.before(request.worker)
        return Accepted(
            revision=run.membership.revision,
            earlier=earlier,
            advice=run.advice,
            expiry=run.expiry,
            left_s=run.left_s,
            troubles=run.trouble_watch.troubles(run.clock.now())[: TROUBLES_SHOWN + 1],
        )

    def _tell_interval(self) -> None:
        """Print the interval of checkpoints once it is known, and when it has changed by half."""
        membership = self._run.membership
        plan = membership.checkpoints
        told = self._told_interval
        is_told = told / 1.5 <= plan.every <= 1.5 * told and plan.upload_lag_s == self._told_lag_s
        is_late_change = told >= 0 and plan.periods[-1].since >= membership.plan.num_rounds
        if plan.round_s and not is_told and not is_late_change:
            self._told_interval = plan.every
            self._told_lag_s = plan.upload_lag_s
            risks_little = 0 < plan.every * plan.round_s < 60 and not plan.upload_lag_s
            line = interval_line(plan)
            notify("checkpoint_interval", line, severity="detail" if risks_little else "info")

    async def record(self, request: EventBatch, context: Any) -> Accepted:
        """Store a process's events, even if it was evicted: they may say why."""
        run = self._run
        self._callers.certified(context, request.worker)
        if request.run_id != run.membership.run_id or request.worker >= len(run.membership.seats):
            raise EventRefused(FORGOTTEN, "these events are not of this run", permanent=False)
        run.history.receive(request)
        run.complete_rounds()
        if run.membership.seats[request.worker].phase == "running":
            for event in request.events:  # which lag less than reports
                if (event.kind, event.generation) == ("boundary", run.membership.generation):
                    run.membership.attendance.note(request.worker, cast(int, event.fields["round"]))
        generation = run.membership.generation
        first = request.held_out_from
        held_out = () if first is None else run.history.evaluations(generation, first)
        return Accepted(revision=run.membership.revision, held_out=held_out)

    async def reassign(self, request: ReassignRequest, context: Any) -> View:
        """Pass on a joiner's request for another donor."""
        run = self._run
        self._callers.certified(context, request.worker)
        run.membership.reassign(request, run.clock.now())
        run.commit()
        return run.new_view()

    async def leave(self, request: LeaveRequest, context: Any) -> Accepted:
        """Note that a process ends."""
        run = self._run
        self._callers.certified(context, request.worker)
        if request.cause == "finished":
            run.request_restore(request.run_id)
        run.membership.leave(request, run.clock.now())
        run.complete_rounds()
        if request.effort is not None and request.effort.rounds:
            run.offsets.note_leave(request.worker, request.effort.rounds)
        membership = run.membership
        if request.cause == "finished" and membership.seats[request.worker].role == "worker":
            run.best_score = request.best_score or run.best_score
            self._warn_of_overshoot()
        return Accepted(revision=membership.revision, verdict=membership.checkpoints.verdict)

    def _warn_of_overshoot(self) -> None:
        """Say if the run has ended far above its lowest loss; a recipe's launcher does so later."""
        run = self._run
        membership = run.membership
        method = dict(run.settings.method or {})
        trains = any(own.role == "worker" and own.phase == "running" for own in membership.seats)
        if not (trains or run.settings.evaluated_every or run.best_score):
            rows = evaluations(run.store, membership)
            verdict = membership.checkpoints.verdict
            kept = verdict.best.round if verdict and verdict.best else None
            if line := overshoot_warning(rows, method, kept, has_own_data=bool(run.data_weights)):
                run.notices.notify("overshoot", line)
