"""Merges go on after a learner's last round, yet it has to end with the syncers' last weights.

While it waits for the other learners, it applies the syncers' updates, which are encoded. Then it
compares versions, and fetches the fragments that are still stale. Fragments with unmerged work, and
those of a syncer that does not answer, are left to `gossamer.runtime.transfer.final_average`.
"""

from collections.abc import Sequence
from contextlib import suppress

from gossamer.comm.mixing.anchored_average import ROUNDS_KEPT_MAX
from gossamer.comm.mixing.fragments import Fragment
from gossamer.decoupled.learner import LearnerState
from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.messages import Update
from gossamer.decoupled.updates.downlink import UPDATES, StepReceiver
from gossamer.errors import PeerLost, TimedOut
from gossamer.runtime.transfer.fetch import REPEAT_S, Fetcher

_TIMEOUT_SHARE = 1 / 8  # of the deadline: the other sites wait, and can stand in for a syncer


class FinalUpdates:
    """Keeps the anchor of a learner that has done its rounds as new as the syncers' weights."""

    def __init__(
        self,
        ctx: LetterContext,
        state: LearnerState,
        fragments: Sequence[Fragment],
        round_steps: int,
    ) -> None:
        self._ctx = ctx
        self._state = state
        self._round_steps = round_steps
        self._receiver = StepReceiver(ctx, state, list(state.records()))
        self._fetcher = Fetcher(ctx, ctx.present_syncers, _TIMEOUT_SHARE * ctx.deadline)
        self._merged = {part.index: part for part in fragments if not state.tokens[part.index]}

    async def apply_updates(self) -> None:
        """Apply the updates that have come."""
        ctx = self._ctx
        for syncer, kind, p in sorted(ctx.arrived()):
            if kind in UPDATES and (part := self._merged.get(p)):
                await self._adopt(await self._receiver.take(syncer, kind, part))

    async def fetch_stale(self, syncers: Sequence[int]) -> None:
        """Fetch what the syncers have newer; `syncers` has the one to ask for each fragment."""
        async with self._ctx.task_group() as tasks:
            versions = {p: tasks.start(self._version_at(syncers[p], p)) for p in self._merged}
        seen = 0
        while any(kind in UPDATES for _, kind, _ in self._ctx.arriving()):  # cheaper than a fetch
            await self.apply_updates()
            seen = await self._ctx.mail(seen, REPEAT_S)
        await self.apply_updates()
        held = self._state.versions
        stale = [self._merged[p] for p, version in versions.items() if version.result() > held[p]]
        with suppress(PeerLost, TimedOut):
            await self._fetcher.catch_up(self._receiver.weights, stale, syncers)
        for part in stale:
            self._note_version(int(held[part.index]))

    async def _version_at(self, syncer: int, p: int) -> int:
        with suppress(PeerLost, TimedOut):
            return await self._fetcher.version(syncer, p)
        return 0

    async def _adopt(self, weights: Update | None) -> None:
        state = self._state
        if weights is None or weights.version <= state.versions[p := weights.part]:
            return
        put = self._receiver.weights.put
        await self._ctx.compute(put, self._merged[p], weights.payload, weights.version)
        self._note_version(weights.version)

    def _note_version(self, version: int) -> None:
        state = self._state
        if version - state.heard.max() > ROUNDS_KEPT_MAX * self._round_steps:
            state.stale_steps = self._round_steps  # its buffers belong to far older weights
