"""Letters over gRPC: those that a process has received, and those that it is sending.

See `decoupled.letters` for the rules. On the wire a letter is a message whose header has a note;
checks, chunks and checksum are the same. If a stream breaks, the sender retries as with a message.
A pushed payload goes on meanwhile; one in chunks starts over.
"""

import time
from collections.abc import Callable
from functools import partial

from torch import Tensor

from gossamer.cluster.transport.copier import Copy
from gossamer.cluster.transport.inbox import IncomingMessage, RetryWait, refusal_of
from gossamer.cluster.transport.limits import Limits
from gossamer.cluster.transport.sender import Sending
from gossamer.cluster.transport.wire import Header, Reason, Refused
from gossamer.decoupled.letters import Letter
from gossamer.errors import CommError, LinkFailed, PeerLost, check
from gossamer.runtime.messaging.letterbox import Letterbox, LetterKey

Key = tuple[int, str, int]  # receiver, kind, part

_KEYS_MAX = 4096  # kinds and parts of one sender
_UNCONFIRMED_MAX = 4  # of one kind and part; one alone would cost each letter a round trip


class LetterInbox(Letterbox):
    """The letters that peers have sent to one process; fills entries as `Inbox` does."""

    def __init__(self, worker: int, limits: Limits) -> None:
        super().__init__()
        self._worker = worker
        self._limits = limits
        self._coming: dict[bytes, IncomingMessage] = {}  # by the letter's id
        self._process_ids: dict[int, tuple[bytes, bytes]] = {}  # by sender: current, previous
        self._lost: set[int] = set()  # membership tests only
        self.arrived_at_s = time.monotonic()  # of the newest letter; at first the start
        self._closing = False

    # -------------------------------------------------------------------------- for the transport

    def offer(self, header: Header) -> IncomingMessage:
        """Return the entry for an announced letter, "taken" if a duplicate. Raises `Refused`."""
        sender = header.sender
        tag = header.tag
        if self._closing:
            raise Refused(Reason.CLOSING, f"worker {self._worker} is shutting down")
        if sender in self._lost:
            raise Refused(Reason.GONE, f"worker {self._worker} considers worker {sender} gone")
        self._check_process_id(header)
        entry = IncomingMessage((sender, tag), header=header)
        key = _key(entry)
        newest_step = self.newest_step(key)
        if tag.step == newest_step:
            entry.state = "taken"
            return entry
        if tag.step < newest_step:
            raise self._late()
        other = self._coming.get(header.message_id)
        if other is not None:
            is_same_letter = header.retry and other.key == entry.key
            if other.arrival is not None and is_same_letter:
                other.resume()
                return other
            self.fail(other, Refused(Reason.WITHDRAWN, f"worker {sender} sends it anew"))
        for older in [e for e in self._coming.values() if e.expiry and _key(e) == key]:
            self.fail(older, self._late())
        if newest_step < 0 and self.count_keys(sender) >= _KEYS_MAX:
            raise Refused(Reason.CROWDED, "too many kinds of messages from one sender")
        untaken = self.untaken_bytes(sender)
        if untaken and untaken + header.num_bytes > self._limits.untaken_bytes:
            raise Refused(Reason.CROWDED, "too many unread messages from one sender")
        self._coming[header.message_id] = entry
        return entry

    def _late(self) -> Refused:
        return Refused(Reason.LATE, f"worker {self._worker} has a newer message")

    def _check_process_id(self, header: Header) -> None:
        """Restart the step count for a sender's new process. Raises `Refused` for its old one."""
        present, former = self._process_ids.get(header.sender, (b"", b""))
        if header.sender_process_id not in (present, former):
            self._process_ids[header.sender] = header.sender_process_id, present
            self.count_anew(header.sender)
        elif header.sender_process_id == former:
            raise Refused(Reason.LIFE, f"worker {header.sender} has started again")

    def arriving(self) -> tuple[LetterKey, ...]:
        """See `Mail.arriving`."""
        return tuple(sorted({_key(entry) for entry in self._coming.values()}))

    def untaken_bytes(self, sender: int) -> int:
        """Return the bytes of a sender's letters that are stored or arriving."""
        arrived = sum(
            letter.payload.nbytes for key, letter in self._letters.items() if key[0] == sender
        )
        return arrived + sum(
            e.header.num_bytes for e in self._coming.values() if e.key[0] == sender
        )

    async def admit(self, entry: IncomingMessage, patience_s: float) -> bool:
        """Allocate a letter's memory; letters never wait for room."""
        if entry.is_held:
            try:
                entry.allocate()
            except Refused as refused:
                self.fail(entry, refused)
                raise
        return True

    def complete(self, entry: IncomingMessage) -> None:
        """Store a letter whose payload is complete. Raises `Refused` if it is not wanted."""
        if not entry.is_coming:
            raise refusal_of(entry)
        payload = entry.payload
        key = _key(entry)
        header = entry.header
        check(payload is not None, "a letter that has arrived has a payload")
        assert payload is not None
        self._forget(entry)
        letter = Letter(
            key[0], header.tag.step, header.note or (), payload, header.sender_process_id
        )
        if not self.put(key, letter):
            raise self._late()
        entry.state = "taken"
        entry.stop = None
        self.arrived_at_s = time.monotonic()

    def fail(self, entry: IncomingMessage, error: CommError) -> None:
        """Fail a letter that will not arrive, and end its stream."""
        if not entry.is_coming:
            return
        self._forget(entry)
        entry.state = "failed"
        entry.error = error
        stop = entry.stop
        if stop is not None:
            entry.stop = None
            stop()

    def broken(self, entry: IncomingMessage, patience: RetryWait) -> None:
        """Note that a letter's stream broke, or that its sender has abandoned it."""
        if entry.arrival is not None:  # or a long one would never pass a proxy that ends streams
            entry.await_retry(patience, partial(self.fail, entry))
            return
        entry.stop = None
        self.fail(entry, LinkFailed(f"the connection from worker {entry.key[0]} broke"))

    def withdraw(self, header: Header) -> bool:
        """Return False: letters end with their streams, and are not withdrawn."""
        return False

    def _forget(self, entry: IncomingMessage) -> None:
        entry.drop_payload()
        entry.cancel_expiry()
        if self._coming.get(entry.header.message_id) is entry:
            del self._coming[entry.header.message_id]

    def peer_lost(self, worker: int) -> None:
        """Refuse further letters from a lost peer; those that have arrived stay."""
        self._lost.add(worker)
        for entry in [e for e in self._coming.values() if e.key[0] == worker]:
            self.fail(entry, PeerLost(f"worker {worker} is gone"))
        self.notify()

    def peer_back(self, worker: int) -> None:
        """Accept letters from a peer again, perhaps from the same process; its steps restart."""
        self._lost.discard(worker)
        self.count_anew(worker)
        self.notify()

    def begin(self) -> None:
        """Drop all received letters, because this process joins the run again."""
        for entry in list(self._coming.values()):
            self.fail(entry, Refused(Reason.LATE, f"worker {self._worker} has begun anew"))
        self.clear()

    def close(self) -> None:
        """Refuse all further letters."""
        self._closing = True
        closing = Refused(Reason.CLOSING, f"worker {self._worker} is shutting down")
        for entry in list(self._coming.values()):
            self.fail(entry, closing)


