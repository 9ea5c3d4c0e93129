"""Programs (`gossamer.join`) stay in the run after their rounds, so they say when they are done.

Then no merge waits for them, and all know when to agree on the final model. Two learners that
cannot reach each other learn it from the coordinator, which then evicts one, as in every average.
"""

from __future__ import annotations

from collections.abc import Iterable

from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.comm.syncers.messages import Done, read, send
from gossamer.membership.protocol import Status, View


class DoneLearners:
    """The learners that have done their last round, and wait for the final average."""

    def __init__(self, transport: GrpcTransport) -> None:
        self._transport = transport
        self._incarnations: dict[int, int] = {}  # in which each has announced it

    def announce(self, peers: Iterable[int], incarnation: int) -> None:
        """Tell other processes that this learner is done."""
        for peer in peers:
            send(self._transport, peer, Done(step=incarnation))

    def note_status(self, status: Status) -> None:
        """Learn from the coordinator who is done, as a broken link delivers no announcement."""
        for row in status.workers:
            if row.phase == "running" and row.rounds_completed >= status.num_rounds:
                self._incarnations[row.worker] = row.incarnation

    def still_training(self, view: View, learners: Iterable[int]) -> tuple[int, ...]:
        """Return those of `learners` whose present process has not announced that it is done."""
        training = []
        for learner in learners:
            if (done := read(self._transport, Done, learner)) is not None:
                self._incarnations[learner] = done.step
            peer = view.peer(learner)
            if peer is None or self._incarnations.get(learner) != peer.incarnation:
                training.append(learner)
        return tuple(training)
