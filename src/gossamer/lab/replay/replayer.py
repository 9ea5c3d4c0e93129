"""Gives a replayed method the answers on its tape, in the same order.

A tape has no payloads. So the messages between replayed processes are stored until their receivers
take them (`MessageStore`).
"""

import asyncio
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple, cast

from torch import Tensor

from gossamer import errors
from gossamer.cluster.record.tape import NOW
from gossamer.comm.context import Outgoing, Transfer
from gossamer.comm.tasks import uninterrupted
from gossamer.comm.traffic import Tag
from gossamer.decoupled.letters import Letter, Mail
from gossamer.errors import CommError, RunFailed, TimedOut
from gossamer.lab.replay.tapes import Reader, TapedEvent
from gossamer.runtime.interfaces import Key
from gossamer.runtime.messaging.mailbox import Average
from gossamer.runtime.messaging.transport import Transport


class PartId(NamedTuple):
    """A replayed part of a process, as its receivers know it.

    Args:
        generation: how often the run had begun again from checkpoints.
        process_id: distinguishes successive processes with one peer id.
    """

    peer_id: int
    generation: int
    process_id: str


class MessageStore:
    """All messages and letters that are under way."""

    def __init__(self) -> None:
        # By receiver and generation, as a restarted run repeats rounds and tags.
        self._messages: dict[tuple[int, int], dict[tuple[int, Tag], Tensor]] = {}
        self._letters: dict[tuple[int, int, str, int, str], dict[int, Letter]] = {}

    def put(self, sender: PartId, message: Outgoing) -> None:
        """Store a copy of a message; its sender may then overwrite the payload."""
        theirs = self._messages.setdefault((message.dst, sender.generation), {})
        theirs[sender.peer_id, message.tag] = message.payload.detach().clone()

    def _of(self, receiver: PartId) -> dict[tuple[int, Tag], Tensor]:
        return self._messages.get((receiver.peer_id, receiver.generation), {})

    def has(self, receiver: PartId, src: int, tag: Tag) -> bool:
        """Return whether a message has been sent."""
        return (src, tag) in self._of(receiver)

    def take(self, receiver: PartId, src: int, tag: Tag) -> Tensor:
        """Return a message's payload. Raises `TimedOut` where it was not sent."""
        payload = self._of(receiver).pop((src, tag), None)
        if payload is None:
            raise TimedOut(f"worker {src} has not sent {tag}")
        return payload

    def begin_round(self, receiver: PartId, round_index: int) -> None:
        """Forget what a receiver has not taken in earlier rounds."""
        mine = self._of(receiver)
        for key in [key for key in mine if key[1].round_index < round_index]:
            del mine[key]

    def post(self, sender: PartId, letter: Outgoing) -> None:
        """Store a copy of a letter until its receiver opens it."""
        tag = letter.tag
        key = (letter.dst, sender.peer_id, tag.kind, tag.part, sender.process_id)
        payload = letter.payload.detach().clone()
        stored = Letter(sender.peer_id, tag.step, letter.note or (), payload)
        self._letters.setdefault(key, {})[tag.step] = stored

    def has_letter(self, key: tuple[int, int, str, int, str], step: int) -> bool:
        """Return whether a letter was sent; `key`: (receiver, sender, kind, part, process id)."""
        return step in self._letters.get(key, {})

    def open(self, key: tuple[int, int, str, int, str], step: int) -> Letter:
        """Return a letter, and drop it and the older ones."""
        box = self._letters[key]
        letter = box[step]
        for older in [s for s in box if s <= step]:
            del box[older]
        return letter

    def forget(self, dst: int) -> None:
        """Drop what was sent to a peer that has no further part."""
        for receiver in [receiver for receiver in self._messages if receiver[0] == dst]:
            del self._messages[receiver]
        for key in [key for key in self._letters if key[0] == dst]:
            del self._letters[key]


class _Sent:
    """A replayed transfer; its outcome comes from the tape."""

    async def delivered(self) -> None:
        """Return at once: this is awaited only when the tape shows the delivery."""

    def cancel(self) -> None:
        """Do nothing: the tape knows what has arrived."""


