"""The processes of simulated syncers, which merge what workers send and train nothing.

They are members of no round and pass no boundary. One that crashes returns with an empty mailbox
and, unless it loses its disk, its newest checkpoint: of its last merge, or of the last round that
the workers have saved (`gossamer.sim.disks`). They end when the workers have ended.
"""

import asyncio
from collections.abc import Coroutine
from dataclasses import replace
from typing import Any

from gossamer.comm.context import MethodState
from gossamer.comm.state import settle
from gossamer.comm.tasks import in_background
from gossamer.decoupled.letters import LOST
from gossamer.decoupled.syncer import SyncerState
from gossamer.errors import RunFailed
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.transfer.syncer_link import NewestRemainder, serve_learners
from gossamer.runtime.transfer.syncer_start import SyncerStart, postponed_weights
from gossamer.sim.boundaries import Boundaries
from gossamer.sim.checkpoint import SavedProcess
from gossamer.sim.clock import end_of_instant, sleep_until_ns
from gossamer.sim.context import new_context
from gossamer.sim.coordinator import SimOwners
from gossamer.sim.faults.schedule import Crash
from gossamer.sim.run_state import Absence, RunState

_CRASHED = "crashed"


class Syncers:
    """All syncers of a run, whose peer ids follow those of the workers."""

    def __init__(self, run: RunState, boundaries: Boundaries) -> None:
        self._run = run
        self._boundaries = boundaries
        self._owners = SimOwners(run)
        self._resume_at_ns: dict[int, int] = {}  # of a resumed run: when each was saved

    def start(self) -> list[asyncio.Task[None]]:
        """Start a task for each syncer."""
        loop = self._run.loop
        return [
            loop.create_task(self._run_processes(p), name=f"syncer-{p}") for p in self._run.syncers
        ]

    def restore(self, peer_id: int, saved: SavedProcess) -> None:
        """Restore a syncer's state, or its absence, from a checkpoint."""
        run = self._run
        blank = run.method.init_syncer(run.replicas[peer_id], run.num_workers)
        run.syncer_states[peer_id] = saved.state(blank)
        if saved.absence is None:
            self._resume_at_ns[peer_id] = saved.time_ns
        else:
            run.syncer_absences[peer_id] = saved.absence

    async def _run_processes(self, peer_id: int) -> None:
        run = self._run
        disk, replica = run.disks[peer_id], run.replicas[peer_id]
        if is_new := peer_id not in run.syncer_states:
            self._start_anew(peer_id, is_lost=False)
        while True:
            absence = run.syncer_absences.get(peer_id)
            if absence is not None:
                if absence.return_ns is None:
                    return
                await sleep_until_ns(absence.return_ns)
                if absence.reason == _CRASHED:
                    await self._read_checkpoint(peer_id)
                self._boundaries.abandon_checkpoints()
                del run.syncer_absences[peer_id]
                run.messages.revive(peer_id)
                for box in run.letters.boxes:
                    box.count_anew(peer_id)
                    box.notify()
                self._owners.revise()
            crash = await self._run_process(peer_id, is_new=is_new)
            disk.end_process()
            self._boundaries.abandon_checkpoints()
            run.syncer_absences[peer_id] = Absence(crash.return_ns, _CRASHED)
            saved = None
            if crash.loses_disk:
                disk.erase()
            else:
                saved = disk.load_merge(replica, run.syncer_states[peer_id])
            is_new = saved is None
            if saved is None:
                self._start_anew(peer_id, is_lost=True)
            else:
                run.syncer_states[peer_id] = saved
            run.messages.kill(peer_id)
            run.letters.gone(peer_id)
            self._owners.revise()
            reason = {"cause": "crash", "reason": "the syncer crashed"}
            run.report_loss({"worker": peer_id, "time_s": run.loop.time(), **reason})

    def _start_anew(self, peer_id: int, *, is_lost: bool) -> None:
        run, replica = self._run, self._run.replicas[peer_id]
        state = run.syncer_states[peer_id] = run.method.init_syncer(replica, run.num_workers)
        if is_lost:
            state.note_lost()
        # A real syncer needs no file for this state.
        run.disks[peer_id].save_merge(replica, state, 0, share=0.0)

    def _share(self, peer_id: int) -> float:
        """Return the part of the model that a syncer holds; a simulated one's state has it all."""
        run = self._run
        if run.owners:
            return run.owners.count(peer_id) / len(run.owners)
        return 1.0 if run.spec.beside else 1 / len(run.syncers)

    async def _read_checkpoint(self, peer_id: int) -> None:
        """Keep a syncer that returns away until it has read its checkpoint."""
        run = self._run
        read_ns = run.disks[peer_id].read_merge()
        if read_ns > run.loop.time_ns():
            run.syncer_absences[peer_id] = Absence(read_ns, "reads its checkpoint")
            await sleep_until_ns(read_ns)

    async def _after_merge(self, ctx: WorkerContext, state: MethodState) -> None:
        completed = max(self._run.stats[worker].rounds_completed for worker in self._run.workers)
        if not ctx.pending_weights:
            self._run.disks[ctx.worker].save_merge(
                ctx.replica, state, completed, self._share(ctx.worker)
            )
        await self._boundaries.keep(ctx, state)

    async def _run_process(self, peer_id: int, *, is_new: bool) -> Crash:
        """Run a syncer's process until it crashes, and return that crash."""
        run = self._run
        ctx = new_context(
            run,
            self._boundaries,
            peer_id,
            members=lambda: run.membership.log,
            boundary=self._after_merge,
        )
        if peer_id in self._resume_at_ns:
            await sleep_until_ns(self._resume_at_ns.pop(peer_id))
            # It may have merged because a worker had ended at this instant.
            await end_of_instant(run.loop)
            self._boundaries.resume(peer_id)
            ctx.continues = True
        work = self._merge(ctx, run.syncer_states[peer_id], is_new=is_new)
        crash = await until_crash(run, peer_id, f"method-{peer_id}", work)
        if crash is None:
            raise RunFailed(
                f"the syncer code of the method {run.method.name} returned before the run's "
                f"end; it must keep running until it is cancelled, so this is a bug in the method"
            )
        if ctx.pending_weights:  # so it has saved nothing
            return replace(crash, loses_disk=True)
        return crash

    async def _merge(self, ctx: WorkerContext, state: MethodState, *, is_new: bool) -> None:
        run, method = self._run, self._run.method
        settle(state, ctx.replica)
        ctx.encoding = method.encoding(state)
        if is_new and run.settings.as_programs:
            await self._take_first_weights(ctx, state)
        fetching = SyncerStart(ctx.outside_method(), self._learners).fetch_pending(method, state)
        remainder = NewestRemainder(ctx.outside_method())
        with in_background(serve_learners(ctx, method, state, remainder)), in_background(fetching):
            await method.run_syncer(ctx, state)

    def _learners(self) -> list[int]:
        return sorted({*self._run.connected(), *self._run.waiting})

    async def _take_first_weights(self, ctx: WorkerContext, state: MethodState) -> None:
        """Fetch a new syncer's weights as that of programs does, or leave them pending."""
        method = self._run.method
        start = SyncerStart(ctx, self._learners)
        await start.fetch_layout()
        if method.moves_fragments:
            state.note_lost()
            return
        point = getattr(state, "point", ctx.replica.parameters)
        is_lost = isinstance(state, SyncerState) and LOST in state.versions
        if not (is_lost or method.spreads_syncers):
            ctx.pending_weights = postponed_weights(ctx, method)
        if ctx.pending_weights:
            point.zero_()
        else:
            await start.fetch_weights(method, point)


async def until_crash[T](
    run: RunState, peer_id: int, name: str, work: Coroutine[Any, Any, T]
) -> T | Crash:
    """Return the result of what a simulated process does, or its crash where that comes first."""
    crash = run.plan.next_crash(peer_id, run.loop.time_ns())
    crashed: list[Crash] = []
    task = run.loop.create_task(work, name=name)
    timer: asyncio.Handle | None = None
    if crash is not None:
        timer = run.loop.call_at_ns(crash.at_ns, _end_by, crash, task, crashed)
    try:
        return await task
    except asyncio.CancelledError:
        if not crashed:
            raise
        return crashed[0]
    finally:
        if timer is not None:
            timer.cancel()


def _end_by(crash: Crash, task: asyncio.Task[Any], crashed: list[Crash]) -> None:
    crashed.append(crash)
    task.cancel()
