"""The coordinator's gRPC service: which part answers each request, and the stream of views."""

import asyncio
import contextlib
import logging
from typing import Any

import grpc
import grpc.aio

from gossamer.cluster.coordinator.client import SERVICE
from gossamer.cluster.coordinator.hosted_run import HostedRun
from gossamer.cluster.coordinator.requests.callers import Callers
from gossamer.cluster.coordinator.requests.control import ControlRequests
from gossamer.cluster.coordinator.requests.joining import JoinRequests
from gossamer.cluster.coordinator.requests.length import LengthRequests
from gossamer.cluster.coordinator.requests.pooling import PoolingRequests
from gossamer.cluster.coordinator.requests.reports import ReportRequests
from gossamer.errors import CheckpointError
from gossamer.notices import notify
from gossamer.runtime.membership.protocol import (
    Announcement,
    DataClaim,
    Declaration,
    DismissRequest,
    EarlyLosses,
    EventBatch,
    HistoryRequest,
    JoinRequest,
    LeaveRequest,
    MalformedMessage,
    PlaceRequest,
    ReassignRequest,
    Refusal,
    Report,
    ReserveRequest,
    RestoreRequest,
    RollbackRequest,
    SchedulerMetric,
    SettingsRequest,
    SiteEvaluation,
    SiteMetrics,
    Sketch,
    StateCopy,
    StatusRequest,
    WatchRequest,
    decode,
    encode,
)
from gossamer.runtime.membership.spec import EventRefused
from gossamer.runtime.message_base import Message

_log = logging.getLogger(__name__)


def read[M: Message](data: bytes, kind: type[M]) -> M:
    """Return the request in `data`."""
    try:
        message = decode(data, kind)
    except MalformedMessage as error:
        raise EventRefused(error.code, str(error), permanent=True) from None
    if isinstance(message, Refusal):
        raise EventRefused("malformed", "a refusal is no request", permanent=True)
    return message


def refusal(error: EventRefused, context: Any) -> Refusal:
    """Return the answer to a request that is refused.

    A protocol mismatch is logged here as well, as this host may be the one to update.
    """
    if error.code == "protocol":
        notify("process_refused", f"a process at {context.peer()} is refused: {error}")
    return Refusal(code=error.code, message=str(error), permanent=error.permanent)


class Service:
    """Admits and decodes each request, and stores its effects before the answer leaves."""

    def __init__(self, run: HostedRun, callers: Callers) -> None:
        self._run = run
        self._callers = callers

    def handlers(self) -> grpc.GenericRpcHandler:
        """Return the handlers of all calls."""
        joins = JoinRequests(self._run, self._callers)
        lengths = LengthRequests(self._run, self._callers)
        reports = ReportRequests(self._run, self._callers)
        pools = PoolingRequests(self._run, self._callers)
        controls = ControlRequests(self._run, self._callers)
        unary = {
            "Lease": (PlaceRequest, joins.lease),
            "Reserve": (ReserveRequest, joins.reserve),
            "Declare": (Declaration, lengths.declare),
            "Join": (JoinRequest, joins.join),
            "Restore": (RestoreRequest, joins.restore),
            "Report": (Report, reports.report),
            "Sketch": (Sketch, pools.sketch),
            "AverageMetric": (SchedulerMetric, pools.average_metric),
            "PoolMetrics": (SiteMetrics, pools.pool_metrics),
            "PoolEvaluation": (SiteEvaluation, pools.pool_evaluation),
            "Compare": (EarlyLosses, pools.compare_losses),
            "ClaimData": (DataClaim, pools.claim_data),
            "CopyState": (StateCopy, pools.copy_state),
            "Record": (EventBatch, reports.record),
            "History": (HistoryRequest, controls.history_page),
            "Reassign": (ReassignRequest, reports.reassign),
            "Leave": (LeaveRequest, reports.leave),
            "Dismiss": (DismissRequest, controls.drain),
            "RollBack": (RollbackRequest, controls.roll_back),
            "Status": (StatusRequest, controls.status),
            "Settings": (SettingsRequest, lengths.run_settings),
            "Announce": (Announcement, joins.announce),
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
                self._callers.admit(context)
                reply = await handle(read(data, kind), context)
                self._run.commit()
            except EventRefused as error:
                _log.debug("refused a %s: %s", kind.__name__, error)
                return encode(refusal(error, context))
            except CheckpointError as error:
                await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))
            return encode(reply)

        return answer

    async def _watch(self, data: bytes, context: Any) -> None:
        """Stream each new view to a process, for as long as it takes part."""
        run = self._run
        try:
            self._callers.admit(context)
            request = read(data, WatchRequest)
            self._callers.certified(context, request.worker)
            trains = request.round_started >= 0
            run.request_restore(request.run_id, request.revision, trains=trains)
            run.membership.attach(request, run.clock.now())
            run.commit()
        except EventRefused as error:
            await context.write(encode(refusal(error, context)))
            return
        except CheckpointError as error:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))
        former = run.watchers.get(request.worker)
        if former is not None:
            former.set()
        news = asyncio.Event()
        run.watchers[request.worker] = news
        try:
            while run.watchers.get(request.worker) is news and not run.is_closing:
                news.clear()
                self._callers.admit(context)
                run.membership.living(request)
                await context.write(run.encoded_view)
                await news.wait()
        except EventRefused as error:
            await context.write(encode(refusal(error, context)))
        finally:
            if run.watchers.get(request.worker) is news:
                del run.watchers[request.worker]
                if not run.is_closing:
                    run.membership.detach(request.worker, request.incarnation, run.clock.now())
                    with contextlib.suppress(CheckpointError):  # which ends this coordinator
                        run.commit()
