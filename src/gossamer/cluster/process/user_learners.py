"""Letters between learners that are users' programs (`gossamer.join`) and their syncers.

Such a syncer cannot build the model. Whenever it enters the run it asks a learner for the layout,
and for the first values of its share unless it has a checkpoint. Those come piece by piece, so that
neither side needs memory for another copy. A recipe's syncer asks too, if the processes have built
different initial weights.

Learners end with an average of their models, and the faster ones wait for the others before it.
They announce that they are done, so that no merge waits for them meanwhile. Two that cannot reach
each other learn it from the coordinator, which then evicts one of them, as in every average.

These letters are outside the method, and on no tape. One with the same step number is taken only
once, so they are repeated at no cost until they have had their effect.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import asdict
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor

from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.comm.syncers.letters import NOTHING
from gossamer.comm.syncers.share import SyncerShare
from gossamer.comm.traffic import CONTROL
from gossamer.errors import PayloadCorrupt
from gossamer.membership.protocol import Status, View
from gossamer.methods.base import Method
from gossamer.training.layout import ParameterLayout, Slot

REPEAT_S = 0.25  # between two copies of a letter
PIECE_VALUES = 1 << 24  # in a letter of first values; each letter costs a round trip
ASK, LAYOUT, VALUES, DONE = "ask_model", "layout", "first_values", "done"
ENDING = "ending"  # after a signal: with the learner's incarnation until it has its last merge

_DTYPES = {str(dtype): dtype for dtype in vars(torch).values() if isinstance(dtype, torch.dtype)}


def encode_layout(layout: ParameterLayout) -> Tensor:
    """Return a layout as the bytes of a JSON document."""
    slots = [asdict(slot) | {"dtype": str(slot.dtype)} for slot in layout.slots]
    return torch.frombuffer(bytearray(json.dumps(slots).encode()), dtype=torch.uint8)


def decode_layout(payload: Tensor) -> ParameterLayout:
    """Return the layout that `encode_layout` was given. Raises `PayloadCorrupt`."""
    slots = []
    try:
        for given in json.loads(bytes(payload.tolist())):
            fields: dict[str, Any] = {
                key: tuple(v) if isinstance(v, list) else v for key, v in given.items()
            }
            fields["dtype"] = _DTYPES[given["dtype"]]
            slots.append(Slot(**fields))
        is_contiguous = [s.offset for s in slots] == [0, *(s.end for s in slots[:-1])]
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise PayloadCorrupt(f"a learner has sent no valid layout: {error!r}") from None
    if not is_contiguous:
        raise PayloadCorrupt("a learner has sent a layout that is empty or has gaps")
    return ParameterLayout(tuple(slots))


def pieces_of(method: Method, layout: ParameterLayout, index: int) -> list[tuple[slice, ...]]:
    """Return the slices of the flat vector in each letter of syncer `index`'s first values."""
    share = method.syncer_share(layout, index) or SyncerShare.whole(layout.numel)
    return share.pieces(PIECE_VALUES)


async def answer_syncers(
    transport: GrpcTransport,
    method: Method,
    syncers: Sequence[int],
    layout: ParameterLayout,
    values: Callable[[Sequence[slice]], Awaitable[Tensor]] | None,
) -> None:
    """Send each syncer what it asks for: the layout, or a piece of its first values; never returns.

    Args:
        values: returns a copy of these slices of the first values; None: it has none yet.
    """
    pieces = cache(partial(pieces_of, method, layout))
    seen = 0
    while True:
        seen = await transport.mail(seen)
        for index, syncer in enumerate(syncers):
            if (asked := transport.poll(syncer, ASK)) is None:
                continue
            if not asked.note:
                payload = encode_layout(layout)
                transport.post(syncer, LAYOUT, payload, step=asked.step, traffic=CONTROL)
            elif values is not None and asked.note[0] in range(len(pieces(index))):
                payload = await values(pieces(index)[asked.note[0]])
                transport.post(syncer, VALUES, payload, step=asked.step, note=asked.note)


class DoneLearners:
    """The learners that have done their last round, and wait for the final average."""

    def __init__(self, transport: GrpcTransport) -> None:
        self._transport = transport
        self._incarnations: dict[int, int] = {}  # in which each has announced it

    def announce(self, peers: Iterable[int], incarnation: int) -> None:
        """Tell other processes that this learner is done."""
        for peer in peers:
            self._transport.post(peer, DONE, NOTHING, step=incarnation, traffic=CONTROL)

    def note_status(self, status: Status) -> None:
        """Learn from the coordinator who is done, as a broken link delivers no announcement."""
        for row in status.workers:
            if row.phase == "running" and row.rounds_completed >= status.num_rounds:
                self._incarnations[row.worker] = row.incarnation

    def still_training(self, view: View, learners: Iterable[int]) -> tuple[int, ...]:
        """Return those of `learners` whose present process has not announced that it is done."""
        training = []
        for learner in learners:
            if (letter := self._transport.poll(learner, DONE)) is not None:
                self._incarnations[learner] = letter.step
            peer = view.peer(learner)
            if peer is None or self._incarnations.get(learner) != peer.incarnation:
                training.append(learner)
        return tuple(training)
