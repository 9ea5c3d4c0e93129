"""Checks requests before the membership gets them; each check raises `EventRefused`."""

import json
from collections.abc import Container
from pathlib import Path
from typing import Any

from gossamer.cluster.changes import shared_part
from gossamer.cluster.checkpoints.abandoned import ROLLBACKS, beside_store, newest_record
from gossamer.cluster.net.addresses import dial, is_loopback, is_wildcard, split_address
from gossamer.cluster.net.certs import COORDINATOR, peer_id_of
from gossamer.cluster.net.channels import common_name_of
from gossamer.cluster.net.keepalive import grown
from gossamer.cluster.outcome import is_launched
from gossamer.cluster.settings import USER_TASK
from gossamer.core.fingerprint import fingerprint, first_difference
from gossamer.errors import CheckpointError, ConfigError
from gossamer.methods.base import Method
from gossamer.notices import notify
from gossamer.runtime.membership.lineage import last_generation
from gossamer.runtime.membership.protocol import (
    JoinRequest,
    MalformedMessage,
    Refusal,
    RestoreRequest,
    Rollback,
    decode,
)
from gossamer.runtime.membership.records import workers_of
from gossamer.runtime.membership.spec import EventRefused, RunSpec
from gossamer.runtime.membership.state_machine import Membership
from gossamer.runtime.message_base import Message


def read[M: Message](data: bytes, kind: type[M]) -> M:
    """Return the request in `data`."""
    try:
        message = decode(data, kind)
    except MalformedMessage as error:
        raise EventRefused(error.code, str(error), permanent=True) from None
    if isinstance(message, Refusal):
        raise EventRefused("malformed", "a refusal is no request", permanent=True)
    return message


def refusal(error: EventRefused, context: Any) -> Refusal:
    """Return the answer to a request that is refused.

    A protocol mismatch is logged here as well, as this host may be the one to update.
    """
    if error.code == "protocol":
        notify("process_refused", f"a process at {context.peer()} is refused: {error}")
    return Refusal(code=error.code, message=str(error), permanent=error.permanent)


def certified_peer(context: Any, worker: int | None, plan: RunSpec) -> int:
    """Return the peer id in the caller's certificate; refuse it if `worker` names another."""
    name = common_name_of(context)
    peer_id = peer_id_of(name, plan.num_workers, plan.num_syncers)
    if peer_id is None or worker not in (None, peer_id):
        wanted = "a worker" if worker is None else plan.name_of(worker)
        raise EventRefused(
            "identity", f"the certificate of {name!r} is not that of {wanted}", permanent=True
        )
    return peer_id


def check_may_stop(context: Any) -> None:
    """Refuse a caller without the coordinator's certificate."""
    if common_name_of(context) != COORDINATOR:
        text = "only the coordinator's certificate can stop a run, or roll it back"
        raise EventRefused("identity", text, permanent=True)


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


def check_configuration(own: dict[str, Any], request: JoinRequest | RestoreRequest) -> None:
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


def check_form(address: str) -> None:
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


async def check_address(
    address: str, keepalive_s: float, *, has_relay: bool, known: Container[str] = ()
) -> bool:
    """Return whether a process can be dialled; without a relay, refuse one that cannot.

    Args:
        known: hosts that workers have taken part from, which may be reached again soon.
    """
    check_form(address)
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


def outbound_note(address: str, own_host: str, *, can_be_dialled: bool) -> str | None:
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
