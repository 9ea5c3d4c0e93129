"""A relay on a machine of its own: `gossamer relay`.

It tells the coordinator where it is, and learns whom to serve. Without the coordinator it goes on
with what it knows. It keeps no state, so it can be killed and started again at any time.
"""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack

from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.net.addresses import is_wildcard, split_address
from gossamer.cluster.net.certs import Credentials
from gossamer.cluster.net.channels import new_server, stop_server
from gossamer.cluster.net.validity import ExpiryNotes
from gossamer.cluster.relay.protocol import FRAME_BYTES
from gossamer.cluster.relay.server import WINDOW_BYTES, RelayService, relay_connections
from gossamer.errors import ConfigError, RunFailed
from gossamer.notices import notify
from gossamer.runtime.membership.protocol import Roster
from gossamer.runtime.membership.spec import NEWCOMERS_MAX


async def serve_relay(
    coordinator: str,
    *,
    listen: str,
    advertise: str | None,
    credentials: Credentials,
    on_start: Callable[[str], object] = lambda address: None,
) -> None:
    """Relay for the run of a coordinator, until it has ended or this is cancelled.

    Args:
        advertise: where members dial this relay, if not at `listen`.
        on_start: called with that address.

    Raises `ConfigError`, and `RunFailed` if the coordinator stays away while no member is here.
    """
    if is_wildcard(split_address(advertise or listen)[0]):
        raise ConfigError(
            f"nobody can connect to {advertise or listen}: give --advertise HOST:PORT, at which "
            f"the sites reach this relay"
        )
    async with AsyncExitStack() as stack:
        first = Client(coordinator, credentials=credentials)
        stack.push_async_callback(first.close)
        status = await first.status()
        await first.close()
        keepalive_s = status.keepalive_s
        client = Client(coordinator, credentials=credentials, keepalive_s=keepalive_s)
        stack.push_async_callback(client.close)
        roster = Roster(members=(), editions={}, has_ended=False)
        relay = RelayService(
            lambda name: name in roster.members,
            lambda name: roster.editions.get(name, 0),
            keepalive_s,
        )
        most = relay_connections(status.num_workers + NEWCOMERS_MAX)
        server, address = new_server(
            relay.handlers(),
            listen,
            credentials,
            keepalive_s,
            largest_bytes=FRAME_BYTES,
            connections=most,
            streams=64,
            calls=most,
            window_bytes=WINDOW_BYTES,
        )
        await server.start()
        stack.push_async_callback(stop_server, server, 1.0)
        stack.callback(relay.close)
        on_start(advertise or address)
        notes = ExpiryNotes()
        while not roster.has_ended:
            try:
                roster = await client.announce(advertise or address)
            except RunFailed:
                if not relay.is_used:
                    raise
            relay.shut_out_revoked()
            for message in notes.due(credentials.ends):
                notify("certificate_expires", message)
            await asyncio.sleep(min(0.5, keepalive_s / 4))
