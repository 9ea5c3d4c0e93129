"""Keeps a worker's transport informed of the other workers."""

from collections.abc import Callable
from typing import Protocol

from gossamer.comm.tags import Tag
from gossamer.errors import CommError
from gossamer.runtime.membership.protocol import View
from gossamer.runtime.transport import Transport


class ParticipantTransport(Transport, Protocol):
    """The part of a transport that a participant controls, besides sending and receiving."""

    def set_peer(self, worker: int, address: str) -> None:
        """Set the address at which a worker listens."""

    def peer_finished(self, worker: int) -> None:
        """Note that a peer has finished and sends nothing more."""

    def forsake(self, is_forsaken: Callable[[int, Tag], bool], error: CommError) -> None:
        """Stop waiting for the messages for which `is_forsaken(sender, tag)` is true."""

    def begin_letters(self) -> None:
        """Discard the letters from before this process joined again."""

    def notify(self) -> None:
        """Wake the tasks that wait for letters, as a worker has joined or left."""

    async def settled(self) -> None:
        """Wait until every message sent has arrived or failed."""


class Peers:
    """Notifies a transport of the peers that have changed from one view to the next.

    Args:
        worker: this worker's own index.
        lost: called with the index of each worker that is lost.
    """

    def __init__(
        self, worker: int, transport: ParticipantTransport, lost: Callable[[int], None]
    ) -> None:
        self._worker = worker
        self._transport = transport
        self._lost = lost
        self._known: dict[int, tuple[int, str]] = {}  # worker: incarnation, address

    def apply(self, view: View) -> None:
        """Pass on the changes in a newer view."""
        for peer in view.peers:
            if peer.worker == self._worker:
                continue
            known = self._known.get(peer.worker)
            if peer.phase == "lost":
                if known is not None:
                    self._transport.peer_lost(peer.worker)
                    del self._known[peer.worker]
                    self._lost(peer.worker)
                continue
            now = (peer.incarnation, peer.address)
            if known != now:
                if known is not None:
                    self._transport.peer_lost(peer.worker)
                self._transport.set_peer(peer.worker, peer.address)
                self._transport.peer_back(peer.worker)
                self._known[peer.worker] = now
            if peer.phase == "finished":
                self._transport.peer_finished(peer.worker)
