"""The membership's rules, over all short and many long sequences of events. No time passes."""

import itertools
import json
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossamer.cluster.net.keepalive import CONNECT_KEEPALIVES
from gossamer.errors import ConfigError
from gossamer.runtime.membership.donors import choose_donor
from gossamer.runtime.membership.member_log import MemberLog
from gossamer.runtime.membership.persistence import dump, load, rebuild
from gossamer.runtime.membership.protocol import (
    LONGEST_BUSY_S,
    Busy,
    JoinRequest,
    LeaveRequest,
    ReassignRequest,
    Report,
    WatchRequest,
)
from gossamer.runtime.membership.records import MemberRecord, choose_round
from gossamer.runtime.membership.settings import FoundingSettings
from gossamer.runtime.membership.spec import KEEPALIVE_S, EventRefused, RunSpec, SharedSettings
from gossamer.runtime.membership.state_machine import Membership
from gossamer.runtime.membership.stops import drain, is_drained
from gossamer.runtime.membership.views import note_of, status_of, view_of

RUN = "0" * 32
DEADLINE_S = 8.0


class Rig:
    """A membership and the processes around it, which do what they are told by name.

    After each event `check` looks whether all rules still hold.
    """

    def __init__(
        self,
        num_workers: int,
        *,
        num_rounds: int = 1000,
        num_syncers: int = 0,
        deadline_s: float = DEADLINE_S,
        keepalive_s: float = KEEPALIVE_S,
        takes_newcomers: bool = False,
        **founding: Any,
    ) -> None:
        settings = SharedSettings(
            deadline_s=deadline_s, keepalive_s=keepalive_s, founding=FoundingSettings(**founding)
        )
        self.plan = RunSpec(num_workers, num_rounds, settings, num_syncers, takes_newcomers)
        self.now = 50.0
        self.members = Membership(self.plan, RUN, now_s=self.now)
        self.nonces = itertools.count()
        self.incarnation = [0] * num_workers  # of the newest process at each index
        self.running = [False] * num_workers  # there is a process, and it reports
        self.round = [-1] * num_workers
        self.progress = [0] * num_workers
        self.listening = [False] * num_workers
        self.told: dict[tuple[int, int], tuple[int, ...]] = {}
        self.fixed: dict[int, tuple[int, ...]] = {}
        self.had_history = False
        self.donors: dict[int, int] = {}

    # ----------------------------------------------------------------------------------- processes

    def request(
        self, worker: int | None, checkpoints: tuple[int, ...] = (), generation: int = 0
    ) -> JoinRequest:
        return JoinRequest(
            worker=worker,
            role="worker",
            address=f"10.0.0.{worker or 0}:1",
            nonce=f"{next(self.nonces):032x}",
            run_id=RUN if checkpoints else None,
            checkpoint_rounds=checkpoints,
            generation=generation,
            configuration="{}",
            fingerprint="0" * 32,
        )

    def join(
        self, worker: int | None, checkpoints: tuple[int, ...] = (), generation: int = 0
    ) -> MemberRecord | None:
        try:
            seat = self.members.join(self.request(worker, checkpoints, generation), self.now)
        except EventRefused:
            return None
        worker = seat.worker
        self.incarnation[worker] = seat.incarnation
        self.running[worker] = self.listening[worker] = True
        self.round[worker], self.progress[worker] = -1, 0
        return seat

    def attach(self, worker: int) -> bool:
        request = WatchRequest(
            worker=worker,
            run_id=RUN,
            incarnation=self.incarnation[worker],
            round_started=self.round[worker],
            rounds_completed=max(self.round[worker], 0),
        )
        try:
            self.members.attach(request, self.now)
        except EventRefused:
            return False
        return True

    def enter(
        self, worker: int | None, checkpoints: tuple[int, ...] = (), generation: int = 0
    ) -> None:
        seat = self.join(worker, checkpoints, generation)
        if seat is not None:
            self.attach(seat.worker)

    def report(self, worker: int, *, advance: int = 1, **about: Any) -> bool:
        self.progress[worker] += advance
        request = Report(
            worker=worker,
            run_id=RUN,
            incarnation=self.incarnation[worker],
            round_started=self.round[worker],
            rounds_completed=max(self.round[worker], 0),
            progress=self.progress[worker],
            **about,
        )
        try:
            self.members.report(request, self.now)
        except EventRefused:
            self.running[worker] = False
            return False
        return True

    def step(self, worker: int) -> None:
        """Begin the next round, if this worker may: from its start, or from its donor's state."""
        seat = self.members.seats[worker]
        if not self.running[worker] or seat.incarnation != self.incarnation[worker]:
            return
        if seat.entry is None or seat.entry.start in ("wait", "over"):
            return
        if seat.phase not in ("running", "joining"):
            return
        next_round = max(self.round[worker] + 1, seat.entry.round)
        if is_drained(view_of(self.members), worker, next_round):
            self.leave(worker, "drained")
            return
        self.round[worker] = next_round
        self.report(worker)

    def kill(self, worker: int) -> None:
        if self.running[worker]:
            self.running[worker] = self.listening[worker] = False
            self.members.detach(worker, self.incarnation[worker], self.now)
            self.answer_pings()

    def hang(self, worker: int) -> None:
        """Its connection stays and its socket listens."""
        self.running[worker] = False

    def cut(self, worker: int) -> None:
        """Its connection breaks, and comes back."""
        if self.running[worker]:
            self.members.detach(worker, self.incarnation[worker], self.now)
            self.answer_pings()
            self.attach(worker)

    def answer_pings(self) -> None:
        for ping in self.members.take_pings():
            answer = "accepted" if self.listening[ping.worker] else "refused"
            self.members.pinged(ping.worker, ping.incarnation, answer, self.now)

    def reassign(self, worker: int) -> None:
        entry = self.members.seats[worker].entry
        if entry is None or not self.running[worker]:
            return
        request = ReassignRequest(
            worker=worker,
            run_id=RUN,
            incarnation=self.incarnation[worker],
            joiner=worker,
            attempt=entry.attempt,
            reason="the link is down",
        )
        self.members.reassign(request, self.now)

    def leave(self, worker: int, cause: Any = "stopped") -> None:
        if not self.running[worker]:
            return
        request = LeaveRequest(
            worker=worker, run_id=RUN, incarnation=self.incarnation[worker], cause=cause, reason=""
        )
        self.members.leave(request, self.now)
        self.running[worker] = False

    def wait(self, seconds: float) -> None:
        """Time passes; those that run report, with progress."""
        end = self.now + seconds
        while self.now < end:
            self.now = min(end, self.now + 1.0)
            for worker, running in enumerate(self.running):
                if running:
                    self.report(worker)
            self.members.tick(self.now)
            self.answer_pings()

    def restart(self) -> None:
        """The coordinator is killed and started again."""
        saved = json.loads(json.dumps(dump(self.members)))
        self.members = load(self.plan, saved, now_s=self.now)
        for worker, running in enumerate(self.running):
            if running:
                self.attach(worker)

    def rebuild(self) -> None:
        """The coordinator is killed, and started again without its file: a worker tells it."""
        self.members = rebuild(self.plan, view_of(self.members), now_s=self.now)
        for worker, running in enumerate(self.running):
            if running and not self.attach(worker):  # it had no state yet, and joins again
                self.enter(worker)

    def drain(self, worker: int) -> None:
        """It is asked to shut down gracefully."""
        is_known = not any(seat.settling for seat in self.members.seats)
        if self.members.seats[worker].alive and is_known:
            drain(self.members, worker)

    # --------------------------------------------------------------------------------------- rules

    def check(self) -> None:
        members, log = self.members, self.members.log
        for kind, fields in members.take_events():
            if kind == "entry" and fields["start"] in ("seed", "checkpoint"):
                assert fields["start"] == "checkpoint" or not self.had_history
                self.fixed.clear()  # begun, or begun anew
        self.had_history = members.history
        self.check_rounds(log)
        self.check_entries()
        for worker, seat in enumerate(members.seats):
            assert seat.incarnation == self.incarnation[worker]
            if seat.phase == "running" and seat.role == "worker":
                assert not log.is_gone(worker)

    def check_rounds(self, log: MemberLog) -> None:
        """Equal tags mean equal members, and what has begun stays as it was."""
        newest = log.newest_started
        for index in range(max(0, newest), newest + 4):
            for view in (log.planned(index), log.present(index)):
                assert self.told.setdefault((index, view.epoch), view.workers) == view.workers
        for index in (newest, newest + 1):
            if index >= 0 and self.members.phase == "running":
                workers = log.of_round(index).workers
                assert self.fixed.setdefault(index, workers) == workers

    def check_entries(self) -> None:
        members = self.members
        load: dict[int, int] = {}
        for seat in members.seats:
            entry = seat.entry
            if seat.phase != "joining":
                self.donors.pop(seat.worker, None)
                continue
            assert entry is not None and entry.start == "donor" and entry.donor is not None
            assert entry.incarnation == seat.incarnation
            donor = members.seats[entry.donor]
            assert donor is not seat and donor.phase in ("running", "finished")
            load[entry.donor] = load.get(entry.donor, 0) + 1
            if self.donors.get(seat.worker) != entry.attempt:  # a new decision
                self.donors[seat.worker] = entry.attempt
                assert donor.round_started >= members.log.newest_started - 1
                assert entry.round >= members.log.newest_started + 2
                assert seat.worker in members.log.of_round(entry.round).workers
                assert seat.worker not in members.log.present(entry.round - 1).workers
        assert all(joiners <= members.plan.founding.joiners_per_donor for joiners in load.values())


