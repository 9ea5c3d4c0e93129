"""The learner of Decoupled DiLoCo's default rule; `overlap` has the syncer's side.

It trains in turns (`gossamer.training.turn`). A turn begins by adding the updates that have come,
and by copying the fragments that were pulled. During its steps a second task checks, encodes and
sends those copies, and decodes further updates. That task never touches the parameters: it ends
the turn when it needs them. Between two turns there is no arithmetic.

A copy that the guard suspects is not sent. The guard then checks all parameters, and perhaps
restores them, and the fragment is copied anew.

Before its last boundary, at the run's end or at a stop or drain, it asks for a *last merge* of each
fragment with unmerged steps, and waits for the updates.
"""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from torch import Tensor

from gossamer.comm.shown import check_finite
from gossamer.comm.syncers.buffer_merges import LearnerBuffers
from gossamer.comm.syncers.learner import SENT, Learner, LearnerState, Take
from gossamer.comm.syncers.letters import COUNTS, NOTHING, Letter, LetterContext
from gossamer.comm.syncers.notes import WHOLE_RUN, AnswerNote, PaceNote, UpdateNote
from gossamer.comm.syncers.reports import StepTimes, send_report
from gossamer.comm.syncers.rule import MergeRule
from gossamer.comm.syncers.shards import post_answer
from gossamer.comm.traffic import CONTROL
from gossamer.metrics import OVERWRITTEN_STEPS
from gossamer.mixing.final_model import ROUNDS_KEPT_MAX
from gossamer.mixing.fragments import Fragment
from gossamer.mixing.interval import merge_cost_s, merge_interval
from gossamer.mixing.schedule import Schedule
from gossamer.training.layout import gather
from gossamer.training.replica import TrainReport
from gossamer.training.turn import Turn, Write

_REPORT_S = 0.3  # between two reports; a syncer takes a second's silence for jitter
_COUNTS_PER_ROUND = 8  # at least, where the run's tokens set the learning rate and the end


class Pull(NamedTuple):
    """A syncer's request, at a global step, for the work on a version of a fragment."""

    syncer: int
    step: int
    version: int
    delay_max: int  # steps on that version for which the answer may be held back


@dataclass
class _Answer:
    """An answer that has yet to be sent; it has `values` once its turn has copied them."""

    pull: Pull
    note: AnswerNote
    values: Tensor | None = None


class _Update(NamedTuple):
    """An update that is in the anchor, and has yet to reach the parameters.

    Args:
        merged: this learner's tokens in it.
        settled: the steps, tokens and training time that it stands for; None: all so far.
    """

    version: int
    write: Write
    merged: int
    settled: list[float] | None


