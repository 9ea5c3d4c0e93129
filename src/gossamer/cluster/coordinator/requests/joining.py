"""The coordinator's answers to processes that come: a place, an index, the join, a lost run.

Requests are checked before the membership gets them; each check raises `EventRefused`.
"""

import contextlib
import json
import time
from collections.abc import Container
from pathlib import Path
from typing import Any

from gossamer.cluster.changes import shared_part
from gossamer.cluster.checkpoints.abandoned import ROLLBACKS, beside_store, newest_record
from gossamer.cluster.coordinator.agreements.site_sizes import are_shares_in_use
from gossamer.cluster.coordinator.hosted_run import HostedRun
from gossamer.cluster.coordinator.requests.callers import Callers
from gossamer.cluster.net.addresses import dial, is_loopback, is_wildcard, split_address
from gossamer.cluster.net.certs import RELAY_NAME, SITES_NAME
from gossamer.cluster.net.channels import caller_of, common_name_of
from gossamer.cluster.net.keepalive import grown
from gossamer.cluster.net.validity import newer_editions
from gossamer.cluster.outcome import is_launched
from gossamer.cluster.relay.protocol import Server
from gossamer.cluster.settings import USER_TASK
from gossamer.core.fingerprint import fingerprint, first_difference
from gossamer.errors import CheckpointError, ConfigError
from gossamer.events import Restored
from gossamer.methods.base import Method
from gossamer.notices import notify
from gossamer.runtime.membership import persistence as stored
from gossamer.runtime.membership.lineage import last_generation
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
    Rollback,
    Roster,
)
from gossamer.runtime.membership.records import workers_of
from gossamer.runtime.membership.spec import EventRefused
from gossamer.runtime.membership.state_machine import Membership

_MALFORMED = (ArithmeticError, AttributeError, LookupError, RecursionError, TypeError, ValueError)


def decided_rollbacks(
    request: JoinRequest, membership: Membership, store: Path, *, has_keys: bool
) -> tuple[Rollback, ...]:
    """Return the run's rollbacks; refuse a process whose folder has one that nobody decided here.

    Only a coordinator that has lost its store learns of a rollback from a site. With certificates
    (`has_keys`) that must be one in the past, since which the site has trained and saved.
    """
    claimed = last_generation(request.rollbacks)
    is_of_run = request.run_id in (None, membership.run_id)  # the membership refuses others
    # With a new store, the file beside it may have a rollback that no site has heard of.
    is_known = claimed <= last_generation(membership.rollbacks) and not membership.is_untouched
    if is_known or not is_of_run:
        return membership.rollbacks
    try:  # the second is that of a launched run
        own, _ = newest_record([beside_store(store), store.parent / ROLLBACKS], membership.run_id)
    except CheckpointError as error:
        raise EventRefused("rollback", str(error), permanent=True) from None
    own = max(membership.rollbacks, own, key=last_generation)
    if claimed <= last_generation(own):
        return own
    knows_nothing = membership.is_untouched and not membership.saved.by_worker
    has_lost_rollback = knows_nothing and request.generation > claimed
    if has_lost_rollback or (membership.base and not has_keys):
        return request.rollbacks
    name = "a worker" if request.worker is None else membership.plan.name_of(request.worker)
    text = (
        f"the {ROLLBACKS} of {name} goes back to round {request.rollbacks[-1].to_round}, which "
        f"this coordinator has not decided; remove that file, or, if the rollback is real and the "
        f"store was lost, copy the file to {beside_store(store)} on the coordinator's machine"
    )
    notify("rollback_refused", text)
    raise EventRefused("rollback", text, permanent=True)


