"""The run that a coordinator hosts: its membership, its store, and what follows each decision.

Each decision is stored (in SQLite) before it is published. So the coordinator can be killed, and
started again at the same address; meanwhile workers continue with the view that they have. One that
has lost its store rebuilds the membership from the newest view of a worker.
"""

import asyncio
import logging
import random
import time
import uuid
from collections import deque
from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any

from gossamer.cluster.bucket.owner import Claim
from gossamer.cluster.coordinator.agreements.declarations import Declarations
from gossamer.cluster.coordinator.agreements.programs import Programs
from gossamer.cluster.coordinator.agreements.site_sizes import SiteSizes
from gossamer.cluster.coordinator.agreements.step_offsets import StepOffsets
from gossamer.cluster.coordinator.best_round import judge
from gossamer.cluster.coordinator.bucket import RunBucket
from gossamer.cluster.coordinator.client import AWAY_PATIENCE_S, FORGOTTEN
from gossamer.cluster.coordinator.clock import Clock
from gossamer.cluster.coordinator.collector import ModelCollector
from gossamer.cluster.coordinator.gate import Gate
from gossamer.cluster.coordinator.monitoring.adviser import Adviser
from gossamer.cluster.coordinator.monitoring.forecasts import TimeLeft, TrialFigures
from gossamer.cluster.coordinator.monitoring.history import History
from gossamer.cluster.coordinator.monitoring.trackers import TrackerFeed
from gossamer.cluster.coordinator.place_leases import PlaceLeases
from gossamer.cluster.coordinator.relaying import Relaying
from gossamer.cluster.coordinator.reservations import Reservations
from gossamer.cluster.coordinator.restarts import Restart
from gossamer.cluster.coordinator.store import Store
from gossamer.cluster.model.best_record import BestRecord
from gossamer.cluster.net.addresses import dial
from gossamer.cluster.net.certs import (
    Credentials,
    peer_name,
    protected_address,
)
from gossamer.cluster.net.keepalive import Keepalive
from gossamer.cluster.outcome import is_launched
from gossamer.cluster.settings import CoordinatorSettings
from gossamer.core.files.atomic import is_launched_folder
from gossamer.core.redaction import without_secrets
from gossamer.errors import CheckpointError, ConfigError, NoState
from gossamer.notices import Channel, NoticeRecord
from gossamer.runtime.guard.alarms import GUARD_EVENTS
from gossamer.runtime.membership import persistence as stored
from gossamer.runtime.membership.protocol import (
    Trouble,
    View,
    encode,
)
from gossamer.runtime.membership.rollback import FutileWait
from gossamer.runtime.membership.spec import EventRefused, Ping
from gossamer.runtime.membership.state_machine import Membership
from gossamer.runtime.membership.troubles import TroubleWatch
from gossamer.runtime.membership.views import Notes, costs_so_far, note_of, view_of

KEPT_EVENTS = 10  # in the status
REVISIONS_PER_START = 1 << 20  # more than a coordinator gives between two starts
_NO_LENGTH = "waiting for the programs to start and say how long they train"
_NO_STATE = (
    "the run has trained before, but none of its sites has a checkpoint to resume from. A site "
    "that has done the last round may have the model, in its folder worker-NNN. Otherwise resume "
    "with a machine that has a checkpoint, or begin a new run"
)
_log = logging.getLogger(__name__)

Listener = Callable[[str, dict[str, Any]], None]


