"""A learner must count each training step once, however its messages are delayed or lost.

A learner is a worker of Decoupled DiLoCo. A server, the syncer, pulls fragments (parts of the
parameters) from it and sends back merged updates. This module has the checkpoint, the counters and
the message handling that `DefaultLearner` and `PaperLearner` share.
"""

import asyncio
import statistics
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import ClassVar

from torch import Tensor

from gossamer.codec.partial import PartialFormat
from gossamer.comm.context import OPTIONAL, MethodState
from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.merge_watch import MergeWatch, Unmerged
from gossamer.decoupled.messages import (
    Answer,
    AnswerToRelay,
    LoggedUpdates,
    LogRequest,
    PaperPull,
    Pull,
    Report,
    RestoredWeights,
    RestoreRequest,
    Update,
    read,
    reject,
    send,
)
from gossamer.decoupled.rule import MergeRule
from gossamer.decoupled.shards import in_charge, owners_of
from gossamer.decoupled.token_budget import RoundLength
from gossamer.decoupled.updates.downlink import UPDATES, StepReceiver, sends_steps
from gossamer.decoupled.updates.fragment_record import FragmentRecord, Work
from gossamer.metrics import EFFECTIVE_STEPS
from gossamer.mixing.fragments import Fragment
from gossamer.mixing.merge import APART_STEPS
from gossamer.sharding import ShardedTensor
from gossamer.training.layout import gather, scatter
from gossamer.training.replica import TrainReport

SENT = "sent."  # key prefix of sent weights or payloads in `residuals`, which joiners never get
_STEPS_KEPT = 9  # a step's time is their median, so that a single interruption does not count

Take = Callable[[Fragment, Update], Awaitable[None]]


