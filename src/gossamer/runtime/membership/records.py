"""The coordinator's record of each process, and the checkpoints among these to resume from.

Records are indexed by peer id. The first ids are planned: the workers', and after them the
syncers'. Where the method allows it (`Method.takes_newcomers`), more workers can join at any
time. Their ids follow the syncers', and their records are added when a process asks for one.

A resumed run goes back by one round at most (`choose_round`): older checkpoints may be those of
workers that were lost long before.
"""

import math
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from gossamer.errors import ConfigError
from gossamer.printing import with_machine
from gossamer.runtime.membership.protocol import (
    LEAD_ROUNDS,
    LONGEST_BUSY_S,
    Blame,
    Busy,
    Entry,
    JoinRequest,
    LeaveRequest,
    Mixing,
    PairRate,
    Peer,
    Phase,
    Saving,
    Series,
)
from gossamer.runtime.membership.spec import SUPERSEDED, UNDECIDED, EventRefused, RunSpec
from gossamer.runtime.message_base import Role
from gossamer.stored.stores import open_member

ALIVE = ("waiting", "joining", "running")
SPOILT = "spoilt"  # cause of a process that has finished, with a result that is not to be trusted
_REPORTS_TIMED = 20  # for the speed
OWN_WORK_PATIENCE_S = 600.0  # without a heartbeat: a file server may stall for minutes


@dataclass(frozen=True)
class Suspicion:
    """The state of dialling a process whose connection is lost, until the answer is clear."""

    ping_at_s: float  # when to dial next
    since_s: float | None = None  # when the dial under way began