class HostedRun:
    """The state that a coordinator's requests share; see `Coordinator` for the arguments.

    Only its event loop uses it. `membership`, `history`, `plan` and `settings` are replaced when
    the run gets its length or is restored, so nobody may keep them.
    """

    places: PlaceLeases | None = None  # from the start on
    models: ModelCollector | None = None
    best_score = ""  # see `Status`
    no_state = ""  # see `View`
    _takes_over = False  # may adopt the workers' run, unless its own has begun
    is_closing = False
    is_closed = False

    def __init__(
        self,
        settings: CoordinatorSettings,
        *,
        credentials: Credentials | None = None,
        clock: Clock | None = None,
        listener: Listener | None = None,
    ) -> None:
        self.settings = settings
        self.credentials = credentials
        self.plan = settings.plan()
        self.clock = clock or Clock()
        self.listen_host, _ = protected_address(settings.listen, credentials)
        self._listener = listener
        self.notices = Channel(inherits=True, takes_strays=False)
        if listener is not None:
            self.notices.listener = listener
        with self.notices.entered():
            self.store = Store(settings.store, outlasts_disk=True)
        try:
            saved = self._load_store()
            self.gate = Gate(credentials, saved["revoked"] if saved else None)  # of any run
            self.listed_at_start = self.gate.listed()
            saved = self._load_length(saved)
            self.membership = self._resume(saved)
            if saved is not None and saved["membership"]["run_id"] == self.membership.run_id:
                stored.take_lineage(self.membership, saved["membership"], self.clock.now())
            with self.notices.entered():
                self.trackers = TrackerFeed(settings, self.membership.run_id)
            self._open_history()
            self.offsets = StepOffsets(settings, saved)
        except ConfigError, CheckpointError:
            self.store.close()
            raise
        self._own_ranges: set[int] = set()  # the ranges of revisions that this process has used
        self._begin_revisions(self.membership.revision, known=self.membership.revision - 1)
        self._stored: tuple[int, int, bool] | None = None  # revision, newest round, history
        self.encoded_view = b""
        self.waiting_note = ""
        self.expiry = ""  # see `Accepted`
        self.newest_events: deque[tuple[float, str, dict[str, Any]]] = deque(maxlen=KEPT_EVENTS)
        self.reservations = Reservations(self.plan, lambda: self.membership.seats, self.clock.now)
        self.relaying: Relaying | None = None  # without certificates all are on this machine
        if credentials is not None:
            self.relaying = Relaying(self.plan, lambda: self.membership.seats, self.gate)
        self.restart = Restart(settings.prepared)
        self.adviser = Adviser(lambda: self.settings.method, settings.workers)
        self.start_digests: dict[int, str] = {}  # by peer id
        self.platforms: dict[int, str] = {}
        self._time_left = TimeLeft()
        self._trial = TrialFigures()
        self.notes = Notes(self.plan.deadline_s)
        self._futile_wait = FutileWait()
        self.watchers: dict[int, asyncio.Event] = {}  # by worker: set on a new view
        self.tasks: set[asyncio.Task[None]] = set()
        self.ended = asyncio.Event()  # the run is over, or stopped gracefully
        self.failed: asyncio.Future[Any] | None = None  # this coordinator cannot continue

    @property
    def stamp(self) -> str:
        """The stamp of a run that --new-run has begun, whose digits end the run's id."""
        return self.settings.prepared.stamp if self.settings.prepared else ""

    @property
    def name(self) -> str:
        """The run's name: that of `gossamer start`, of a launched run's folder, or else its id."""
        folder = self.settings.store.resolve().parent
        if self.settings.prepared:
            return str(self.settings.prepared.name)
        if is_launched_folder(folder):
            return folder.name
        return self.membership.run_id[:8]

    def _load_store(self) -> dict[str, Any] | None:
        """Return the stored state, and prepare its copies."""
        saved = self.store.load()
        url = self.settings.bucket
        self._saves = saved["saves"] if saved else 0  # says which of two copies is newer
        claim = Claim(self.credentials, self.settings.take_over)
        self.bucket = RunBucket(url, self.store, claim) if url else None
        return saved

    def _load_length(self, saved: dict[str, Any] | None) -> dict[str, Any] | None:
        """Take the stored run's length; return that run, or None if it never had a length."""
        if saved is not None and saved["identity"]["rounds"] is None:
            saved = None
        kept: dict[str, Any] = {}
        if saved is not None and not self.settings.begin_again:
            kept = saved
        self.declarations = Declarations(kept.get("declarations", {}), self.clock.now)
        self.programs = Programs(kept)
        self.sizes = SiteSizes(self.settings, kept.get("site_sizes", {}))
        self.has_length = self.settings.has_given_rounds  # a stored one may have been edited since
        self.num_values = 0  # until a program declares its start
        self._started_s = self.clock.now()
        if kept and not self.has_length:
            self.settings = self.settings.with_rounds_of(kept["identity"]["configuration"])
            self.plan = self.settings.plan()
        return saved

    def _resume(self, saved: dict[str, Any] | None) -> Membership:
        """Return the stored run, or a new one."""
        now = self.clock.now()
        if self.settings.begin_again:
            saved = None
        else:
            self._takes_over = saved is None or saved["takes_over"]
        if saved is None:
            if self.settings.run_id is not None:
                return self.without_store(self.settings.run_id, history=True)
            run_id = (uuid.uuid4().hex + self.stamp.replace("-", ""))[-32:]
            return Membership(self.plan, run_id, now_s=now)
        if self.settings.change(saved):
            return self.without_store(saved["membership"]["run_id"], history=True)
        membership = stored.load(self.plan, saved["membership"], now_s=now)
        if self.settings.run_id not in (None, membership.run_id):
            raise ConfigError(
                f"{self.settings.store} holds run {membership.run_id}, not {self.settings.run_id}"
            )
        return membership

    def without_store(self, run_id: str, *, history: bool = False) -> Membership:
        """Return the membership of a run that resumes from its workers' checkpoints."""
        now = self.clock.now()
        base = random.getrandbits(32)
        return Membership(self.plan, run_id, history=history, base=base, now_s=now)

    def _on_stored(self, row: dict[str, Any]) -> None:
        """Pass an event of the history to the trackers, and a worker's alarm to the listener."""
        self.trackers(row)
        if row["kind"] == "round":
            agreed = self.declarations.agreed
            latest = self.history.latest()
            self.adviser.compare_data(self.membership.seats, latest, agreed)
        if row["kind"] in GUARD_EVENTS and self._listener is not None:
            self._listener(row["kind"], {key: row[key] for key in row if key != "kind"})

    def _open_history(self) -> None:
        run_id = self.membership.run_id
        self.history = History(self.store, run_id, self.settings.workers, self._on_stored)
        about = {"run_id": run_id, "name": self.name, **self.settings.identity()}
        self.history.add("start", about, self.membership.generation)
        self.trouble_watch = TroubleWatch(self._earlier_losses())

    def _earlier_losses(self) -> dict[int, float]:
        """Return when each process was lost that the store has as lost, on the present clock."""
        lost = {record.worker for record in self.membership.seats if record.phase == "lost"}
        rows = (row for row in self.history.incidents() if row["kind"] == "lost")
        offset_s = self.clock.now() - time.time()
        return {row["worker"]: row["at_s"] + offset_s for row in rows if row["worker"] in lost}

    def complete_rounds(self) -> None:
        """Sum up the rounds and evaluations that all sites have sent, and judge the best."""
        running = (record for record in self.membership.seats if record.phase == "running")
        workers = [record.worker for record in running if record.role == "worker"]
        self.history.complete_rounds(workers)
        generation = self.membership.generation
        is_in_step = not self.settings.syncers
        done = [record.worker for record in self.membership.seats if record.phase == "finished"]
        self.history.complete_evaluations(workers, generation, is_in_step=is_in_step, finished=done)
        judge(self.membership, self.store, self.history, has_own_data=bool(self.data_weights))

    def _begin_revisions(self, newest: int, *, known: int) -> None:
        """Start a range of revisions that no earlier coordinator of the run can have used.

        Args:
            newest: the newest revision that may have been used.
            known: the newest whose decisions are known here.
        """
        range_index = newest // REVISIONS_PER_START + 1
        self._known = known
        self.membership.revision = range_index * REVISIONS_PER_START
        self._own_ranges.add(range_index)

    def is_free_for(self, run_id: str | None) -> bool:
        """Return whether this coordinator can adopt another run, as its own has not begun."""
        is_other = run_id not in (None, self.membership.run_id)
        is_earlier = not str(run_id).endswith(self.stamp.replace("-", ""))
        can_adopt = self._takes_over and not self.membership.has_begun
        return is_other and not is_earlier and can_adopt

    def is_behind(self, run_id: str, revision: int, *, trains: bool) -> bool:
        """Return whether a worker with a view of this revision knows more than this coordinator.

        This only counts until something is decided here: if the run has not begun, or while workers
        of the stored run have yet to report.
        """
        membership = self.membership
        if run_id != membership.run_id:
            return self.is_free_for(run_id)
        if trains and membership.is_untouched:  # others have come with its checkpoints first
            return True
        is_of_own_start = revision // REVISIONS_PER_START in self._own_ranges
        is_own = is_of_own_start and revision <= membership.revision
        is_news = revision > self._known and not is_own
        return is_news and any(seat.settling for seat in membership.seats)

    def request_restore(self, run_id: str, revision: int = 0, *, trains: bool = True) -> None:
        """Refuse a worker that can restore the run, and ask for its view."""
        if self.is_behind(run_id, revision, trains=trains):
            raise EventRefused(FORGOTTEN, "the coordinator asks what run this is", permanent=False)

    @property
    def advice(self) -> tuple[str, ...]:
        """Return the lines on the run's bottlenecks so far."""
        return self.adviser.lines

    @property
    def left_s(self) -> float | None:
        """Return the run's time left; None while that is unknown."""
        return self._time_left.seconds

    @property
    def data_weights(self) -> tuple[float, ...] | None:
        """Return the shares of the sites' own data; None if there are none, or none yet."""
        return self.sizes.shares

    @property
    def examples(self) -> tuple[int | None, ...]:
        """Return the size of each planned site's dataset; empty if the sites have named none."""
        if any(self.sizes.examples):
            return tuple(self.sizes.examples)
        agreed = self.declarations.agreed
        if agreed is None:
            return ()
        return tuple(site.examples for site in agreed.sites)

    def troubles(self) -> tuple[Trouble, ...]:
        """Return what is wrong now."""
        now = self.clock.now()
        self.trouble_watch.look(self.membership, self.note_with_expiry(), now)
        return self.trouble_watch.troubles(now)

    def note_with_expiry(self) -> str:
        """Return the status's note; a warning of expiry soon leaves the newest events."""
        note = self._waits_for()
        if self.expiry in note:
            return note
        return "; ".join(filter(None, (note, self.expiry)))

    def _waits_for(self) -> str:
        """Return what the run is waiting for; empty if for nothing."""
        if self.has_length or self.declarations.note:
            restarts = bool(self.restart.peers)
            return self.declarations.note or note_of(self.membership, restarts=restarts)
        if self.membership.phase == "ended":
            return f"the run has ended; programs have {AWAY_PATIENCE_S:g} s to ask for more rounds"
        return _NO_LENGTH

    def note_measurement(self, event: Mapping[str, Any]) -> None:
        """Add a launcher's evaluation of the averaged model to the history, unless it is closed."""
        if not self.is_closed:
            index = event["round"]
            loss = event["eval_loss"]
            l2 = event["consensus_l2"]
            generation = self.membership.generation if index else 0  # the start is before all
            fields = {"round": index, "eval_loss": loss, "replica": False}
            named = sorted({f"eval_{n}" for own in event.get("sites", ()) for n in own["metrics"]})
            fields |= {key: event[key] for key in ("sites", "missing", *named) if key in event}
            self.history.add("measure", fields, generation)
            self.complete_rounds()
            if verdict := self.membership.checkpoints.verdict:  # the workers may have ended
                record = BestRecord(run_id=self.membership.run_id, verdict=verdict)
                record.write(self.settings.store.parent)
            if l2:
                fields = {"round": index, "l2": l2, "js": event["js_distance"]}
                self.history.add("disagreement", fields, generation)

    def predict(self) -> None:
        """Renew the time left, and tell the forecasts that are due."""
        costs = costs_so_far(self.membership)
        self._time_left.look(self.membership.seats, costs, self.clock.now())
        if costs is None:
            return
        seats = self.membership.seats
        has_own_data = bool(self.data_weights)
        if not has_own_data:  # which no one machine has
            self.adviser.forecast(seats, costs, self.left_s)
        if not self.membership.failure:
            size, outlook = self.adviser.measured
            self._trial.look(costs, seats, size, outlook, self.left_s, has_own_data=has_own_data)

    def end_futile_wait(self) -> None:
        """Stop waiting for a checkpoint that no site has: go on from an older one, or fail."""
        membership = self.membership
        if self.no_state or not self._futile_wait.is_over(membership, self.clock.now()):
            return
        if (setback := membership.setback) is not None:
            membership.accept_setback(membership.rollbacks, self.clock.now())
            self.notices.notify(
                "rounds_given_up",
                f"worker {setback.holder} no longer has its checkpoint of round "
                f"{setback.from_round}, so the run goes on from round {setback.to_round}",
            )
        else:
            is_by_hand = self.settings.prepared is not None and not is_launched()
            self.no_state = _NO_STATE + " with --new-run" * is_by_hand
            membership.revision += 1
            self._fail(NoState(self.no_state))

    def start_task(self, work: Any) -> None:
        """Run a coroutine until the coordinator closes; its exception fails the coordinator."""
        with self.notices.entered():
            task: asyncio.Task[None] = asyncio.get_running_loop().create_task(work)
        self.tasks.add(task)
        task.add_done_callback(self._finish_task)

    def _finish_task(self, task: asyncio.Task[None]) -> None:
        self.tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            self._fail(task.exception())

    def _fail(self, error: BaseException | None) -> None:
        if error is not None and self.failed is not None and not self.failed.done():
            self.failed.set_exception(error)

    def commit(self) -> None:
        """Store what has changed, broadcast the view, and dial workers whose connection is lost."""
        membership = self.membership
        if membership.phase != "gathering":
            self.sizes.begin()
        membership.attendance.data_weights = self.data_weights
        newest = (membership.revision, membership.log.newest_started, membership.history)
        lazy = self._stored is not None and newest[0] == self._stored[0]
        if newest != self._stored:
            events = [self._with_expiry(*event) for event in membership.take_events()]
            self._saves += 1
            document = {
                "saves": self._saves,
                "bucket": without_secrets(self.settings.bucket or ""),  # for an offline rollback
                "identity": self.settings.identity(),
                "membership": stored.dump(membership),
                "takes_over": self._takes_over,
                "step_offsets": self.offsets.dump(),
                "declarations": self.declarations.dump(),
                "name": self.name,
                "programs": self.programs.dump(),
                "site_sizes": self.sizes.dump(),
                "revoked": self.gate.dump(),
            }
            try:
                self.store.save(membership.revision, document, events, lazy=lazy)
            except CheckpointError as error:
                self._fail(error)
                raise
            self._stored = newest
            for kind, fields in events:
                if kind in ("warning", "note"):
                    severity = fields.get("severity", "warning")
                    self.notices.notify(fields["code"], fields["message"], severity=severity)
                else:
                    self.emit(kind, fields)
        if not self.has_length:
            is_over = self.clock.now() > self._started_s + AWAY_PATIENCE_S
            has_ended_unasked = is_over and membership.phase == "ended"
            self.has_length = has_ended_unasked or any(
                record.alive and not record.settling for record in membership.seats
            )
        note = self._waits_for()
        if not lazy or note != self.waiting_note:
            self.encoded_view = encode(self.new_view())
            self.waiting_note = note
            for watcher in self.watchers.values():
                watcher.set()
        stopped = membership.is_stopping and not any(record.alive for record in membership.seats)
        # Workers that come back after the last round may still have to average their models.
        runs = any(
            record.role == "worker" and record.phase == "running" for record in membership.seats
        )
        expects_sites = not self.has_length or self.declarations.present
        is_complete = membership.phase == "ended" and not runs and not expects_sites
        if is_complete or stopped:
            self.ended.set()
        for ping in membership.take_pings():
            self.start_task(self._ping(ping))

    def new_view(self) -> View:
        """Return the view that processes are sent."""
        editions = tuple(sorted(self.gate.editions.items()))
        view = view_of(self.membership)
        # Those of lost processes count too: the others may have taken their weights.
        starts = {self.start_digests.get(peer.worker) for peer in view.peers}
        has_one_start = len(starts) == 1 and all(starts)
        view = view.model_copy(update={"restarting": tuple(sorted(self.restart.peers))})
        view = view.model_copy(update={"data_weights": self.data_weights})
        view = view.model_copy(update={"no_state": self.no_state})
        view = view.model_copy(update={"agreement": self.declarations.agreed})
        view = view.model_copy(update={"evaluated_every": self.settings.evaluated_every})
        return view.model_copy(update={"editions": editions, "has_one_start": has_one_start})

    def emit(self, kind: str, fields: dict[str, Any]) -> None:
        """Report an event."""
        if kind in ("entry", "lost", "retired", "busy"):
            machine = self.membership.seats[fields["worker"]].machine
            fields = {**fields, "machine": machine} if machine else fields
        if fields.get("start") != "wait":  # which says only that nothing is decided yet
            self.newest_events.append((self.clock.now(), kind, fields))
            try:
                self.history.add(kind, fields, self.membership.generation)
            except CheckpointError as error:
                self._fail(error)
        _log.info("%s %s", kind, fields)
        if self._listener is not None:
            self._listener(kind, fields)

    def store_notice(self, notice: NoticeRecord) -> None:
        """Add one of the coordinator's own notices to the history."""
        if not self.is_closed:
            kind, fields = notice.shortened().event()
            if kind == "warning" and not notice.repeats:
                self.newest_events.append((self.clock.now(), kind, fields))
            try:
                self.history.add(kind, fields, self.membership.generation)
            except CheckpointError as error:
                self._fail(error)

    @cached_property
    def keepalive(self) -> Keepalive:
        """The wait of pings; it outlasts the connections that have measured its delay."""
        return Keepalive(self.plan.keepalive_s)

    async def _ping(self, ping: Ping) -> None:
        answer: str
        if self.relaying is None:
            answer = await dial(ping.address, self.keepalive.seconds)
        else:
            answer = await self.relaying.ping(ping, self.keepalive.seconds)
        self.membership.pinged(ping.worker, ping.incarnation, answer, self.clock.now())
        self.commit()

    def name_of(self, peer_id: int) -> str:
        """Return the name in a process's certificate."""
        return peer_name(peer_id, self.plan.num_workers, self.plan.num_syncers)

    def _with_expiry(self, kind: str, fields: dict[str, Any]) -> tuple[str, dict[str, Any]]:
        """Return an event; for a loss by failed connections, with the expiry that explains it."""
        if kind == "lost" and fields["cause"] in ("link", "silent", "hang", "out_of_sync"):
            cause = self.gate.expiry_of(self.name_of(fields["worker"])) or self.expiry
            if cause and cause not in fields["reason"]:
                return kind, {**fields, "reason": f"{fields['reason']}; {cause}"}
        return kind, fields

    def replan(self, settings: CoordinatorSettings) -> None:
        """Continue with another plan, as after a restart with it; no process takes part."""
        old = self.membership
        now = self.clock.now()
        self.settings = settings
        self.plan = settings.plan()
        new = Membership(self.plan, old.run_id, now_s=now)
        if old.base or any(record.incarnation for record in old.seats):
            new = self.without_store(old.run_id, history=old.history)
        stored.take_lineage(new, stored.dump(old), now)
        self.take_over(new, known=self._known)

    def take_over(self, membership: Membership, *, known: int) -> None:
        """Replace the present run by one that was lost here, as it was at revision `known`."""
        if membership.run_id != self.membership.run_id:
            self._own_ranges.clear()
        else:  # the worker may have been away during a rollback
            membership.go_back(self.membership.rollbacks, self.clock.now())
            stored.take_accounts(membership, stored.dump(self.membership))
        former = self.membership.revision
        self.membership = membership
        self._open_history()
        self._begin_revisions(max(former, known), known=known)
        while self.watchers:  # they attach again, to the run as it is now
            self.watchers.popitem()[1].set()
