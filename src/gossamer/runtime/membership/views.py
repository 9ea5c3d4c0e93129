"""Builds the views of a run for workers, and its status and notes for users."""

from collections.abc import Iterable, Sequence
from typing import Any

from gossamer.printing import with_machine
from gossamer.runtime.membership.checkpoint_plan import newest_kept
from gossamer.runtime.membership.donors import awaits_syncer
from gossamer.runtime.membership.eviction import cut_from, link_advice
from gossamer.runtime.membership.lineage import last_generation
from gossamer.runtime.membership.protocol import (
    PAIRS_SHOWN,
    Age,
    Event,
    LogState,
    Status,
    Trouble,
    View,
    WorkerStatus,
    most_telling,
)
from gossamer.runtime.membership.records import MemberRecord, rounds_to_resume_from, workers_of
from gossamer.runtime.membership.rollback import is_futile, patience_s
from gossamer.runtime.membership.spec import RunSpec
from gossamer.runtime.membership.state_machine import Membership
from gossamer.runtime.performance.costs import Bill, RunCosts
from gossamer.runtime.performance.verdict import Verdict, verdict_of

SHOWN_AFTER_S = 3.0  # while processes start one after the other, notes change by themselves
LONG_WORK_S = 120.0  # then even work that nobody waits for explains a silent console


class Notes:
    """Decides when to show what a run waits for: when that has not changed for a while.

    Args:
        deadline_s: the deadline of the run; a note is shown after half of it at the latest.
    """

    def __init__(self, deadline_s: float) -> None:
        self._after_s = min(SHOWN_AFTER_S, deadline_s / 2)
        self._note = ""
        self._since_s = 0.0
        self._is_shown = True

    def due(self, note: str, now_s: float) -> str:
        """Return the note once, when it is time to show it; empty otherwise."""
        if note != self._note:
            self._note = note
            self._since_s = now_s
            self._is_shown = not note
        if self._is_shown or now_s - self._since_s < self._after_s:
            return ""
        self._is_shown = True
        return note


def note_of(membership: Membership, *, restarts: bool = False) -> str:
    """Return what the run waits for, and what to do about it; empty if it waits for nothing."""
    plan = membership.plan
    records = membership.seats
    settling = [record.worker for record in records if record.settling]
    if settling:
        return f"the coordinator has restarted and waits for a report from {_names(settling, plan)}"
    if overdue := list(membership.overdue):
        machines = ", ".join(filter(None, (records[peer_id].machine for peer_id in overdue[:8])))
        who = with_machine(_names(overdue, plan), machines)
        verb = "is" if len(overdue) == 1 else "are"
        return (
            f"{who} {verb} overdue, and still waited for: {membership.overdue[overdue[0]]}; "
            f"kill a process that hangs, and start it again"
        )
    if note := _busy_note(membership):
        return note
    if membership.is_stopping:
        why = "restarts with new settings" if restarts else "is stopping"
        if membership.generation < last_generation(membership.rollbacks):
            why = f"is being rolled back to round {membership.rollbacks[-1].to_round}"
        note = f"the run {why}; all processes end after their current round"
        return note if any(record.alive for record in records) else ""
    if membership.phase == "gathering":
        return _why_gathering(membership) + _end_of_wait(membership)
    waiting = [s for s in records if s.phase == "waiting" and s.attached]
    running = [s for s in records if s.phase == "running"]
    starting = [s.worker for s in running if s.starting and not s.waiting_for_peer]
    if starting and any(s.waiting_for_peer for s in running):
        most_s = max(plan.founding.first_step, plan.deadline_s)
        return f"the first step of {_names(starting, plan)} may take up to {most_s:g} s"
    queue = [s.worker for s in waiting]
    if membership.phase != "running" or not queue:
        return ""
    if _is_too_late_to_join(membership):
        return f"{_names(queue, plan)} came too late for the last rounds; the others finish the run"
    for record in waiting:
        peers = cut_from(records, record)
        if peers:
            return (
                f"worker {record.worker} waits until it and {_names(peers, plan)} can reach each "
                f"other: {link_advice([record, *(records[peer] for peer in peers)])}"
            )
    verb = "waits" if len(queue) == 1 else "wait"
    if all(awaits_syncer(records, record, plan, membership.owners) for record in waiting):
        return f"{_names(queue, plan)} {verb} for a syncer that is away; start it again"
    most = plan.founding.joiners_per_donor
    return f"{_names(queue, plan)} {verb} for a donor (at most {most} joiners each)"


