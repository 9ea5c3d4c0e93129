"""The update norms of simulated workers, which their peers read without delay."""

import asyncio
from contextlib import suppress

from gossamer.runtime.guard.history import PeerNorms
from gossamer.runtime.membership.protocol import UpdateNorms
from gossamer.sim.run_state import RunState


class SimNormBoard:
    """Implements `gossamer.runtime.guard.history.NormBoard` for one worker."""

    is_timed = True

    def __init__(self, run: RunState, worker: int) -> None:
        self._run = run
        self._worker = worker

    def publish(self, norms: UpdateNorms, *, is_urgent: bool) -> None:
        self._run.stats[self._worker].update_norms = norms
        self._run.new_norms.set()
        self._run.new_norms.clear()

    async def read(self) -> list[PeerNorms]:
        stats = self._run.stats
        return [
            PeerNorms(
                stats[seat.worker].update_norms or UpdateNorms(),
                is_running=seat.phase == "running",
                trains=stats[seat.worker].trainings > 0,
            )
            for seat in self._run.membership.seats
            if seat.role == "worker" and seat.worker != self._worker
            if seat.phase in ("running", "finished")
        ]

    async def changed(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(self._run.spec.report_every_s):
                await self._run.new_norms.wait()
