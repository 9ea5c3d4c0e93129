"""Training must not wait for the network, so the default learner communicates in the background.

A learner is a worker of Decoupled DiLoCo. A server, the syncer, pulls fragments (parts of the
parameters) from all learners, merges their answers, and sends the result back as an update.

The learner trains in turns: runs of steps during which the training loop has the model
(`gossamer.training.turn`). A turn begins by adding the received updates to the parameters, and by
copying the pulled fragments. During its steps a background task checks, encodes and sends those
copies, and decodes further updates. That task never touches the parameters: it ends the turn when
it needs them. No tensor arithmetic happens between two turns.

If the update guard suspects a copy of being an outlier or not finite, the copy is not sent. The
guard then checks all parameters, and perhaps restores them, and the fragment is copied again.

After a crash, of the learner or of a syncer, an update may have steps that the learner still counts
as unmerged. Steps that it *may* have are taken out of the learner's own progress, and their
examples are trained again. So a step is in the global weights at most once.

Before the learner exits, at the run's end or at a stop or drain, it requests a *last merge* of each
fragment with unmerged steps, and waits for the updates.
"""

import asyncio
import math
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace

import torch
from torch import Tensor

from gossamer.comm.codec.partial.formats import is_partial
from gossamer.comm.mixing.fragments import Fragment, Schedule
from gossamer.comm.reuse import reusing_fragments
from gossamer.comm.shown import check_finite
from gossamer.core.metrics import LINK_SHORTFALL, OVERWRITTEN_STEPS
from gossamer.core.units import format_duration
from gossamer.decoupled.anchored_average import kept_age_max
from gossamer.decoupled.codec_costs import costs_with, spend_on, spend_on_masks, whole_merge_s
from gossamer.decoupled.costs import MergeCost, MergeWork, SiteWork
from gossamer.decoupled.default.buffer_merges import LearnerBuffers
from gossamer.decoupled.default.freezing import FrozenAtLearner
from gossamer.decoupled.default.merge_policy import ROUNDS_SILENT
from gossamer.decoupled.default.message_size import (
    may_be_partial,
    observed_interval,
    transfer_steps,
)
from gossamer.decoupled.default.outage import OutageWatch
from gossamer.decoupled.learner import (
    SENT,
    LearnerState,
    accept,
    payload_of,
    show_speedup,
    write_anchor,
)
from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.merging.interval import merge_interval
from gossamer.decoupled.merging.last_merge import (
    deserves_precision,
    is_overdue,
    is_worth_waiting,
    rounding_for,
)
from gossamer.decoupled.merging.outer_step import WHOLE_RUN
from gossamer.decoupled.merging.rounding import Rounding, codec_of_payload
from gossamer.decoupled.merging.sizes import budget_for, time_of_a_rank
from gossamer.decoupled.messages import (
    Capacity,
    ExactUpdate,
    LastMergeRequest,
    Message,
    Pull,
    Report,
    StepUpdate,
    Update,
    Version,
    VersionRequest,
    WeightsReceipt,
    read,
    send,
)
from gossamer.decoupled.restoring import Lender
from gossamer.decoupled.rule import MergeRule
from gossamer.decoupled.shards import Routes
from gossamer.decoupled.updates.downlink import UPDATES, StepReceiver, sends_steps
from gossamer.decoupled.updates.fragment_record import (
    FragmentRecord,
    PendingAnswer,
    PendingUpdate,
    State,
    Work,
)
from gossamer.decoupled.vectors import partial_merge
from gossamer.decoupled.vectors.answers import AnswerDraft, advance_anchor, encode_answer
from gossamer.decoupled.work_account import WorkAccount
from gossamer.notices import notify_once
from gossamer.training.devices import to_device
from gossamer.training.layout import gather, length_of
from gossamer.training.replica import TrainReport
from gossamer.training.turn import Turn, Write

_REPORT_S = 0.3  # between progress reports; a syncer tolerates a second without one
_LOST_QUIETLY_S = 5.0  # of training, which a busy machine's stall may cost
_WAIT_QUIETLY_S = 10.0
_COUNTS_PER_ROUND = 8  # minimum, if the run's token count sets the learning rate and the end


