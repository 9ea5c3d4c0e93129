"""One connection of a pool, and the pieces of payloads that it writes."""

import math
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from xxhash import xxh3_64_intdigest

from gossamer.cluster.net.sockets import Connection
from gossamer.cluster.transport.blocks import BLOCK_HEADER, NO_TOKEN, RECEIPT, BlockHeader
from gossamer.cluster.transport.growth import ConnectionSearch, SendWindow
from gossamer.cluster.transport.wire import Reason, Refused

_UNCONFIRMED_MAX = 1024  # blocks, whose receipts fit into any socket's buffer
_UNSENT_SHARE, _UNSENT_BYTES_LEAST = 1 / 8, 64 << 10  # of the window: half a round trip
_PING = BLOCK_HEADER.pack(*BlockHeader(NO_TOKEN))

OnPushed = Callable[[Refused | None], None]
"""Called with None once all bytes have left, and with the reason if they cannot be delivered."""


class Push:
    """The state of a payload, or of one rank's part of it, that is being pushed. Thread-safe.

    Attributes:
        is_ended: no more of it is to be sent.
    """

    def __init__(self, token: bytes, num_bytes: int, report: OnPushed) -> None:
        self.token = token
        self.is_ended = False
        self._unwritten_bytes = num_bytes
        self._report = report
        self._lock = threading.Lock()

    def count_written(self, num_bytes: int) -> None:
        """Count bytes that have left for the first time."""
        with self._lock:
            self._unwritten_bytes -= num_bytes
            if self._unwritten_bytes == 0 and not self.is_ended:
                self._report(None)

    def fail(self, why: str) -> None:
        """End it, because a port cannot be reached."""
        with self._lock:
            if not self.is_ended:
                self.is_ended = True
                self._report(Refused(Reason.UNREACHABLE, why))


@dataclass(eq=False, slots=True)
class Piece:
    """Consecutive bytes of a payload, for one port.

    Args:
        offset: where they go in the receiving process's part of the payload.
        checksum: the checksum of a block that has been written whole, and so may have arrived.
    """

    push: Push
    offset: int
    memory: memoryview
    checksum: int | None = None

    def cut(self, num_bytes: int) -> Piece:
        """Remove the first `num_bytes`, and return them; a block that is repeated stays whole."""
        if self.checksum is not None:
            num_bytes = len(self.memory)
        first = Piece(self.push, self.offset, self.memory[:num_bytes], self.checksum)
        self.offset += len(first.memory)
        self.memory = self.memory[num_bytes:]
        return first


class Lane:
    """A connection that never blocks, with its blocks that have no receipt yet. For one thread.

    Its methods raise `OSError` if it breaks.

    Attributes:
        due_at: the time until which the rate limit holds its newest block back.
        awaited_since: from when a receipt is due, if any bytes lack one.
        has_delivered: a whole block has its receipt.
    """

    def __init__(self, connection: Connection, growth: ConnectionSearch) -> None:
        connection.set_timeout(0)
        self.connection = connection
        self.descriptor = connection.fileno()
        self.window = SendWindow()
        self.unconfirmed_bytes = 0
        self.due_at = self.awaited_since = 0.0
        self.has_delivered = False
        self._growth = growth
        self._blocks: deque[tuple[int, Piece]] = deque()  # each with the receipt that confirms it
        self._unwritten: list[memoryview] = []  # of the newest block
        self._checksum = 0  # of that block
        self._confirmed_bytes = 0
        self._receipts = b""  # the beginning of one
        self._heard_at = 0.0
        self._is_pinged = False

    @property
    def is_writing(self) -> bool:
        """Return whether a block is not yet written whole."""
        return bool(self._unwritten)

    def has_room(self, window_bytes: float) -> bool:
        """Return whether it takes another block."""
        is_free = not self._unwritten and len(self._blocks) < _UNCONFIRMED_MAX
        return is_free and self.unconfirmed_bytes < window_bytes

    def send(self, block: Piece, due_at: float) -> None:
        """Checksum a block, and write it from `due_at` on, while it is in the cache."""
        memory = block.memory if block.checksum is None else memoryview(bytes(block.memory))
        self._checksum = xxh3_64_intdigest(memory)
        if block.checksum not in (None, self._checksum):
            return  # its message is over and its memory in other use, which a rank learns late
        if not self._growth.is_short:  # if it slows down, it must not hold what others could carry
            self.connection.limit_unsent(
                int(max(_UNSENT_SHARE * self.window.num_bytes, _UNSENT_BYTES_LEAST))
            )
        now = time.monotonic()
        ping = b""
        if not self.unconfirmed_bytes:
            self._heard_at, self.awaited_since = now, max(now, due_at)
            self._is_pinged = not self._growth.is_short
            ping = _PING if self._is_pinged else b""
        header = ping + BLOCK_HEADER.pack(
            block.push.token, block.offset, len(memory), self._checksum
        )
        self.unconfirmed_bytes += len(header) + len(memory)
        self._blocks.append((self._confirmed_bytes + self.unconfirmed_bytes, block))
        self._unwritten = [memoryview(header), memory]
        self.due_at = due_at
        if due_at <= now:
            self.flush()
        elif ping and memory:  # the rate limit is no part of the round trip
            self._unwritten[:1] = self.connection.write_ready(self._unwritten[:1])

    def flush(self) -> None:
        """Write as much of the newest block as the connection takes."""
        self._unwritten = self.connection.write_ready(self._unwritten)
        block = self._blocks[-1][1]
        if not self._unwritten and block.checksum is None:
            block.checksum = self._checksum
            block.push.count_written(len(block.memory))

    def read_receipts(self) -> int:
        """Read the receipts that have come, and return how many more bytes they confirm."""
        receipts = self._receipts + self.connection.read_ready()
        whole = len(receipts) - len(receipts) % RECEIPT.size
        self._receipts = receipts[whole:]
        if not whole:
            return 0
        more: int = RECEIPT.unpack_from(receipts, whole - RECEIPT.size)[0] - self._confirmed_bytes
        if not 0 < more <= self.unconfirmed_bytes - self.is_writing:
            raise ConnectionError("a receipt for bytes that were not sent")
        now = time.monotonic()
        if self._is_pinged:
            self._is_pinged = False
            by_kernel_s = self.connection.shortest_round_trip_s() or math.inf
            self._growth.note_round_trip(min(now - self._heard_at, by_kernel_s))
        self.window.note_moved(more, now - self._heard_at, self._growth.ahead_s)
        self._heard_at, self.awaited_since = now, max(now, self.due_at)
        self._confirmed_bytes += more
        self.unconfirmed_bytes -= more
        while self._blocks and self._blocks[0][0] <= self._confirmed_bytes:
            self._blocks.popleft()
            self.has_delivered = True
        return more

    def close(self) -> list[Piece]:
        """Close the connection, and return the blocks that may not have arrived."""
        self.connection.close()
        return [block for _, block in self._blocks]
