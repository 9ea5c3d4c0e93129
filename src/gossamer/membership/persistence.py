"""Stores, loads and rebuilds a membership."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from gossamer.membership.member_log import MemberLog
from gossamer.membership.protocol import LEAD_ROUNDS, Loss, View
from gossamer.membership.records import MemberRecord, Suspicion, new_records
from gossamer.membership.spec import EventRefused, RunSpec
from gossamer.membership.state_machine import Membership

_ASKS_AGAIN = "the coordinator has lost its file, and asks for its checkpoints again"


def begun(plan: RunSpec, run_id: str, *, now_s: float) -> Membership:
    """Return the membership of a run that begins now with all its processes."""
    membership = Membership(plan, run_id, now_s=now_s)
    membership.phase = "running"
    membership.log = MemberLog(tuple(range(plan.num_workers)), lead=LEAD_ROUNDS)
    for seat in membership.seats:
        seat.address = f"{seat.role}-{seat.worker}"
        seat.incarnation = 1
        seat.phase = "running"
        seat.attached = seat.ever_attached = True
        seat.last_progress_s = seat.last_report_s = now_s
        membership.enter(seat, "seed")
    membership.take_events()
    return membership


def dump(membership: Membership, *, with_leases: bool = False) -> dict[str, Any]:
    """Return what has to be stored, as JSON.

    Args:
        with_leases: for a clock that goes on from the same time, as a simulated one does. Otherwise
            all leases begin anew.
    """
    is_unheard = any(seat.settling for seat in membership.seats)
    leases = {"leases": [seat.lease() for seat in membership.seats]} if with_leases else {}
    return {
        **leases,
        "run_id": membership.run_id,
        "history": membership.history,
        "base": membership.base,
        "generation": membership.generation,
        "phase": membership.phase,
        "revision": membership.revision,
        "log": membership.log.dump(),
        "seats": [seat.dump() for seat in membership.seats],
        "losses": [loss.model_dump(mode="json") for loss in membership.losses],
        "leaving": sorted(membership.leaving.union(membership.were_leaving if is_unheard else ())),
    }


def load(
    plan: RunSpec, saved: dict[str, Any], *, now_s: float, settled: bool = False
) -> Membership:
    """Return the membership that `dump` gave.

    Args:
        settled: its processes are there as they were. Otherwise each of them is waited for.
    """
    membership = Membership(
        plan, saved["run_id"], history=saved["history"], base=saved.get("base", 0), now_s=now_s
    )
    membership.phase = saved["phase"]
    membership.revision = saved["revision"] + 1
    membership.generation = saved["generation"]
    membership.log = MemberLog.load(saved["log"], lead=LEAD_ROUNDS)
    membership.seats = [MemberRecord.load(seat, now_s) for seat in saved["seats"]]
    membership.losses = [Loss(**loss) for loss in saved["losses"]]
    # Processes may have ended in order meanwhile; new ones are there to go on.
    (membership.leaving if settled else membership.were_leaving).update(saved.get("leaving", ()))
    for seat, lease in zip(membership.seats, saved.get("leases", ()), strict=False):
        seat.resume(lease)
    for seat in membership.seats:
        if seat.alive and settled:
            seat.attached = True
            seat.settling = False
        elif seat.alive:
            seat.suspicion = Suspicion(now_s + plan.keepalive_s)
    return membership


def rebuild(
    plan: RunSpec, view: View, *, came: Iterable[MemberRecord] = (), now_s: float
) -> Membership:
    """Return the membership as a worker's view shows it, as the stored one is lost.

    Processes that waited are given up and join again, since the view does not say which checkpoints
    they have. Raises `EventRefused` if the view does not fit the plan.

    Args:
        came: places that processes have taken since. These join again too, and the processes that
            the view shows in their places are given up.
    """
    _check_places(view, plan.num_peers)
    came = [seat for seat in came if seat.alive]
    known = [peer.worker for peer in view.peers] + [loss.worker for loss in view.losses]
    seats = new_records(plan, 1 + max([*known, *(seat.worker for seat in came)], default=0))
    for loss in view.losses:
        seats[loss.worker].cause, seats[loss.worker].reason = loss.cause, loss.reason
    for peer in view.peers:
        seat = seats[peer.worker]
        seat.address = peer.address
        seat.incarnation = peer.incarnation
        seat.phase = peer.phase
        seat.entry = view.entry(peer.worker)
        seat.ever_attached = True
        seat.attempts = 0 if seat.entry is None else seat.entry.attempt
        seat.rounds_completed = int(seat.role == "syncer")  # it may have merged
        if seat.phase == "waiting":
            seat.phase = "lost"
            seat.entry = None
            seat.reason = _ASKS_AGAIN
    for newcomer in came:
        seat = seats[newcomer.worker]
        seat.incarnation = 1 + max(seat.incarnation, newcomer.incarnation)  # neither's
        seat.phase = "lost"
        seat.entry = None
        seat.reason = _ASKS_AGAIN
    saved = {
        "run_id": view.run_id,
        "generation": max((entry.generation for entry in view.entries), default=0),
        "history": view.log.newest_started > 0,
        "phase": view.phase,
        "revision": view.revision,
        "log": dict(view.log),
        "seats": [seat.dump() for seat in seats],
        "losses": [loss.model_dump(mode="json") for loss in view.losses],
        "leaving": view.leaving,
    }
    membership = load(plan, saved, now_s=now_s)
    for newcomer in came:
        membership.log.evict(newcomer.worker)
    return membership


def _check_places(view: View, total: int) -> None:
    """Raise `EventRefused` for a view with places that the run does not have."""
    versions = view.log.versions
    places = {place for _, _, workers in versions for place in workers}
    places |= {peer.worker for peer in view.peers} | {loss.worker for loss in view.losses}
    places |= {entry.worker for entry in view.entries}
    places |= {entry.donor for entry in view.entries if entry.donor is not None}
    if not versions or versions[0][0] != 0 or max(places, default=0) >= total:
        raise EventRefused(
            "malformed", f"the view does not fit a run of {total} processes", permanent=True
        )