class DefaultLearner(Learner):
    """A learner whose updates come when they can, and which keeps the steps that they lack."""

    def __init__(
        self,
        ctx: LetterContext,
        state: LearnerState,
        rule: MergeRule,
        fragments: tuple[Fragment, ...],
    ) -> None:
        super().__init__(ctx, state, rule, fragments)
        self._answers: dict[int, _Answer] = {}  # by fragment, as are the updates
        self._updates: dict[int, _Update] = {}
        self._decoding: int | None = None  # the fragment whose anchor is being written
        self._has_suspect = False
        self._is_idle = False  # it waits for its last merge
        self._steps_here = 0  # since the method began
        self._has_work = asyncio.Event()
        self._buffers = LearnerBuffers(ctx, state, rule.schedule.period)
        self._has_buffers = False  # to receive
        self._merge_s = merge_cost_s(
            state.anchor.numel(), len(fragments), is_on_cpu=ctx.rules.trains_on_cpu
        )
        self._turn = Turn()
        self._turn_began = 0  # `state.step` at its start

    async def train(self, round_index: int) -> None:
        await self._buffers.send()
        await self._train_round()
        await self._merge_rest(round_index + 1)
        while self.length.steps_left():  # its data order has examples again, of overwritten steps
            await self._train_round()
            await self._merge_rest(round_index + 1)

    async def _train_round(self) -> None:
        self._has_buffers = self._buffers.have_come()
        async with self.ctx.task_group() as tasks:
            beside = tasks.start(self._listen()), tasks.start(self._work())
            while self.length.steps_left() and not any(task.done() for task in beside):
                if self._has_suspect:
                    async with self.lock:
                        await self._finish_work()
                    self._has_work.set()
                await self._take_turn(self.length.steps_left())
            async with self.lock:  # work that was begun is finished
                for task in beside:
                    task.cancel()
        await self._finish_work()

    async def receive(self) -> None:
        has_written = True
        while has_written:  # further letters may follow from an update
            await self._read_letters(is_training=False)
            has_written = bool(self._updates)
            await self._finish_work()

    async def _finish_work(self) -> None:
        """Apply the decoded updates and send the copied answers, so that the state is whole."""
        await self._send_answers()
        if self._updates:
            await self.ctx.take_turn(Turn(writes=self._take_writes()))
        for p, suspect in list(self._answers.items()):
            slices = self.fragments[p].slices
            await self.ctx.refresh_parameters(slices)
            self._begin_answer(p, suspect.pull)
            values = await self.ctx.compute(gather, self.ctx.replica.parameters, slices)
            await self.ctx.compute(check_finite, self.ctx, values, "fragment")
            await self._send(p, values)
        self._has_suspect = False

    # ------------------------------------------------------------------------------- the last merge

    async def _merge_rest(self, boundary: int) -> None:
        """If this learner ends at that boundary, wait until the syncers have all of its steps."""
        ctx, state = self.ctx, self.state
        if not ctx.ends_at(boundary):
            return
        step_s = self._step_s
        idle_steps = math.ceil(_REPORT_S / step_s)
        patience_s = ctx.deadline + 3 * max(
            self.merges.longest_s, self.rule.schedule.period * step_s
        )
        asked: dict[int, int] = {}
        since_s = began_s = ctx.now()
        seen, report_at_s = 0, began_s + idle_steps * step_s
        self._is_idle = True
        while ctx.ends_at(boundary):
            tokens = int(state.tokens.sum())
            await self.receive()
            await self._take_turn(0)
            await self._finish_work()
            now_s = ctx.now()
            since_s = now_s if state.tokens.sum() < tokens else since_s
            if not (unmerged := self._awaited_versions()) or now_s > since_s + patience_s:
                break
            if now_s > since_s + ctx.deadline:
                text = f"worker {ctx.worker} waits up to {patience_s:.0f} s for its last merge"
                ctx.warn_once("last merge", f"{text}: a syncer, or the link to it, is slow")
            if now_s >= report_at_s:  # a syncer's timeouts go by the steps in reports
                state.step += idle_steps
                self._report()
                asked, report_at_s = {}, now_s + idle_steps * step_s
            self._ask_for_merges(sorted(unmerged.items() - asked.items()))
            asked = unmerged
            seen = await ctx.mail(seen, max(report_at_s - now_s, 1e-6))
        self._is_idle = False
        ctx.record("last_merge_s", ctx.now() - began_s)

    def _awaited_versions(self) -> dict[int, int]:
        """Return the version of each fragment with unmerged work whose syncer is there."""
        state, present = self.state, set(self.ctx.present_syncers())
        return {
            part.index: int(state.versions[part.index])
            for part in self.fragments
            if state.tokens[part.index] > 0 and present.intersection(self._syncers_of(part))
        }

    def _ask_for_merges(self, versions: list[tuple[int, int]]) -> None:
        for p, version in versions:
            step = self.state.step + version  # grows with either, as only newer letters count
            for syncer in self._syncers_of(self.fragments[p]):
                self.ctx.post(
                    syncer, "last", NOTHING, step=step, part=p, note=(version,), traffic=CONTROL
                )

    # ---------------------------------------------------------------------------------------- turns

    async def _take_turn(self, limit: int) -> None:
        """Hand the model over, for the work that is due and then at most `limit` steps."""
        state, buffers = self.state, None
        if limit and self._has_buffers:
            buffers = await self._buffers.receive()
            self._has_buffers = self._buffers.have_come()
        writes = self._take_writes()
        self._take_pulls()
        self._show_speedup()
        due = [p for p, steps in self._steps_to_answers().items() if steps <= 0]
        answers = [self._begin_answer(p, Pull(*state.owed.pop(str(p)))) for p in due]
        if not (limit or writes or due):
            return

        def on_copied(copies: list[Tensor]) -> None:
            for answer, values in zip(answers, copies, strict=True):
                answer.values = values
            self._has_work.set()

        if self.length.is_counted:
            limit = min(limit, self._steps_to_report())
        self._turn_began = state.step
        self._turn = Turn(
            writes=writes,
            buffers=buffers,
            reads=[self.fragments[p].slices for p in due],
            on_copied=on_copied,
            limit=limit,
            tell_at=self._steps_to_report(),
            on_steps=self._on_steps,
        )
        if writes:  # letters may have waited for them
            self._has_work.set()
        del writes
        self._limit_turn()
        await self.ctx.take_turn(self._turn)
        if limit and state.step == self._turn_began:  # a program's loop has ended
            self.length.add(1, 0)

    def _limit_turn(self) -> None:
        """Let the turn end as soon as an update or a pull needs the model."""
        steps = min(self._steps_to_answers().values(), default=self._turn.limit)
        if self._updates or self._has_suspect or self._has_buffers or not self.length.steps_left():
            steps = 0
        self._turn.limit = min(self._turn.limit, max(1, self.state.step - self._turn_began + steps))

    def _on_steps(self, report: TrainReport, seconds: float) -> None:
        is_report_due = report.num_steps >= self._steps_to_report()
        if report.num_steps:
            self.times.add(seconds / report.num_steps)
        self._count(report, seconds)
        self._steps_here += report.num_steps
        self.merges.step(report.num_steps)
        if self.rule.is_frequent:
            intervals = int(self.state.steps.max()) / (2 * self._interval)
            self.ctx.replica.update_scale = math.sqrt(max(1.0, intervals))
        if is_report_due:
            self._report()
        self.length.add(report.num_steps, report.num_samples)
        self._turn.tell_at = self.state.step - self._turn_began + self._steps_to_report()
        self._limit_turn()

    @property
    def _step_s(self) -> float:
        return max(1e-6, self.times.median_ns() / 1e9) if self.state.step_times else _REPORT_S

    @property
    def _interval(self) -> int:
        """The steps between two merges of a fragment, if the links allow it."""
        period = self.rule.schedule.period
        if not self.rule.is_frequent:
            return period
        return merge_interval(period, self.ctx.num_rounds, self._merge_s / self._step_s)

    def _report(self) -> None:
        ctx, pace = self.ctx, tuple[int, ...]()
        if self.rule.is_frequent:
            run_steps = ctx.num_rounds * self.rule.schedule.period
            share = ctx.replica.share_of_run or ctx.replica.steps_completed / run_steps
            pace = PaceNote(self._interval, round(share * WHOLE_RUN))
        send_report(ctx, self.state.step, StepTimes([self._step_s]), *pace)

    def _steps_to_report(self) -> int:
        """Return the steps until the next report: by time, or as a fragment falls due."""
        step, schedule = self.state.step, Schedule(len(self.fragments), self._interval)
        if not self.state.step_times:
            return 1
        every = math.ceil(_REPORT_S / self._step_s)
        if self.length.is_counted:
            every = max(1, min(every, self.rule.schedule.period // _COUNTS_PER_ROUND))
        return min(every - step % every, schedule.steps_to_next(step))

    # ----------------------------------------------------------------------------- beside the steps

    async def _listen(self) -> None:
        seen = 0
        while True:
            self._has_work.set()
            seen = await self.ctx.mail(seen)

    async def _work(self) -> None:
        while await self._has_work.wait():
            async with self.lock:
                self._has_work.clear()
                await self._send_answers()
                await self._read_letters(is_training=True)
                self._has_buffers = self._buffers.have_come()
                self._limit_turn()

    async def _read_letters(self, *, is_training: bool) -> None:
        if not self._has_suspect:  # the guard needs the anchor as it is
            await self._receive_updates(
                partial(self._decode, is_training=is_training), waits=self._is_idle
            )
        for syncer in self.ctx.syncers if not self._updates else ():
            await self._answer_restore(syncer)
        self._take_pulls()

    # ---------------------------------------------------------------------------------------- pulls

    def _take_pulls(self) -> None:
        for syncer, kind, p in self.ctx.arrived():
            if kind == "pull":
                # No note fits a fragment that does not exist, so its pull counts as damaged.
                within = COUNTS if p < len(self.fragments) else range(0)
                pull = self._newest_pull(syncer, 2, within, p)
                if pull is not None:
                    self.state.owed[str(p)] = list(Pull(syncer, pull.step, *pull.note))

    def _steps_to_answers(self) -> dict[int, int]:
        """Return the steps that each pulled fragment still needs, unless it waits for more."""
        state, needed = self.state, {}
        for name in sorted(state.owed):
            p, pull = int(name), Pull(*state.owed[name])
            if self._is_busy(p):
                continue
            if int(state.versions[p]) >= pull.version:
                # A pseudo-gradient of carried steps alone is stale, and momentum would overshoot.
                carried = state.carried.get(name, 0)
                fresh = max(1, min(carried // 2, pull.delay_max))
                needed[p] = 0 if self._is_idle else carried + fresh - int(state.steps[p])
            elif not state.heard[p] and name not in state.sent:
                # The update was sent before this learner came. Otherwise the pull has overtaken it.
                needed[p] = 0
        return needed

    def _begin_answer(self, p: int, pull: Pull) -> _Answer:
        state = self.state
        note = self._note_answer(p, pull.step)
        state.sent[str(p)] = [note.steps, note.tokens, state.train_s]
        state.residuals.pop(f"{SENT}{p}", None)
        answer = self._answers[p] = _Answer(pull, note)
        return answer

    async def _send_answers(self) -> None:
        """Send the answers that were copied, up to the first that is suspect."""
        for p, answer in list(self._answers.items()):
            if answer.values is not None and not self._has_suspect:
                slices = self.fragments[p].slices
                self._has_suspect = await self.ctx.is_suspect(slices, answer.values)
                if not self._has_suspect:
                    await self._send(p, answer.values)

    async def _send(self, p: int, values: Tensor) -> None:
        ctx, part = self.ctx, self.fragments[p]
        payload = await self._payload_of(part, values)
        answer = self._answers.pop(p)
        pull, note, answer.values = answer.pull, answer.note, None
        post_answer(ctx, self.rule, part, payload, note, syncer=pull.syncer, step=pull.step)
        if note.version >= pull.version:  # no merge takes work on an older version
            self.state.residuals[f"{SENT}{p}"] = values

    # -------------------------------------------------------------------------------------- updates

    def _is_busy(self, p: int) -> bool:
        return p in self._answers or p in self._updates or p == self._decoding

    def _is_early(self, p: int) -> bool:
        return self._is_busy(p)

    async def _read_update(self, syncer: int, kind: str, part: Fragment, take: Take) -> None:
        self._decoding = part.index
        await super()._read_update(syncer, kind, part, take)
        self._decoding = None

    async def _decode(self, part: Fragment, update: Letter, *, is_training: bool) -> None:
        """Write an update to the anchor, and work out what it does to the parameters."""
        state, p, note = self.state, part.index, UpdateNote(*update.note)
        state.heard[p], state.pulled[p] = update.step, -1
        if note.version <= int(state.versions[p]):
            return
        merged, steps = self._merged_tokens(p, note), int(state.steps[p])
        sent, settled = state.residuals.pop(f"{SENT}{p}", None), state.sent.get(str(p))
        if sent is None or settled is None or not 0 < merged == settled[1]:
            # The steps are kept for the next merge. After a restart the update may have some of
            # them already, which then count twice.
            age = max(steps, note.version - int(state.versions[p]))  # as after a pause
            is_kept = age <= ROUNDS_KEPT_MAX * self.rule.schedule.period
            sent, settled = None, [0, 0, state.settled_s[p]] if is_kept else None
        replaces = settled is None or not (is_training or self.rule.blend or steps > settled[0])
        write = await self.ctx.compute(self._move_anchor, part, update.payload, sent, replaces)
        self._updates[p] = _Update(note.version, write, merged, settled)

    def _move_anchor(
        self, part: Fragment, values: Tensor, sent: Tensor | None, replaces: bool
    ) -> Write:
        """Return the write that keeps the progress since `sent`, or else since the last update.

        `values` is overwritten, and not `sent`, which may be a payload that is still under way.
        """
        anchor, blend = self.state.anchor, self.rule.blend
        if sent is None and not replaces:
            sent = gather(anchor, part.slices)
        values = self._write_anchor(part, values)
        if sent is None or replaces or values.is_meta:
            return Write(part.slices, values, replaces=True)
        return Write(part.slices, values.sub_(sent).mul_(1 - blend) if blend else values.sub_(sent))

    def _take_writes(self) -> list[Write]:
        """Count the decoded updates as applied, and return their writes."""
        state, updates, self._updates = self.state, sorted(self._updates.items()), {}
        for p, update in updates:
            name, settled = str(p), update.settled
            if settled is None:
                self.ctx.record(OVERWRITTEN_STEPS, float(state.steps[p]))
                self._buffers.note_stale()
                state.stale_steps = self.rule.schedule.period
                settled = [int(state.steps[p]), int(state.tokens[p]), state.train_s]
            steps, tokens, until_s = settled
            self._settle(self.fragments[p], update.merged, int(steps), int(tokens), until_s)
            state.versions[p], state.carried[name] = update.version, int(state.steps[p])
            state.sent.pop(name, None)
            if name in state.owed and Pull(*state.owed[name]).step <= state.heard[p]:
                del state.owed[name]  # its merge is over
        if updates:
            unmerged = int((state.steps * (state.tokens > 0)).max())
            is_lost = any(update.settled is None for _, update in updates)
            self.ctx.replica.on_settled(self._steps_here - (0 if is_lost else unmerged), is_lost)
        return [update.write for _, update in updates]