def _check_configuration(own: dict[str, Any], request: JoinRequest | RestoreRequest) -> None:
    """Refuse a worker with another configuration than the run's, and name the first difference."""
    if request.fingerprint == fingerprint(own):
        return
    try:
        given = json.loads(request.configuration)
    except ValueError, RecursionError:
        raise EventRefused("malformed", "the configuration is not JSON", permanent=True) from None
    difference = first_difference(shared_part(own), shared_part(given))
    if difference is None and first_difference(own, given) is not None:
        return  # only in what each site chooses
    remedy = "start it with the run's own recipe and files"
    if own.get("task") == USER_TASK:
        remedy = "the run has no recipe: start a program or syncer with its settings, or with none"
        if str(difference).startswith("method"):
            remedy += "; leave `method=` out of the program, or give the run the same --method"
    if str(difference).startswith("task.data") and "data_weights" not in own.get("train", {}):
        remedy += ', or, if each site has its own data, give the run train.data_weights = "size"'
    if "method.outer_" in str(difference):
        remedy += ', or with outer = "auto" if the run has that'
    raise EventRefused(
        "configuration",
        f"this worker's configuration is not the run's: {difference or 'fingerprints differ'} "
        f"(the run's first); {remedy}",
        permanent=True,
    )


def check_growth(method: Method | None, membership: Membership, request: JoinRequest) -> None:
    """Refuse a worker beyond the planned ones if the method does not work with one more."""
    plan = membership.plan
    others = [r for r in workers_of(membership.seats) if r.alive and r.worker != request.worker]
    count = max(len(others), plan.num_workers)
    if method is not None and plan.num_planned <= (request.worker or 0):
        try:
            method.check_growth(count, count + 1)
        except ConfigError as error:
            raise EventRefused("identity", str(error), permanent=True) from None


def _check_form(address: str) -> None:
    """Refuse what nobody could connect to from anywhere."""
    try:
        host, port = split_address(address)
    except ConfigError as error:
        raise EventRefused("address", str(error), permanent=True) from None
    if is_wildcard(host) or port == 0:
        raise EventRefused(
            "address",
            f"nobody can connect to {address}: --advertise says where this process is reached",
            permanent=True,
        )


async def _check_address(
    address: str, keepalive_s: float, *, has_relay: bool, known: Container[str] = ()
) -> bool:
    """Return whether a process can be dialled; without a relay, refuse one that cannot.

    Args:
        known: hosts that workers have taken part from, which may be reached again soon.
    """
    _check_form(address)
    if await dial(address, grown(keepalive_s)) == "accepted":
        return True
    if has_relay:
        return False
    raise EventRefused(
        "address",
        f"the coordinator cannot connect to {address}; --advertise HOST:PORT names an address "
        f"where this worker is reached. With certificates it could take part all the same",
        permanent=split_address(address)[0] not in known,
    )


def _outbound_note(address: str, own_host: str, *, can_be_dialled: bool) -> str | None:
    """Return the note for a process that other machines cannot dial; None for others."""
    if is_launched():  # over SSH that is usual, and the advice names options that it lacks
        return None
    if is_loopback(split_address(address)[0]) and not is_loopback(own_host):
        why = f"other machines cannot connect to {address}"
        advice = "give --listen HOST:PORT, an address of its machine"
    elif not can_be_dialled:
        why = f"the coordinator cannot connect to {address}"
        advice = "check --advertise and its firewall"
    else:
        return None
    return (
        f"{why}, so this process takes part by connections that it opens itself, and through a "
        f"relay where its peer accepts none either. If it is to accept connections, {advice}"
    )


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
        can_be_dialled = await _check_address(request.address, keepalive_s, has_relay=has_relay)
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
        can_be_dialled = await _check_address(
            request.address,
            run.plan.keepalive_s,
            has_relay=run.relaying is not None,
            known=known,
        )
        note = _outbound_note(request.address, run.listen_host, can_be_dialled=can_be_dialled)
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
        _check_configuration(settings.configuration, request)
        if run.settings.rounds is None:
            run.replan(settings)
        run.settings = settings

    async def announce(self, request: Announcement, context: Any) -> Roster:
        """Note a relay, and tell it who may use it."""
        run = self._run
        if run.relaying is None or common_name_of(context) != RELAY_NAME:
            text = "a relay needs the certificate that `gossamer certs --relay` makes"
            raise EventRefused("identity", text, permanent=True)
        _check_form(request.address)
        caller = caller_of(context)
        if caller is not None:
            run.gate.note(caller)
        relay = Server.of_caller(request.address, context)
        return run.relaying.announce(relay, has_ended=run.ended.is_set())