@dataclass(kw_only=True)
class LearnerState(MethodState):
    """The checkpointed state of a learner, a worker whose parameters a syncer process merges.

    Args:
        anchor: the global weights as last received from the syncers [P].
        steps, tokens: for each fragment of the model, the work that no received update includes.
        versions: for each fragment, the global step of the last merge that was received.
        pulled, heard, asked, owed, sent, answered, carried, lacking: the `records` at the last
            round's end.
        step_times: the durations of the most recent steps, in seconds.
        step: local steps so far; time spent waiting for the last merge also counts as steps.
        owner: the worker that the counters belong to; another worker after a state transfer.
        trained: tokens of all learners together, as last received, if a token budget ends the run.
        told: see `SharedRounds`.
        train_s: the total duration of the local steps, in seconds.
        settled_s: for each fragment, the part of `train_s` that was merged or discarded.
        stale_steps: steps until its buffers count in a final model, after overwritten work.
        speedup_percent: `Replica.speedup` in the newest pull; 0 before the first.
        buffers_sent: by chunk of the buffers, what `LearnerBuffers` knows of its last message.
        merge_gaps: by fragment, the global steps between its last two merges; only where the
            learner keeps its rounding errors, or follows an `IntervalRule`.
        highest_rate: the highest inner learning rate at a report; only with `tells_rates`.
        held_steps: by fragment, those of `steps` that partial answers have sent only as factors.
        last_syncers: by fragment, the syncer of its newest answer; only where fragments move.
        dense_ms, partial: those of the newest `Pull` on measured links.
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
    answered: dict[str, int] = field(default_factory=dict, metadata=OPTIONAL)
    lacking: dict[str, int] = field(default_factory=dict, metadata=OPTIONAL)
    stale_steps: int = field(default=0, metadata=OPTIONAL)
    speedup_percent: int = field(default=0, metadata=OPTIONAL)
    buffers_sent: dict[str, dict[str, int]] = field(default_factory=dict, metadata=OPTIONAL)
    merge_gaps: dict[str, int] = field(default_factory=dict, metadata=OPTIONAL)
    highest_rate: float = field(default=0.0, metadata=OPTIONAL)
    held_steps: dict[str, int] = field(default_factory=dict, metadata=OPTIONAL)
    last_syncers: dict[str, int] = field(default_factory=dict, metadata=OPTIONAL)
    dense_ms: int = field(default=0, metadata=OPTIONAL)
    partial: list[int] = field(default_factory=list, metadata=OPTIONAL)

    def __post_init__(self) -> None:
        # By fragment. An update is in the anchor before it is applied, and counts in `versions`.
        self.decoded_versions: dict[int, int] = {}

    def anchor_version(self, p: int) -> int:
        """Return the version of a fragment's `anchor`; exact within one `Context.compute`."""
        return max(int(self.versions[p]), self.decoded_versions.get(p, 0))

    @property
    def form(self) -> PartialFormat | None:
        """The format of the newest pull; None for a dense one."""
        return PartialFormat(*self.partial) if self.partial else None

    def last_merge_s(self) -> float:
        return 1.5 * self.dense_ms / 1000  # answers and updates travel together only in part

    def new_steps(self, p: int) -> int:
        """Return a fragment's steps that no merge has had, not even as factors."""
        return int(self.steps[p]) - self.held_steps.get(str(p), 0)

    def records(self) -> Iterator[FragmentRecord]:
        """Yield each fragment's `FragmentRecord`, rebuilt from the checkpoint's fields."""
        for p in range(len(self.versions)):
            name = str(p)
            pull = None
            if name in self.owed:
                syncer, step, version, delay_max, *form = self.owed[name]
                pull = Pull(
                    sender=syncer,
                    step=step,
                    part=p,
                    version=version,
                    delay_max=delay_max,
                    partial=tuple(form),
                )
            yield FragmentRecord(
                p,
                answered_at=int(self.pulled[p]),
                update_step=int(self.heard[p]),
                first_pull_step=int(self.asked[p]),
                pull=pull,
                sent=Work._make(self.sent[name]) if name in self.sent else None,
                carried_steps=self.carried.get(name),
                unusable_step=self.lacking.get(name),
                needs_weights=name in self.lacking,
                answered_pull_step=self.answered.get(name, -1),
            )

    def store(self, records: list[FragmentRecord]) -> None:
        """Write each fragment's merge status to this state's fields, for the next checkpoint."""
        self.owed = {}
        self.sent = {}
        self.answered = {}
        self.carried = {}
        self.lacking = {}
        for p, record in enumerate(records):
            self.pulled[p] = record.answered_at
            self.heard[p] = record.update_step
            self.asked[p] = record.first_pull_step
            if pull := record.pull:
                self.owed[str(p)] = [
                    pull.sender,
                    pull.step,
                    pull.version,
                    pull.delay_max,
                    *pull.partial,
                ]
            if record.sent is not None:
                self.sent[str(p)] = list(record.sent)
            if record.sent is not None and record.answered_pull_step >= 0:
                self.answered[str(p)] = record.answered_pull_step
            if record.carried_steps is not None:
                self.carried[str(p)] = record.carried_steps
            if record.unusable_step is not None:
                self.lacking[str(p)] = record.unusable_step


