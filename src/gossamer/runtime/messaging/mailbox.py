"""The received and awaited messages of one worker: the receiving half of the transport's rules.

Both runtimes use it (see `gossamer.runtime.messaging.transport` for the rules). A message is an
`Incoming` from the moment that it is announced. The transport fills it and reports the outcome; the
method takes it.

The deadline limits silence, not the length of a transfer. A member of an average that is still
receiving over a slow link cannot send its next message, so four times in a deadline it sends the
others an empty *renewal*, which extends their waits. An average that takes less than a quarter of
the deadline sends none.

`Splits` detects workers that continue one average with different survivors, so that neither waits.
The members of `average_survivors` decide on each segment's survivors from each other's lists. If a
list reaches only some members, their decisions may differ. Their later messages then have different
tags, or are never sent.

So a worker that leaves anybody out announces its decision in an empty message. A worker that has
decided otherwise announces its own in return, and the two have *split*: all messages between them
that follow from that decision fail at once. An average without failures sends no announcement.
Announcements depend on timing, and are in no ledger, trace or tape.
"""

import asyncio
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Protocol

from torch import Tensor

from gossamer.comm.traffic import DECISION, GROUP, QUERY, RENEWAL, Tag
from gossamer.errors import CommError, LinkFailed, OutOfSync, PeerLost, TimedOut, check

_FIRST_LISTS = 1  # decisions up to this phase also hold for all later segments
Key = tuple[int, Tag]  # sender, tag
LOOKS = 4  # checks of an average's transfers in each deadline


class Splits:
    """The decisions of one worker and of its peers.

    A decision is the tag of its lists, with a digest of the survivors as `part`.
    """

    def __init__(self) -> None:
        # Both by the tag of the lists without its part.
        self._own: dict[Tag, tuple[int, Callable[[], None]]] = {}
        self._announced: dict[Tag, dict[int, int]] = {}  # digests by peer

    def decide(self, decision: Tag, announce: Callable[[], None]) -> list[int]:
        """Note this worker's decision, and return the peers that have decided otherwise."""
        lists = decision._replace(part=0)
        self._own[lists] = decision.part, announce
        return self._compare(lists)

    def hear(self, src: int, announcement: Tag) -> list[int]:
        """Note a peer's decision, and return the peers that have decided otherwise."""
        lists = announcement._replace(phase=announcement.phase - DECISION, part=0)
        self._announced.setdefault(lists, {})[src] = announcement.part
        return self._compare(lists)

    def _compare(self, lists: Tag) -> list[int]:
        if lists not in self._own:
            return []
        own, announce = self._own[lists]
        others = [peer for peer, digest in self._announced.get(lists, {}).items() if digest != own]
        if others:
            announce()
        return others

    def is_split(self, src: int, tag: Tag) -> bool:
        """Return whether a message follows from a decision that its sender has made otherwise."""
        return tag.phase < RENEWAL and any(
            tag.phase > lists.phase
            if tag.segment == lists.segment
            else tag.segment > lists.segment and lists.phase <= _FIRST_LISTS
            for lists in self._announced_by(src, tag)
            if lists in self._own and self._own[lists][0] != self._announced[lists][src]
        )

    def has_passed(self, src: int, tag: Tag) -> bool:
        """Return whether a sender has announced a decision that it makes after sending `tag`."""
        return any(
            tag.segment == lists.segment and lists.phase - tag.phase in (0, 1)
            for lists in self._announced_by(src, tag)
        )

    def _announced_by(self, src: int, tag: Tag) -> list[Tag]:
        """Return the lists of `tag`'s average about which a peer has announced its decision."""
        return [
            lists
            for lists, digests in self._announced.items()
            if src in digests and lists[:3] == tag[:3] and lists.epoch == tag.epoch
        ]

    def begin_round(self, round_index: int) -> None:
        """Forget the decisions of earlier rounds."""
        self._own.clear()
        self._announced = {t: d for t, d in self._announced.items() if t.round_index >= round_index}


@dataclass(eq=False, slots=True)
class Incoming:
    """A message from another worker, from its announcement until it is taken.

    Its state: "coming" (not all of it is here), "arrived", "handed" (to a receiver that is about to
    run), "taken", "failed".
    """

    key: Key
    state: str = "coming"
    payload: Tensor | None = None
    error: CommError | None = None  # why it will not arrive
    told: bool = False  # the receiver has had that error

    @property
    def is_coming(self) -> bool:
        """Return whether the message is still being received."""
        return self.state == "coming"

    @property
    def bytes_so_far(self) -> int:
        """Return the number of bytes received so far, while the message is incomplete."""
        return 0


