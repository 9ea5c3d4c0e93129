"""Messages between replayed processes, stored until their receivers take them."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple

from torch import Tensor

from gossamer.comm.context import Outgoing, Transfer
from gossamer.comm.traffic import Tag
from gossamer.decoupled.letters import Letter, Mail
from gossamer.errors import TimedOut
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
