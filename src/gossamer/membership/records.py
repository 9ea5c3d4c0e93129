"""The coordinator's record of each process, and its choice of donors and checkpoints.

Assigns places to the processes of a run.

The first places are planned: the workers', and after them the syncers'. A method with syncers does
not depend on the number of workers, so more can join at any time. Their places follow the syncers',
and are added when a process asks for one.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, NamedTuple

from gossamer.errors import ConfigError
from gossamer.membership.protocol import (
    LEAD_ROUNDS,
    LONGEST_BUSY_S,
    Blame,
    Busy,
    Entry,
    JoinRequest,
    LeaveRequest,
    Mixing,
    Peer,
    Phase,
    Role,
)
from gossamer.membership.spec import SUPERSEDED, UNDECIDED, EventRefused, RunSpec

ALIVE = ("waiting", "joining", "running")
SPOILT = "spoilt"  # cause of a process that has finished, with a result that is not to be trusted
OWN_WORK_PATIENCE_S = 600.0  # without a heartbeat: a file server may stand still for minutes
CHECKPOINTS_KEPT = 3  # by a worker: all may be a round or two apart, and resume from a common one


@dataclass(frozen=True)
class Suspicion:
    """The state of dialling a process whose connection is lost, until the answer is clear."""

    ping_at_s: float  # when to dial next
    since_s: float | None = None  # when the dial under way began


@dataclass
class MemberRecord:
    """The record of one place in the run. The fields in `DURABLE` are stored."""

    worker: int
    role: Role
    address: str = ""
    incarnation: int = 0
    nonce: str = ""
    phase: Phase = "lost"
    checkpoint_rounds: tuple[int, ...] = ()
    generation: int = 0  # of these checkpoints
    left_out: tuple[tuple[int, int], ...] = ()  # see `JoinRequest`
    round_started: int = -1
    rounds_completed: int = 0  # of a syncer: 1 once it has saved a state
    never_saved: bool = False  # a syncer that was lost before it had saved its first state
    cause: str = ""
    reason: str = ""
    entry: Entry | None = None
    attempts: int = 0  # donors asked so far, those of earlier incarnations included
    refused_donor: int | None = None  # the donor that failed this joiner last

    attached: bool = False  # its watch stream is open
    ever_attached: bool = False
    settling: bool = False  # not heard from since the coordinator restarted
    suspicion: Suspicion | None = None
    progress: int = -1
    last_progress_s: float = 0.0
    last_report_s: float = 0.0
    waiting_for_peer: bool = False
    trains: bool = False
    starting: bool = False  # its first step may take longer: it loads, compiles, warms up
    busy: Busy | None = None  # between two steps
    busy_since_s: float = 0.0
    busy_until_s: float = -math.inf  # before that no progress is expected
    busy_told: bool = False  # to the others
    repeats: bool = False  # an average has failed, or waited for a deadline
    counted_s: float = -math.inf  # when `round_started` was last heard of
    stride: int = 0  # rounds in the time from one report to the next
    unreached: dict[int, float] = field(default_factory=dict)  # peer without a connection: since
    # By peer that waits in the same round: `Standing.in_vain_s` when it began to, and now; and
    # the time at which it began to.
    in_vain_s: dict[int, tuple[float, float, float]] = field(default_factory=dict)
    blame: Blame | None = None
    mixing: Mixing | None = None  # as it has told at its end
    figures: dict[str, Any] = field(default_factory=dict)  # see `Figures`

    @property
    def alive(self) -> bool:
        """Return whether there is a process, as far as the coordinator knows."""
        return self.phase in ALIVE

    @property
    def failure(self) -> str:
        """Return why the result of a process that has finished is spoilt; empty if it is not."""
        return self.reason if (self.phase, self.cause) == ("finished", SPOILT) else ""

    def occupy(self, busy: Busy | None, now_s: float) -> None:
        """Note that work between two steps has begun or ended; its end renews the lease."""
        if busy != self.busy:
            until_s = now_s if busy is None else now_s + (busy.at_most_s or 0.0)
            self.busy = busy
            self.busy_since_s = now_s
            self.busy_until_s = min(until_s, self.last_progress_s + LONGEST_BUSY_S)

    def due_s(self, plan: RunSpec) -> float:
        """Return when the lease runs out, unless the process waits for others."""
        lease_s = plan.deadline_s
        if self.starting and not self.waiting_for_peer:
            lease_s = max(lease_s, plan.founding.first_step)
        if self.busy is not None and self.busy.at_most_s is None:
            lease_s = max(lease_s, OWN_WORK_PATIENCE_S)
        return max(self.last_progress_s, self.busy_until_s) + lease_s

    def peer(self) -> Peer:
        """Return the part of the record that the other processes see."""
        return Peer(
            worker=self.worker,
            role=self.role,
            address=self.address,
            incarnation=self.incarnation,
            phase=self.phase,
            busy=self.busy if self.busy_told else None,
        )

    def dump(self) -> dict[str, Any]:
        """Return the part that is stored, as JSON."""
        values = {name: value for name, value in asdict(self).items() if name in DURABLE}
        entry = None if self.entry is None else self.entry.model_dump(mode="json")
        return {**values, "checkpoint_rounds": list(self.checkpoint_rounds), "entry": entry}

    @classmethod
    def load(cls, saved: dict[str, Any], now_s: float) -> MemberRecord:
        """Return the stored record; if its process lived, it has a full lease and must report."""
        entry = saved["entry"]
        values = {
            **saved,
            "checkpoint_rounds": tuple(saved["checkpoint_rounds"]),
            "left_out": tuple(map(tuple, saved.get("left_out", ()))),
            "entry": None if entry is None else Entry(**entry),
        }
        seat = cls(**values, last_progress_s=now_s, last_report_s=now_s)
        seat.settling = seat.alive
        return seat

    def lease(self) -> dict[str, Any]:
        """Return what the end of its lease depends on, as JSON."""
        return {name: getattr(self, name) for name in _OF_A_LEASE}

    def resume(self, lease: Mapping[str, Any]) -> None:
        """Go on with a lease that JSON was made of."""
        for name in _OF_A_LEASE:
            setattr(self, name, lease[name])
        self.unreached = {int(peer): since_s for peer, since_s in self.unreached.items()}


_OF_A_LEASE = (
    *("progress", "last_progress_s", "last_report_s", "waiting_for_peer", "starting", "repeats"),
    *("counted_s", "stride", "unreached"),
)
DURABLE = (
    *("worker", "role", "address", "incarnation", "nonce", "phase", "cause", "reason"),
    *("checkpoint_rounds", "generation", "round_started", "rounds_completed", "never_saved"),
    *("attempts", "refused_donor", "ever_attached", "left_out"),
)


def check_vacant(seat: MemberRecord, now_s: float, plan: RunSpec) -> None:
    """Raise `EventRefused` if the process that has a place may be alive, and another one wants it.

    If it has no connection it is dialled at once, and the answer decides.
    """
    patience_s = plan.deadline_s if seat.attached else plan.keepalive_s
    is_known = seat.attached or seat.settling or not seat.ever_attached
    if not is_known or now_s - seat.last_report_s > patience_s:
        return
    if not seat.attached and (seat.suspicion is None or seat.suspicion.since_s is None):
        seat.suspicion = Suspicion(now_s)
    state = "takes part already" if seat.attached else "may still take part"
    raise EventRefused(
        "occupied",
        f"{seat.role} {seat.worker} {state}, from {seat.address}; stop that process, or join with "
        f"another index",
        permanent=False,
    )


def overdue(seat: MemberRecord, now_s: float, plan: RunSpec, newest_started: int) -> str | None:
    """Return why a worker's lease has run out; None if it has not.

    Args:
        newest_started: the newest round that a worker, or a joiner's donor, has started. A joiner's
            lease begins with its first round, as the donor may be in a long one before.
    """
    if not seat.alive:
        return None
    due_s = seat.due_s(plan)
    # Long work may keep a process from reporting; its open connection shows that it lives.
    is_excused = seat.attached and now_s <= due_s
    if now_s > seat.last_report_s + plan.deadline_s and not is_excused:
        return f"nothing heard for {plan.deadline_s:g} s"
    if seat.phase == "waiting":
        return None
    if seat.phase == "joining" and seat.entry is not None and newest_started < seat.entry.round:
        return None
    if seat.phase == "running" and seat.waiting_for_peer:
        # Its peers may train for longer than any deadline, unless they are in later rounds.
        if seat.round_started >= newest_started:
            return None
        due_s += plan.deadline_s
    return _why_overdue(seat, plan) if now_s > due_s else None


def _why_overdue(seat: MemberRecord, plan: RunSpec) -> str:
    """Return what a worker has not done in time, and how to allow it more."""
    if seat.busy is not None and seat.busy.at_most_s is None:
        patience_s = max(plan.deadline_s, OWN_WORK_PATIENCE_S)
        return (
            f"no progress for {patience_s:g} s in {seat.busy.reason}; check its disk and its device"
        )
    if seat.busy is not None:
        return (
            f"busy with {seat.busy.reason} for longer than the {seat.busy.at_most_s:g} s that it "
            f"had asked for, and the deadline of {plan.deadline_s:g} s after them"
        )
    if seat.phase == "running" and seat.waiting_for_peer:
        return f"no progress for {2 * plan.deadline_s:g} s: it waits for workers in later rounds"
    if seat.phase == "joining" and seat.entry is not None and seat.entry.donor is not None:
        return (
            f"no progress for {plan.deadline_s:g} s with the state of worker {seat.entry.donor}; "
            f"check the link between the two"
        )
    if seat.starting and plan.founding.first_step > plan.deadline_s:
        return (
            f"no first step within {plan.founding.first_step:g} s; cluster.first_step allows more"
        )
    return (
        f"no progress for {plan.deadline_s:g} s; a loop that does other work between its steps, "
        f"such as evaluation, does it in `with run.busy(reason, at_most=...)`, and is waited for; "
        f"for steps that take as long, set network.deadline to more"
    )


def next_expiry(seats: Iterable[MemberRecord], now_s: float, plan: RunSpec) -> float | None:
    """Return the next time at which a lease may run out; None if none can."""
    times: list[float] = []
    for seat in seats:
        if not seat.alive:
            continue
        due_s = seat.due_s(plan)
        times += [seat.last_report_s + plan.deadline_s, due_s, due_s + plan.deadline_s]
        times += [since_s + plan.deadline_s for since_s in seat.unreached.values()]
        if seat.suspicion is not None:
            times.append(seat.suspicion.ping_at_s)
    return min((time_s for time_s in times if time_s > now_s), default=None)


def choose_donor(
    seats: Iterable[MemberRecord],
    joiner: MemberRecord,
    plan: RunSpec,
    newest_started: int,
    *,
    lead: int = LEAD_ROUNDS,
    leaving: Container[int] = (),
) -> tuple[int, int] | None:
    """Return a joiner's donor and first round; None if no worker can give it a state in time.

    A donor runs, is connected, and is in the newest round or the one before. It sends its state at
    the boundary where the joiner begins. The donor with the fewest joiners is preferred, then the
    one furthest on, then the lowest index; a busy one is chosen only if no other is free, and one
    that is about to end only if no other stays.

    With syncers each worker counts rounds of its own, and a joiner continues the donor's: with the
    next one, or a later one if a donor was told too late before.

    Args:
        lead: rounds from the newest one that has started to the joiner's first.
        leaving: workers that were told to end; they may not reach that round.
    """
    seats = list(seats)
    load = dict.fromkeys((seat.worker for seat in seats), 0)
    for seat in seats:
        if seat.phase == "joining" and seat.entry is not None and seat.entry.donor is not None:
            load[seat.entry.donor] += 1

    def first_round(donor: MemberRecord) -> int:
        if plan.num_syncers:
            return donor.round_started + (lead if joiner.attempts else 1)
        return newest_started + lead

    ranked = sorted(
        (
            seat.worker in leaving,
            seat.worker == joiner.refused_donor or joiner.worker in seat.unreached,
            seat.busy is not None,
            load[seat.worker],
            -seat.round_started,
            seat.worker,
            first_round(seat),
        )
        for seat in seats
        if seat.phase == "running"
        and seat.role == joiner.role
        and seat.attached
        and seat.suspicion is None
        and (plan.num_syncers or seat.round_started >= newest_started - 1)
        and first_round(seat) < plan.num_rounds
        and load[seat.worker] < plan.founding.joiners_per_donor
    )
    return ranked[0][-2:] if ranked else None


class Offer(NamedTuple):
    """The checkpoints that a process can go on from; see `JoinRequest`."""

    run_id: str | None = None
    generation: int = 0
    numbers: tuple[int, ...] = ()
    left_out: tuple[tuple[int, int], ...] = ()

    @classmethod
    def of(cls, labels: Mapping[int, Mapping[str, Any]]) -> Offer:
        """Return the offer of the newest generation among checkpoints.

        Args:
            labels: of each by its number, with "run_id", "generation" and perhaps "left_out".
        """
        if not labels:
            return cls()
        newest = max(label["generation"] for label in labels.values())
        numbers = tuple(sorted(n for n, label in labels.items() if label["generation"] == newest))
        left_out = tuple((n, worker) for n in numbers for worker in labels[n].get("left_out", ()))
        return cls(labels[numbers[-1]]["run_id"], newest, numbers, left_out)


def rounds_to_resume_from(
    workers: Iterable[MemberRecord], *, num_rounds: int, in_step: bool
) -> dict[int, int] | None:
    """Return the round of each worker's checkpoint to go on from; None if there are none.

    Args:
        in_step: all go on from the same round of the newest generation, and a worker without that
            checkpoint takes a donor's state. Otherwise, with syncers, each goes on from its own
            newest one.
    """
    seats = [seat for seat in workers if seat.checkpoint_rounds]
    if not in_step:
        return {seat.worker: max(seat.checkpoint_rounds) for seat in seats} or None
    newest = max((seat.generation for seat in seats), default=0)
    seats = [seat for seat in seats if seat.generation == newest]
    # A worker may complete an average and be lost before its vote arrives. The others then repeat
    # the average without it, and its checkpoint of that round is not of the run's history.
    stale = {pair for seat in seats for pair in seat.left_out}
    held = {
        seat.worker: tuple(n for n in seat.checkpoint_rounds if (n, seat.worker) not in stale)
        for seat in seats
    }
    chosen = choose_round(held.values(), num_rounds)
    return None if chosen is None else {w: chosen for w, own in held.items() if chosen in own}


def check_none_left_behind(
    seats: Sequence[MemberRecord],
    workers: int,
    num_rounds: int,
    holder: Callable[[int], str],
    away: str,
) -> None:
    """Raise `ConfigError` if the first `workers` seats lack the state that the run goes on from.

    Args:
        holder: names the place where a worker's state is.
        away: tells how to do without that state.
    """
    rounds = rounds_to_resume_from(seats, num_rounds=num_rounds, in_step=True)
    if rounds and (first := min(rounds)) >= workers:
        raise ConfigError(
            f"the run has reached round {rounds[first]} {holder(first)}, which {workers} workers "
            f"would leave behind; go on with {first + 1} workers until the others have saved "
            f"that state, or {away} to do without it"
        )


def is_superseded(seats: Sequence[MemberRecord], seat: MemberRecord, num_rounds: int) -> bool:
    """Return whether others have finished, after repeating the last average without a worker."""
    return any(s.phase == "finished" and (num_rounds, seat.worker) in s.left_out for s in seats)


def check_result(seats: Sequence[MemberRecord], request: LeaveRequest, plan: RunSpec) -> None:
    """Raise `EventRefused` if the others have finished without a worker that says it has finished.

    The refusal is temporary while they run, as they may yet repeat the last average, or be lost.
    """
    seat = next((s for s in seats if s.worker == request.worker and s.phase == "lost"), None)
    if seat is None or seat.incarnation != request.incarnation or plan.num_syncers:
        return
    given_up = f"worker {seat.worker} was given up before it finished"
    if is_superseded(seats, seat, plan.num_rounds):
        text = "the others have repeated the last average without it; their model is the result"
        raise EventRefused(SUPERSEDED, f"{given_up}, and {text}", permanent=True)
    if any(other.phase == "running" for other in seats):
        raise EventRefused(UNDECIDED, f"{given_up}, and the others still run", permanent=False)


def choose_round(checkpoints: Iterable[tuple[int, ...]], num_rounds: int) -> int | None:
    """Return the round to go on from: the newest one, or at the earliest the one before it.

    Workers without it take a donor's state. All go back by one round if more have that one, unless
    over half as many have the newest and a donor's state comes in time for the run's end. Older
    checkpoints do not count, however many have them: those workers may have been lost long before.
    """
    held = [set(rounds) for rounds in checkpoints]
    newest = max(set().union(*held), default=None)
    if newest is None:
        return None
    before, last = (sum(completed in own for own in held) for completed in (newest - 1, newest))
    can_join = newest + LEAD_ROUNDS < num_rounds
    return newest if last >= before or (can_join and 2 * last > before) else newest - 1


LEFT_IN_ORDER = ("drained", "stopped")  # causes after which a worker does not come back by itself


def new_records(plan: RunSpec, total: int = 0) -> list[MemberRecord]:
    """Return the empty places that a run begins with, or more where `total` is larger."""
    return [
        MemberRecord(index, plan.role_of(index)) for index in range(max(plan.num_planned, total))
    ]


def workers_of(seats: Iterable[MemberRecord]) -> list[MemberRecord]:
    """Return the workers' places, in order."""
    return [seat for seat in seats if seat.role == "worker"]


