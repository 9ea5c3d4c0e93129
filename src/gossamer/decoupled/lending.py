"""A learner's replies to a syncer that has lost weights; `restoring` is the syncer's side."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from gossamer.comm.mixing.fragments import Fragment
from gossamer.decoupled.learner import LearnerState, accept
from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.messages import (
    LoggedUpdates,
    LogRequest,
    RestoredWeights,
    RestoreRequest,
    read,
    send,
)
from gossamer.decoupled.updates.fragment_record import FragmentRecord
from gossamer.decoupled.updates.recovery import GlobalWeights


@dataclass
class Lender:
    """Sends syncers a learner's copy of the global weights, and its logged updates."""

    ctx: LetterContext
    state: LearnerState
    fragments: Sequence[Fragment]
    records: Sequence[FragmentRecord]
    weights: GlobalWeights
    _postponed: dict[int, RestoreRequest] = field(default_factory=dict, init=False)  # by syncer

    async def serve(self, syncer: int) -> None:
        """Answer a syncer's requests that have arrived."""
        ctx = self.ctx
        state = self.state
        wanted = read(ctx, LogRequest, syncer)
        if wanted and accept(ctx, state, wanted):
            p = wanted.fragment
            payload, entries = await ctx.compute(self.weights.newest_logged, self.fragments[p])
            logged = LoggedUpdates(step=wanted.step, part=p, payload=payload, entries=entries)
            send(ctx, syncer, logged)
        postponed = self._postponed.pop(syncer, None)
        request = read(ctx, RestoreRequest, syncer) or postponed
        if request and accept(ctx, state, request):
            p = request.fragment
            if self.records[p].update:  # the anchor is ahead of its version until the next turn
                self._postponed[syncer] = request
                return
            version = int(state.versions[p])
            total = state.trained
            payload, replay = await ctx.compute(self.weights.reply, self.fragments[p], request.held)
            restored = RestoredWeights(
                step=request.step,
                part=p,
                payload=payload,
                version=version,
                total_tokens=total,
                replay=replay,
            )
            send(ctx, syncer, restored)