def _busy_note(membership: Membership) -> str:
    """Return the work between steps for which a worker waits, or that has lasted long."""
    workers = [record for record in membership.seats if record.role == "worker" and record.alive]
    is_awaited = membership.is_stopping or any(
        record.busy is None and (record.waiting_for_peer or record.phase in ("waiting", "joining"))
        for record in workers
    )
    busy = [
        f"{record.label(membership.plan)} is {record.busy.described()}"
        for record in membership.seats
        if record.busy is not None and record.busy_told
        if is_awaited or record.last_report_s - record.busy_since_s >= LONG_WORK_S
    ]
    note = "; ".join(busy[:8])
    return f"{note}: other workers wait" if note and is_awaited else note


def _is_too_late_to_join(membership: Membership) -> bool:
    first_round = membership.log.next_change + membership.unheard_rounds
    return membership.phase == "running" and first_round >= membership.plan.num_rounds


def _end_of_wait(membership: Membership) -> str:
    """Return a clause on how a futile wait will end; empty for any other."""
    if not is_futile(membership):
        return ""
    then = "fails" if membership.setback is None else "gives them up"
    return f"; otherwise the run {then} after {patience_s(membership.plan):g} s"


def _why_gathering(membership: Membership) -> str:
    """Return why the run has not begun, or begun again."""
    plan = membership.plan
    records = membership.seats
    ready = [s for s in records if s.phase == "waiting" and s.attached]
    workers = [s for s in ready if s.role == "worker"]
    if workers and membership.listing.is_wanted and not membership.lacks_state:
        return "the coordinator looks for the newest checkpoint in the bucket"
    # Syncers and the bucket are asked only when all are here.
    has_other_source = plan.num_syncers or plan.has_bucket
    is_early = has_other_source and not membership.lacks_state
    has_none = workers and not any(s.checkpoint_rounds for s in workers)
    if membership.history and has_none and not is_early:
        if membership.generation < last_generation(membership.rollbacks):
            last = membership.rollbacks[-1]
            return (
                f"the run goes back to round {last.to_round}, and no worker that is here has "
                f"that checkpoint: start {_names(list(last.workers), plan)}, or choose another "
                f"round with `gossamer rollback`"
            )
        return (
            f"the run has been trained before{_until(membership.log.newest_started)}, and none "
            f"of {_names([s.worker for s in workers], plan)} has a checkpoint of it: start one "
            f"that has one, or begin again from round 0 (`gossamer start` takes --new-run, "
            f"`gossamer coordinator` takes --begin-again)"
        )
    return _who_is_missing(membership, ready)


