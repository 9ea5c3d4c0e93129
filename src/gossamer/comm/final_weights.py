"""Merges go on after a learner's last round, yet it has to end with the syncers' last weights.

While it waits for the other learners, it applies the syncers' updates, which are encoded. Then it
compares versions, and fetches the fragments that are still stale. Fragments with unmerged work, and
those of a syncer that does not answer, are left to `gossamer.comm.final_average`.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from gossamer.comm.fetch import REPEAT_S, Fetcher, put_weights
from gossamer.comm.syncers.downlink import KINDS, StepReceiver, sends_steps
from gossamer.comm.syncers.learner import LearnerState
from gossamer.comm.syncers.letters import LetterContext, newest_vector
from gossamer.comm.syncers.messages import Weights
from gossamer.errors import PeerLost, TimedOut
from gossamer.mixing.final_model import ROUNDS_KEPT_MAX
from gossamer.mixing.fragments import Fragment

_TIMEOUT_SHARE = 1 / 8  # of the deadline: the other sites wait, and can stand in for a syncer


class FinalUpdates:
    """Keeps the weights of a learner that has done its rounds as new as the syncers'."""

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
        self._merged = {part.index: part for part in fragments if not state.tokens[part.index]}

    async def apply_updates(self) -> None:
        """Apply the updates that have come."""
        ctx, state = self._ctx, self._state
        for syncer, kind, p in sorted(ctx.arrived()):
            if kind in KINDS and (part := self._merged.get(p)):
                if sends_steps(ctx):
                    update = await StepReceiver(ctx, state).take(syncer, kind, part)
                else:
                    like = state.anchor[: part.numel]
                    update = await newest_vector(ctx, syncer, kind, numbers=3, like=like, part=p)
                if update is not None:
                    await self._adopt(
                        Weights(step=0, part=p, version=update.note[0], payload=update.payload)
                    )

    async def fetch_stale(self, syncers: Sequence[int]) -> None:
        """Fetch what the syncers have newer; `syncers` has the one to ask for each fragment."""
        async with self._ctx.task_group() as tasks:
            versions = {p: tasks.start(self._version_at(syncers[p], p)) for p in self._merged}
        seen = 0
        while any(kind in KINDS for _, kind, _ in self._ctx.arriving()):  # cheaper than a fetch
            await self.apply_updates()
            seen = await self._ctx.mail(seen, REPEAT_S)
        await self.apply_updates()
        with suppress(PeerLost, TimedOut):
            for p, version in versions.items():
                if version.result() > (held := int(self._state.versions[p])):
                    await self._adopt(await self._fetcher.fetch(syncers[p], p, held + 1))

    @property
    def _fetcher(self) -> Fetcher:
        return Fetcher(self._ctx, self._ctx.present_syncers, _TIMEOUT_SHARE * self._ctx.deadline)

    async def _version_at(self, syncer: int, p: int) -> int:
        with suppress(PeerLost, TimedOut):
            return await self._fetcher.version(syncer, p)
        return 0

    async def _adopt(self, weights: Weights) -> None:
        state, p = self._state, weights.part
        if weights.version <= state.versions[p]:
            return
        for vector in (state.anchor, self._ctx.replica.parameters):
            await self._ctx.compute(put_weights, vector, self._merged[p].slices, weights)
        state.versions[p] = weights.version
        if weights.version - state.heard.max() > ROUNDS_KEPT_MAX * self._round_steps:
            state.stale_steps = self._round_steps  # its buffers belong to far older weights
