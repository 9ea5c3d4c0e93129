"""Reproducing the Decoupled DiLoCo paper needs its exact timing, which this learner follows.

A merged fragment overwrites the local weights a fixed number of steps (tau) after it was pulled.

Encoding and decoding a large model between steps is slow, so under `Rules.works_beside_steps` the
`BackgroundLearner` overlaps that work. Between two steps it only copies the fragments that were
pulled, and writes the updates that have come. During the next step the copies are checked, encoded
and sent, and updates are checked and decoded. That work never touches the parameters.

A copy that the guard suspects is not sent. After the step the guard checks the parameters, and
perhaps restores them, and the pull is answered anew.
"""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from typing import NamedTuple

from torch import Tensor

from gossamer.comm.mixing.fragments import Fragment
from gossamer.comm.shown import check_finite
from gossamer.decoupled.learner import LearnerState, accept, payload_of, show_speedup, write_anchor
from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.messages import Answer, PaperPull, Report, Update, read
from gossamer.decoupled.restoring import Lender
from gossamer.decoupled.rule import MergeRule
from gossamer.decoupled.shards import Routes
from gossamer.decoupled.updates.downlink import UPDATES, StepReceiver, sends_steps
from gossamer.decoupled.work_account import WorkAccount
from gossamer.training.layout import gather, has_blocks, new_like, scatter, subtract_from_
from gossamer.training.replica import TrainReport

_REPEAT_S = 5.0  # the shortest pause between repeats of a report
_REPEATS_MAX = 32  # in one deadline
_PAGE_BYTES = 4096