@dataclass(slots=True)
class Average:
    """An average that this worker takes part in; see `Context.averaging`.

    Args:
        notify: sends a renewal to the other members; takes its number, from 1, and the senders
            whose payload is arriving.
        renewed: called whenever the deadline begins again.
        absent: takes the key and the timeout of a wait for a member that has not reached the
            average yet; that wait then continues; None: such a wait times out.
    """

    tag: Tag
    deadline_s: float
    notify: Callable[[int, list[int]], None]
    renewed: Callable[[], None]
    absent: Callable[[Key, float], None] | None = None
    until_s: float = -math.inf  # none of its waits times out before
    bytes_so_far: int = 0  # at the last check
    renewals: int = 0  # sent so far
    timer: asyncio.TimerHandle | None = None  # of the next check

    def renew(self) -> None:
        """Restart the average's deadline."""
        self.until_s = asyncio.get_running_loop().time() + self.deadline_s
        self.renewed()


class Extender(Protocol):
    """Extends the waits for peers that make progress; see `gossamer.runtime.messaging.patience`."""

    def on_query(self, src: int, tag: Tag, payload: Tensor) -> None:
        """Handle a message of the kind `QUERY`."""

    def extend(self, src: int, after_s: float) -> float | None:
        """Return the time until which a wait for `src` is extended, if later than `after_s`."""