EVENTS = ("enter", "step", "kill", "hang", "cut", "reassign", "leave")
OTHER_EVENTS = ("drain", "step", "step", "enter", "checkpoint", "wait", "restart", "rebuild")


def act(rig: Rig, event: str, worker: int) -> None:
    if event == "wait":
        rig.wait(DEADLINE_S + 1)
    elif event in ("restart", "rebuild"):
        getattr(rig, event)()
    elif event == "checkpoint":
        rig.enter(worker, (max(rig.members.log.newest_started, 0),))
    else:
        getattr(rig, event)(worker)
    rig.check()


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("third", range(3))
def test_all_short_sequences_of_events_on_two_workers(third: int) -> None:
    """From a run that has just begun, every sequence of four events."""
    alphabet = [*itertools.product(("enter", "step", "kill", "hang"), (0, 1)), ("wait", 0)]
    alphabet += [("cut", 1), ("checkpoint", 1), ("restart", 0), ("rebuild", 0)]
    for sequence in list(itertools.product(alphabet, repeat=3))[third::3]:
        rig = Rig(2)
        rig.enter(0)
        rig.enter(1)
        rig.check()
        for event, worker in (*sequence, ("step", 0), ("wait", 0), ("enter", 0)):
            act(rig, event, worker)


@settings(max_examples=150)
@given(
    num_workers=st.integers(1, 5),
    events=st.lists(
        st.tuples(
            st.sampled_from((*EVENTS, *OTHER_EVENTS)),
            st.integers(0, 4),
        ),
        max_size=50,
    ),
)
def test_long_sequences_of_events(num_workers: int, events: list[tuple[str, int]]) -> None:
    rig = Rig(num_workers)
    for worker in range(num_workers):
        rig.enter(worker)
    for event, worker in events:
        act(rig, event, worker % num_workers)
    view_of(rig.members)
    status_of(rig.members, rig.now)


def begun(num_workers: int, **given: Any) -> Rig:
    """A run in round 5."""
    rig = Rig(num_workers, **given)
    for worker in range(num_workers):
        rig.enter(worker)
    for _ in range(6):
        for worker in range(num_workers):
            rig.step(worker)
    assert rig.members.log.newest_started == 5
    return rig


def phases(rig: Rig) -> list[str]:
    return [seat.phase for seat in rig.members.seats]


def test_a_run_begins_when_all_are_there_and_in_reach() -> None:
    rig = Rig(3)
    rig.enter(0)
    rig.enter(None)
    rig.join(2)
    assert rig.members.phase == "gathering"
    assert note_of(rig.members) == "2 of 3 processes have joined; waiting for worker 2"
    rig.attach(2)
    assert rig.members.phase == "running"
    assert rig.members.log.planned(0).workers == (0, 1, 2)
    assert rig.members.log.planned(0).epoch == 0  # as in a simulated run


def test_a_single_worker_is_a_cluster() -> None:
    rig = Rig(1)
    rig.enter(None)
    assert phases(rig) == ["running"]
    rig.step(0)
    rig.kill(0)
    rig.enter(0, (1,))
    assert (phases(rig), rig.members.seats[0].entry.start) == (["running"], "checkpoint")


def test_fewer_may_begin_after_a_while() -> None:
    rig = Rig(4, min_workers=2, start_timeout=30.0)
    rig.enter(3)
    rig.wait(40.0)
    assert rig.members.phase == "gathering"  # two are too few for one
    rig.enter(1)
    assert rig.members.phase == "running"
    assert rig.members.log.planned(0).workers == (1, 3)
    rig.enter(0)
    assert rig.members.seats[0].entry.start == "donor"
    assert rig.members.log.planned(1).workers == (0, 1, 3)


def test_fewer_do_not_go_on_from_checkpoints_while_others_may_still_train() -> None:
    """The store is lost, and a worker with an old checkpoint is the first to come."""
    rig = Rig(3, min_workers=1, start_timeout=0.0)
    rig.members = Membership(rig.plan, RUN, base=7, now_s=rig.now)
    rig.enter(1, (2,))
    rig.wait(10.0)
    assert rig.members.phase == "gathering"
    rig.wait(10.0)
    assert rig.members.phase == "running"


def test_a_hung_worker_with_a_live_connection_is_out_after_the_deadline() -> None:
    for advance in (0, 1):
        rig = begun(3)
        for _ in range(int(DEADLINE_S)):
            rig.now += 1.0
            rig.report(0)
            rig.report(1, advance=advance)
            rig.members.tick(rig.now)
        assert phases(rig) == ["running"] * 3
        rig.now += 0.5
        rig.report(0)
        rig.members.tick(rig.now)
        # Worker 1 reports without progress, or with; worker 2 does not report.
        assert phases(rig) == ["running", "running" if advance else "lost", "lost"]
        assert not rig.report(2)


def pass_time(rig: Rig, seconds: float, **reports: dict[str, Any]) -> None:
    """A tick and a report of each worker every second; `w1=...`: what worker 1 reports."""
    for _ in range(int(seconds)):
        rig.now += 1.0
        for worker in range(len(rig.running)):
            if rig.running[worker]:
                rig.report(worker, **reports.get(f"w{worker}", {}))
        rig.members.tick(rig.now)


IDLE = {"advance": 0, "waiting": True}


def test_waiting_is_not_hanging_while_the_others_train_and_has_an_end_when_they_go_on() -> None:
    rig = begun(2)
    pass_time(rig, 10 * DEADLINE_S, w1=IDLE)
    assert phases(rig) == ["running", "running"]
    rig.round[0] += 1
    pass_time(rig, 2 * DEADLINE_S + 1, w1=IDLE)
    assert phases(rig) == ["running", "lost"]


def test_after_a_long_wait_one_may_report_the_next_round_later_than_its_peer() -> None:
    rig = begun(2)
    pass_time(rig, 10 * DEADLINE_S, w1=IDLE)
    rig.round[0] += 1
    pass_time(rig, DEADLINE_S / 2, w1=IDLE)
    assert phases(rig) == ["running", "running"]


def test_the_status_says_who_waits_for_whom() -> None:
    rig = begun(3)
    for worker in (0, 1):
        rig.report(worker, waiting=True)
    rig.report(2)
    told = {row.worker: row.waits_for for row in status_of(rig.members, rig.now).workers}
    assert told == {0: (2,), 1: (2,), 2: ()}
    rig.report(0, waiting=True, unreached=(1,))
    told = {row.worker: row.waits_for for row in status_of(rig.members, rig.now).workers}
    assert told == {0: (1,), 1: (0,), 2: ()}


