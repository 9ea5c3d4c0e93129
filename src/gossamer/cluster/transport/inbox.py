"""The mailbox of a cluster process: messages arrive in chunks, and their memory is bounded.

Once its header has arrived, a message has an entry here, an `IncomingMessage`. The transport fills
it and reports the outcome. Entries of taken messages stay until the next round, so that a message
that is sent again is recognised.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from gossamer.cluster.transport.data_path import Arrival
from gossamer.cluster.transport.limits import Limits
from gossamer.cluster.transport.wire import Header, Reason, Refused, new_payload
from gossamer.comm.traffic import Tag
from gossamer.errors import CommError, LinkFailed, PayloadCorrupt, PeerLost, check
from gossamer.runtime.messaging.mailbox import Incoming, Key, Mailbox

_CONTROL_UNTAKEN = 16 << 20


class RetryWait(NamedTuple):
    """The time to wait for a sender's retry, and the condition for waiting once more."""

    seconds: float
    is_extended: Callable[[], bool]


@dataclass(eq=False, slots=True, kw_only=True)
class IncomingMessage(Incoming):
    """A message that arrives in chunks, or is pushed.

    Until it has room, its bytes are not read from the stream.
    """

    header: Header
    has_room: bool = False  # its bytes count as untaken
    arrival: Arrival | None = None  # of a pushed payload; it outlasts a stream that breaks
    received: int = 0  # bytes of the payload so far
    checksum: int = 0  # of the received bytes
    stop: Callable[[], None] | None = None  # ends the stream that fills it
    admitted: asyncio.Future[None] | None = None  # set while its stream waits for room
    expiry: asyncio.TimerHandle | None = None  # fails it unless its broken stream is reopened

    @property
    def is_held(self) -> bool:
        """Return whether the message is waiting for room."""
        return self.is_coming and not self.has_room

    @property
    def bytes_so_far(self) -> int:
        return self.received

    def allocate(self) -> None:
        """Give it room. Raises `Refused` if there is not enough memory.

        A pushed payload is allocated later, where its manifest says that it should lie.
        """
        if not self.header.is_pushed:
            self.payload = new_payload(self.header)
        self.has_room = True

    def drop_payload(self) -> None:
        """Forget what has been received, and take no more of it."""
        if self.arrival is not None:
            self.arrival.cancel()
        self.payload = self.arrival = None

    def await_retry(self, patience: RetryWait, fail: Callable[[CommError], None]) -> None:
        """Note that its stream broke, and call `fail` unless another one is opened in time."""
        self.stop = None
        if not self.is_coming:
            return

        def expire() -> None:
            if patience.is_extended():
                self.await_retry(patience, fail)
            else:
                why = f"the connection from worker {self.key[0]} broke and did not come back"
                fail(LinkFailed(why))

        self.expiry = asyncio.get_running_loop().call_later(patience.seconds, expire)

    def resume(self) -> None:
        """Note that its sender has opened another stream for it."""
        self.cancel_expiry()
        if (stop := self.stop) is not None:  # its old stream is not known to be dead yet
            self.stop = None
            stop()

    def cancel_expiry(self) -> None:
        """Wait for no retry any more."""
        if self.expiry is not None:
            self.expiry.cancel()
            self.expiry = None


