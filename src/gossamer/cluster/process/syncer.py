"""A syncer process: it merges the workers' results until the workers have ended.

It is not a member of rounds and passes no boundaries. It saves each merge to its disk before it
sends the result to the workers, and continues from there when it is started again. A syncer that
has lost its files starts again from a learner's values (`MethodState.note_lost`). One that was
killed before it had saved anything starts from the seed.
"""

from __future__ import annotations

import asyncio
import math
import time
from functools import partial
from pathlib import Path
from typing import Any

from gossamer.cluster.coordinator import client
from gossamer.cluster.job import Job, Work
from gossamer.cluster.net.certs import peer_name
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.process.base import Events, Process, silent
from gossamer.cluster.storage.checkpoint import SyncerCheckpoints
from gossamer.cluster.storage.remote import Home
from gossamer.cluster.storage.results import write_summary
from gossamer.comm.context import MethodState
from gossamer.comm.state import settle, state_tensors
from gossamer.errors import ConfigError, RunFailed
from gossamer.membership.protocol import Entry, Standing, Status
from gossamer.membership.records import Offer
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.state_transfer import digest
from gossamer.utils.run_files import syncer_folder

EVENT_EVERY_S = 1.0  # the shortest time between two events with its totals


class SyncerProcess(Process):
    """One syncer process, from joining to the end.

    Args:
        job: what is run; must equal the coordinator's.
        folder: for checkpoints; "{run}" in it stands for the beginning of the run's id.
        index: which of the syncers, from 0.
        events: called with each event, as (kind, fields).

    Raises `ConfigError` if the method has no such syncer.
    """

    role = "syncer"
    finished = "the workers have ended"

    _checkpoints: SyncerCheckpoints

    def __init__(
        self,
        job: Work,
        link: ProcessLink,
        *,
        folder: Path,
        index: int = 0,
        events: Events = silent,
    ) -> None:
        count = job.method.num_syncers
        if not 0 <= index < count:
            raise ConfigError(
                f"{job.method.name} has {count} syncers (from 0), there is no syncer {index}"
            )
        super().__init__(job.on_host() if isinstance(job, Job) else job, link, events)
        self.index = index
        self._home = Home(folder)
        self.peer_id = job.training.workers + index
        self._last_event_s = -math.inf

    def stop(self) -> None:
        """End soon, after an event with the totals so far, which a resumed run adds up."""
        super().stop()
        if self._in_method:
            self._events("stopped", self.totals())

    def _take_peer_id(self, status: Status) -> None:
        name = syncer_folder(Path(), self.index).name
        root = self._use_folder(self._home, name, stem=SyncerCheckpoints.stem)
        self._checkpoints = SyncerCheckpoints(root, self.run_id, warn=self._warn)

    def _offer(self) -> Offer:
        self._checkpoints.sweep()
        return self._checkpoints.offer()

    def _works_without_coordinator(self) -> bool:
        """Return whether letters still arrive. If none do, the workers may have ended."""
        quiet_s = time.monotonic() - self._transport.mailbox.arrived_at_s
        return super()._works_without_coordinator() and quiet_s < client.AWAY_PATIENCE_S

    async def _report(self) -> None:
        """Report to the coordinator; waiting for letters counts as progress."""
        progress = self.progress
        while True:
            await asyncio.sleep(self._report_every_s)
            progress.counter += progress.is_waiting
            standing = Standing(
                round_started=-1,
                rounds_completed=progress.rounds_completed,
                progress=progress.counter,
                busy=progress.busy_with(),
                bytes_sent=progress.ledger.total(),
            )
            await self._send(standing)

    async def _idle(self) -> None:
        # Before it joins again: letters that come after that are for its next run of the method.
        self._transport.begin_letters()
        await super()._idle()

    async def _get_model(self, entry: Entry) -> bool:
        """Set the replica, unless the job has built it; return False if the run ends first."""
        return True

    async def _enter(self) -> MethodState | None:
        """Return the state to continue from; None if the run is over."""
        entry = await self._entry()
        if entry.start == "over":
            return None
        self.progress.start_clock()
        if not await self._get_model(entry):
            return None
        init = partial(self.job.method.init_syncer, self._replica, self.job.training.workers)
        state = await self._in_thread("making its first state", init)
        if entry.start == "checkpoint":
            state = await self._in_thread("loading a merge", self._checkpoints.load, state)
            self._events("back", {"merge": entry.round})
        else:
            if entry.start == "learners":
                state.note_lost()
                self._warn(
                    f"{self.root} has no checkpoint of the run: this syncer starts again from the "
                    f"values that the others have"
                )
            self._checkpoints.forget()
            await self._save(state)  # so that there is one to come back with
        self.progress.rounds_completed = 1  # see `gossamer.membership.records.MemberRecord`
        return state

    async def _run_method(self, state: MethodState) -> None:
        """Merge until the workers have ended. Raises `OutOfSync` if this syncer was evicted."""
        settle(state, self._replica)
        ctx = self._new_context()
        ctx.encoding = self.job.method.encoding(state)
        work = self.job.method.run_syncer(ctx, state)
        with self._taped(ctx, merge=max(self._checkpoints.numbers())):
            await self._follow(asyncio.create_task(work, name="method"))

    async def _follow(self, method: asyncio.Task[None]) -> None:
        try:
            while not method.done():
                self._changed.clear()
                if self._out_of_sync is not None:
                    raise self._out_of_sync
                if self._newest_view().phase == "ended":
                    return
                await self._done_or_changed(method)
            method.result()
            raise RunFailed(f"the syncer of {self.job.method.name} has ended by itself")
        finally:
            method.cancel()
            await asyncio.wait([method])

    async def _save(self, state: MethodState) -> int:
        # For a small model one file is faster than a link for each part.
        parts = self.job.method.syncer_parts(state, self._replica.layout) if self._is_large else {}
        return await self._in_thread("saving a merge", self._checkpoints.save, state, parts)

    async def _boundary(self, ctx: WorkerContext, state: MethodState) -> None:
        """Save a merge before its result is sent."""
        number = await self._save(state)
        self.progress.counter += 1
        if time.monotonic() - self._last_event_s >= EVENT_EVERY_S:
            self._last_event_s = time.monotonic()
            self._events("merged", {"merge": number, **self.totals()})

    def totals(self) -> dict[str, Any]:
        """Return the sums for the summary. Times are 0, as a syncer does not train."""
        return {
            **self.progress.totals(),
            "time_s": 0.0,
            "train_time_s": 0.0,
            "blocked_time_s": 0.0,
        }

    def _finish(self, state: MethodState) -> dict[str, Any]:
        """Write the syncer's summary to its folder, and return it."""
        summary = {
            "schema_version": 1,
            "syncer": self.index,
            "run_id": self.run_id,
            "method": self.job.method.name,
            "merges": max(self._checkpoints.numbers(), default=0),
            "digest": _digest(state),
            **self.totals(),
        }
        assert self.root is not None
        write_summary(self.root, summary)
        return summary

    @property
    def name(self) -> str:
        """Return the syncer's name, as in its certificate."""
        return peer_name(self.peer_id, self.job.training.workers)


def _digest(state: MethodState) -> str | None:
    return digest(list(state_tensors(state).values()))
