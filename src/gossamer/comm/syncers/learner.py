"""A learner's side of Decoupled DiLoCo's letters: it answers pulls, and applies updates."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import ClassVar, NamedTuple

from torch import Tensor

from gossamer.comm.context import OPTIONAL, MethodState
from gossamer.comm.syncers.downlink import KINDS, StepReceiver, sends_steps
from gossamer.comm.syncers.letters import (
    COUNTS,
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
    send_report,
)
from gossamer.comm.syncers.rule import MergeRule
from gossamer.comm.syncers.shards import (
    answer_pull,
    answer_restore,
    in_charge,
)
from gossamer.metrics import EFFECTIVE_STEPS, OVERWRITTEN_STEPS
from gossamer.mixing.fragments import Fragment
from gossamer.sharding import ShardedTensor
from gossamer.training.layout import gather, scatter, subtract_from_

_REPEAT_S, _REPEATS_MAX = 5.0, 32  # of a waiting learner's report: least pause; in a deadline
_SENT = "sent."  # in `residuals`, which no donor hands on: a fragment's values as they were sent
# Longer work beside the others' merges repeats their progress, so adding it would overshoot.
_ROUNDS_KEPT_MAX = 4

_Take = Callable[[Fragment, Letter], Awaitable[None]]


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
        step: own steps so far.
        owner: whose counters these are; another worker's after a donation.
        trained: tokens of all learners together, as last received, where the run ends by them.
        told: see `SharedRounds`.
        train_s: seconds of all own steps so far.
        settled_s: for each fragment, the part of `train_s` that was merged or discarded.
        owed: by fragment, the `_Pull` that is still to be answered.
        sent: by fragment, `steps`, `tokens` and `train_s` at the answer whose update is awaited.
        carried: by fragment, the steps that were kept when its last update came.
        lacking: by fragment, the global step of an update for which exact values are needed.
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


class _Pull(NamedTuple):
    """A syncer's request, at a global step, for the work on a version of a fragment."""

    syncer: int
    step: int
    version: int
    delay_max: int  # steps on that version for which the answer may be held back


