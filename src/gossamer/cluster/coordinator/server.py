"""The coordinator: a small process that serves the membership over gRPC.

It stores each decision (in SQLite) before it publishes it. So it can be killed, and started again
at the same address; meanwhile workers continue with the view that they have. A coordinator that has
lost its store rebuilds the membership from the newest view of a worker.

Payloads pass through it only between sites that accept no connection, encrypted (`relaying`).
"""

import asyncio
import contextlib
import json
import logging
import random
import time
import uuid
from base64 import b64decode, b64encode
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from functools import cached_property
from itertools import accumulate
from typing import Any, cast

import grpc
import grpc.aio

from gossamer.cluster.coordinator.admission import (
    certified_peer,
    check_address,
    check_configuration,
    check_form,
    check_growth,
    check_may_stop,
    decided_rollbacks,
    outbound_note,
    read,
    refusal,
)
from gossamer.cluster.coordinator.adviser import Adviser
from gossamer.cluster.coordinator.best_round import evaluations, judge
from gossamer.cluster.coordinator.bucket import RunBucket
from gossamer.cluster.coordinator.client import AWAY_PATIENCE_S, FORGOTTEN, SERVICE
from gossamer.cluster.coordinator.clock import Clock
from gossamer.cluster.coordinator.collector import ModelCollector
from gossamer.cluster.coordinator.declarations import Declarations
from gossamer.cluster.coordinator.disagreement import Disagreement
from gossamer.cluster.coordinator.evaluation_pool import EvaluationPool
from gossamer.cluster.coordinator.forecasts import TimeLeft
from gossamer.cluster.coordinator.gate import Gate
from gossamer.cluster.coordinator.history import History
from gossamer.cluster.coordinator.metric_series import RunMetricSeries
from gossamer.cluster.coordinator.metrics_server import serving_metrics
from gossamer.cluster.coordinator.place_leases import SPARES_MAX, PlaceLeases
from gossamer.cluster.coordinator.programs import Programs
from gossamer.cluster.coordinator.relaying import Relaying
from gossamer.cluster.coordinator.reservations import Reservations
from gossamer.cluster.coordinator.restarts import Restart
from gossamer.cluster.coordinator.run_settings import settings_to_share
from gossamer.cluster.coordinator.scheduler_metrics import SchedulerMetrics
from gossamer.cluster.coordinator.site_sizes import SiteSizes, are_shares_in_use
from gossamer.cluster.coordinator.step_offsets import StepOffsets
from gossamer.cluster.coordinator.store import Store, address_file
from gossamer.cluster.coordinator.trackers import TrackerFeed
from gossamer.cluster.net.addresses import dial, split_address
from gossamer.cluster.net.certs import (
    COORDINATOR,
    RELAY_NAME,
    SITES_NAME,
    Credentials,
    peer_id_of,
    peer_name,
    protected_address,
)
from gossamer.cluster.net.channels import caller_of, common_name_of, connections_of, new_server
from gossamer.cluster.net.expiry import expired
from gossamer.cluster.net.keepalive import Keepalive
from gossamer.cluster.net.revocations import REVOKED, newer_editions
from gossamer.cluster.outcome import RESTARTS, is_launched
from gossamer.cluster.progress_lines import (
    TROUBLES_SHOWN,
    position_of,
    showing_progress,
    troubles_to_show,
)
from gossamer.cluster.relay.protocol import Server
from gossamer.cluster.relay.server import WINDOW_BYTES, relay_connections
from gossamer.cluster.settings import CoordinatorSettings, inner_steps_in
from gossamer.cluster.storage.abandoned import beside_store, write_rollbacks
from gossamer.cluster.storage.best_record import BestRecord
from gossamer.cluster.storage.owner import Claim
from gossamer.cluster.storage.state_copies import StateCopies
from gossamer.errors import CheckpointError, ConfigError, NotOwner
from gossamer.events import Leaving, Restored
from gossamer.measure.overshoot import overshoot_warning
from gossamer.measure.site_shares import site_shares, summed_work
from gossamer.membership import early_end
from gossamer.membership import persistence as stored
from gossamer.membership.checkpoint_plan import interval_line
from gossamer.membership.drain import drain
from gossamer.membership.protocol import (
    MAX_MESSAGE_BYTES,
    Accepted,
    Announcement,
    DataAnswer,
    DataClaim,
    Declaration,
    Declared,
    Dismissed,
    DismissRequest,
    EarlyLosses,
    Event,
    EventBatch,
    HeldOutLoss,
    HistoryPage,
    HistoryRequest,
    JoinReply,
    JoinRequest,
    LeaveRequest,
    MeanMetric,
    Message,
    MetricSeriesPart,
    Place,
    PlaceRequest,
    Reached,
    ReassignRequest,
    Report,
    Reserved,
    ReserveRequest,
    RestoreRequest,
    RollbackReply,
    RollbackRequest,
    Roster,
    RunSettings,
    SchedulerMetric,
    SettingsRequest,
    SiteEvaluation,
    SiteMetrics,
    Sketch,
    Stage,
    StateContent,
    StateCopy,
    Status,
    StatusRequest,
    Trouble,
    View,
    WatchRequest,
    encode,
)
from gossamer.membership.rollback import decide, end_wait
from gossamer.membership.spec import RESTARTING, EventRefused, Ping
from gossamer.membership.state_machine import Membership
from gossamer.membership.troubles import TroubleWatch
from gossamer.membership.views import Notes, costs_so_far, note_of, status_of, view_of
from gossamer.methods.auto_outer import outer_note
from gossamer.notices import Channel, NoticeRecord, notify
from gossamer.order.ledger import DataLedger, Sites
from gossamer.runtime.guard.alarms import GUARD_EVENTS
from gossamer.utils.files import is_launched_folder
from gossamer.utils.urls import without_secrets

KEPT_EVENTS = 10  # in the status
REVISIONS_PER_START = 1 << 20  # more than a coordinator gives between two starts
CERTIFICATES_EVERY_S = 1.0  # between two checks of revocations and expiry dates
_SAVING_S = 25.0  # of the 30 s that schedulers allow after SIGTERM
_MALFORMED = (ArithmeticError, AttributeError, LookupError, RecursionError, TypeError, ValueError)
_NO_LENGTH = "waiting for the programs to start and say how long they train"
_log = logging.getLogger(__name__)

Listener = Callable[[str, dict[str, Any]], None]