class StoreEndpoint(Transport, Mail):
    """One replayed part's connection; implements `gossamer.runtime.interfaces.Endpoint`."""

    def __init__(self, store: MessageStore, sender: PartId) -> None:
        self._store = store
        self._sender = sender

    def weight(self, message: Outgoing) -> int:
        return message.num_bytes

    def dispatch(self, message: Outgoing) -> Transfer:
        self._store.put(self._sender, message)
        return _Sent()

    async def recv(self, src: int, tag: Tag, timeout_s: float) -> Tensor:
        return self._store.take(self._sender, src, tag)

    def decide(self, decision: Tag, announce: Callable[[], None]) -> None:
        """Do nothing: the tape knows which waits have failed."""

    def averaging(self, average: Average) -> AbstractContextManager[None]:
        return nullcontext()  # the tape knows which waits timed out

    def begin_round(self, round_index: int) -> None:
        self._store.begin_round(self._sender, round_index)

    def peer_lost(self, worker: int) -> None:
        """Do nothing: the tape knows who was lost."""

    def peer_back(self, worker: int) -> None:
        """Do nothing: the tape knows who came back."""

    def dispatch_letter(self, letter: Outgoing) -> None:
        self._store.post(self._sender, letter)

    def poll(self, src: int, kind: str, part: int = 0) -> Letter | None:
        raise AssertionError("the tape says which letter was taken")

    def arrived(self) -> tuple[tuple[int, str, int], ...]:
        return ()  # the tape says what had come

    async def mail(self, seen: int, timeout: float | None = None) -> int:
        raise AssertionError("the tape says how much news there was")


