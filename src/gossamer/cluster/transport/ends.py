"""One process's two ends of the data path."""

import threading
from dataclasses import dataclass, field

from torch import Tensor

from gossamer.cluster.net.addresses import join_address, reachable
from gossamer.cluster.net.certs import Credentials
from gossamer.cluster.net.sockets import Connection, Dial, allow_many_sockets, dial_tcp
from gossamer.cluster.relay.tunnels import Tunnels
from gossamer.cluster.transport.arrivals import Arrivals, PortServer
from gossamer.cluster.transport.blocks import DataPort
from gossamer.cluster.transport.growth import PathState
from gossamer.cluster.transport.limits import Limits
from gossamer.cluster.transport.pacing import RateLimiter
from gossamer.cluster.transport.pool import Uplink
from gossamer.cluster.transport.pusher import Pusher
from gossamer.core.tensors.values import raw_bytes
from gossamer.errors import ConfigError

LOOPBACK = "127.0.0.1"


@dataclass(eq=False)
class DataEnds:
    """A process's pusher and data port, each opened on first use. All methods are thread-safe.

    Args:
        up, down: the limiters of its link.
        tunnels: lead to and from ports that cannot be dialled; None: nothing does.

    Attributes:
        port: where peers find the data port, once it is open.
        local_address: where this site's processes find it.
    """

    credentials: Credentials | None
    limits: Limits
    up: RateLimiter
    down: RateLimiter
    dial: Dial = dial_tcp
    tunnels: Tunnels | None = None
    arrivals: Arrivals = field(default_factory=Arrivals)
    port: DataPort | None = None
    local_address: str = ""
    _server: PortServer | None = None
    _pusher: Pusher | None = None
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def __post_init__(self) -> None:
        allow_many_sockets()  # each path to a peer's rank may take 64 in each direction

    def reserve_port(self, host: str, number: int) -> None:
        """Listen at a port that the user has chosen, before `open_port`. Raises `ConfigError`."""
        try:
            if not 0 < number < 1 << 16:
                raise OSError("ports are 1 to 65535")
            self._server = self._listen(host, number)
        except OSError as error:
            raise ConfigError(
                f"cannot listen at the data port {join_address(host, number)}: "
                f"{error.strerror or error}. Give a --data-port (data_port of gm.join) that is "
                f"free, as are the next ones for further ranks on this machine"
            ) from None

    def open_port(self, host: str, public_host: str, behind: str | None = None) -> DataPort:
        """Listen at `host`, unless the port is open already. Raises `OSError`.

        Args:
            behind: the address of the worker's gRPC server, if peers are to come through that.
        """
        with self._lock:
            if self.port is None:
                server = self._server = self._server or self._listen(host, 0)
                address = behind or join_address(public_host, server.number)
                self.local_address = reachable(join_address(host, server.number))
                self.port = DataPort(address, server.port_id)
                if self.tunnels is not None:
                    self.tunnels.offer(address, self.local_address, server.port_id)
            return self.port

    def _listen(self, host: str, number: int) -> PortServer:
        return PortServer(
            host,
            number,
            credentials=self.credentials,
            limits=self.limits,
            limiter=self.down,
            arrivals=self.arrivals,
        )

    def pusher(self) -> Pusher:
        """Return the pusher. Raises `OSError` if TLS cannot be set up."""
        with self._lock:
            if self._pusher is None:
                uplink = Uplink(self.up, self.limits.keepalive)
                self._pusher = Pusher(self.credentials, uplink, self.dial, self.tunnels)
            return self._pusher

    def path(self, peer: str) -> PathState | None:
        """See `Pusher.path`."""
        return None if self._pusher is None else self._pusher.path(peer)

    def connections(self, peer: str) -> list[Connection]:
        """See `Pusher.connections`."""
        return [] if self._pusher is None else self._pusher.connections(peer)

    @property
    def is_open(self) -> bool:
        """Return whether there is anything to close."""
        return self._server is not None or self._pusher is not None

    def close(self) -> None:
        """End all connections, and wait for their threads."""
        for end in (self._pusher, self._server):
            if end is not None:
                end.close()


def memory_of(payload: Tensor) -> memoryview:
    """Return the bytes of a tensor in host memory, which they keep alive."""
    return raw_bytes(payload).cpu().numpy().data
