"""Stores, loads and rebuilds a membership."""

from collections.abc import Iterable
from typing import Any

from gossamer.runtime.membership.lineage import last_generation
from gossamer.runtime.membership.member_log import MemberLog
from gossamer.runtime.membership.protocol import (
    LEAD_ROUNDS,
    CheckpointPlan,
    EarlyEnd,
    Loss,
    Rollback,
    Status,
    View,
)
from gossamer.runtime.membership.records import MemberRecord, Suspicion, new_records
from gossamer.runtime.membership.resuming import SavedRounds
from gossamer.runtime.membership.spec import EventRefused, RunSpec, SharedSettings
from gossamer.runtime.membership.state_machine import Membership
from gossamer.runtime.membership.views import status_of, verdict_on
from gossamer.runtime.performance.costs import Bill
from gossamer.stored.runs import current_early_end

_ASKS_AGAIN = "the coordinator has lost its file, and asks for its checkpoints again"


def begun(plan: RunSpec, run_id: str, *, now_s: float) -> Membership:
    """Return the membership of a run that begins now with all its processes."""
    membership = Membership(plan, run_id, now_s=now_s)
    membership.phase = "running"
    membership.log = MemberLog(tuple(range(plan.num_workers)), lead=LEAD_ROUNDS)
    for record in membership.seats:
        record.address = f"{record.role}-{record.worker}"
        record.incarnation = 1
        record.phase = "running"
        record.attached = record.ever_attached = True
        record.last_progress_s = record.last_report_s = now_s
        membership.enter(record, "seed")
    membership.take_events()
    return membership


def dump(membership: Membership, *, with_leases: bool = False) -> dict[str, Any]:
    """Return the part of a membership that has to be stored, as JSON.

    Args:
        with_leases: for a clock that continues from the same time, as a simulated one does.
            Otherwise all leases restart.
    """
    is_settling = any(record.settling for record in membership.seats)
    leases = {"leases": [record.lease() for record in membership.seats]} if with_leases else {}
    rollbacks = [back.model_dump(mode="json") for back in membership.rollbacks]
    saved_rounds = [list(pair) for pair in sorted(membership.saved.by_worker.items())]
    checkpoints = membership.checkpoints.model_dump(mode="json", exclude_defaults=True)
    trained = [list(pair) for pair in sorted(membership.attendance.trained.items())]
    return {
        **leases,
        **({"owners": list(membership.owners)} if membership.owners else {}),
        **({"trained": trained} if trained else {}),
        **({"checkpoints": checkpoints} if checkpoints else {}),
        **({"rollbacks": rollbacks} if rollbacks else {}),
        **({"early_end": dict(membership.early_end)} if membership.early_end else {}),
        **({"saved_rounds": saved_rounds} if saved_rounds else {}),
        **(
            {"num_before": membership.num_before}
            if membership.is_untouched and membership.num_before
            else {}
        ),
        "run_id": membership.run_id,
        "history": membership.history,
        "base": membership.base,
        "generation": membership.generation,
        "phase": membership.phase,
        "revision": membership.revision,
        "log": membership.log.dump(),
        "seats": [record.dump() for record in membership.seats],
        "losses": [loss.model_dump(mode="json") for loss in membership.losses],
        "accounts": membership.accounts.dump(),
        "leaving": sorted(membership.leaving.union(membership.were_leaving if is_settling else ())),
    }