def test_one_leaves_where_all_wait_for_each_other() -> None:
    rig = begun(3)
    pass_time(rig, 2 * DEADLINE_S, w0=IDLE, w1=IDLE, w2=IDLE)
    assert phases(rig) == ["running"] * 3
    pass_time(rig, 2, w0=IDLE, w1=IDLE, w2=IDLE)
    assert phases(rig) == ["running", "running", "lost"]


def test_the_last_that_has_the_state_is_kept_however_long_it_waits() -> None:
    rig = begun(2)
    pass_time(rig, 10 * DEADLINE_S, w0={"advance": 0}, w1=IDLE)  # worker 0 hangs
    assert phases(rig) == ["lost", "running"]


@pytest.mark.parametrize("told_by", [(0,), (1,), (0, 1)])
def test_one_of_two_workers_that_cannot_reach_each_other_leaves_until_they_can(
    told_by: tuple[int, ...],
) -> None:
    """One end may reach the other and not be reached. They still hear worker 2, and train."""
    rig = begun(3)
    repeating = {f"w{worker}": {"repeats": True} for worker in range(3)}
    for worker in told_by:
        repeating[f"w{worker}"]["unreached"] = (1 - worker,)
    pass_time(rig, DEADLINE_S, **repeating)
    assert phases(rig) == ["running"] * 3
    pass_time(rig, 1, **repeating)
    assert phases(rig) == ["running", "lost", "running"]
    (loss,) = rig.members.losses
    assert loss.cause == "link" and "worker 0 (10.0.0.0:1) cannot reach each other" in loss.reason

    rig.enter(1)
    cut = {f"w{worker}": {"unreached": (1 - worker,)} for worker in told_by}
    pass_time(rig, 3 * DEADLINE_S, **cut)
    assert phases(rig) == ["running", "waiting", "running"]
    assert "worker 1 waits until it and worker 0 can reach each other" in note_of(rig.members)
    pass_time(rig, 1)
    assert phases(rig) == ["running", "joining", "running"]


@pytest.mark.parametrize(("deadline_s", "keepalive_s"), [(1.0, 3.5), (3.0, 3.5), (8.0, 8.0)])
@pytest.mark.parametrize("is_broken", [True, False])
def test_nobody_is_faulty_before_a_broken_link_could_have_been_reported(
    deadline_s: float, keepalive_s: float, is_broken: bool
) -> None:
    """A transport reports one when its attempt to connect has failed, however short a deadline."""
    rig = begun(3, deadline_s=deadline_s, keepalive_s=keepalive_s)
    begun_s, found_s = rig.now, (CONNECT_KEEPALIVES + 0.5) * keepalive_s
    while not rig.members.losses and rig.now < begun_s + 100:
        rig.now += rig.plan.report_every_s
        waited_s = rig.now - begun_s
        for worker, peer in enumerate((1, 0, 1)):
            is_found = is_broken and worker != 2 and waited_s >= found_s
            about = {"in_vain_s": ((peer, 2 * waited_s),), "unreached": (peer,) if is_found else ()}
            rig.report(worker, repeats=True, **IDLE, **about)
        rig.members.tick(rig.now)
    (loss,) = rig.members.losses
    assert (loss.worker, loss.cause) == (1, "link" if is_broken else "faulty")


def test_a_worker_that_is_never_heard_leaves_after_another_was_lost() -> None:
    """The lost one keeps its seat, and repeats no average."""
    rig = begun(4)
    rig.kill(3)
    for waited_s in range(1, 100):
        rig.now += 1
        for worker, peer in enumerate((1, 0, 1)):
            rig.report(worker, repeats=True, in_vain_s=((peer, waited_s),), **IDLE)
        rig.members.tick(rig.now)
        if len(rig.members.losses) > 1:
            break
    assert [(loss.worker, loss.cause) for loss in rig.members.losses[1:]] == [(1, "faulty")]


def test_the_one_that_no_other_reaches_leaves() -> None:
    rig = begun(4)
    told = {f"w{worker}": {"repeats": True, "unreached": (0,)} for worker in (1, 2, 3)}
    pass_time(rig, DEADLINE_S + 1, w0={"repeats": True}, **told)
    assert phases(rig) == ["lost", "running", "running", "running"]


@pytest.mark.extended
def test_one_that_is_cut_off_from_many_leaves_and_the_reason_fits_a_message() -> None:
    rig = begun(100)
    told = {f"w{worker}": {"repeats": True, "unreached": (0,)} for worker in range(1, 100)}
    pass_time(rig, DEADLINE_S + 1, w0={"repeats": True}, **told)
    assert phases(rig).count("lost") == 1
    assert "and others cannot reach each other" in view_of(rig.members).losses[0].reason


def test_mixes_that_go_around_a_broken_link_lose_nobody() -> None:
    rig = begun(3)
    pass_time(rig, 5 * DEADLINE_S, w0={"unreached": (1,)}, w1={"unreached": (0,)})
    assert phases(rig) == ["running"] * 3


def test_of_two_that_are_held_up_by_their_broken_link_one_leaves_and_not_as_hanging() -> None:
    """Each waits until its message is delivered, which is neither progress nor a wait for peers."""
    rig = begun(3)
    held = {f"w{worker}": {"advance": 0, "unreached": (1 - worker,)} for worker in (0, 1)}
    pass_time(rig, DEADLINE_S + 2, **held)
    (loss,) = rig.members.losses
    assert loss.cause == "link" and "cannot reach each other" in loss.reason


def test_a_joiner_has_a_lease_from_the_round_that_waits_for_it() -> None:
    """Its donor may be in the middle of a long round before."""
    rig = begun(2)
    rig.leave(1)
    rig.enter(1)
    idle = {"w1": {"advance": 0}}
    pass_time(rig, 3 * DEADLINE_S, **idle)
    assert phases(rig) == ["running", "joining"]
    entry = rig.members.seats[1].entry
    assert entry is not None
    rig.round[0] = entry.round
    pass_time(rig, DEADLINE_S, **idle)
    assert phases(rig) == ["running", "joining"]
    pass_time(rig, 2, **idle)
    assert phases(rig) == ["running", "lost"]


def pass_busy_time(rig: Rig, seconds: float, busy: Busy | None, **about: Any) -> None:
    """Worker 0 does no step, and the others wait for it; all report."""
    end = rig.now + seconds
    while rig.now < end:
        rig.now += 1.0
        rig.report(0, advance=0, busy=busy, **about)
        for worker in range(1, rig.plan.num_workers):
            rig.report(worker, advance=0, waiting=True)
        rig.members.tick(rig.now)


EVALUATION = Busy(number=1, reason="evaluation", at_most_s=10 * DEADLINE_S)


def test_one_that_is_busy_is_waited_for_and_the_others_are_told() -> None:
    rig = begun(3)
    rig.members.take_events()
    pass_busy_time(rig, 9 * DEADLINE_S, EVALUATION)
    assert phases(rig) == ["running"] * 3
    told = {"worker": 0, "reason": "evaluation", "at_most_s": 80.0}
    assert rig.members.take_events() == [("busy", told)]
    note = "worker 0 is busy with evaluation, for at most 80 s"
    assert note in view_of(rig.members).note
    revision = rig.members.revision
    pass_busy_time(rig, DEADLINE_S - 1, None)  # a lease begins when it is over
    assert phases(rig) == ["running"] * 3
    assert rig.members.revision > revision and note_of(rig.members) == ""
    pass_busy_time(rig, 3, None)
    assert phases(rig)[0] == "lost"


def test_one_that_is_busy_for_longer_than_it_said_is_given_up() -> None:
    rig = begun(3)
    pass_busy_time(rig, 11 * DEADLINE_S, EVALUATION)
    assert phases(rig) == ["running"] * 3
    pass_busy_time(rig, 2, EVALUATION)
    assert phases(rig) == ["lost", "running", "running"]
    assert "evaluation for longer than the 80 s" in rig.members.losses[-1].reason


def test_no_number_of_works_holds_the_others_for_ever() -> None:
    rig = begun(2, deadline_s=7200.0)
    begun_s = rig.now
    while phases(rig)[0] == "running":
        rig.now += 3600.0
        rig.report(1, advance=0, waiting=True)
        rig.report(0, advance=0, busy=Busy(number=int(rig.now), reason="sleep", at_most_s=7200.0))
        rig.members.tick(rig.now)
    assert LONGEST_BUSY_S <= rig.now - begun_s <= LONGEST_BUSY_S + 3 * 3600.0
    assert phases(rig)[1] == "running"


