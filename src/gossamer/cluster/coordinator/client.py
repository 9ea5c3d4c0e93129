"""The client of the coordinator, for workers, syncers and commands.

Permanent errors end a call at once: a refused certificate, another protocol, another configuration.
Temporary ones are retried with growing pauses: the coordinator restarts, or a peer id is still held
by a process that has just died. A coordinator that has ended with its run looks like one that
restarts, so a process that can do nothing without it stops waiting after `AWAY_PATIENCE_S`.

A coordinator that has lost its store is sent the run's state, and takes the run over. If it holds
another run, a process that trains continues without it, and keeps asking.
"""

import asyncio
import logging
import math
import random
import re
import time
import uuid
from base64 import b64decode, b64encode
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any

import grpc
import grpc.aio

from gossamer.cluster.coordinator.outbox import Outbox
from gossamer.cluster.net.certs import COORDINATOR, Credentials, protected_address
from gossamer.cluster.net.channels import call_timeout_s, cancellable, open_channel
from gossamer.cluster.net.keepalive import Keepalive, growing_timeout, stop_watching
from gossamer.cluster.net.local_users import is_foreign_server
from gossamer.cluster.net.proxy import checked_proxy, exemption_of
from gossamer.cluster.net.tls_diagnosis import tls_fault
from gossamer.cluster.net.validity import REVOKED
from gossamer.cluster.outcome import report_other_run
from gossamer.core.fingerprint import canonical, fingerprint
from gossamer.errors import (
    ConfigError,
    Interrupted,
    OutOfSync,
    ProgramChanged,
    Restarting,
    RunFailed,
    TooLate,
)
from gossamer.notices import notify
from gossamer.printing import printable
from gossamer.runtime.membership.protocol import (
    MAX_MESSAGE_BYTES,
    Accepted,
    Announcement,
    BestVerdict,
    DataAnswer,
    DataClaim,
    Declaration,
    Declared,
    Dismissed,
    DismissRequest,
    EarlyLosses,
    EventBatch,
    HeldOutLoss,
    HistoryPage,
    HistoryRequest,
    JoinReply,
    JoinRequest,
    LeaveCause,
    LeaveRequest,
    MalformedMessage,
    MeanMetric,
    MetricSeriesPart,
    Mixing,
    OwnData,
    Place,
    PlaceRequest,
    ProgressReport,
    ReassignRequest,
    Refusal,
    Report,
    Reserved,
    ReserveRequest,
    RestoreRequest,
    Rollback,
    RollbackReply,
    RollbackRequest,
    Roster,
    RunSettings,
    Saving,
    SchedulerMetric,
    Series,
    SettingsRequest,
    SiteEvaluation,
    SiteMetrics,
    Sketch,
    StateContent,
    StateCopy,
    Status,
    StatusRequest,
    Trouble,
    View,
    WatchRequest,
    decode,
    encode,
)
from gossamer.runtime.membership.spec import (
    KEEPALIVE_S,
    PROGRAM_CHANGED,
    RESTARTING,
    STOPPING,
    SUPERSEDED,
    UNDECIDED,
)
from gossamer.runtime.membership.troubles import SILENT_S
from gossamer.runtime.message_base import Message, Role
from gossamer.runtime.order.messages import Answer, Claim
from gossamer.runtime.performance.goodput import Effort

SERVICE = "gossamer.Coordinator"
FORGOTTEN = "forgotten"  # code of a refusal: the coordinator asks for the run by `Restore`
_USUAL_WAIT_S = 10.0  # healthy workers start and end this far apart, which needs no message
AWAY_PATIENCE_S = 600.0  # long enough to start a coordinator again by hand
_PAUSES_S = (0.1, 0.2, *[0.5] * 30, 1.0, 2.0, 5.0)  # short for as long as a coordinator may start
_LAST_EVENTS_S = 2.0  # by which a silent coordinator may delay a process that leaves
_CUT_S = 2.0  # shorter outages are not logged where a cut connection is expected
_TEMPORARY = frozenset(
    {
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.DEADLINE_EXCEEDED,
        grpc.StatusCode.INTERNAL,  # which a lost connection may look like
        grpc.StatusCode.CANCELLED,
        grpc.StatusCode.ABORTED,
    }
)
_ERRORS_BY_CODE = {
    SUPERSEDED: TooLate,
    STOPPING: Interrupted,
    RESTARTING: Restarting,
    PROGRAM_CHANGED: ProgramChanged,
}
_METRIC_POLL_S = 0.05
_log = logging.getLogger(__name__)