@dataclass
class MemberRecord:
    """The coordinator's record of one peer id. The fields in `DURABLE` are stored."""

    worker: int
    role: Role
    address: str = ""
    incarnation: int = 0
    nonce: str = ""
    phase: Phase = "lost"
    checkpoint_rounds: tuple[int, ...] = ()
    generation: int = 0  # of these checkpoints
    left_out: tuple[tuple[int, int], ...] = ()  # see `JoinRequest`
    kept: tuple[Series, ...] = ()  # all its checkpoints, as last reported
    round_started: int = -1
    rounds_completed: int = 0  # of a syncer: 1 once it has saved a state
    never_saved: bool = False  # a syncer that was lost before it had saved its first state
    cause: str = ""
    reason: str = ""
    entry: Entry | None = None
    attempts: int = 0  # donors asked so far, those of earlier incarnations included
    refused_donor: int | None = None  # the donor that failed this joiner last
    retired: bool = False  # see `absence`; its phase is "lost"
    machine: str = ""  # see `JoinRequest`
    network: str = ""  # likewise

    retires_at_s: float | None = None
    has_stalled: bool = False  # on the syncers' state, since it last ran; see `blame_donor`
    attached: bool = False  # its watch stream is open
    ever_attached: bool = False
    settling: bool = False  # has not reported since the coordinator restarted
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
    busy_told: bool = False  # the views show that it is busy
    repeats: bool = False  # an average has failed, or waited for a deadline
    counted_s: float = -math.inf  # when `round_started` was last reported
    round_began_s: float = math.inf  # when it was first reported
    round_s: float = 0.0  # the length of the round before
    stride: int = 0  # rounds in the time from one report to the next
    unreached: dict[int, float] = field(default_factory=dict)  # peer without a connection: since
    # By peer that waits in the same round: `ProgressReport.in_vain_s` when it began to, and now;
    # and the time at which it began to.
    in_vain_s: dict[int, tuple[float, float, float]] = field(default_factory=dict)
    blame: Blame | None = None
    expiry: str = ""  # names the expired certificate that keeps it from connecting
    mixing: Mixing | None = None  # as it reported when it finished
    figures: dict[str, Any] = field(default_factory=dict)  # see `Figures`
    pairs: tuple[PairRate, ...] = ()  # see `ProgressReport`
    pairs_left_out: int = 0
    steps_seen: tuple[tuple[int, float], ...] = ()  # the newest counts, each with its time
    has_stepped: bool = False  # any process of this peer id, since the coordinator started
    first_step_s: float = math.inf  # when this process first reported a step
    relayed_for: frozenset[int] = frozenset()  # this and the next: see `ownership.watch_links`
    slow_from_s: float = math.inf
    saving: Saving = field(default_factory=Saving)

    @property
    def alive(self) -> bool:
        """Return whether there is a process, as far as the coordinator knows."""
        return self.phase in ALIVE

    @property
    def donor(self) -> int | None:
        """Return the worker whose state this process is receiving, if any."""
        return self.entry.donor if self.entry and self.phase == "joining" else None

    @property
    def came_late(self) -> bool:
        """Return whether the run had ended before this process could take part."""
        return self.entry is not None and self.entry.start == "over"

    @property
    def failure(self) -> str:
        """Return why the result of a process that has finished is spoilt; empty if it is not."""
        is_spoilt = self.phase == "finished" and self.cause == SPOILT
        return self.reason if is_spoilt else ""

    @property
    def steps_per_s(self) -> float | None:
        """Return the recent speed, waits included; None until it is measured."""
        if not self.steps_seen:
            return None
        first, first_s = self.steps_seen[0]
        last, last_s = self.steps_seen[-1]
        return (last - first) / (last_s - first_s) if last_s > first_s else None

    def note_step(self, step: int, now_s: float) -> None:
        """Note a reported count of steps."""
        newest = self.steps_seen[-1][0] if self.steps_seen else 0
        if step > newest:
            self.steps_seen = (*self.steps_seen[-_REPORTS_TIMED:], (step, now_s))
            self.has_stepped = True
            self.first_step_s = min(self.first_step_s, now_s)

    def label(self, plan: RunSpec) -> str:
        """Return the process's name for messages, with its machine."""
        return with_machine(plan.name_of(self.worker), self.machine)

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
            retired=self.retired,
            machine=self.machine,
            network=self.network,
        )

    def dump(self) -> dict[str, Any]:
        """Return the part that is stored, as JSON."""
        values = {name: getattr(self, name) for name in DURABLE}
        if self.retired:
            values["retired"] = True
        if self.relayed_for:
            values["relayed_for"] = sorted(self.relayed_for)
        if self.machine:
            values["machine"] = self.machine
        if self.network:
            values["network"] = self.network
        if self.kept:
            values["kept"] = [series.model_dump(mode="json") for series in self.kept]
        entry = None if self.entry is None else self.entry.model_dump(mode="json")
        return {**values, "checkpoint_rounds": list(self.checkpoint_rounds), "entry": entry}

    @classmethod
    def load(cls, saved: dict[str, Any], now_s: float) -> MemberRecord:
        """Return a stored record; a live process gets a full lease, and must report again."""
        saved = open_member(saved)
        entry = saved["entry"]
        values = {
            **saved,
            "checkpoint_rounds": tuple(saved["checkpoint_rounds"]),
            "relayed_for": frozenset(saved.get("relayed_for", ())),
            "left_out": tuple(map(tuple, saved["left_out"])),
            "kept": tuple(Series.model_validate(s, strict=False) for s in saved.get("kept", ())),
            "entry": None if entry is None else Entry(**entry),
        }
        record = cls(**values, last_progress_s=now_s, last_report_s=now_s)
        record.settling = record.alive
        return record

    def lease(self) -> dict[str, Any]:
        """Return the fields on which the end of the lease depends, as JSON."""
        return {name: getattr(self, name) for name in _LEASE_FIELDS}

    def resume(self, lease: Mapping[str, Any]) -> None:
        """Restore the fields that `lease` returned."""
        for name in _LEASE_FIELDS:
            setattr(self, name, lease.get(name))
        self.unreached = {int(peer): since_s for peer, since_s in self.unreached.items()}