def test_one_that_cannot_report_while_it_is_busy_is_there_as_long_as_its_connection_is() -> None:
    rig = begun(3)
    rig.report(0, advance=0, busy=EVALUATION)
    rig.hang(0)
    rig.wait(9 * DEADLINE_S)
    assert phases(rig) == ["running"] * 3
    rig.members.detach(0, 1, rig.now)
    rig.wait(1)
    assert phases(rig) == ["lost", "running", "running"]


def test_the_first_step_on_a_state_has_an_allowance_of_its_own() -> None:
    rig = begun(3, first_step=10 * DEADLINE_S)
    pass_busy_time(rig, 10 * DEADLINE_S - 1, None, starting=True)
    assert phases(rig) == ["running"] * 3
    pass_busy_time(rig, 2, None, starting=True)
    assert phases(rig) == ["lost", "running", "running"]
    assert "cluster.first_step" in rig.members.losses[-1].reason


def test_one_that_waits_for_others_is_not_in_its_first_step() -> None:
    """All wait for each other, as where a start cannot be shared."""
    rig = begun(2, first_step=10 * DEADLINE_S)
    pass_busy_time(rig, 2 * DEADLINE_S + 2, None, starting=True, waiting=True)
    assert sorted(phases(rig)) == ["lost", "running"]


def test_a_loop_that_does_not_say_that_it_is_busy_is_told_how() -> None:
    rig = begun(2)
    pass_busy_time(rig, DEADLINE_S + 2, None)
    assert phases(rig) == ["lost", "running"]
    assert "with run.busy(reason, at_most=...)" in rig.members.losses[-1].reason


def test_one_that_hears_nobody_gives_nobody_up() -> None:
    rig = begun(3)
    rig.now += 100.0
    rig.members.tick(rig.now)
    assert phases(rig) == ["running"] * 3
    rig.report(0)  # the first that is heard again: the others have a whole lease from now
    rig.members.tick(rig.now)
    assert phases(rig) == ["running"] * 3


@pytest.mark.parametrize(
    ("answer", "missed", "lost"),
    [
        ("refused", False, True),  # its machine says that the process is gone
        ("absent", False, True),  # it cannot be dialled, and has not connected again
        ("accepted", True, False),  # hung, or on its way back
        ("silent", True, True),  # an average is repeated for want of it
        ("silent", False, False),  # a short cut costs nobody a place
    ],
)
def test_a_lost_connection_is_looked_into(answer: str, missed: bool, lost: bool) -> None:
    rig = begun(3)
    rig.now += 3.0
    rig.report(0)  # the coordinator hears somebody
    rig.members.detach(1, 1, rig.now)
    (ping,) = rig.members.take_pings()
    assert (ping.worker, rig.members.take_pings()) == (1, [])
    rig.now += KEEPALIVE_S
    if missed:
        rig.report(0, repeats=True, unreached=(1,))
    rig.members.pinged(1, 1, answer, rig.now)
    assert phases(rig) == ["running", "lost" if lost else "running", "running"]
    if answer == "silent" and not missed:
        rig.now += KEEPALIVE_S
        rig.members.tick(rig.now)
        assert len(rig.members.take_pings()) == 1  # and again
        rig.attach(1)
        rig.members.pinged(1, 1, "refused", rig.now)  # an old answer is no news
        assert phases(rig) == ["running"] * 3


def test_one_that_is_silent_is_given_up_after_the_runs_own_keepalive() -> None:
    """Its machine may be called unreachable at once, as where a cable is out."""
    rig = begun(2, deadline_s=60.0, keepalive_s=40.0)
    cut_at_s = rig.now
    rig.members.detach(1, 1, rig.now)
    while phases(rig)[1] == "running":
        rig.now += 1.0
        rig.report(0, repeats=True, unreached=(1,))
        rig.members.tick(rig.now)
        for ping in rig.members.take_pings():
            rig.members.pinged(ping.worker, ping.incarnation, "silent", rig.now)
    assert 40.0 <= rig.now - cut_at_s <= 80.0
    assert rig.members.losses[-1].cause == "silent"


def test_a_keepalive_without_effect_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"down for 40 s, .* after a deadline of 30 s; set"):
        RunSpec(
            num_workers=2, num_rounds=1, settings=SharedSettings(deadline_s=30.0, keepalive_s=40.0)
        )
    RunSpec(
        num_workers=2, num_rounds=1, settings=SharedSettings(deadline_s=1.0)
    )  # the default fits any deadline


def test_one_that_ends_while_its_connection_is_lost_is_dialled_until_that_is_known() -> None:
    """Nothing else would tell of it before its lease runs out."""
    rig = begun(3)
    rig.members.detach(1, 1, rig.now)
    for answer in ("accepted", "accepted", "refused"):
        (ping,) = rig.members.take_pings()
        rig.members.pinged(ping.worker, ping.incarnation, answer, rig.now)
        rig.members.tick(rig.now)
        assert rig.members.take_pings() == []
        assert phases(rig)[1] == ("lost" if answer == "refused" else "running")
        rig.now += KEEPALIVE_S
        rig.members.tick(rig.now)
    assert rig.members.losses[-1].cause == "crash"


def test_one_that_reports_without_a_connection_is_dialled_when_its_reports_stop() -> None:
    rig = begun(3)
    rig.members.detach(1, 1, rig.now)
    rig.members.take_pings()
    for _ in range(5):
        rig.now += KEEPALIVE_S / 2
        rig.report(1)
        rig.members.tick(rig.now)
        rig.members.pinged(1, 1, "silent", rig.now)  # an old answer: it has been heard since
        assert (phases(rig)[1], rig.members.take_pings()) == ("running", [])
    rig.now += KEEPALIVE_S
    rig.members.tick(rig.now)
    assert [ping.worker for ping in rig.members.take_pings()] == [1]
    rig.attach(1)
    rig.now += 2 * KEEPALIVE_S
    rig.members.tick(rig.now)
    assert (phases(rig)[1], rig.members.take_pings()) == ("running", [])


def test_a_returning_worker_takes_part_later_than_any_started_round() -> None:
    rig = begun(3)
    rig.kill(1)
    assert rig.members.log.planned(6).workers == (0, 1, 2)  # perhaps begun, not yet reported
    assert rig.members.log.present(6).workers == (0, 2)
    assert rig.members.log.planned(7).workers == (0, 2)
    rig.step(0)
    rig.enter(1)
    entry = rig.members.seats[1].entry
    assert (entry.start, entry.round, entry.incarnation) == ("donor", 8, 2)
    assert rig.members.log.planned(7).workers == (0, 2)
    assert rig.members.log.planned(8).workers == (0, 1, 2)
    rig.step(1)
    assert phases(rig) == ["running"] * 3


def test_a_joiner_begins_after_the_rounds_that_pass_until_its_donor_hears_of_it() -> None:
    rig = begun(2)
    rig.kill(1)
    rig.wait(3 * DEADLINE_S)
    assert phases(rig) == ["running", "lost"]
    rig.round[0] += 9
    rig.step(0)  # ten rounds since the last report
    newest = rig.members.log.newest_started
    rig.enter(1)
    entry = rig.members.seats[1].entry
    assert entry is not None and (entry.donor, entry.round) == (0, newest + 2 + 2 * 10)
    rig.kill(1)  # no round is planned with it any more
    assert rig.members.log.planned(entry.round).workers == (0,)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_joiner_does_not_begin_later_as_nobody_had_reported_for_long(restarts: bool) -> None:
    """The first report after an outage tells of all rounds that were done in it."""
    rig = begun(2)
    rig.kill(1)
    rig.round[0] += 300
    if restarts:
        rig.members = load(rig.plan, json.loads(json.dumps(dump(rig.members))), now_s=rig.now)
    rig.now += 300 if not restarts else 0.1
    rig.report(0)
    rig.attach(0)
    rig.enter(1)
    entry = rig.members.seats[1].entry
    assert entry is not None and entry.round == rig.round[0] + 2


