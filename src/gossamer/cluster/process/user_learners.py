"""Under `gossamer.join` a learner stays a member after its last round, so peers would wait for it.

It therefore announces that it is done. Then no merge waits for it, and all learners know when to
agree on the final model. Two learners that cannot reach each other get the news from the
coordinator, which then evicts one of them, as in every average.
"""

from collections.abc import Iterable

from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.decoupled.messages import Done, read, send
from gossamer.runtime.membership.protocol import Status, View


class DoneLearners:
    """Tracks which workers have done their last round, and are waiting for the final average."""

    def __init__(self, transport: GrpcTransport) -> None:
        self._transport = transport
        self._incarnations: dict[int, int] = {}  # by learner: the incarnation that is done

    def announce(self, peers: Iterable[int], incarnation: int) -> None:
        """Tell the `peers` that this worker has done its last round."""
        for peer in peers:
            send(self._transport, peer, Done(step=incarnation))

    def note_status(self, status: Status) -> None:
        """Record which workers have done their last round, according to the coordinator's status.

        Their own announcements do not arrive over a broken link.
        """
        for row in status.workers:
            if row.phase == "running" and row.rounds_completed >= status.num_rounds:
                self._incarnations[row.worker] = row.incarnation

    def still_training(self, view: View, learners: Iterable[int]) -> tuple[int, ...]:
        """Return the `learners` whose current process is not known to have done its last round."""
        training = []
        for learner in learners:
            if (done := read(self._transport, Done, learner)) is not None:
                self._incarnations[learner] = done.step
            peer = view.peer(learner)
            if peer is None or self._incarnations.get(learner) != peer.incarnation:
                training.append(learner)
        return tuple(training)
