"""The messages of relays and tunnels, and what a process needs to know to use them.

A relay has the service `RELAY`:

    Listen     a member names one of its ports, and gets a stream of `Notice`s for it
    Connect    a tunnel to a port, for which the relay calls the port's owner
    Accept     the owner's answer to such a call: the other half of the tunnel
    CallBack   calls a port's owner, to open its half at the caller's own server
    Decline    the owner's answer if it cannot dial that server

The server of each process has the service `TUNNEL`, with `Connect` for its own ports and `Accept`
for calls back. The first frame of a tunnel is its request, the first answer is empty, and all other
frames are bytes; empty ones only show that the caller is alive.
"""

import re
from dataclasses import dataclass, field, fields
from typing import Annotated, Any, Literal

import grpc
from grpc import aio
from pydantic import AfterValidator, Field, ValidationError

from gossamer.cluster.net.addresses import bulk_address, is_loopback, split_address
from gossamer.cluster.net.certs import COORDINATOR, Credentials
from gossamer.cluster.net.channels import caller_of, open_channel
from gossamer.cluster.net.validity import host_name
from gossamer.errors import ConfigError
from gossamer.printing import printable
from gossamer.runtime.membership.protocol import Identity
from gossamer.runtime.membership.spec import DEADLINE_S, KEEPALIVE_S
from gossamer.runtime.message_base import Message, Short

RELAY, TUNNEL = "gossamer.Relay", "gossamer.Tunnel"
FRAME_BYTES = 128 << 10  # progress shows in whole frames, and each takes time in the event loop
RELAYS_MAX = 8  # beside the coordinator

Context = aio.ServicerContext[bytes, bytes]


def _checked(address: str) -> str:
    try:
        split_address(address)
    except ConfigError as error:
        raise ValueError(str(error)) from None
    return address


Address = Annotated[Short, AfterValidator(_checked)]


class MemberPort(Message):
    """A port of a member: that of its gRPC server, or a data port."""

    owner: Short  # the name in its certificate
    address: Address  # as its peers are given it; private ones are not unique
    port_id: Short = ""  # of a data port


class ConnectRequest(MemberPort):
    """A request to a relay for a tunnel to a port."""

    is_bulk: bool = False  # it will carry large payloads

    @property
    def port(self) -> MemberPort:
        """The port that is asked for."""
        return MemberPort(owner=self.owner, address=self.address, port_id=self.port_id)


class Server(Message):
    """A gRPC server, and the name that TLS checks in its certificate."""

    address: Address | Literal[""]  # empty: not known yet
    tls_name: Short

    @classmethod
    def of_caller(cls, address: str, context: Context) -> Server:
        """Return the server at `address`, which must have the certificate of a request."""
        caller = caller_of(context)
        assert caller is not None  # there are no tunnels without certificates
        return cls(address=address, tls_name=host_name(caller.name, caller.edition))

    @property
    def holder(self) -> str:
        """Return the name in its certificate, without the edition."""
        return self.tls_name.partition(".")[0]


class Call(Message):
    """A request to a port's owner to open its half of a tunnel."""

    ticket: Identity
    at: Server | None = None  # None: at the relay that asks
    is_bulk: bool = False  # as in `ConnectRequest`


class CallBackRequest(Message):
    """A request to have a port's owner dial `address`."""

    port: MemberPort
    address: Address
    ticket: Identity


class Notice(Message):
    """New calls for a port, and the run's other relays."""

    calls: tuple[Call, ...]
    relays: Annotated[tuple[Server, ...], Field(max_length=RELAYS_MAX)]


class NoPath(OSError):
    """Raised if a port cannot be reached."""


class ServerAway(NoPath):
    """Raised if a relay cannot be reached or cannot tell yet, so the port may be there."""


@dataclass(frozen=True)
class TunnelSettings:
    """The settings that all tunnels of one process share.

    Args:
        relay: HOST:PORT of the first relay, which names the others.
        relay_name: the relay's name in its certificate.
        patience_s: how long a relay that is away is waited for.
        proxy: URL of the HTTP proxy that all tunnels go through.
    """

    relay: str
    credentials: Credentials
    relay_name: str = COORDINATOR
    keepalive_s: float = KEEPALIVE_S
    patience_s: float = DEADLINE_S
    proxy: str | None = field(default=None, repr=False)

    @property
    def first_relay(self) -> Server:
        """Return the first relay."""
        return Server(address=self.relay, tls_name=self.relay_name)

    def entrance(self, relay: Server, *, is_bulk: bool) -> Server:
        """Return a relay with the address at which to open a tunnel; see `bulk_address`."""
        if is_bulk and relay == self.first_relay:
            return Server(address=bulk_address(self.relay), tls_name=relay.tls_name)
        return relay

    def dump(self) -> dict[str, Any]:
        """Return the arguments as JSON, for the other ranks of a site; keys are never sent."""
        return {f.name: getattr(self, f.name) for f in fields(self) if f.name != "credentials"}

    def may_dial(self, address: str) -> bool:
        """Return False for a loopback address in a run of several machines.

        It is the default of a site that accepts no connection, and would lead to a proxy's machine.
        """
        return is_loopback(split_address(self.relay)[0]) or not is_loopback(
            split_address(address)[0]
        )

    def channel_to(self, server: Server, *, carries_payload: bool) -> aio.Channel:
        """Return a new connection."""
        return open_channel(
            server.address,
            server.tls_name,
            self.credentials,
            self.keepalive_s,
            largest_bytes=8 * FRAME_BYTES,
            carries_payload=carries_payload,
            proxy=self.proxy,
        )


def packed(message: Message) -> bytes:
    """Return the frame of a message."""
    return message.model_dump_json().encode()


async def request_of[M: Message](frame: Any, kind: type[M], context: Context) -> M:
    """Return the request in a frame, or end the call with an error."""
    try:
        return kind.model_validate_json(frame if isinstance(frame, bytes) else b"")
    except ValidationError:
        await context.abort(grpc.StatusCode.INVALID_ARGUMENT, f"that is no {kind.__name__}")


def failure_of(error: aio.AioRpcError, server: Server) -> NoPath:
    """Return the error for a call that has failed."""
    cause = printable(error.details() or error.code().name).rpartition("last error: ")[2]
    cause = re.sub(rf"^[A-Z_]+: ipv[46]:({re.escape(server.address)}: )?", "", cause)
    refusals = ("NOT_FOUND", "PERMISSION_DENIED", "INVALID_ARGUMENT", "RESOURCE_EXHAUSTED")
    kind = NoPath if error.code().name in refusals else ServerAway
    return kind(f"{server.address}: {cause}")
