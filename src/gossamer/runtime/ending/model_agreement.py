"""The final average: the one model that all workers hold after their last rounds.

With the default method it is the syncers' last global weights, plus any steps that no merge has
taken. With the others it is the mean of the workers' weights, without the spoilt ones.

This is the end of a run in both runtimes. It follows the last checkpoint, which keeps each worker's
own weights for a longer run, and it is on no tape.

Merges go on after a learner's last round, yet it has to end with the syncers' last weights. While
it waits for the other learners, it applies the syncers' updates, which are encoded. Then it
compares versions, and fetches the fragments that are still stale. Fragments with unmerged work, and
those of a syncer that does not answer, are left to `final_average`.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress

from gossamer.comm.context import MethodState
from gossamer.comm.mixing.fragments import Fragment
from gossamer.decoupled.anchored_average import ROUNDS_KEPT_MAX
from gossamer.decoupled.learner import LearnerState
from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.messages import Update
from gossamer.decoupled.updates.downlink import UPDATES, StepReceiver
from gossamer.errors import Interrupted, PeerLost, TimedOut
from gossamer.methods.base import Method, state_of
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.ending.final_average import average_replicas
from gossamer.runtime.membership.protocol import View
from gossamer.runtime.transfer.fetch import REPEAT_S, Fetcher
from gossamer.runtime.transfer.syncer_link import syncers_of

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


async def agree_on_model(
    ctx: WorkerContext,
    method: Method,
    state: MethodState,
    *,
    view: Callable[[], View],
    still_training: Callable[[], Sequence[int]],
    is_spoilt: bool,
) -> tuple[int, ...]:
    """Give this worker the run's model, and return the workers whose work is all in it.

    Args:
        still_training: returns the learners to wait for; a change has to wake `ctx.mail`.
        is_spoilt: see `average_replicas`.

    Raises `Interrupted` if the worker is stopped or drained while it waits.
    """
    ctx.recorder = None
    layout, updates, seen = ctx.replica.layout, None, 0
    if method.starts_from_syncers(ctx.num_workers):
        fragments = method.lent_fragments(layout)
        updates = FinalUpdates(ctx, state_of(LearnerState, state), fragments, method.inner_steps)
    while ctx.syncers and still_training():
        if ctx.worker in view().leaving:
            raise Interrupted("shut down gracefully after its last round, before the final average")
        if updates is not None:
            await updates.apply_updates()
        with ctx.progress.waiting_for_letter():  # which holds nobody up, however long it takes
            seen = await ctx.mail(seen)
    began_s = ctx.now()
    if updates is not None:
        await updates.fetch_stale(syncers_of(ctx, method))
    ctx.end_method()
    last = ctx.planned_round(ctx.num_rounds)
    anchored = method.anchored(state, layout, ctx.num_workers)
    workers = await average_replicas(
        ctx, last, is_spoilt, ctx.spec.num_peers, anchored, state=state
    )
    ctx.record("final_model_s", ctx.now() - began_s)
    return workers
