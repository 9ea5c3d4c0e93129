"""The membership of a run: a state machine without clock, network or disk.

Its methods take events, with the time at which they happened. Read the result with `view_of`,
`status_of` and `take_pings`. The coordinator around it stores the state before it answers.

The rules:

- Progress (steps, messages, or moving bytes) renews a lease. A worker without progress for
  `deadline_s` is evicted, even if its connection is open. The lease of a joiner begins when the
  others start to wait for it.
- The first step on a state may take longer, as it loads data, compiles, and warms devices up.
- A worker that does other work than steps says for how long at most, and stays a member until
  then. The others are notified.
- A worker that waits for its peers may do so for longer than the deadline, as they may train for
  longer. If all wait for each other, one of them is evicted.
- Two workers that cannot reach each other block an all-reduce. One of them is evicted, and
  comes back when they can (`eviction`).
- A faulty worker blocks it too. It is evicted when half of all blame it, or the others have waited
  for its messages for a few deadlines.
- If a connection is lost, the coordinator dials the worker. If nothing listens there, the worker is
  lost at once; if there is no answer, it is lost as soon as an average waits for it.
- The only worker with the state of the run is never evicted, as the others could not continue.
- A coordinator that gets no report at all assumes that it is cut off itself, and evicts nobody.
- Rounds that a worker may have started keep their members (`member_log`).
- A run in which somebody has trained never begins again from the seed, and goes back far only
  by a person's decision (`resuming`).
- A worker that stays away is retired, and nothing waits for it or its checkpoints (`absence`).
- After a restart the members of rounds stay as they are until each live worker has reported or has
  been evicted.
"""

import math
from dataclasses import replace
from typing import Any

from gossamer.events import Declined
from gossamer.notices import NoticeRecord
from gossamer.runtime.membership import ownership
from gossamer.runtime.membership.absence import Attendance, overstayed, retire_syncers
from gossamer.runtime.membership.checkpoint_plan import first_plan, revised, with_uploads
from gossamer.runtime.membership.donors import (
    awaits_syncer,
    blame_donor,
    choose_donor,
    choose_lender,
    has_nothing_to_add,
)
from gossamer.runtime.membership.eviction import (
    choose_eviction,
    cut_from,
    is_irreplaceable,
    is_missed,
    link_advice,
    note_waits,
    of_overdue,
)
from gossamer.runtime.membership.exchanges import split_of
from gossamer.runtime.membership.lineage import last_generation, restrict
from gossamer.runtime.membership.member_log import MemberLog
from gossamer.runtime.membership.protocol import (
    LEAD_ROUNDS,
    CheckpointPlan,
    EarlyEnd,
    Entry,
    Figures,
    FromProcess,
    JoinRequest,
    LeaveRequest,
    Loss,
    ReassignRequest,
    Report,
    Rollback,
    RunPhase,
    Start,
    WatchRequest,
)
from gossamer.runtime.membership.records import (
    SPOILT,
    MemberRecord,
    Suspicion,
    allow_to_follow,
    check_result,
    check_vacant,
    find_peer_id,
    is_superseded,
    new_records,
    overdue,
    workers_of,
)
from gossamer.runtime.membership.resuming import (
    BucketListing,
    ResumePoint,
    SavedRounds,
    Setback,
    lost_before_reopening,
    newest_state,
)
from gossamer.runtime.membership.spec import EventRefused, Ping, RunSpec
from gossamer.runtime.performance.goodput import Accounts, Effort

KEPT_LOSSES = 32
RETURN_S = 15.0  # within which workers that train find a coordinator that has lost its store