class Learner(ABC):
    """The base class of workers that train and exchange model fragments with syncer processes.

    It has the loop over rounds, the counters of unmerged work and the message handling.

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
        self._owners = owners_of(ctx, rule)
        self._postponed_requests: dict[int, RestoreRequest] = {}  # by syncer
        self.lock = asyncio.Lock()
        self.likes = [state.anchor[: part.numel] for part in fragments]  # to check updates
        if not ctx.continues:
            state.heard.zero_()
            state.step_times = []
            state.told = [0, 0]
            state.asked.zero_()  # from its own checkpoint, so earlier pulls were its own too
            for p in state.sent:
                state.residuals.pop(SENT + p, None)
            state.owed = {}
            state.sent = {}
            state.answered = {}
            state.carried = {}
            state.lacking = {}
        if state.owner != ctx.worker:  # state copied from another worker, which reports that work
            state.owner = ctx.worker
            state.steps.zero_()
            state.tokens.zero_()
            state.held_steps = {}
            state.pulled.fill_(-1)
            state.asked.fill_(-1)
            if rule.in_step:
                state.heard.fill_(state.step)  # those updates may have left before it connected
            state.settled_s = []
        if not state.settled_s:
            state.settled_s = [state.train_s] * len(fragments)
        self.unmerged = Unmerged(
            ctx, has_due_steps=rule.due_steps is not None, is_frequent=rule.is_frequent
        )
        self.merges = MergeWatch(ctx, rule.schedule.period)
        self.records = list(state.records())
        self._step_receiver = StepReceiver(ctx, state, self.records)
        self.length = RoundLength(ctx, state, rule)

    @abstractmethod
    async def train(self, round_index: int) -> None:
        """Train for one round, while answering the syncers and applying their updates."""

    @abstractmethod
    async def receive(self) -> None:
        """Apply the syncers' updates that have arrived and are due; call this between steps."""

    async def run(self) -> None:
        """Train for all rounds, and record how many tokens remain unmerged at the end."""
        ctx = self.ctx
        unmerged_outcome = "lost"  # names the metric of the tokens that were never merged
        is_in_round = False  # between rounds the learner is saved, so its work is not lost
        if not ctx.continues:
            await self.receive()  # updates may have been merged during the state transfer
            self.state.store(self.records)
        try:
            async for round_ in ctx.rounds(self.state):
                is_in_round = True
                self.length.begin_round(round_.index)
                await self.train(round_.index)
                self.state.store(self.records)
                self.unmerged.end_round(round_.index)
                is_in_round = False
            self.length.check()
            self._check_merges()
            unmerged_outcome = "pending"  # they reach the final model from this replica
        finally:
            self._step_receiver.end_announcement()
            if is_in_round:
                self._discard_unmerged()
            ctx.record(f"{unmerged_outcome}_tokens", float(self.state.tokens.sum()))

    def _add_step_time(self, seconds: float) -> None:
        self.state.step_times = [*self.state.step_times, seconds][-_STEPS_KEPT:]

    def _step_ns(self) -> int:
        return round(statistics.median(self.state.step_times) * 1e9)

    def _send_report(self, report: Report) -> None:
        for syncer in self.ctx.syncers:
            send(self.ctx, syncer, report)

    def _show_speedup(self) -> None:
        """Pass the syncer's newest throughput ratio to the replica, for learning-rate scaling.

        Call this only between steps, so that a replay scales the same steps.
        """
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
        if self.rule.beside:
            return self.ctx.syncers
        return (self._owners[part.index % len(self._owners)],)

    def _follow_owners(self) -> None:
        """Turn to the syncers that have taken fragments over."""
        owners = owners_of(self.ctx, self.rule)
        if owners == self._owners:
            return
        before = list(map(self._syncers_of, self.fragments))
        self._owners = owners
        for part, record, former in zip(self.fragments, self.records, before, strict=True):
            if former != self._syncers_of(part):
                self.merges.hand_over(former, self._syncers_of(part))
                if record.has_asked_for_weights:
                    record.unusable_step = record.update_step

    def _is_from_non_owner(self, syncer: int, p: int) -> bool:
        """Return whether a message is about a fragment that has moved, or is about to."""
        return self.rule.moves_fragments and syncer != self._owners[p % len(self._owners)]

    def _check_merges(self) -> None:
        """After the last round, mark the result as failed if merges stopped or never began."""
        has_merge = bool((self.state.versions > 0).any())
        third = self.ctx.num_rounds * self.rule.schedule.period // 3
        harmless = min(APART_STEPS, third) if self.rule.due_steps is None else 0
        for syncers in dict.fromkeys(map(self._syncers_of, self.fragments)):
            self.merges.check(syncers, has_merge=has_merge, harmless_steps=harmless)

    def _discard_unmerged(self) -> None:
        """Record the training time that is lost as this learner fails: all work not yet sent."""
        state = self.state
        for part, settled_s in zip(self.fragments, state.settled_s, strict=True):
            sent = self.records[part.index].sent
            safe_until_s = sent.until_s if sent else settled_s
            self._discard(part, state.train_s - safe_until_s)

    def _discard(self, part: Fragment, seconds: float) -> None:
        self.ctx.record("discarded_s", seconds * part.numel / self.state.anchor.numel())

    # ---------------------------------------------------------------------------------------- pulls

    def _accept(self, request: Pull | PaperPull | RestoreRequest) -> bool:
        """Return whether a syncer's request names a valid fragment; store its throughput ratio."""
        p = request.part if isinstance(request, Pull) else request.fragment
        if not 0 <= p < len(self.fragments):
            reject(self.ctx, request.sender, f"it asks for fragment {p} of {len(self.fragments)}")
            return False
        if not isinstance(request, RestoreRequest) and request.speedup_percent is not None:
            self.state.speedup_percent = request.speedup_percent
        return True

    def _new_answer(self, p: int, step: int) -> Answer:
        """Return the reply, still without payload, to the pull of fragment `p` at global `step`.

        The fragment's record is updated to say that its weights are read at the current local step.
        """
        state = self.state
        record = self.records[p]
        record.answered_at = state.step
        # The steps of a syncer that is back from an old checkpoint begin there.
        if record.first_pull_step < 0 or step < record.first_pull_step:
            record.first_pull_step = step
        steps, tokens, _ = self._unmerged_work(p)
        return Answer(step=step, part=p, version=int(state.versions[p]), steps=steps, tokens=tokens)

    def _unmerged_work(self, p: int) -> Work:
        return Work(int(self.state.steps[p]), int(self.state.tokens[p]), self.state.train_s)

    def _send_answer(self, syncer: int, answer: Answer, payload: Tensor) -> None:
        """Send `answer` with `payload` to a syncer, relayed by this site's syncer if it has one."""
        home = in_charge(self.ctx, self.ctx.worker) if self.rule.beside else syncer
        answer = replace(answer, payload=payload)
        if home == syncer:
            send(self.ctx, home, replace(answer, part=self.rule.answer_part(answer.part)))
        else:
            send(self.ctx, home, AnswerToRelay(**vars(answer), puller=syncer))

    async def _payload_of(self, part: Fragment, values: Tensor) -> Tensor:
        """Return the payload that sends a fragment's weights, `values`, which are not modified.

        Without a codec it is `values` itself; otherwise the encoded global weights minus `values`.
        """
        encoding = self.ctx.encoding

        def encoded() -> Tensor:
            difference = gather(self.state.anchor, part.slices)
            if not values.is_meta:
                difference.sub_(values)
            return encoding.posted(str(part.index), difference)

        if encoding.is_exact:
            return values
        return await self.ctx.compute(encoded)

    async def _answer_restore(self, syncer: int) -> None:
        ctx = self.ctx
        state = self.state
        wanted = read(ctx, LogRequest, syncer)
        if wanted and self._accept(wanted):
            p = wanted.fragment
            newest = self._step_receiver.weights.newest_logged
            payload, entries = await ctx.compute(newest, self.fragments[p])
            logged = LoggedUpdates(step=wanted.step, part=p, payload=payload, entries=entries)
            send(ctx, syncer, logged)
        postponed = self._postponed_requests.pop(syncer, None)
        request = read(ctx, RestoreRequest, syncer) or postponed
        if request and self._accept(request):
            p = request.fragment
            if self.records[p].update:  # the anchor is ahead of its version until the next turn
                self._postponed_requests[syncer] = request
                return
            version = int(state.versions[p])
            total = state.trained
            reply = self._step_receiver.weights.reply
            payload, replay = await ctx.compute(reply, self.fragments[p], request.held)
            restored = RestoredWeights(
                step=request.step,
                part=p,
                payload=payload,
                version=version,
                total_tokens=total,
                replay=replay,
            )
            send(ctx, syncer, restored)

    # -------------------------------------------------------------------------------------- updates

    async def _receive_updates(self, take: Take, *, waits: bool) -> None:
        """Pass the due updates to `take`, and request full weights in place of unusable ones."""
        self._follow_owners()
        syncers = self._senders()
        await self._read_updates(syncers, take)
        if sends_steps(self.ctx):
            await self._step_receiver.ask(self.fragments, syncers, at_once=waits)

    def _senders(self) -> list[int]:
        """Return the syncer that sends each fragment's updates."""
        if self.rule.beside:
            return [in_charge(self.ctx, self.ctx.worker)] * len(self.fragments)
        return [self._syncers_of(part)[0] for part in self.fragments]

    async def _read_updates(self, syncers: list[int], take: Take) -> None:
        """Validate and decode the syncers' updates that are due, and call `take` with each."""
        for syncer, kind, p in self._arrived(syncers):
            if kind not in UPDATES:
                continue
            ends_own_merge = kind == Update.kind and syncer == self.state.last_syncers.get(str(p))
            is_wanted = ends_own_merge or syncer in syncers[p : p + 1]
            if not is_wanted and self.rule.moves_fragments:
                self.ctx.poll(syncer, kind, p)  # the new owner goes on from the learners' versions
            elif is_wanted and not self._is_early(p):
                await self._read_update(syncer, kind, self.fragments[p], take)

    def _arrived(self, syncers: list[int]) -> list[tuple[int, str, int]]:
        """Return (sender, kind, part) of each unread message, in the order for processing."""
        # Sorting puts a fragment's exact weights before an encoded step that may build on them.
        return sorted(self.ctx.arrived())

    async def _read_update(self, syncer: int, kind: str, part: Fragment, take: Take) -> None:
        update = await self._step_receiver.take(syncer, kind, part)
        if update is not None:
            await take(part, update)

    def _merged_tokens(self, update: Update) -> int:
        """Return how many of this learner's tokens `update` includes for the first time."""
        # What was merged before the first pull came from an earlier process of this learner.
        is_mine = 0 <= self.records[update.part].first_pull_step <= update.merged_in
        is_new = update.merged_in > int(self.state.versions[update.part])
        return update.merged_tokens if is_mine and is_new else 0

    def _write_anchor(self, part: Fragment, values: Tensor) -> Tensor:
        """Store `values` in the learner's copy of a fragment's global weights; return them."""
        anchor = self.state.anchor
        scatter(anchor, part.slices, values)
        if isinstance(anchor, ShardedTensor):  # in a site each value is on its own rank now
            return gather(anchor, part.slices)
        return values

    def _settle(self, part: Fragment, merged: int, replaced: Work, interval: int = 0) -> None:
        """Subtract the work that an update has `replaced` from a fragment's unmerged counters.

        The update includes `merged` of those tokens; the rest is recorded as discarded. With
        partial merges the steps of their `interval` differ from those of that work.
        """
        state = self.state
        p = part.index
        steps, tokens, until_s = replaced
        # Below zero where an update came between answer and merge: those counted as discarded.
        self.ctx.record("discarded_tokens", float(tokens - merged))
        overwritten = (1 - self.rule.blend) * (1 - merged / max(1, tokens))
        self._discard(part, overwritten * (until_s - state.settled_s[p]))
        self.ctx.encoding.settle(str(p), is_merged=merged > 0)
        if merged and steps and state.versions[p]:  # first merges come early, one after the other
            self.ctx.record(EFFECTIVE_STEPS, float(interval or steps))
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
        """Return whether a received update of fragment `p` must stay unread for now."""
