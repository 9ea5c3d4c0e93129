"""The membership of a run: a state machine without clock, network or disk.

Its methods take events, with the time at which they happened. Read the result with `view_of`,
`status_of` and `take_pings`. The coordinator around it stores the state before it answers.

The rules:

- Progress renews a lease. A worker without progress for `deadline_s` is given up, even if its
  connection is open. The lease of a joiner begins when the others start to wait for it.
- The first step on a state may take longer, as it loads data, compiles, and warms devices up.
- A worker that does other work than steps says for how long at most, and keeps its place until
  then. The others are told.
- A worker that waits for its peers may do so for longer than the deadline, as they may train for
  longer. If all wait for each other, one of them has to leave.
- Two workers that cannot reach each other block an average over all. One of them has to leave, and
  comes back when they can (`standstill`).
- A faulty worker blocks it too. It has to leave when most others blame it, or have waited for its
  messages for a few deadlines.
- If a connection is lost, the coordinator dials the worker. If nothing listens there, the worker is
  lost at once; if there is no answer, it is lost as soon as an average waits for it.
- The only worker with the state of the run is never given up, as the others could not continue.
- A coordinator that hears from no worker at all takes itself for cut off, and gives nobody up.
- Rounds that a worker may have started keep their members (`members.log`).
- A run in which somebody has trained never begins again from the seed.
- After a restart the members of rounds stay as they are until each live worker has been heard of or
  given up.
"""

from __future__ import annotations

import math
from typing import Any

from gossamer.membership.eviction import (
    cut_from,
    is_irreplaceable,
    is_missed,
    note_waits,
    of_overdue,
    to_leave_out,
)
from gossamer.membership.exchanges import split_of
from gossamer.membership.member_log import MemberLog
from gossamer.membership.protocol import (
    LEAD_ROUNDS,
    Entry,
    Figures,
    FromProcess,
    JoinRequest,
    LeaveRequest,
    Loss,
    ReassignRequest,
    Report,
    RunPhase,
    Start,
    WatchRequest,
)
from gossamer.membership.records import (
    SPOILT,
    MemberRecord,
    Suspicion,
    check_result,
    check_vacant,
    choose_donor,
    find_peer_id,
    is_superseded,
    new_records,
    overdue,
    rounds_to_resume_from,
    workers_of,
)
from gossamer.membership.spec import EventRefused, Ping, RunSpec

KEPT_LOSSES = 32
RETURN_S = 15.0  # within which workers that train find a coordinator that has lost its store