class DefaultLearner:
    """A worker that keeps training while its parameters are merged with the other workers'.

    It applies each merge result whenever that arrives, and keeps the local progress that the result
    does not include.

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
        self._routes = Routes(ctx, rule, fragments)
        self._account = WorkAccount(ctx, state, rule, fragments, self._routes)
        self.records = self._account.records
        self.length = self._account.length
        self._step_receiver = StepReceiver(ctx, state, self.records)
        self._lender = Lender(ctx, state, fragments, self.records, self._step_receiver.weights)
        self._frozen = FrozenAtLearner(ctx)
        self._copying: list[FragmentRecord] = []  # in the order in which their answers began
        self._has_suspect = False
        self._is_idle = False  # True while the learner waits for its last merge
        self._is_last_round = False
        self._last_transfer_s = 0.0
        self._postponed_until = [0] * len(fragments)  # the `state.step` of each one's next answer
        self._may_be_partial = may_be_partial(ctx, fragments)
        self._asks_for_updates = sends_steps(ctx) and not rule.beside
        self._steps_here = 0  # steps since this learner object was created
        self._has_work = asyncio.Event()
        self._buffers = LearnerBuffers(ctx, state, rule.schedule.period)
        self._has_buffers = False  # merged buffers have arrived, and are not applied yet
        self._cost = self._unmeasured_cost()
        # Only a program's data order can give a learner more work after an outage.
        self._outage = None if ctx.replica.rounds_passed is None else OutageWatch(ctx)
        ctx.replica.on_settled(self._num_merged_steps(), False, state.versions.tolist())
        self._turn = Turn()
        self._turn_began = 0  # `state.step` at the start of the current turn

    def _unmeasured_cost(self) -> MergeCost:
        """Return the time that a merge is assumed to take from the loop, until it is measured."""
        rules = self.ctx.rules
        size = self.state.anchor.numel() * rules.size_scale
        costs = costs_with(self.ctx.encoding.codec, size)
        site = SiteWork(
            model_values=size,
            ranks=rules.ranks,
            is_on_cpu=rules.trains_on_cpu,
            plain_bf16=rules.plain_bf16,
        )
        estimate_s = site.pause_s(size, len(self.fragments), costs)
        handling_s = costs.handling_s(size, self.ctx.num_workers) / rules.ranks
        return MergeCost(estimate_s, len(self.fragments), self.ctx.overhead_s, handling_s)

    async def run(self) -> None:
        """Train for all rounds, while answering the syncers and applying their updates."""
        with reusing_fragments(self.state.anchor, self.fragments), ExitStack() as stack:
            if not self.ctx.continues:
                await self._doubt_saved_work()
                await self._receive()  # updates may have been merged during the state transfer
                self.state.store(self.records)
            stack.enter_context(self._account.whole_run())
            stack.callback(self._step_receiver.end_announcement)
            async for round_ in self.ctx.rounds(self.state):
                with self._account.round(round_.index):
                    await self._round(round_.index)

    async def _doubt_saved_work(self) -> None:
        """Note a checkpoint's unmerged work, which its process may have sent before it crashed."""
        ctx = self.ctx
        state = self.state
        for part in self.fragments:
            p = part.index
            if not state.tokens[p]:
                continue
            values = await ctx.compute(gather, ctx.replica.parameters, part.slices)
            if ctx.encoding.keeps_error:
                codec = Rounding.PRECISE.codec(ctx.encoding.codec, part.numel)
                values = await ctx.compute(encode_answer, state.anchor, part.slices, values, codec)
            state.doubt(p, int(state.versions[p]) + 1, state.unmerged_work(p), values)

    async def _round(self, round_index: int) -> None:
        self._step_receiver.begin_round()
        self._is_last_round = round_index + 1 == self.ctx.num_rounds
        await self._buffers.send(self._step_s)
        await self._train_round()
        await self._merge_rest(round_index + 1)
        while self.length.steps_left():  # the data order has new examples, as after an outage
            await self._train_round()
            await self._merge_rest(round_index + 1)
        self._step_receiver.renew_requests()

    async def _train_round(self) -> None:
        self._has_buffers = self._buffers.have_come()
        async with self.ctx.task_group() as tasks:
            background_tasks = tasks.start(self._listen()), tasks.start(self._work())
            while self.length.steps_left() and not any(task.done() for task in background_tasks):
                if self._has_suspect:
                    async with self.lock:
                        await self._finish_work()
                    self._has_work.set()
                await self._take_turn(self.length.steps_left())
            async with self.lock:  # so that no task is cancelled in the middle of its work
                for task in background_tasks:
                    task.cancel()
        await self._finish_work()

    async def _receive(self) -> None:
        """Apply the syncers' updates that have arrived; call this between turns."""
        has_written = True
        while has_written:  # applying an update may make the next one usable
            await self._read_messages(is_training=False)
            has_written = self._has_updates
            await self._finish_work()

    async def _finish_work(self) -> None:
        """Send the copied fragments and apply the decoded updates, so that nothing is half done.

        A copy that the update guard suspects is made again, after the guard has checked the model.
        """
        await self._send_answers()
        if self._has_updates:
            await self._hand_over(Turn(writes=self._take_writes()))
        for record in list(self._copying):  # the guard suspects one of these copies
            assert record.answer is not None
            slices = self.fragments[record.index].slices
            await self.ctx.refresh_parameters(slices)
            self._begin_answer(record, record.answer.pull)
            values = await self.ctx.compute(gather, self.ctx.replica.parameters, slices)
            await self.ctx.compute(check_finite, self.ctx, values, "fragment")
            await self._send(record, self._draft(record.answer, values))
        self._has_suspect = False

    # ------------------------------------------------------------------------------- the last merge

    async def _merge_rest(self, boundary: int) -> None:
        """If the learner exits after `boundary` rounds, wait until all of its steps are merged.

        It requests the missing merges from the syncers, and gives up after a timeout.
        """
        ctx = self.ctx
        state = self.state
        if ctx.replica.paused_round == boundary - 1 or not ctx.ends_at(boundary):
            return
        step_s = self._step_s
        idle_steps = math.ceil(_REPORT_S / step_s)
        patience_s = ctx.deadline + 3 * max(
            self._account.merges.longest_s, self.rule.schedule.period * step_s, state.last_merge_s()
        )
        asked: dict[int, int] = {}
        began_s = ctx.now()
        since_s = began_s
        seen = 0
        report_at_s = began_s + idle_steps * step_s
        self._begin_waiting()
        while ctx.ends_at(boundary):
            tokens = int(state.tokens.sum())
            await self._receive()
            if state.partial:  # before its answers, or each next pull may be partial again
                self._ask_for_merges(sorted(self._awaited_versions().items() - asked.items()))
            await self._take_turn(0)
            await self._finish_work()
            now_s = ctx.now()
            if state.tokens.sum() < tokens:
                since_s = now_s
            unmerged = self._awaited_versions()
            others_train = False
            is_leaving = boundary < ctx.num_rounds or ctx.ends_at(boundary - 1)  # as at a signal
            outage = self._outage if state.tokens.any() and not is_leaving else None
            expects_no_merge = not unmerged or now_s > since_s + ctx.deadline / 2
            if outage and expects_no_merge:
                since_s = max(since_s, outage.shared_s)
                if outage.gives_up(now_s > since_s + patience_s):
                    break
                others_train = outage.ask()
            has_reason_to_wait = unmerged or others_train
            if not has_reason_to_wait or now_s > since_s + patience_s:
                break
            self._explain_wait(now_s - began_s, now_s - since_s, patience_s)
            if now_s >= report_at_s:  # a syncer measures its timeouts in reported steps
                state.step += idle_steps
                self._report()
                asked = {}
                report_at_s = now_s + idle_steps * step_s
            self._ask_for_merges(sorted(unmerged.items() - asked.items()))
            asked = unmerged
            seen = await ctx.mail(seen, max(report_at_s - now_s, 1e-6))
        self._is_idle = False
        ctx.record("last_merge_s", ctx.now() - began_s)

    def _begin_waiting(self) -> None:
        """Note that the learner waits for its last merge, and tell the user if that takes long."""
        self._is_idle = True
        self._last_transfer_s = self._transfer_s  # round trips count in steps, which now end
        seconds = self.state.last_merge_s()
        if self.state.held_steps and seconds > _WAIT_QUIETLY_S and self._awaited_versions():
            duration = format_duration(seconds)
            text = f"the last merge sends all unsent progress: about {duration} on these links"
            notify_once("long_last_merge", text, severity="info")

    def _explain_wait(self, waited_s: float, stalled_s: float, patience_s: float) -> None:
        """Tell the user of a last merge that takes longer than expected."""
        ctx = self.ctx
        expected_s = self.state.last_merge_s()
        if stalled_s > ctx.deadline + expected_s:
            text = f"worker {ctx.worker} waits up to {patience_s:.0f} s for its last merge"
            ctx.warn_once("last merge", f"{text}: a syncer, or the link to it, is slow or down")
        elif waited_s > max(expected_s, _WAIT_QUIETLY_S):
            notify_once("waits_for_last_merge", "waiting for the last merge", severity="info")

    def _awaited_versions(self) -> dict[int, int]:
        """Map each fragment with unmerged steps and a connected syncer to its current version."""
        state = self.state
        self._follow_owners()
        present = set(self.ctx.present_syncers())
        versions = state.versions.tolist()
        tokens = state.tokens.tolist()
        return {
            part.index: versions[part.index]
            for part in self.fragments
            if tokens[part.index] > 0 and present.intersection(self._routes.syncers_of(part.index))
        }

    def _ask_for_merges(self, versions: list[tuple[int, int]]) -> None:
        for p, version in versions:
            step = self.state.step + version  # must grow with both, or the request is ignored
            for syncer in self._routes.syncers_of(p):
                send(self.ctx, syncer, LastMergeRequest(step=step, part=p, version=version))

    # ---------------------------------------------------------------------------------------- turns

    async def _take_turn(self, limit: int) -> None:
        """Let the trainer apply updates, copy requested fragments, and do up to `limit` steps."""
        state = self.state
        buffers = None
        if limit and self._has_buffers:
            buffers = await self._buffers.receive()
            self._has_buffers = self._buffers.have_come()
        writes = self._take_writes()
        self._take_pulls()
        show_speedup(self.ctx, state, self.rule)
        self._show_inner_share()
        due = [pull for pull, steps in self._answerable_pulls() if steps <= 0]
        due.sort(key=lambda pull: str(pull.part))  # another order would change seeded results
        answers = [self._begin_answer(self.records[pull.part], pull) for pull in due]
        if not (limit or writes or due):
            return
        writes += await self._stop_frozen(due, writes)

        def on_copied(copies: list[Tensor]) -> None:
            for answer, values in zip(answers, copies, strict=True):
                answer.weights = values
            self._has_work.set()

        if self.length.is_counted:
            limit = min(limit, self._steps_to_report())
        if self.ctx.rules.ranks > 1 and self._step_s > _REPORT_S:
            # Ranks need a further step to end a turn early; beside long steps, hand-offs are cheap.
            limit = min(limit, 1)
        self._turn_began = state.step
        self._turn = Turn(
            writes=writes,
            buffers=buffers,
            reads=[self.fragments[pull.part].slices for pull in due],
            may_stream=self.ctx.encoding.keeps_error,
            on_copied=on_copied,
            limit=limit,
            tell_at=self._steps_to_report(),
            on_steps=self._on_steps,
        )
        if writes:  # unread messages may have waited for these updates
            self._has_work.set()
        del writes
        self._limit_turn()
        await self._hand_over(self._turn)
        if limit and state.step == self._turn_began:  # a program's loop has ended
            self.length.add(1, 0)

    async def _stop_frozen(self, pulls: list[Pull], updates: list[Write]) -> list[Write]:
        """Tell the syncers of frozen values, and return the writes that bring some to rest."""
        writes = []
        for pull in pulls if self.ctx.replica.frozen else ():
            part = self.fragments[pull.part]
            may_write = not (self.rule.beside or any(own.slices == part.slices for own in updates))
            if may_write and (slices := self._frozen.come_to_rest(part)):
                async with self.lock:
                    values = await self.ctx.compute(gather, self.state.anchor, slices)
                writes.append(Write(slices, values, replaces=True))
            message = self._frozen.beside_answer(part, pull)
            if message and self.rule.beside:  # whose syncers need equal copies of the momentum
                text = "with a syncer beside each site, outer momentum may move frozen layers"
                self.ctx.warn_once("frozen layers move", text)
            elif message:
                send(self.ctx, pull.sender, message)
        return writes

    def _show_inner_share(self) -> None:
        """Pass the factor of the learning rate that goes with the outer momentum to the replica."""
        rule = self.rule.by_interval
        if rule is None or not rule.lowers_inner_rate:
            return
        share = rule.inner_share(observed_interval(self.state))
        self.ctx.replica.inner_share = share
        if share < 1 and self.state.merge_gaps and self.ctx.worker == 0:
            text = (
                f"merges are many steps apart, so they get an outer momentum of up to "
                f"{rule.momentum:g}, and a high learning rate is lowered, down to "
                f"x{rule.inner_share(math.inf):g}"
            )
            notify_once("rare_merges", text, severity="info")

    async def _hand_over(self, turn: Turn) -> None:
        """Give the trainer a turn, which begins with its copies."""
        for slices in [write.slices for write in turn.writes]:  # the trainer frees the values
            await self.ctx.spend(MergeWork.WRITE, length_of(slices))
        for slices in turn.reads:
            await self.ctx.spend(MergeWork.READ, length_of(slices))
        await self.ctx.take_turn(turn)

    def _limit_turn(self) -> None:
        """Shorten the current run of steps, to end when an update or a pull needs the model."""
        steps = min((steps for _, steps in self._answerable_pulls()), default=self._turn.limit)
        has_work = self._has_updates or self._has_suspect or self._has_buffers
        if has_work or not self.length.steps_left():
            steps = 0
        self._turn.limit = min(self._turn.limit, max(1, self.state.step - self._turn_began + steps))

    def _on_steps(self, report: TrainReport, seconds: float) -> None:
        is_report_due = report.num_steps >= self._steps_to_report()
        if report.num_steps:
            self.state.add_step_time(seconds / report.num_steps)
        self.state.count(report, seconds)
        self._steps_here += report.num_steps
        self._account.merges.step(report.num_steps)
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
        if not self.state.step_times:
            return _REPORT_S
        return max(1e-6, self.state.step_ns() / 1e9)

    @property
    def _transfer_s(self) -> float:
        by_steps_s = transfer_steps(self.state, self.records) * self._step_s
        return max(by_steps_s, self.state.dense_ms / 1000)

    @property
    def _interval(self) -> int:
        """The target number of steps between two merges of a fragment; slow links take longer."""
        period = self.rule.schedule.period
        if not self.rule.is_frequent:
            return period
        cost_steps = self._cost.seconds / self._step_s
        return merge_interval(period, self.ctx.num_rounds, cost_steps)

    def _report(self) -> None:
        ctx = self.ctx
        report = Report(step=self.state.step, step_ns=round(self._step_s * 1e9))
        if self.rule.tells_rates:
            run_steps = ctx.num_rounds * self.rule.schedule.period
            share = ctx.replica.share_of_run or ctx.replica.steps_completed / run_steps
            report = replace(report, interval=self._interval, progress=round(share * WHOLE_RUN))
            report = self._with_rates(report)
        self._routes.send_report(report)

    def _with_rates(self, report: Report) -> Report:
        """Return `report` with the limits on the outer step that the inner learning rate sets."""
        replica = self.ctx.replica
        state = self.state
        state.highest_rate = max(state.highest_rate, float(replica.used_rate))
        share = replica.used_rate / state.highest_rate if state.highest_rate else 1.0
        gain = replica.outer_gain_max
        return replace(
            report,
            rate_percent=round(100 * min(1.0, max(0.0, share))),
            gain_percent_max=round(100 * gain) if gain < math.inf else None,
        )

    def _steps_to_report(self) -> int:
        """Return the steps until the next progress report to the syncers.

        Reports are sent at regular times, and whenever a fragment is due for a merge.
        """
        step = self.state.step
        schedule = Schedule(len(self.fragments), self._interval)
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
                await self._read_messages(is_training=True)
                self._has_buffers = self._buffers.have_come()
                self._limit_turn()

    async def _read_messages(self, *, is_training: bool) -> None:
        if self._outage is not None:
            oldest_version = None if self._is_idle else int(self.state.versions.min())
            self._outage.read(oldest_version)
        if not self._has_suspect:  # the guard needs the anchor as it is
            await self._read_updates(is_training=is_training)
        for syncer in self.ctx.syncers:
            await self._lender.serve(syncer)
        self._tell_versions()
        self._take_pulls()

    def _tell_versions(self) -> None:
        """Answer the `RollCall` of fragments' new owners."""
        for request in self._from_owners(VersionRequest):
            p = request.part
            if p >= len(self.fragments):
                continue
            if self.rule.moves_fragments:  # a later update of the former owner would undo this
                self.state.last_syncers[str(p)] = request.sender
            reply = Version(step=request.step, part=p, version=self.state.anchor_version(p))
            send(self.ctx, request.sender, reply)

    # ---------------------------------------------------------------------------------------- pulls

    def _from_owners[M: Message](self, expected: type[M]) -> Iterator[M]:
        """Take the new requests of one kind from the fragments' owners.

        A new owner's stay unread until the coordinator has named it, and the former owner's last
        update is in. An answer before that would repeat work which the update has.
        """
        for syncer, kind, p in self.ctx.arrived():
            if kind != expected.kind or self._routes.is_from_non_owner(syncer, p):
                continue
            last_syncer = self.state.last_syncers.get(str(p), syncer)
            update = last_syncer, StepUpdate.kind, p
            if last_syncer != syncer and update in (*self.ctx.arriving(), *self.ctx.arrived()):
                continue
            if request := read(self.ctx, expected, syncer, p):
                yield request

    def _take_pulls(self) -> None:
        for pull in self._from_owners(Pull):
            if not accept(self.ctx, self.state, pull):
                continue
            record = self.records[pull.part]
            record.pull = pull
            self._note_format(pull)
            self._postponed_until[pull.part] = self.state.step + self._postponement(pull)
            if not record.is_busy:
                self._note_missed_updates(record, pull)
                record.release()

    def _note_missed_updates(self, record: FragmentRecord, pull: Pull) -> None:
        """Ask for a fragment's updates if a pull shows that they were sent in vain, or never."""
        ctx = self.ctx
        missed_steps = pull.version - int(self.state.versions[pull.part])
        if missed_steps <= 0 or not self._asks_for_updates or record.needs_weights:
            return
        # A pull may overtake the update of the one merge that this learner has answered for.
        usual_steps = self.state.merge_gaps.get(str(pull.part), math.inf)
        is_answered_merge = pull.version == record.answered_pull_step
        if record.sent is not None and (is_answered_merge or missed_steps < 2 * usual_steps):
            return
        keys = {(pull.sender, kind, pull.part) for kind in UPDATES}
        if keys.isdisjoint([*ctx.arrived(), *ctx.arriving()]):
            record.needs_weights = True
            record.unusable_step = pull.step - 1  # the reply does not end this pull
            self._has_work.set()

    def _note_format(self, pull: Pull) -> None:
        if not pull.dense_ms:  # the links are not measured yet
            return
        self.state.dense_ms = pull.dense_ms
        self.state.partial = list(pull.partial)
        dense_s = pull.dense_ms / 1000 if pull.partial else 0.0
        budget = budget_for(wanted_steps=self._interval, step_s=self._step_s, dense_s=dense_s)
        self.ctx.record(LINK_SHORTFALL, 1 / budget.size)
        if pull.partial and pull.version and self.ctx.worker == 0:
            text = (
                "the links are too slow for frequent dense merges, so merges send low-rank factors "
                "and a slice of the rest (method.codec=ternary disables that)"
            )
            notify_once("partial_merges", text, severity="info")

    def _postponement(self, pull: Pull) -> int:
        """Return the steps for which an answer may wait for the end of this learner's training.

        A learner that ends a little earlier makes a pull dense. Steps after the answer would need
        a second dense merge, which takes far longer than they do.
        """
        state = self.state
        follows_partial = not pull.partial and str(pull.part) in state.held_steps
        if not follows_partial or not self.ctx.ends_at(state.rounds_completed + 1):
            return 0
        share = self.fragments[pull.part].numel / state.anchor.numel()
        merge_steps = int(share * state.dense_ms / 1000 / self._step_s)
        return min(merge_steps, int(ROUNDS_SILENT * self.rule.schedule.period))

    def _answerable_pulls(self) -> Iterator[tuple[Pull, int]]:
        """Yield each pending pull that can be answered, with the steps to train before answering.

        A pull is a syncer's request for a fragment of the parameters.
        """
        for p, record in enumerate(self.records):
            pull = record.pull
            if pull is None or record.is_busy:
                continue
            if int(self.state.versions[p]) >= pull.version:
                # Steps from before the last update are stale; alone they make momentum overshoot.
                carried = record.carried_steps or 0
                fresh = max(1, min(carried // 2, pull.delay_max))
                steps_left = carried + fresh - self.state.new_steps(p)
                if pull.partial:  # which never carries the newest step
                    steps_left = max(steps_left, 2 - int(self.state.steps[p]))
                if self._postponed_until[p] > self.state.step:
                    steps_left = max(steps_left, self._postponed_until[p] - self.state.step)
                yield pull, 0 if self._is_idle else steps_left
            elif not (record.update_step or self._asks_for_updates) and record.sent is None:
                # The update was sent before this learner came. Otherwise the pull has overtaken it.
                yield pull, 0

    def _begin_answer(self, record: FragmentRecord, pull: Pull) -> PendingAnswer:
        if record.state is not State.COPYING:  # else a suspect copy is replaced
            record.pull = None
            self._copying.append(record)
        record.enter(State.COPYING)
        if self.rule.moves_fragments:
            self.state.last_syncers[str(record.index)] = pull.sender
        self.state.doubt_answer(record)
        record.answered_pull_step = pull.step
        work = record.sent = self._work_in_answer(pull)
        message = self._account.new_answer(record.index, pull.step)
        record.answer = PendingAnswer(pull, replace(message, steps=work.steps, tokens=work.tokens))
        return record.answer

    def _work_in_answer(self, pull: Pull) -> Work:
        """Return the unmerged work that an answer carries, and note the steps that it holds back.

        Factors leave out most of the distance, so only a partial answer's dense slice counts.
        """
        state = self.state
        p = pull.part
        unmerged = state.unmerged_work(p)
        if pull.form is None:
            return unmerged
        work = unmerged.in_one_of(pull.form.num_slices, state.settled_s[p])
        state.held_steps[str(p)] = unmerged.steps - work.steps
        return work

    async def _send_answers(self) -> None:
        """Send the copied fragments to the syncers; stop at a copy that may be an outlier."""
        for record in list(self._copying):
            answer = record.answer
            if answer is None or answer.weights is None or self._has_suspect:
                continue
            draft = self._draft(answer, answer.weights)
            is_drafted = self.ctx.encoding.keeps_error and not answer.pull.partial
            measure = draft.measure if is_drafted else None
            self._has_suspect = await self.ctx.is_suspect(draft.slices, draft.weights, measure)
            if not self._has_suspect:
                await self._send(record, draft)

    def _draft(self, answer: PendingAnswer, weights: Tensor) -> AnswerDraft:
        slices = self.fragments[answer.pull.part].slices
        return AnswerDraft(self.state.anchor, slices, weights, self._codec_for(answer))

    async def _send(self, record: FragmentRecord, draft: AnswerDraft) -> None:
        answer = record.answer
        assert answer is not None
        part = self.fragments[record.index]
        form = answer.pull.form
        began_s = self.ctx.stopwatch_s() if form else 0.0
        await spend_on(self.ctx, MergeWork.ENCODE, part.numel, form)
        if form is not None:
            given = draft.anchor, part, draft.weights, form, self.state.residuals
            payload = await self.ctx.compute(partial_merge.encode_answer, *given)
            sent = payload
        elif self.ctx.encoding.keeps_error:
            payload = await self.ctx.compute(draft.payload, self._codec_for(answer))
            sent = payload
        else:
            sent = draft.weights
            payload = await payload_of(self.ctx, self.state.anchor, part, sent)
        if self._may_be_partial:
            self._tell_capacity(answer.pull, began_s)
        if form is not None:
            await spend_on_masks(self.ctx, partial_merge.num_masked_values(part, payload))
        self._routes.send_answer(answer.pull.sender, replace(answer.message, payload=payload))
        if answer.message.version >= answer.pull.version:  # an older version is never merged
            self.state.residuals[f"{SENT}{record.index}"] = sent
        self._copying.remove(record)
        record.answer = None
        answer.weights = None
        record.enter(State.SENT)
        record.release()

    def _tell_capacity(self, pull: Pull, began_s: float) -> None:
        """Send a syncer the link's rate, and the time of the encoding that began at `began_s`."""
        ctx = self.ctx
        rank_s = 0.0
        if pull.form is not None:
            merge_s = whole_merge_s(ctx.stopwatch_s() - began_s, pull.form)
            share = self.fragments[pull.part].numel / self.state.anchor.numel()
            rank_s = time_of_a_rank(merge_s / share, pull.form.rank)
        rate = ctx.link_rate(pull.sender)
        capacity = Capacity(step=self.state.step, bytes_per_s=rate, rank_ns=round(rank_s * 1e9))
        send(ctx, pull.sender, capacity)

    def _codec_for(self, answer: PendingAnswer) -> str:
        """Return an answer's codec: the run's own, or one with more bits for a special merge.

        Only the learner's last merge, or one that is overdue, may need more bits.
        """
        ctx = self.ctx
        pull = answer.pull
        period = self.rule.schedule.period
        dense_steps = round(self.state.dense_ms / 1000 / self._step_s)
        usual = max(self.state.merge_gaps.get(str(pull.part), 0), dense_steps)
        # Many local steps alone may mean a straggler, which more bits would delay further.
        steps = min(answer.message.steps, pull.step - pull.version)
        is_last = self._is_idle or (self._is_last_round and not self.length.steps_left())
        is_special = is_last or is_overdue(steps, usual_steps=usual, round_steps=period)
        is_precise = is_special and deserves_precision(
            steps, usual_steps=usual, wanted_steps=self._interval, run_steps=ctx.num_rounds * period
        )
        # On a full link, an overdue merge with more bits would make the next one overdue too.
        if is_precise:
            is_precise = self._is_worth_waiting(steps, is_last=is_last)
        rounding = rounding_for(
            is_precise=is_precise and answer.message.tokens > 0,
            may_carry_sweep=is_last and self._may_be_partial,
        )
        return rounding.codec(ctx.encoding.codec, self.fragments[pull.part].numel)

    def _is_worth_waiting(self, steps: int, *, is_last: bool) -> bool:
        """Return whether more bits for a merge of so many steps would add little time."""
        measured_s = self.state.dense_ms / 1000
        is_measured = is_last and measured_s > 0
        estimated_s = self._last_transfer_s if self._is_idle else self._transfer_s
        usual_width, precise_width = self.ctx.encoding.answer_widths()
        return is_worth_waiting(
            steps,
            step_s=self._step_s,
            transfer_s=measured_s if is_measured else estimated_s,
            size_ratio=precise_width / usual_width,
            is_measured=is_measured,
        )

    # -------------------------------------------------------------------------------------- updates

    @property
    def _has_updates(self) -> bool:
        return any(record.update for record in self.records)

    def _follow_owners(self) -> None:
        """Turn to the syncers that have taken fragments over."""
        for p, former in self._routes.follow_owners().items():
            self._account.merges.hand_over(former, self._routes.syncers_of(p))
            record = self.records[p]
            if record.has_asked_for_weights:
                record.unusable_step = record.update_step

    async def _read_updates(self, *, is_training: bool) -> None:
        """Decode the updates that have arrived, and request weights in place of unusable ones."""
        self._follow_owners()
        senders = self._routes.senders()
        # Sorting puts a fragment's exact weights before an encoded step that may build on them.
        for syncer, kind, p in sorted(self.ctx.arrived()):
            if kind not in UPDATES:
                continue
            ends_own_merge = kind == Update.kind and syncer == self.state.last_syncers.get(str(p))
            is_wanted = ends_own_merge or syncer in senders[p : p + 1]
            if not is_wanted and self.rule.moves_fragments:
                self.ctx.poll(syncer, kind, p)  # the new owner goes on from the learners' versions
            elif is_wanted and not self.records[p].is_busy:
                await self._read_update(syncer, kind, self.fragments[p], is_training=is_training)
        if sends_steps(self.ctx):
            await self._step_receiver.ask(self.fragments, senders, at_once=self._is_idle)

    async def _read_update(
        self, syncer: int, kind: str, part: Fragment, *, is_training: bool
    ) -> None:
        record = self.records[part.index]
        record.enter(State.APPLYING)
        update = await self._step_receiver.take(syncer, kind, part)
        if update is not None:
            await self._decode(part, update, is_training=is_training)
        if kind == ExactUpdate.kind and self._may_be_partial:
            self._send_receipt(syncer, record)
        if record.update is None:  # the update was outdated or unusable
            record.release()

    def _send_receipt(self, syncer: int, record: FragmentRecord) -> None:
        receipt = WeightsReceipt(step=self.state.step, part=record.index)
        if record.update:
            receipt = replace(receipt, version=record.update.version)
        send(self.ctx, syncer, receipt)

    async def _decode(self, part: Fragment, update: Update, *, is_training: bool) -> None:
        """Store a syncer's update as the global weights, and queue the change to the parameters.

        Local steps that the update lacks are kept, unless they are too old.
        """
        state = self.state
        p = part.index
        record = self.records[part.index]
        record.update_step = update.step
        record.answered_at = -1
        if update.version <= int(state.versions[p]):
            return
        await spend_on(self.ctx, MergeWork.APPLY, part.numel, state.form)
        merged = self._account.merged_tokens(update)
        steps = int(state.steps[p])
        work, sent, is_in_doubt = self._replaced_by(update, merged)
        replaces = True
        if work is not None:
            keeps_progress = is_training or self.rule.blend or steps > work.steps
            replaces = not keeps_progress

        def move_anchor() -> Write:
            state.decoded_versions[p] = update.version
            return self._move_anchor(part, update.payload, sent, replaces)

        write = await self.ctx.compute(move_anchor)
        holds_steps = not replaces and (sent is None or is_partial(sent, part.numel))
        record.update = PendingUpdate(update.version, write, merged, work, holds_steps, is_in_doubt)

    def _replaced_by(self, update: Update, merged: int) -> tuple[Work | None, Tensor | None, bool]:
        """Return the work that an update replaces, its payload, and whether it may lack that work.

        The work is None if the update overwrites all, as the unmerged steps are too old.

        Args:
            merged: this learner's tokens that the update has for the first time.
        """
        state = self.state
        p = update.part
        record = self.records[p]
        sent = state.residuals.get(f"{SENT}{p}")
        state.doubt_answer(record)
        doubts = state.end_doubts(p)
        age_max = kept_age_max(self.rule.schedule.period, self.ctx.num_rounds)
        # A learner that was paused right after its answer finds that answer merged long ago.
        is_recent = update.version - update.merged_in <= age_max
        if is_recent and sent is not None and record.sent and 0 < merged == record.sent.tokens:
            return record.sent, sent, False
        if self._age_of_steps(update) > age_max:
            return None, None, True
        earlier = [step for step in doubts if step <= update.merged_in]
        if not earlier or update.merged_in <= int(state.versions[p]):
            return Work(0, 0, state.settled_s[p]), None, False  # all is kept for the next merge
        work, sent = doubts[max(earlier)]
        return work, sent, merged != work.tokens

    def _age_of_steps(self, update: Update) -> int:
        """Return how many of the unmerged steps repeat the progress that an update has."""
        state = self.state
        p = update.part
        is_recovered = isinstance(update, ExactUpdate)
        steps = int(state.steps[p])
        if state.partial and (is_recovered or isinstance(update, StepUpdate)):
            steps = state.new_steps(p)  # partial updates lack the others' held steps too
        if is_recovered:
            steps -= update.step - update.version  # the others' steps since then are not in it
        return max(steps, update.version - int(state.versions[p]))

    def _move_anchor(
        self, part: Fragment, values: Tensor, sent: Tensor | None, replaces: bool
    ) -> Write:
        """Store `values` as a fragment's global weights, and return the write to its parameters.

        Unless `replaces` is set, the write keeps the local progress since the learner sent `sent`,
        or without `sent` since the last update. `values` is overwritten. `sent` is not, as it may
        be a payload that is still being transmitted.
        """
        anchor = self.state.anchor
        blend = self.rule.blend
        if replaces or values.is_meta:
            return Write(part.slices, write_anchor(anchor, part, values), replaces=True)
        if sent is not None and self._may_be_partial and is_partial(sent, part.numel):
            change = partial_merge.advance_anchor(anchor, part, values, sent)
        elif sent is not None and sent.dtype is torch.uint8:
            codec = codec_of_payload(sent, self.ctx.encoding.codec, part.numel)
            change = advance_anchor(anchor, part.slices, values, sent, codec)
        else:
            sent = to_device(gather(anchor, part.slices) if sent is None else sent, values.device)
            change = write_anchor(anchor, part, values).sub_(sent)
        if blend:
            change.mul_(1 - blend)
        return Write(part.slices, change)

    def _take_writes(self) -> list[Write]:
        """Record the decoded updates as applied, and return their pending parameter writes."""
        state = self.state
        updates = [(record, record.update) for record in self.records if record.update]
        lost = []  # for each update that may lack them, the number of this learner's first steps
        for record, update in updates:
            p = record.index
            if update.replaced is None:
                self._note_overwritten(p)
                self._buffers.note_stale()
                state.stale_steps = self.rule.schedule.period
            replaced = update.replaced or state.unmerged_work(p)
            gap = update.version - int(state.versions[p])
            interval = gap if str(p) in state.held_steps else 0
            if self._is_idle:  # the gap then includes the wait, in which nobody has trained
                interval = min(interval, state.merge_gaps.get(str(p), interval))
            self._account.settle(self.fragments[p], update.merged_tokens, replaced, interval)
            if update.is_in_doubt:
                lost.append(max(0, self._steps_here - int(state.steps[p])))
            if not update.holds_steps:
                state.held_steps.pop(str(p), None)
            needs_gaps = self.ctx.encoding.keeps_error or self.rule.by_interval
            if needs_gaps and state.versions[p]:  # first merges come early
                state.merge_gaps[str(p)] = gap
            state.versions[p] = update.version
            self._cost.count_update()
            record.end_merge(carried_steps=state.new_steps(p))
            record.release()
        if updates:
            num_settled = max(lost, default=self._num_merged_steps())
            self.ctx.replica.on_settled(num_settled, bool(lost), state.versions.tolist())
        return [update.write for _, update in updates]

    def _num_merged_steps(self) -> int:
        """Return this learner's merged steps; below zero while a checkpoint's steps are not."""
        state = self.state
        return self._steps_here - int(torch.where(state.tokens > 0, state.steps, 0).max())

    def _note_overwritten(self, p: int) -> None:
        """Record that an update replaces a fragment's unmerged steps; warn if they took long."""
        ctx = self.ctx
        state = self.state
        steps = int(state.steps[p])
        ctx.record(OVERWRITTEN_STEPS, float(steps))
        if state.train_s - state.settled_s[p] > _LOST_QUIETLY_S:
            ctx.warn_once(
                "steps overwritten",
                f"worker {ctx.worker} has missed merges, and its last {steps} steps are now too "
                f"old to be merged: its link to a syncer was down or too slow. "
                f"{self._account.unmerged.link_advice}",
            )