class PaperLearner:
    """The worker of the Decoupled DiLoCo paper (Algorithm 1), which applies merges at a set delay.

    Args:
        copy: a snapshot of the parameters [P], kept as they were after the last whole step, to
            answer pulls during the next one; None: pulls wait for the end of the step.

    Attributes:
        lock: held while vectors and their counters are changed or read, as `ctx.compute` may wait.
    """

    _steps_ahead = 0  # 1 where updates are read during the step after which they apply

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
        self._routes = Routes(ctx, rule, fragments)
        self._account = WorkAccount(ctx, state, rule, fragments, self._routes)
        self.records = self._account.records
        self._step_receiver = StepReceiver(ctx, state, self.records)
        self._lender = Lender(ctx, state, fragments, self.records, self._step_receiver.weights)

    async def run(self) -> None:
        """Train for all rounds, while answering the syncers and applying their updates."""
        if not self.ctx.continues:
            await self._apply_updates()  # they may have been merged during the state transfer
            self.state.store(self.records)
        with self._account.whole_run(), ExitStack() as stack:
            stack.callback(self._step_receiver.end_announcement)
            async for round_ in self.ctx.rounds(self.state):
                with self._account.round(round_.index):
                    await self._round()

    async def _round(self) -> None:
        self._step_receiver.begin_round()
        async with self.ctx.task_group() as tasks:
            serving = tasks.start(self._serve())
            while self._account.length.steps_left():
                await self._step()
            async with self.lock:  # an answer that was begun is sent
                serving.cancel()
                await self._end_round()

    async def _step(self) -> None:
        """Do one training step, report it to the syncers, and apply the updates that are due."""
        if self.copy is None:
            async with self.lock:
                report = await self._train()
                self.state.count(report, self.state.step_times[-1])
        else:
            report = await self._train()
            async with self.lock:
                self.state.count(report, self.state.step_times[-1])
                await self.ctx.compute(self.copy.copy_, self.ctx.replica.parameters)
        self._report(report)
        await self._receive()
        if self.rule.in_step:
            await self._await_due()

    async def _train(self) -> TrainReport:
        """Do one step, and note its time."""
        show_speedup(self.ctx, self.state, self.rule)
        began_s = self.ctx.now()
        report = await self.ctx.train(1, in_parts=self.copy is None)
        self.state.add_step_time(self.ctx.now() - began_s)
        self._account.merges.step()
        return replace(report, num_steps=1)  # even if a program's loop has ended

    def _report(self, report: TrainReport) -> None:
        self._routes.send_report(Report(step=self.state.step, step_ns=self.state.step_ns()))
        self._account.length.add(1, report.num_samples)

    # ---------------------------------------------------------------------------------------- pulls

    async def _serve(self) -> None:
        """Keep answering the syncers' requests with the parameters of the last completed step."""
        seen = 0
        while True:
            async with self.lock:
                await self._answer_requests()
            seen = await self.ctx.mail(seen)

    async def _end_round(self) -> None:
        """Send the answers that are still pending at a round's end; the caller holds `lock`."""

    async def _answer_requests(self) -> None:
        for syncer in self.ctx.syncers:
            pull = read(self.ctx, PaperPull, syncer)
            if pull and accept(self.ctx, self.state, pull):
                await self._answer(syncer, pull.step, self.fragments[pull.fragment])
            await self._lender.serve(syncer)

    @property
    def _stepped(self) -> Tensor:
        """The parameters [P] as of the last whole step."""
        return self.ctx.replica.parameters if self.copy is None else self.copy

    async def _answer(self, syncer: int, step: int, part: Fragment) -> None:
        await self._send(syncer, part, self._account.new_answer(part.index, step))

    async def _send(self, syncer: int, part: Fragment, answer: Answer) -> None:
        await self.ctx.refresh_parameters(part.slices)
        payload = await self.ctx.compute(self._encode, part)
        self._routes.send_answer(syncer, replace(answer, payload=payload))

    def _encode(self, part: Fragment) -> Tensor:
        """Return the payload of an `Answer`, straight from the parameters."""
        values = gather(self._stepped, part.slices)
        if not self.ctx.encoding.is_exact and not values.is_meta:
            values = subtract_from_(self.state.anchor, part.slices, values)
        check_finite(self.ctx, values, "fragment")
        return self.ctx.encoding.posted(str(part.index), values)

    # -------------------------------------------------------------------------------------- updates

    async def _receive(self) -> None:
        async with self.lock:
            await self._apply_updates()

    async def _apply_updates(self) -> None:
        """Apply the updates that are due, and request full weights in place of unusable ones."""
        senders = self._routes.senders()
        for syncer, kind, part in self._due_updates(senders):
            if update := await self._step_receiver.take(syncer, kind, part):
                await self._apply(part, update)
        if sends_steps(self.ctx):
            await self._step_receiver.ask(self.fragments, senders, at_once=self.rule.in_step)

    def _due_updates(self, senders: list[int]) -> Iterator[tuple[int, str, Fragment]]:
        """Yield the sender, the kind and the fragment of each update that may be read now."""
        for syncer, kind, p in self._arrived(senders):
            if kind in UPDATES and syncer in senders[p : p + 1] and not self._is_early(p):
                yield syncer, kind, self.fragments[p]

    def _arrived(self, syncers: list[int]) -> list[tuple[int, str, int]]:
        ctx = self.ctx
        if sends_steps(ctx):
            # Sorting puts a fragment's exact weights before an encoded step that may build on them.
            return sorted(ctx.arrived())
        # With a large model, one look is cheaper than a poll for each fragment.
        came = {p for *_, p in ctx.arrived()} if ctx.rules.works_beside_steps else None
        return [(s, Update.kind, p) for p, s in enumerate(syncers) if came is None or p in came]

    async def _apply(self, part: Fragment, update: Update) -> None:
        """Record a syncer's update, and write its weights to the model if they are newer."""
        ctx = self.ctx
        state = self.state
        p = part.index
        # A syncer that is back from an old checkpoint repeats steps that nobody waits for.
        record = self.records[p]
        least_step = record.update_step if self.rule.in_step else 0
        record.update_step = max(update.step, least_step)
        record.answered_at = -1
        if update.version <= int(state.versions[p]):
            return
        await ctx.refresh_parameters(part.slices, to_write=True)
        merged = self._account.merged_tokens(update)
        await ctx.compute(self._write, part, update.payload)
        self._account.settle(part, merged, state.unmerged_work(p))
        state.versions[p] = update.version

    def _write(self, part: Fragment, values: Tensor) -> None:
        values = write_anchor(self.state.anchor, part, values)
        parameters = self.ctx.replica.parameters
        if self.rule.blend:
            values = values.lerp(gather(parameters, part.slices), self.rule.blend)
        scatter(parameters, part.slices, values)
        if self.copy is not None:
            scatter(self.copy, part.slices, values)

    def _is_early(self, p: int) -> bool:
        """Return whether a received update of fragment `p` must stay unread for now."""
        due_steps = self.rule.due_steps or 0
        step = self.state.step + self._steps_ahead
        if self.rule.in_step:
            return self.rule.schedule.steps_since(p, step) < due_steps
        pulled = self.records[p].answered_at
        return pulled >= 0 and step < pulled + due_steps

    async def _await_due(self) -> None:
        """Block until the update that is due at this step has arrived, or the deadline passes."""
        ctx = self.ctx
        state = self.state
        seen = 0
        step = state.step - (self.rule.due_steps or 0)
        until_s = ctx.now() + ctx.deadline
        pause_s = max(_REPEAT_S, ctx.deadline / _REPEATS_MAX)
        p = self.rule.schedule.due(step)
        while p is not None and self.records[p].update_step < step and ctx.now() < until_s:
            before = seen
            seen = await ctx.mail(seen, min(pause_s, until_s - ctx.now()))
            if seen == before:
                # A syncer that has restarted waits for this report, and no next one will come.
                self._routes.send_report(Report(step=state.step, step_ns=self.state.step_ns()))
            await self._receive()