def load(
    plan: RunSpec, saved: dict[str, Any], *, now_s: float, settled: bool = False
) -> Membership:
    """Return the membership from the JSON that `dump` returned.

    Args:
        settled: its processes are known to be unchanged. Otherwise each has to report first.
    """
    membership = Membership(
        plan, saved["run_id"], history=saved["history"], base=saved["base"], now_s=now_s
    )
    if "early_end" in saved:
        membership.set_early_end(EarlyEnd(**current_early_end(saved["early_end"])))
    membership.phase = saved["phase"]
    membership.revision = saved["revision"] + 1
    membership.generation = saved["generation"]
    membership.log = MemberLog.load(saved["log"], lead=LEAD_ROUNDS)
    membership.seats = [MemberRecord.load(record, now_s) for record in saved["seats"]]
    membership.owners = tuple(saved.get("owners", ()))
    membership.losses = [Loss(**loss) for loss in saved["losses"]]
    # The drained processes may have ended meanwhile; new ones are meant to continue the run.
    (membership.leaving if settled else membership.were_leaving).update(saved["leaving"])
    for record, lease in zip(membership.seats, saved.get("leases", ()), strict=False):
        record.resume(lease)
    for record in membership.seats:
        if record.alive and settled:
            record.attached = True
            record.settling = False
        elif record.alive:
            record.suspicion = Suspicion(now_s + plan.keepalive_s)
    take_lineage(membership, saved, now_s)
    return membership


def stored_status(state: dict[str, Any], bill: Bill | None = None) -> Status:
    """Return the status of the run in a coordinator's stored state, with a launcher's bill."""
    identity = state["identity"]
    rounds = identity["rounds"] or 0  # its programs may not have declared their length
    plan = RunSpec(identity["workers"], rounds, SharedSettings(), identity["syncers"])
    membership = load(plan, state["membership"], now_s=0.0)
    status = status_of(membership, 0.0)
    verdict = verdict_on(membership, bill)
    if verdict is None:
        return status
    return status.model_copy(update={"verdict": verdict, "goodput": verdict.goodput})


def take_lineage(membership: Membership, saved: dict[str, Any], now_s: float) -> None:
    """Take the places, the rollbacks, goodput, and the saved and planned rounds from a `dump`."""
    take_accounts(membership, saved)
    saved = _without_moved_places(saved, membership.plan)
    _take_places(membership, saved, now_s)
    membership.attendance.trained = dict(saved.get("trained", ()))
    if "checkpoints" in saved:
        membership.checkpoints = CheckpointPlan.model_validate(saved["checkpoints"], strict=False)
    membership.go_back(rollbacks_in(saved), now_s)
    if saved["generation"] >= last_generation(membership.rollbacks):
        membership.saved = SavedRounds(dict(saved.get("saved_rounds", ())))
        for record in () if "saved_rounds" in saved else saved["seats"]:
            membership.saved.note(MemberRecord.load(record, now_s), saved["generation"])


def take_accounts(membership: Membership, saved: dict[str, Any]) -> None:
    """Continue the goodput of a `dump`; a site that is no longer planned stops counting."""
    accounts = saved["accounts"]
    num_kept = len(_without_moved_places(saved, membership.plan)["seats"])
    moved = {seat["worker"]: seat["role"] for seat in saved["seats"][num_kept:]}
    membership.accounts.load(accounts, moved)
    known = {record.worker for record in membership.seats if record.incarnation}
    for peer_id in dict(accounts).keys() - known:
        membership.accounts.end(peer_id, "lost")
        if peer_id >= membership.plan.num_planned:
            membership.accounts.retire(peer_id)


def _without_moved_places(saved: dict[str, Any], plan: RunSpec) -> dict[str, Any]:
    """Return a `dump` without the peer ids that other processes have since a change of workers."""
    moved = [s["worker"] for s in saved["seats"] if s["role"] != plan.role_of(s["worker"])]
    if not moved:
        return saved
    by_worker = saved.keys() & {"trained", "saved_rounds"}
    kept = {name: [pair for pair in saved[name] if pair[0] < moved[0]] for name in by_worker}
    return saved | kept | {"seats": saved["seats"][: moved[0]]}