class JoinRefused(ConfigError):
    """Raised if the coordinator refuses a request for good; `code` as in `Refusal`."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


class OtherRun(RunFailed):
    """Raised if the coordinator holds another run than this process has joined."""


class _Away(Exception):
    """Raised if the coordinator cannot be reached, or may answer otherwise later."""

    def __init__(self, message: str, refusal: Refusal | None = None) -> None:
        super().__init__(message)
        self.refusal = refusal


class Client:
    """A connection to the coordinator at `address`.

    Args:
        address: HOST:PORT of the coordinator.
        credentials: this process's certificate; None only for a loopback address.
        keepalive_s: the run's; a connection without an answer is replaced (`net.keepalive`).
        gives_up_s: seconds after which the caller gives up, if sooner than `AWAY_PATIENCE_S`; for
            the log.
        proxy: the URL of an HTTP proxy to connect through.

    Raises `ConfigError` for another host's address or a proxy without credentials, and for a URL
    that is no proxy's.
    """

    def __init__(
        self,
        address: str,
        *,
        credentials: Credentials | None = None,
        keepalive_s: float = KEEPALIVE_S,
        gives_up_s: float | None = None,
        proxy: str | None = None,
    ) -> None:
        server = protected_address(address, credentials)
        if credentials is None and is_foreign_server(server):
            raise ConfigError(
                f"{address} belongs to another user; give the address of a run of your own, or "
                f"that run's certificates (--certs)"
            )
        self.proxy = checked_proxy(proxy)
        if proxy is not None and credentials is None:
            raise ConfigError("a proxy is used only with certificates; see `gossamer certs`")
        variable = None if proxy is None else exemption_of(address)
        if variable:
            raise ConfigError(
                f"the proxy would not be used for {address}, as ${variable} names its host; "
                f"remove it there, or leave the proxy out"
            )
        self.address = address
        self._credentials = credentials
        self._gives_up_s = gives_up_s
        self.calls: Counter[str] = Counter()  # made so far, by kind
        self.me: JoinReply | None = None
        self.kept: Callable[[], tuple[Series, ...]] = tuple  # returns its process's checkpoints
        self.on_verdict: Callable[[BestVerdict | None], None] = lambda _: None  # when it has left
        self.saving = Saving()
        self.own_data = OwnData()
        self._joined: JoinRequest | None = None
        self._view: View | None = None  # the newest
        self._other_run = ""  # the refusal of a coordinator that holds another run
        self.connected = False
        self._num_outages = 0
        self.outbox = Outbox()
        self.held_out: tuple[HeldOutLoss, ...] = ()  # the run's pooled evaluations so far
        self.best_score = ""  # see `Status`; sent on leaving
        self.before_leaving: Callable[[], None] = lambda: None  # may add to the outbox
        self.answer = Accepted(revision=0)  # to the newest report
        self._answered_s = time.monotonic()  # when that came
        self._follows = asyncio.Event()  # cleared between leaving the run and joining it again
        self._follows.set()
        self._is_leaving = False  # from its request to leave until it joins again
        self._away_since_s: float | None = None  # since its last answer, where it is out of reach
        self._quiet_until_s: float | None = None  # set during an outage that is not logged yet
        self._random = random.Random(uuid.uuid4().int)  # spreads the retries
        self._keepalive = Keepalive(keepalive_s)
        self._channel = open_channel(
            address,
            COORDINATOR,
            credentials,
            self._keepalive,
            largest_bytes=2 * MAX_MESSAGE_BYTES,
            proxy=self.proxy,
        )

    @property
    def is_restarting(self) -> bool:
        """Return whether this process is to end only so that its supervisor starts it again."""
        return bool(self.me and self._view and self.me.worker in self._view.restarting)

    @property
    def left_s(self) -> float | None:
        """Return the run's time left, as the coordinator has said; None while that is away."""
        return self.answer.left_s if self.connected else None

    def troubles(self) -> tuple[Trouble, ...]:
        """Return what is wrong now, as the coordinator has said; or that it is away itself."""
        passed_s = time.monotonic() - self._answered_s
        if not self.connected:
            text = f"the coordinator ({self.address}) does not answer"
            return (Trouble(kind="silent", text=text, age_s=passed_s),)
        told = self.answer.troubles
        if self._view and not (self._view.note or self.answer.expiry):  # views come sooner
            told = tuple(each for each in told if each.kind != "waiting")
        if self.me and passed_s > SILENT_S:  # an evicted process gets no news of the others
            told = tuple(each for each in told if each.worker == self.me.worker)
        return tuple(each.model_copy(update={"age_s": each.age_s + passed_s}) for each in told)

    async def close(self) -> None:
        """Close the connection."""
        stop_watching(self._channel)
        await self._channel.close()

    # ------------------------------------------------------------------------------------ requests

    async def reserve(
        self, *, address: str, worker: int | None = None, patience_s: float = 120.0
    ) -> Reserved:
        """Reserve a worker index until `join`; wait for the coordinator if it is unreachable.

        Args:
            address: where something listens for as long as this process lives.
            worker, patience_s: see `join`.

        Raises as `join` does.
        """
        request = ReserveRequest(worker=worker, address=address)
        return await self._call_with_retries("Reserve", request, Reserved, patience_s, idle=True)

    async def lease(self, request: PlaceRequest) -> Place | None:
        """Send a `PlaceRequest`, without retries; None: no answer. Raises `ConfigError`."""
        try:
            return await self._call("Lease", request, Place)
        except _Away as error:
            if request.held is None and not request.leaves:  # otherwise its worker says so
                self._note_unreachable(str(error))
            return None

    async def declare(self, own: Declaration) -> Declared:
        """Wait for the sites' agreement. Raises as `join` does, and `Interrupted` after a stop."""
        return await self._call_with_retries("Declare", own, Declared, idle=True)

    async def join(
        self,
        *,
        address: str,
        configuration: dict[str, Any],
        worker: int | None = None,
        role: Role = "worker",
        run_id: str | None = None,
        checkpoint_rounds: Sequence[int] = (),
        generation: int = 0,
        left_out: Sequence[tuple[int, int]] = (),
        rollbacks: tuple[Rollback, ...] = (),
        start_digest: str = "",
        machine: str = "",
        network: str = "",
        patience_s: float = 120.0,
    ) -> JoinReply:
        """Join the run; wait for the coordinator if it cannot be reached.

        Args:
            address: where the other workers reach this one's transport.
            configuration: JSON document that must equal the coordinator's.
            worker: the index wanted; None: the one in the certificate, or any that is free.
            run_id: the run that the local state belongs to; None without one.
            checkpoint_rounds: rounds completed in each checkpoint that is there.
            generation, left_out, rollbacks: the labels of these checkpoints, see `JoinRequest`.
            patience_s: how long to wait for a peer id that is taken.

        Raises `JoinRefused`, `ConfigError` if no connection is possible, and `RunFailed` if the
        coordinator cannot be reached for `AWAY_PATIENCE_S`.
        """
        request = JoinRequest(
            worker=worker,
            role=role,
            address=address,
            nonce=uuid.uuid4().hex,
            run_id=run_id,
            checkpoint_rounds=tuple(checkpoint_rounds),
            generation=generation,
            left_out=tuple(left_out),
            kept=self.kept(),
            rollbacks=rollbacks,
            saving=self.saving,
            own_data=self.own_data,
            start_digest=start_digest,
            machine=machine,
            network=network,
            configuration=canonical(configuration),
            fingerprint=fingerprint(configuration),
        )
        self.me = await self._call_with_retries("Join", request, JoinReply, patience_s, idle=True)
        self._joined = request
        self._view = self.me.view
        self._follows.set()
        self._is_leaving = False
        return self.me

    async def watch(self, position: Callable[[], tuple[int, int]]) -> AsyncIterator[View]:
        """Yield each new view of the run, for ever; reconnect if the connection is lost.

        Args:
            position: returns the newest round started (or -1), and the rounds completed.

        Raises `OutOfSync` if this process was evicted.
        """
        failures = 0
        while True:
            await self._follows.wait()
            started, completed = position()
            request = WatchRequest(
                **self._identity(),
                round_started=started,
                rounds_completed=completed,
                revision=0 if self._view is None else self._view.revision,
            )
            method: Any = self._channel.unary_stream(f"/{SERVICE}/Watch")
            stream: grpc.aio.UnaryStreamCall[bytes, bytes] = method(encode(request))
            self.calls["Watch"] += 1
            try:
                async for data in stream:
                    view = self._read(data, View)
                    self._view = view
                    failures = 0
                    self._note_connected()
                    yield view
                raise _Away("the coordinator has hung up")
            except (grpc.aio.AioRpcError, _Away, ConfigError) as error:
                failures += 1
                await self._pause(await self._why_lost(error), failures)
            finally:
                stream.cancel()

    async def _why_lost(self, error: grpc.aio.AioRpcError | _Away | ConfigError) -> str | None:
        """Return why the watch stream cannot be resumed; None if the run was just restored."""
        try:
            if isinstance(error, ConfigError):
                raise error
            if isinstance(error, _Away) and _code(error) == FORGOTTEN:
                return await self._restore()
            return await self._describe_failure(error)
        except ConfigError as refused:
            return self._tolerate(refused)

    def _tolerate(self, error: ConfigError) -> str:
        """Return the text of a permanent error, if this process takes part in a run.

        Training continues if the coordinator was started again with other certificates or by
        another version. Raises `error` if this process does not take part, or is shut out.
        """
        is_revoked = isinstance(error, JoinRefused) and error.code == REVOKED
        if self._joined is None or not self._follows.is_set() or is_revoked:
            raise error
        self._note_other_run(str(error))
        return str(error)

    async def _restore(self) -> str | None:
        """Send the coordinator the run that it has lost; return why it does not take it over."""
        assert self._joined is not None and self._view is not None
        request = RestoreRequest(
            **self._identity(),
            view=self._view,
            configuration=self._joined.configuration,
            fingerprint=self._joined.fingerprint,
        )
        try:
            await self._call("Restore", request, Accepted)
        except _Away as error:
            return str(error)
        return None

    async def report(self, progress: ProgressReport) -> bool:
        """Report this process's progress; without retries, as the next report replaces this one.

        Returns whether the coordinator has it. Raises `OutOfSync` if this process was evicted.
        """
        if not self._follows.is_set():
            return False
        try:
            report = Report(
                **self._identity(), **dict(progress), kept=self.kept(), saving=self.saving
            )
            self.answer = await self._call("Report", report, Accepted)
            self._answered_s = time.monotonic()
        except _Away as error:
            if _code(error) != FORGOTTEN:  # `watch` restores the run
                self._note_unreachable(str(error))
            return False
        except ConfigError as error:
            self._tolerate(error)
            return False
        return True

    async def sketch(
        self, round_index: int, parameters: list[float], predictions: list[list[float]]
    ) -> None:
        """Send a `Sketch`, without retries: reports deal with whatever makes it fail."""
        request = Sketch(
            **self._identity(),
            round=round_index,
            parameters=tuple(parameters),
            predictions=tuple(map(tuple, predictions)),
        )
        try:
            await self._call("Sketch", request, Accepted)
        except (_Away, ConfigError, OutOfSync, RunFailed) as error:
            _log.debug("the sketch of round %d is not delivered: %s", round_index, error)

    async def compare_losses(self, losses: Sequence[float]) -> tuple[str, ...]:
        """Send `EarlyLosses`, without retries, and return the coordinator's advice."""
        request = EarlyLosses(**self._identity(), losses=tuple(losses))
        try:
            return (await self._call("Compare", request, Accepted)).advice
        except (_Away, ConfigError, OutOfSync, RunFailed) as error:
            _log.debug("the first losses are not delivered: %s", error)
            return ()

    async def average_metric(
        self, step: int, scheduler: int, value: float, patience_s: float
    ) -> float:
        """Return the sites' mean of a `SchedulerMetric`; this site's `value` if there is none."""
        until_s = time.monotonic() + patience_s
        while self.connected:
            request = SchedulerMetric(
                **self._identity(),
                step=step,
                scheduler=scheduler,
                value=value if math.isfinite(value) else None,
                waits=time.monotonic() < until_s,
            )
            try:
                mean = await self._call("AverageMetric", request, MeanMetric)
            except (_Away, ConfigError, OutOfSync, RunFailed) as error:
                _log.debug("the scheduler's metric is not averaged: %s", error)
                break
            if mean.is_fixed:
                return value if mean.value is None else mean.value
            await asyncio.sleep(_METRIC_POLL_S)
        return value

    async def pool_metrics(self, fields: dict[str, Any], delay_s: float) -> MetricSeriesPart | None:
        """Send `SiteMetrics` after a delay, without retries; return None if that has failed."""
        try:
            # Made before the delay, so that it is refused if this worker has joined anew by then.
            request = SiteMetrics(**self._identity(), **fields)
            await asyncio.sleep(delay_s)
            return await self._call("PoolMetrics", request, MetricSeriesPart)
        except (_Away, ConfigError, OutOfSync, RunFailed) as error:
            _log.debug("the scheduler's metrics are not pooled: %s", error)
            return None

    async def pool_evaluation(self, fields: dict[str, Any]) -> tuple[HeldOutLoss, ...]:
        """Send a `SiteEvaluation`, without retries; return the newly pooled evaluations."""
        request = SiteEvaluation(**self._identity(), **fields)
        try:
            return (await self._call("PoolEvaluation", request, Accepted)).held_out
        except (_Away, ConfigError, OutOfSync, RunFailed) as error:
            _log.debug("the evaluation is not pooled: %s", error)
            return ()

    async def claim_data(self, claim: Claim) -> Answer | None:
        """Send a `DataClaim`, without retries; return None if it fails."""
        request = DataClaim(**self._identity(), claim=claim)
        try:
            return (await self._call("ClaimData", request, DataAnswer)).answer
        except (_Away, ConfigError, OutOfSync, RunFailed) as error:
            _log.debug("the claim on data is not delivered: %s", error)
            return None

    async def copy_state(self, round_index: int, content: bytes = b"", *, after: int = -1) -> bytes:
        """Send a `StateCopy`, without retries, and return the answer; empty if it fails."""
        request = StateCopy(
            **self._identity(), round=round_index, after=after, content=b64encode(content).decode()
        )
        try:
            return b64decode((await self._call("CopyState", request, StateContent)).content)
        except (_Away, ConfigError, OutOfSync, RunFailed) as error:
            _log.debug("the copy of the state is not exchanged: %s", error)
            return b""

    async def send_events(self, timeout_s: float | None = None, *, always: bool = False) -> None:
        """Empty the outbox, until a call fails or takes `timeout_s`; the rest stays for later.

        The answers renew `held_out`; `always` asks for one even if the outbox is empty.
        """
        while self.connected:
            events = self.outbox.oldest()
            if not (events or always):
                return
            always = False
            first = self.held_out[-1].round if self.held_out else 0
            batch = EventBatch(
                **self._identity(), sender=self.outbox.name, events=events, held_out_from=first
            )
            try:
                async with asyncio.timeout(timeout_s):
                    new = (await self._call("Record", batch, Accepted)).held_out
            except (_Away, ConfigError, TimeoutError) as error:  # reports meet and explain the same
                _log.debug("events stay in the outbox: %s", error)
                return
            if new and new != self.held_out[-1:]:
                known = {own.round: own for own in (*self.held_out, *new)}
                self.held_out = tuple(known[index] for index in sorted(known))
            if events:
                self.outbox.confirm(events[-1].number)

    async def history(self, after: int = 0) -> HistoryPage:
        """Return the page of the run's history after an earlier one. Raises as `join` does."""
        request = HistoryRequest(after=after)
        return await self._call_with_retries("History", request, HistoryPage, idle=True)

    async def reassign(self, joiner: int, attempt: int, reason: str) -> View:
        """Ask for another donor, as either the joiner or its donor; return the newest view.

        Raises `RunFailed` if the coordinator cannot be reached; the joiner has then stopped too.
        """
        request = ReassignRequest(**self._identity(), joiner=joiner, attempt=attempt, reason=reason)
        return await self._call_with_retries("Reassign", request, View, idle=True)

    async def leave(
        self,
        cause: LeaveCause,
        reason: str,
        *,
        left_out: tuple[int, ...] = (),
        failure: str = "",
        mixing: Mixing | None = None,
        effort: Effort | None = None,
        timeout_s: float = 2.0,
    ) -> bool:
        """Notify the coordinator that this process leaves; return whether it has confirmed that.

        Raises `OutOfSync` if this process was evicted before; `TooLate` if it has finished, and the
        others have continued without it.
        """
        request = LeaveRequest(
            **self._identity(),
            cause=cause,
            reason=reason,
            left_out=left_out,
            failure=failure,
            mixing=mixing or Mixing(),
            best_score=self.best_score,
            effort=effort,
            kept=self.kept(),
        )
        self.before_leaving()
        last_events_s = self._keepalive.grown(_LAST_EVENTS_S)
        try:
            await self.send_events(last_events_s)  # first, as the coordinator ends with its run
            self._is_leaving = True
            async with asyncio.timeout(self._keepalive.grown(timeout_s)):
                answer = await self._call_with_retries("Leave", request, Accepted)
            self.on_verdict(answer.verdict)
            await self.send_events(last_events_s)  # to one that has only just come back
            return True
        except TimeoutError:
            return False
        except ConfigError as error:
            self._tolerate(error)
            return False
        finally:
            # If the coordinator loses its store now, the others tell it that this process takes
            # part. It would refuse to let it join again while a connection confirms that.
            if cause in ("out_of_sync", "reopening"):
                self._follows.clear()

    async def drain(self, worker: int | None, *, restarts: bool = False) -> int:
        """Drain a worker, or all if None; return the first round without them.

        Raises as `join` does.
        """
        request = DismissRequest(worker=worker, restarts=restarts)
        return (await self._call_with_retries("Dismiss", request, Dismissed, idle=True)).round

    async def roll_back(self, request: RollbackRequest) -> RollbackReply:
        """Ask for a rollback, or for the rounds that are possible. Raises as `join` does."""
        return await self._call_with_retries("RollBack", request, RollbackReply, idle=True)

    async def status(self) -> Status:
        """Return the status of the run. Raises as `join` does."""
        return await self._call_with_retries("Status", StatusRequest(), Status, idle=True)

    async def settings(self) -> RunSettings:
        """Return the settings of the run. Raises as `join` does."""
        return await self._call_with_retries("Settings", SettingsRequest(), RunSettings, idle=True)

    async def announce(self, address: str) -> Roster:
        """Say that a relay is at `address`, and return whom it serves. Raises as `join` does."""
        request = Announcement(address=address)
        return await self._call_with_retries("Announce", request, Roster, idle=True)

    def check_reach(self) -> None:
        """Raise an error if a process that needs the coordinator should not wait for it any longer.

        Raises `OtherRun` if it holds another run, which this process can join instead, and
        `RunFailed` if it could not be reached for `AWAY_PATIENCE_S`.
        """
        if self._other_run:
            raise OtherRun(self._other_run)
        since_s = self._away_since_s
        if since_s is not None and asyncio.get_running_loop().time() - since_s >= AWAY_PATIENCE_S:
            raise RunFailed(
                f"the coordinator at {self.address} has been out of reach for "
                f"{AWAY_PATIENCE_S:g} s; if the run has ended there is nothing left to do here "
                f"(the model is in its workers' folders), otherwise check "
                f"the address, start the coordinator again with the same --store, and then this "
                f"process"
            ) from None

    # -------------------------------------------------------------------------------------- helpers

    def _identity(self) -> dict[str, Any]:
        if self.me is None:
            raise ConfigError("join before anything else")
        return {
            "worker": self.me.worker,
            "run_id": self.me.view.run_id,
            "incarnation": self.me.incarnation,
        }

    async def _call_with_retries[M: Message](
        self,
        method: str,
        request: Message,
        kind: type[M],
        timeout_s: float | None = None,
        *,
        idle: bool = False,
    ) -> M:
        """Repeat a call until there is an answer.

        Args:
            timeout_s: how long to retry a temporary refusal; None: for ever.
            idle: the caller can do nothing else meanwhile; raise as `check_reach` does.
        """
        failures = 0
        loop = asyncio.get_running_loop()
        refused_since_s: float | None = None
        is_told = False
        while True:
            try:
                return await self._call(method, request, kind)
            except _Away as away:
                _log.debug("retrying %s at %s: %s", method, self.address, away)
                # A coordinator ends soon after its run, so its verdict is asked for often.
                failures = 2 if _code(away) == UNDECIDED else failures + 1
                if away.refusal is None or _code(away) in ("run", FORGOTTEN):
                    refused_since_s = None
                    self._note_unreachable(str(away))
                    if idle:
                        self.check_reach()
                else:
                    self._note_connected()
                    if refused_since_s is None:
                        refused_since_s = loop.time()
                        is_told = False
                    quiet_s = _USUAL_WAIT_S if _code(away) == UNDECIDED else 0.0
                    if not is_told and loop.time() - refused_since_s >= quiet_s:
                        is_told = True
                        until = "" if timeout_s is None else f" for up to {timeout_s:g} s"
                        notify(
                            "join_delayed",
                            f"{away.refusal.message}; asking again{until}",
                            severity="info",
                        )
                    if timeout_s is not None and loop.time() - refused_since_s >= timeout_s:
                        raise JoinRefused(away.refusal.code, away.refusal.message) from None
                await self._pause(None, failures)

    async def _call[M: Message](self, method: str, request: Message, kind: type[M]) -> M:
        """Make one call. Raises `_Away` if it may succeed later."""
        self.calls[method] += 1
        call: Any = self._channel.unary_unary(f"/{SERVICE}/{method}")
        try:
            async with growing_timeout(self._call_timeout_s):
                with cancellable():
                    data = await call(encode(request))
        except TimeoutError:
            raise _Away(f"no answer for {self._call_timeout_s():.0f} s") from None
        except grpc.aio.AioRpcError as error:
            raise _Away(await self._describe_failure(error)) from None
        answer = self._read(data, kind)
        self._note_connected()
        return answer

    def _call_timeout_s(self) -> float:
        return call_timeout_s(self._keepalive)

    def _read[M: Message](self, data: bytes, kind: type[M]) -> M:
        try:
            answer = decode(data, kind)
        except MalformedMessage as error:
            raise JoinRefused(error.code, f"{self.address}: {error}") from None
        if not isinstance(answer, Refusal):
            return answer
        if answer.code == "expelled":  # from the run that it holds
            self._note_connected()
            raise OutOfSync(answer.message)
        if answer.code in _ERRORS_BY_CODE:
            raise _ERRORS_BY_CODE[answer.code](answer.message)
        if answer.permanent:
            raise JoinRefused(answer.code, answer.message)
        if answer.code == "run":
            self._note_other_run(answer.message)
        raise _Away(answer.message, answer)

    async def _describe_failure(self, error: grpc.aio.AioRpcError | _Away) -> str:
        """Return the text of a temporary failure. Raises `ConfigError` for a permanent one."""
        if isinstance(error, _Away):
            return str(error)
        cause = printable(error.details() or "").rpartition("last error: ")[2]  # no preamble
        cause = re.sub(rf"^[A-Z_]+: ipv[46]:({re.escape(self.address)}: )?", "", cause)
        text = f"{error.code().name.lower()}: {cause}"
        if error.code() not in _TEMPORARY:
            raise JoinRefused("call", f"the coordinator at {self.address} fails: {text}")
        if self._keepalive.lost_after_s is not None:  # gRPC only knows that the socket has closed
            text = f"no answer for {self._keepalive.lost_after_s:.0f} s"
        if self.connected or error.code() is not grpc.StatusCode.UNAVAILABLE:
            return text
        fault = await tls_fault(
            self.address, self._credentials, self._call_timeout_s(), proxy=self.proxy
        )
        if fault is not None:
            raise fault
        return text

    async def _pause(self, lost: str | None, failures: int) -> None:
        if lost is not None:
            self._note_unreachable(lost)
        pause_s = _PAUSES_S[min(failures, len(_PAUSES_S)) - 1]
        await asyncio.sleep(pause_s * self._random.uniform(0.75, 1.25))

    def _expects_cut(self) -> bool:
        """Return whether the connection may end although nothing is wrong.

        A proxy may end connections regularly. A coordinator ends with its last worker, who may
        notice that before the answer to its leave arrives.
        """
        has_ended = self._view is not None and self._view.phase == "ended"
        return self.proxy is not None or self._is_leaving or has_ended

    def _note_unreachable(self, why: str) -> None:
        now_s = asyncio.get_running_loop().time()
        if self.connected and self._expects_cut():
            self._quiet_until_s = now_s + _CUT_S
        elif self.connected or now_s >= (self._quiet_until_s or math.inf):
            self._quiet_until_s = None
            self._num_outages += 1  # named, as a repeated text would only be counted
            if self._num_outages > 1:
                why += f"; outage {self._num_outages}"
            notify("coordinator_away", f"the coordinator at {self.address} is out of reach ({why})")
        elif self._away_since_s is None:
            notify(
                "waits_for_coordinator",
                f"no coordinator answers at {self.address} ({why}); waiting for up to "
                f"{self._gives_up_s or AWAY_PATIENCE_S:g} s",
                severity="info",
            )
        self.connected = False
        if self._away_since_s is None:
            self._away_since_s = asyncio.get_running_loop().time()

    def _note_other_run(self, message: str) -> None:
        """Note that the coordinator does not hold this process's run, and log that once."""
        if not self._other_run:
            then = "training continues where possible, while this process tries to reconnect"
            notify("other_run", f"{message} ({self.address}); {then}")
            report_other_run()
        self._other_run = message
        self.connected = False
        if self._away_since_s is None:
            self._away_since_s = asyncio.get_running_loop().time()

    def _note_connected(self) -> None:
        if self._away_since_s is not None and self._quiet_until_s is None:
            notify(
                "coordinator_connected",
                f"connected with the coordinator at {self.address}",
                severity="info",
            )
        self._quiet_until_s = None
        self.connected = True
        self._other_run = ""
        self._away_since_s = None


def _code(away: _Away) -> str:
    """Return the code of the refusal behind an error; empty if there is none."""
    return "" if away.refusal is None else away.refusal.code