_LEASE_FIELDS = (
    *("progress", "last_progress_s", "last_report_s", "waiting_for_peer", "starting", "repeats"),
    *("counted_s", "stride", "unreached", "retires_at_s"),
)
DURABLE = (
    *("worker", "role", "address", "incarnation", "nonce", "phase", "cause", "reason"),
    *("checkpoint_rounds", "generation", "round_started", "rounds_completed", "never_saved"),
    *("attempts", "refused_donor", "ever_attached", "left_out"),
)


def check_vacant(record: MemberRecord, now_s: float, plan: RunSpec) -> None:
    """Raise `EventRefused` if a new process wants a peer id whose holder may still be alive.

    A holder without a connection is dialled at once, and the answer decides.
    """
    timeout_s = plan.deadline_s if record.attached else plan.keepalive_s
    is_known = record.attached or record.settling or not record.ever_attached
    if not is_known or now_s - record.last_report_s > timeout_s:
        return
    is_dialled = record.suspicion is not None and record.suspicion.since_s is not None
    if not record.attached and not is_dialled:
        record.suspicion = Suspicion(now_s)
    state = "takes part already" if record.attached else "may still take part"
    raise EventRefused(
        "occupied",
        f"{plan.name_of(record.worker)} {state}, from {record.address}; stop that process, or "
        f"join with another index",
        permanent=False,
    )


def overdue(record: MemberRecord, now_s: float, plan: RunSpec, newest_started: int) -> str | None:
    """Return why a worker's lease has run out; None if it has not.

    Args:
        newest_started: the newest round that a worker, or a joiner's donor, has started. A joiner's
            lease begins with its first round, as the donor may be in a long one before.
    """
    if not record.alive:
        return None
    due_s = record.due_s(plan)
    # Long work may keep a process from reporting; its open connection shows it is alive.
    is_excused = record.attached and now_s <= due_s
    if now_s > record.last_report_s + plan.deadline_s and not is_excused:
        return f"nothing heard for {plan.deadline_s:g} s"
    if record.phase == "waiting":
        return None
    is_before_entry = record.entry is not None and newest_started < record.entry.round
    if record.phase == "joining" and is_before_entry:
        return None
    if record.phase == "running" and record.waiting_for_peer:
        # Its peers may train for longer than any deadline, unless they are in later rounds.
        if record.round_started >= newest_started:
            return None
        due_s += plan.deadline_s
    return _why_overdue(record, plan) if now_s > due_s else None


def allow_to_follow(
    records: Iterable[MemberRecord], round_index: int, now_s: float, plan: RunSpec
) -> None:
    """Leave a deadline of their lease to those that wait in a round which the first one leaves.

    They may rightly have waited for longer than any lease, and report a moment after that one.
    """
    for record in records:
        if record.waiting_for_peer and record.round_started == round_index:
            record.last_progress_s = max(record.last_progress_s, now_s - plan.deadline_s)


def _why_overdue(record: MemberRecord, plan: RunSpec) -> str:
    """Return what a worker has not done in time, and how to allow it more."""
    if record.busy is not None and record.busy.at_most_s is None:
        timeout_s = max(plan.deadline_s, OWN_WORK_PATIENCE_S)
        return (
            f"no progress for {timeout_s:g} s in {record.busy.reason}; check its disk and its "
            f"device"
        )
    if record.busy is not None:
        return (
            f"busy with {record.busy.reason} for longer than the {record.busy.at_most_s:g} s that "
            f"it had asked for, and the deadline of {plan.deadline_s:g} s after them"
        )
    if record.phase == "running" and record.waiting_for_peer:
        return f"no progress for {2 * plan.deadline_s:g} s: it waits for workers in later rounds"
    if record.donor is not None:
        return (
            f"no progress for {plan.deadline_s:g} s with the state of "
            f"{plan.name_of(record.donor)}; check the link between the two"
        )
    if record.starting and plan.founding.first_step > plan.deadline_s:
        return (
            f"no first step within {plan.founding.first_step:g} s; cluster.first_step allows more"
        )
    return (
        f"no progress for {plan.deadline_s:g} s; a loop that does other work between its steps, "
        f"such as evaluation, does it in `with run.busy(reason, at_most=...)`, and is waited for; "
        f"for steps that take as long, set network.deadline to more"
    )


