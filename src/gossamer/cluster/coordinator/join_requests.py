"""The coordinator's answers to processes that come: a place, an index, the join, a lost run."""

import contextlib
import json
import time
from typing import Any

from gossamer.cluster.coordinator.admission import (
    check_address,
    check_configuration,
    check_form,
    check_growth,
    decided_rollbacks,
    outbound_note,
)
from gossamer.cluster.coordinator.callers import Callers
from gossamer.cluster.coordinator.hosted_run import HostedRun
from gossamer.cluster.coordinator.site_sizes import are_shares_in_use
from gossamer.cluster.net.addresses import split_address
from gossamer.cluster.net.certs import (
    RELAY_NAME,
    SITES_NAME,
)
from gossamer.cluster.net.channels import caller_of, common_name_of
from gossamer.cluster.net.revocations import newer_editions
from gossamer.cluster.outcome import is_launched
from gossamer.cluster.relay.protocol import Server
from gossamer.events import Restored
from gossamer.notices import notify
from gossamer.runtime.membership import persistence as stored
from gossamer.runtime.membership.protocol import (
    Accepted,
    Announcement,
    JoinReply,
    JoinRequest,
    Place,
    PlaceRequest,
    Reserved,
    ReserveRequest,
    RestoreRequest,
    Roster,
)
from gossamer.runtime.membership.spec import EventRefused

_MALFORMED = (ArithmeticError, AttributeError, LookupError, RecursionError, TypeError, ValueError)


