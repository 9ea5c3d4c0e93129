"""Simulated sites that stop at a signal, as real ones do if the grace period is long enough.

A site ends its round, waits for its last merge, and saves. The simulator has no signals, and needs
its crashes in advance. So one simulation finds when the sites have saved, and in a second their
processes end at that time.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from unittest.mock import patch

from gossamer.comm.context import MethodState
from gossamer.errors import Interrupted
from gossamer.sim.disks import Disk, MemoryCheckpoint, SimUpdateStore, state_bytes
from gossamer.sim.worker import SimWorker

_NEVER_S = 1e7
_EXIT_S = 0.001


class _AllSaved(Exception):
    """Ends the first simulation."""


def with_signal[T](simulate: Callable[[float], T], sites: Sequence[int], signal_s: float) -> T:
    """Return the result of `simulate`, which is given the time at which the sites are to crash."""
    with _signalled(sites, signal_s, aborts=True) as saved_s, suppress(_AllSaved):
        simulate(_NEVER_S)
    if len(saved_s) < len(sites):
        raise SystemExit("the run has ended before its sites could stop; give more --steps")
    with _signalled(sites, signal_s, aborts=False):
        return simulate(max(saved_s.values()) + _EXIT_S)


@contextmanager
def _signalled(
    sites: Sequence[int], signal_s: float, *, aborts: bool
) -> Iterator[dict[int, float]]:
    saved_s: dict[int, float] = {}

    class Signalled(SimWorker):
        @property
        def _saves_and_ends(self) -> bool:
            is_due = self._run.loop.time() >= signal_s
            return is_due and self.peer_id in sites and self.peer_id not in saved_s

        async def _end_in_order(self, state: MethodState) -> Interrupted:
            await super()._end_in_order(state)
            await self._disk.clock.finish()
            generation = self.known_view().entry(self.peer_id).generation
            self._disk.save(self._replica, state, generation, [])
            await self._disk.clock.finish()
            await self._save_syncers(state.rounds_completed)
            saved_s[self.peer_id] = self._run.loop.time()
            if aborts and len(saved_s) == len(sites):
                raise _AllSaved
            return await asyncio.get_running_loop().create_future()

        async def _save_syncers(self, completed: int) -> None:
            """Charge the checkpoint of the site's syncer, which returns with its last merge."""
            run = self._run
            for syncer, site in run.syncer_sites.items():
                if site != self.peer_id or syncer in run.syncer_absences:
                    continue
                state = run.syncer_states[syncer]
                checkpoint = MemoryCheckpoint.of(run.replicas[syncer], state, 0)
                num_bytes = state_bytes(state) / len(run.syncers)
                run.disks[syncer].write(completed, checkpoint, num_bytes)
                await run.disks[syncer].clock.finish()

    with (
        patch("gossamer.sim.world.SimWorker", Signalled),
        patch.object(Disk, "load_merge", lambda disk, replica, last: last),
        patch.object(SimUpdateStore, "end_process", lambda store: None),  # logs are flushed
    ):
        yield saved_s
