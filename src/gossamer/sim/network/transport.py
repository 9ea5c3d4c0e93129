"""One peer's connection to the simulated network: messages, letters and peer changes."""

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager

from torch import Tensor

from gossamer.comm.context import Outgoing
from gossamer.comm.traffic import RENEWAL, Tag
from gossamer.decoupled.letters import Letter, Mail
from gossamer.decoupled.messages import Remainder
from gossamer.errors import CommError
from gossamer.runtime.messaging.mailbox import Average, Mailbox
from gossamer.runtime.messaging.transport import Transport
from gossamer.sim.network.letters import SimLetters
from gossamer.sim.network.messages import SimMessage, SimMessages

Weigh = Callable[[Outgoing], int]
Note = Callable[[int, str, object, Tag, object], None]


def _no_note(peer_id: int, event: str, first: object, tag: Tag, last: object) -> None:
    return


async def _no_thaw(peer_id: int) -> None:
    return


class SimEndpoint(Transport, Mail):
    """Implements `gossamer.runtime.interfaces.Endpoint`, and the transport of a `Participant`.

    Args:
        peer_id: index among workers and syncers.
        weigh: what a payload is charged with on the wire.
        note: called with all that is sent and received, for the trace.
        thaw: waits until the peer's process is not frozen.
    """

    def __init__(
        self,
        messages: SimMessages,
        letters: SimLetters,
        peer_id: int,
        *,
        weigh: Weigh = lambda message: message.num_bytes,
        note: Note = _no_note,
        thaw: Callable[[int], Awaitable[None]] = _no_thaw,
    ) -> None:
        self._messages = messages
        self._letters = letters
        self._peer_id = peer_id
        self.weight = weigh
        self._note = note
        self._thaw = thaw
        self._round_index = 0

    @property
    def _box(self) -> Mailbox[SimMessage]:
        """The mailbox of the peer's present process."""
        return self._messages.boxes[self._peer_id]

    # -------------------------------------------------------------------------------- messages

    def dispatch(self, message: Outgoing) -> SimMessage:
        num_bytes = self.weight(message)
        # A donor's transfers and empty messages are in no order with the method's own.
        if message.tag.kind != "join" and message.tag.phase < RENEWAL:
            self._note(self._peer_id, "send", message.dst, message.tag, num_bytes)
        return self._messages.send(self._peer_id, message, num_bytes)

    async def recv(self, src: int, tag: Tag, timeout_s: float) -> Tensor:
        try:
            payload = await self._box.recv(src, tag, timeout_s)
        except CommError as error:
            await self._thaw(self._peer_id)
            if tag.kind != "join":
                self._note(self._peer_id, "lost", src, tag, type(error).__name__)
            raise
        await self._thaw(self._peer_id)
        if tag.kind != "join":
            self._note(self._peer_id, "recv", src, tag, "")
        return payload

    def decide(self, decision: Tag, announce: Callable[[], None]) -> None:
        self._box.decide(decision, announce)

    def averaging(self, average: Average) -> AbstractContextManager[None]:
        return self._box.averaging(average)

    def begin_round(self, round_index: int) -> None:
        self._round_index = round_index
        self._box.begin_round(round_index)

    async def settled(self) -> None:
        """Return at once: the network completes what was sent by itself."""

    # --------------------------------------------------------------------------------- letters

    def dispatch_letter(self, letter: Outgoing) -> None:
        tag = letter.tag._replace(round_index=self._round_index)
        self._note(self._peer_id, "post", letter.dst, tag, letter.note)
        self._letters.send(self._peer_id, letter, self.weight(letter))

    def poll(self, src: int, kind: str, part: int = 0) -> Letter | None:
        letter = self._letters.boxes[self._peer_id].poll(src, kind, part)
        if letter is not None and kind != Remainder.kind:  # a resumed syncer reads those anew
            tag = Tag(kind, self._round_index, step=letter.step, part=part)
            self._note(self._peer_id, "poll", src, tag, letter.note)
        return letter

    def arrived(self) -> tuple[tuple[int, str, int], ...]:
        return self._letters.boxes[self._peer_id].arrived()

    def arriving(self) -> tuple[tuple[int, str, int], ...]:
        return self._letters.arriving(self._peer_id)

    def newest_step(self, key: tuple[int, str, int]) -> int:
        return self._letters.boxes[self._peer_id].newest_step(key)

    async def mail(self, seen: int, timeout: float | None = None) -> int:
        news = await self._letters.boxes[self._peer_id].mail(seen, timeout)
        await self._thaw(self._peer_id)
        return news

    def begin_letters(self) -> None:
        """Drop the letters and the round of the process's previous run of the method."""
        self._round_index = 0
        self._letters.gone(self._peer_id)

    def notify(self) -> None:
        """Wake the tasks that wait for letters."""
        self._letters.boxes[self._peer_id].notify()

    # ----------------------------------------------------------------------------------- peers

    def set_peer(self, worker: int, address: str) -> None:
        """Ignore the address: there is one network."""

    def peer_lost(self, worker: int) -> None:
        self._messages.peer_lost(self._peer_id, worker)

    def peer_back(self, worker: int) -> None:
        self._box.peer_back(worker)
        self._letters.boxes[self._peer_id].count_anew(worker)

    def peer_finished(self, worker: int) -> None:
        self._box.peer_finished(worker)

    def forsake(self, is_forsaken: Callable[[int, Tag], bool], error: CommError) -> None:
        self._box.forsake(is_forsaken, error)

    @property
    def unreached(self) -> tuple[int, ...]:
        """The workers that a transfer failed to reach, and still cannot."""
        return self._messages.unreached(self._peer_id)
