"""A program's ways to end before the run's last round: its loop ends, or it asks for the end.

The coordinator decides on the round; see `gossamer.membership.early_end`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Literal

from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.process.trainer import ProcessProgress
from gossamer.events import LOOPS_ENDED
from gossamer.membership.protocol import View

_POLL_S = 0.05


class EarlyEnding:
    """One worker's part in an early end.

    Attributes:
        loop: the state of the program's loop; "ended alone" once the others are seen to train on.
        ends_all: the end of this loop ends the run, even if the others train on.
        next_boundary: the first at which the worker can still hold.
    """

    def __init__(self, progress: ProcessProgress, view: Callable[[], View]) -> None:
        self._progress = progress
        self._view = view
        self._reason: str | None = None  # until the coordinator has it
        self.loop: Literal["trains", "ended", "ended alone"] = "trains"
        self.ends_all = False
        self.next_boundary = 0

    @property
    def is_possible(self) -> bool:
        """Return whether the coming boundary may be the last."""
        return bool(self.loop != "trains" or self._reason or self._view().early_end)

    def for_report(self) -> dict[str, Any]:
        """Return its fields of a `ProgressReport`."""
        return {
            "loop_has_ended": self.loop != "trains",
            "asks_to_end": self._reason,
            "holds_at": self.next_boundary if self._view().early_end else None,
        }

    def ask(self, reason: str) -> None:
        """Ask the coordinator to end the run for all."""
        if self._view().early_end is None:
            self._reason = reason
            self._progress.report_now.set()

    def on_view(self, view: View) -> None:
        """Tell the coordinator where this worker can hold, if an end was asked for."""
        if view.early_end is not None:
            self._reason = None
            self._progress.report_now.set()

    async def await_loops(self, client: Client, worker: int, rounds: int, timeout_s: float) -> None:
        """Ask for the end if the others' loops end too, before any has done so many rounds."""
        self._progress.report_now.set()
        done: list[int] = []  # rounds of the loops that go on
        while client.connected and self._view().early_end is None:
            self._progress.count()  # it is not this worker that holds the run up
            with suppress(TimeoutError):  # the coordinator is away
                async with asyncio.timeout(timeout_s):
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
            self.ask(self._reason or LOOPS_ENDED)

    async def hold(self, client: Client, boundary: int) -> None:
        """Wait at a boundary while an end is being decided."""
        self.next_boundary = boundary
        while (end := self._view().early_end) is None or end.round is None:
            if end is None and (self._reason is None or not client.connected):
                return
            client.check_reach()
            self._progress.count()
            await asyncio.sleep(_POLL_S)
