"""gRPC channels and servers, with every timeout derived from the keepalive; see `keepalive`.

The handlers of a server without certificates answer only its own user (`_OwnCalls`).
"""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass
from typing import Any
from urllib.parse import unquote

import grpc
from grpc import aio

from gossamer.cluster.net.addresses import join_address, split_address
from gossamer.cluster.net.certs import Credentials, Identity, identity_of, protected_address
from gossamer.cluster.net.keepalive import Keepalive, SilenceRule, watch_silence
from gossamer.cluster.net.link_options import LinkOptions
from gossamer.cluster.net.local_users import Endpoint, owner_of_caller
from gossamer.errors import ConfigError

_Context = aio.ServicerContext[Any, Any]
_Behaviour = Callable[[Any, _Context], Awaitable[Any]]
_FOREIGN = "it belongs to another user; without certificates, only that user can take part"
Options = list[tuple[str, Any]]

_PING_BEHIND_PAYLOAD_S = 600.0  # a socket's buffer of 4 MB empties in this time at 56 kbit/s
_UNWIND_TURNS = 16  # of the event loop, in which a cancelled handler has ended
_CALL_TIMEOUT_LEAST_S = 10.0  # a coordinator that stores a large run may take seconds


class _OwnCalls(grpc.GenericRpcHandler):
    """Wraps the `handlers` of the server at `address`; they are coroutines."""

    def __init__(self, handlers: grpc.GenericRpcHandler, address: Endpoint) -> None:
        self._handlers = handlers
        self._address = address

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        """Return the handler of a call, if it has one."""
        handler: Any = self._handlers.service(handler_call_details)
        if handler is None:
            return None
        sides = (handler.request_streaming, handler.response_streaming)
        kind = "_".join("stream" if is_streaming else "unary" for is_streaming in sides)
        return handler._replace(**{kind: self._checked(getattr(handler, kind))})

    def _checked(self, behaviour: _Behaviour) -> _Behaviour:
        async def checked(request: Any, context: _Context) -> Any:
            caller = split_address(unquote(context.peer()).partition(":")[2])  # after "ipv4:"
            owner = owner_of_caller(caller, self._address)
            if owner is None:
                await context.abort(grpc.StatusCode.UNAVAILABLE, "the caller has left")
            if owner != os.geteuid():
                await context.abort(grpc.StatusCode.PERMISSION_DENIED, _FOREIGN)
            return await behaviour(request, context)

        return checked


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Return False for the traceback of a gRPC event whose event loop has closed.

    All loops of a process share gRPC's queue of events, and gRPC does not wait for the calls that
    it cancels. So another loop may find the last event of such a call, which nobody awaits.
    """
    error = record.exc_info[1] if record.exc_info else None
    is_closed = str(error) == "Event loop is closed"
    return not (is_closed and "PollerCompletionQueue" in record.getMessage())


logging.getLogger("asyncio").addFilter(_is_worth_logging)


def _common_options(rule: SilenceRule, mark: int, largest_bytes: int) -> Options:
    """Return the options, for both ends, that decide when a silent connection counts as lost.

    gRPC closes a connection whose ping is not answered in time, however much else arrives on it,
    and also pings to measure the bandwidth. A ping waits behind all payload in the socket's buffer.
    So pings show whether the other end is alive only on connections without payload; transfers are
    watched by their progress (`Route.is_slow`).
    """
    ping_ms = max(_ms(_PING_BEHIND_PAYLOAD_S), mark) if rule.carries_payload else mark
    return [
        ("grpc.keepalive_time_ms", _ms(rule.ping_after_s)),
        ("grpc.keepalive_timeout_ms", mark),  # the kernel takes this as TCP_USER_TIMEOUT
        ("grpc.http2.ping_timeout_ms", ping_ms),  # for a frozen process, whose kernel answers
        ("grpc.http2.bdp_probe", int(rule.carries_payload)),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.max_receive_message_length", largest_bytes),
    ]


def open_channel(
    address: str,
    peer: str,
    credentials: Credentials | None,
    keepalive: Keepalive | float,
    *,
    largest_bytes: int,
    carries_payload: bool = False,
    proxy: str | None = None,
) -> aio.Channel:
    """Return a channel that keeps reconnecting until it is connected.

    Args:
        peer: the name in the certificate that its other end has to have.
        keepalive: learns the delays of the channel; or the run's keepalive in seconds.
        largest_bytes: the maximum size of an answer.
        proxy: the URL of an HTTP proxy to connect through, as `checked_proxy` returns it.
    """
    if not isinstance(keepalive, Keepalive):
        keepalive = Keepalive(keepalive)
    rule = SilenceRule(keepalive, carries_payload)
    mark = rule.new_mark()
    options = [
        *_common_options(rule, mark, largest_bytes),
        ("grpc.initial_reconnect_backoff_ms", 100),
        ("grpc.min_reconnect_backoff_ms", _ms(rule.grpc_connect_s)),  # a time-out too
        ("grpc.max_reconnect_backoff_ms", 1000),
        ("grpc.use_local_subchannel_pool", 1),  # or two channels would share one connection
        ("grpc.enable_http_proxy", int(proxy is not None)),  # never one of the environment
        ("grpc.enable_retries", 0),  # retries are ours: a message is delivered once
    ]
    if proxy is not None:
        options.append(("grpc.http_proxy", proxy))
    if credentials is None:
        channel = aio.insecure_channel(address, options)
    else:
        options.append(("grpc.ssl_target_name_override", peer))
        channel = aio.secure_channel(address, credentials.for_channel(), options)
    watch_silence(channel, mark, rule)
    return channel


def new_server(
    handlers: grpc.GenericRpcHandler,
    listen: str,
    credentials: Credentials | None,
    keepalive_s: float,
    *,
    largest_bytes: int,
    connections: int,
    streams: int,
    calls: int,
    handshake_s: float = 10.0,
    carries_payload: bool = False,
    window_bytes: int | None = None,
) -> tuple[aio.Server, str]:
    """Return a server that is bound but not yet started, and its address.

    Args:
        listen: HOST:PORT; port 0 takes a free one.
        largest_bytes: the maximum size of a request.
        connections, calls: the most at a time, of all peers together.
        streams: the most calls at a time on one connection.
        handshake_s: the timeout for peers that connect and send nothing; at least the time for
            connecting.
        window_bytes: the bytes that each stream may send ahead, unless gRPC measures that for
            payload.

    Raises `ConfigError` if it cannot listen there.
    """
    keepalive = Keepalive(keepalive_s)
    rule = SilenceRule(keepalive, carries_payload, is_server=True, handshake_s=handshake_s)
    mark = rule.new_mark()
    options = [
        *_common_options(rule, mark, largest_bytes),
        ("grpc.http2.min_recv_ping_interval_without_data_ms", _ms(keepalive_s / 10)),
        ("grpc.http2.max_ping_strikes", 0),  # our own keepalive must never count as abuse
        ("grpc.so_reuseport", 0),  # a second process at the same port is a mistake
        ("grpc.max_allowed_incoming_connections", connections),
        ("grpc.max_concurrent_streams", streams),
        ("grpc.server_handshake_timeout_ms", _ms(rule.grpc_connect_s)),
        ("grpc.max_metadata_size", 8192),
        ("grpc.absolute_max_metadata_size", 16384),
    ]
    if window_bytes is not None:
        options.append(("grpc.http2.lookahead_bytes", window_bytes))
    server = aio.server(options=options, maximum_concurrent_rpcs=calls)
    host, _ = protected_address(listen, credentials)
    try:
        if credentials is None:
            port = server.add_insecure_port(listen)
        else:
            port = server.add_secure_port(listen, credentials.for_server())
    except RuntimeError:
        port = 0
    if port == 0:
        raise ConfigError(f"cannot listen at {listen}; is it an address of this machine, and free?")
    guarded = _OwnCalls(handlers, (host, port)) if credentials is None else handlers
    server.add_generic_rpc_handlers((guarded,))
    watch_silence(server, mark, rule)
    return server, join_address(host, port)


async def stop_server(server: aio.Server, grace_s: float) -> None:
    """Stop a server whose event loop is about to end.

    gRPC does not wait for the handlers that it cancels, and prints a traceback for each one that
    the end of the loop finds unfinished.
    """
    await server.stop(grace_s)
    for _ in range(_UNWIND_TURNS):
        await asyncio.sleep(0.002)


@contextmanager
def cancellable() -> Iterator[None]:
    """Raise `CancelledError` instead of a call's error if the task was cancelled meanwhile.

    gRPC swallows a cancellation that comes just when the call fails. A loop that repeats the call
    would then never end.
    """
    task = asyncio.current_task()
    assert task is not None
    before = task.cancelling()
    try:
        yield
    except Exception as error:  # of any type, as callers wrap gRPC's; none is swallowed
        if task.cancelling() > before:
            raise asyncio.CancelledError from error
        raise


def common_name_of(context: aio.ServicerContext[Any, Any]) -> str:
    """Return the name in the caller's certificate; empty without one."""
    names = context.auth_context().get("x509_common_name", ())
    return next(iter(names), b"").decode(errors="replace")