def test_who_comes_too_late_for_the_last_very_short_rounds_is_told() -> None:
    rig = begun(2, num_rounds=30)
    rig.kill(1)
    rig.round[0] += 9
    rig.step(0)
    rig.enter(1)
    assert note_of(rig.members).startswith("worker 1 came too late for the last rounds")


def test_eight_joiners_at_once_are_spread_over_the_donors() -> None:
    rig = begun(16)
    for worker in range(8, 16):
        rig.kill(worker)
    for worker in range(8, 16):
        rig.enter(worker)
    donors = [seat.entry.donor for seat in rig.members.seats[8:]]
    assert donors == list(range(8))  # equals are told apart by index


def test_a_donor_serves_so_many_and_the_rest_wait() -> None:
    rig = begun(6)
    for worker in range(1, 6):
        rig.kill(worker)
    for worker in range(1, 6):
        rig.enter(worker)
    assert phases(rig) == ["running", "joining", "joining", "waiting", "waiting", "waiting"]
    assert note_of(rig.members).startswith("workers 3, 4, 5 wait for a donor")
    rig.step(0)
    rig.step(0)
    rig.step(1)  # has its state, and is a donor itself from now on
    assert [seat.entry.donor for seat in rig.members.seats[2:]] == [0, 1, 0, 1]


def test_who_is_about_to_end_is_no_donor_where_others_stay() -> None:
    """It may end before the joiner's first round, and the joiner would begin to wait anew."""
    rig = begun(3)
    drain(rig.members, 0)
    rig.kill(2)
    rig.enter(2)
    entry = rig.members.seats[2].entry
    assert entry is not None and entry.donor == 1


def test_a_joiner_whose_donor_dies_gets_another_and_a_later_round() -> None:
    rig = begun(4)
    rig.kill(3)
    rig.enter(3)
    first = rig.members.seats[3].entry
    rig.step(1)
    rig.step(2)
    rig.kill(first.donor)
    second = rig.members.seats[3].entry
    assert (first.donor, second.donor) == (0, 1)
    assert (second.attempt, second.round) == (first.attempt + 1, first.round + 1)
    rig.members.take_events()
    rig.reassign(3)
    declined = {"worker": 3, "donor": 1, "reason": "the link is down"}  # which the log says
    assert rig.members.take_events()[0] == ("declined", declined)
    third = rig.members.seats[3].entry
    assert (third.donor, third.attempt) == (2, second.attempt + 1)  # not the one that failed
    assert 3 not in rig.members.log.present(7)
    assert 3 in rig.members.log.present(8)


@pytest.mark.parametrize("lagging", [0, 1, 2])
def test_a_donor_is_in_the_newest_rounds(lagging: int) -> None:
    rig = begun(3)
    for _ in range(lagging):
        rig.step(1)
    rig.kill(2)
    rig.enter(2)
    assert rig.members.seats[2].entry.donor == (0 if lagging < 1 else 1)
    rig = begun(3)
    for _ in range(lagging):
        rig.step(1)
    rig.kill(1)  # only the lagging one is left
    rig.step(0) if lagging == 2 else None
    rig.enter(1)
    entry = rig.members.seats[1].entry
    assert (entry.start == "donor") == (lagging < 2 or rig.round[0] >= 6)


def test_choosing_a_donor_over_all_small_cases() -> None:
    joiner = MemberRecord(9, "worker", phase="waiting")
    kinds = list(itertools.product(("running", "joining", "waiting", "lost"), (5, 4, 3), (0, 1)))
    for pair in itertools.product(kinds, repeat=2):
        seats = [
            MemberRecord(
                w, "worker", phase=phase, round_started=round_started, attached=bool(attached)
            )
            for w, (phase, round_started, attached) in enumerate(pair)
        ]
        able = [
            s for s in seats if s.phase == "running" and s.attached and s.round_started >= 4
        ]  # fmt: skip
        expected = max(able, key=lambda s: (s.round_started, -s.worker)).worker if able else None
        choice = choose_donor(
            [*seats, joiner],
            joiner,
            RunSpec(
                2,
                20,
                SharedSettings(deadline_s=8.0, founding=FoundingSettings(joiners_per_donor=1)),
            ),
            5,
        )
        assert choice == (None if expected is None else (expected, 7))


@pytest.mark.parametrize(
    ("checkpoints", "expected"),
    [
        ([], None),
        ([(), ()], None),
        ([(8, 12), (8, 12), ()], 12),
        ([(8, 9), (7, 8)], 8),  # what all have
        ([(8, 12), (4, 8)], 12),  # unless that is more than a round back
        ([(10,), (10,), (10, 310)], 310),  # two were lost, and the third saved when it was stopped
        ([(8, 12), (8, 12), (4, 8)], 12),  # the third takes another's state
        ([(17, 18), (17, 18), (16, 17)], 17),  # which comes too late for the last two rounds
        ([(8, 12), (8, 12), (1, 2)], 12),  # one was away for long
        ([(1, 2), (8, 12)], 12),  # the newest is no loss to anybody
        ([(0, 4, 8, 12, 16, 20), (0, 4)], 20),
        ([(8, 9, 10), (8, 9, 10), (308, 309, 310)], 310),  # most were away for long
    ],
)
def test_the_round_to_go_on_from(checkpoints: list[tuple[int, ...]], expected: int | None) -> None:
    assert choose_round(checkpoints, 20) == expected
    assert choose_round(reversed(checkpoints), 20) == expected


@pytest.mark.parametrize("new_store", [False, True])
def test_what_the_run_has_left_behind_is_not_gone_back_to(new_store: bool) -> None:
    """A generation counts before the round, whoever has more or later rounds of an earlier one."""
    rig = begun(3)
    whole, fewer = rig.plan, Rig(3, min_workers=2, start_timeout=0.0).plan
    assert {seat.entry.generation for seat in rig.members.seats} == {0}
    for worker in range(3):
        rig.kill(worker)
    rig.members.plan = fewer
    rig.enter(0, (3, 4))
    rig.enter(1, (3, 4))  # and worker 2, which has later rounds, is not there
    assert [rig.members.seats[worker].entry.generation for worker in (0, 1)] == [1, 1]
    for worker in (0, 1):
        rig.kill(worker)
    rig.restart()
    if new_store:
        rig = Rig(3)
        rig.members = Membership(rig.plan, RUN, history=True, now_s=rig.now)
    rig.members.plan = whole
    rig.enter(2, (11, 12))
    rig.enter(1, (3, 4))
    rig.enter(0, (4, 5), generation=1)
    entries = [seat.entry for seat in rig.members.seats]
    assert [entry.start for entry in entries] == ["checkpoint", "donor", "donor"]
    assert (entries[0].round, entries[0].generation) == (5, 2)


@pytest.mark.parametrize("dies", [False, True])
def test_a_worker_that_was_drained_is_not_awaited_when_all_others_come_back(dies: bool) -> None:
    rig = begun(3)
    rig.drain(2)
    if dies:  # before it has shut down gracefully; a launcher does not start it again either
        rig.kill(2)
    while rig.running[2]:
        for worker in range(3):
            rig.step(worker)
    rig.kill(0)
    rig.kill(1)
    rig.wait(3 * DEADLINE_S)
    rig.enter(0, (5, 6))
    note = note_of(rig.members)  # whose machine may be gone for good
    assert note.startswith(
        "1 of 2 processes have joined; waiting for worker 1; "
        "the run continues without them from round 6"
    )
    assert note.endswith("at once with `gossamer drain`")
    rig.enter(1, (5, 6))
    assert phases(rig) == ["running", "running", "lost"]


def test_a_stopped_run_does_not_begin_with_one_that_had_died_long_before() -> None:
    """It would go on from that one's old checkpoint, and the others' progress would be lost."""
    rig = begun(3)
    rig.kill(2)
    rig.wait(3 * DEADLINE_S)
    for _ in range(10):
        rig.step(0)
        rig.step(1)
    drain(rig.members, None)
    while any(rig.running):
        rig.step(0)
        rig.step(1)
    newest = rig.members.log.newest_started + 1
    rig.restart()
    rig.enter(2, (5,))
    assert phases(rig) == ["lost", "lost", "waiting"]
    rig.enter(0, (newest,))
    rig.enter(1, (newest,))
    assert phases(rig) == ["running", "running", "joining"]