class LetterOutbox:
    """The letters that one process is sending.

    Small (control) letters that have begun to leave are not taken back: they cost the link nothing,
    and if they are sent faster than one can leave, none would ever arrive. The newest waits until
    the one before it has left.

    The newest also waits while the receiver has not confirmed several before it. Otherwise a busy
    receiver would get a queue of outdated letters, and everything else would wait behind them.

    Args:
        start: begins a transfer.
        on_lost: called with the receiver of each letter that has failed on its way.
    """

    def __init__(
        self, start: Callable[[Header, Tensor | Copy], Sending], on_lost: Callable[[int], None]
    ) -> None:
        self._start = start
        self._on_lost = on_lost
        self._sendings: dict[Sending, None] = {}
        self._waiting: dict[Key, tuple[Header, Tensor | Copy]] = {}  # by receiver, kind, part

    def post(self, header: Header, payload: Tensor | Copy) -> None:
        """Send a letter, replacing an older one that has not left yet."""
        address = _address(header)
        self._waiting[address] = header, payload
        if not header.goes_first:
            for older in self._unconfirmed(address):
                if not older.is_written:
                    older.abandon(LinkFailed("a newer message replaces it"))
        self._send_waiting(address)

    def _unconfirmed(self, address: Key) -> list[Sending]:
        return [s for s in self._sendings if _address(s.header) == address and not s.is_done]

    def _send_waiting(self, address: Key) -> None:
        """Start the waiting letter for an address, unless earlier ones still hold it back."""
        before = self._unconfirmed(address)
        is_free = len(before) < _UNCONFIRMED_MAX and all(s.is_written for s in before)
        if is_free and address in self._waiting:
            sending = self._start(*self._waiting.pop(address))
            self._sendings[sending] = None
            sending.when_written(lambda: self._send_waiting(address))
            sending.when_done(self._forget)

    def _forget(self, sending: Sending) -> None:
        self._sendings.pop(sending, None)
        if sending.is_lost:
            self._on_lost(sending.header.receiver)
        self._send_waiting(_address(sending.header))

    def abandon(self, error: CommError, dst: int | None = None) -> None:
        """Abandon the letters that are in flight or waiting, to one process or to all."""
        for address in [a for a in self._waiting if dst in (None, a[0])]:
            del self._waiting[address]
        for sending in list(self._sendings):
            if dst in (None, sending.header.receiver):
                sending.abandon(error)


def _key(entry: IncomingMessage) -> LetterKey:
    sender, tag = entry.key
    return sender, tag.kind, tag.part


def _address(header: Header) -> Key:
    return header.receiver, header.tag.kind, header.tag.part