def _aged(rows: Sequence[Mapping[str, Any]]) -> tuple[Event, ...]:
    """Return the newest rows of the history that the status has room for, as its events."""
    sizes = accumulate(len(json.dumps(row)) for row in reversed(rows))
    num_left_out = sum(size > MAX_MESSAGE_BYTES // 8 for size in sizes)
    return tuple(
        Event(age_s=max(0.0, time.time() - row.pop("at_s")), kind=row.pop("kind"), fields=row)
        for row in map(dict, rows[num_left_out:])
    )


class Coordinator:
    """One run's coordinator. `start` it, then `close` it.

    Args:
        settings: the run, the address to listen at, and the store.
        credentials: the coordinator's certificate; None only if it listens on loopback.
        clock: replaced in tests.
        listener: called with each event, as (kind, fields).

    Raises `ConfigError`, or `CheckpointError` if the store is damaged.
    """

    _told_interval = -1  # rounds between checkpoints, as last printed
    _told_lag_s = 0.0  # of the uploads, likewise
    _places: PlaceLeases | None = None  # from the start on
    _models: ModelCollector | None = None
    _best_score = ""  # see `Status`
    _takes_over = False  # may adopt the workers' run, unless its own has begun
    _closing = False
    _is_closed = False

    def __init__(
        self,
        settings: CoordinatorSettings,
        *,
        credentials: Credentials | None = None,
        clock: Clock | None = None,
        listener: Listener | None = None,
    ) -> None:
        self.settings = settings
        self._credentials = credentials
        self._plan = settings.plan()
        self._clock = clock or Clock()
        self._host, _ = protected_address(settings.listen, credentials)
        self._listener = listener
        self.notices = Channel(inherits=True, takes_strays=False)
        self._connection = contextlib.ExitStack()  # of the notices with the history
        if listener is not None:
            self.notices.listener = listener
        with self.notices.entered():
            self._store = Store(settings.store, outlasts_disk=True)
        try:
            saved = self._load_store()
            self._gate = Gate(credentials, (saved or {}).get("revoked"))  # whichever run it was
            self._listed_at_start = self._gate.listed()
            saved = self._load_length(saved)
            self.membership = self._resume(saved)
            if saved is not None and saved["membership"]["run_id"] == self.membership.run_id:
                stored.take_lineage(self.membership, saved["membership"], self._clock.now())
            with self.notices.entered():
                self._trackers = TrackerFeed(settings, self.membership.run_id)
            self._open_history()
            self._offsets = StepOffsets(settings, saved)
        except ConfigError, CheckpointError:
            self._store.close()
            raise
        self._own_ranges: set[int] = set()  # the ranges of revisions that this process has used
        self._begin_revisions(self.membership.revision, known=self.membership.revision - 1)
        self._stored: tuple[int, int, bool] | None = None  # revision, newest round, history
        self._view = b""
        self._note = ""
        self._expiry = ""  # see `Accepted`
        self._newest_events: deque[tuple[float, str, dict[str, Any]]] = deque(maxlen=KEPT_EVENTS)
        self._reservations = Reservations(
            self._plan, lambda: self.membership.seats, self._clock.now
        )
        self._relaying: Relaying | None = None  # without certificates all are on this machine
        if credentials is not None:
            self._relaying = Relaying(self._plan, lambda: self.membership.seats, self._gate)
        self._data = DataLedger()
        self._restart = Restart(settings.prepared)
        self._adviser = Adviser(lambda: self.settings.method, settings.workers)
        self._disagreement = Disagreement()
        self._start_digests: dict[int, str] = {}  # by peer id
        self._platforms: dict[int, str] = {}
        self._notes = Notes(self._plan.deadline_s)
        self._watchers: dict[int, asyncio.Event] = {}  # by worker: set on a new view
        self._tasks: set[asyncio.Task[None]] = set()
        self._server: grpc.aio.Server | None = None
        self.ended = asyncio.Event()  # the run is over, or stopped gracefully
        self.failed: asyncio.Future[Any] | None = None  # this coordinator cannot continue

    @property
    def _stamp(self) -> str:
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
        saved = self._store.load()
        url = self.settings.bucket
        self._saves = (saved or {}).get("saves", 0)  # says which of two copies is newer
        claim = Claim(self._credentials, self.settings.take_over)
        self._bucket = RunBucket(url, self._store, claim) if url else None
        return saved

    def _load_length(self, saved: dict[str, Any] | None) -> dict[str, Any] | None:
        """Take the stored run's length; return that run, or None if it never had a length."""
        if saved is not None and saved["identity"]["rounds"] is None:
            saved = None
        kept: dict[str, Any] = {}
        if saved is not None and not self.settings.begin_again:
            kept = saved
        self._declarations = Declarations(kept.get("declarations", {}), self._clock.now)
        self._programs = Programs(kept)
        self._sizes = SiteSizes(self.settings, kept.get("site_sizes", {}))
        self._has_length = self.settings.has_given_rounds  # a stored one may have been edited since
        self._num_values = 0  # until a program declares its start
        self._started_s = self._clock.now()
        if kept and not self._has_length:
            self.settings = self.settings.with_rounds_of(kept["identity"]["configuration"])
            self._plan = self.settings.plan()
        return saved

    def _resume(self, saved: dict[str, Any] | None) -> Membership:
        """Return the stored run, or a new one."""
        now = self._clock.now()
        if self.settings.begin_again:
            saved = None
        else:
            self._takes_over = saved is None or saved.get("takes_over", True)
        if saved is None:
            if self.settings.run_id is not None:
                return self._without_store(self.settings.run_id, history=True)
            run_id = (uuid.uuid4().hex + self._stamp.replace("-", ""))[-32:]
            return Membership(self._plan, run_id, now_s=now)
        if self.settings.change(saved):
            return self._without_store(saved["membership"]["run_id"], history=True)
        membership = stored.load(self._plan, saved["membership"], now_s=now)
        if self.settings.run_id not in (None, membership.run_id):
            raise ConfigError(
                f"{self.settings.store} holds run {membership.run_id}, not {self.settings.run_id}"
            )
        return membership

    def _without_store(self, run_id: str, *, history: bool = False) -> Membership:
        """Return the membership of a run that resumes from its workers' checkpoints."""
        now = self._clock.now()
        base = random.getrandbits(32)
        return Membership(self._plan, run_id, history=history, base=base, now_s=now)

    def _on_stored(self, row: dict[str, Any]) -> None:
        """Pass an event of the history to the trackers, and a worker's alarm to the listener."""
        self._trackers(row)
        if row["kind"] == "round":
            agreed = self._declarations.agreed
            latest = self.history.latest()
            self._adviser.compare_data(self.membership.seats, latest, agreed)
        if row["kind"] in GUARD_EVENTS and self._listener is not None:
            self._listener(row["kind"], {key: row[key] for key in row if key != "kind"})

    def _open_history(self) -> None:
        run_id = self.membership.run_id
        self.history = History(self._store, run_id, self.settings.workers, self._on_stored)
        about = {"run_id": run_id, "name": self.name, **self.settings.identity()}
        self.history.add("start", about, self.membership.generation)
        self._troubles = TroubleWatch(self._earlier_losses())

    def _earlier_losses(self) -> dict[int, float]:
        """Return when each process was lost that the store has as lost, on the present clock."""
        lost = {record.worker for record in self.membership.seats if record.phase == "lost"}
        rows = (row for row in self.history.incidents() if row["kind"] == "lost")
        offset_s = self._clock.now() - time.time()
        return {row["worker"]: row["at_s"] + offset_s for row in rows if row["worker"] in lost}

    def _complete_rounds(self) -> None:
        running = (record for record in self.membership.seats if record.phase == "running")
        workers = [record.worker for record in running if record.role == "worker"]
        self.history.complete_rounds(workers)
        generation = self.membership.generation
        is_in_step = not self.settings.syncers
        done = [record.worker for record in self.membership.seats if record.phase == "finished"]
        self.history.complete_evaluations(workers, generation, is_in_step=is_in_step, finished=done)
        judge(self.membership, self._store, self.history, has_own_data=bool(self.data_weights))

    def _warn_of_overshoot(self) -> None:
        """Say if the run has ended far above its lowest loss; a recipe's launcher does so later."""
        run = self.membership
        method = dict(self.settings.method or {})
        trains = any(own.role == "worker" and own.phase == "running" for own in run.seats)
        if not (trains or self.settings.evaluated_every or self._best_score):
            rows = evaluations(self._store, run)
            verdict = run.checkpoints.verdict
            kept = verdict.best.round if verdict and verdict.best else None
            if line := overshoot_warning(rows, method, kept, has_own_data=bool(self.data_weights)):
                self.notices.notify("overshoot", line)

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

    def _is_free_for(self, run_id: str | None) -> bool:
        """Return whether this coordinator can adopt another run, as its own has not begun."""
        is_other = run_id not in (None, self.membership.run_id)
        is_earlier = not str(run_id).endswith(self._stamp.replace("-", ""))
        can_adopt = self._takes_over and not self.membership.has_begun
        return is_other and not is_earlier and can_adopt

    def _is_behind(self, run_id: str, revision: int, *, trains: bool) -> bool:
        """Return whether a worker with a view of this revision knows more than this coordinator.

        This only counts until something is decided here: if the run has not begun, or while workers
        of the stored run have yet to report.
        """
        membership = self.membership
        if run_id != membership.run_id:
            return self._is_free_for(run_id)
        if trains and membership.is_untouched:  # others have come with its checkpoints first
            return True
        is_of_own_start = revision // REVISIONS_PER_START in self._own_ranges
        is_own = is_of_own_start and revision <= membership.revision
        is_news = revision > self._known and not is_own
        return is_news and any(seat.settling for seat in membership.seats)

    def _request_restore(self, run_id: str, revision: int = 0, *, trains: bool = True) -> None:
        """Refuse a worker that can restore the run, and ask for its view."""
        if self._is_behind(run_id, revision, trains=trains):
            raise EventRefused(FORGOTTEN, "the coordinator asks what run this is", permanent=False)

    # -------------------------------------------------------------------------------- start and end

    async def start(self, models: ModelCollector | None = None) -> str:
        """Listen, and return the address. Raises `ConfigError` if that is impossible."""
        self._places = PlaceLeases(self._clock.now())
        self._models = models
        most = connections_of(self._plan.num_peers)
        most += SPARES_MAX if self._plan.founding.max_workers else 0
        if self._relaying is not None:
            most += relay_connections(self._plan.num_peers)
        server, address = new_server(
            self._handlers(),
            self.settings.listen,
            self._credentials,
            self._plan.keepalive_s,
            largest_bytes=MAX_MESSAGE_BYTES,
            connections=most,
            streams=64,
            calls=2 * most,
            window_bytes=None if self._relaying is None else WINDOW_BYTES,
        )
        if self._relaying is not None:
            server.add_generic_rpc_handlers((self._relaying.relay.handlers(),))
        if models is not None:
            handlers = models.handlers(lambda: self.membership, self._admit, self._restart)
            server.add_generic_rpc_handlers((handlers,))
        self._revoke(self._listed_at_start)
        self._commit()
        self.failed = asyncio.get_running_loop().create_future()
        soon = asyncio.get_running_loop().call_soon_threadsafe
        self._connection.enter_context(
            self.notices.connected(lambda notice: soon(self._store_notice, notice))
        )
        with self.notices.entered():  # for the handlers of requests
            if self._bucket is not None:  # as late as this, a start that fails replaces nobody
                await self._bucket.claim()
            await server.start()
        self._server = server
        self._start_task(self._tick())
        if self._credentials is not None:
            self._start_task(self._watch_certificates())
        if self._bucket is not None:
            self._start_task(self._bucket.keep_copying())
            self._start_task(self._list_for_resumes(self._bucket))
        with contextlib.suppress(OSError):  # saving the store says what is wrong with the disk
            address_file(self.settings.store).write_text(address, encoding="utf-8")
        return address

    async def close(self, grace_s: float = 1.0) -> None:
        """Close all connections and the store, which keeps the run."""
        await self.stop_serving(grace_s)
        self.notices.flush()
        self._connection.close()
        await asyncio.sleep(0)  # the last notices are stored
        is_open = self._server is not None and not self._is_closed
        if self._bucket is not None and is_open:
            with contextlib.suppress(NotOwner):  # the copy is its successor's
                await self._bucket.flush(with_history=True)
        self._is_closed = True
        self._store.close()
        self._trackers.close()

    async def stop_serving(self, grace_s: float) -> None:
        """Close all connections; the history takes measurements until `close`."""
        if self._closing:
            return
        self._closing = True
        for watcher in self._watchers.values():
            watcher.set()
        if self._relaying is not None:
            self._relaying.relay.close()
        if self._server is not None:
            address_file(self.settings.store).unlink(missing_ok=True)
            await self._server.stop(grace_s)
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    @property
    def advice(self) -> tuple[str, ...]:
        """Return the lines on the run's bottlenecks so far."""
        return self._adviser.lines

    @property
    def left_s(self) -> float | None:
        """Return the run's time left; None while that is unknown."""
        return self._time_left.seconds

    @property
    def data_weights(self) -> tuple[float, ...] | None:
        """Return the shares of the sites' own data; None if there are none, or none yet."""
        return self._sizes.shares

    @property
    def examples(self) -> tuple[int | None, ...]:
        """Return the size of each planned site's dataset; empty if the sites have named none."""
        if any(self._sizes.examples):
            return tuple(self._sizes.examples)
        agreed = self._declarations.agreed
        if agreed is None:
            return ()
        return tuple(site.examples for site in agreed.sites)

    def troubles(self) -> tuple[Trouble, ...]:
        """Return what is wrong now."""
        now = self._clock.now()
        self._troubles.look(self.membership, self._note_with_expiry(), now)
        return self._troubles.troubles(now)

    def shown_troubles(self) -> list[Trouble]:
        """Return the troubles as the console shows them."""
        troubles = list(self.troubles())
        return troubles_to_show(self.status()) if troubles and is_launched() else troubles

    def _note_with_expiry(self) -> str:
        """Return the status's note; a warning of expiry soon leaves the newest events."""
        note = self._waits_for()
        if self._expiry in note:
            return note
        return "; ".join(filter(None, (note, self._expiry)))

    def status(self) -> Status:
        """Return the status of the run."""
        now = self._clock.now()
        events = [Event(age_s=now - at, kind=kind, fields=f) for at, kind, f in self._newest_events]
        status = status_of(self.membership, now, events, self.troubles())
        status = status.model_copy(update={"measure_every": self.settings.measure_every})
        status = status.model_copy(update={"left_s": self.left_s, **self._of_history()})
        data = {"data_weights": self.data_weights, "examples": self.examples}
        status = status.model_copy(update=data)
        status = status.model_copy(update={"prepared": self._restart.status(self.membership)})
        status = status.model_copy(update={"note": self._note_with_expiry(), "name": self.name})
        if not self._has_length and status.phase == "ended":  # its programs may ask for more
            status = status.model_copy(update={"phase": "gathering"})
        if self._places is not None:
            status = status.model_copy(update={"spares": self._places.spares(now)})
        if self._models is not None:
            status = status.model_copy(update={"delivery": self._models.progress()})
        platforms: dict[str, tuple[int, ...]] = {}
        for peer_id, platform in sorted(self._platforms.items()):
            platforms[platform] = (*platforms.get(platform, ()), peer_id)
        return status.model_copy(
            update={"outer": self.settings.outer, "advice": self.advice, "platforms": platforms}
        )

    def _waits_for(self) -> str:
        """Return what the run is waiting for; empty if for nothing."""
        if self._has_length or self._declarations.note:
            restarts = bool(self._restart.peers)
            return self._declarations.note or note_of(self.membership, restarts=restarts)
        if self.membership.phase == "ended":
            return f"the run has ended; programs have {AWAY_PATIENCE_S:g} s to ask for more rounds"
        return _NO_LENGTH

    def _of_history(self) -> dict[str, Any]:
        """Return the fields of the status that come from the history."""
        held_out = self.history.latest_held_out()
        return {
            "incidents": _aged(self.history.incidents()[-KEPT_EVENTS:]),
            "shares": site_shares(summed_work(self.history.latest().values())),
            "problems": _aged(self.history.problems()),
            "held_out": held_out and HeldOutLoss(**held_out),
            "best_score": self._best_score,
        }

    def note_measurement(self, event: Mapping[str, Any]) -> None:
        """Add a launcher's evaluation of the averaged model to the history, unless it is closed."""
        if not self._is_closed:
            index = event["round"]
            loss = event["eval_loss"]
            l2 = event["consensus_l2"]
            generation = self.membership.generation if index else 0  # the start is before all
            fields = {"round": index, "eval_loss": loss, "replica": False}
            named = sorted({f"eval_{n}" for own in event.get("sites", ()) for n in own["metrics"]})
            fields |= {key: event[key] for key in ("sites", "missing", *named) if key in event}
            self.history.add("measure", fields, generation)
            self._complete_rounds()
            if verdict := self.membership.checkpoints.verdict:  # the workers may have ended
                record = BestRecord(run_id=self.membership.run_id, verdict=verdict)
                record.write(self.settings.store.parent)
            if l2:
                fields = {"round": index, "l2": l2, "js": event["js_distance"]}
                self.history.add("disagreement", fields, generation)

    async def _tick(self) -> None:
        """Advance the membership's time periodically, which ends the leases that run out."""
        every_s = min(0.25, self._plan.deadline_s / 8)
        while True:
            await self._clock.sleep(every_s)
            self._keepalive.note_delay(Keepalive.longest_delay_s, self._clock.now())
            self.membership.declaring = set(self._declarations.present)
            self.membership.tick(self._clock.now())
            self._commit()
            self._predict()
            self.history.note_ages(self.status, self.membership.generation)
            if self._relaying is not None:
                self._relaying.tick()
            self._complete_rounds()
            self.notices.flush_if_due()
            self._adviser.look(self.membership.seats)
            self._troubles.look(self.membership, self._note_with_expiry(), self._clock.now())
            if note := self._notes.due(self._note, self._clock.now()):
                self._emit("waiting", {"message": note})

    @cached_property
    def _time_left(self) -> TimeLeft:
        return TimeLeft()

    def _predict(self) -> None:
        """Renew the time left, and tell the forecasts that are due."""
        costs = costs_so_far(self.membership)
        self._time_left.look(self.membership.seats, costs, self._clock.now())
        if costs is not None and not self.data_weights:  # no one machine has the sites' own data
            self._adviser.forecast(self.membership.seats, costs, self.left_s)

    async def _list_for_resumes(self, bucket: RunBucket) -> None:
        """Tell the membership of the bucket's checkpoints, whenever the run is to begin."""
        while True:
            await asyncio.sleep(0.1)
            membership = self.membership
            if membership.listing.is_wanted:
                found = await bucket.checkpoints(membership.run_id)
                membership.listing.take(found, self._clock.now())
                membership.tick(self._clock.now())
                self._commit()

    def _start_task(self, work: Any) -> None:
        with self.notices.entered():
            task: asyncio.Task[None] = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._finish_task)

    def _finish_task(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            self._fail(task.exception())

    def _fail(self, error: BaseException | None) -> None:
        if error is not None and self.failed is not None and not self.failed.done():
            self.failed.set_exception(error)

    def _commit(self) -> None:
        """Store what has changed, broadcast the view, and dial workers whose connection is lost."""
        membership = self.membership
        if membership.phase != "gathering":
            self._sizes.begin()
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
                "step_offsets": self._offsets.dump(),
                "declarations": self._declarations.dump(),
                "name": self.name,
                "programs": self._programs.dump(),
                "site_sizes": self._sizes.dump(),
                "revoked": self._gate.dump(),
            }
            try:
                self._store.save(membership.revision, document, events, lazy=lazy)
            except CheckpointError as error:
                self._fail(error)
                raise
            self._stored = newest
            for kind, fields in events:
                if kind in ("warning", "note"):
                    severity = fields.get("severity", "warning")
                    self.notices.notify(fields["code"], fields["message"], severity=severity)
                else:
                    self._emit(kind, fields)
        if not self._has_length:
            is_over = self._clock.now() > self._started_s + AWAY_PATIENCE_S
            has_ended_unasked = is_over and membership.phase == "ended"
            self._has_length = has_ended_unasked or any(
                record.alive and not record.settling for record in membership.seats
            )
        note = self._waits_for()
        if not lazy or note != self._note:
            self._view = encode(self._new_view())
            self._note = note
            for watcher in self._watchers.values():
                watcher.set()
        stopped = membership.is_stopping and not any(record.alive for record in membership.seats)
        # Workers that come back after the last round may still have to average their models.
        runs = any(
            record.role == "worker" and record.phase == "running" for record in membership.seats
        )
        expects_sites = not self._has_length or self._declarations.present
        is_complete = membership.phase == "ended" and not runs and not expects_sites
        if is_complete or stopped:
            self.ended.set()
        for ping in membership.take_pings():
            self._start_task(self._ping(ping))

    def _new_view(self) -> View:
        editions = tuple(sorted(self._gate.editions.items()))
        view = view_of(self.membership)
        # Those of lost processes count too: the others may have taken their weights.
        starts = {self._start_digests.get(peer.worker) for peer in view.peers}
        has_one_start = len(starts) == 1 and all(starts)
        view = view.model_copy(update={"restarting": tuple(sorted(self._restart.peers))})
        view = view.model_copy(update={"data_weights": self.data_weights})
        view = view.model_copy(update={"agreement": self._declarations.agreed})
        view = view.model_copy(update={"evaluated_every": self.settings.evaluated_every})
        return view.model_copy(update={"editions": editions, "has_one_start": has_one_start})

    def _emit(self, kind: str, fields: dict[str, Any]) -> None:
        """Report an event."""
        if kind in ("entry", "lost", "retired", "busy"):
            machine = self.membership.seats[fields["worker"]].machine
            fields = {**fields, "machine": machine} if machine else fields
        if fields.get("start") != "wait":  # which says only that nothing is decided yet
            self._newest_events.append((self._clock.now(), kind, fields))
            try:
                self.history.add(kind, fields, self.membership.generation)
            except CheckpointError as error:
                self._fail(error)
        _log.info("%s %s", kind, fields)
        if self._listener is not None:
            self._listener(kind, fields)

    def _store_notice(self, notice: NoticeRecord) -> None:
        if not self._is_closed:
            kind, fields = notice.shortened().event()
            if kind == "warning" and not notice.repeats:
                self._newest_events.append((self._clock.now(), kind, fields))
            try:
                self.history.add(kind, fields, self.membership.generation)
            except CheckpointError as error:
                self._fail(error)

    @cached_property
    def _keepalive(self) -> Keepalive:
        """The wait of pings; it outlasts the connections that have measured its delay."""
        return Keepalive(self._plan.keepalive_s)

    async def _ping(self, ping: Ping) -> None:
        answer: str
        if self._relaying is None:
            answer = await dial(ping.address, self._keepalive.seconds)
        else:
            answer = await self._relaying.ping(ping, self._keepalive.seconds)
        self.membership.pinged(ping.worker, ping.incarnation, answer, self._clock.now())
        self._commit()

    # ------------------------------------------------------------------------------- certificates

    def certificate_ends(self) -> dict[str, datetime]:
        """Return the expiry time of each certificate in use, by holder."""
        gone = {self._name_of(r.worker) for r in self.membership.seats if not r.alive}
        return {name: end for name, end in self._gate.ends.items() if name not in gone}

    def _name_of(self, peer_id: int) -> str:
        return peer_name(peer_id, self._plan.num_workers, self._plan.num_syncers)

    async def _watch_certificates(self) -> None:
        """Apply the revocations in the folder of certificates, and warn of expiry, for ever."""
        trouble = ""
        while True:
            try:
                self._revoke(await asyncio.to_thread(self._gate.listed))
                trouble = ""
            except ConfigError as error:  # perhaps only while it is being copied
                if str(error) != trouble:
                    notify("revocations_unreadable", f"{error}; earlier revocations still hold")
                trouble = str(error)
            self._expiry = expired(self.certificate_ends()) or ""
            for record in self.membership.seats:
                record.expiry = self._gate.expiry_of(self._name_of(record.worker)) or ""
            for message in self._gate.warnings():
                notify("certificate_expires", message)
            await asyncio.sleep(CERTIFICATES_EVERY_S)

    def _revoke(self, editions: Mapping[str, int]) -> None:
        """Shut out the certificates before these editions, unless that was done before."""
        if names := self._gate.revoke(editions):
            self._remove_holders(names)
            self.membership.revision += 1  # all processes get the new list
            self._commit()
            for name in names:
                text = f"the earlier certificates of {name} are revoked, and refused from now on"
                self.notices.notify("certificate_revoked", text)

    def _remove_holders(self, names: Iterable[str]) -> None:
        """Evict the processes that joined under these names before their revocation."""
        for name in names:
            peer_id = peer_id_of(name, self._plan.num_workers, self._plan.num_syncers)
            if peer_id is not None:
                self._reservations.end(peer_id)
                reason = "its certificate was revoked"
                self.membership.remove(peer_id, REVOKED, reason, self._clock.now())

    def _admit(self, context: Any, *, joins: bool = False) -> None:
        """Raise `EventRefused` for a caller whose certificate is revoked, or too old to join."""
        caller = caller_of(context)
        if caller is None:
            return
        self._revoke({caller.name: caller.edition})  # a replacement proves the revocation
        self._gate.check(caller)
        if joins:
            self._gate.check_dates(caller)

    def _with_expiry(self, kind: str, fields: dict[str, Any]) -> tuple[str, dict[str, Any]]:
        """Return an event; for a loss by failed connections, with the expiry that explains it."""
        if kind == "lost" and fields["cause"] in ("link", "silent", "hang", "out_of_sync"):
            cause = self._gate.expiry_of(self._name_of(fields["worker"])) or self._expiry
            if cause and cause not in fields["reason"]:
                return kind, {**fields, "reason": f"{fields['reason']}; {cause}"}
        return kind, fields

    # ----------------------------------------------------------------------------------- requests

    def _handlers(self) -> grpc.GenericRpcHandler:
        unary = {
            "Lease": (PlaceRequest, self._lease),
            "Reserve": (ReserveRequest, self._reserve),
            "Declare": (Declaration, self._declare),
            "Join": (JoinRequest, self._join),
            "Restore": (RestoreRequest, self._restore),
            "Report": (Report, self._report),
            "Sketch": (Sketch, self._sketch),
            "AverageMetric": (SchedulerMetric, self._average_metric),
            "PoolMetrics": (SiteMetrics, self._pool_metrics),
            "PoolEvaluation": (SiteEvaluation, self._pool_evaluation),
            "Compare": (EarlyLosses, self._compare_losses),
            "ClaimData": (DataClaim, self._claim_data),
            "CopyState": (StateCopy, self._copy_state),
            "Record": (EventBatch, self._record),
            "History": (HistoryRequest, self._history_page),
            "Reassign": (ReassignRequest, self._reassign),
            "Leave": (LeaveRequest, self._leave),
            "Dismiss": (DismissRequest, self._drain),
            "RollBack": (RollbackRequest, self._roll_back),
            "Status": (StatusRequest, self._status),
            "Settings": (SettingsRequest, self._run_settings),
            "Announce": (Announcement, self._announce),
        }
        handlers: dict[str, Any] = {
            name: grpc.unary_unary_rpc_method_handler(self._answering(kind, handle))  # type: ignore[arg-type]
            for name, (kind, handle) in unary.items()
        }
        handlers["Watch"] = grpc.unary_stream_rpc_method_handler(self._watch)
        return grpc.method_handlers_generic_handler(SERVICE, handlers)

    def _answering[M: Message](self, kind: type[M], handle: Any) -> Any:
        """Return the handler of one kind of request: bytes in, bytes out."""

        async def answer(data: bytes, context: Any) -> bytes:
            try:
                self._admit(context)
                reply = await handle(read(data, kind), context)
                self._commit()
            except EventRefused as error:
                _log.debug("refused a %s: %s", kind.__name__, error)
                return encode(refusal(error, context))
            except CheckpointError as error:
                await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))
            return encode(reply)

        return answer

    async def _lease(self, request: PlaceRequest, context: Any) -> Place:
        if self._places is None or common_name_of(context) != SITES_NAME:
            raise EventRefused("identity", "only a site.json can ask for a place", permanent=True)
        wants_new_place = request.held is None and not request.leaves
        if wants_new_place and not self._restart.peers:
            if self.ended.is_set() and self.membership.phase == "ended":
                return Place(ending="finished", note=self.membership.failure, stamp=self._stamp)
            if self.membership.is_stopping:
                return Place(ending="stopped")
        place = self._places.answer(request, self.membership, self._clock.now())
        return place.model_copy(update={"stamp": self._stamp})

    async def _reserve(self, request: ReserveRequest, context: Any) -> Reserved:
        worker = self._certified(context, request.worker)
        has_relay = self._relaying is not None
        keepalive_s = self._plan.keepalive_s
        can_be_dialled = await check_address(request.address, keepalive_s, has_relay=has_relay)
        reserved = await self._reservations.reserve(request.model_copy(update={"worker": worker}))
        if not can_be_dialled:  # its end would not be seen; its certificate gives it the index
            self._reservations.end(reserved.worker)
        self._declarations.forget(reserved.worker)
        tokens = self.settings.configuration.get("train", {}).get("tokens")
        offset = self._offsets.of(reserved.worker)
        return reserved.model_copy(update={"tokens": tokens, "step_offset": offset})

    async def _declare(self, request: Declaration, context: Any) -> Declared:
        self._certified(context, request.worker)
        if self._restart.peers and request.stage != Stage.PROGRAM:  # else the join is refused
            raise EventRefused(RESTARTING, RESTARTS, permanent=True)
        declarations = self._declarations
        agreement = declarations.answer(request, self.membership, self.settings)
        is_finished = request.program is not None and self._admit_program(request, agreement.rounds)
        if request.stage == Stage.START:
            derived = agreement.rounds, agreement.length.batch_divisor if agreement.length else 1
            present = self.settings.rounds, self.settings.batch_divisor
            if not self.settings.has_given_rounds and derived != present:
                self._derive_rounds(*derived)
            self._has_length = True
            self._num_values = request.num_values
            self.membership.absent = set(declarations.absent)
            if agreement != declarations.agreed:
                declarations.agreed = agreement
                self.membership.revision += 1
        return Declared(
            agreement=agreement,
            settings=settings_to_share(self.settings),
            data_warning=declarations.data_warning(request),
            is_finished=is_finished,
        )

    def _admit_program(self, site: Declaration, rounds: int) -> bool:
        """Compare a program of `rounds` with the others; return whether it finds the run finished.

        Raises `EventRefused`.
        """
        assert site.program is not None
        run = self.membership
        settings = self.settings
        programs = self._programs
        if settings.has_given_rounds:
            rounds = settings.rounds or 0
        is_finished = run.phase == "ended" and rounds <= (settings.rounds or 0)
        self._has_length |= is_finished  # nobody asks for more, so this coordinator may end
        if not programs.by_site:
            reached = self._declarations.resumed_from(run)
            if reached and 0 < rounds <= reached.round:  # the store was lost
                is_finished = True
        members = dict.fromkeys(r.worker for r in run.seats if r.alive and not r.settling)
        repeats_new_run = bool(settings.prepared and settings.prepared.repeats_new_run)
        has_workers = any(run.seats[worker].role == "worker" for worker in members)
        is_repeated = repeats_new_run and not has_workers
        line = programs.admit(site, is_finished=is_finished, wants_new_run=is_repeated)
        if line and run.phase == "ended":  # a longer loop, which may be meant as a new experiment
            self._adviser.warn(line)
        elif line and settings.prepared:
            notify("program_changed", line, severity="info")
        if line := programs.warning(site, members | self._declarations.present):
            self._adviser.warn(line)
        fields = {"worker": site.worker, "command": site.program.command}
        self.history.add("program", fields, run.generation)
        return is_finished

    def _derive_rounds(self, rounds: int, batch_divisor: int) -> None:
        """Give the run the rounds that its programs need. Raises `EventRefused`."""
        if not rounds or any(r.alive and not r.settling for r in self.membership.seats):
            text = (
                f"this program's length does not fit the {self.settings.rounds} rounds with which "
                f"others have joined; run `gossamer stop`, and start everything again"
            )
            raise EventRefused("length", text, permanent=True)
        reached = self._declarations.resumed_from(self.membership)
        if reached is None:  # nothing is trained, so "auto" chooses for this length
            method = self.settings.given_method or self.settings.method
            if not self.membership.history:
                self.settings = self.settings.model_copy(update={"method": method})
            if note := outer_note(method, self.settings.workers, rounds, self.settings.max_workers):
                notify("auto_outer", note, severity="info")
        outer = reached.outer if reached else None
        self._replan(self.settings.with_rounds(rounds, outer, batch_divisor))
        notify(
            "rounds_derived",
            f"the programs' training loops take {rounds} rounds",
            severity="detail",
        )

    def _replan(self, settings: CoordinatorSettings) -> None:
        """Continue with another plan, as after a restart with it; no process takes part."""
        old = self.membership
        now = self._clock.now()
        self.settings = settings
        self._plan = settings.plan()
        new = Membership(self._plan, old.run_id, now_s=now)
        if old.base or any(record.incarnation for record in old.seats):
            new = self._without_store(old.run_id, history=old.history)
        stored.take_lineage(new, stored.dump(old), now)
        self._take_over(new, known=self._known)

    def _check_configuration(self, request: JoinRequest | RestoreRequest) -> None:
        """Refuse other settings; but the first process of a lost run brings its rounds."""
        settings = self.settings
        with contextlib.suppress(*_MALFORMED):  # refused below
            given = json.loads(request.configuration)
            if settings.rounds is None:  # the process has them from a coordinator before this one
                settings = settings.with_rounds_of(given)
        check_configuration(settings.configuration, request)
        if self.settings.rounds is None:
            self._replan(settings)
        self.settings = settings

    async def _join(self, request: JoinRequest, context: Any) -> JoinReply:
        worker = self._certified(context, request.worker)
        self._check_configuration(request)
        records = [record for record in self.membership.seats if record.ever_attached]
        known = {split_address(record.address)[0] for record in records}
        can_be_dialled = await check_address(
            request.address,
            self._plan.keepalive_s,
            has_relay=self._relaying is not None,
            known=known,
        )
        note = outbound_note(request.address, self._host, can_be_dialled=can_be_dialled)
        warnings = [] if note is None else [note]
        self._admit(context, joins=True)  # it may have been revoked meanwhile
        request = request.model_copy(update={"worker": worker})
        now = self._clock.now()
        run_id = request.run_id
        if run_id is not None and self._is_free_for(run_id):
            self._take_over(self._without_store(run_id), known=0)
            self._emit("restored", dict(Restored(run_id=run_id, worker=worker)))
            text = f"resuming run {run_id}, as this process has checkpoints of it"
            if not is_launched():  # a launcher names the folders itself
                warnings.append(f"{text}; for a new run name another folder")
        check_growth(self.settings.method, self.membership, request)
        self._sizes.check(request, self.membership)
        is_fixed = are_shares_in_use(self.membership)
        has_keys = self._credentials is not None
        rollbacks = decided_rollbacks(request, self.membership, self._store.path, has_keys=has_keys)
        record = self.membership.join(request.model_copy(update={"rollbacks": rollbacks}), now)
        self._sizes.note_join(record.worker, request.own_data, is_fixed=is_fixed)
        self._start_digests[record.worker] = request.start_digest
        self._reservations.end(record.worker)
        self._declarations.forget(record.worker)
        if self._relaying is not None:
            self._relaying.note_join(record.worker, can_be_dialled=can_be_dialled)
        if note is not None:
            notify(
                "joiner_address",
                f"{common_name_of(context) or 'a worker'} joins: {note}",
                severity="info",
            )
        self._commit()
        return JoinReply(
            worker=record.worker,
            incarnation=record.incarnation,
            deadline_s=self._plan.deadline_s,
            report_every_s=self._plan.report_every_s,
            first_step_s=self._plan.founding.first_step,
            warnings=tuple(warnings),
            clock_s=time.time(),
            view=self._new_view(),
        )

    def _certified(self, context: Any, worker: int | None) -> int | None:
        """Return the index that a peer may use: the one in its certificate, where it has one."""
        if self._credentials is None:
            return worker
        peer_id = certified_peer(context, worker, self._plan)
        caller = caller_of(context)
        if caller is not None:
            self._gate.note(caller)
        return peer_id

    async def _restore(self, request: RestoreRequest, context: Any) -> Accepted:
        """Take over the run of a worker, if this coordinator has lost it."""
        self._certified(context, request.worker)
        self._check_configuration(request)
        view = request.view
        if self._is_behind(request.run_id, view.revision, trains=view.phase == "running"):
            is_here = request.run_id == self.membership.run_id and self.membership.is_untouched
            came = self.membership.seats if is_here else ()
            rebuilt = stored.rebuild(self._plan, view, came=came, now_s=self._clock.now())
            self._take_over(rebuilt, known=view.revision)
            self._declarations.agreed = view.agreement
            if len(view.data_weights or ()) == self.settings.workers:
                self._sizes.shares = view.data_weights
            self._gate.revoke(dict(view.editions))
            self._remove_holders(newer_editions(self._gate.editions, dict(view.editions)))
            self._emit("restored", dict(Restored(run_id=request.run_id, worker=request.worker)))
        return Accepted(revision=self.membership.revision)

    def _take_over(self, membership: Membership, *, known: int) -> None:
        """Replace the present run by one that was lost here, as it was at revision `known`."""
        if membership.run_id != self.membership.run_id:
            self._own_ranges.clear()
        else:  # the worker may have been away during a rollback
            membership.go_back(self.membership.rollbacks, self._clock.now())
            stored.take_accounts(membership, stored.dump(self.membership))
        former = self.membership.revision
        self.membership = membership
        self._open_history()
        self._begin_revisions(max(former, known), known=known)
        while self._watchers:  # they attach again, to the run as it is now
            self._watchers.popitem()[1].set()

    async def _report(self, request: Report, context: Any) -> Accepted:
        self._certified(context, request.worker)
        if request.round_started >= 0:  # others join again
            self._request_restore(request.run_id)
        lost_data = self.membership.lost_data
        self.membership.report(request, self._clock.now())
        if self.membership.lost_data != lost_data:  # the view names a saved round
            self.membership.revision += 1
        self._tell_interval()
        self._adviser.note(request, self.membership.generation)
        self._adviser.tell_traffic(request, self._new_view, self._plan.num_rounds)
        if request.platform:
            self._platforms[request.worker] = request.platform
        self._offsets.note_report(request.worker, request.step_offset)
        if decided := early_end.note_report(self.membership, request):
            self._commit()
            self._emit("ended_early", decided)
        # A launcher names the run that it resumes, and continues its goodput by itself.
        if request.earlier is not None and self.settings.run_id is None:
            self.membership.accounts.restore(request.worker, request.earlier)
        earlier = self.membership.accounts.before(request.worker)
        return Accepted(
            revision=self.membership.revision,
            earlier=earlier,
            advice=self.advice,
            expiry=self._expiry,
            left_s=self.left_s,
            troubles=self._troubles.troubles(self._clock.now())[: TROUBLES_SHOWN + 1],
        )

    def _tell_interval(self) -> None:
        """Print the interval of checkpoints once it is known, and when it has changed by half."""
        plan = self.membership.checkpoints
        told = self._told_interval
        is_told = told / 1.5 <= plan.every <= 1.5 * told and plan.upload_lag_s == self._told_lag_s
        is_late_change = told >= 0 and plan.periods[-1].since >= self.membership.plan.num_rounds
        if plan.round_s and not is_told and not is_late_change:
            self._told_interval = plan.every
            self._told_lag_s = plan.upload_lag_s
            risks_little = 0 < plan.every * plan.round_s < 60 and not plan.upload_lag_s
            line = interval_line(plan)
            notify("checkpoint_interval", line, severity="detail" if risks_little else "info")

    async def _sketch(self, request: Sketch, context: Any) -> Accepted:
        self._certified(context, request.worker)
        self.membership.living(request)
        for fields in self._disagreement.add(request, self.membership):
            self._emit("disagreement", fields)
        return Accepted(revision=self.membership.revision)

    async def _compare_losses(self, request: EarlyLosses, context: Any) -> Accepted:
        self._certified(context, request.worker)
        self.membership.living(request)
        self._adviser.compare(request)
        return Accepted(revision=self.membership.revision, advice=self.advice)

    @cached_property
    def _scheduler_metrics(self) -> SchedulerMetrics:
        return SchedulerMetrics()

    async def _average_metric(self, request: SchedulerMetric, context: Any) -> MeanMetric:
        self._certified(context, request.worker)
        self.membership.living(request)
        return self._scheduler_metrics.answer(request, self.membership)

    @cached_property
    def _metric_series(self) -> RunMetricSeries:
        return RunMetricSeries()

    async def _pool_metrics(self, request: SiteMetrics, context: Any) -> MetricSeriesPart:
        self._certified(context, request.worker)
        self.membership.living(request)
        return self._metric_series.answer(request, self.membership)

    @cached_property
    def _evaluations(self) -> EvaluationPool:
        return EvaluationPool()

    async def _pool_evaluation(self, request: SiteEvaluation, context: Any) -> Accepted:
        self._certified(context, request.worker)
        membership = self.membership
        membership.living(request)
        if self._evaluations.generation != membership.generation:
            self._evaluations = EvaluationPool(membership.generation)
        sites = [seat for seat in membership.seats if seat.role == "worker"]
        pooled = self._evaluations.answer(
            request,
            training=[seat.worker for seat in sites if seat.phase == "running"],
            finished=[seat.worker for seat in sites if seat.phase == "finished"],
        )
        return Accepted(revision=membership.revision, held_out=pooled)

    async def _claim_data(self, request: DataClaim, context: Any) -> DataAnswer:
        self._certified(context, request.worker)
        membership = self.membership
        membership.living(request)
        self._declarations.reached = Reached(
            generation=membership.generation,
            round=request.claim.round,
            step=request.claim.step,
            epoch_steps=request.claim.division.batching.epoch_steps,
        )
        # One that has finished keeps its claim, or its last round would seem to be lost.
        phases = ("joining", "running", "finished")
        seats = [seat for seat in membership.seats if seat.phase in phases]
        workers = [seat for seat in seats if seat.role == "worker"]
        sites = Sites(
            incarnations={own.worker: own.incarnation for own in workers},
            running=[own.worker for own in workers if own.phase == "running"],
            present=membership.log.present(request.claim.round).workers,
            members=lambda index: membership.log.of_round(index).workers,
            syncers=[(seat.worker, seat.incarnation) for seat in seats if seat.role == "syncer"],
        )
        return DataAnswer(answer=self._data.answer(request.worker, request.claim, sites))

    async def _copy_state(self, request: StateCopy, context: Any) -> StateContent:
        self._certified(context, request.worker)
        self.membership.living(request)
        copies = StateCopies.at_coordinator(self._store.path, self.membership, request.worker)
        if request.content:
            await asyncio.to_thread(copies.keep, request.round, b64decode(request.content))
            return StateContent()
        # A learner's donor may be rounds behind it.
        until = None if self.settings.syncers else request.round
        found = await asyncio.to_thread(copies.find, until, request.after)
        return StateContent(content=b64encode(found).decode())

    async def _record(self, request: EventBatch, context: Any) -> Accepted:
        """Store a process's events, even if it was evicted: they may say why."""
        self._certified(context, request.worker)
        if request.run_id != self.membership.run_id or request.worker >= len(self.membership.seats):
            raise EventRefused(FORGOTTEN, "these events are not of this run", permanent=False)
        self.history.receive(request)
        self._complete_rounds()
        if self.membership.seats[request.worker].phase == "running":
            for event in request.events:  # which lag less than reports
                if (event.kind, event.generation) == ("boundary", self.membership.generation):
                    self.membership.attendance.note(
                        request.worker, cast(int, event.fields["round"])
                    )
        generation = self.membership.generation
        first = request.held_out_from
        held_out = () if first is None else self.history.evaluations(generation, first)
        return Accepted(revision=self.membership.revision, held_out=held_out)

    async def _history_page(self, request: HistoryRequest, context: Any) -> HistoryPage:
        return self.history.page(request.after)

    async def _reassign(self, request: ReassignRequest, context: Any) -> View:
        self._certified(context, request.worker)
        self.membership.reassign(request, self._clock.now())
        self._commit()
        return self._new_view()

    async def _leave(self, request: LeaveRequest, context: Any) -> Accepted:
        self._certified(context, request.worker)
        if request.cause == "finished":
            self._request_restore(request.run_id)
        self.membership.leave(request, self._clock.now())
        self._complete_rounds()
        if request.effort is not None and request.effort.rounds:
            self._offsets.note_leave(request.worker, request.effort.rounds)
        run = self.membership
        if request.cause == "finished" and run.seats[request.worker].role == "worker":
            self._best_score = request.best_score or self._best_score
            self._warn_of_overshoot()
        return Accepted(revision=run.revision, verdict=run.checkpoints.verdict)

    async def _drain(self, request: DismissRequest, context: Any) -> Dismissed:
        """Drain one worker, or all processes.

        With certificates this needs the coordinator's, that of all sites, or the worker's own.
        """
        if self._credentials and common_name_of(context) not in (COORDINATOR, SITES_NAME):
            if request.worker is None:
                check_may_stop(context)
            self._certified(context, request.worker)
        before = set(self.membership.leaving)
        first = drain(self.membership, request.worker, self._clock.now())
        self._restart.note(request, self.membership.leaving - before)
        if request.worker is None or not self.membership.seats[request.worker].retired:
            self._emit("leaving", dict(Leaving(worker=request.worker, round=first)))
        return Dismissed(round=first)

    async def _roll_back(self, request: RollbackRequest, context: Any) -> RollbackReply:
        """Record a rollback, and stop the run; it goes back when its coordinator starts again."""
        if self._bucket is not None:
            self.membership.listing.labels = await self._bucket.checkpoints(self.membership.run_id)
        membership = self.membership
        inner_steps = inner_steps_in(self.settings.configuration)
        if request.to_round is None:
            return decide(membership, request, inner_steps)
        if self._credentials is not None:
            check_may_stop(context)
        reply = end_wait(membership, request, inner_steps, self._clock.now())
        if reply is None:
            reply = decide(membership, request, inner_steps)  # a refusal stops nothing
            stop = await self._drain(DismissRequest(worker=None, restarts=True), context)
            membership.has_long_rounds = False  # the rollback counts on the round that is planned
            if membership.phase == "running":
                reply = decide(membership, request, inner_steps, stops_at=stop.round)
            membership.rollbacks = reply.rollbacks
        if reply.rollbacks:
            with contextlib.suppress(OSError):  # saving the store says what is wrong with the disk
                write_rollbacks(beside_store(self._store.path), membership.run_id, reply.rollbacks)
        if self._bucket is not None:
            self._commit()
            try:
                await self._bucket.flush()
            except NotOwner as error:
                raise EventRefused("replaced", str(error), permanent=True) from None
        return reply.model_copy(update={"restarts": bool(self._restart.peers)})

    async def _status(self, request: StatusRequest, context: Any) -> Status:
        return self.status()

    async def _run_settings(self, request: SettingsRequest, context: Any) -> RunSettings:
        shared = settings_to_share(self.settings)
        rounds = shared.rounds if self._has_length else 0
        return shared.model_copy(update={"rounds": rounds, "num_values": self._num_values})

    async def _announce(self, request: Announcement, context: Any) -> Roster:
        if self._relaying is None or common_name_of(context) != RELAY_NAME:
            text = "a relay needs the certificate that `gossamer certs --relay` makes"
            raise EventRefused("identity", text, permanent=True)
        check_form(request.address)
        caller = caller_of(context)
        if caller is not None:
            self._gate.note(caller)
        relay = Server.of_caller(request.address, context)
        return self._relaying.announce(relay, has_ended=self.ended.is_set())

    async def _watch(self, data: bytes, context: Any) -> None:
        """Stream each new view to a process, for as long as it takes part."""
        try:
            self._admit(context)
            request = read(data, WatchRequest)
            self._certified(context, request.worker)
            trains = request.round_started >= 0
            self._request_restore(request.run_id, request.revision, trains=trains)
            self.membership.attach(request, self._clock.now())
            self._commit()
        except EventRefused as error:
            await context.write(encode(refusal(error, context)))
            return
        except CheckpointError as error:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))
        former = self._watchers.get(request.worker)
        if former is not None:
            former.set()
        news = asyncio.Event()
        self._watchers[request.worker] = news
        try:
            while self._watchers.get(request.worker) is news and not self._closing:
                news.clear()
                self._admit(context)
                self.membership.living(request)
                await context.write(self._view)
                await news.wait()
        except EventRefused as error:
            await context.write(encode(refusal(error, context)))
        finally:
            if self._watchers.get(request.worker) is news:
                del self._watchers[request.worker]
                if not self._closing:
                    self.membership.detach(request.worker, request.incarnation, self._clock.now())
                    with contextlib.suppress(CheckpointError):  # which ends this coordinator
                        self._commit()


