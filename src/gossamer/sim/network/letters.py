"""Letters between simulated workers and syncers; see `gossamer.decoupled.letters`.

Letters belong to no round, so a snapshot of the run has to hold those that are under way. Each says
which snapshot was the newest that its sender had saved its state for. If the receiver has saved for
a newer one when the letter arrives, the letter is kept with that snapshot: it was sent in the
sender's saved state, and is not in the receiver's. (The rule is that of T. H. Lai and T. H. Yang,
"On distributed snapshots", 1987, which needs no order among letters.)
"""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from torch import Tensor

from gossamer.comm.context import Outgoing
from gossamer.comm.traffic import CONTROL_BYTES_MAX
from gossamer.core.tensors.values import is_finite
from gossamer.core.throughput import MEASURED_BYTES_LEAST, Throughput
from gossamer.decoupled.letters import NOTHING, Letter
from gossamer.errors import CommError, DataRace
from gossamer.runtime.messaging.letterbox import Letterbox, LetterKey
from gossamer.sim.network.flow import Flow, FlowState
from gossamer.sim.network.links import SimNetwork
from gossamer.sim.network.messages import digest, flow_from_json, flow_to_json


@dataclass(eq=False, slots=True)
class SentLetter:
    """A letter that was sent.

    Args:
        fingerprint: a hash of the payload.
        snapshot: the newest that its sender had saved its state for.
        before: the state of the flow when the next snapshot began; None: it was sent later.
        was_had: its arrival is in the state that its receiver has saved since, or its loss in
            that of its sender.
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
        """Return the letter's key in the receiver's letterbox."""
        return (self.src, self.letter.tag.kind, self.letter.tag.part)


class SimLetters:
    """The letters of a simulated run.

    Args:
        num_peers: number of workers and syncers.
        is_alive: whether a peer id has a process.
        on_lost: called with the sender of each letter whose transfer has failed.
    """

    def __init__(
        self,
        network: SimNetwork,
        num_peers: int,
        is_alive: Callable[[int], bool],
        on_lost: Callable[[int], None] = lambda sender: None,
    ) -> None:
        self._network = network
        self._is_alive = is_alive
        self._on_lost = on_lost
        self.boxes = [Letterbox() for _ in range(num_peers)]
        self._in_flight: dict[Flow, SentLetter] = {}
        self._leaving: dict[tuple[int, LetterKey], Flow] = {}  # by receiver: the newest
        self._achieved = defaultdict[tuple[int, int], Throughput](Throughput)  # by both ends
        self._snapshot = 0  # the newest that was begun
        self._saved = [0] * num_peers  # the newest that each peer has saved its state for
        self._noted: list[SentLetter] | None = None  # sent before their sender's part of the newest

    def send(self, src: int, letter: Outgoing, num_bytes: int, was_had: bool = False) -> None:
        """Start a transfer of `num_bytes`, in place of an older letter that is still being sent."""
        dst = letter.dst
        tag = letter.tag
        older = self._leaving.pop((dst, (src, tag.kind, tag.part)), None)
        if older in self._in_flight and older.state is not FlowState.ARRIVING:
            del self._in_flight[older]
            self._network.cancel(older)
        if not self._is_alive(dst):
            return
        flow = Flow(src, dst, num_bytes, tag, self._arrive, letter.traffic)
        sent = self._register(src, letter, flow, was_had)
        if self._noted is not None and sent.snapshot < self._snapshot:
            self._noted.append(sent)
        self._network.start(flow)

    def _register(self, src: int, letter: Outgoing, flow: Flow, was_had: bool) -> SentLetter:
        fingerprint = digest(letter.payload, letter.traffic)
        sent = SentLetter(src, letter, flow, fingerprint, self._saved[src], was_had=was_had)
        self._in_flight[flow] = sent
        self._leaving[letter.dst, sent.key] = flow
        return sent

    def _arrive(self, flow: Flow, error: CommError | None) -> None:
        sent = self._in_flight.pop(flow, None)
        if sent is not None and error is None:
            self._measure(flow)
        if sent is None or sent.was_had:
            return
        src = sent.src
        dst = flow.dst
        letter = sent.letter
        if digest(letter.payload, letter.traffic) != sent.fingerprint:
            raise DataRace(
                f"worker {src} wrote to a letter on its way to worker {dst} ({letter.tag.kind}); "
                f"send a copy"
            )
        if self._noted is not None and sent.snapshot < self._snapshot:
            affected = dst if error is None else src
            sent.was_had = self._saved[affected] < self._snapshot
            kept = NOTHING if sent.was_had else letter.payload.clone()
            sent.letter = replace(letter, payload=kept)
        if not self._is_alive(dst):
            return
        if error is not None:
            self._on_lost(src)
            return
        if letter.traffic.is_checked and not is_finite(letter.payload):
            return
        has_values = letter.payload.numel() and not letter.payload.is_meta
        payload = letter.payload.clone() if has_values else letter.payload
        received = Letter(src, letter.tag.step, letter.note or (), payload)
        self.boxes[dst].put(sent.key, received)

    def _measure(self, flow: Flow) -> None:
        """Count a payload from its first byte to its last, as a real receiver does."""
        goes_with_payload = flow.traffic.is_scaled or flow.num_bytes > CONTROL_BYTES_MAX
        if goes_with_payload and flow.num_bytes >= MEASURED_BYTES_LEAST:
            since_ns = flow.started_ns + self._network.latency_ns(flow.src, flow.dst)
            achieved = self._achieved[flow.src, flow.dst]
            achieved.add(flow.num_bytes, since_ns / 1e9, flow.arrives_ns / 1e9)

    def link_rate(self, src: int, dst: int) -> float | None:
        """See `LetterContext.link_rate`."""
        achieved = self._achieved.get((src, dst))
        return None if achieved is None else achieved.recent_rate

    def arriving(self, dst: int) -> tuple[LetterKey, ...]:
        """See `Mail.arriving`."""
        return tuple(sorted({s.key for flow, s in self._in_flight.items() if flow.dst == dst}))

    def gone(self, peer_id: int) -> None:
        """Drop a process's letters, and cancel those in flight from and to it."""
        self.boxes[peer_id].clear()
        for flow in [f for f in self._in_flight if peer_id in (f.src, f.dst)]:
            del self._in_flight[flow]
            self._network.cancel(flow)

    # ------------------------------------------------------------------------------- snapshots

    def saved_rates(self) -> list[Any]:
        """Return the measurements behind `link_rate` as JSON, for a snapshot that begins now."""
        return [[*ends, achieved.saved()] for ends, achieved in sorted(self._achieved.items())]

    def restore_rates(self, saved: list[Any]) -> None:
        """Restore the measurements of `saved_rates`."""
        for src, dst, achieved in saved:
            self._achieved[src, dst].load(achieved)

    def begin_snapshot(self) -> None:
        """Note the letters that belong to a new snapshot, from now on."""
        self._snapshot += 1
        self._noted = list(self._in_flight.values())
        for sent in self._noted:
            sent.before = sent.flow.snapshot()

    def mark_saved(self, peer_id: int) -> None:
        """Note that a peer has saved its state for the newest snapshot."""
        self._saved[peer_id] = self._snapshot

    def end_snapshot(self) -> tuple[list[dict[str, Any]], dict[str, Tensor]]:
        """Return the letters of the snapshot as JSON, and their payloads by position."""
        noted = self._noted or []
        self._noted = None
        letters = [
            {
                "flow": flow_to_json(sent.flow),
                "sent_ns": sent.flow.started_ns,
                "note": sent.letter.note,
                "before": sent.before,
                "was_had": sent.was_had,
            }
            for sent in noted
        ]
        return letters, {str(index): sent.letter.payload for index, sent in enumerate(noted)}

    def restore(
        self,
        letters: list[dict[str, Any]],
        payloads: dict[str, Tensor],
        call_at_ns: Callable[..., object],
    ) -> list[tuple[Flow, dict[str, int | str]]]:
        """Restore a snapshot's letters, and resend those that were sent after it began.

        Returns the flows that were under way then, with their states, for the network.
        """
        under_way = []
        for index, saved in enumerate(letters):
            flow = flow_from_json(saved["flow"])
            note = tuple(saved["note"])
            letter = Outgoing(flow.dst, flow.tag, payloads[str(index)], flow.traffic, note)
            if saved["before"] is None:
                again = (flow.src, letter, flow.num_bytes, saved["was_had"])
                call_at_ns(saved["sent_ns"], self.send, *again)
            else:
                flow.on_done = self._arrive
                self._register(flow.src, letter, flow, saved["was_had"])
                under_way.append((flow, saved["before"]))
        return under_way