class Mailbox[P: Incoming]:
    """One worker's incoming messages, and its waits for them."""

    def __init__(self, worker: int) -> None:
        self._worker = worker
        self.extender: Extender | None = None
        self._incoming: dict[Key, P] = {}
        self._waiting: dict[Key, asyncio.Future[P]] = {}
        self._waits_since: dict[Key, float] = {}
        self._timers: dict[Key, asyncio.TimerHandle] = {}
        self._closed: set[Key] = set()  # no longer awaited; membership tests only
        self._lost: set[int] = set()  # workers known to be gone; membership tests only
        self._finished: set[int] = set()  # workers that send nothing new; membership tests only
        # By sender and kind: round, step and epoch of the newest that has arrived.
        self._newest: dict[tuple[int, str], tuple[int, int, int]] = {}
        self._round_index = 0
        self._averages: dict[tuple[object, ...], Average] = {}  # by kind, round and step
        self._splits = Splits()

    # ---------------------------------------------------------------------------- for the transport

    def announce(self, incoming: P) -> None:
        """Register a message whose transfer has begun."""
        self._incoming[incoming.key] = incoming

    def refusal(self, src: int, tag: Tag) -> CommError | None:
        """Return why a message must be refused; None if it is accepted."""
        if src in self._lost:
            return PeerLost(f"worker {self._worker} considers worker {src} gone")
        if self._splits.is_split(src, tag):
            return self._split_from(src)
        if (src, tag) in self._closed or tag.round_index < self._round_index:
            return LinkFailed(f"worker {self._worker} no longer waits for this message")
        return None

    def arrive(self, incoming: P) -> None:
        """Deliver a message that was received completely."""
        incoming.state = "arrived"
        tag = incoming.key[1]
        average = self._averages.get(tag[:3]) if tag.phase == RENEWAL else None
        if average is not None:
            average.renew()
        if tag.phase >= DECISION + GROUP:
            self._split(self._splits.hear(incoming.key[0], tag))
        if tag.kind == QUERY and self.extender is not None and incoming.payload is not None:
            self.extender.on_query(incoming.key[0], tag, incoming.payload)
        self._hand_over(incoming)
        self._note_newest(incoming)

    def _note_newest(self, incoming: P) -> None:
        """Note a sender's newest round and step, and fail the waits for its earlier messages."""
        src, tag = incoming.key
        position = (tag.round_index, tag.step, tag.epoch)
        newest = self._newest.get((src, tag.kind))
        if newest is None or position > newest:
            self._newest[src, tag.kind] = position
            self._wake_left_behind(src)

    def fail(self, incoming: P, error: CommError) -> None:
        """Fail a message that will not arrive, or that must not be taken."""
        if incoming.is_coming or incoming.state == "arrived":
            incoming.state = "failed"
            incoming.error = error
            self._release(incoming)
            # The message may have been for a former process with this peer id.
            if self._incoming.get(incoming.key) is incoming:
                self._hand_over(incoming)
                self._note_newest(incoming)

    def _hand_over(self, incoming: P) -> None:
        waiter = self._waiting.pop(incoming.key, None)
        if waiter is not None and not waiter.done():
            incoming.state = "handed"
            waiter.set_result(incoming)

    def _release(self, incoming: P) -> None:
        """Forget the payload of a message that was taken or has failed."""
        incoming.payload = None

    def _drop(self, incoming: P, error: CommError) -> None:
        """Fail a message and forget it."""
        self.fail(incoming, error)
        if self._incoming.get(incoming.key) is incoming:
            del self._incoming[incoming.key]

    # ---------------------------------------------------------------------------------- left behind

    def _why_never(self, key: Key) -> CommError | None:
        """Return the error of a message that its sender will never send; None if it still may.

        That is so if the sender has ended or has sent something later of the same kind, since it
        finishes sending for a round before it begins the next.
        """
        src, tag = key
        if self._splits.is_split(src, tag):
            return self._split_from(src)
        if self._is_coming(key):
            return None
        newest = self._newest.get((src, tag.kind), ())
        position = (tag.round_index, tag.step)
        if newest[:2] > position or src in self._finished:
            return OutOfSync(f"worker {src} has continued without this worker")
        if newest > (*position, tag.epoch):
            return PeerLost(f"worker {src} has begun again, as the members have changed")
        return None

    def _wake_left_behind(self, src: int) -> None:
        """Fail the waits for messages that `src` will never send."""
        for key in [key for key in self._waiting if key[0] == src]:
            error = self._why_never(key)
            if error is not None:
                self._abandon(key, error)

    def decide(self, decision: Tag, announce: Callable[[], None]) -> None:
        """See `Endpoint.decide`."""
        self._split(self._splits.decide(decision, announce))

    def _split(self, peers: list[int]) -> None:
        """Fail the messages and waits that follow from decisions which these peers do not share."""
        for peer in peers:
            # Nobody will take these messages, and their sender may be waiting for room.
            for key, incoming in list(self._incoming.items()):
                if key[0] == peer and self._splits.is_split(*key):
                    self.fail(incoming, self._split_from(peer))
            self._wake_left_behind(peer)

    def _split_from(self, src: int) -> CommError:
        return PeerLost(f"workers {self._worker} and {src} have lost different peers of an average")

    def forsake(self, is_forsaken: Callable[[int, Tag], bool], error: CommError) -> None:
        """Fail the waits for the messages for which `is_forsaken(sender, tag)` is true."""
        for key in [k for k in self._waiting if is_forsaken(*k)]:
            self._abandon(key, error)

    def _abandon(self, key: Key, error: CommError) -> None:
        self._closed.add(key)
        waiter = self._waiting.pop(key)
        if not waiter.done():
            waiter.set_exception(error)

    # ------------------------------------------------------------------------------- for the method

    async def recv(self, src: int, tag: Tag, timeout_s: float) -> Tensor:
        """See `Transport.recv`."""
        key = (src, tag)
        incoming = self._incoming.get(key)
        if incoming is None or incoming.state not in ("arrived", "failed") or incoming.told:
            error: CommError | None
            if src in self._lost:
                error = PeerLost(f"worker {src} is gone")
            else:
                error = self._why_never(key)
            if error is not None:
                self._closed.add(key)
                raise error
            incoming = await self._wait(key, timeout_s)
        if incoming.error is not None:
            incoming.state = "failed"
            incoming.told = True
            raise incoming.error
        payload = incoming.payload
        check(payload is not None, "a message that has arrived has a payload")
        assert payload is not None
        incoming.state = "taken"
        self._release(incoming)
        self._forget_taken(incoming)
        return payload

    def _is_awaited(self, key: Key) -> None:
        """Note that a task begins to wait for a message."""
        return

    def _forget_taken(self, incoming: P) -> None:
        """Forget a message that was taken."""
        self._incoming.pop(incoming.key, None)

    async def _wait(self, key: Key, timeout_s: float) -> P:
        check(key not in self._waiting, f"two tasks wait for the same message: {key}")
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[P] = loop.create_future()
        self._waiting[key] = waiter
        self._waits_since[key] = loop.time()
        self._is_awaited(key)
        if timeout_s < math.inf:
            self._timers[key] = loop.call_later(timeout_s, self._expire, key, timeout_s)
        try:
            return await waiter
        except asyncio.CancelledError:
            has_result = waiter.done() and not waiter.cancelled() and waiter.exception() is None
            if has_result:
                incoming = waiter.result()  # it came in the instant of the cancellation: keep it
                incoming.state = "arrived" if incoming.error is None else "failed"
            raise
        finally:
            timer = self._timers.pop(key, None)
            if timer is not None:
                timer.cancel()
            del self._waits_since[key]
            if self._waiting.get(key) is waiter:
                del self._waiting[key]

    def _expire(self, key: Key, timeout_s: float, renewed_s: float = -math.inf) -> None:
        """Time out or extend a wait; a transfer under way is left to arrive or fail by itself."""
        if key not in self._waiting or self._waiting[key].done() or self._is_coming(key):
            return
        src, tag = key
        loop = asyncio.get_running_loop()
        average = self._averages.get(tag[:3])
        is_absent = self._newest.get((src, tag.kind), ())[:2] < (tag.round_index, tag.step)
        # A timer may be early by rounding, so the time alone does not show a renewal.
        after_s = max(loop.time(), renewed_s)
        until_s = -math.inf if average is None else average.until_s
        if until_s > after_s:
            self._timers[key] = loop.call_at(until_s, self._expire, key, timeout_s, until_s)
            return
        if average is not None and average.absent is not None and is_absent:
            average.absent(key, timeout_s)
            timeout_s = average.deadline_s
            self._timers[key] = loop.call_later(timeout_s, self._expire, key, timeout_s)
            return
        later_s = None
        if self.extender is not None and not self._splits.has_passed(src, tag):
            later_s = self.extender.extend(src, after_s)
        if later_s:
            self._timers[key] = loop.call_at(later_s, self._expire, key, timeout_s, later_s)
        else:
            self._abandon(key, TimedOut(f"nothing from worker {src} within {timeout_s:g} s"))

    def _is_coming(self, key: Key) -> bool:
        incoming = self._incoming.get(key)
        return incoming is not None and incoming.is_coming

    @contextmanager
    def averaging(self, average: Average) -> Iterator[None]:
        """See `Context.averaging`."""
        self._averages[average.tag[:3]] = average
        self._renew_if_receiving(average)
        try:
            yield
        finally:
            self._averages.pop(average.tag[:3], None)
            if average.timer is not None:
                average.timer.cancel()

    def _renew_if_receiving(self, average: Average) -> None:
        """Renew an average's deadline if an awaited payload has advanced since the last check."""
        if average.deadline_s < math.inf:
            later = asyncio.get_running_loop().call_later
            average.timer = later(average.deadline_s / LOOKS, self._renew_if_receiving, average)
        awaited = (key for key in self._waiting if key[1][:3] == average.tag[:3])
        senders = {key[0] for key in awaited if self._is_coming(key)}
        # All their messages count, as the awaited one may have to wait for its turn.
        messages = self._incoming.values() if senders else ()
        now = sum(p.bytes_so_far for p in messages if p.key[0] in senders and p.is_coming)
        before = average.bytes_so_far
        average.bytes_so_far = now
        if now not in (0, before):
            average.renew()
            average.renewals += 1
            average.notify(average.renewals, sorted(senders))

    def begin_round(self, round_index: int) -> None:
        """See `Transport.begin_round`."""
        self._round_index = round_index
        self._splits.begin_round(round_index)
        late = self._late()
        for incoming in [p for k, p in self._incoming.items() if k[1].round_index < round_index]:
            self._drop(incoming, late)
        self._closed = {key for key in self._closed if key[1].round_index >= round_index}

    def _late(self) -> CommError:
        """Return the error of a message that belongs to an earlier round."""
        return LinkFailed(f"worker {self._worker} has begun round {self._round_index}")

    # ---------------------------------------------------------------------------------------- peers

    def peer_lost(self, worker: int) -> None:
        """See `Transport.peer_lost`."""
        self._lost.add(worker)
        lost = PeerLost(f"worker {worker} is gone")
        self.forsake(lambda src, tag: src == worker, lost)
        for incoming in [p for k, p in self._incoming.items() if k[0] == worker and p.is_coming]:
            self.fail(incoming, lost)

    def peer_back(self, worker: int) -> None:
        """See `Transport.peer_back`."""
        self._lost.discard(worker)
        self._finished.discard(worker)
        self._newest = {key: newest for key, newest in self._newest.items() if key[0] != worker}

    def peer_finished(self, worker: int) -> None:
        """Note that a worker has done its last round, and starts no more transfers."""
        self._finished.add(worker)
        self._wake_left_behind(worker)

    def has_finished(self, worker: int) -> bool:
        """Return whether the worker is known to have done its last round."""
        return worker in self._finished

    def is_lost(self, worker: int) -> bool:
        """Return whether the worker is known to be gone."""
        return worker in self._lost
