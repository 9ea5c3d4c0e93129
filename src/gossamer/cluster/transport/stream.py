"""A message's stream, as the writer and the reader of its payload see it."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from gossamer.cluster.transport.pacing import Watchdog
from gossamer.cluster.transport.route import Route
from gossamer.cluster.transport.wire import Header, Reply
from gossamer.core.throughput import MEASURED_BYTES_LEAST
from gossamer.decoupled.messages import Weights

WAITS = b""  # an empty chunk: the sender is alive, but copies the payload or waits its turn
_PROGRESS_S_MAX = 1.0

Waiting = tuple[float, Callable[[], Awaitable[None]]]
"""A period, and what to call after each one of a long wait, to show the peer a sign of life."""


def progress_s(period_s: float) -> float:
    """Return the time between two progress replies, each of which wakes threads at both ends."""
    return min(period_s, _PROGRESS_S_MAX)


@dataclass
class Counters:
    """Counts of a transport's work so far.

    Args:
        bytes_sent, bytes_received: frames handed to and taken from gRPC, headers and replies
            included, and pushed bytes that have arrived; TLS and framing add up to half a percent.
        delivered, taken_in: messages accepted by others, and accepted here.
        retries: attempts after a connection broke, or a payload could not be pushed.
        refused: messages that were refused here, by reason.
    """

    bytes_sent: int = 0
    bytes_received: int = 0
    delivered: int = 0
    taken_in: int = 0
    retries: int = 0
    refused: dict[str, int] = field(default_factory=dict)


@dataclass(eq=False)
class SendingStream:
    """The sender's end of one attempt at a message.

    Args:
        put: writes a frame.
        cancel: breaks the stream, after which the message is tried again.
        period_s: seconds after which a long wait has to show a sign of life.
        go: the offset to send from, once the receiver has room.
    """

    header: Header
    put: Callable[[bytes], Awaitable[None]]
    cancel: Callable[[], object]
    watchdog: Watchdog
    period_s: float
    go: asyncio.Future[int] = field(default_factory=asyncio.Future)

    @property
    def waiting(self) -> Waiting:
        """Return how to show the receiver signs of life."""
        return self.period_s, lambda: self.put(WAITS)


@dataclass(eq=False)
class ReceivingStream:
    """The receiver's end of one attempt at a message that has room.

    Args:
        header: the header of this attempt.
        read: returns the next frame; None at the stream's end.
        period_s: seconds after which a long wait has to show a sign of life.
        process_id: the receiver's.
    """

    header: Header
    route: Route
    read: Callable[[], Awaitable[bytes | None]]
    reply: Callable[[Reply], Awaitable[None]]
    watchdog: Watchdog
    period_s: float
    process_id: bytes

    @property
    def is_measured(self) -> bool:
        """Return whether the time that the payload takes says something about its link."""
        if self.header.is_unlimited and self.header.tag.kind == Weights.kind:
            return False  # other payloads of its sender may pass an imitated link
        return not self.header.goes_first and self.header.num_bytes >= MEASURED_BYTES_LEAST
