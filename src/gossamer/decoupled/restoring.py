"""A syncer's way to the weights of a fragment that it lacks, after a restart or a takeover.

The learners have the global weights. One on the syncer's own machine sends them over no link, and
with them its newest logged updates, which learners that are away or behind will ask for. If another
learner has later merges, only those cross a link.

`Restorer` is the syncer's side, and `Lender` a learner's.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from gossamer.comm.codec.partial.formats import DENSE
from gossamer.comm.mixing.fragments import Fragment
from gossamer.comm.transfers import announced
from gossamer.decoupled.costs import MergeWork
from gossamer.decoupled.learner import LearnerState, accept
from gossamer.decoupled.letters import LOST, LetterContext
from gossamer.decoupled.messages import (
    Answer,
    LoggedUpdates,
    LogRequest,
    RestoredWeights,
    RestoreRequest,
    read,
    send,
)
from gossamer.decoupled.reports import Reports, warn_of_restoring
from gossamer.decoupled.syncer import GlobalModel
from gossamer.decoupled.token_budget import Tally
from gossamer.decoupled.updates.fragment_record import FragmentRecord
from gossamer.decoupled.updates.recovery import CATCHING_UP, GlobalWeights


@dataclass
class Restorer:
    """Fetches a syncer's missing weights from its learners.

    Args:
        moves_fragments: see `MergeRule`; a fragment without weights is then no loss.
    """

    ctx: LetterContext
    model: GlobalModel
    reports: Reports
    tally: Tally | None
    moves_fragments: bool = False

    @property
    def _weights(self) -> GlobalWeights:
        return self.model.updates.weights

    async def restore(self, part: Fragment, answers: Sequence[Answer]) -> bool:
        """Get the newest version of a fragment that the answers name; return whether it came."""
        shards = self.model.shards
        if not answers or shards.awaits_copy(part):
            return False
        is_takeover = self.moves_fragments and int(self._weights.versions[part.index]) == LOST
        received = await self._newest(part, answers)
        if received is None:
            return False
        if not is_takeover:
            warn_of_restoring(self.ctx, received.sender)
        if self.tally is not None:
            self.tally.raise_to(received.total_tokens)
        # In place of a learner that has gone, one with older values may have answered.
        return shards.version(part) >= max(answer.version for answer in answers)

    async def _newest(self, part: Fragment, answers: Sequence[Answer]) -> RestoredWeights | None:
        """Fetch the newest version that the answers name; return the last reply, if any came."""
        ahead = max(answers, key=self._suitability)
        request = RestoreRequest(step=ahead.step, fragment=part.index)
        neighbours = sorted(set(self.ctx.connected()).intersection(self.ctx.local_peers()))
        if neighbours:
            neighbour = ahead.sender if ahead.sender in neighbours else neighbours[0]
            await self._copy_log(neighbour, part, ahead.step)
            await self.ctx.spend(MergeWork.DISK, self._weights.num_bytes(part))  # about a socket's
            received = await self._fetch(neighbour, part, request)
            if received and received.version >= ahead.version:
                return received
        request = replace(request, held=await self._weights.held(part))
        num_bytes = self._weights.num_bytes(part)
        if int(self._weights.versions[part.index]) != LOST:  # it usually lacks a single update
            num_bytes = DENSE.num_bytes(part.numel)
        with announced(self.ctx, CATCHING_UP, num_bytes) as transfer:
            return await self._fetch(ahead.sender, part, request, transfer.advance)

    def _suitability(self, answer: Answer) -> tuple[int, int]:
        """Rank a learner as the source of lost weights: by its version, and then by its link."""
        return answer.version, self.ctx.link_rate(answer.sender)

    async def _copy_log(self, learner: int, part: Fragment, step: int) -> None:
        async def take(sender: int) -> LoggedUpdates | None:
            return read(self.ctx, LoggedUpdates, sender, part.index)

        request = LogRequest(step=step, fragment=part.index)
        for reply in await self.reports.restore(learner, request, take):
            await self.ctx.compute(self._weights.adopt_log, part, reply.payload, reply.entries)

    async def _fetch(
        self,
        learner: int,
        part: Fragment,
        request: RestoreRequest,
        on_bytes: Callable[[int], None] = lambda num_bytes: None,
    ) -> RestoredWeights | None:
        async def take(sender: int) -> RestoredWeights | None:
            reply = read(self.ctx, RestoredWeights, sender, part.index)
            if reply is None:
                return None
            on_bytes(reply.payload.nbytes)
            values = await self._weights.weights_in(part, reply)
            if values is None:  # a reply without news, so that the wait ends
                return replace(reply, version=LOST)
            return replace(reply, payload=values)

        replies = await self.reports.restore(learner, request, take)
        received = max(replies, key=lambda reply: reply.version, default=None)
        if received is None or received.version == LOST:
            return None
        await self.model.put_restored(part, received)
        return received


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
