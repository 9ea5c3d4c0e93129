"""The coordinator of a simulated run, and the messages to and from it.

It decides as the cluster's does, since both host `runtime.membership.state_machine.Membership`.
Messages take the latency of the network and none of its bandwidth. A process that is frozen or cut
off sends and receives nothing meanwhile; after the keepalive its connection is lost, and it is
pinged.

The coordinator may crash. All processes continue without it, and their messages arrive after its
return. It continues from its store or, where that is lost, from the newest view that a process has.

Processes report at their boundaries. Between these the coordinator checks whether they are alive
only when a lease would run out: a simulated run has no periodic reports.

The fragments get their owners by the rule of `gossamer.runtime.membership.ownership`. A real
coordinator measures the links for that, and takes seconds to notice a crash. Here both are known.
"""

import asyncio
import math
from collections.abc import Callable, Container
from itertools import permutations
from typing import Any, Protocol

from gossamer.errors import OutOfSync
from gossamer.runtime.membership import persistence as stored
from gossamer.runtime.membership.ownership import (
    SLOW_BELOW,
    Candidate,
    reassigned,
    relative_rates,
    repeated,
    with_one_open,
)
from gossamer.runtime.membership.protocol import Report, View, WatchRequest
from gossamer.runtime.membership.records import SPOILT, next_expiry, workers_of
from gossamer.runtime.membership.spec import SUPERSEDED, UNDECIDED, EventRefused, Ping
from gossamer.runtime.membership.state_machine import Membership
from gossamer.runtime.membership.stops import drain
from gossamer.runtime.membership.views import view_of
from gossamer.sim.boundaries import Boundaries
from gossamer.sim.clock import to_ns
from gossamer.sim.ending import Ending
from gossamer.sim.run_state import RunState

_TIMED_BYTES = 1 << 30
_RETRY_NS = to_ns(1.0)  # after a temporary refusal


class SimOwners:
    """Keeps a run's `owners` up to date, if its fragments move."""

    def __init__(self, run: RunState) -> None:
        self._run = run
        self._sites = run.syncer_sites if run.method.moves_fragments else {}
        pairs = permutations(self._sites.values(), 2)
        self._rates = relative_rates(
            {p: 1 / run.network.moving_ns(*p, _TIMED_BYTES) for p in pairs}
        )
        self._relayed = run.settings.network.relayed_pairs()
        if self._sites and not run.owners:
            founders = [s for s, site in self._sites.items() if site < run.num_workers]
            num_fragments = len(run.method.lent_fragments(run.engine.layout))
            closed = self._closed_sites(range(run.num_workers))
            candidates = [self._with_link(syncer, closed) for syncer in founders]
            candidates = with_one_open(candidates, run.num_workers)
            run.owners = reassigned(repeated(founders, num_fragments), candidates)
            run.membership.owners = run.owners

    def _closed_sites(self, workers: Container[int]) -> set[int]:
        """Return the sites that need the relay for another of these workers."""
        pairs = (pair for pair in self._relayed if all(site in workers for site in pair))
        return {site for pair in pairs for site in pair}

    def _with_link(self, syncer: int, closed: Container[int]) -> Candidate:
        site = self._sites[syncer]
        is_slow = self._rates.get(site, 1.0) < SLOW_BELOW
        return Candidate(syncer, is_closed=site in closed, is_slow=is_slow)

    def _candidates(self) -> list[Candidate]:
        run = self._run
        now_ns = run.loop.time_ns()
        phases = {record.worker: record.phase for record in run.membership.seats}
        is_ending = run.membership.log.newest_started + 1 >= run.num_rounds
        workers = workers_of(run.membership.seats)
        closed = self._closed_sites({record.worker for record in workers if not record.retired})
        candidates = []
        for syncer, site in self._sites.items():
            has_worker = phases.get(site) == "running"
            is_evicted = not has_worker and run.plan.in_reach_at(site, now_ns) > now_ns
            if site in phases and not is_evicted and syncer not in run.syncer_absences:
                takes_more = has_worker and not is_ending
                link = self._with_link(syncer, closed)
                candidates.append(link._replace(has_worker=has_worker, takes_more=takes_more))
        return with_one_open(candidates, run.num_workers)

    def revise(self) -> bool:
        """Move fragments if a syncer or a site has come or gone; return whether any has moved."""
        run = self._run
        before = run.owners
        if not before:
            return False
        run.owners = reassigned(before, self._candidates())
        run.membership.owners = run.owners  # which stores them, and chooses the joiners' lender
        if run.owners == before:
            return False
        for box in run.letters.boxes:
            box.notify()
        return True