async def _await_leaving(coordinator: Coordinator, linger_s: float) -> None:
    """Wait a moment for the workers to leave, and longer for those that save a round first."""
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    while True:
        alive = [r for r in coordinator.membership.seats if r.alive and r.role == "worker"]
        if not alive:
            return
        saves = all(record.figures.get("ends_at_signal") for record in alive)
        patience_s = _SAVING_S if saves else linger_s
        if loop.time() - began_s > patience_s:
            return
        await asyncio.sleep(0.05)


async def serve(
    settings: CoordinatorSettings,
    *,
    credentials: Credentials | None = None,
    stop: asyncio.Event | None = None,
    listener: Listener | None = None,
    on_start: Callable[[str], None] | None = None,
    linger_s: float = 2.0,
    metrics: str | None = None,
    awaits_leaving: bool = False,
    show_progress: Callable[[str], None] | None = None,
    models: ModelCollector | None = None,
) -> Status:
    """Coordinate one run until it has ended, or `stop` is set.

    Args:
        settings, credentials, listener: see `Coordinator`.
        stop: ends it early; the store keeps the run.
        on_start: called with the address that it listens at.
        linger_s: how long it still answers after the run has ended.
        metrics: HOST:PORT at which to serve Prometheus metrics.
        awaits_leaving: after `stop`, answer workers that have got the same signal until they have
            left, so that the store has the run as stopped.
        show_progress: takes the progress lines.
        models: serves exports, and fetches the model at the end.

    Returns the last status. Raises `ConfigError` or `CheckpointError`.
    """
    coordinator = Coordinator(settings, credentials=credentials, listener=listener)
    stop = stop or asyncio.Event()
    try:
        address = await coordinator.start(models)
        if on_start is not None:
            on_start(address)
        waits: list[asyncio.Future[Any]]
        waits = [asyncio.ensure_future(event.wait()) for event in (coordinator.ended, stop)]
        assert coordinator.failed is not None
        try:
            async with serving_metrics(coordinator, metrics, stop):
                with showing_progress(
                    lambda: position_of(coordinator.status()),
                    show_progress,
                    coordinator.shown_troubles,
                ):
                    await asyncio.wait([*waits, coordinator.failed], return_when="FIRST_COMPLETED")
                if coordinator.failed.done():
                    coordinator.failed.result()
                if coordinator.ended.is_set():
                    if models is not None:
                        waits.append(asyncio.create_task(models.finish()))
                        await asyncio.wait(waits[1:], return_when="FIRST_COMPLETED")
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(linger_s):
                            await stop.wait()
                elif awaits_leaving:
                    await _await_leaving(coordinator, linger_s)
        finally:
            for wait in waits:
                wait.cancel()
        status = coordinator.status()
        has_finished = status.phase == "ended" and not status.failure
        if has_finished and models is not None and models.failure:
            return status.model_copy(update={"failure": models.failure, "is_undelivered": True})
        return status
    finally:
        await coordinator.close()