class LearnerFragments:
    """One learner's fragments, by the paper's rule: an update overwrites, tau steps after its pull.

    Args:
        copy: a snapshot of the parameters [P], kept as they were after the last whole step, to
            answer pulls during the next one; None: pulls wait for the end of the step.

    Attributes:
        lock: held while vectors and their counters are changed or read, as `ctx.compute` may wait.
    """

    def __init__(
        self,
        ctx: LetterContext,
        state: LearnerState,
        rule: MergeRule,
        fragments: tuple[Fragment, ...],
        copy: Tensor | None,
    ) -> None:
        self.ctx = ctx
        self.state = state
        self.rule = rule
        self.fragments = fragments
        self.copy = copy
        self.lock = asyncio.Lock()
        self.likes = [state.anchor[: part.numel] for part in fragments]  # to check updates
        if not ctx.continues:
            state.heard.zero_()
            state.step_times = []
            state.told = [0, 0]
            state.asked.zero_()  # from its own checkpoint, so earlier pulls were its own too
            for p in state.sent:
                state.residuals.pop(_SENT + p, None)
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

    def _syncers_of(self, part: Fragment) -> tuple[int, ...]:
        """Return the syncers that can merge a fragment."""
        syncers = self.ctx.syncers
        return syncers if self.rule.beside else (syncers[part.index % len(syncers)],)

    def check_merges(self) -> None:
        """After the last round: spoil the result if merges have ceased, or never began."""
        has_merge = bool((self.state.versions > 0).any())
        for syncers in dict.fromkeys(map(self._syncers_of, self.fragments)):
            self.merges.check(syncers, has_merge=has_merge)

    def discard_unmerged(self) -> None:
        """Record the work that is lost with this learner: all that it has not sent."""
        state = self.state
        for part, settled_s in zip(self.fragments, state.settled_s, strict=True):
            *_, sent_s = state.sent.get(str(part.index), [settled_s])
            self._discard(part, state.train_s - sent_s)

    def _discard(self, part: Fragment, seconds: float) -> None:
        self.ctx.record("discarded_s", seconds * part.numel / self.state.anchor.numel())

    # ---------------------------------------------------------------------------------------- pulls

    async def serve(self) -> None:
        """Answer pulls with the parameters as of the last whole step."""
        seen = 0
        while True:
            async with self.lock:
                await self._answer_requests()
            seen = await self.ctx.mail(seen)

    async def end_round(self) -> None:
        """Send the answers that would else wait for the next round; call it with the `lock`."""

    async def _answer_requests(self) -> None:
        for syncer in self.ctx.syncers:
            pull = newest(self.ctx, syncer, "pull", numbers=1, within=range(len(self.fragments)))
            if pull is not None:
                (p,) = pull.note
                await self._answer(syncer, pull.step, self.fragments[p])
            await self._answer_restore(syncer)

    @property
    def _stepped(self) -> Tensor:
        """The parameters [P] as of the last whole step."""
        return self.ctx.replica.parameters if self.copy is None else self.copy

    async def _answer(self, syncer: int, step: int, part: Fragment) -> None:
        state = self.state
        p = part.index
        note = AnswerNote(int(state.versions[p]), int(state.steps[p]), int(state.tokens[p]))
        await self._send(syncer, step, part, note)
        state.pulled[p] = state.step
        # The steps of a syncer that is back from an old checkpoint begin there.
        if state.asked[p] < 0 or (step < state.asked[p] and self.ctx.rules.restores_any_merge):
            state.asked[p] = step

    async def _send(self, syncer: int, step: int, part: Fragment, note: AnswerNote) -> None:
        await self.ctx.refresh_parameters(part.slices)
        values = (self.state.anchor, self._stepped)
        await answer_pull(self.ctx, self.rule, part, values, note, syncer=syncer, step=step)

    async def _answered_values(self, part: Fragment) -> Tensor:
        """Return a copy of a fragment that has just been answered with."""
        return await self.ctx.compute(gather, self._stepped, part.slices)

    def _sent_values(self, part: Fragment, merged: int) -> Tensor | None:
        """Return the kept values of the answer that is in an update with `merged` own tokens."""
        _, tokens, _ = self.state.sent.get(str(part.index), (0, 0, 0))
        if self.ctx.rules.keeps_missed_steps and not 0 < merged == tokens:
            return None
        return self.state.residuals.get(f"{_SENT}{part.index}")

    async def _answer_restore(self, syncer: int) -> None:
        state = self.state
        lost = newest(self.ctx, syncer, "restore", numbers=1, within=range(len(self.fragments)))
        if lost is not None:
            (p,) = lost.note
            note = RestoreNote(int(state.versions[p]), state.trained)
            await answer_restore(self.ctx, lost, self.fragments[p], state.anchor, note)

    # -------------------------------------------------------------------------------------- updates

    async def receive(self) -> None:
        """Take the updates that have come and are due."""
        async with self.lock:
            await self._receive()

    async def _receive(self) -> None:
        syncers = self._senders()
        await self._read_updates(syncers, self.state.step, self._apply)
        if sends_steps(self.ctx):
            StepReceiver(self.ctx, self.state).ask(syncers, at_once=self.rule.in_step)

    def _senders(self) -> list[int]:
        """Return the syncer that sends each fragment's updates."""
        own = in_charge(self.ctx, self.ctx.worker) if self.rule.beside else None
        return [self._syncers_of(part)[0] if own is None else own for part in self.fragments]

    async def _read_updates(self, syncers: list[int], step: int, take: _Take) -> None:
        """Check and decode the updates that are due after an own step, and `take` each."""
        ctx = self.ctx
        if sends_steps(ctx):
            await self._read_steps(syncers, step, take)
            return
        # One look is cheaper than a poll for each fragment, but is not on older tapes.
        came = {p for *_, p in ctx.arrived()} if ctx.rules.works_beside_steps else None
        for part, pulled in zip(self.fragments, self.state.pulled.tolist(), strict=True):
            p = part.index
            if (came is not None and p not in came) or self._is_early(p, pulled, step):
                continue
            update = await newest_vector(
                ctx, syncers[p], "update", numbers=3, like=self.likes[p], part=p
            )
            if update is not None:
                await take(part, update)

    async def _read_steps(self, syncers: list[int], step: int, take: _Take) -> None:
        """Do as `_read_updates`, where updates are encoded steps."""
        steps = StepReceiver(self.ctx, self.state)
        # Sorted, a fragment's exact values come before the step that may follow from them.
        for syncer, kind, p in sorted(self.ctx.arrived()):
            if kind not in KINDS or p >= len(syncers) or syncer != syncers[p]:
                continue
            if not self._is_early(p, int(self.state.pulled[p]), step):
                update = await steps.take(syncer, kind, self.fragments[p])
                if update is not None:
                    await take(self.fragments[p], update)

    async def _apply(self, part: Fragment, update: Letter) -> None:
        """Note an update, and adopt its values if they are newer."""
        ctx, state, p = self.ctx, self.state, part.index
        # A syncer that is back from an old checkpoint repeats steps that nobody waits for.
        is_monotonic = self.rule.in_step and ctx.rules.restores_any_merge
        state.heard[p] = max(update.step, int(state.heard[p]) if is_monotonic else 0)
        state.pulled[p] = -1
        note = UpdateNote(*update.note)
        if note.version <= int(state.versions[p]):
            return
        await ctx.refresh_parameters(part.slices, to_write=True)
        await self._update(part, update.payload, self._merged_tokens(p, note))
        state.versions[p] = note.version

    def _merged_tokens(self, p: int, note: UpdateNote) -> int:
        """Return this learner's tokens that an update has, and the one before it had not."""
        # What was merged before the first pull came from an earlier process of this learner.
        is_mine = 0 <= int(self.state.asked[p]) <= note.merged_in
        is_new = note.merged_in > int(self.state.versions[p])
        return note.merged_tokens if is_mine and is_new else 0

    async def _update(self, part: Fragment, values: Tensor, merged: int) -> None:
        """Apply an update that has `merged` tokens of this learner."""
        state = self.state
        p = part.index
        await self.ctx.compute(self._write, part, values)
        self._settle(part, merged, int(state.steps[p]), int(state.tokens[p]), state.train_s)

    def _write(self, part: Fragment, values: Tensor, sent: Tensor | None = None) -> None:
        """Write an update to the anchor, and with the progress since `sent` to the parameters.

        `sent` is overwritten.
        """
        parameters = self.ctx.replica.parameters
        scatter(self.state.anchor, part.slices, values)
        if isinstance(parameters, ShardedTensor):  # each value is on its own rank now
            values = gather(self.state.anchor, part.slices)
        if sent is not None and not values.is_meta:
            values = subtract_from_(parameters, part.slices, sent).add_(values)
        if self.rule.blend:
            values = values.lerp(gather(parameters, part.slices), self.rule.blend)
        scatter(parameters, part.slices, values)
        if self.copy is not None:
            scatter(self.copy, part.slices, values)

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

    def _is_early(self, p: int, pulled: int, step: int) -> bool:
        """Return whether fragment p's update has to wait: it is due tau steps after its pull."""
        due_steps = self.rule.due_steps or 0
        if self.rule.in_step:
            return self.rule.schedule.steps_since(p, step) < due_steps
        return pulled >= 0 and step < pulled + due_steps

    async def await_due(self) -> None:
        """Wait, within the deadline, for the update of what was due tau steps ago."""
        ctx = self.ctx
        state = self.state
        seen = 0
        step = state.step - (self.rule.due_steps or 0)
        until_s = ctx.now() + ctx.deadline
        pause_s = max(_REPEAT_S, ctx.deadline / _REPEATS_MAX)
        p = self.rule.schedule.due(step)
        while p is not None and state.heard[p] < step and ctx.now() < until_s:
            before, seen = seen, await ctx.mail(seen, min(pause_s, until_s - ctx.now()))
            if seen == before and ctx.rules.syncers_catch_up:
                # A syncer that has restarted waits for this report, and no next one will come.
                send_report(ctx, state.step, StepTimes(state.step_times))
            await self.receive()


