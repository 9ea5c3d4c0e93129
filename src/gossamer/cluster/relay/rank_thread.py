"""Tunnels for a process without an event loop or a gRPC server: a rank of a site."""

import asyncio
import concurrent.futures
import threading

from gossamer.cluster.net.addresses import join_address, split_address
from gossamer.cluster.net.channels import new_server, stop_server
from gossamer.cluster.relay.protocol import FRAME_BYTES, TunnelSettings
from gossamer.cluster.relay.tunnels import Tunnels
from gossamer.errors import ConfigError

_CONNECTIONS_MAX = 1024
_END_S = 3.0


class TunnelThread:
    """A thread with `Tunnels`, and with a server at a free port for calls back.

    Args:
        host, public_host: where it listens, and where peers may try to dial it.

    Raises `ConfigError` if it cannot listen.
    """

    def __init__(self, settings: TunnelSettings, host: str, public_host: str) -> None:
        self._started = concurrent.futures.Future[Tunnels]()
        self._stop = concurrent.futures.Future[None]()
        work = self._run(settings, host, public_host)
        self._thread = threading.Thread(
            target=asyncio.run, args=(work,), name="tunnels", daemon=True
        )
        self._thread.start()
        self.tunnels = self._started.result()

    def close(self) -> None:
        """Close the tunnels, and wait for the thread."""
        if not self._stop.done():
            self._stop.set_result(None)
        self._thread.join(_END_S)

    async def _run(self, settings: TunnelSettings, host: str, public_host: str) -> None:
        tunnels = Tunnels(settings, is_quiet=True)
        try:
            server, address = new_server(
                tunnels.handlers(),
                join_address(host, 0),
                settings.credentials,
                settings.keepalive_s,
                largest_bytes=FRAME_BYTES,
                connections=_CONNECTIONS_MAX,
                streams=1,
                calls=_CONNECTIONS_MAX,
                carries_payload=True,
            )
        except ConfigError as error:
            self._started.set_exception(error)
            return
        await server.start()
        tunnels.start(join_address(public_host, split_address(address)[1]))
        self._started.set_result(tunnels)
        await asyncio.wrap_future(self._stop)
        await tunnels.close()
        await stop_server(server, 0)