class Inbox(Mailbox[IncomingMessage]):
    """The messages that peers have sent to one process.

    Args:
        more_room: returns the bytes by which a sender may exceed `Limits.untaken_max`.
    """

    def __init__(
        self, worker: int, limits: Limits, more_room: Callable[[int], int] = lambda sender: 0
    ) -> None:
        super().__init__(worker)
        self._limits = limits
        self._more_room = more_room
        self._withdrawn: dict[Key, bytes] = {}  # ids of messages whose withdrawal came first
        self._untaken: dict[tuple[int, bool], int] = {}  # bytes by sender and whether control
        self._counts: dict[int, int] = {}  # entries by sender
        self._held: dict[IncomingMessage, None] = {}  # that have waited for room, in their order
        self._closing = False

    def offer(self, header: Header) -> IncomingMessage:
        """Return the entry for an announced message. Raises `Refused`.

        If the entry's state is "held" or "flying", the payload is to be sent from `received` on. In
        other states it has arrived already, and this is the sender's second attempt.
        """
        key = (header.sender, header.tag)
        if self._closing:
            raise Refused(Reason.CLOSING, f"worker {self._worker} is shutting down")
        if header.sender in self._lost:
            raise Refused(
                Reason.GONE, f"worker {self._worker} considers worker {header.sender} gone"
            )
        entry = self._incoming.get(key)
        if entry is not None and entry.header.message_id == header.message_id:
            return self._retried(entry, header)
        if self.refusal(*key) is not None:
            raise Refused(Reason.LATE, f"worker {self._worker} no longer waits for this message")
        if self._withdrawn.get(key) == header.message_id:
            raise Refused(Reason.WITHDRAWN, f"worker {header.sender} cancelled the transfer")
        if entry is not None and entry.header.sender_process_id == header.sender_process_id:
            raise Refused(Reason.REPLAY, f"another message has this tag: {header.tag}")
        if entry is not None:  # from the sender's previous process
            self._drop(entry, Refused(Reason.LIFE, f"worker {header.sender} started again"))
        if self._counts.get(header.sender, 0) >= self._limits.messages_max:
            raise Refused(Reason.CROWDED, f"too many messages in a round from {header.sender}")
        entry = IncomingMessage(key, header=header)
        self.announce(entry)
        self._counts[header.sender] = self._counts.get(header.sender, 0) + 1
        return entry

    def _retried(self, entry: IncomingMessage, header: Header) -> IncomingMessage:
        if not header.retry:
            raise Refused(Reason.REPLAY, f"this message was sent before: {header.tag}")
        if entry.error is not None:
            raise refusal_of(entry)
        if entry.is_coming:
            entry.resume()
        return entry

    async def admit(self, entry: IncomingMessage, patience_s: float) -> bool:
        """Wait at most `patience_s` for room for a held entry; return whether it has room."""
        if not entry.is_held:
            return True
        if self._has_room(entry):
            self._allocate(entry)
            return True
        self._held[entry] = None
        admitted = entry.admitted = asyncio.get_running_loop().create_future()
        try:
            await asyncio.wait([admitted], timeout=patience_s)
        finally:
            if entry.admitted is admitted:  # else the sender has opened another stream for it
                entry.admitted = None
        return not entry.is_held

    def _has_room(self, entry: IncomingMessage) -> bool:
        untaken = self._untaken.get((entry.key[0], entry.header.goes_first), 0)
        most: float = _CONTROL_UNTAKEN
        if not entry.header.goes_first:
            most = self._limits.untaken_bytes + self._more_room(entry.key[0])
        fits = untaken == 0 or untaken + entry.header.num_bytes <= most
        return fits or entry.key in self._waiting

    def _allocate(self, entry: IncomingMessage) -> None:
        try:
            entry.allocate()
        except Refused as refused:
            self.fail(entry, refused)
            raise
        account = (entry.key[0], entry.header.goes_first)
        self._untaken[account] = self._untaken.get(account, 0) + entry.header.num_bytes
        if entry.admitted is not None and not entry.admitted.done():
            entry.admitted.set_result(None)

    def _admit_waiting(self) -> None:
        """Admit the held entries that have room now."""
        for entry in list(self._held):
            if not entry.is_held:
                self._held.pop(entry, None)
            elif entry.admitted is not None and self._has_room(entry):
                self._allocate(entry)

    def complete(self, entry: IncomingMessage) -> None:
        """Deliver a message whose payload is complete. Raises `Refused` if it is not wanted."""
        if not entry.is_coming:
            raise refusal_of(entry)
        entry.stop = None
        self.arrive(entry)

    def fail(self, entry: IncomingMessage, error: CommError) -> None:
        """Fail a message that will not arrive or must not be taken, and end its stream."""
        if not (entry.is_coming or entry.state == "arrived"):
            return
        super().fail(entry, error)
        entry.cancel_expiry()
        if entry.admitted is not None and not entry.admitted.done():
            entry.admitted.set_result(None)
        if (stop := entry.stop) is not None:
            entry.stop = None
            stop()

    def broken(self, entry: IncomingMessage, patience: RetryWait) -> None:
        """Note that a message's stream broke; the sender may retry."""
        entry.await_retry(patience, partial(self.fail, entry))

    def withdraw(self, header: Header) -> bool:
        """Withdraw a message for its sender: unless it was taken already, it never will be.

        Returns whether it was taken before.
        """
        key = (header.sender, header.tag)
        error = Refused(Reason.WITHDRAWN, f"worker {header.sender} cancelled the transfer")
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

    def _release(self, entry: IncomingMessage) -> None:
        """Drop an entry's payload, and let other messages use its room."""
        entry.drop_payload()
        if entry.has_room:
            entry.has_room = False
            self._untaken[entry.key[0], entry.header.goes_first] -= entry.header.num_bytes
            self._admit_waiting()

    def _drop(self, entry: IncomingMessage, error: CommError) -> None:
        """Forget an entry altogether."""
        self._counts[entry.key[0]] -= self._incoming.get(entry.key) is entry
        super()._drop(entry, error)

    def _forget_taken(self, entry: IncomingMessage) -> None:
        """Keep a taken entry, without its payload, until the next round."""

    def _is_awaited(self, key: Key) -> None:
        """Admit an awaited message even if its sender's room is used up."""
        check(not self._closing, "a transport that is closed receives nothing")
        self._admit_waiting()

    def _split_from(self, src: int) -> CommError:
        # Not GONE, after which a sender keeps trying.
        return Refused(Reason.LATE, str(super()._split_from(src)))

    def _late(self) -> CommError:
        return Refused(Reason.LATE, f"worker {self._worker} has begun round {self._round_index}")

    # ------------------------------------------------------------------------------ broken links

    @property
    def awaited(self) -> list[int]:
        """Return the workers from which a message is awaited that has not begun to arrive."""
        return sorted({key[0] for key in self._waiting if not self._is_coming(key)})

    def cut_off(self, src: int, since: float) -> None:
        """Fail the waits for an unreachable worker that began at or before `since`."""
        lost = LinkFailed(f"the link to worker {src} lets nothing through")
        for key in [k for k in self._waiting if k[0] == src and not self._is_coming(k)]:
            if self._waits_since[key] <= since:
                self._abandon(key, lost)

    def begin_round(self, round_index: int) -> None:
        super().begin_round(round_index)
        self._withdrawn = {
            k: v for k, v in self._withdrawn.items() if k[1].round_index >= round_index
        }

    def close(self) -> None:
        """Refuse all further messages, and fail all waits."""
        self._closing = True
        error = Refused(Reason.CLOSING, f"worker {self._worker} is shutting down")
        for entry in list(self._incoming.values()):
            self._drop(entry, error)
        for waiter in list(self._waiting.values()):
            if not waiter.done():
                waiter.set_exception(error)
        self._waiting.clear()

    def knows_of(self, src: int, tag: Tag) -> bool:
        """Return whether part of a message has arrived and is still to be taken."""
        entry = self._incoming.get((src, tag))
        return entry is not None and (entry.received > 0 or entry.state == "arrived")

    def untaken_bytes(self, worker: int) -> int:
        """Return the bytes of a worker's messages that are stored and not yet taken."""
        return self._untaken.get((worker, False), 0) + self._untaken.get((worker, True), 0)


def refusal_of(entry: IncomingMessage) -> Refused:
    """Return the refusal to send back for a failed entry."""
    error = entry.error
    if isinstance(error, Refused):
        return error
    reason = Reason.SLOW
    if isinstance(error, PeerLost):
        reason = Reason.GONE
    elif isinstance(error, PayloadCorrupt):
        reason = Reason.CHECKSUM
    return Refused(reason, str(error) if error else "abandoned")