def test_a_run_with_a_history_is_never_founded_anew() -> None:
    rig = begun(3)
    for worker in range(3):
        rig.kill(worker)
    rig.restart()
    for worker in range(3):
        rig.enter(worker)
    rig.wait(100.0)
    assert rig.members.phase == "gathering"
    assert note_of(rig.members).startswith("the run has been trained before (up to round 5), and")
    epoch = rig.members.log.planned(4).epoch
    rig.leave(2)
    rig.enter(2, (2, 4))
    assert phases(rig) == ["joining", "joining", "running"]
    assert [seat.entry.start for seat in rig.members.seats] == ["donor", "donor", "checkpoint"]
    assert rig.members.log.planned(4).workers == (2,)
    assert rig.members.log.planned(4).epoch > epoch
    assert rig.members.log.planned(5).workers == (0, 1, 2)


def test_a_run_without_a_history_begins_again() -> None:
    rig = Rig(2)
    rig.enter(0)
    rig.enter(1)
    rig.step(0)
    epoch = rig.members.log.planned(0).epoch
    rig.kill(0)
    rig.kill(1)
    rig.enter(1)
    rig.enter(0)
    assert [seat.entry.start for seat in rig.members.seats] == ["seed", "seed"]
    assert rig.members.log.planned(0).workers == (0, 1)
    assert rig.members.log.planned(0).epoch > epoch


def test_a_run_that_is_killed_while_its_first_checkpoint_is_written_begins_again() -> None:
    rig = Rig(1)
    rig.enter(0)
    rig.step(0)
    done = Report(
        worker=0, run_id=RUN, incarnation=1, round_started=0, rounds_completed=1, progress=2
    )
    rig.members.report(done, rig.now)
    rig.kill(0)
    rig.enter(0)
    assert rig.members.seats[0].entry.start == "seed"


def test_a_run_that_is_continued_in_a_new_store_has_a_history() -> None:
    rig = Rig(1)
    rig.members = Membership(rig.plan, RUN, history=True, now_s=rig.now)
    rig.enter(0)
    assert phases(rig) == ["waiting"]
    rig.leave(0)
    rig.enter(0, (7,))
    assert rig.members.seats[0].entry.round == 7


def test_nothing_is_decided_until_all_are_heard_of_again() -> None:
    rig = begun(4)
    rig.kill(3)
    rig.hang(2)
    rig.listening[2] = False
    rig.members = load(rig.plan, dump(rig.members), now_s=rig.now)
    rig.round[0] = rig.round[1] = 9  # they went on meanwhile
    rig.attach(0)
    rig.enter(3)
    assert phases(rig)[3] == "waiting"
    assert "waits for a report from workers 1, 2" in note_of(rig.members)
    rig.attach(1)
    rig.wait(KEEPALIVE_S + 1)
    assert phases(rig) == ["running", "running", "lost", "joining"]
    assert rig.members.seats[3].entry.round == 11
    assert rig.members.log.planned(10).workers == (0, 1, 2)


def test_who_is_dismissed_does_the_rounds_that_were_planned_with_it() -> None:
    rig = begun(3)
    first = drain(rig.members, 1)
    assert first == rig.members.log.newest_started + 2
    while rig.running[1]:
        assert rig.members.log.present(rig.round[1]).workers == (0, 1, 2)
        for worker in range(3):
            rig.step(worker)
    assert rig.round[1] == first - 1
    log = rig.members.log
    assert log.planned(first - 1).workers == (0, 1, 2) and log.takes_part(1, first - 1)
    assert log.present(first - 1).workers == (0, 2)  # for an average that is repeated
    assert rig.members.log.present(first).workers == (0, 2)
    rig.enter(1)
    assert phases(rig) == ["running", "joining", "running"]


def test_a_run_that_is_stopped_in_its_last_rounds_ends_with_them() -> None:
    rig = begun(2, num_rounds=6)
    assert drain(rig.members, None) == 6
    for worker in range(2):
        rig.leave(worker, "finished")
    assert rig.members.phase == "ended"


def test_who_is_dismissed_twice_ends_when_it_was_first_told() -> None:
    rig = begun(3)
    first = drain(rig.members, 1)
    for worker in range(3):
        rig.step(worker)
    assert drain(rig.members, 1) == first
    last = drain(rig.members, None)
    assert last == first + 1
    rig.step(0)
    assert drain(rig.members, None) == last


def test_a_run_of_very_short_rounds_ends_after_one_that_nobody_has_begun() -> None:
    rig = begun(2)
    rig.round = [20, 20]  # since the last report; as many may pass until the workers hear of it
    rig.report(0)
    rig.report(1)
    assert drain(rig.members, None) > 20 + 15


def test_who_has_just_joined_does_not_delay_the_end_of_a_run() -> None:
    rig = begun(2)
    rig.kill(1)
    rig.enter(1)
    rig.step(0)
    rig.step(0)
    entry = rig.members.seats[1].entry
    assert entry is not None and entry.start == "donor"
    rig.round[1] = entry.round
    rig.report(1)
    assert phases(rig) == ["running", "running"]
    assert drain(rig.members, None) == rig.members.log.next_change


def test_nobody_is_dismissed_before_it_is_known_how_far_the_run_is() -> None:
    """They would be left out of the round that they are in, and lose what they have trained."""
    rig = begun(2)
    rig.members = load(rig.plan, dump(rig.members), now_s=rig.now)
    with pytest.raises(
        EventRefused, match="restarted and waits for a report from workers 0, 1"
    ) as told:
        drain(rig.members, None)
    assert not told.value.permanent and not rig.members.leaving


def test_a_run_that_is_stopped_begins_again_only_with_a_new_coordinator() -> None:
    rig = begun(2)
    drain(rig.members, None)
    while any(rig.running):
        rig.step(0)
        rig.step(1)
    assert rig.round == [6, 6]
    for worker in range(2):
        rig.enter(worker, (7,))
    assert phases(rig) == ["waiting", "waiting"]
    for worker in range(2):
        rig.leave(worker)
    rig.restart()
    for worker in range(2):
        rig.enter(worker, (7,))
    assert phases(rig) == ["running", "running"]
    with pytest.raises(EventRefused, match="no worker 2 takes part"):
        drain(rig.members, 2)


@pytest.mark.parametrize("end", ["kill", "hang"])
def test_a_drain_ends_with_the_process_that_was_drained(end: str) -> None:
    rig = begun(3)
    rig.drain(1)
    getattr(rig, end)(1)
    rig.wait(3 * DEADLINE_S)
    rig.enter(1)
    assert phases(rig) == ["running", "joining", "running"]
    assert view_of(rig.members).leaving == ()


@pytest.mark.parametrize("have_ended", [True, False])
def test_a_stop_outlasts_its_coordinator_only_with_a_process_of_that_time(have_ended: bool) -> None:
    """Workers that end while the coordinator is away cannot tell it, and are started again."""
    rig = begun(2)
    drain(rig.members, None)
    if have_ended:
        rig.running, rig.listening = [False] * 2, [False] * 2
    rig.restart()
    rig.restart()
    assert rig.members.is_stopping != have_ended
    if have_ended:
        rig.wait(KEEPALIVE_S + 1)
        rig.enter(0, (7,))
        rig.enter(1, (7,))
        assert phases(rig) == ["running", "running"]


@pytest.mark.parametrize("answers", [True, False])
def test_the_last_worker_is_named_when_it_hangs(answers: bool) -> None:
    """It is never evicted, so that nothing else would tell."""
    rig = begun(2)
    rig.kill(1)
    rig.running[0] = answers
    pass_time(rig, DEADLINE_S + 1, w0={"advance": 0})
    assert note_of(rig.members).startswith("worker 0 is overdue, and still waited for: no")
    rig.report(0)
    rig.members.tick(rig.now)
    assert note_of(rig.members) == ""


