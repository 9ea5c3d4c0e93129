"""To tell whether its update is an outlier, a worker needs the other workers' update norms.

Each worker sends its norms in its progress reports, and reads the others' from the coordinator's
status.
"""

import asyncio
from dataclasses import dataclass

from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.net.keepalive import grown
from gossamer.cluster.process.trainer import ProcessProgress
from gossamer.runtime.guard.history import PeerNorms
from gossamer.runtime.membership.protocol import UpdateNorms

_PAUSE_S = 0.1  # between two requests


@dataclass(eq=False)
class StatusNormBoard:
    """Publishes a worker's update norms and reads the other workers', through the coordinator.

    Implements `gossamer.runtime.guard.history.NormBoard`.

    Args:
        timeout_s: the timeout of a request to the coordinator.
    """

    is_timed = False

    client: Client
    worker: int
    progress: ProcessProgress
    timeout_s: float

    def publish(self, norms: UpdateNorms, *, is_urgent: bool) -> None:
        self.progress.update_norms = norms
        if is_urgent:
            self.progress.report_now.set()

    async def read(self) -> list[PeerNorms] | None:
        try:
            async with asyncio.timeout(grown(self.timeout_s)):
                status = await self.client.status()
        except TimeoutError:
            return None
        return [
            PeerNorms(peer.update_norms or UpdateNorms(), peer.phase == "running", peer.trains)
            for peer in status.workers
            if peer.role == "worker" and peer.worker != self.worker
            if peer.phase in ("running", "finished")
        ]

    async def changed(self) -> None:
        await asyncio.sleep(_PAUSE_S)
