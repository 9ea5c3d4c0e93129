"""The processes of simulated syncers, which merge what workers send and train nothing.

They are in no membership and pass no boundary. One that crashes returns with the state of its last
merge and an empty mailbox. They end when the workers have ended.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

from gossamer.comm.state import settle
from gossamer.errors import RunFailed
from gossamer.sim.boundaries import Cuts
from gossamer.sim.checkpoint import SavedPlace
from gossamer.sim.clock import end_of_instant, sleep_until_ns
from gossamer.sim.context import new_context
from gossamer.sim.faults.schedule import Crash
from gossamer.sim.run_state import Absence, RunState

T = TypeVar("T")


class Syncers:
    """All syncers of a run, at the places after the workers'."""

    def __init__(self, run: RunState, cuts: Cuts) -> None:
        self._run, self._cuts = run, cuts
        self._going_on: dict[int, int] = {}  # places of a resumed run: when each was saved

    def start(self) -> list[asyncio.Task[None]]:
        """Start a task for each syncer."""
        loop = self._run.loop
        return [loop.create_task(self._live(p), name=f"syncer-{p}") for p in self._run.syncers]

    def restore(self, place: int, saved: SavedPlace) -> None:
        """Put one back as it was, or away."""
        run = self._run
        blank = run.method.init_syncer(run.replicas[place], run.num_workers)
        run.syncer_states[place] = saved.state(type(blank))
        if saved.absence is None:
            self._going_on[place] = saved.time_ns
        else:
            run.syncer_absences[place] = saved.absence

    async def _live(self, place: int) -> None:
        run = self._run
        if place not in run.syncer_states:
            state = run.method.init_syncer(run.replicas[place], run.num_workers)
            run.syncer_states[place] = state
        while True:
            absence = run.syncer_absences.get(place)
            if absence is not None:
                if absence.return_ns is None:
                    return
                await sleep_until_ns(absence.return_ns)
                self._cuts.disturb()
                del run.syncer_absences[place]
                run.post.revive(place)
                for box in run.letters.boxes:
                    box.count_anew(place)
                    box.tell()
            crash = await self._run_process(place)
            self._cuts.disturb()
            run.syncer_absences[place] = Absence(crash.return_ns, "crashed")
            run.post.kill(place)
            run.letters.gone(place)
            reason = {"cause": "crash", "reason": "the syncer crashed"}
            run.report_loss({"worker": place, "time_s": run.loop.time(), **reason})

    async def _run_process(self, place: int) -> Crash:
        """Run a syncer's process until it crashes, and return that crash."""
        run = self._run
        ctx = new_context(
            run, self._cuts, place, members=lambda: run.membership.log, boundary=self._cuts.keep
        )
        if place in self._going_on:
            await sleep_until_ns(self._going_on.pop(place))
            # It may have merged because a worker had ended at this instant.
            await end_of_instant(run.loop)
            self._cuts.go_on(place)
            ctx.continues = True
        settle(run.syncer_states[place], run.replicas[place])
        ctx.encoding = run.method.encoding(run.syncer_states[place])
        work = run.method.run_syncer(ctx, run.syncer_states[place])
        crash = await until_crash(run, place, f"method-{place}", work)
        if crash is None:
            raise RunFailed(f"the syncer of {run.method.name} has ended by itself")
        return crash


async def until_crash(
    run: RunState, place: int, name: str, work: Coroutine[Any, Any, T]
) -> T | Crash:
    """Return the result of what a simulated process does, or its crash where that comes first."""
    crash, crashed = run.plan.next_crash(place, run.loop.time_ns()), list[Crash]()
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
