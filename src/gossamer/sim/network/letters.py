"""Letters between simulated workers and syncers; see `gossamer.comm.syncers.letters`.

Letters belong to no round, so a snapshot of the run has to hold those that are under way. Each says
which snapshot was the newest that its sender had saved its state for. A place that has saved for a
newer one when the letter comes notes it: the sender's saved state has sent it, the receiver's has
not had it. (The rule is that of T. H. Lai and T. H. Yang, "On distributed snapshots", 1987, which
needs no order among letters.)
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from torch import Tensor

from gossamer.comm.context import Outgoing
from gossamer.comm.syncers.letters import NOTHING, Letter
from gossamer.errors import CommError, DataRace
from gossamer.runtime.letterbox import Letterbox, LetterKey
from gossamer.sim.network.flow import Flow, FlowState
from gossamer.sim.network.links import SimNetwork
from gossamer.sim.network.messages import digest, flow_from_json, flow_to_json
from gossamer.utils.tensors import is_finite


@dataclass(eq=False, slots=True)
class Posted:
    """A letter that was sent.

    Args:
        fingerprint: of the payload.
        snapshot: the newest that its sender had saved its state for.
        before: the state of the flow when the next snapshot began; None: it was sent later.
        was_had: it has come, and is in the state that its receiver has saved since.
    """

    src: int
    letter: Outgoing
    flow: Flow
    fingerprint: int
    snapshot: int
    before: dict[str, int | str] | None = None
    was_had: bool = False

    @property
    def key(self) -> LetterKey:
        """Return what the receiver knows it by."""
        return (self.src, self.letter.tag.kind, self.letter.tag.part)


class SimLetters:
    """The letters of a simulated world.

    Args:
        num_places: workers, and syncers after them.
        is_alive: whether a place has a process.
    """

    def __init__(
        self,
        network: SimNetwork,
        num_peers: int,
        is_alive: Callable[[int], bool],
    ) -> None:
        self._network = network
        self._is_alive = is_alive
        self.boxes = [Letterbox() for _ in range(num_peers)]
        self._flying: dict[Flow, Posted] = {}
        self._leaving: dict[tuple[int, LetterKey], Flow] = {}  # by receiver: the newest
        self._snapshot = 0  # the newest that was begun
        self._saved = [0] * num_peers  # the newest that each place has saved its state for
        self._noted: list[Posted] | None = None  # sent before their sender's part of the newest

    def send(self, src: int, letter: Outgoing, num_bytes: int, was_had: bool = False) -> None:
        """Start a transfer of `num_bytes`, in place of an older letter that has not all left."""
        dst, tag = letter.dst, letter.tag
        older = self._leaving.pop((dst, (src, tag.kind, tag.part)), None)
        if older in self._flying and older.state is not FlowState.ARRIVING:
            del self._flying[older]
            self._network.cancel(older)
        if not self._is_alive(dst):
            return
        flow = Flow(src, dst, num_bytes, tag, self._arrive, letter.traffic)
        posted = self._take_on(src, letter, flow, was_had)
        if self._noted is not None and posted.snapshot < self._snapshot:
            self._noted.append(posted)
        self._network.start(flow)

    def _take_on(self, src: int, letter: Outgoing, flow: Flow, was_had: bool) -> Posted:
        fingerprint = digest(letter.payload, letter.traffic)
        posted = Posted(src, letter, flow, fingerprint, self._saved[src], was_had=was_had)
        self._flying[flow] = posted
        self._leaving[letter.dst, posted.key] = flow
        return posted

    def _arrive(self, flow: Flow, error: CommError | None) -> None:
        posted = self._flying.pop(flow, None)
        if posted is None or posted.was_had:
            return
        src = posted.src
        dst = flow.dst
        letter = posted.letter
        if digest(letter.payload, letter.traffic) != posted.fingerprint:
            raise DataRace(
                f"worker {src} wrote to a letter on its way to worker {dst} ({letter.tag.kind}); "
                f"send a copy"
            )
        if self._noted is not None and posted.snapshot < self._snapshot:
            posted.was_had = self._saved[dst] < self._snapshot
            kept = NOTHING if posted.was_had else letter.payload.clone()
            posted.letter = replace(letter, payload=kept)
        if error is not None or not self._is_alive(dst):
            return
        if letter.traffic.is_checked and not is_finite(letter.payload):
            return
        came = Letter(src, letter.tag.step, letter.note or (), letter.payload.clone())
        self.boxes[dst].put(posted.key, came)

    def gone(self, peer_id: int) -> None:
        """Forget what a process had, and what is on its way from and to it."""
        self.boxes[peer_id].clear()
        for flow in [f for f in self._flying if peer_id in (f.src, f.dst)]:
            del self._flying[flow]
            self._network.cancel(flow)

    # ------------------------------------------------------------------------------- snapshots

    def begin_snapshot(self) -> None:
        """Note the letters that belong to a new snapshot, from now on."""
        self._snapshot += 1
        self._noted = list(self._flying.values())
        for posted in self._noted:
            posted.before = posted.flow.snapshot()

    def mark_saved(self, peer_id: int) -> None:
        """Note that a place has saved its state for the newest snapshot."""
        self._saved[peer_id] = self._snapshot

    def end_snapshot(self) -> tuple[list[dict[str, Any]], dict[str, Tensor]]:
        """Return the letters of the snapshot as JSON, and their payloads by position."""
        noted = self._noted or []
        self._noted = None
        letters = [
            {
                "flow": flow_to_json(posted.flow),
                "sent_ns": posted.flow.started_ns,
                "note": posted.letter.note,
                "before": posted.before,
                "was_had": posted.was_had,
            }
            for posted in noted
        ]
        return letters, {str(index): posted.letter.payload for index, posted in enumerate(noted)}

    def restore(
        self,
        letters: list[dict[str, Any]],
        payloads: dict[str, Tensor],
        call_at_ns: Callable[..., object],
    ) -> list[tuple[Flow, dict[str, int | str]]]:
        """Take up the letters of a snapshot, and send those again that were sent after it began.

        Returns the flows that were under way then, with their states, for the network.
        """
        under_way = []
        for index, saved in enumerate(letters):
            flow, note = flow_from_json(saved["flow"]), tuple(saved["note"])
            letter = Outgoing(flow.dst, flow.tag, payloads[str(index)], flow.traffic, note)
            if saved["before"] is None:
                was_had, again = saved["was_had"], (flow.src, letter, flow.num_bytes)
                call_at_ns(saved["sent_ns"], self.send, *again, was_had)
            else:
                flow.on_done = self._arrive
                self._take_on(flow.src, letter, flow, saved["was_had"])
                under_way.append((flow, saved["before"]))
        return under_way