def _who_is_missing(membership: Membership, ready: list[MemberRecord]) -> str:
    """Return how many processes are ready, which are missing, and how to start without them."""
    if membership.setback is not None:
        note = membership.setback.note()
        holder = membership.setback.holder
        if any(s.worker == holder and s.retires_at_s is not None for s in membership.seats):
            note += f"; they are also given up {_retired_when(membership.plan)}"
        return note
    plan = membership.plan
    ready = ready + [s for s in membership.seats if (s.role, s.phase) == ("syncer", "running")]
    absent = [record for record in membership.awaited if record not in ready]
    if len(workers_of(membership.awaited)) <= len(workers_of(ready)) < membership.num_expected:
        return (
            f"{len(ready)} workers are here, and the run may have had {membership.num_expected}; "
            f"waiting up to {plan.founding.start_timeout:g} s (cluster.start_timeout) for more"
        )
    names = _names([record.worker for record in absent], plan)
    note = f"{len(ready)} of {len(ready) + len(absent)} processes have joined; waiting for {names}"
    is_empty = all(record.phase == "running" for record in ready)
    if is_empty and membership.log.newest_started >= plan.num_rounds - 1 >= 0:
        return f"{note}; if they have finished the last round, the run is over"
    workers = [record for record in ready if record.role == "worker"]
    rounds = rounds_to_resume_from(
        workers, num_rounds=plan.num_rounds, in_step=not plan.num_syncers
    )
    if rounds is None or plan.founding.min_workers is not None:
        return note
    needed = plan.syncers_for({record.worker for record in workers})
    if any(record.worker in needed for record in absent) or not workers_of(absent):
        return note
    return (
        f"{note}; the run continues without them from round {max(rounds.values())} once they are "
        f"retired: {_retired_when(plan)}"
    )


def _retired_when(plan: RunSpec) -> str:
    return (
        f"after {plan.founding.retire_after:g} s away (cluster.retire_after), or at once with "
        f"`gossamer drain`"
    )


def _until(round_index: int) -> str:
    return f" (up to round {round_index})" if round_index >= 0 else ""


def _names(peer_ids: list[int], plan: RunSpec) -> str:
    groups = []
    for role, first in (("worker", 0), ("syncer", plan.num_workers)):
        indices = [str(peer_id - first) for peer_id in peer_ids if plan.role_of(peer_id) == role]
        more = f" and {len(indices) - 8} more" if len(indices) > 8 else ""
        if indices:
            noun = f"{role}s" if len(indices) > 1 else role
            groups.append(f"{noun} {', '.join(indices[:8])}{more}")
    return " and ".join(groups)


def view_of(membership: Membership) -> View:
    """Return the view that the workers are sent."""
    log = membership.log.dump()
    founding = membership.plan.founding
    return View(
        run_id=membership.run_id,
        revision=membership.revision,
        phase=membership.phase,
        note=note_of(membership),
        log=LogState.model_validate(log, strict=False),
        peers=tuple(record.peer() for record in membership.seats if record.incarnation),
        entries=tuple(record.entry for record in membership.seats if record.entry is not None),
        losses=tuple(membership.losses),
        early_end=membership.early_end,
        lost_data=membership.lost_data,
        failure=membership.failure,
        leaving=tuple(sorted(membership.leaving)),
        has_long_rounds=membership.has_long_rounds and membership.is_stopping,
        overdue=tuple(membership.overdue),
        rollbacks=membership.rollbacks,
        keep_checkpoints=newest_kept(membership.checkpoints, founding.keep_checkpoints),
        milestone_every=founding.milestone_every,
        checkpoints=membership.checkpoints,
        owners=membership.owners,
    )


def status_of(
    membership: Membership,
    now_s: float,
    events: Iterable[Event] = (),
    troubles: Sequence[Trouble] = (),
) -> Status:
    """Return the status of the whole run."""
    newest = membership.log.newest_started
    members = membership.log.present(max(newest, 0))
    joining = [record for record in membership.seats if record.donor is not None]
    pairs = [pair for record in membership.seats for pair in record.pairs]
    shown = most_telling(pairs, PAIRS_SHOWN)
    unreported = sum(record.pairs_left_out for record in membership.seats)
    trouble_of = {trouble.worker: trouble for trouble in troubles}
    return Status(
        run_id=membership.run_id,
        phase=membership.phase,
        note=note_of(membership),
        num_workers=membership.plan.num_workers,
        num_rounds=membership.plan.num_rounds,
        round=newest,
        epoch=members.epoch,
        members=members.workers,
        deadline_s=membership.plan.deadline_s,
        keepalive_s=membership.plan.keepalive_s,
        workers=tuple(
            _worker_status(
                record,
                tuple(joiner.worker for joiner in joining if joiner.donor == record.worker),
                _waits_for(record, membership.seats, members.workers),
                membership.plan.num_rounds,
                now_s,
                goodput=membership.accounts.of(record.worker).goodput,
                trouble=trouble_of.get(record.worker),
                saved_round=membership.saved.by_worker.get(record.worker, 0),
            )
            for record in membership.seats
            if record.incarnation
        ),
        owners=membership.owners,
        events=tuple(events),
        troubles=tuple(troubles),
        is_too_late_to_join=_is_too_late_to_join(membership),
        failure=membership.failure,
        pairs=shown,
        pairs_left_out=unreported + len(pairs) - len(shown),
        goodput=membership.accounts.total().goodput,
        verdict=verdict_on(membership),
    )


