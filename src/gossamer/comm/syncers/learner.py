"""A learner's side of Decoupled DiLoCo's letters: it answers pulls, and applies updates."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from typing import ClassVar

from torch import Tensor

from gossamer.comm.context import OPTIONAL, MethodState
from gossamer.comm.syncers.downlink import KINDS, StepReceiver, sends_steps
from gossamer.comm.syncers.letters import (
    Letter,
    LetterContext,
    newest,
    newest_vector,
)
from gossamer.comm.syncers.notes import AnswerNote, RestoreNote, UpdateNote
from gossamer.comm.syncers.reports import (
    MergeWatch,
    StepTimes,
    Unmerged,
)
from gossamer.comm.syncers.rule import MergeRule
from gossamer.comm.syncers.shards import (
    answer_restore,
    in_charge,
)
from gossamer.comm.syncers.token_budget import RoundLength
from gossamer.metrics import EFFECTIVE_STEPS
from gossamer.mixing.fragments import Fragment
from gossamer.mixing.merge import APART_STEPS
from gossamer.sharding import ShardedTensor
from gossamer.training.layout import gather, scatter
from gossamer.training.replica import TrainReport

SENT = "sent."  # in `residuals`, which no donor hands on: a fragment's values as they were sent

Take = Callable[[Fragment, Letter], Awaitable[None]]


@dataclass(kw_only=True)
class LearnerState(MethodState):
    """The values last received by a learner [P], and counters of each fragment, int64.

    Args:
        steps, tokens: done on the fragment, and in no update that was received.
        versions: the version of the fragment as received: the global step of its last merge.
        pulled: own step after which it was read for a merge whose update is not here yet; else -1.
        heard: the global step of the newest update of it.
        asked: the global step of the first pull since this learner (re)joined; -1: none.
        step_times: seconds of the last steps.
        step: own steps so far, and those for whose time it has waited for a last merge.
        owner: whose counters these are; another worker's after a donation.
        trained: tokens of all learners together, as last received, where the run ends by them.
        told: see `SharedRounds`.
        train_s: seconds of all own steps so far.
        settled_s: for each fragment, the part of `train_s` that was merged or discarded.
        owed: by fragment, the `Pull` that is still to be answered.
        sent: by fragment, `steps`, `tokens` and `train_s` at the answer whose update is awaited.
        carried: by fragment, the steps that were kept when its last update came.
        lacking: by fragment, the global step of an update for which exact values are needed.
        stale_steps: steps until its buffers count in a final model, after overwritten work.
        speedup_percent: `Replica.speedup` in the newest pull; 0 before the first.
        buffers_sent: by chunk of the buffers, what `LearnerBuffers` knows of its last letter.
    """

    update_base: ClassVar[str] = "anchor"

    anchor: Tensor
    steps: Tensor
    tokens: Tensor
    versions: Tensor
    pulled: Tensor
    heard: Tensor
    asked: Tensor
    step_times: list[float] = field(default_factory=list)
    step: int = 0
    owner: int = -1
    trained: int = 0
    told: list[int] = field(default_factory=lambda: [0, 0])
    train_s: float = 0.0
    settled_s: list[float] = field(default_factory=list)
    owed: dict[str, list[int]] = field(default_factory=dict)
    sent: dict[str, list[float]] = field(default_factory=dict)
    carried: dict[str, int] = field(default_factory=dict)
    lacking: dict[str, int] = field(default_factory=dict, metadata=OPTIONAL)
    stale_steps: int = field(default=0, metadata=OPTIONAL)
    speedup_percent: int = field(default=0, metadata=OPTIONAL)
    buffers_sent: dict[str, dict[str, int]] = field(default_factory=dict, metadata=OPTIONAL)


class Learner(ABC):
    """A learner's rounds, counters and letters, under either rule.

    Attributes:
        lock: held while vectors and their counters are changed or read, as `ctx.compute` may wait.
    """

    def __init__(
        self,
        ctx: LetterContext,
        state: LearnerState,
        rule: MergeRule,
        fragments: tuple[Fragment, ...],
    ) -> None:
        self.ctx = ctx
        self.state = state
        self.rule = rule
        self.fragments = fragments
        self.lock = asyncio.Lock()
        self.likes = [state.anchor[: part.numel] for part in fragments]  # to check updates
        if not ctx.continues:
            state.heard.zero_()
            state.step_times = []
            state.told = [0, 0]
            state.asked.zero_()  # from its own checkpoint, so earlier pulls were its own too
            for p in state.sent:
                state.residuals.pop(SENT + p, None)
            state.owed, state.sent, state.carried = {}, {}, {}
            state.lacking = {}
        if state.owner != ctx.worker:  # a donor's state: the donor reports that work
            state.owner = ctx.worker
            state.steps.zero_()
            state.tokens.zero_()
            state.pulled.fill_(-1)
            state.asked.fill_(-1)
            state.settled_s = []
        state.settled_s = state.settled_s or [state.train_s] * len(fragments)
        self.unmerged = Unmerged(ctx, has_due_steps=rule.due_steps is not None)
        self.merges = MergeWatch(ctx, rule.schedule.period)
        self.times = StepTimes(state.step_times)
        self.length = RoundLength(ctx, state, rule)

    @abstractmethod
    async def train(self, round_index: int) -> None:
        """Do a round's steps, and meanwhile answer pulls and apply updates."""

    @abstractmethod
    async def receive(self) -> None:
        """Apply the updates that have come and are due, between steps."""

    async def run(self) -> None:
        """Do all rounds."""
        ctx = self.ctx
        kept = "lost"  # what becomes of tokens that no merge has had
        is_in_round = False  # at a boundary a learner is saved, and may resume with its work
        if not ctx.continues:
            await self.receive()  # updates may have been merged during the state transfer
        try:
            async for round_ in ctx.rounds(self.state):
                is_in_round = True
                self.length.begin_round(round_.index)
                await self.train(round_.index)
                self.unmerged.end_round(round_.index)
                is_in_round = False
            self.length.check()
            self._check_merges()
            kept = "pending"  # they reach the final model from this replica
        finally:
            if is_in_round:
                self._discard_unmerged()
            ctx.record(f"{kept}_tokens", float(self.state.tokens.sum()))

    def _newest_pull(self, syncer: int, numbers: int, within: range, p: int = 0) -> Letter | None:
        """Take a pull whose note has so many `numbers`, beside a speedup."""
        if not self.rule.tells_speedup:
            return newest(self.ctx, syncer, "pull", numbers=numbers, part=p, within=within)
        pull = newest(self.ctx, syncer, "pull", numbers=numbers + 1, part=p)
        if pull is None or pull.note[0] not in within:
            return None
        self.state.speedup_percent = pull.note[-1]
        return replace(pull, note=pull.note[:-1])

    def _show_speedup(self) -> None:
        """Give the replica the newest speedup; between steps, so that a replay has the same."""
        if self.rule.tells_speedup:
            self.ctx.replica.speedup = max(1.0, self.state.speedup_percent / 100)

    def _count(self, report: TrainReport, seconds: float) -> None:
        state = self.state
        # No more can be discarded than was counted as useful.
        state.train_s += seconds if report.useful_s is None else report.useful_s
        state.step += report.num_steps
        state.stale_steps = max(0, state.stale_steps - report.num_steps)
        state.steps += report.num_steps
        state.tokens += report.num_samples

    def _syncers_of(self, part: Fragment) -> tuple[int, ...]:
        """Return the syncers that can merge a fragment."""
        syncers = self.ctx.syncers
        return syncers if self.rule.beside else (syncers[part.index % len(syncers)],)

    def _check_merges(self) -> None:
        """After the last round: spoil the result if merges have ceased, or never began."""
        has_merge = bool((self.state.versions > 0).any())
        third = self.ctx.num_rounds * self.rule.schedule.period // 3
        harmless = min(APART_STEPS, third) if self.rule.due_steps is None else 0
        for syncers in dict.fromkeys(map(self._syncers_of, self.fragments)):
            self.merges.check(syncers, has_merge=has_merge, harmless_steps=harmless)

    def _discard_unmerged(self) -> None:
        """Record the work that is lost with this learner: all that it has not sent."""
        state = self.state
        for part, settled_s in zip(self.fragments, state.settled_s, strict=True):
            *_, sent_s = state.sent.get(str(part.index), [settled_s])
            self._discard(part, state.train_s - sent_s)

    def _discard(self, part: Fragment, seconds: float) -> None:
        self.ctx.record("discarded_s", seconds * part.numel / self.state.anchor.numel())

    # ---------------------------------------------------------------------------------------- pulls

    def _note_answer(self, p: int, step: int) -> AnswerNote:
        """Note that fragment p is read now, for the pull of a global step."""
        state = self.state
        state.pulled[p] = state.step
        # The steps of a syncer that is back from an old checkpoint begin there.
        if state.asked[p] < 0 or (step < state.asked[p] and self.ctx.rules.restores_any_merge):
            state.asked[p] = step
        return AnswerNote(int(state.versions[p]), int(state.steps[p]), int(state.tokens[p]))

    async def _payload_of(self, part: Fragment, values: Tensor) -> Tensor:
        """Return the payload of an answer with a fragment's copy; see `answer_pull`."""
        encoding = self.ctx.encoding

        def encoded() -> Tensor:
            difference = gather(self.state.anchor, part.slices)
            if not values.is_meta:
                difference.sub_(values)
            return encoding.posted(str(part.index), difference)

        return values if encoding.is_exact else await self.ctx.compute(encoded)

    async def _answer_restore(self, syncer: int) -> None:
        state = self.state
        lost = newest(self.ctx, syncer, "restore", numbers=1, within=range(len(self.fragments)))
        if lost is not None:
            (p,) = lost.note
            note = RestoreNote(int(state.versions[p]), state.trained)
            await answer_restore(self.ctx, lost, self.fragments[p], state.anchor, note)

    # -------------------------------------------------------------------------------------- updates

    async def _receive_updates(self, take: Take, *, waits: bool) -> None:
        """Read the updates that are due, and ask for the values that could not follow."""
        syncers = self._senders()
        await self._read_updates(syncers, take)
        if sends_steps(self.ctx):
            StepReceiver(self.ctx, self.state).ask(syncers, at_once=waits)

    def _senders(self) -> list[int]:
        """Return the syncer that sends each fragment's updates."""
        own = in_charge(self.ctx, self.ctx.worker) if self.rule.beside else None
        return [self._syncers_of(part)[0] if own is None else own for part in self.fragments]

    async def _read_updates(self, syncers: list[int], take: Take) -> None:
        """Check and decode the updates that are due, and `take` each."""
        for syncer, kind, p in self._letters(syncers):
            if kind in KINDS and syncer in syncers[p : p + 1] and not self._is_early(p):
                await self._read_update(syncer, kind, self.fragments[p], take)

    def _letters(self, syncers: list[int]) -> list[tuple[int, str, int]]:
        """Return sender, kind and part of the letters to look at, in their order."""
        # Sorted, a fragment's exact values come before the step that may follow from them.
        return sorted(self.ctx.arrived())

    async def _read_update(self, syncer: int, kind: str, part: Fragment, take: Take) -> None:
        ctx, p = self.ctx, part.index
        if sends_steps(ctx):
            update = await StepReceiver(ctx, self.state).take(syncer, kind, part)
        else:
            update = await newest_vector(ctx, syncer, kind, numbers=3, like=self.likes[p], part=p)
        if update is not None:
            await take(part, update)

    def _merged_tokens(self, p: int, note: UpdateNote) -> int:
        """Return this learner's tokens that an update has, and the one before it had not."""
        # What was merged before the first pull came from an earlier process of this learner.
        is_mine = 0 <= int(self.state.asked[p]) <= note.merged_in
        is_new = note.merged_in > int(self.state.versions[p])
        return note.merged_tokens if is_mine and is_new else 0

    def _write_anchor(self, part: Fragment, values: Tensor) -> Tensor:
        """Write an update to the anchor, and return its values."""
        anchor = self.state.anchor
        scatter(anchor, part.slices, values)
        # In a site each value is on its own rank now.
        return gather(anchor, part.slices) if isinstance(anchor, ShardedTensor) else values

    def _settle(self, part: Fragment, merged: int, steps: int, tokens: int, until_s: float) -> None:
        """Take the work that an update has replaced off the counters; `merged` tokens are in it."""
        state = self.state
        p = part.index
        # Below zero where an update came between answer and merge: those counted as discarded.
        self.ctx.record("discarded_tokens", float(tokens - merged))
        overwritten = (1 - self.rule.blend) * (1 - merged / max(1, tokens))
        self._discard(part, overwritten * (until_s - state.settled_s[p]))
        self.ctx.encoding.settle(str(p), is_merged=merged > 0)
        if merged and steps and state.versions[p]:  # first merges come early, one after the other
            self.ctx.record(EFFECTIVE_STEPS, float(steps))
        if merged:
            self.unmerged.merged(p)
        else:
            self.unmerged.missed(p)
        self.merges.merged(self._syncers_of(part))
        state.steps[p] -= steps
        state.tokens[p] -= tokens
        state.settled_s[p] = until_s

    @abstractmethod
    def _is_early(self, p: int) -> bool:
        """Return whether fragment p's update has to stay in the letterbox for now."""
