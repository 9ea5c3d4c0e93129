"""Limits on the requests of one worker to another: sizes, counts and patience."""

from __future__ import annotations

from dataclasses import dataclass

from gossamer.membership.spec import KEEPALIVE_S

_UNTAKEN_LEAST = 64 * 2**20
_UNTAKEN_PAYLOADS = 4


@dataclass(frozen=True)
class Limits:
    """Bounds that every message and connection keeps, so that memory is bounded as well.

    Args:
        payload_max: bytes of the largest payload that is accepted.
        untaken_max: bytes from one peer that are stored before anybody waits for them; more stays
            with the sender. None: four of the largest payloads, and at least 64 MiB.
        messages_max: messages from one peer that are remembered in a round.
        streams_max: simultaneous messages from one peer.
        connections_max: simultaneous connections to this worker.
        header_timeout: seconds in which a new connection or message must send its header.
        keepalive: seconds after which a transfer without progress has failed, unless the line is
            only slow (`Route.is_slow`).
    """

    payload_max: float = 8 * 2**30
    untaken_max: float | None = None
    messages_max: int = 65536
    streams_max: int = 256
    connections_max: int = 512
    header_timeout: float = 10.0
    keepalive: float = KEEPALIVE_S

    @property
    def untaken_bytes(self) -> float:
        """`untaken_max`, or what it is when left out."""
        if self.untaken_max is not None:
            return self.untaken_max
        return max(_UNTAKEN_PAYLOADS * self.payload_max, _UNTAKEN_LEAST)