def costs_so_far(membership: Membership) -> RunCosts | None:
    """Return a run's costs; None if no worker has reported any."""
    machines = {record.worker: record.machine for record in membership.seats}
    return membership.accounts.costs(
        lambda worker: with_machine(f"worker {worker}", machines.get(worker)),
        is_finished=membership.phase == "ended",
        machines={record.worker: record.network for record in membership.seats},
    )


def verdict_on(membership: Membership, bill: Bill | None = None) -> Verdict | None:
    """Return the verdict on a run so far, with its launcher's bill if it has one."""
    costs = costs_so_far(membership)
    return None if costs is None else verdict_of(costs._replace(bill=bill))


def ages_of(record: MemberRecord, now_s: float) -> dict[str, Age]:
    """Return the ages of a running process, which grow on while it reports nothing."""
    reported = record.figures.get("ages", {}) if record.phase == "running" else {}
    passed_s = max(0.0, now_s - record.last_report_s)
    return {name: Age(seconds=a.seconds + passed_s, count=a.count) for name, a in reported.items()}


def _waits_for(
    record: MemberRecord, records: Sequence[MemberRecord], members: Iterable[int]
) -> tuple[int, ...]:
    """Return the workers that a worker waits for: unreachable ones, or else those behind it."""
    if record.phase != "running" or not record.waiting_for_peer:
        return ()
    others = [records[worker] for worker in members if worker != record.worker]
    cut_off = [
        s.worker for s in others if s.worker in record.unreached or record.worker in s.unreached
    ]
    behind = [
        s.worker
        for s in others
        if s.round_started <= record.round_started and not s.waiting_for_peer
    ]
    return tuple(cut_off or behind)


def _worker_status(
    record: MemberRecord,
    joiners: tuple[int, ...],
    waits_for: tuple[int, ...],
    num_rounds: int,
    now_s: float,
    *,
    goodput: float | None,
    trouble: Trouble | None,
    saved_round: int,
) -> WorkerStatus:
    did_all = record.phase == "finished" and not record.came_late
    has_succeeded = did_all and not record.failure
    figures: dict[str, Any] = record.figures | {"ages": ages_of(record, now_s)}
    if not record.alive:
        figures["transfer"] = None
    return WorkerStatus(
        worker=record.worker,
        role=record.role,
        address=record.address,
        name=record.machine,
        steps_per_s=record.steps_per_s,
        has_stepped=record.has_stepped,
        trouble=trouble.kind if trouble else "",
        alive=record.alive,
        phase=record.phase,
        incarnation=record.incarnation,
        round=record.round_started,
        rounds_completed=num_rounds if did_all else record.rounds_completed,  # reports lag
        progress_age_s=max(0.0, now_s - record.last_progress_s),
        **figures,
        donor=record.donor,
        joiners=joiners,
        why="" if record.alive or has_succeeded else record.reason,
        waits_for=waits_for,
        goodput=goodput,
        retired=record.retired,
        saved_round=saved_round,
        has_model=record.saving.has_model,
        unreached=tuple(sorted(record.unreached)) if record.alive else (),
    )