class Membership:
    """The state of a run. Every event takes the time in seconds, which never goes back.

    Args:
        history: somebody has trained in the run before.
        base: incarnations are above it. If those of the run's earlier processes are unknown, a
            random number keeps them from being mistaken for new ones.
    """

    def __init__(
        self, plan: RunSpec, run_id: str, *, history: bool = False, base: int = 0, now_s: float
    ) -> None:
        self.plan = plan
        self._planned_rounds = plan.num_rounds
        self.early_end: EarlyEnd | None = None
        self.holds: dict[tuple[int, int], int] = {}  # for that: by worker and incarnation
        self.run_id = run_id
        self.history = history
        self.base = base
        self.generation = 0  # see `Entry`
        self.rollbacks: tuple[Rollback, ...] = ()
        self.saved = SavedRounds()
        self.attendance = Attendance()
        self.listing = BucketListing()
        self.checkpoints = CheckpointPlan(given=plan.founding.checkpoint_every)
        self.setback: Setback | None = None  # that keeps the run from beginning again
        self.lacks_state = False  # enough processes are here, and nothing to resume from
        self.phase: RunPhase = "gathering"
        self.revision = 0
        self.log = MemberLog((), lead=LEAD_ROUNDS)
        self.seats = new_records(plan)
        self.owners: tuple[int, ...] = ()  # see `ownership`
        self._shortage = ""  # of the syncers' memory, as last told
        self.losses: list[Loss] = []
        self.accounts = Accounts(range(plan.num_workers, plan.num_planned))
        self.leaving: set[int] = set()  # being drained, see `stops`
        self.absent: set[int] = set()  # were waited for in vain before the others joined
        self.declaring: set[int] = set()  # are here, and wait for the others before they join
        self.num_before: int | None = None  # workers of the last round, if the log does not have it
        self.has_long_rounds = False  # when the run was stopped
        self.were_leaving: set[int] = set()  # before a restart; holds if one of them is still there
        self.overdue: dict[int, str] = {}  # by peer id: why its lease is over, if it is kept
        self._gathering_since_s: float | None = None
        self._last_contact_s = now_s
        self._pings: list[Ping] = []
        self._events: list[tuple[str, dict[str, Any]]] = []

    @property
    def has_begun(self) -> bool:
        """Return whether a worker has trained in this run, or has joined with a state of it."""
        is_known = any(record.alive and record.checkpoint_rounds for record in self.seats)
        return self.history or is_known or not self.is_untouched

    @property
    def is_untouched(self) -> bool:
        """Return whether the run has not begun since this membership was made."""
        return self.phase == "gathering" and self.log.newest_started < 0

    @property
    def failure(self) -> str:
        """Return why the run's result has failed; empty if it has not."""
        return next((record.failure for record in self.seats if record.failure), "")

    @property
    def lost_data(self) -> str:
        """Return why the result is spoilt unless a site returns; see `absence`."""
        return self.attendance.failure(self.seats, self.plan.num_rounds)

    @property
    def is_stopping(self) -> bool:
        """Return whether all processes are being drained."""
        return len(self.leaving) == len(self.seats)

    @property
    def awaited(self) -> list[MemberRecord]:
        """Return the planned processes that the run begins with, without retired ones."""
        planned = self.seats[: self.plan.num_planned]
        planned = [record for record in planned if record.alive or record.worker not in self.absent]
        present = [record for record in planned if not record.retired]
        if not self.plan.moves_fragments:
            return present
        workers = workers_of(present)
        syncers = self.plan.syncers_for({record.worker for record in workers})
        return workers + [self.seats[syncer] for syncer in sorted(syncers)]

    @property
    def num_expected(self) -> int:
        """Return the workers with which a run that has grown resumes, if they come in time; else 0.

        Any of them may have the newest state, unless syncers have it.
        """
        plan = self.plan
        if plan.num_syncers:
            return 0
        last = self.log.of_round(max(0, self.log.newest_started)).workers
        if not last and self.num_before is None:  # without a store, the run may have had all
            return self.history * (plan.founding.max_workers or 0)
        if not last:
            return min(self.num_before or 0, plan.founding.max_workers or 0)
        left = [
            r.worker for r in self.seats[: plan.num_admitted] if r.worker in last and not r.retired
        ]
        return len(left) if max(left, default=0) >= plan.num_planned else 0

    @property
    def begins_at_s(self) -> float:
        """Return from when fewer workers are enough to begin; infinity if nobody waits for that."""
        since_s = self._gathering_since_s
        if self.phase != "gathering" or since_s is None:
            return math.inf
        takes_fewer = self.plan.founding.min_workers or self.num_expected
        if not takes_fewer:
            return math.inf
        least_s = RETURN_S if self.base else 0.0  # others may train, and be further on
        return since_s + max(self.plan.founding.start_timeout, least_s)

    @property
    def unheard_rounds(self) -> int:
        """Return how many rounds may pass until all know of a change; 0 if rounds are long.

        A worker that began a round before it learnt that it is left out would do that round alone;
        a donor that learns too late of its joiner has no state of the joiner's first round.
        """
        stride = max(
            (record.stride for record in self.seats if record.phase == "running"), default=0
        )
        return 2 * stride if stride > 1 else 0

    # ------------------------------------------------------------------------------------ events

    def join(self, request: JoinRequest, now_s: float) -> MemberRecord:
        """Let a process join, and return its record. Raises `EventRefused`."""
        if request.run_id is not None and request.run_id != self.run_id:
            raise EventRefused(
                "run",
                f"this state belongs to run {request.run_id}, and the coordinator holds run "
                f"{self.run_id}; join without it (another --out), or start the coordinator of that "
                f"run",
                permanent=True,
            )
        if last_generation(request.rollbacks) > last_generation(self.rollbacks):
            self.go_back(request.rollbacks, now_s)
        generation = max(self.generation, last_generation(self.rollbacks))
        done = max(request.checkpoint_rounds, default=0) if request.role == "worker" else 0
        if done > self.plan.num_rounds and request.generation >= generation:
            raise EventRefused(
                "configuration",
                f"this worker has done {done} rounds, and the run has only {self.plan.num_rounds}; "
                f"start all processes with {done} rounds or more",
                permanent=True,
            )
        record = self._record_for(request, now_s)
        if record.alive and record.nonce == request.nonce:
            return record
        fresh = MemberRecord(record.worker, record.role, cause=record.cause, reason=record.reason)
        fresh.address = request.address
        fresh.machine = request.machine
        fresh.network = request.network
        fresh.relayed_for = record.relayed_for  # until the workers report better paths
        fresh.nonce = request.nonce
        fresh.saving = request.saving
        fresh.incarnation = max(record.incarnation, self.base) + 1
        fresh.phase = "waiting"
        fresh.attempts = record.attempts
        fresh.last_progress_s = now_s
        fresh.refused_donor = record.refused_donor
        fresh.has_stalled = record.has_stalled
        fresh.unreached = record.unreached  # until it reports its own
        fresh.never_saved = record.never_saved
        fresh.has_stepped = record.has_stepped
        if request.run_id is not None:
            fresh.checkpoint_rounds = request.checkpoint_rounds
            fresh.generation = request.generation
            fresh.left_out = request.left_out
            fresh.kept = request.kept
            restrict(fresh, self.rollbacks)
            # A syncer's are no sign of training: it saves its start values before anybody trains.
            self.history = self.history or done > 0
        self.seats[record.worker] = fresh
        self._note_contact(fresh, now_s)
        self.enter(fresh, "wait")
        self._advance(now_s)
        return fresh

    def attach(self, request: WatchRequest, now_s: float) -> None:
        """Handle a process's subscription to the views. Raises `EventRefused` if it was evicted."""
        record = self.living(request)
        record.attached = True
        record.ever_attached = True
        self._note_contact(record, now_s)
        record.settling = False
        record.last_progress_s = now_s
        self._note_rounds(record, request.round_started, request.rounds_completed, now_s)
        self._advance(now_s)

    def detach(self, worker: int, incarnation: int, now_s: float) -> None:
        """Note that a worker's connection is lost."""
        if worker >= len(self.seats):  # a newcomer from before the store was lost
            return
        record = self.seats[worker]
        if record.incarnation == incarnation and record.attached:
            record.attached = False
            record.occupy(None, now_s)  # a lease begins: nobody knows whether it is busy still
            if record.alive:
                record.suspicion = Suspicion(now_s)
                self._ping_suspects(now_s)

    def pinged(self, worker: int, incarnation: int, answer: str, now_s: float) -> None:
        """Handle the result of dialling: "accepted", "refused" (nobody listens) or "silent".

        For a process that cannot be dialled it is "absent" if that has not connected again.
        """
        if worker >= len(self.seats):  # a newcomer from before the store was lost
            return
        record = self.seats[worker]
        suspicion = record.suspicion
        is_dialled = suspicion is not None and suspicion.since_s is not None
        if record.incarnation != incarnation or not is_dialled:
            return
        record.suspicion = Suspicion(now_s + self.plan.keepalive_s)
        # Accepted: it lives, or hangs, or is about to end: dialled again until it is attached.
        if answer == "refused":
            self._lose(record, "crash", f"its process at {record.address} has ended", now_s)
        elif answer == "absent":
            why = "its process has ended, or its link or its proxy is down"
            self._lose(record, "crash", why, now_s)
        elif (
            answer == "silent"  # perhaps at once, as where a route is missing for a moment
            and now_s - record.last_report_s >= self.plan.keepalive_s
            and is_missed(self.seats, worker)
        ):
            self._lose(record, "silent", f"{record.address} is out of reach", now_s)
        self._advance(now_s)

    def report(self, report: Report, now_s: float) -> None:
        """Handle a process's report. Raises `EventRefused` if it was evicted."""
        record = self.living(report)
        self._note_contact(record, now_s)
        if report.progress > record.progress:
            record.progress = report.progress
            record.last_progress_s = now_s
        record.occupy(report.busy, now_s)
        record.starting = report.starting
        record.kept = report.kept
        is_news = (record.saving, record.round_started) != (report.saving, report.round_started)
        record.saving = report.saving
        self.saved.note(record, self.generation)
        record.trains = report.trains
        steps = report.step if report.steps_here is None else report.steps_here
        record.note_step(steps, now_s)
        record.waiting_for_peer = report.waiting
        record.repeats = report.repeats
        record.unreached = {peer: record.unreached.get(peer, now_s) for peer in report.unreached}
        record.figures = {name: getattr(report, name) for name in Figures.model_fields}
        record.pairs = tuple(pair for pair in report.pairs if pair.destination == record.worker)
        record.pairs_left_out = report.pairs_left_out
        self._note_effort(record, report.effort, now_s)
        if record.phase == "running":  # a joiner begins in the middle
            every_s = self.plan.report_every_s
            since_s = now_s - record.counted_s
            rounds = (
                report.round_started - record.round_started
            )  # after an outage: of a longer time
            record.stride = math.ceil(rounds * every_s / max(every_s, since_s))
        self._note_rounds(record, report.round_started, report.rounds_completed, now_s)
        note_waits(self.seats, record, report.in_vain_s, now_s)
        # A worker that is being drained, and does not know it yet, blames the others wrongly.
        is_member = record.worker in self.log.of_round(max(0, record.round_started))
        record.blame = report.blame if is_member else None
        if record.blame is not None:
            self._evict_blocker(now_s)
        if is_news and report.saving.round_s:
            self._plan_checkpoints()
        self._advance(now_s)

    def reassign(self, request: ReassignRequest, now_s: float) -> None:
        """Find another donor and round for a joiner that its donor's state does not reach."""
        self.living(request)
        if request.joiner >= len(self.seats):
            return
        record = self.seats[request.joiner]
        entry = record.entry
        if entry is None or entry.start != "donor":
            return
        if record.phase != "joining" or entry.attempt != request.attempt:
            return  # it has been settled otherwise
        if request.worker not in (record.worker, entry.donor):
            raise EventRefused(
                "identity",
                f"worker {request.worker} is no part of worker {record.worker}'s joining",
                permanent=True,
            )
        record.refused_donor = entry.donor
        about = dict(Declined(worker=record.worker, donor=entry.donor, reason=request.reason))
        self._events.append(("declined", about))
        self._requeue(record)
        self._advance(now_s)

    def leave(self, request: LeaveRequest, now_s: float) -> None:
        """Handle a process's notice that it leaves, as it has finished or for another reason."""
        if request.cause == "finished" and request.run_id == self.run_id:
            check_result(self.seats, request, self.plan)
        record = self.living(request)
        if not record.alive:
            return
        self._note_effort(record, request.effort, now_s)
        if request.kept is not None:
            record.kept = request.kept
        self.saved.note(record, self.generation)
        if request.cause == "out_of_sync":
            self.saved.note_failed_start(record)
        if request.cause == "finished":
            self.accounts.end(record.worker, "finished")
            self.attendance.note(record.worker, self.plan.num_rounds)
            record.phase = "finished"
            record.suspicion = None
            record.settling = False
            record.left_out += tuple((self.plan.num_rounds, other) for other in request.left_out)
            record.mixing = request.mixing
            if request.failure:
                self._spoil(record, request.failure)
            elif record.cause == SPOILT:  # of the process before it
                record.cause = ""
                record.reason = ""
            self.revision += 1
        else:
            was_draining = record.worker in self.leaving
            self._lose(record, request.cause, request.reason, now_s)
            if record.cause == "drained" and not (was_draining and self._has_staying_worker()):
                record.cause = "stopped"  # with the run, or by a signal: it is awaited
                record.retired = False
        self._advance(now_s)

    def remove(self, peer_id: int, cause: str, reason: str, now_s: float) -> None:
        """Evict the process with this peer id, if there is one, even if it is irreplaceable."""
        if peer_id < len(self.seats) and self.seats[peer_id].alive:
            self._lose(self.seats[peer_id], cause, reason, now_s)
            self._advance(now_s)

    def retire(self, record: MemberRecord, reason: str, *, is_drained: bool = False) -> None:
        """Stop counting on a worker that is away, and on the checkpoints that it has."""
        record.retired = True
        record.retires_at_s = None
        self.accounts.retire(record.worker)
        saved = self.saved.retire(record.worker)
        if saved > max(self.saved.by_worker.values(), default=0) and self.phase == "gathering":
            reason += f"; the run no longer waits for its checkpoint of round {saved}"
        retire_syncers(self.seats, self.plan)
        fields = {"worker": record.worker, "reason": reason, "is_drained": is_drained}
        self._events.append(("retired", fields))
        self.revision += 1

    def set_early_end(self, end: EarlyEnd | None) -> None:
        """Publish a request to end the run, or the decision on it; None withdraws both."""
        if end != self.early_end:
            self.early_end = end
            self.holds = {}
            last = self._planned_rounds
            if end is not None and end.round is not None:
                last = end.round
            self.plan = replace(self.plan, num_rounds=last)
            self.revision += 1

    def go_back(self, rollbacks: tuple[Rollback, ...], now_s: float) -> None:
        """Take rollbacks, unless newer ones are known; evict all if the run is from before them."""
        self.rollbacks = max(self.rollbacks, rollbacks, key=last_generation)
        if self.generation >= last_generation(self.rollbacks):
            return
        reason = f"the run goes back to round {self.rollbacks[-1].to_round}"
        self.saved = SavedRounds()
        self.leaving = set()
        self.set_early_end(None)
        for record in self.seats:
            if record.alive:
                self._lose(record, "stopped", reason, now_s)
            elif record.phase == "finished":
                record.phase = "lost"
                record.cause = "stopped"
                record.reason = reason
                record.entry = None
            record.rounds_completed = 0
            restrict(record, self.rollbacks)
        self.phase = "gathering"
        self.history = True
        self._gathering_since_s = None
        self.revision += 1

    def accept_setback(self, rollbacks: tuple[Rollback, ...], now_s: float) -> None:
        """Begin again with the workers that wait, as a person has given the later rounds up."""
        self.saved = SavedRounds()
        self.rollbacks = rollbacks
        for record in self.seats:
            restrict(record, rollbacks)
        self._advance(now_s)

    def heard_until(self, time_s: float) -> None:
        """Note a contact with any worker at `time_s`: the coordinator was not cut off then."""
        self._last_contact_s = max(self._last_contact_s, time_s)

    def tick(self, now_s: float) -> None:
        """Do what is due: end leases, dial lost connections, begin without missing workers."""
        self._ping_suspects(now_s)
        self._publish_busy(now_s)
        if self.owners and self.plan.moves_fragments:
            ownership.watch_links(self.seats, self.plan, now_s)
        has_contact = now_s - self._last_contact_s <= self.plan.deadline_s / 2
        self.overdue = {}
        for record in self.seats:
            reason = overdue(record, now_s, self.plan, self._pace_of(record))
            if reason is not None and has_contact and not is_irreplaceable(self.seats, record):
                blame_donor(self.seats, record, now_s, self.plan)
                _, cause, reason = of_overdue(self.seats, record, reason, now_s, self.plan)
                self._lose(record, cause, reason, now_s)
            elif reason is not None:
                self.overdue[record.worker] = reason
        if has_contact:
            self._evict_blocker(now_s)
        self._advance(now_s)

    def take_pings(self) -> list[Ping]:
        """Return the processes to dial now."""
        pings = self._pings
        self._pings = []
        return pings

    def take_events(self) -> list[tuple[str, dict[str, Any]]]:
        """Return the events since the last call, for the log: (kind, fields)."""
        events = self._events
        self._events = []
        return events

    # -------------------------------------------------------------------------------------- helpers

    def _record_for(self, request: JoinRequest, now_s: float) -> MemberRecord:
        """Return the record for a joining process, and evict a silent previous holder."""
        stops = self.is_stopping
        record = find_peer_id(self.seats, request, self.plan)
        if stops:
            self.leaving |= set(range(len(self.seats)))
        if record.alive and record.nonce != request.nonce:
            check_vacant(record, now_s, self.plan)
            reason = f"a new process at {request.address} took over"
            self._lose(record, "replaced", reason, now_s)
        return record

    def living(self, request: FromProcess) -> MemberRecord:
        """Return the record of a request's sender. Raises `EventRefused` if it was evicted."""
        worker = request.worker
        if request.run_id != self.run_id:
            raise EventRefused(
                "run",
                f"the coordinator holds run {self.run_id}, not {request.run_id}",
                permanent=False,
            )
        if len(self.seats) <= worker < self.plan.num_peers:  # the store was lost; it joins again
            raise EventRefused("expelled", f"worker {worker} is not known here", permanent=True)
        if worker >= len(self.seats):
            raise EventRefused("identity", f"there is no worker {worker}", permanent=True)
        record = self.seats[worker]
        if record.incarnation != request.incarnation or record.phase == "lost":
            why = record.reason or "a new process has taken its index"
            name = self.plan.name_of(worker)
            raise EventRefused("expelled", f"{name} was evicted: {why}", permanent=True)
        if record.settling and self.were_leaving:
            self.leaving = self.leaving | self.were_leaving
            self.were_leaving = set()
            self.revision += 1
        return record

    def _note_contact(self, record: MemberRecord, now_s: float) -> None:
        """Record a contact with a process. All leases restart after a long silence of all."""
        if now_s - self._last_contact_s > self.plan.deadline_s / 2:
            for other in self.seats:
                other.last_report_s = now_s
                other.last_progress_s = now_s
                other.in_vain_s = {}
        self._last_contact_s = now_s
        record.last_report_s = now_s
        # Without a watch stream, only dialling shows that a process has ended.
        dial_at_s = now_s + self.plan.keepalive_s
        record.suspicion = None if record.attached else Suspicion(dial_at_s)

    def _note_effort(self, record: MemberRecord, effort: Effort | None, now_s: float) -> None:
        """Enter a process's times in the accounts of goodput."""
        if effort is not None and record.phase in ("joining", "running"):
            is_founder = record.entry is not None and record.entry.start != "donor"
            self.accounts.note(record.worker, effort, now_s, is_founder=is_founder)

    def _plan_checkpoints(self) -> None:
        """Revise the rounds to save and to keep, once each running worker has reported."""
        workers = [record for record in workers_of(self.seats) if record.phase == "running"]
        if all(record.figures for record in workers):
            given = self.plan.founding.checkpoint_every
            lead = LEAD_ROUNDS + self.unheard_rounds
            plan = with_uploads(revised(self.checkpoints, given, workers, lead), self.seats)
            if plan != self.checkpoints:
                self.revision += 1
            self.checkpoints = plan

    def _evict_blocker(self, now_s: float) -> None:
        """Evict one worker if a round cannot be completed with it."""
        left_out = choose_eviction(self.seats, now_s, self.plan)
        if left_out is not None and not is_irreplaceable(self.seats, self.seats[left_out.worker]):
            self._lose(self.seats[left_out.worker], left_out.cause, left_out.reason, now_s)

    def _ping_suspects(self, now_s: float) -> None:
        for record in self.seats:
            suspicion = record.suspicion
            if not record.alive or suspicion is None or suspicion.since_s is not None:
                continue
            if suspicion.ping_at_s <= now_s:
                record.suspicion = Suspicion(suspicion.ping_at_s, now_s)
                self._pings.append(Ping(record.worker, record.incarnation, record.address))

    def _publish_busy(self, now_s: float) -> None:
        """Publish which workers are busy, unless that is over within a moment."""
        for record in self.seats:
            busy = record.busy if record.alive else None
            is_published = (
                busy is not None and now_s - record.busy_since_s >= self.plan.deadline_s / 8
            )
            if is_published != record.busy_told:
                record.busy_told = is_published
                self.revision += 1
                if busy is not None and is_published:
                    about = busy.model_dump(mode="json", exclude={"number"})
                    self._events.append(("busy", {"worker": record.worker, **about}))

    def _pace_of(self, record: MemberRecord) -> int:
        """Return the newest round that has begun; for a joiner, that its donor has begun."""
        entry = record.entry if record.phase == "joining" else None
        if entry is None or entry.donor is None or self.seats[entry.donor].role == "syncer":
            return self.log.newest_started
        return self.seats[entry.donor].round_started

    def _has_staying_worker(self) -> bool:
        """Return whether a worker is running that is not being drained."""
        workers = workers_of(self.seats)
        return any(s.phase == "running" and s.worker not in self.leaving for s in workers)

    def _early_joiners(self) -> list[MemberRecord]:
        """Return the joiners whose first round has not begun: nobody waits for them yet."""
        joiners = [record for record in self.seats if record.phase == "joining"]
        return [s for s in joiners if s.entry is not None and self._pace_of(s) < s.entry.round]

    def _note_rounds(
        self, record: MemberRecord, round_started: int, rounds_completed: int, now_s: float
    ) -> None:
        """Record the rounds that a process has started and completed."""
        if round_started >= self.plan.num_rounds or rounds_completed > self.plan.num_rounds:
            raise EventRefused(
                "malformed",
                f"{rounds_completed} rounds completed and round {round_started} started, of "
                f"{self.plan.num_rounds}",
                permanent=True,
            )
        early = self._early_joiners()
        passed = round_started - record.round_started
        if passed > 0:
            record.round_s = max(0.0, now_s - record.round_began_s) / passed
            record.round_began_s = now_s
        record.round_started = max(record.round_started, round_started)
        record.rounds_completed = max(record.rounds_completed, rounds_completed)
        record.counted_s = now_s
        takes_part = record.phase in ("joining", "running", "finished")
        if self.phase == "running" and record.role == "worker" and takes_part:
            if record.round_started > self.log.newest_started:
                allow_to_follow(self.seats, self.log.newest_started, now_s, self.plan)
            self.log.start(record.round_started)
            # The first checkpoint is there when the round after it begins.
            self.history = self.history or round_started > 0
        still_early = self._early_joiners() if early else []
        for joiner in early:
            if joiner not in still_early:
                joiner.last_progress_s = now_s  # a lease begins
        entry = record.entry
        has_done_round = entry is not None and rounds_completed > entry.round
        if record.alive and takes_part and has_done_round:
            self.attendance.note(record.worker, rounds_completed)
        if record.phase == "joining" and entry is not None and round_started >= entry.round:
            record.phase = "running"
            record.refused_donor = None
            record.has_stalled = False
            self._events.append(("joined", entry.model_dump(mode="json")))
            self.revision += 1

    def enter(
        self, record: MemberRecord, start: Start, round_index: int = 0, donor: int | None = None
    ) -> None:
        """Set how a worker gets its state."""
        if start == "donor":
            record.attempts += 1
        record.entry = Entry(
            worker=record.worker,
            incarnation=record.incarnation,
            start=start,
            round=round_index,
            donor=donor,
            attempt=record.attempts,
            generation=self.generation,
        )
        if start in ("seed", "checkpoint") and not self.plan.num_syncers:
            self.attendance.go_back(round_index)
        event = record.entry.model_dump(mode="json")
        goes_back = start == "checkpoint" and record.generation < last_generation(self.rollbacks)
        if goes_back and not any(s.phase == "running" and s.round_started >= 0 for s in self.seats):
            self.attendance.go_back(self.rollbacks[-1].to_round)
        if goes_back and record.role == "syncer":  # only it knows which merge that round means
            event |= {"start": "rollback", "round": self.rollbacks[-1].to_round}
        self._events.append(("entry", event))
        self.revision += 1

    def _spoil(self, record: MemberRecord, failure: str) -> None:
        """Mark the result of a finished process as spoilt."""
        record.cause = SPOILT
        record.reason = failure
        self._events.append((SPOILT, {"worker": record.worker, "message": failure}))

    def _requeue(self, record: MemberRecord) -> None:
        """Return a joiner to the queue, to wait for another donor."""
        self.log.evict(record.worker)
        record.phase = "waiting"
        self.enter(record, "wait")

    def _lose(self, record: MemberRecord, cause: str, reason: str, now_s: float) -> None:
        """Take a worker out of the run, and find other donors for its joiners.

        The leases of workers that wait for peers restart, as they could make no progress.
        """
        if record.role == "syncer" and record.entry is not None and record.entry.start != "wait":
            record.never_saved = record.entry.start == "seed" and not record.rounds_completed
        record.phase = "lost"
        record.cause = cause
        record.reason = reason
        record.attached = False
        record.settling = False
        record.suspicion = None
        record.entry = None
        self.overdue.pop(record.worker, None)
        has_ended_while_leaving = record.worker in self.leaving and cause in ("crash", "stopped")
        if has_ended_while_leaving and self._has_staying_worker():
            record.cause = "drained"  # all the same, so it is not awaited
        record.retired = record.cause == "drained"
        self.accounts.end(record.worker, record.cause)
        if not self.is_stopping:  # a drain does not apply to the next process with this id
            self.leaving.discard(record.worker)
        if len(self.were_leaving) < len(self.seats):
            self.were_leaving.discard(record.worker)
        if cause == "drained":
            self.log.end(record.worker)
        else:
            self.log.evict(record.worker)
        loss = Loss(
            worker=record.worker,
            incarnation=record.incarnation,
            cause=cause,
            reason=reason,
            round=self.log.newest_started,
        )
        self.losses = [*self.losses, loss][-KEPT_LOSSES:]
        self._events.append(("lost", loss.model_dump(mode="json")))
        for other in self.seats:
            # It may be waiting for a receipt from a silent one, which its reports do not show.
            lately_s = now_s - self.plan.deadline_s / 2
            alone_is_heard = record.last_report_s < lately_s <= other.last_report_s
            exchanges = other.phase == "running" and not other.trains and other.busy is None
            may_await_receipt = alone_is_heard and exchanges
            if other.waiting_for_peer or may_await_receipt:
                other.last_progress_s = now_s
            if other.donor == record.worker:
                self._requeue(other)
        self.revision += 1

    # ----------------------------------------------------------------------------------- progress

    def _advance(self, now_s: float) -> None:
        """Make every decision that is possible now."""
        self.setback = None
        if self.phase == "ended":
            self._turn_away()
            return
        if any(record.settling for record in self.seats):
            return
        if self.has_begun:
            self._retire_overstayed(now_s)
        if self.phase == "running":
            self._end_or_gather()
        may_start = self.phase == "gathering" and not self.is_stopping
        if may_start:
            self._start_run(now_s)
        if self.phase == "running":
            self._drop_departed()
            self._admit_syncers(now_s)
            if self.plan.moves_fragments:
                self._revise_owners(now_s, is_start=may_start)
            self._serve_joiners()

    def _retire_overstayed(self, now_s: float) -> None:
        for record in overstayed(self.seats, self.plan, now_s, self.declaring):
            away_s = self.plan.founding.retire_after
            self.retire(record, f"it has been away for {away_s:g} s (cluster.retire_after)")
        retire_syncers(self.seats, self.plan)
        for record in self.seats:
            if record.retired:
                self.saved.retire(record.worker)

    def _end_or_gather(self) -> None:
        """If no worker runs any more, end the run or wait for workers to begin again."""
        workers = workers_of(self.seats)
        if any(record.phase == "running" for record in workers):
            return
        for record in self.seats:
            if record.phase == "joining":
                self._requeue(record)
        self.revision += 1
        # With syncers one learner may finish long before those that a stop has interrupted.
        stopped = self.is_stopping and ("lost", "stopped") in {(s.phase, s.cause) for s in workers}
        is_interrupted = stopped and self.plan.num_syncers
        if any(s.phase == "finished" for s in workers) and not is_interrupted:
            self.phase = "ended"
            if self.lost_data and not any(record.failure for record in workers):
                self._spoil(next(s for s in workers if s.phase == "finished"), self.lost_data)
            self._check_mixing()
            self._turn_away()
        else:
            self.phase = "gathering"
            self._gathering_since_s = None
            self.absent = lost_before_reopening(workers)

    def _check_mixing(self) -> None:
        """Mark the result as spoilt if the workers ended in groups, which none of them can see."""
        finished = [record for record in workers_of(self.seats) if record.phase == "finished"]
        mixing = {record.worker: record.mixing for record in finished if record.mixing is not None}
        # After a restart it may lack the exchanges that join two groups.
        if len(mixing) < len(finished) or any(record.failure for record in finished):
            return
        split = split_of(mixing)
        if split is not None:
            group, since = split
            names = ", ".join(map(str, group[:8]))
            if len(group) > 8:
                names += " and more"
            self._spoil(
                self.seats[min(mixing.keys() & group)],
                f"workers {names} have not mixed with the others from round {since} on, and the "
                f"models have drifted apart: {link_advice(finished)}",
            )

    def _turn_away(self) -> None:
        """End the run for the processes that still wait, unless they have its last state."""
        last = self.plan.num_rounds
        for record in [record for record in self.seats if record.phase == "waiting"]:
            has_state = last in record.checkpoint_rounds and record.generation == self.generation
            if (
                record.role == "worker"
                and has_state
                and not is_superseded(self.seats, record, last)
            ):
                self.log.add(record.worker, last)
                record.phase = "running"
                self.enter(record, "checkpoint", last)
            else:
                record.phase = "finished"
                self.enter(record, "over")

    def _gathered(self, now_s: float) -> list[MemberRecord]:
        """Return the processes that can begin; an empty list while there are too few."""
        plan = self.plan
        ready = [record for record in self.seats if record.phase == "waiting" and record.attached]
        workers = [record for record in ready if record.role == "worker"]
        if not workers:
            self._gathering_since_s = None
            return []
        if self._gathering_since_s is None:
            self._gathering_since_s = now_s
        needed = len(workers_of(self.awaited))
        if now_s < self.begins_at_s:
            needed = max(needed, self.num_expected)
        elif plan.founding.min_workers is not None:
            needed = min(needed, plan.founding.min_workers)
        complete = len(workers) >= needed
        # A syncer that is running already keeps its state.
        here = {s.worker for s in self.seats if s in ready or s.phase == "running"}
        complete = complete and here.issuperset(plan.syncers_for(here))
        return ready if complete else []

    def _resume_point(self, ready: list[MemberRecord], now_s: float) -> ResumePoint | None:
        """Return the state to begin with; None while there is none that is new enough."""
        if self.plan.has_bucket and self.listing.is_pending(now_s):
            return None
        running = {s.worker: s for s in self.seats if (s.role, s.phase) == ("syncer", "running")}
        source = newest_state([*ready, *running.values()], self.listing, self.rollbacks, self.plan)
        has_all_merges = not running.keys().isdisjoint(source.lenders.values())
        if source.rounds and not has_all_merges:
            every = self.checkpoints.every
            self.setback = self.saved.setback(workers_of(ready), source.rounds, every, self.listing)
        self.lacks_state = self.history and not source.rounds
        return None if self.setback or self.lacks_state else source

    def _warn_of_rounds_given_up(self, resumed_round: int) -> None:
        if any((s.role, s.phase) == ("syncer", "running") for s in self.seats):
            return  # such a syncer keeps the merges
        if text := self.saved.given_up(resumed_round):
            self._events.append(("warning", {"code": "rounds_given_up", "message": text}))

    def _start_run(self, now_s: float) -> None:
        """Start the run, from the seed or from checkpoints, if there are enough processes."""
        ready = self._gathered(now_s)
        workers = [record for record in ready if record.role == "worker"]
        self.lacks_state = self.lacks_state and bool(workers)
        source = self._resume_point(ready, now_s) if workers else None
        if source is None:
            return
        rounds = source.rounds or None
        if rounds:
            self._warn_of_rounds_given_up(max(rounds.values()))
        self.saved = SavedRounds(dict(rounds or {}))
        self.listing.note_start(source)
        start: Start = "seed"
        if rounds is None:
            rounds = {record.worker: 0 for record in workers}
            # Syncers that have a checkpoint resume from it, in `_admit_syncers`.
            founders = [s for s in ready if s.role == "worker" or not s.checkpoint_rounds]
        else:
            start = "checkpoint"
            self.history = self.history or max(rounds.values()) > 0
            founders = [record for record in workers if record.worker in rounds]
            self.generation = 1 + max(self.generation, source.generation)
            if self.rollbacks and self.generation == last_generation(self.rollbacks) + 1:
                self._events.append(("rollback", self.rollbacks[-1].event()))
                self.accounts.go_back(self.rollbacks[-1].to_round)  # syncers go back too
        self.checkpoints = first_plan(self.plan.founding.checkpoint_every, workers, rounds.values())
        members = tuple(rounds)
        round_index = min(rounds.values())
        if not self.plan.num_syncers:  # which keep what was merged
            self.accounts.go_back(round_index)
        is_first_start = start == "seed" and self.log.newest_started < 0
        if is_first_start and not self.log.of_round(0).workers:
            self.log = MemberLog(members, lead=LEAD_ROUNDS)
        else:
            self.log.restart(round_index, members)
            self.log.start(max(rounds.values()) - 1)
        self.phase = "running"
        self.absent = set()
        for record in workers_of(self.seats):
            if not record.alive:  # the run has continued without its state
                record.rounds_completed = 0
                record.checkpoint_rounds = ()
        for record in founders:
            first = rounds.get(record.worker, 0)
            record.phase = "running"
            record.round_started = first - 1
            record.last_progress_s = now_s
            record.last_report_s = now_s
            self.enter(record, start, first, source.lenders.get(record.worker))
        if round_index >= self.plan.num_rounds:
            self.phase = "ended"  # the founders have the last state, and say so
            self._turn_away()

    def _drop_departed(self) -> None:
        """Plan later rounds without the workers that are gone."""
        for worker in self.log.expected():
            if self.seats[worker].phase in ("waiting", "lost"):
                self.log.remove(worker)
                self.revision += 1
        workers = workers_of(self.seats)
        rounds = [s.round_started for s in workers if s.phase == "running"]
        self.log.forget(max(0, min(rounds, default=0) - 1))

    def _is_ready(self, record: MemberRecord) -> bool:
        return record.phase == "waiting" and record.attached and record.worker not in self.leaving

    def _admit_syncers(self, now_s: float) -> None:
        syncers = self.seats[self.plan.num_workers : self.plan.num_planned]
        for record in filter(self._is_ready, syncers):
            record.phase = "running"
            record.last_progress_s = now_s  # a lease begins, however long it has waited
            if record.checkpoint_rounds:
                self.enter(record, "checkpoint", max(record.checkpoint_rounds))
            else:
                self.enter(record, "seed" if record.never_saved else "learners")

    def _revise_owners(self, now_s: float, *, is_start: bool) -> None:
        """Divide the fragments among the running syncers, and retire absent ones without any."""
        plan = self.plan
        before = ownership.first_owners(self.seats) if is_start else self.owners
        is_last_round = self.log.newest_started + 1 >= plan.num_rounds
        is_ending = is_last_round or bool(self.leaving or self.early_end)
        self.owners = ownership.revised_owners(before, self.seats, plan, now_s, is_ending=is_ending)
        for syncer in self.seats[plan.num_workers : plan.num_planned]:
            syncer.retired = syncer.phase == "lost" and syncer.worker not in self.owners
        if self.owners != before:
            self.revision += 1
        moves = ownership.describe_moves(before, self.owners, self.seats, plan, now_s)
        if moves and not self.is_stopping:
            self._events.append(NoticeRecord("fragments_moved", moves, "info").event())
        shortage = ownership.describe_shortage(self.owners, self.seats)
        if shortage and shortage != self._shortage and not self.is_stopping:
            self._events.append(NoticeRecord("syncers_lack_memory", shortage, "error").event())
        self._shortage = shortage

    def _serve_joiners(self) -> None:
        """Assign donors to joiners, as far as there are any."""
        for record in workers_of(self.seats):
            shares_data = self.attendance.data_weights is None
            if shares_data and has_nothing_to_add(self.seats, record, self.plan):
                self._requeue(record)  # or the run's end would wait for it
            if not self._is_ready(record) or cut_from(self.seats, record):
                continue
            if awaits_syncer(self.seats, record, self.plan, self.owners):
                continue
            lead = LEAD_ROUNDS + self.unheard_rounds
            loan = None
            if not self.early_end:
                loan = choose_lender(self.seats, record, self.plan, self.owners)
            choice = loan or choose_donor(
                self.seats,
                record,
                self.plan,
                self.log.newest_started,
                lead=lead,
                leaving=self.leaving,
            )
            if choice is None:  # it waits; where it is too late: until `_turn_away` at the end
                continue
            donor, first = choice
            self.log.add(record.worker, first)
            record.phase = "joining"
            self.enter(record, "donor", first, donor)