def free_peer_id(
    seats: Sequence[MemberRecord], role: Role, plan: RunSpec, *, held: Container[int] = ()
) -> int | None:
    """Return the first place for a process that names none; None where all are taken.

    Args:
        held: places reserved for others.
    """
    can_grow = role == "worker" and plan.takes_newcomers
    free = [s for s in seats if s.role == role and not s.alive and s.worker not in held]
    if can_grow:  # a worker that has died may come back to its place
        free = [seat for seat in free if not seat.incarnation or seat.cause in LEFT_IN_ORDER]
    if free:
        return min(free, key=lambda seat: (seat.phase == "finished", seat.worker)).worker
    more = range(len(seats), plan.num_peers if can_grow else len(seats))
    return next((index for index in more if index not in held), None)


def find_peer_id(seats: list[MemberRecord], request: JoinRequest, plan: RunSpec) -> MemberRecord:
    """Return the place for a process, taken or not; a new one is added to `seats`.

    Raises `EventRefused` where there is none.
    """
    index, role = request.worker, request.role
    if index is None:
        same = [s.worker for s in seats if s.alive and s.nonce == request.nonce]
        index = same[0] if same else free_peer_id(seats, role, plan)
        if index is None:
            mine = sum(seat.role == role for seat in seats)
            raise EventRefused(
                "full", f"all {mine} places for a {role} are taken", permanent=not mine
            )
    if index >= plan.num_peers or plan.role_of(index) != role:
        more = "its method takes no more while it runs"
        if plan.takes_newcomers:
            more = f"those that join it while it runs begin with {plan.num_planned}"
        raise EventRefused(
            "identity",
            f"there is no {role} {index}: the run was planned for {plan.num_workers} workers (from "
            f"0) and {plan.num_syncers} syncers after them; {more}",
            permanent=True,
        )
    seats += [MemberRecord(new, plan.role_of(new)) for new in range(len(seats), index + 1)]
    return seats[index]