class OverlappedFragments(LearnerFragments):
    """One learner's fragments where an update comes when it can, and later steps are kept.

    See `gossamer.comm.syncers.overlap` for the syncer's side.
    """

    async def _answer_requests(self) -> None:
        for syncer, kind, p in self.ctx.arrived():
            if kind == "restore":
                await self._answer_restore(syncer)
            elif kind == "pull":
                # No note fits a fragment that does not exist, so its pull counts as damaged.
                within = COUNTS if p < len(self.fragments) else range(0)
                pull = newest(self.ctx, syncer, kind, numbers=2, part=p, within=within)
                if pull is not None:
                    self.state.owed[str(p)] = list(_Pull(syncer, pull.step, *pull.note))
        await self._answer_owed()

    async def _receive(self) -> None:
        await super()._receive()
        await self._answer_owed()

    async def _answer_owed(self) -> None:
        state = self.state
        for name in sorted(state.owed):
            p, pull = int(name), _Pull(*state.owed[name])
            if self._is_ready(p, pull):
                del state.owed[name]
                await self._answer(pull.syncer, pull.step, self.fragments[p])
                if state.versions[p] < pull.version and self.ctx.rules.keeps_missed_steps:
                    del state.residuals[_SENT + name]  # no merge takes work on an older version

    async def _answer(self, syncer: int, step: int, part: Fragment) -> None:
        state, p = self.state, part.index
        await super()._answer(syncer, step, part)
        state.residuals[f"{_SENT}{p}"] = await self._answered_values(part)
        state.sent[str(p)] = [int(state.steps[p]), int(state.tokens[p]), state.train_s]

    def _is_ready(self, p: int, pull: _Pull) -> bool:
        """Return whether this learner has trained enough on the version that is asked for."""
        state = self.state
        if int(state.versions[p]) < pull.version:
            # The pull has overtaken the update, unless that was sent before this learner came.
            return not state.heard[p] and str(p) not in state.sent
        # A pseudo-gradient of carried steps alone is stale, and the outer momentum would overshoot.
        carried = state.carried.get(str(p), 0)
        return int(state.steps[p]) - carried >= max(1, min(carried // 2, pull.delay_max))

    async def _update(self, part: Fragment, values: Tensor, merged: int) -> None:
        state = self.state
        name = str(part.index)
        sent, counters = self._sent_values(part, merged), state.sent.pop(name, None)
        state.residuals.pop(_SENT + name, None)
        if merged and sent is not None and counters is not None:
            steps, tokens, until_s = counters
            await self.ctx.compute(self._write, part, values, sent)
            self._settle(part, merged, int(steps), int(tokens), until_s)
        elif self.ctx.rules.keeps_missed_steps and state.steps[part.index]:
            await self._update_after_miss(part, values, merged)
        else:
            await super()._update(part, values, merged)
        state.carried[name] = int(state.steps[part.index])
        if name in state.owed and _Pull(*state.owed[name]).step <= state.heard[part.index]:
            del state.owed[name]  # its merge is over

    async def _update_after_miss(self, part: Fragment, values: Tensor, merged: int) -> None:
        """Apply an update without this process's answer, and keep its steps for the next merge.

        After a restart the update may have some of them already, which then count twice.
        """
        ctx, state, p = self.ctx, self.state, part.index
        if state.steps[p] > _ROUNDS_KEPT_MAX * self.rule.schedule.period:
            ctx.record(OVERWRITTEN_STEPS, float(state.steps[p]))
            await super()._update(part, values, merged)
            return
        received = await ctx.compute(gather, state.anchor, part.slices)
        await ctx.compute(self._write, part, values, received)
        self._settle(part, merged, 0, 0, state.settled_s[p])