class Connected(Protocol):
    """The coordinator's interface to a worker's process."""

    peer_id: int
    incarnation: int

    def watch(self) -> WatchRequest:
        """Return a request to watch the run's views from now on."""

    def report(self) -> Report:
        """Return a report of the process's present progress."""

    def known_view(self) -> View:
        """Return the newest view of the run that the process has."""

    def apply(self, view: View) -> None:
        """Apply a newer view of the run."""

    def on_evicted(self, error: OutOfSync, incarnation: int) -> None:
        """Handle the eviction of this incarnation."""


class SimCoordinator:
    """The coordinator of a simulated run."""

    def __init__(self, run: RunState, boundaries: Boundaries, ending: Ending) -> None:
        self._run = run
        self._boundaries = boundaries
        self._ending = ending
        self._loop = run.loop
        self._plan = run.plan
        self._owners = SimOwners(run)
        membership = run.membership
        self.view = view_of(membership)  # the newest that was sent
        self._latency_ns = max(1, to_ns(run.settings.network.latency))
        self._keepalive_ns = to_ns(membership.plan.keepalive_s)
        self._connected: dict[int, Connected] = {}  # processes that have a connection or try to
        self._sending = False
        self._views_under_way = 0
        self._timer: asyncio.Handle | None = None
        if run.next_look is not None:
            self._schedule_lease_check(run.next_look[0], is_needed=run.next_look[1])
        self._store: dict[str, Any] | None = None  # of a coordinator that is away
        self._loses_store = False
        self._finished: list[Connected] = []
        self._results: dict[int, Callable[[float], object]] = {}  # see `finish`
        self._to_drain: set[int] = set()  # workers whose drain will be retried
        self._schedule_next_crash(self._loop.time_ns() - 1)
        for leave in run.settings.faults.leaves:
            if to_ns(leave.start) >= self._loop.time_ns():
                self._loop.call_weakly_at_ns(to_ns(leave.start), self._drain, leave.worker)

    @property
    def is_settled(self) -> bool:
        """Return whether all processes take part and are reachable, and no message is pending."""
        records = [record for record in self._run.membership.seats if record.alive]
        is_busy = self._is_away or self._sending or self._views_under_way
        is_busy = is_busy or bool(self._finished_unconfirmed() or self._to_drain)
        is_busy = is_busy or any(self._is_quiet(peer_id) for peer_id in self._connected)
        return not is_busy and all(
            record.attached and record.phase == "running" for record in records
        )

    # ---------------------------------------------------------------------------------- restarts

    @property
    def _is_away(self) -> bool:
        return self._store is not None

    def _schedule_next_crash(self, after_ns: int) -> None:
        """Set a timer for the coordinator's next crash."""
        window = self._plan.coordinator.next_start(after_ns)
        if window is not None:
            self._loop.call_weakly_at_ns(window.start_ns, self._crash)

    def _event_s(self) -> float:
        """Return the time of an event, and note that reachable workers have reported until then."""
        now_s, deadline_s = self._loop.time(), self._run.membership.plan.deadline_s
        recent_ns = to_ns(now_s - deadline_s / 4)
        if any(
            self._plan.in_reach_at(peer_id, recent_ns) == recent_ns for peer_id in self._connected
        ):
            self._run.membership.heard_until(recent_ns / 1e9)
        return now_s

    def _crash(self) -> None:
        """Crash the coordinator. Its store holds all that was decided."""
        now_ns = self._loop.time_ns()
        self._schedule_next_crash(now_ns)
        self._loses_store |= self._plan.loses_store_at(now_ns)
        if self._is_away:  # a restart within another
            return
        self._finished_unconfirmed()
        self._store = stored.dump(self._run.membership)
        self._boundaries.abandon_checkpoints()
        self._loop.call_at_ns(self._plan.coordinator.covered_until(now_ns), self._restart)

    def _restart(self) -> None:
        """Restart from the store or the workers' views; processes attach when they notice."""
        assert self._store is not None
        now_s, plan = self._loop.time(), self._run.membership.plan
        views = [
            process.known_view()
            for process in (*self._connected.values(), *self._finished_unconfirmed())
        ]
        if not views and self._run.syncers:  # they have it, too
            views = [self.view]
        if not self._loses_store:
            self._run.membership = stored.load(plan, self._store, now_s=now_s)
        elif views:
            newest = max(views, key=lambda view: (view.revision, view.log.newest_started))
            self._run.membership = stored.rebuild(plan, newest, now_s=now_s)
            self._run.membership.revision = self.view.revision + 1  # newer than all that was sent
        else:
            self._run.membership = Membership(plan, self._run.membership.run_id, now_s=now_s)
        self._run.membership.attendance.data_weights = self._run.engine.data_weights
        self._store = None
        self._loses_store = False
        for record in self._run.membership.seats:
            if record.role == "syncer":  # they have no connection that could be lost
                record.attached = True
                record.settling = False
                record.suspicion = None
        for process in list(self._connected.values()):
            self._to_coordinator(process.peer_id, self._attach, process)
        self.commit()

    def _finished_unconfirmed(self) -> list[Connected]:
        """Return the finished processes that the membership does not yet know as finished."""
        records = self._run.membership.seats
        confirmed = {record.worker for record in records if record.phase == "finished"}
        self._finished = [p for p in self._finished if p.peer_id in self._run.finished - confirmed]
        return self._finished

    def _drain(self, worker: int) -> None:
        """Drain a worker; retry later if the coordinator cannot answer yet."""
        self._to_drain.discard(worker)
        try:
            if not self._is_away:
                drain(self._run.membership, worker)
                self.commit()
                return
        except EventRefused as refused:
            if refused.permanent:  # it is not there
                return
        self._to_drain.add(worker)
        self._loop.call_weakly_at_ns(self._loop.time_ns() + _RETRY_NS, self._drain, worker)

    # ------------------------------------------------------------------------------- processes

    def opened(self, process: Connected) -> None:
        """Note that a process is connected, now and whenever it can be reached."""
        peer_id = process.peer_id
        now_ns = self._loop.time_ns()
        self._connected[peer_id] = process
        since_ns = now_ns - self._keepalive_ns
        while (since_ns := self._plan.next_quiet(peer_id, since_ns) or now_ns) < now_ns:
            # It was quiet already when the run was saved.
            self._loop.call_weakly_at_ns(
                since_ns + self._keepalive_ns, self._drop_connection, process
            )
        self._schedule_next_outage(process)
        self._schedule_next_hang(process)

    def closed(self, process: Connected) -> None:
        """Note that a process has ended, and with it its connection."""
        if self._connected.get(process.peer_id) is process:
            del self._connected[process.peer_id]
            if process.peer_id in self._run.finished:
                self._finished.append(process)
            self._to_coordinator(
                process.peer_id, self._detach, process.peer_id, process.incarnation
            )

    def forget(self, process: Connected) -> None:
        """Send nothing more to a process that is no member any more, until it has rejoined."""
        if self._connected.get(process.peer_id) is process:
            del self._connected[process.peer_id]

    def _detach(self, peer_id: int, incarnation: int) -> None:
        if not self._is_away:
            self._run.membership.detach(peer_id, incarnation, self._event_s())
            self.commit()

    def _is_quiet(self, peer_id: int) -> bool:
        """Return whether a process is frozen or cut off now."""
        now_ns = self._loop.time_ns()
        return self._plan.in_reach_at(peer_id, now_ns) > now_ns

    def _schedule_next_outage(self, process: Connected) -> None:
        """Set a timer for the next time that the process freezes or is cut off."""
        start_ns = self._plan.next_quiet(process.peer_id, self._loop.time_ns())
        if start_ns is not None:
            self._loop.call_weakly_at_ns(start_ns, self._goes_quiet, process)

    def _goes_quiet(self, process: Connected) -> None:
        """Record the last report of a process that is frozen or cut off from now on."""
        if self._connected.get(process.peer_id) is not process:
            return
        now_ns = self._loop.time_ns()
        if self._plan.in_reach_at(process.peer_id, now_ns - 1) < now_ns:  # outages may overlap
            self._collect_report(process)
        self._boundaries.abandon_checkpoints()
        self._loop.call_weakly_at_ns(now_ns + self._keepalive_ns, self._drop_connection, process)
        self._schedule_next_outage(process)

    def _schedule_next_hang(self, process: Connected) -> None:
        """Set a timer for the next time that the process's training hangs."""
        window = self._plan.stuck[process.peer_id].next_start(self._loop.time_ns())
        if window is not None:
            self._loop.call_weakly_at_ns(window.start_ns, self._gets_stuck, process)

    def _gets_stuck(self, process: Connected) -> None:
        """Record a process's last progress report before its training hangs."""
        if self._connected.get(process.peer_id) is process:
            self._collect_report(process)
            self._schedule_next_hang(process)

    def _drop_connection(self, process: Connected) -> None:
        """Drop a connection that was silent for the keepalive, until the process is back."""
        if self._connected.get(process.peer_id) is process and self._is_quiet(process.peer_id):
            self._detach(process.peer_id, process.incarnation)
            back_ns = self._plan.in_reach_at(process.peer_id, self._loop.time_ns())
            self._loop.call_at_ns(
                back_ns, self._to_coordinator, process.peer_id, self._attach, process
            )

    def _attach(self, process: Connected) -> None:
        if self._connected.get(process.peer_id) is not process:
            return
        try:
            self._run.membership.attach(process.watch(), self._event_s())
        except EventRefused as refused:
            self._to_process(
                process.peer_id, process.on_evicted, OutOfSync(str(refused)), process.incarnation
            )
        self.commit()

    # -------------------------------------------------------------------------------- messages

    def _to_process(self, peer_id: int, action: Callable[..., object], *args: Any) -> None:
        """Call `action` when a message to a process has arrived."""
        at_ns = self._plan.in_reach_at(peer_id, self._loop.time_ns() + self._latency_ns)
        self._loop.call_at_ns(at_ns, action, *args)

    def _to_coordinator(self, peer_id: int, action: Callable[..., object], *args: Any) -> None:
        """Call `action` when a process's message has reached a running coordinator."""
        at_ns = self._plan.in_reach_at(peer_id, self._loop.time_ns() + self._latency_ns)
        while (back_ns := self._plan.coordinator.covered_until(at_ns)) > at_ns:
            at_ns = self._plan.in_reach_at(peer_id, back_ns + self._latency_ns)
        self._loop.call_at_ns(at_ns, action, *args)

    def send_event(self, process: Connected, event: Callable[[float], object]) -> None:
        """Send the coordinator an event, which is called with its time of arrival."""
        incarnation = process.incarnation

        def arrive() -> None:
            try:
                event(self._event_s())
            except EventRefused as refused:
                self._to_process(
                    process.peer_id, process.on_evicted, OutOfSync(str(refused)), incarnation
                )
            self.commit()

        self._to_coordinator(process.peer_id, arrive)

    def finish(self, process: Connected, event: Callable[[float], object]) -> None:
        """Report that a worker has finished; its result counts unless it is refused."""
        self._run.finished.add(process.peer_id)
        self._run.finishing.add(process.peer_id)
        self.send_event(process, lambda now_s: self._results.update({process.peer_id: event}))

    def _judge_results(self) -> None:
        """Apply the events of `finish`; those that are not decided yet stay for the next time."""
        for peer_id, event in list(self._results.items()):
            try:
                event(self._event_s())
            except EventRefused as refused:
                if refused.code == UNDECIDED:
                    continue
                if refused.code == SUPERSEDED:
                    self._run.finished.remove(peer_id)
            self._run.finishing.remove(peer_id)
            del self._results[peer_id]
            self._judge_results()  # it may have decided an earlier one
            return

    async def ask[R](self, peer_id: int, event: Callable[[float], R]) -> R:
        """Send an event, retrying after temporary refusals, and return its result."""
        while True:
            answer: asyncio.Future[tuple[R] | None] = self._loop.create_future()
            self._to_coordinator(peer_id, self._answer, peer_id, event, answer)
            result = await answer
            if result is not None:
                return result[0]
            waiting: asyncio.Future[None] = self._loop.create_future()
            self._loop.call_at_ns(self._loop.time_ns() + _RETRY_NS, _resolve, waiting, None)
            await waiting

    def _answer[R](
        self, peer_id: int, event: Callable[[float], R], answer: asyncio.Future[tuple[R] | None]
    ) -> None:
        try:
            result: tuple[R] | None = (event(self._event_s()),)
        except EventRefused as refused:
            if refused.permanent:
                self._to_process(peer_id, _fail, answer, OutOfSync(str(refused)))
                return
            result = None
        self.commit()
        self._to_process(peer_id, _resolve, answer, result)

    def commit(self) -> None:
        """Send the processes what has changed, and ping those that the membership suspects."""
        self._judge_results()
        if self._owners.revise():
            self._boundaries.abandon_checkpoints()
        membership = self._run.membership
        for kind, fields in membership.take_events():
            self._publish(kind, fields)
        if membership.revision != self.view.revision and not self._sending:
            self._sending = True
            self._loop.call_at_end_of_instant(self._send_view)
        for ping in membership.take_pings():
            self._ping(ping)
        self._arm()
        if membership.phase == "ended":
            self._ending.end_if_all_done()

    def _publish(self, kind: str, fields: dict[str, Any]) -> None:
        """Pass a membership event to the run's listeners and open boundaries."""
        now_s = self._loop.time()
        if kind in ("lost", "joined"):
            self._run.notify_syncers()
        if kind == "lost":
            loss = {name: fields[name] for name in ("worker", "cause", "reason")}
            self._run.report_loss({**loss, "time_s": now_s})
            self._boundaries.abandon_checkpoints()
        elif kind == "joined" and fields["donor"] is not None:
            joined = {name: fields[name] for name in ("worker", "donor", "round")}
            self._run.emit("joined", {**joined, "time_s": now_s})
        elif kind == "entry" and fields["start"] in ("checkpoint", "rollback"):
            resumed = {name: fields[name] for name in ("worker", "round")}
            self._run.emit("resumed", {**resumed, "time_s": now_s})
        elif kind == "retired":
            self._run.retire(fields["worker"])
        elif kind == "warning":
            self._run.notify(fields["code"], fields["message"])
        elif kind == SPOILT:  # no error: the faults of a simulation are its experiment
            text = fields["message"]
            if text == self._run.membership.lost_data:  # whose remedy is for real runs
                text = text.partition(". ")[0]
            self._run.notify("spoilt", text)
        if kind in ("lost", "entry"):  # a joiner may enter in a later round than it was to
            self._boundaries.members_changed()

    def _send_view(self) -> None:
        """Send the newest view to all connected processes."""
        self._sending = False
        self.view = view_of(self._run.membership)
        for process in list(self._connected.values()):
            self._views_under_way += 1
            self._to_process(process.peer_id, self._deliver, process, self.view)

    def _deliver(self, process: Connected, view: View) -> None:
        self._views_under_way -= 1
        if self._connected.get(process.peer_id) is not process:
            return
        peer_id, records = process.peer_id, self._run.membership.seats
        record = records[peer_id] if peer_id < len(records) else None  # it may have lost its store
        if record and record.incarnation == process.incarnation and record.phase == "lost":
            reason = f"worker {peer_id} was evicted: {record.reason}"
            process.on_evicted(OutOfSync(reason), process.incarnation)
        else:
            process.apply(view)

    def _ping(self, ping: Ping) -> None:
        """Answer a ping as the network would."""
        process = self._connected.get(ping.worker)
        now_ns = self._loop.time_ns()
        membership = self._run.membership
        answer, after_ns = "accepted", 2 * self._latency_ns
        if self._plan.outages[ping.worker].covered_until(now_ns) > now_ns:
            answer, after_ns = "silent", self._keepalive_ns
        elif process is None or process.incarnation != ping.incarnation:
            answer = "refused"

        def arrive() -> None:
            if self._run.membership is membership and not self._is_away:
                membership.pinged(ping.worker, ping.incarnation, answer, self._event_s())
                self.commit()

        self._loop.call_at_ns(now_ns + after_ns, arrive)

    # ---------------------------------------------------------------------------------- leases

    def _arm(self) -> None:
        """Set the one timer to the time when a lease may run out.

        It keeps no run alive in which everybody waits: the clock reports that.
        """
        membership = self._run.membership
        next_s = next_expiry(membership.seats, self._loop.time(), membership.plan)
        if next_s is None:
            return
        # Processes that are presumed alive must be pinged if that ends the run, or if all wait for
        # it.
        is_needed = not self._connected or any(record.settling for record in membership.seats)
        waits_s = [membership.begins_at_s]
        if membership.phase == "gathering" and not self._run.finished:
            waits_s += [record.retires_at_s or math.inf for record in membership.seats]
        if ends_s := [end_s for end_s in waits_s if self._loop.time() < end_s < math.inf]:
            next_s = min(next_s, *ends_s)
            is_needed = True
        at_ns = to_ns(next_s) + 1
        planned = self._run.next_look
        if planned is None or planned[0] > at_ns or (is_needed and not planned[1]):
            self._schedule_lease_check(at_ns, is_needed=is_needed)

    def _schedule_lease_check(self, at_ns: int, *, is_needed: bool) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._run.next_look = at_ns, is_needed
        call_at = self._loop.call_at_ns if is_needed else self._loop.call_weakly_at_ns
        self._timer = call_at(at_ns, self._check_leases)

    def _check_leases(self) -> None:
        """Collect the reports of all live processes, then expire leases."""
        self._timer = self._run.next_look = None
        now_s = self._event_s()
        if self._is_away:
            return
        for process in (*self._connected.values(), *self._finished_unconfirmed()):
            if not self._is_quiet(process.peer_id):
                self._collect_report(process)
        resuming = self._run.in_method - self._run.processes  # each continues from its own boundary
        for record in self._run.membership.seats:
            if record.role == "syncer" or record.worker in resuming:  # syncers return by themselves
                record.last_report_s = record.last_progress_s = now_s
        self._run.membership.tick(now_s)
        self.commit()

    def _collect_report(self, process: Connected) -> None:
        """Apply the report that a process would have sent by now."""
        if self._is_away:
            return
        try:
            self._run.membership.report(process.report(), self._event_s())
        except EventRefused:
            return  # it was evicted, and the next view says so

    def report(self, process: Connected) -> None:
        """Send the report of a process that has passed a boundary."""
        report: Report = process.report()
        self.send_event(process, lambda now_s: self._run.membership.report(report, now_s))


def _resolve(answer: asyncio.Future[Any], result: object) -> None:
    if not answer.done():
        answer.set_result(result)


def _fail(answer: asyncio.Future[Any], error: Exception) -> None:
    if not answer.done():
        answer.set_exception(error)
