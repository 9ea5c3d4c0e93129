"""Limits on what one worker may send to another: sizes, counts and timeouts."""

from dataclasses import dataclass

from gossamer.runtime.membership.spec import KEEPALIVE_S

_UNTAKEN_LEAST = 64 * 2**20
_UNTAKEN_PAYLOADS = 4


@dataclass(frozen=True)
class Limits:
    """Bounds on messages and connections, which also bound a process's memory.

    Args:
        payload_max: bytes of the largest payload that is accepted.
        untaken_max: bytes from one peer that are stored before anybody waits for them; more stays
            with the sender. None: four of the largest payloads, and at least 64 MiB. A long path
            gets more: what has to be under way to keep it full.
        messages_max: messages from one peer that are remembered in a round.
        streams_max: simultaneous messages from one peer.
        connections_max: simultaneous connections to this worker.
        header_timeout: seconds in which a new connection or message must send its header.
        keepalive: seconds after which a transfer without progress has failed, unless the link is
            only slow (`Route.is_slow`).
        chunked_max: bytes of the largest payload that is sent in chunks over gRPC; larger ones take
            the data path. What is measured of a path moves this size; see `PushThreshold`.
    """

    payload_max: float = 8 * 2**30
    untaken_max: float | None = None
    messages_max: int = 65536
    streams_max: int = 256
    connections_max: int = 512
    header_timeout: float = 10.0
    keepalive: float = KEEPALIVE_S
    chunked_max: float = 2**20

    @property
    def untaken_bytes(self) -> float:
        """Return `untaken_max`, or its default."""
        if self.untaken_max is not None:
            return self.untaken_max
        return max(_UNTAKEN_PAYLOADS * self.payload_max, _UNTAKEN_LEAST)
