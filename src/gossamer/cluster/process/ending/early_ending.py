"""A user's training loop may exit, or ask to stop the run, before the planned last round.

All workers then have to end after the same round. This module is the worker's side: it sends the
request, and pauses between rounds until the coordinator has chosen the last round; see
`gossamer.runtime.membership.stops`.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Literal

from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.net.keepalive import grown
from gossamer.cluster.process.member import Member
from gossamer.cluster.process.trainer import ProcessProgress
from gossamer.events import cause_of_end
from gossamer.notices import notify
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.membership.protocol import View

_POLL_S = 0.05


class EarlyEnding:
    """One worker's side of the protocol that stops a run before its planned last round.

    Attributes:
        loop: the state of the user's training loop; "ended alone" once the other workers are known
            to keep training.
        ends_all: the end of this loop ends the run, even if the other workers would keep training.
        next_boundary: the earliest number of completed rounds at which the worker can still pause.
    """

    def __init__(self, progress: ProcessProgress, view: Callable[[], View]) -> None:
        self._progress = progress
        self._view = view
        self._reason: str | None = None  # of a request that the coordinator has yet to confirm
        self.loop: Literal["trains", "ended", "ended alone"] = "trains"
        self.ends_all = False
        self.next_boundary = 0

    @property
    def is_possible(self) -> bool:
        """Return whether the run may stop early at the end of the current round."""
        return bool(self.loop != "trains" or self._reason or self._view().early_end)

    @property
    def is_unasked(self) -> bool:
        """Return whether no site has called `end_early`, as far as this worker knows."""
        end = self._view().early_end
        return not self.ends_all and (end is None or not end.reason)

    def for_report(self) -> dict[str, Any]:
        """Return the fields about an early stop for this worker's `ProgressReport`."""
        return {
            "loop_has_ended": self.loop != "trains",
            "asks_to_end": self._reason,
            "holds_at": self.next_boundary if self._view().early_end else None,
        }

    def ask(self, reason: str) -> None:
        """Ask the coordinator to stop the run early for all workers; see `EarlyEnd.reason`."""
        if self._view().early_end is None:
            self._reason = reason
            self._progress.report_now.set()

    def on_view(self, view: View) -> None:
        """Send a progress report at once if the coordinator's `view` announces an early stop.

        The report names the round at which this worker can pause.
        """
        if view.early_end is not None:
            self._reason = None
            self._progress.report_now.set()

    async def is_last_boundary(self, member: Member, ctx: WorkerContext, index: int) -> bool:
        """Return whether the run stops early after round `index`, and if so tell the user why.

        If an early stop was requested, this first waits for the coordinator's decision.
        """
        if self.loop != "trains":
            limit = index
            if ctx.syncers:
                # Learners do not reach their boundaries together, so those ahead get a round more.
                limit += 1
            timeout_s = member.job.settings.keepalive_s
            await self.await_loops(member.client, member.worker, limit, timeout_s)
        await self.hold(member.client, index)
        end = self._view().early_end
        earliest_end = 1 if member.job.method.num_syncers else member.last_round
        if end is None or index < earliest_end:
            self.next_boundary += 1
            return False
        cause = cause_of_end(f"worker {end.worker}", end.reason)
        notify("ends_early", f"the run ends early, as {cause}", severity="info")
        return True

    async def await_loops(self, client: Client, worker: int, rounds: int, timeout_s: float) -> None:
        """After this worker's training loop has exited, wait to see whether the other loops do too.

        If they do, or with `ends_all`, ask the coordinator to stop the run. If one completes
        `rounds` rounds first, or the coordinator is unreachable, this worker ends alone.
        """
        self._progress.report_now.set()
        done: list[int] = []  # rounds completed by each loop that still trains
        while client.connected and self._view().early_end is None:
            self._progress.count()  # waiting for others must not look like a hang
            with suppress(TimeoutError):  # the coordinator is away
                async with asyncio.timeout(grown(timeout_s)):
                    rows = (await client.status()).workers
                others = [r for r in rows if r.role == "worker" and r.worker != worker]
                training = [r for r in others if r.phase == "running" and not r.loop_has_ended]
                done = [row.rounds_completed for row in training]
                if max(done, default=rounds) >= rounds:
                    break
            await asyncio.sleep(_POLL_S)
        others_train = max(done, default=-1) >= rounds
        if not client.connected or (others_train and not self.ends_all):
            self.loop = "ended alone"
        else:
            self.ask(self._reason or "")

    async def hold(self, client: Client, boundary: int) -> None:
        """Pause between two rounds while the coordinator decides at which round to stop early.

        Returns at once if no early stop was requested.
        """
        self.next_boundary = boundary
        while (end := self._view().early_end) is None or end.round is None:
            if end is None and (self._reason is None or not client.connected):
                return
            client.check_reach()
            self._progress.count()
            await asyncio.sleep(_POLL_S)