class TapeReplayer:
    """Answers a method as its tape says; implements `gossamer.runtime.interfaces.Recorder`.

    A task that asks for what came later, or computes, waits until `release` is called.

    Args:
        reader: the reader of the tape.
        began_us: initial time of the method's clock.
        passed: called at each boundary with the rounds completed, and whether the parameters equal
            those of the taped run.
    """

    def __init__(
        self,
        reader: Reader,
        store: MessageStore,
        receiver: PartId,
        *,
        began_us: int,
        passed: Callable[[int, bool], None],
    ) -> None:
        self._reader = reader
        self._store = store
        self._receiver = receiver
        self.time_us = began_us
        self._passed = passed
        self._asked: dict[Key, deque[asyncio.Future[TapedEvent]]] = {}
        self._views: dict[Key, Any] = {}
        self._computations = deque[asyncio.Future[None]]()
        self._is_ending = False
        self._unchanged = Counter[Key]()  # both in this turn, as `Tape` counts them
        self._sends = 0

    # --------------------------------------------------------------------------- for the conductor

    def is_asked(self, event: TapedEvent) -> bool:
        """Return whether a task waits for this event."""
        return bool(self._asked.get(event.key))

    @property
    def asked(self) -> list[Key]:
        """Return what tasks wait for."""
        return [key for key, waiting in self._asked.items() if waiting]

    @property
    def is_computing(self) -> bool:
        """Return whether a task waits for the end of a computation."""
        return bool(self._computations)

    def is_ready(self, *, in_part: bool = False) -> bool:
        """Return whether `release` may be called; for `in_part` see `missing`."""
        event = self._reader.next()
        is_due = event is not None and (self.is_asked(event) or event.key == NOW)
        return (self.is_computing or is_due) and self.missing(in_part=in_part) is None

    def missing(self, *, begins: bool = False, in_part: bool = False) -> Key | None:
        """Return what the turn that runs next needs and has not been sent; None where nothing is.

        Args:
            begins: it is the method's first turn, which no event begins.
            in_part: leave out letters that may be replies to what the turn has yet to send.
        """
        event = self._reader.next()
        first = () if begins or self._computations or event is None else (event,)
        sends = 0 if first else self._sends
        for needed in (*first, *self._reader.at_once(len(first))):
            key: Key = needed.key
            op, *rest = key
            if op == "recv" and needed.error is None:
                src, tag = rest
                if not self._store.has(self._receiver, src, tag):
                    return key
            elif op == "poll" and not (in_part and needed.sends > sends):
                letter, step = self._letter_of(needed)
                if not self._store.has_letter(letter, step):
                    return (*key, step)
        return None

    def release(self) -> None:
        """End the oldest computation; without one, answer the task that awaits the next event."""
        if self._computations:
            self._computations.popleft().set_result(None)
        elif (event := self._taken()).key != NOW:  # the clock need not be read as often
            self._wake(event)

    def end(self) -> None:
        """Hold no computation back any longer, as the method is cancelled."""
        self._is_ending = True
        while self._computations:
            self.release()

    # --------------------------------------------------------------------------------- for methods

    def now(self) -> float:
        return (self.time_us + self.record_value(NOW, 0)) / 1e6

    async def record_wait[R](self, key: Key, work: Awaitable[R]) -> R:
        event = await self._answer(key, work)
        if event.error is None and event.outcome is None:
            return await work
        _close(work)
        if event.error is not None:
            kind: type[CommError] = getattr(errors, event.error)
            raise kind("as in the run that is replayed")
        return cast(R, event.outcome)

    async def compute[R](self, work: Awaitable[R]) -> R:
        try:
            return await work
        finally:
            if not self._is_ending:
                self._computations.append(ended := asyncio.get_running_loop().create_future())
                await uninterrupted(ended)

    async def record_work[R](self, key: Key, work: Awaitable[R]) -> R:
        await self._answer(key, work)
        return await work

    async def boundary(self, completed: int, work: Awaitable[int]) -> None:
        # The work comes first: what the process saved or donated counts, even if it was killed
        # right after.
        checksum = await work
        event = await self._answer(("boundary",))
        self._passed(completed, event.at in ((completed, checksum), (completed, None)))

    def record_value[R](self, key: Key, value: R) -> R:
        if (event := self._immediate(key)) is not None:
            self._views[key] = event.outcome
        return cast(R, self._views.get(key, value))

    def poll(self, key: Key, take: Callable[[], Letter | None]) -> Letter | None:
        if (event := self._immediate(key)) is None:
            return None
        if not self._store.has_letter(*self._letter_of(event)):
            raise RunFailed(
                f"the tapes do not fit the method: peer {self._receiver.peer_id} got a reply {key} "
                f"while it computed, and does not compute there now; replay with the run's code"
            )
        return self._store.open(*self._letter_of(event))

    def leave(self) -> None:
        self._sends += 1

    def _letter_of(self, event: TapedEvent) -> tuple[tuple[int, int, str, int, str], int]:
        """Return the key in the store, and the step, of the letter that an event takes."""
        (_, src, kind, part), (step, process_id) = event.key, event.outcome
        return (self._receiver.peer_id, src, kind, part, process_id), step

    def _taken(self) -> TapedEvent:
        event = self._reader.take()
        if not event.is_immediate:  # a new turn
            self.time_us += event.passed_us
            self._views[NOW] = self._sends = 0
            self._unchanged.clear()
        return event

    def _wake(self, event: TapedEvent) -> None:
        self._asked[event.key].popleft().set_result(event)

    def _immediate(self, key: Key) -> TapedEvent | None:
        """Take the event of this turn that answers a question, if there is one.

        Tasks of one turn may ask in another order than in the run, if they compute less or more.
        """
        for index, event in enumerate(self._reader.at_once(0)):
            if event.key == key:
                if event.unchanged > self._unchanged[key]:
                    break
                del self._unchanged[key]
                return self._reader.take(index)
        self._unchanged[key] += 1
        return None

    async def _answer(self, key: Key, work: Awaitable[Any] | None = None) -> TapedEvent:
        if (event := self._immediate(key)) is not None:
            return event
        answer: asyncio.Future[TapedEvent] = asyncio.get_running_loop().create_future()
        waiting = self._asked.setdefault(key, deque())
        waiting.append(answer)
        try:
            return await answer
        except asyncio.CancelledError:
            _close(work)
            raise
        finally:
            if answer in waiting:
                waiting.remove(answer)
            if not waiting:
                self._asked.pop(key, None)


def _close(work: Awaitable[Any] | None) -> None:
    """Close a coroutine that will not be awaited."""
    if isinstance(work, Coroutine):
        work.close()
