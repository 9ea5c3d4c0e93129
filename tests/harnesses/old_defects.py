"""Former defects of the membership, put back to test that random fault plans find them."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any
from unittest import mock

from gossamer.runtime.membership import resuming, state_machine
from gossamer.runtime.membership.records import MemberRecord, overdue
from gossamer.runtime.membership.resuming import SavedRounds
from gossamer.runtime.membership.state_machine import Membership
from gossamer.sim.worker import SimWorker


@contextmanager
def ends_with_those_turned_away() -> Iterator[None]:
    """Joiners that come too late count as finished at once, and so end a run that others are in."""
    serve = Membership._serve_joiners

    def defective(self: Membership) -> None:
        if self.log.next_change >= self.plan.num_rounds:
            self._turn_away()
        serve(self)

    with mock.patch.object(Membership, "_serve_joiners", defective):
        yield


@contextmanager
def hung_workers_join_again() -> Iterator[None]:
    """A worker whose training hangs joins again at once, and the others wait for it for ever."""
    idle, boundary = SimWorker._idle, SimWorker._boundary

    async def at_once(self: SimWorker) -> None:
        return

    async def hangs(self: SimWorker, *given: Any) -> None:
        await idle(self)
        await boundary(self, *given)

    def defective(seat: MemberRecord, *more: Any) -> str | None:
        return None if seat.phase == "joining" else overdue(seat, *more)

    with (
        mock.patch.object(state_machine, "overdue", defective),
        mock.patch.object(SimWorker, "_idle", at_once),
        mock.patch.object(SimWorker, "_boundary", hangs),
    ):
        yield


@contextmanager
def goes_back_to_old_checkpoints() -> Iterator[None]:
    """A run that is started again goes on from the round that most workers have.

    Those that were lost long before count as well.
    """

    def defective(
        workers: Iterable[MemberRecord], *, num_rounds: int, in_step: bool
    ) -> dict[int, int] | None:
        held = {seat.worker: seat.checkpoint_rounds for seat in workers}
        rounds = [index for own in held.values() for index in own]
        if not rounds:
            return None
        chosen = max(rounds, key=lambda index: (rounds.count(index), index))
        return {worker: chosen for worker, own in held.items() if chosen in own}

    with (
        mock.patch.object(resuming, "rounds_to_resume_from", defective),
        mock.patch.object(SavedRounds, "setback", return_value=None),
    ):
        yield


def broken_links_are_not_seen() -> AbstractContextManager[Any]:
    """Two workers that cannot reach each other repeat an average without end."""
    return mock.patch.object(state_machine, "choose_eviction", lambda *given: None)


DEFECTS: dict[str, Callable[[], AbstractContextManager[Any]]] = {
    "goes-back-to-old-checkpoints": goes_back_to_old_checkpoints,
    "ends-with-those-turned-away": ends_with_those_turned_away,
    "broken-links-are-not-seen": broken_links_are_not_seen,
    "hung-workers-join-again": hung_workers_join_again,
}