def test_a_stop_says_which_busy_worker_it_waits_for() -> None:
    rig = begun(2)
    drain(rig.members, None)
    pass_time(rig, 3, w0={"busy": Busy(number=1, reason="evaluation", at_most_s=60.0)}, w1=IDLE)
    assert note_of(rig.members).startswith("worker 0 is busy with evaluation")


def test_a_first_step_that_others_wait_for_is_named() -> None:
    rig = begun(2)
    pass_time(rig, 2 * DEADLINE_S, w0={"advance": 0, "starting": True}, w1=IDLE)
    assert note_of(rig.members).startswith("the first step of worker 0 may take up to 600 s")


def test_a_syncer_that_is_waited_for_is_not_called_a_worker() -> None:
    rig = Rig(2, num_syncers=1)
    rig.enter(0)
    assert note_of(rig.members) == "1 of 3 processes have joined; waiting for worker 1 and syncer 0"


def test_a_checkpoint_after_the_last_round_is_refused() -> None:
    """Its model would pass for that of the last round."""
    rig = Rig(1, num_rounds=5)
    with pytest.raises(EventRefused, match="has done 11 rounds, and the run has only 5"):
        rig.members.join(rig.request(0, (9, 10, 11)), rig.now)


def test_a_view_that_does_not_fit_the_run_is_refused() -> None:
    rig = begun(3)
    with pytest.raises(EventRefused, match="does not fit a run of 2 processes"):
        rebuild(
            RunSpec(num_workers=2, num_rounds=9, settings=SharedSettings(deadline_s=1.0)),
            view_of(rig.members),
            now_s=0.0,
        )


def test_the_run_ends_with_its_last_round() -> None:
    rig = begun(3, num_rounds=7)
    rig.kill(2)
    rig.enter(2)
    assert phases(rig)[2] == "waiting"  # rounds 5 and 6 are left
    assert "too late for the last rounds" in note_of(rig.members)
    rig.leave(0, "finished")
    assert (rig.members.phase, phases(rig)) == ("running", ["finished", "running", "waiting"])
    rig.leave(1, "finished")
    assert rig.members.phase == "ended"
    assert rig.members.seats[2].entry.start == "over"
    rig.enter(1)
    assert rig.members.seats[1].entry.start == "over"
    with pytest.raises(EventRefused, match="round 7 started, of 7"):
        rig.round[1] = 7
        rig.members.report(
            Report(worker=1, run_id=RUN, incarnation=2, round_started=7, rounds_completed=7,
                   progress=1),
            rig.now,
        )  # fmt: skip


def test_a_coordinator_that_nobody_comes_back_to_says_that_the_run_may_be_over() -> None:
    """They have finished while it was away, and could not say so."""
    rig = begun(2, num_rounds=6)
    rig.members = load(rig.plan, dump(rig.members), now_s=rig.now)
    rig.running = rig.listening = [False, False]
    rig.wait(2 * KEEPALIVE_S)
    assert phases(rig) == ["lost", "lost"]
    assert note_of(rig.members).endswith("if they have finished the last round, the run is over")


def test_a_run_whose_workers_die_one_after_the_other_near_its_end_is_not_over() -> None:
    rig = begun(2, num_rounds=7)
    for worker in (0, 1):
        rig.kill(worker)
        rig.enter(worker, (5, 6))
    assert rig.members.phase == "running"
    assert [seat.entry.round for seat in rig.members.seats] == [6, 6]


def test_a_syncer_has_its_place_and_is_no_member() -> None:
    rig = Rig(2, num_syncers=1)
    rig.incarnation.append(0)
    rig.running.append(False)
    rig.round.append(-1)
    rig.progress.append(0)
    rig.listening.append(False)
    rig.enter(0)
    rig.enter(1)
    assert rig.members.phase == "gathering"
    with pytest.raises(EventRefused, match="there is no syncer 1"):
        _join_as_syncer(rig, 1)
    _join_as_syncer(rig, None)
    rig.incarnation[2] = 1
    rig.attach(2)
    assert phases(rig) == ["running"] * 3
    assert rig.members.log.planned(0).workers == (0, 1)
    rig.members.detach(2, 1, rig.now)
    rig.members.take_pings()
    rig.members.pinged(2, 1, "refused", rig.now)
    assert phases(rig) == ["running", "running", "lost"]
    assert rig.members.log.planned(9).workers == (0, 1)


def _join_as_syncer(
    rig: Rig, worker: int | None, checkpoints: tuple[int, ...] = (), nonce: str = "f"
) -> None:
    request = JoinRequest(
        worker=worker, role="syncer", address="10.0.0.9:1", nonce=nonce * 32,
        run_id=RUN if checkpoints else None,
        checkpoint_rounds=checkpoints, configuration="{}", fingerprint="0" * 32,
    )  # fmt: skip
    assert rig.members.join(request, rig.now).worker == 2


def _rig_with_syncer(*, has_saved: bool = True) -> Rig:
    """Two workers and a syncer, running; the syncer is lost then."""
    rig = Rig(2, num_syncers=1)
    for values, value in (
        (rig.incarnation, 1), (rig.running, False), (rig.round, -1), (rig.progress, 0),
        (rig.listening, False),
    ):  # fmt: skip
        values.append(value)  # type: ignore[attr-defined]
    rig.enter(0)
    rig.enter(1)
    _join_as_syncer(rig, None)
    rig.attach(2)
    _report_as_syncer(rig, has_saved=has_saved)
    _lose_syncer(rig)
    return rig


def _report_as_syncer(rig: Rig, *, has_saved: bool) -> None:
    rig.members.report(
        Report(
            worker=2, run_id=RUN, incarnation=rig.incarnation[2], round_started=-1,
            rounds_completed=int(has_saved), progress=1,
        ),
        rig.now,
    )  # fmt: skip


def _lose_syncer(rig: Rig) -> None:
    rig.members.detach(2, rig.incarnation[2], rig.now)
    rig.members.take_pings()
    rig.members.pinged(2, rig.incarnation[2], "refused", rig.now)
    assert rig.members.seats[2].phase == "lost"
    rig.incarnation[2] += 1


@pytest.mark.parametrize("newest", [0, 998])
def test_a_syncer_that_is_back_goes_on_with_its_own_state_however_late(newest: int) -> None:
    rig = _rig_with_syncer()
    for worker in (0, 1):
        rig.round[worker] = newest
        rig.report(worker)
    _join_as_syncer(rig, 2, checkpoints=(40, 41), nonce="e")
    rig.attach(2)
    entry = rig.members.seats[2].entry
    assert entry is not None
    assert (entry.start, entry.round, rig.members.seats[2].phase) == ("checkpoint", 41, "running")


def test_a_stopped_run_with_a_syncer_goes_on_from_each_ones_own_checkpoint() -> None:
    rig = _rig_with_syncer()
    rig.incarnation[2] = 1
    rig.members = Membership(rig.members.plan, RUN, history=True, now_s=rig.now)
    rig.incarnation[0] = rig.incarnation[1] = 0
    rig.enter(0, checkpoints=(8, 9))
    rig.enter(1, checkpoints=(3, 4))
    assert rig.members.phase == "gathering"
    _join_as_syncer(rig, 2, checkpoints=(40, 41), nonce="e")
    rig.attach(2)
    entries = [seat.entry for seat in rig.members.seats]
    assert [(e.start, e.round) for e in entries if e is not None] == [
        ("checkpoint", 9), ("checkpoint", 4), ("checkpoint", 41),
    ]  # fmt: skip
    log = rig.members.log
    assert (log.planned(4).workers, log.planned(9).workers) == ((0, 1), (0, 1))
    assert log.next_change > 9  # nobody joins a round that a learner has begun


def test_a_stopped_run_has_not_ended_because_its_fastest_learner_has() -> None:
    rig = _rig_with_syncer()
    rig.leave(0, "finished")
    drain(rig.members, None)
    rig.leave(1, "drained")
    assert rig.members.phase == "gathering"