class JoinRequests:
    """Answers the requests by which sites, syncers and relays enter a run."""

    def __init__(self, run: HostedRun, callers: Callers) -> None:
        self._run = run
        self._callers = callers

    async def lease(self, request: PlaceRequest, context: Any) -> Place:
        """Give a machine that shares a site file its place, or say that the run is over."""
        run = self._run
        if run.places is None or common_name_of(context) != SITES_NAME:
            raise EventRefused("identity", "only a site.json can ask for a place", permanent=True)
        wants_new_place = request.held is None and not request.leaves
        if wants_new_place and not run.restart.peers:
            if run.ended.is_set() and run.membership.phase == "ended":
                return Place(ending="finished", note=run.membership.failure, stamp=run.stamp)
            if run.membership.is_stopping:
                return Place(ending="stopped")
        place = run.places.answer(request, run.membership, run.clock.now())
        return place.model_copy(update={"stamp": run.stamp})

    async def reserve(self, request: ReserveRequest, context: Any) -> Reserved:
        """Hold a worker index for a program that has yet to join."""
        run = self._run
        worker = self._callers.certified(context, request.worker)
        has_relay = run.relaying is not None
        keepalive_s = run.plan.keepalive_s
        can_be_dialled = await check_address(request.address, keepalive_s, has_relay=has_relay)
        reserved = await run.reservations.reserve(request.model_copy(update={"worker": worker}))
        if not can_be_dialled:  # its end would not be seen; its certificate gives it the index
            run.reservations.end(reserved.worker)
        run.declarations.forget(reserved.worker)
        tokens = run.settings.configuration.get("train", {}).get("tokens")
        offset = run.offsets.of(reserved.worker)
        return reserved.model_copy(update={"tokens": tokens, "step_offset": offset})

    async def join(self, request: JoinRequest, context: Any) -> JoinReply:
        """Admit a process, whose checkpoints may bring back a run that was lost here."""
        run = self._run
        worker = self._callers.certified(context, request.worker)
        self._check_configuration(request)
        records = [record for record in run.membership.seats if record.ever_attached]
        known = {split_address(record.address)[0] for record in records}
        can_be_dialled = await check_address(
            request.address,
            run.plan.keepalive_s,
            has_relay=run.relaying is not None,
            known=known,
        )
        note = outbound_note(request.address, run.listen_host, can_be_dialled=can_be_dialled)
        warnings = [] if note is None else [note]
        self._callers.admit(context, joins=True)  # it may have been revoked meanwhile
        request = request.model_copy(update={"worker": worker})
        now = run.clock.now()
        run_id = request.run_id
        if run_id is not None and run.is_free_for(run_id):
            run.take_over(run.without_store(run_id), known=0)
            run.emit("restored", dict(Restored(run_id=run_id, worker=worker)))
            text = f"resuming run {run_id}, as this process has checkpoints of it"
            if not is_launched():  # a launcher names the folders itself
                warnings.append(f"{text}; for a new run name another folder")
        check_growth(run.settings.method, run.membership, request)
        run.sizes.check(request, run.membership)
        is_fixed = are_shares_in_use(run.membership)
        has_keys = run.credentials is not None
        rollbacks = decided_rollbacks(request, run.membership, run.store.path, has_keys=has_keys)
        record = run.membership.join(request.model_copy(update={"rollbacks": rollbacks}), now)
        run.sizes.note_join(record.worker, request.own_data, is_fixed=is_fixed)
        run.start_digests[record.worker] = request.start_digest
        run.reservations.end(record.worker)
        run.declarations.forget(record.worker)
        if run.relaying is not None:
            run.relaying.note_join(record.worker, can_be_dialled=can_be_dialled)
        if note is not None:
            notify(
                "joiner_address",
                f"{common_name_of(context) or 'a worker'} joins: {note}",
                severity="info",
            )
        run.commit()
        return JoinReply(
            worker=record.worker,
            incarnation=record.incarnation,
            deadline_s=run.plan.deadline_s,
            report_every_s=run.plan.report_every_s,
            first_step_s=run.plan.founding.first_step,
            warnings=tuple(warnings),
            clock_s=time.time(),
            view=run.new_view(),
        )

    async def restore(self, request: RestoreRequest, context: Any) -> Accepted:
        """Take over the run of a worker, if this coordinator has lost it."""
        run = self._run
        self._callers.certified(context, request.worker)
        self._check_configuration(request)
        view = request.view
        if run.is_behind(request.run_id, view.revision, trains=view.phase == "running"):
            is_here = request.run_id == run.membership.run_id and run.membership.is_untouched
            came = run.membership.seats if is_here else ()
            rebuilt = stored.rebuild(run.plan, view, came=came, now_s=run.clock.now())
            run.take_over(rebuilt, known=view.revision)
            run.declarations.agreed = view.agreement
            if len(view.data_weights or ()) == run.settings.workers:
                run.sizes.shares = view.data_weights
            run.gate.revoke(dict(view.editions))
            self._callers.remove_holders(newer_editions(run.gate.editions, dict(view.editions)))
            run.emit("restored", dict(Restored(run_id=request.run_id, worker=request.worker)))
        return Accepted(revision=run.membership.revision)

    def _check_configuration(self, request: JoinRequest | RestoreRequest) -> None:
        """Refuse other settings; but the first process of a lost run brings its rounds."""
        run = self._run
        settings = run.settings
        with contextlib.suppress(*_MALFORMED):  # refused below
            given = json.loads(request.configuration)
            if settings.rounds is None:  # the process has them from a coordinator before this one
                settings = settings.with_rounds_of(given)
        check_configuration(settings.configuration, request)
        if run.settings.rounds is None:
            run.replan(settings)
        run.settings = settings

    async def announce(self, request: Announcement, context: Any) -> Roster:
        """Note a relay, and tell it who may use it."""
        run = self._run
        if run.relaying is None or common_name_of(context) != RELAY_NAME:
            text = "a relay needs the certificate that `gossamer certs --relay` makes"
            raise EventRefused("identity", text, permanent=True)
        check_form(request.address)
        caller = caller_of(context)
        if caller is not None:
            run.gate.note(caller)
        relay = Server.of_caller(request.address, context)
        return run.relaying.announce(relay, has_ended=run.ended.is_set())