class Membership:
    """The state of a run. Every event takes the time in seconds, which never goes back.

    Args:
        history: somebody has trained in the run before.
        base: incarnations are above it. Where nobody knows which ones the run's processes had, a
            random number keeps those of earlier processes from being taken for new ones.
    """

    def __init__(
        self, plan: RunSpec, run_id: str, *, history: bool = False, base: int = 0, now_s: float
    ) -> None:
        self.plan = plan
        self.run_id = run_id
        self.history = history
        self.base = base
        self.generation = 0  # see `Entry`
        self.phase: RunPhase = "gathering"
        self.revision = 0
        self.log = MemberLog((), lead=LEAD_ROUNDS)
        self.seats = new_records(plan)
        self.losses: list[Loss] = []
        self.leaving: set[int] = set()  # told to end in order (`dismissal`)
        self.were_leaving: set[int] = set()  # before a restart; holds if one of them is still there
        self.overdue: dict[int, str] = {}  # places that are kept although their lease is over: why
        self._gathering_since_s: float | None = None
        self._last_heard_s = now_s
        self._pings: list[Ping] = []
        self._events: list[tuple[str, dict[str, Any]]] = []

    @property
    def has_begun(self) -> bool:
        """Return whether a worker has trained in this run, or has joined with a state of it."""
        is_known = any(seat.alive and seat.checkpoint_rounds for seat in self.seats)
        return self.history or is_known or not self.is_untouched

    @property
    def is_untouched(self) -> bool:
        """Return whether the run has not begun since this membership was made."""
        return self.phase == "gathering" and self.log.newest_started < 0

    @property
    def is_stopping(self) -> bool:
        """Return whether all processes are to end in order."""
        return len(self.leaving) == len(self.seats)

    @property
    def awaited(self) -> list[MemberRecord]:
        """Return the planned processes that the run begins with.

        Workers that were drained while others went on are not among them.
        """
        planned = self.seats[: self.plan.num_planned]
        return [seat for seat in planned if (seat.phase, seat.cause) != ("lost", "drained")]

    @property
    def begins_at_s(self) -> float:
        """Return from when `min_workers` are enough to begin; infinity if nobody waits for that."""
        since_s = self._gathering_since_s
        if self.phase != "gathering" or self.plan.founding.min_workers is None or since_s is None:
            return math.inf
        least_s = RETURN_S if self.base else 0.0  # others may train, and be further on
        return since_s + max(self.plan.founding.start_timeout, least_s)

    @property
    def unheard_rounds(self) -> int:
        """Return how many rounds may pass until all have heard of a change; 0 if rounds are long.

        A worker that began a round before it heard that it is left out would do that round alone;
        a donor that hears too late of its joiner has no state of the joiner's first round.
        """
        stride = max((seat.stride for seat in self.seats if seat.phase == "running"), default=0)
        return 2 * stride if stride > 1 else 0

    # ------------------------------------------------------------------------------------ events

    def join(self, request: JoinRequest, now_s: float) -> MemberRecord:
        """Let a process join, and return its seat. Raises `EventRefused`."""
        if request.run_id is not None and request.run_id != self.run_id:
            raise EventRefused(
                "run",
                f"this state belongs to run {request.run_id}, and the coordinator holds run "
                f"{self.run_id}; join without it (another --out), or start the coordinator of that "
                f"run",
                permanent=True,
            )
        done = max(request.checkpoint_rounds, default=0) if request.role == "worker" else 0
        if done > self.plan.num_rounds and request.generation >= self.generation:
            raise EventRefused(
                "configuration",
                f"this worker has done {done} rounds, and the run has only {self.plan.num_rounds}; "
                f"start all processes with {done} rounds or more",
                permanent=True,
            )
        seat = self._seat_for(request, now_s)
        if seat.alive and seat.nonce == request.nonce:
            return seat
        fresh = MemberRecord(seat.worker, seat.role, cause=seat.cause, reason=seat.reason)
        fresh.address = request.address
        fresh.nonce = request.nonce
        fresh.incarnation = max(seat.incarnation, self.base) + 1
        fresh.phase = "waiting"
        fresh.attempts = seat.attempts
        fresh.last_progress_s = now_s
        fresh.refused_donor = seat.refused_donor
        fresh.unreached = seat.unreached  # until it reports its own
        fresh.never_saved = seat.never_saved
        if request.run_id is not None:
            fresh.checkpoint_rounds = request.checkpoint_rounds
            fresh.generation = request.generation
            fresh.left_out = request.left_out
            # A syncer's are no sign of training: it saves its start values before anybody trains.
            self.history = self.history or done > 0
        self.seats[seat.worker] = fresh
        self._heard(fresh, now_s)
        self.enter(fresh, "wait")
        self._advance(now_s)
        return fresh

    def attach(self, request: WatchRequest, now_s: float) -> None:
        """Note that a worker has connected to follow the run. Raises `EventRefused` if given up."""
        seat = self.living(request)
        seat.attached = seat.ever_attached = True
        self._heard(seat, now_s)
        seat.settling = False
        seat.last_progress_s = now_s
        self._completed(seat, request.round_started, request.rounds_completed, now_s)
        self._advance(now_s)

    def detach(self, worker: int, incarnation: int, now_s: float) -> None:
        """Note that a worker's connection is lost."""
        seat = self.seats[worker]
        if seat.incarnation == incarnation and seat.attached:
            seat.attached = False
            seat.occupy(None, now_s)  # a lease begins: nobody knows whether it is busy still
            if seat.alive:
                seat.suspicion = Suspicion(now_s)
                self._ping_suspects(now_s)

    def pinged(self, worker: int, incarnation: int, answer: str, now_s: float) -> None:
        """Take the result of dialling: "accepted", "refused" (nobody listens) or "silent"."""
        seat = self.seats[worker]
        suspicion = seat.suspicion
        if seat.incarnation != incarnation or suspicion is None or suspicion.since_s is None:
            return
        seat.suspicion = Suspicion(now_s + self.plan.keepalive_s)
        # Accepted: it lives, or hangs, or is about to end: dialled again until it is attached.
        if answer == "refused":
            self._lose(seat, "crash", f"nobody listens at {seat.address} any more", now_s)
        elif (
            answer == "silent"  # perhaps at once, as where a route is missing for a moment
            and now_s - seat.last_report_s >= self.plan.keepalive_s
            and is_missed(self.seats, worker)
        ):
            self._lose(seat, "silent", f"{seat.address} is out of reach", now_s)
        self._advance(now_s)

    def report(self, report: Report, now_s: float) -> None:
        """Take a worker's report. Raises `EventRefused` if it was given up."""
        seat = self.living(report)
        self._heard(seat, now_s)
        if report.progress > seat.progress:
            seat.progress = report.progress
            seat.last_progress_s = now_s
        seat.occupy(report.busy, now_s)
        seat.starting = report.starting
        seat.trains = report.trains
        seat.waiting_for_peer = report.waiting
        seat.repeats = report.repeats
        seat.unreached = {peer: seat.unreached.get(peer, now_s) for peer in report.unreached}
        seat.figures = {name: getattr(report, name) for name in Figures.model_fields}
        if seat.phase == "running":  # a joiner begins in the middle
            every_s, since_s = self.plan.report_every_s, now_s - seat.counted_s
            rounds = report.round_started - seat.round_started  # after an outage: of a longer time
            seat.stride = math.ceil(rounds * every_s / max(every_s, since_s))
        self._completed(seat, report.round_started, report.rounds_completed, now_s)
        note_waits(self.seats, seat, report.in_vain_s, now_s)
        # One that is dismissed, and has not heard of it, takes the others for faulty.
        is_member = seat.worker in self.log.of_round(max(0, seat.round_started))
        seat.blame = report.blame if is_member else None
        if seat.blame is not None:
            self._leave_one_out(now_s)
        self._advance(now_s)

    def reassign(self, request: ReassignRequest, now_s: float) -> None:
        """Find another donor and round for a joiner that its donor's state does not reach."""
        self.living(request)
        seat = self.seats[request.joiner] if request.joiner < len(self.seats) else None
        entry = None if seat is None else seat.entry
        if seat is None or entry is None or entry.start != "donor":
            return
        if seat.phase != "joining" or entry.attempt != request.attempt:
            return  # it has been settled otherwise
        if request.worker not in (seat.worker, entry.donor):
            raise EventRefused(
                "identity",
                f"worker {request.worker} is no part of worker {seat.worker}'s joining",
                permanent=True,
            )
        seat.refused_donor = entry.donor
        about = {"worker": seat.worker, "donor": entry.donor, "reason": request.reason}
        self._events.append(("declined", about))
        self._send_back(seat)
        self._advance(now_s)

    def leave(self, request: LeaveRequest, now_s: float) -> None:
        """Note that a worker leaves, as it has finished or for another reason."""
        if request.cause == "finished" and request.run_id == self.run_id:
            check_result(self.seats, request, self.plan)
        seat = self.living(request)
        if not seat.alive:
            return
        if request.cause == "finished":
            seat.phase = "finished"
            seat.suspicion = None
            seat.settling = False
            seat.left_out += tuple((self.plan.num_rounds, other) for other in request.left_out)
            seat.mixing = request.mixing
            if request.failure:
                self._spoil(seat, request.failure)
            elif seat.cause == SPOILT:  # of the process before it
                seat.cause = seat.reason = ""
            self.revision += 1
        else:
            was_told = seat.worker in self.leaving
            self._lose(seat, request.cause, request.reason, now_s)
            if seat.cause == "drained" and not (was_told and self._goes_on()):
                seat.cause = "stopped"  # with the run, or by a signal: it is awaited
        self._advance(now_s)

    def remove(self, place: int, cause: str, reason: str, now_s: float) -> None:
        """Give up the process at a place, if there is one, even if it is irreplaceable."""
        if place < len(self.seats) and self.seats[place].alive:
            self._lose(self.seats[place], cause, reason, now_s)
            self._advance(now_s)

    def heard_until(self, time_s: float) -> None:
        """Note that a worker was heard then, so that the coordinator is not cut off itself."""
        self._last_heard_s = max(self._last_heard_s, time_s)

    def tick(self, now_s: float) -> None:
        """Do what is due: end leases, dial lost connections, begin without missing workers."""
        self._ping_suspects(now_s)
        self._tell_of_busy(now_s)
        hears = now_s - self._last_heard_s <= self.plan.deadline_s / 2
        self.overdue = {}
        for seat in self.seats:
            reason = overdue(seat, now_s, self.plan, self._pace_of(seat))
            if reason is not None and hears and not is_irreplaceable(self.seats, seat):
                if seat.phase == "joining" and seat.entry is not None:
                    seat.refused_donor = seat.entry.donor
                _, cause, reason = of_overdue(self.seats, seat, reason, now_s, self.plan)
                self._lose(seat, cause, reason, now_s)
            elif reason is not None:
                self.overdue[seat.worker] = reason
        if hears:
            self._leave_one_out(now_s)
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

    # -------------------------------------------------------------------------------------- parts

    def _seat_for(self, request: JoinRequest, now_s: float) -> MemberRecord:
        """Return the place for a process; a former process there that is silent is given up."""
        stops = self.is_stopping
        seat = find_peer_id(self.seats, request, self.plan)
        if stops:
            self.leaving |= set(range(len(self.seats)))
        if seat.alive and seat.nonce != request.nonce:
            check_vacant(seat, now_s, self.plan)
            reason = f"a new process at {request.address} took over"
            self._lose(seat, "replaced", reason, now_s)
        return seat

    def living(self, request: FromProcess) -> MemberRecord:
        """Return the seat of a process. Raises `EventRefused` if it was given up."""
        worker = request.worker
        if request.run_id != self.run_id:
            raise EventRefused(
                "run",
                f"the coordinator holds run {self.run_id}, not {request.run_id}",
                permanent=False,
            )
        if worker >= len(self.seats):
            raise EventRefused("identity", f"there is no worker {worker}", permanent=True)
        seat = self.seats[worker]
        if seat.incarnation != request.incarnation or seat.phase == "lost":
            why = seat.reason or "a new process has taken its place"
            raise EventRefused("expelled", f"worker {worker} was given up: {why}", permanent=True)
        if seat.settling and self.were_leaving:
            self.leaving = self.leaving | self.were_leaving
            self.were_leaving = set()
            self.revision += 1
        return seat

    def _heard(self, seat: MemberRecord, now_s: float) -> None:
        """Note a sign of life. All leases begin anew if there was none from any worker for long."""
        if now_s - self._last_heard_s > self.plan.deadline_s / 2:
            for other in self.seats:
                other.last_report_s = other.last_progress_s = now_s
                other.in_vain_s = {}
        self._last_heard_s = seat.last_report_s = now_s
        # Nothing would tell of the end of one that is not attached.
        dial_at_s = now_s + self.plan.keepalive_s
        seat.suspicion = None if seat.attached else Suspicion(dial_at_s)

    def _leave_one_out(self, now_s: float) -> None:
        """Give one worker up if a round cannot be completed with it."""
        if self.plan.num_syncers:  # beside syncers nobody needs another worker
            return
        left_out = to_leave_out(self.seats, now_s, self.plan)
        if left_out is not None and not is_irreplaceable(self.seats, self.seats[left_out.worker]):
            self._lose(self.seats[left_out.worker], left_out.cause, left_out.reason, now_s)

    def _ping_suspects(self, now_s: float) -> None:
        for seat in self.seats:
            suspicion = seat.suspicion
            if not seat.alive or suspicion is None or suspicion.since_s is not None:
                continue
            if suspicion.ping_at_s <= now_s:
                seat.suspicion = Suspicion(suspicion.ping_at_s, now_s)
                self._pings.append(Ping(seat.worker, seat.incarnation, seat.address))

    def _tell_of_busy(self, now_s: float) -> None:
        """Tell the others which workers are busy, unless that is over within a moment."""
        for seat in self.seats:
            busy = seat.busy if seat.alive else None
            is_told = busy is not None and now_s - seat.busy_since_s >= self.plan.deadline_s / 8
            if is_told != seat.busy_told:
                seat.busy_told = is_told
                self.revision += 1
                if busy is not None and is_told:
                    about = busy.model_dump(mode="json", exclude={"number"})
                    self._events.append(("busy", {"worker": seat.worker, **about}))

    def _pace_of(self, seat: MemberRecord) -> int:
        """Return the newest round that has begun; for a joiner, that its donor has begun."""
        entry = seat.entry if seat.phase == "joining" else None
        if entry is None or entry.donor is None:
            return self.log.newest_started
        return self.seats[entry.donor].round_started

    def _goes_on(self) -> bool:
        """Return whether a worker takes part that was not told to end."""
        workers = workers_of(self.seats)
        return any(s.phase == "running" and s.worker not in self.leaving for s in workers)

    def _early_joiners(self) -> list[MemberRecord]:
        """Return the joiners whose first round has not begun: nobody waits for them yet."""
        joiners = [seat for seat in self.seats if seat.phase == "joining"]
        return [s for s in joiners if s.entry is not None and self._pace_of(s) < s.entry.round]

    def _completed(
        self, seat: MemberRecord, round_started: int, rounds_completed: int, now_s: float
    ) -> None:
        """Note how far a worker is."""
        if round_started >= self.plan.num_rounds or rounds_completed > self.plan.num_rounds:
            raise EventRefused(
                "malformed",
                f"{rounds_completed} rounds completed and round {round_started} started, of "
                f"{self.plan.num_rounds}",
                permanent=True,
            )
        early = self._early_joiners()
        seat.round_started = max(seat.round_started, round_started)
        seat.rounds_completed = max(seat.rounds_completed, rounds_completed)
        seat.counted_s = now_s
        if (
            self.phase == "running"
            and seat.role == "worker"
            and seat.phase
            in (
                "joining",
                "running",
                "finished",
            )
        ):
            self.log.start(seat.round_started)
            # The first checkpoint is there when the round after it begins.
            self.history = self.history or round_started > 0
        still_early = self._early_joiners() if early else []
        for joiner in early:
            if joiner not in still_early:
                joiner.last_progress_s = now_s  # a lease begins
        entry = seat.entry
        if seat.phase == "joining" and entry is not None and round_started >= entry.round:
            seat.phase = "running"
            seat.refused_donor = None
            self._events.append(("joined", entry.model_dump(mode="json")))
            self.revision += 1

    def enter(
        self, seat: MemberRecord, start: Start, round_index: int = 0, donor: int | None = None
    ) -> None:
        """Set how a worker gets its state."""
        seat.attempts += start == "donor"
        seat.entry = Entry(
            worker=seat.worker,
            incarnation=seat.incarnation,
            start=start,
            round=round_index,
            donor=donor,
            attempt=seat.attempts,
            generation=self.generation,
        )
        self._events.append(("entry", seat.entry.model_dump(mode="json")))
        self.revision += 1

    def _spoil(self, seat: MemberRecord, failure: str) -> None:
        """Note that a process has finished with a result that is not to be trusted."""
        seat.cause = SPOILT
        seat.reason = failure
        self._events.append((SPOILT, {"worker": seat.worker, "message": failure}))

    def _send_back(self, seat: MemberRecord) -> None:
        """Let a joiner wait for another donor."""
        self.log.evict(seat.worker)
        seat.phase = "waiting"
        self.enter(seat, "wait")

    def _lose(self, seat: MemberRecord, cause: str, reason: str, now_s: float) -> None:
        """Take a worker out of the run, and find other donors for its joiners.

        The leases of those that wait for peers begin anew, as they could make no progress.
        """
        if seat.role == "syncer" and seat.entry is not None and seat.entry.start != "wait":
            seat.never_saved = seat.entry.start == "seed" and not seat.rounds_completed
        seat.phase = "lost"
        seat.cause = cause
        seat.reason = reason
        seat.attached = False
        seat.settling = False
        seat.suspicion = None
        seat.entry = None
        self.overdue.pop(seat.worker, None)
        if seat.worker in self.leaving and cause in ("crash", "stopped") and self._goes_on():
            seat.cause = "drained"  # all the same, so it is not awaited
        if not self.is_stopping:  # a drain is not for the next process in this place
            self.leaving.discard(seat.worker)
        if len(self.were_leaving) < len(self.seats):
            self.were_leaving.discard(seat.worker)
        if cause == "drained":
            self.log.end(seat.worker)
        else:
            self.log.evict(seat.worker)
        loss = Loss(
            worker=seat.worker,
            incarnation=seat.incarnation,
            cause=cause,
            reason=reason,
            round=self.log.newest_started,
        )
        self.losses = [*self.losses, loss][-KEPT_LOSSES:]
        self._events.append(("lost", loss.model_dump(mode="json")))
        for other in self.seats:
            if other.waiting_for_peer:
                other.last_progress_s = now_s
            entry = other.entry
            if other.phase == "joining" and entry is not None and entry.donor == seat.worker:
                self._send_back(other)
        self.revision += 1

    # ----------------------------------------------------------------------------------- progress

    def _advance(self, now_s: float) -> None:
        """Take every decision that is possible now."""
        if self.phase == "ended":
            self._turn_away()
            return
        if any(seat.settling for seat in self.seats):
            return
        if self.phase == "running":
            self._end_or_gather()
        if self.phase == "gathering" and not self.is_stopping:
            self._found(now_s)
        if self.phase == "running":
            self._drop_the_gone()
            self._serve_joiners()

    def _end_or_gather(self) -> None:
        """If no worker runs any more, end the run or wait for workers to begin again."""
        workers = workers_of(self.seats)
        if any(seat.phase == "running" for seat in workers):
            return
        for seat in self.seats:
            if seat.phase == "joining":
                self._send_back(seat)
        self.revision += 1
        # Beside syncers one learner may finish long before those that a stop has interrupted.
        stopped = self.is_stopping and ("lost", "stopped") in {(s.phase, s.cause) for s in workers}
        if any(s.phase == "finished" for s in workers) and not (stopped and self.plan.num_syncers):
            self.phase = "ended"
            self._check_mixing()
            self._turn_away()
        else:
            self.phase = "gathering"
            self._gathering_since_s = None

    def _check_mixing(self) -> None:
        """Spoil the result if the workers have ended in groups, which no single one can tell."""
        finished = [seat for seat in workers_of(self.seats) if seat.phase == "finished"]
        mixing = {seat.worker: seat.mixing for seat in finished if seat.mixing is not None}
        # After a restart it may lack the exchanges that join two groups.
        if len(mixing) < len(finished) or any(seat.failure for seat in finished):
            return
        if (split := split_of(mixing)) is not None:
            group, since = split
            names = ", ".join(map(str, group[:8])) + " and more" * (len(group) > 8)
            self._spoil(
                self.seats[min(mixing.keys() & group)],
                f"workers {names} have not mixed with the others from round {since} on, and the "
                f"models have drifted apart: look at firewalls, routes and --advertise",
            )

    def _turn_away(self) -> None:
        """End the run for the processes that still wait, unless they have its last state."""
        last = self.plan.num_rounds
        for seat in [seat for seat in self.seats if seat.phase == "waiting"]:
            has_state = last in seat.checkpoint_rounds and seat.generation == self.generation
            if seat.role == "worker" and has_state and not is_superseded(self.seats, seat, last):
                self.log.add(seat.worker, last)
                seat.phase = "running"
                self.enter(seat, "checkpoint", last)
            else:
                seat.phase = "finished"
                self.enter(seat, "over")

    def _gathered(self, now_s: float) -> list[MemberRecord]:
        """Return the processes that can begin; an empty list while there are too few."""
        plan = self.plan
        ready = [seat for seat in self.seats if seat.phase == "waiting" and seat.attached]
        workers = [seat for seat in ready if seat.role == "worker"]
        if not workers:
            self._gathering_since_s = None
            return []
        if self._gathering_since_s is None:
            self._gathering_since_s = now_s
        needed = len(workers_of(self.awaited))
        if now_s >= self.begins_at_s and plan.founding.min_workers is not None:
            needed = min(needed, plan.founding.min_workers)
        complete = len(workers) >= needed
        # A syncer that runs already goes on with what it has.
        syncers = [s for s in self.seats if s.role == "syncer" and s.phase == "running"]
        complete = complete and len(ready) - len(workers) + len(syncers) == plan.num_syncers
        return ready if complete else []

    def _found(self, now_s: float) -> None:
        """Begin, or go on from checkpoints, if there are enough processes."""
        ready = self._gathered(now_s)
        workers = [seat for seat in ready if seat.role == "worker"]
        if not workers:
            return
        rounds = rounds_to_resume_from(
            workers, num_rounds=self.plan.num_rounds, in_step=not self.plan.num_syncers
        )
        if rounds is None and self.history:
            return  # nobody has a state: `note` says so
        start: Start = "seed"
        if rounds is None:
            rounds = {seat.worker: 0 for seat in workers}
            # Syncers that have a checkpoint go on with it: `_serve_joiners`.
            founders = [s for s in ready if s.role == "worker" or not s.checkpoint_rounds]
        else:
            start = "checkpoint"
            self.history = self.history or max(rounds.values()) > 0
            founders = [seat for seat in workers if seat.worker in rounds]
            self.generation = 1 + max(self.generation, *(seat.generation for seat in workers))
        members, round_index = tuple(rounds), min(rounds.values())
        if start == "seed" and self.log.newest_started < 0 and not self.log.of_round(0).workers:
            self.log = MemberLog(members, lead=LEAD_ROUNDS)
        else:
            self.log.restart(round_index, members)
            self.log.start(max(rounds.values()) - 1)
        self.phase = "running"
        for seat in workers_of(self.seats):
            if not seat.alive:  # the run has gone on without what it had
                seat.rounds_completed = 0
                seat.checkpoint_rounds = ()
        for seat in founders:
            first = rounds.get(seat.worker, 0)
            seat.phase = "running"
            seat.round_started = first - 1
            seat.last_progress_s = seat.last_report_s = now_s
            self.enter(seat, start, first)
        if round_index >= self.plan.num_rounds:
            self.phase = "ended"  # the founders have the last state, and say so
            self._turn_away()

    def _drop_the_gone(self) -> None:
        """Plan later rounds without the workers that are gone."""
        for worker in self.log.expected():
            if self.seats[worker].phase in ("waiting", "lost"):
                self.log.remove(worker)
                self.revision += 1
        workers = workers_of(self.seats)
        rounds = [s.round_started for s in workers if s.phase == "running"]
        self.log.forget(max(0, min(rounds, default=0) - 1))

    def _serve_joiners(self) -> None:
        """Assign donors to joiners, as far as there are any."""
        for seat in self.seats:
            if seat.phase != "waiting" or not seat.attached or seat.worker in self.leaving:
                continue
            if seat.role == "syncer":
                seat.phase = "running"
                if seat.checkpoint_rounds:
                    self.enter(seat, "checkpoint", max(seat.checkpoint_rounds))
                else:
                    self.enter(seat, "seed" if seat.never_saved else "learners")
                continue
            if cut_from(self.seats, seat):
                continue
            lead = LEAD_ROUNDS + self.unheard_rounds
            choice = choose_donor(
                self.seats,
                seat,
                self.plan,
                self.log.newest_started,
                lead=lead,
                leaving=self.leaving,
            )
            if choice is None:  # it waits; where it is too late: until `_turn_away` at the end
                continue
            donor, first = choice
            self.log.add(seat.worker, first)
            seat.phase = "joining"
            self.enter(seat, "donor", first, donor)