@pytest.mark.parametrize("was_trained", [False, True])
def test_a_syncers_state_alone_does_not_hold_up_a_run_in_silence(was_trained: bool) -> None:
    """Everything was killed before a worker had saved a round; the coordinator's file is lost."""
    rig = _rig_with_syncer()
    rig.incarnation = [0, 0, 1]
    rig.members = Membership(rig.members.plan, RUN, history=was_trained, now_s=rig.now)
    _join_as_syncer(rig, 2, checkpoints=(0, 1), nonce="e")
    assert rig.members.has_begun  # so that no other run takes its place
    rig.attach(2)
    rig.enter(0)
    rig.enter(1)
    if was_trained:
        assert "none of workers 0, 1 has a checkpoint of it" in note_of(rig.members)
    else:
        entries = [seat.entry for seat in rig.members.seats]
        starts = [entry.start for entry in entries if entry is not None]
        assert starts == ["seed", "seed", "checkpoint"]


def test_a_syncer_which_is_in_no_round_keeps_nothing_of_the_log() -> None:
    rig = _rig_with_syncer()
    _join_as_syncer(rig, 2, checkpoints=(1,), nonce="e")
    rig.attach(2)
    rig.leave(1)
    rig.round[0] = 500
    rig.report(0)
    assert len(rig.members.log.dump()["versions"]) == 1


def test_beside_syncers_a_joiner_goes_on_with_its_donor_however_far_the_others_are() -> None:
    rig = _rig_with_syncer()
    rig.round[:2] = [3, 999]  # the last one
    rig.report(0)
    rig.report(1)
    rig.kill(1)
    rig.enter(1)
    entry = rig.members.seats[1].entry
    assert entry is not None and (entry.start, entry.donor, entry.round) == ("donor", 0, 4)


def test_a_syncer_without_its_state_starts_from_the_learners() -> None:
    rig = _rig_with_syncer()
    _join_as_syncer(rig, 2, nonce="e")
    rig.attach(2)
    assert phases(rig) == ["running"] * 3
    entry = rig.members.seats[2].entry
    assert entry is not None and entry.start == "learners"


def test_a_syncer_that_was_killed_before_its_first_save_begins_anew() -> None:
    """It has merged nothing, so nothing is undone; the coordinator may have restarted meanwhile."""
    rig = _rig_with_syncer(has_saved=False)
    for nonce in "eda":  # it may happen again
        rig.members = load(rig.plan, dump(rig.members), now_s=rig.now)
        rig.attach(0)
        rig.attach(1)
        _join_as_syncer(rig, 2, nonce=nonce)
        rig.attach(2)
        entry = rig.members.seats[2].entry
        assert entry is not None and entry.start == "seed"
        assert phases(rig) == ["running"] * 3
        if nonce != "a":
            _lose_syncer(rig)
    _report_as_syncer(rig, has_saved=True)
    _lose_syncer(rig)
    _join_as_syncer(rig, 2, nonce="b")
    rig.attach(2)
    entry = rig.members.seats[2].entry
    assert entry is not None and entry.start == "learners"


def test_a_broken_link_costs_a_learner_its_place_only_in_the_final_average() -> None:
    rig = Rig(2, num_rounds=1, num_syncers=1)
    rig.members.seats[2].phase = "running"
    rig.enter(0)
    rig.enter(1)
    rig.round = [0, 0]
    cut = {f"w{worker}": {"repeats": True, "unreached": (1 - worker,)} for worker in range(2)}
    for completed, expected in ((0, "running"), (1, "lost")):
        for record in rig.members.seats[:2]:
            record.rounds_completed = completed
        pass_time(rig, DEADLINE_S + 2, **cut)
        assert phases(rig)[:2] == ["running", expected]
    assert rig.members.losses[-1].cause == "link"


def test_workers_that_begin_again_find_a_syncer_that_runs_on() -> None:
    rig = Rig(2, num_syncers=1)
    rig.members.seats[2].phase = "running"
    rig.enter(0)
    rig.enter(1)
    assert phases(rig) == ["running"] * 3


def test_asking_again_is_not_joining_again() -> None:
    """A reply is lost, and the client repeats its request."""
    rig = Rig(2)
    request = JoinRequest(
        worker=None, role="worker", address="10.0.0.1:1", nonce="a" * 32, run_id=None,
        checkpoint_rounds=(), configuration="{}", fingerprint="0" * 32,
    )  # fmt: skip
    first = rig.members.join(request, rig.now)
    assert rig.members.join(request, rig.now + 1) is first
    assert (first.worker, first.incarnation) == (0, 1)


def test_the_state_of_another_run_is_refused() -> None:
    rig = Rig(1)
    rig.members.run_id = "1" * 32
    with pytest.raises(EventRefused, match="belongs to run 0000") as caught:
        rig.members.join(rig.request(0, (3,)), rig.now)
    assert caught.value.permanent


def test_those_who_wait_must_be_heard_too() -> None:
    rig = Rig(3)
    rig.enter(0)
    rig.enter(1)
    rig.hang(1)
    rig.wait(DEADLINE_S + 1)
    assert phases(rig) == ["waiting", "lost", "lost"]
    assert rig.members.seats[1].reason == "nothing heard for 8 s"


def test_a_joiner_gets_a_donor_when_it_can_be_told() -> None:
    rig = begun(2)
    rig.kill(1)
    rig.join(1)
    rig.step(0)
    assert phases(rig) == ["running", "waiting"]
    rig.attach(1)
    assert (phases(rig)[1], rig.members.seats[1].entry.round) == ("joining", 8)


def test_a_loss_while_others_are_not_heard_of_is_known_at_once_and_planned_later() -> None:
    rig = begun(3)
    rig.members = load(rig.plan, dump(rig.members), now_s=rig.now)
    rig.round[0] = rig.round[1] = 8
    rig.attach(0)
    rig.attach(1)
    rig.leave(1)
    assert rig.members.log.present(8).workers == (0, 2)
    assert rig.members.log.planned(99).workers == (0, 1, 2)
    rig.attach(2)
    assert rig.members.log.planned(9).workers == (0, 1, 2)
    assert rig.members.log.planned(10).workers == (0, 2)


def test_a_process_whose_place_is_taken_is_out() -> None:
    rig = begun(2)
    rig.members.detach(1, 1, rig.now)
    stale = rig.members.take_pings()
    rig.enter(1)  # at once, as the former connection is lost
    assert (rig.members.seats[1].incarnation, phases(rig)) == (2, ["running", "joining"])
    rig.members.detach(1, 2, rig.now)
    rig.members.take_pings()
    rig.members.pinged(1, stale[0].incarnation, "refused", rig.now)  # news of the former one
    assert phases(rig) == ["running", "joining"]
    rig.incarnation[1] = 1
    assert not rig.report(1)
    assert not rig.attach(1)


def test_after_a_restart_a_place_is_free_as_soon_as_nobody_listens_there() -> None:
    """Everything was killed at once, so no connection was lost that would tell."""
    rig = begun(1)
    rig.members = load(rig.plan, dump(rig.members), now_s=rig.now)
    rig.running[0] = rig.listening[0] = False
    with pytest.raises(EventRefused, match="worker 0 may still take part, from"):
        rig.members.join(rig.request(0, (5,)), rig.now)
    rig.members.tick(rig.now)
    rig.answer_pings()
    rig.enter(0, (5,))
    assert (phases(rig), rig.members.seats[0].entry.round) == (["running"], 5)


def test_no_two_attempts_to_join_are_the_same() -> None:
    """They tell the messages of one from those of another, in whichever life."""
    rig = begun(3)
    attempts = []
    for _ in range(3):
        rig.kill(2)
        rig.enter(2)
        attempts.append(rig.members.seats[2].entry.attempt)
    rig.reassign(2)
    attempts.append(rig.members.seats[2].entry.attempt)
    assert attempts == [1, 2, 3, 4]


def test_a_worker_that_returns_and_finishes_is_not_shown_with_its_old_loss():
    rig = Rig(2)
    for event in (rig.enter, rig.step):
        event(0)
        event(1)
    rig.kill(1)
    assert status_of(rig.members, rig.now).workers[1].why
    rig.enter(1)
    rig.step(1)
    rig.leave(1, "finished")
    row = status_of(rig.members, rig.now).workers[1]
    assert (row.phase, row.why) == ("finished", "")