def next_expiry(records: Iterable[MemberRecord], now_s: float, plan: RunSpec) -> float | None:
    """Return the next time at which a lease or an absence may run out; None if none can."""
    times: list[float] = []
    for record in records:
        if record.retires_at_s is not None:
            times.append(record.retires_at_s)
        if not record.alive:
            continue
        due_s = record.due_s(plan)
        times += [record.last_report_s + plan.deadline_s, due_s, due_s + plan.deadline_s]
        times += [since_s + plan.deadline_s for since_s in record.unreached.values()]
        if record.suspicion is not None:
            times.append(record.suspicion.ping_at_s)
    return min((time_s for time_s in times if time_s > now_s), default=None)


class Offer(NamedTuple):
    """The checkpoints that a process can resume from; see `JoinRequest`."""

    run_id: str | None = None
    generation: int = 0
    numbers: tuple[int, ...] = ()
    left_out: tuple[tuple[int, int], ...] = ()

    @classmethod
    def of(cls, labels: Mapping[int, Mapping[str, Any]]) -> Offer:
        """Return the offer of the newest generation among checkpoints.

        Args:
            labels: the labels of each checkpoint by number, with "run_id", "generation" and perhaps
                "left_out".
        """
        if not labels:
            return cls()
        newest = max(label["generation"] for label in labels.values())
        numbers = tuple(sorted(n for n, label in labels.items() if label["generation"] == newest))
        numbers = numbers[-1024:]  # as many as a `JoinRequest` takes
        left_out = tuple((n, worker) for n in numbers for worker in labels[n].get("left_out", ()))
        return cls(labels[numbers[-1]]["run_id"], newest, numbers, left_out)


def rounds_to_resume_from(
    workers: Iterable[MemberRecord], *, num_rounds: int, in_step: bool
) -> dict[int, int] | None:
    """Return the round of each worker's checkpoint to resume from; None if there are none.

    Args:
        in_step: all resume from the same round of the newest generation, and a worker without that
            checkpoint takes a donor's state. Otherwise, with syncers, each resumes from its own
            newest one.
    """
    records = [record for record in workers if record.checkpoint_rounds]
    if not in_step:
        return {record.worker: max(record.checkpoint_rounds) for record in records} or None
    newest = max((record.generation for record in records), default=0)
    records = [record for record in records if record.generation == newest]
    # A worker may complete an average and be lost before its vote arrives. The others then repeat
    # the average without it, and its checkpoint of that round is not of the run's history.
    stale = {pair for record in records for pair in record.left_out}
    held = {
        record.worker: tuple(n for n in record.checkpoint_rounds if (n, record.worker) not in stale)
        for record in records
    }
    chosen = choose_round(held.values(), num_rounds)
    if chosen is None:
        return None
    return {worker: chosen for worker, own in held.items() if chosen in own}


def check_none_left_behind(
    records: Sequence[MemberRecord],
    workers: int,
    num_rounds: int,
    holder: Callable[[int], str],
    away: str,
) -> None:
    """Raise `ConfigError` if none of the first `workers` workers has the state to resume from.

    Args:
        holder: describes where a worker's state is stored, for the message.
        away: says how to do without that state, for the message.
    """
    rounds = rounds_to_resume_from(records, num_rounds=num_rounds, in_step=True)
    if not rounds:
        return
    first = min(rounds)
    if first >= workers:
        raise ConfigError(
            f"the run has reached round {rounds[first]} {holder(first)}, which {workers} workers "
            f"would leave behind; continue with {first + 1} workers until the others have saved "
            f"that state, or {away} to do without it"
        )


def is_superseded(records: Sequence[MemberRecord], record: MemberRecord, num_rounds: int) -> bool:
    """Return whether others have finished, after repeating the last average without a worker."""
    return any(s.phase == "finished" and (num_rounds, record.worker) in s.left_out for s in records)