def caller_of(context: aio.ServicerContext[Any, Any]) -> Identity | None:
    """Return the identity in the caller's certificate; None without one."""
    pem = next(iter(context.auth_context().get("x509_pem_cert", ())), None)
    return None if pem is None else identity_of(pem)


@dataclass(frozen=True)
class ProcessLink(LinkOptions):
    """The network settings of a process: where it listens, and how it reaches the others.

    Args:
        coordinator: its address, HOST:PORT.
        credentials: this process's certificate; None on loopback only.
        delay_s: the latency of a slow link to imitate.
        is_played: `rate` too is that of a link to imitate, even to a process on this machine.
    """

    coordinator: str
    _: KW_ONLY
    listen: str = "127.0.0.1:0"
    rate: float | None = None
    credentials: Credentials | None = None
    delay_s: float = 0.0
    is_played: bool = False


def connections_of(processes: int) -> int:
    """Return how many connections a server must allow for a run of `processes` processes.

    That is two for each, as many broken ones, and a few for status requests.
    """
    return 64 + 4 * processes


def call_timeout_s(keepalive: Keepalive) -> float:
    """Return the timeout of a request to the coordinator, which may dial a worker meanwhile."""
    return max(_CALL_TIMEOUT_LEAST_S, 2 * keepalive.seconds)


def _ms(seconds: float) -> int:
    return max(1, round(seconds * 1000))
