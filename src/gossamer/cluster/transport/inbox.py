"""The mailbox of a process between machines: messages come in pieces, are admitted and bounded.

From its header on a message has an entry here, an `IncomingMessage`. The transport fills it and
says how that ended. Entries of taken messages stay until the next round, so that a message that is
sent again is known.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from torch import Tensor

from gossamer.cluster.transport.limits import Limits
from gossamer.cluster.transport.wire import Header, Reason, Refused
from gossamer.comm.tags import Tag
from gossamer.errors import CommError, LinkFailed, PayloadCorrupt, PeerLost, check
from gossamer.runtime.mailbox import Incoming, Key, Mailbox
from gossamer.utils.host_memory import returned_memory

_CONTROL_UNTAKEN = 16 << 20


@dataclass(eq=False, slots=True, kw_only=True)
class IncomingMessage(Incoming):
    """A message that comes in pieces.

    While it has no memory (`raw`), its bytes are left on the way.
    """

    header: Header
    raw: Tensor | None = None  # the payload's memory
    received: int = 0  # bytes of it that are there
    checksum: int = 0  # of these
    stop: Callable[[], None] | None = None  # ends the stream that fills it
    admitted: asyncio.Future[None] | None = None  # somebody waits for room
    expiry: asyncio.TimerHandle | None = None  # the stream broke; when to give it up

    @property
    def is_held(self) -> bool:
        """Return whether its bytes are left on the way until there is room."""
        return self.is_coming and self.raw is None

    @property
    def bytes_so_far(self) -> int:
        return self.received

    def allocate(self) -> None:
        """Give it memory. Raises `Refused` where there is none."""
        header = self.header
        try:
            self.raw = returned_memory(header.num_bytes)
        except (OSError, RuntimeError) as error:
            text = f"no memory for {header.num_bytes} bytes: {error}"
            raise Refused(Reason.SIZE, text) from None
        self.payload = self.raw.view(header.dtype).view(header.shape)


class Inbox(Mailbox[IncomingMessage]):
    """The messages of others to one process."""

    def __init__(self, worker: int, limits: Limits) -> None:
        super().__init__(worker)
        self._limits = limits
        self._withdrawn: dict[Key, bytes] = {}  # ids of messages whose withdrawal came first
        self._untaken: dict[tuple[int, bool], int] = {}  # bytes by sender and whether control
        self._counts: dict[int, int] = {}  # entries by sender
        self._closing = False

    def offer(self, header: Header) -> IncomingMessage:
        """A message wants to come. Raises `Refused`; the entry's state says what is to be done.

        "held" or "flying": its payload is to be sent from `received` on. Other states: it has come
        already, and this is the sender's second attempt.
        """
        key = (header.sender, header.tag)
        if self._closing:
            raise Refused(Reason.CLOSING, f"worker {self._worker} is shutting down")
        if header.sender in self._lost:
            raise Refused(
                Reason.GONE, f"worker {self._worker} takes worker {header.sender} for gone"
            )
        entry = self._incoming.get(key)
        if entry is not None and entry.header.message_id == header.message_id:
            return self._again(entry, header)
        if self.refusal(*key) is not None:
            raise Refused(Reason.LATE, f"worker {self._worker} no longer waits for this message")
        if self._withdrawn.get(key) == header.message_id:
            raise Refused(Reason.WITHDRAWN, f"worker {header.sender} gave the transfer up")
        if entry is not None and entry.header.sender_process_id == header.sender_process_id:
            raise Refused(Reason.REPLAY, f"another message has this tag: {header.tag}")
        if entry is not None:  # of the sender's life before this one
            self._drop(entry, Refused(Reason.LIFE, f"worker {header.sender} started again"))
        if self._counts.get(header.sender, 0) >= self._limits.messages_max:
            raise Refused(Reason.CROWDED, f"too many messages in a round from {header.sender}")
        entry = IncomingMessage(key, header=header)
        self.announce(entry)
        self._counts[header.sender] = self._counts.get(header.sender, 0) + 1
        return entry

    def _again(self, entry: IncomingMessage, header: Header) -> IncomingMessage:
        if not header.retry:
            raise Refused(Reason.REPLAY, f"this message was sent before: {header.tag}")
        if entry.error is not None:
            raise refusal_of(entry)
        if entry.is_coming:
            self._unwatch(entry)
            if (stop := entry.stop) is not None:  # its old stream is not known to be dead yet
                entry.stop = None
                stop()
        return entry

    async def admit(self, entry: IncomingMessage, patience_s: float) -> bool:
        """Wait for room for a held entry, at most `patience_s`; whether there is."""
        if not entry.is_held:
            return True
        if self._has_room(entry):
            self._allocate(entry)
            return True
        mine = entry.admitted = asyncio.get_running_loop().create_future()
        try:
            await asyncio.wait([mine], timeout=patience_s)
        finally:
            if entry.admitted is mine:  # else the sender has opened another stream for it
                entry.admitted = None
        return not entry.is_held

    def _has_room(self, entry: IncomingMessage) -> bool:
        untaken = self._untaken.get((entry.key[0], entry.header.goes_first), 0)
        most = _CONTROL_UNTAKEN if entry.header.goes_first else self._limits.untaken_bytes
        fits = untaken == 0 or untaken + entry.header.num_bytes <= most
        return fits or entry.key in self._waiting

    def _allocate(self, entry: IncomingMessage) -> None:
        try:
            entry.allocate()
        except Refused as refused:
            self.fail(entry, refused)
            raise
        whose = (entry.key[0], entry.header.goes_first)
        self._untaken[whose] = self._untaken.get(whose, 0) + entry.header.num_bytes
        if entry.admitted is not None and not entry.admitted.done():
            entry.admitted.set_result(None)

    def _let_in(self) -> None:
        """Admit what has room now."""
        for entry in list(self._incoming.values()):
            if entry.is_held and entry.admitted is not None and self._has_room(entry):
                self._allocate(entry)

    def complete(self, entry: IncomingMessage) -> None:
        """The payload is there. Raises `Refused` where nobody wants it any more."""
        if not entry.is_coming:
            raise refusal_of(entry)
        entry.stop = None
        self.arrive(entry)

    def fail(self, entry: IncomingMessage, error: CommError) -> None:
        """The message will not come, or must not be taken: tell the receiver, end the stream."""
        if not (entry.is_coming or entry.state == "arrived"):
            return
        super().fail(entry, error)
        self._unwatch(entry)
        if entry.admitted is not None and not entry.admitted.done():
            entry.admitted.set_result(None)
        if (stop := entry.stop) is not None:
            entry.stop = None
            stop()

    def broken(self, entry: IncomingMessage, patience_s: float) -> None:
        """The stream broke; the sender may try again within `patience_s`."""
        entry.stop = None
        if entry.is_coming:
            loop = asyncio.get_running_loop()
            sender = entry.key[0]
            error = LinkFailed(f"the connection from worker {sender} broke and did not come back")
            entry.expiry = loop.call_later(patience_s, self.fail, entry, error)

    def withdraw(self, header: Header) -> bool:
        """The sender gives a message up; what was not yet taken never will be.

        Returns whether it was taken before.
        """
        key = (header.sender, header.tag)
        error = Refused(Reason.WITHDRAWN, f"worker {header.sender} gave the transfer up")
        entry = self._incoming.get(key)
        if entry is not None:
            same = entry.header.message_id == header.message_id
            if same:
                self.fail(entry, error)
            return same and entry.error is None
        if self.refusal(*key) is not None:
            return False
        if len(self._withdrawn) < self._limits.messages_max:
            self._withdrawn[key] = header.message_id
        waiter = self._waiting.pop(key, None)
        if waiter is not None and not waiter.done():
            waiter.set_exception(error)
        return False

    def _unwatch(self, entry: IncomingMessage) -> None:
        if entry.expiry is not None:
            entry.expiry.cancel()
            entry.expiry = None

    def _release(self, entry: IncomingMessage) -> None:
        """Forget the payload, and let others use its room."""
        held = entry.payload is not None
        entry.payload = entry.raw = None
        if held:
            self._untaken[entry.key[0], entry.header.goes_first] -= entry.header.num_bytes
            self._let_in()

    def _drop(self, entry: IncomingMessage, error: CommError) -> None:
        """Forget an entry altogether."""
        self._counts[entry.key[0]] -= self._incoming.get(entry.key) is entry
        super()._drop(entry, error)

    def _forget_taken(self, entry: IncomingMessage) -> None:
        """Keep it, without its payload, until the next round."""

    def _is_awaited(self, key: Key) -> None:
        """Admit it before others."""
        check(not self._closing, "a transport that is closed receives nothing")
        self._let_in()

    def _late(self) -> CommError:
        return Refused(Reason.LATE, f"worker {self._worker} has begun round {self._round_index}")

    # ------------------------------------------------------------------------------ broken links

    @property
    def awaited(self) -> list[int]:
        """Workers of whom a message is awaited that has not begun to come."""
        return sorted({key[0] for key in self._waiting if not self._is_coming(key)})

    def cut_off(self, src: int, since: float) -> None:
        """Fail those that have waited for this worker since nothing gets through from it."""
        lost = LinkFailed(f"the link to worker {src} lets nothing through")
        for key in [k for k in self._waiting if k[0] == src and not self._is_coming(k)]:
            if self._waits_since[key] <= since:
                self._give_up(key, lost)

    def begin_round(self, round_index: int) -> None:
        super().begin_round(round_index)
        self._withdrawn = {
            k: v for k, v in self._withdrawn.items() if k[1].round_index >= round_index
        }

    def close(self) -> None:
        """Refuse everything from now on, and fail what waits."""
        self._closing = True
        error = Refused(Reason.CLOSING, f"worker {self._worker} is shutting down")
        for entry in list(self._incoming.values()):
            self._drop(entry, error)
        for waiter in list(self._waiting.values()):
            if not waiter.done():
                waiter.set_exception(error)
        self._waiting.clear()

    def knows_of(self, src: int, tag: Tag) -> bool:
        """Return whether some of a message has come that is still to be taken."""
        entry = self._incoming.get((src, tag))
        return entry is not None and (entry.received > 0 or entry.state == "arrived")

    def untaken_bytes(self, worker: int) -> int:
        """Bytes of the worker's messages that lie here."""
        return self._untaken.get((worker, False), 0) + self._untaken.get((worker, True), 0)


def refusal_of(entry: IncomingMessage) -> Refused:
    """Return why an entry is not wanted, for its sender."""
    error = entry.error
    if isinstance(error, Refused):
        return error
    reason = Reason.SLOW
    if isinstance(error, PeerLost):
        reason = Reason.GONE
    elif isinstance(error, PayloadCorrupt):
        reason = Reason.CHECKSUM
    return Refused(reason, str(error) if error else "given up")