def check_result(records: Sequence[MemberRecord], request: LeaveRequest, plan: RunSpec) -> None:
    """Raise `EventRefused` for the result of a worker that was evicted before it finished.

    A worker that is frozen or cut off during the last vote may complete that average later, after
    the others have repeated it without this worker. Once one of them has finished, such a result is
    refused for good, and the worker moves it to `superseded/`. The refusal is temporary while they
    run, as they may yet repeat the last average, or be lost.
    """
    record = next((s for s in records if s.worker == request.worker and s.phase == "lost"), None)
    if record is None or record.incarnation != request.incarnation or plan.num_syncers:
        return
    evicted = f"worker {record.worker} was evicted before it finished"
    if is_superseded(records, record, plan.num_rounds):
        text = "the others have repeated the last average without it; their model is the result"
        raise EventRefused(SUPERSEDED, f"{evicted}, and {text}", permanent=True)
    if any(other.phase == "running" for other in records):
        raise EventRefused(UNDECIDED, f"{evicted}, and the others still run", permanent=False)


def choose_round(checkpoints: Iterable[tuple[int, ...]], num_rounds: int) -> int | None:
    """Return the round to resume from: the newest one, or at the earliest the one before it.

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
    others_can_join = can_join and 2 * last > before
    return newest if last >= before or others_can_join else newest - 1


LEFT_IN_ORDER = ("drained", "stopped")  # causes after which a worker does not come back by itself


def new_records(plan: RunSpec, total: int = 0) -> list[MemberRecord]:
    """Return the empty records that a run begins with, or `total` if that is more."""
    return [
        MemberRecord(index, plan.role_of(index)) for index in range(max(plan.num_planned, total))
    ]


def workers_of(records: Iterable[MemberRecord]) -> list[MemberRecord]:
    """Return the workers' records, in order."""
    return [record for record in records if record.role == "worker"]


def free_peer_id(
    records: Sequence[MemberRecord], role: Role, plan: RunSpec, *, held: Container[int] = ()
) -> int | None:
    """Return the first free peer id, for a process that asks for none; None if all are taken.

    Args:
        held: peer ids that are reserved for others.
    """
    free = [s for s in records if s.role == role and not s.alive and s.worker not in held]
    places = plan.places if role == "worker" else ()
    if role == "worker" and plan.founding.max_workers:
        free = [record for record in free if record.worker < plan.num_admitted]
    elif len(places) > plan.num_workers:  # there is room to keep a dead worker's id for its return
        free = [s for s in free if not s.incarnation or s.retired or s.cause in LEFT_IN_ORDER]
    if free:
        return min(free, key=lambda record: (record.phase == "finished", record.worker)).worker
    return next((index for index in places if index >= len(records) and index not in held), None)


def find_peer_id(records: list[MemberRecord], request: JoinRequest, plan: RunSpec) -> MemberRecord:
    """Return the record that a joining process asks for, taken or not; add it if it is new.

    Raises `EventRefused` if the run has no such peer id, or no free one.
    """
    index = request.worker
    role = request.role
    if index is None:
        same = [s.worker for s in records if s.alive and s.nonce == request.nonce]
        index = same[0] if same else free_peer_id(records, role, plan)
        if index is None:
            count = sum(record.role == role for record in records)
            raise EventRefused(
                "full", f"all {count} indices for a {role} are taken", permanent=not count
            )
    if index >= plan.num_admitted or plan.role_of(index) != role:
        more = "its method takes no more while it runs"
        is_beyond_limit = plan.founding.max_workers and index >= plan.num_admitted
        if plan.takes_newcomers and is_beyond_limit:
            more = f"cluster.max_workers allows {plan.founding.max_workers} workers"
        elif plan.takes_newcomers:
            more = f"those that join it while it runs begin with {plan.num_planned}"
        raise EventRefused(
            "identity",
            f"there is no {role} {index}: the run was planned for {plan.num_workers} workers (from "
            f"0) and {plan.num_syncers} syncers after them; {more}",
            permanent=True,
        )
    records += [MemberRecord(new, plan.role_of(new)) for new in range(len(records), index + 1)]
    return records[index]
