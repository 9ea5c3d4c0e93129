"""Sends a running worker's state to workers that join, or tells the coordinator that it cannot.

The coordinator names a donor and a round. If the donor learns of that after it has passed the
round's boundary, it declines at once: otherwise the round waits for the joiner, and the joiner for
its donor.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any

from gossamer.comm.context import Context, MethodState
from gossamer.comm.tags import Tag
from gossamer.errors import ConfigError, EncodingError, OutOfSync, RunFailed
from gossamer.notices import notify
from gossamer.runtime.membership.protocol import Entry, View
from gossamer.runtime.state_transfer import Donation, donate

Pack = Callable[[MethodState], Awaitable[Donation]]

PACKING_ERRORS = (
    ArithmeticError,
    AssertionError,
    AttributeError,
    ConfigError,
    EncodingError,
    LookupError,
    MemoryError,
    OSError,
    RuntimeError,
    TypeError,
    ValueError,
)
"""Errors of a state that cannot be copied. They fail the donation, and the donor trains on."""

_log = logging.getLogger(__name__)


def join_tag(entry: Entry) -> Tag:
    """Return the tag of one donation, from which those of its messages are made."""
    return Tag("join", entry.round, step=entry.attempt)


class Donor:
    """One worker in its role as donor.

    Args:
        worker: its index.
        pack: copies the worker's current state.
        reassign: asks the coordinator for another donor, with an entry and the reason.
    """

    def __init__(
        self, worker: int, pack: Pack, reassign: Callable[[Entry, str], Awaitable[None]]
    ) -> None:
        self._worker = worker
        self._pack = pack
        self._reassign = reassign
        self._passed = -1  # the newest boundary at which joiners were served
        self._served: set[Entry] = set()  # membership tests only
        self._tasks: dict[asyncio.Task[None], Entry] = {}

    def begin(self) -> None:
        """Start over, as the worker enters the run, perhaps at an earlier round than before."""
        self._passed = -1

    async def at_boundary(
        self, ctx: Context, state: MethodState, newest: Callable[[], View]
    ) -> None:
        """Send a copy of the state at this boundary to each joiner that is to have it.

        Args:
            newest: returns the newest view; more joiners may be assigned while the state is copied.
        """
        donation: Donation | None = None
        while due := [e for e in self._asked(newest()) if e.round == state.rounds_completed]:
            if donation is None:
                try:
                    donation = await self._pack(state)
                except PACKING_ERRORS as error:
                    reason = f"worker {self._worker} cannot copy its state: {error!r:.200}"
                    notify("donor_failed", f"{reason}; it trains on, and the joining worker waits")
                    for entry in due:
                        self._start(entry, self._decline(entry, reason))
                continue  # look again for joiners assigned meanwhile
            for entry in due:
                _log.info("sending the state of round %d to worker %d", entry.round, entry.worker)
                self._start(entry, self._donate(ctx, entry, donation))
        self._passed = state.rounds_completed
        self.on_view(newest())

    def on_view(self, view: View) -> None:
        """End the donations that a newer view has withdrawn, and decline those that are late."""
        for task, entry in self._tasks.items():
            if entry not in view.entries:
                task.cancel()
        for entry in self._asked(view):
            if entry.round <= self._passed:
                reason = f"worker {self._worker} had passed round {entry.round} already"
                self._start(entry, self._decline(entry, reason))
        self._served &= set(view.entries)

    async def finish(self) -> None:
        """Wait until all donations under way have ended."""
        if self._tasks:
            await asyncio.wait(self._tasks)

    def cancel(self) -> None:
        """Cancel all donations under way."""
        for task in self._tasks:
            task.cancel()

    def _asked(self, view: View) -> list[Entry]:
        """Return the entries of joiners that wait for this worker's state, and are not served."""
        mine = [e for e in view.entries if e.start == "donor" and e.donor == self._worker]
        joining = {peer.worker for peer in view.peers if peer.phase == "joining"} if mine else set()
        return [entry for entry in mine if entry.worker in joining and entry not in self._served]

    def _start(self, entry: Entry, work: Coroutine[Any, Any, None]) -> None:
        """Start work in the background, as the coordinator or the joiner may be out of reach."""
        self._served.add(entry)
        task = asyncio.create_task(work, name=f"donor of worker {entry.worker}")
        self._tasks = {other: served for other, served in self._tasks.items() if not other.done()}
        self._tasks[task] = entry

    async def _donate(self, ctx: Context, entry: Entry, donation: Donation) -> None:
        try:
            given = await donate(ctx, entry.worker, join_tag(entry), donation)
            reason = "cannot reach the joiner"
        except PACKING_ERRORS as error:  # in reading the temporary copy, or sending a part
            given, reason = False, f"has lost the state: {error}"
        if not given:
            await self._decline(entry, f"worker {self._worker} {reason}")

    async def _decline(self, entry: Entry, reason: str) -> None:
        with suppress(OutOfSync, RunFailed):  # the coordinator has evicted this worker, or is gone
            await self._reassign(entry, reason)