class _CopiedAnswer(NamedTuple):
    """An answer that has yet to be checked and sent."""

    syncer: int
    part: Fragment
    answer: Answer
    values: Tensor


class BackgroundLearner(PaperLearner):
    """A `PaperLearner` that encodes and decodes fragments in the background, during its steps.

    It is used for large models, if learners do not wait for merges.
    """

    def __init__(
        self,
        ctx: LetterContext,
        state: LearnerState,
        rule: MergeRule,
        fragments: tuple[Fragment, ...],
        copy: Tensor | None,
    ) -> None:
        super().__init__(ctx, state, rule, fragments, copy)
        self._seen = 0
        self._next = 0  # the fragment after the last that was pulled
        self._unsent: list[_CopiedAnswer] = []
        self._sends_at_once = False
        self._rooms: dict[int, Tensor] = {}  # by fragment: memory for its next copy
        self._decoded: dict[int, Update] = {}  # by fragment: its update, for the step's end

    async def _serve(self) -> None:
        """Do nothing, as `_exchange` takes the pulls."""

    async def _step(self) -> None:
        self._steps_ahead = 1
        async with self.ctx.task_group() as tasks:
            work = tasks.start(self._work())
            report = await self._train()
            async with self.lock:  # work that was begun is finished
                work.cancel()
        self._steps_ahead = 0
        self.state.count(report, self.state.step_times[-1])
        await self._exchange()
        self._report(report)

    # -------------------------------------------------------------------------------- during a step

    async def _work(self) -> None:
        while True:
            async with self.lock:
                await self._send_copies()
                if self._unsent:  # the guard needs the anchor as it is
                    return
                await self._decode_updates()
                await self._make_rooms()
            self._seen = await self.ctx.mail(self._seen)

    async def _send_copies(self) -> None:
        """Send the copied fragments to the syncers; stop at a copy that may be an outlier."""
        ctx = self.ctx
        while self._unsent:
            syncer, part, answer, values = self._unsent[0]
            if await ctx.is_suspect(part.slices, values):
                return
            payload = await payload_of(ctx, self.state.anchor, part, values)
            self._routes.send_answer(syncer, replace(answer, payload=payload))
            del self._unsent[0]

    def _is_early(self, p: int) -> bool:
        return p in self._decoded or super()._is_early(p)

    async def _decode_updates(self) -> None:
        for syncer, kind, part in self._due_updates(self._routes.senders()):
            if update := await self._step_receiver.take(syncer, kind, part):
                self._decoded[part.index] = update

    async def _make_rooms(self) -> None:
        """Preallocate memory for the next fragment's copy: page faults cost more than copying."""
        for p, part in enumerate(self.fragments):
            like = self.state.anchor[: part.numel]
            if p != self._next:
                self._rooms.pop(p, None)
            elif p not in self._rooms and has_blocks(like):
                room = self._rooms[p] = new_like(like)
                await self.ctx.compute(room[:: _PAGE_BYTES // room.itemsize].zero_)

    # -------------------------------------------------------------------------------- between steps

    async def _exchange(self) -> None:
        """Apply the updates that have come, and copy the fragments that were pulled."""
        await self._answer_anew()
        for p in sorted(self._decoded):
            await self._apply(self.fragments[p], self._decoded.pop(p))
        await self._apply_updates()
        await self._answer_requests()

    async def _end_round(self) -> None:
        await self._send_copies()
        await self._answer_anew()
        self._rooms.clear()  # the vectors may move to a device

    async def _answer_anew(self) -> None:
        """Copy and send the unsent fragments again, after the update guard has checked them."""
        unsent, self._unsent, self._sends_at_once = self._unsent, [], True
        for syncer, part, answer, _ in unsent:
            await self._answer(syncer, answer.step, part)
        self._sends_at_once = False

    async def _send(self, syncer: int, part: Fragment, answer: Answer) -> None:
        if self._sends_at_once:
            await super()._send(syncer, part, answer)
            return
        values = await self.ctx.copy_parameters(part.slices, self._rooms.pop(part.index, None))
        self._unsent.append(_CopiedAnswer(syncer, part, answer, values))
        self._next = (part.index + 1) % len(self.fragments)