def _take_places(membership: Membership, saved: dict[str, Any], now_s: float) -> None:
    """Tell a new membership, as after a change of settings, who is away and who is retired."""
    plan, seats = membership.plan, membership.seats
    before = [MemberRecord.load(record, now_s) for record in saved["seats"][: plan.num_peers]]
    seats += new_records(plan, len(before))[len(seats) :]
    for record, old in zip(seats, before, strict=False):
        if not record.incarnation:
            record.retired = old.retired
            record.cause = "stopped" if old.incarnation or old.cause else ""
    log = MemberLog.load(saved["log"])
    last = log.of_round(max(0, log.newest_started)).workers
    left = sum(old.worker in last and not old.retired for old in before)
    membership.num_before = left or saved.get("num_before")


def rollbacks_in(saved: dict[str, Any]) -> tuple[Rollback, ...]:
    """Return the rollbacks in the JSON that `dump` returned."""
    return tuple(Rollback.model_validate(back, strict=False) for back in saved.get("rollbacks", ()))


def rebuild(
    plan: RunSpec, view: View, *, came: Iterable[MemberRecord] = (), now_s: float
) -> Membership:
    """Rebuild the membership from a worker's view, because the stored one is lost.

    Processes that were waiting are evicted and join again, since the view does not say which
    checkpoints they have. Raises `EventRefused` if the view does not fit the plan.

    Args:
        came: the records of processes that have joined since. These join again too, and the
            processes that the view shows with their peer ids are evicted.
    """
    _check_peer_ids(view, plan.num_peers)
    came = [record for record in came if record.alive]
    known = [peer.worker for peer in view.peers] + [loss.worker for loss in view.losses]
    records = new_records(plan, 1 + max([*known, *(record.worker for record in came)], default=0))
    for loss in view.losses:
        records[loss.worker].cause = loss.cause
        records[loss.worker].reason = loss.reason
    for peer in view.peers:
        record = records[peer.worker]
        record.address = peer.address
        record.machine = peer.machine
        record.network = peer.network
        record.incarnation = peer.incarnation
        record.phase = peer.phase
        record.retired = peer.retired
        record.entry = view.entry(peer.worker)
        record.ever_attached = True
        record.attempts = 0 if record.entry is None else record.entry.attempt
        record.rounds_completed = int(record.role == "syncer")  # it may have merged
        if record.phase == "waiting":
            record.phase = "lost"
            record.entry = None
            record.reason = _ASKS_AGAIN
    for newcomer in came:
        record = records[newcomer.worker]
        record.incarnation = 1 + max(record.incarnation, newcomer.incarnation)  # neither's
        record.phase = "lost"
        record.entry = None
        record.reason = _ASKS_AGAIN
    saved = {
        "run_id": view.run_id,
        "base": 0,
        "accounts": [],
        "generation": max((entry.generation for entry in view.entries), default=0),
        "history": view.log.newest_started > 0,
        "phase": view.phase,
        "revision": view.revision,
        "log": dict(view.log),
        "seats": [record.dump() for record in records],
        "losses": [loss.model_dump(mode="json") for loss in view.losses],
        "leaving": view.leaving,
        "owners": view.owners,
        "rollbacks": view.rollbacks,
        "checkpoints": view.checkpoints,
        **({"early_end": dict(view.early_end)} if view.early_end else {}),
    }
    membership = load(plan, saved, now_s=now_s)
    for newcomer in came:
        membership.log.evict(newcomer.worker)
    return membership


def _check_peer_ids(view: View, total: int) -> None:
    """Raise `EventRefused` for a view with peer ids that the run does not have."""
    versions = view.log.versions
    peer_ids = {peer_id for _, _, workers in versions for peer_id in workers}
    peer_ids |= {peer.worker for peer in view.peers} | {loss.worker for loss in view.losses}
    peer_ids |= {entry.worker for entry in view.entries} | set(view.owners)
    peer_ids |= {entry.donor for entry in view.entries if entry.donor is not None}
    if not versions or versions[0][0] != 0 or max(peer_ids, default=0) >= total:
        raise EventRefused(
            "malformed", f"the view does not fit a run of {total} processes", permanent=True
        )
