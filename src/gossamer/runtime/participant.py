"""A process's part in a run: it joins, gets a state, runs the method, and rejoins if evicted.

The state comes from the seed, the process's own checkpoint or a donor, as the coordinator decides.
The same code runs in a cluster and in the simulator. A runtime adds the connection to the
coordinator, the transport and the training. `Peers` keeps that transport informed of the other
workers.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, ClassVar, Protocol

from gossamer.comm.context import MethodState
from gossamer.comm.traffic import Tag
from gossamer.errors import CommError, Interrupted, NonFiniteError, NoState, OutOfSync
from gossamer.events import Rejoining
from gossamer.runtime.membership.eviction import check_sound
from gossamer.runtime.membership.member_log import MemberLog
from gossamer.runtime.membership.protocol import Entry, LeaveCause, Mixing, View
from gossamer.runtime.message_base import Role
from gossamer.runtime.messaging.transport import Transport
from gossamer.runtime.progress import Progress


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


class Stopped(Exception):
    """Raised by training that was told to stop, before its next step."""


class Participant(ABC):
    """Base of workers and syncers in every runtime."""

    role: ClassVar[Role]

    peer_id: int  # among the run's workers, and syncers after them
    incarnation: int  # counts the processes that have had this peer id
    progress: Progress
    mixing = Mixing()  # after the last round
    _transport: ParticipantTransport
    _peers: Peers

    def __init__(self) -> None:
        self._view: View | None = None
        self._counts_anew = False  # the next view is taken, whatever its revision
        self._log = MemberLog(())
        self._changed = asyncio.Event()  # there is a newer view, or this process was evicted
        self._out_of_sync: OutOfSync | None = None
        self._in_method = False
        self._was_evicted = False  # once, in this run
        self._is_committed = False  # it writes its results, and cannot join again

    # --------------------------------------------------------------------------------- what differs

    @abstractmethod
    async def _join(self) -> None:
        """Join the run at the coordinator, set `incarnation`, and apply the first view."""

    @abstractmethod
    async def _leave(self, error: OutOfSync) -> None:
        """Leave the run, as this process is out of step with the others."""

    @abstractmethod
    async def _enter(self) -> MethodState | None:
        """Get a state as the coordinator decides; None where the run is over."""

    @abstractmethod
    async def _run_method(self, state: MethodState) -> None:
        """Run the method to its end. Raises `OutOfSync` if this process was evicted."""

    def _on_view(self, view: View) -> None:
        """React to a newer view."""
        return

    def _end_method(self) -> None:
        """Stop the method, as the others continue without this process."""
        return

    async def _idle(self) -> None:
        """Wait until all work of the method's last run has ended."""
        return

    def _emit(self, kind: str, fields: dict[str, Any]) -> None:
        """Report an event."""
        return

    # ---------------------------------------------------------------------------------------- views

    def apply(self, view: View) -> None:
        """Apply a view of the run, unless it is older than the current one."""
        is_older = self._view is not None and view.revision < self._view.revision
        if is_older and not self._counts_anew:
            return
        self._view = view
        self._counts_anew = False
        self._peers.apply(view)
        self._log = view.log.member_log
        self._on_view(view)
        self._transport.notify()
        self._changed.set()

    def _forget_run(self) -> None:
        """Discard what belongs to the present run, to join another."""
        self._view = None
        self._log = MemberLog(())
        self._out_of_sync = None
        self._in_method = self._was_evicted = self._is_committed = False

    def on_evicted(self, error: OutOfSync, incarnation: int) -> None:
        """Note that the others continue without this process; `take_part` then joins again."""
        if self._out_of_sync is None and incarnation == self.incarnation:
            self._out_of_sync = error
            self._changed.set()
            self._end_method()

    def _newest_view(self) -> View:
        assert self._view is not None
        return self._view

    async def _entry(self) -> Entry:
        """Wait until the coordinator has decided how this process gets its state.

        Raises `Interrupted` if it is told to leave before it has a state, and `NoState`.
        """
        while True:
            self._changed.clear()
            if self._out_of_sync is not None:
                raise self._out_of_sync
            view = self._newest_view()
            if view.no_state:
                raise NoState(view.no_state)
            entry = view.entry(self.peer_id)
            if self.peer_id in view.leaving and (entry is None or entry.start != "over"):
                raise Interrupted("shut down gracefully, before it had anything to do")
            decided = entry is not None and entry.start != "wait"
            if entry is not None and decided and entry.incarnation == self.incarnation:
                return entry
            await self._changed.wait()

    async def _done_or_changed(self, task: asyncio.Task[Any]) -> None:
        """Wait until `task` is done or something has changed since `_changed` was cleared."""
        news = asyncio.create_task(self._changed.wait())
        await asyncio.wait([task, news], return_when=asyncio.FIRST_COMPLETED)
        news.cancel()

    # ------------------------------------------------------------------------------------------ run

    @property
    def _saves_and_ends(self) -> bool:
        return False

    def end_after_round(self) -> bool:
        """Save and end at the next boundary, if ending now would lose completed rounds.

        Returns False if it would not.
        """
        return False

    @property
    def left_out(self) -> tuple[int, ...]:
        """Return the workers without which an average of its newest round was repeated."""
        return ()

    def cause_of(self, error: BaseException) -> LeaveCause:
        """Return the cause that the coordinator is told if `take_part` ends with this error."""
        if isinstance(error, Interrupted):  # it was drained
            return "drained" if self._in_method else "stopped"
        if isinstance(error, NoState):
            return "stopped"
        return "non_finite" if isinstance(error, NonFiniteError) else "error"

    async def take_part(self) -> MethodState | None:
        """Run the method to its end, joining again whenever this process is evicted.

        Returns its last state; None where the run was over before this process could take part.
        Raises `WorkerFaulty` as `check_sound` does.
        """
        while True:
            try:
                state = await self._enter()
                if state is not None:
                    self._in_method = True
                    await self._run_method(state)
                return state
            except OutOfSync as error:
                if self._is_committed:
                    raise
                self._in_method = False
                self._was_evicted = True
                self._emit("out_of_sync", dict(Rejoining(reason=str(error))))
                if self._saves_and_ends or self.peer_id in self._newest_view().leaving:
                    raise Interrupted("evicted before it could shut down gracefully") from None
                await self._leave(error)  # a coordinator without its store does not know it
                await self._idle()
                self.progress.lose_round()
                self.progress.round_started = -1  # or it would seem to take part already
                self._counts_anew = True  # as a coordinator that has lost its store does
                await self._join()
                self._out_of_sync = None
                check_sound(self._newest_view(), self.peer_id)
