"""A learner's checkpointed state, and the functions on it that both rules use.

A learner is a worker of Decoupled DiLoCo. A server, the syncer, pulls fragments (parts of the
parameters) from it and sends back merged updates.
"""

import statistics
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import ClassVar

from torch import Tensor

from gossamer.comm.codec.partial.formats import PartialFormat
from gossamer.comm.context import OPTIONAL, MethodState
from gossamer.comm.mixing.fragments import Fragment
from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.messages import (
    PaperPull,
    Pull,
    RestoreRequest,
    reject,
)
from gossamer.decoupled.rule import MergeRule
from gossamer.decoupled.updates.fragment_record import FragmentRecord, Work
from gossamer.training.layout import gather, scatter
from gossamer.training.replica import TrainReport
from gossamer.training.sharding import ShardedTensor

SENT = "sent."  # key prefix of sent weights or payloads in `residuals`, which joiners never get
_ANSWERS_KEPT = 2  # of a fragment, while no update says which of them was merged
_STEPS_KEPT = 9  # a step's time is their median, so that a single interruption does not count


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
        in_doubt: by fragment, a global step and the `Work` of each payload of `doubt`.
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
    in_doubt: dict[str, list[list[float]]] = field(default_factory=dict, metadata=OPTIONAL)
    dense_ms: int = field(default=0, metadata=OPTIONAL)
    partial: list[int] = field(default_factory=list, metadata=OPTIONAL)

    def __post_init__(self) -> None:
        # By fragment. An update is in the anchor before it is applied, and counts in `versions`.
        self.decoded_versions: dict[int, int] = {}

    def begin(self, worker: int, *, continues: bool, in_step: bool) -> None:
        """Drop what does not hold for a new process: messages under way, and a donor's work."""
        if not continues:
            self.heard.zero_()
            self.step_times = []
            self.told = [0, 0]
            self.asked.zero_()  # from its own checkpoint, so earlier pulls were its own too
            self._forget_answers()  # the codec or the ranks may be others now
            self.owed = {}
            self.sent = {}
            self.answered = {}
            self.carried = {}
            self.lacking = {}
        if self.owner != worker:  # copied from another worker, which reports that work
            self.owner = worker
            self.steps.zero_()
            self.tokens.zero_()
            self.held_steps = {}
            self.pulled.fill_(-1)
            self.asked.fill_(-1)
            if in_step:
                self.heard.fill_(self.step)  # those updates may have left before it connected
            self.settled_s = []
        if not self.settled_s:
            self.settled_s = [self.train_s] * len(self.versions)

    def doubt(self, p: int, step: int, work: Work, payload: Tensor) -> None:
        """Keep a part of a fragment's progress that the merge of global `step` may have taken.

        After a crash of this learner or its syncer, an update may turn out to have it. It then has
        to leave the parameters' own progress, or the next answer would apply it a second time.
        """
        kept = self.in_doubt.setdefault(str(p), [])
        if any(step == own for own, *_ in kept):
            return
        if len(kept) == _ANSWERS_KEPT:  # the first is the likeliest to be merged
            self.residuals.pop(f"{SENT}{p}.{kept.pop()[0]}", None)
        kept.append([step, *work])
        self.residuals[f"{SENT}{p}.{step}"] = payload

    def doubt_answer(self, record: FragmentRecord) -> None:
        """Put a fragment's newest answer in `doubt`, if its update is still awaited."""
        payload = self.residuals.pop(f"{SENT}{record.index}", None)
        if payload is not None and record.sent is not None and record.sent.tokens:
            self.doubt(record.index, record.answered_pull_step, record.sent, payload)

    def end_doubts(self, p: int) -> dict[int, tuple[Work, Tensor]]:
        """Forget what is in `doubt` of a fragment, and return it by global step."""
        found = {}
        for step, steps, tokens, until_s in self.in_doubt.pop(str(p), ()):
            if (payload := self.residuals.pop(f"{SENT}{p}.{step}", None)) is not None:
                found[int(step)] = Work(int(steps), int(tokens), until_s), payload
        return found

    def note_dropped(self) -> None:
        # The parameters no longer have what was sent. If its update subtracted it from them, the
        # next answer would undo it.
        self._forget_answers()

    def _forget_answers(self) -> None:
        self.in_doubt = {}
        for name in [name for name in self.residuals if name.startswith(SENT)]:
            del self.residuals[name]

    def count(self, report: TrainReport, seconds: float) -> None:
        """Add finished steps, which have taken so long, to the unmerged work."""
        # No more can be discarded than was counted as useful.
        self.train_s += seconds if report.useful_s is None else report.useful_s
        self.step += report.num_steps
        self.stale_steps = max(0, self.stale_steps - report.num_steps)
        self.steps += report.num_steps
        self.tokens += report.num_samples

    def unmerged_work(self, p: int) -> Work:
        """Return the work that no received update of a fragment includes."""
        return Work(int(self.steps[p]), int(self.tokens[p]), self.train_s)

    def add_step_time(self, seconds: float) -> None:
        """Note the duration of a step."""
        self.step_times = [*self.step_times, seconds][-_STEPS_KEPT:]

    def step_ns(self) -> int:
        """Return the median duration of the recent steps."""
        return round(statistics.median(self.step_times) * 1e9)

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


def accept(
    ctx: LetterContext, state: LearnerState, request: Pull | PaperPull | RestoreRequest
) -> bool:
    """Return whether a syncer's request names a valid fragment; store its throughput ratio."""
    p = request.part if isinstance(request, Pull) else request.fragment
    if not 0 <= p < len(state.versions):
        reject(ctx, request.sender, f"it asks for fragment {p} of {len(state.versions)}")
        return False
    if not isinstance(request, RestoreRequest) and request.speedup_percent is not None:
        state.speedup_percent = request.speedup_percent
    return True


def show_speedup(ctx: LetterContext, state: LearnerState, rule: MergeRule) -> None:
    """Pass the syncer's newest throughput ratio to the replica, for learning-rate scaling.

    Call this only between steps, so that a replay scales the same steps.
    """
    if rule.tells_speedup:
        ctx.replica.speedup = max(1.0, state.speedup_percent / 100)


async def payload_of(ctx: LetterContext, anchor: Tensor, part: Fragment, values: Tensor) -> Tensor:
    """Return the payload that sends a fragment's weights, `values`, which are not modified.

    Without a codec it is `values` itself; otherwise the encoded global weights minus `values`.
    """

    def encoded() -> Tensor:
        difference = gather(anchor, part.slices)
        if not values.is_meta:
            difference.sub_(values)
        return ctx.encoding.posted(str(part.index), difference)

    if ctx.encoding.is_exact:
        return values
    return await ctx.compute(encoded)


def write_anchor(anchor: Tensor, part: Fragment, values: Tensor) -> Tensor:
    """Store `values` in the learner's copy of a fragment's global weights; return them."""
    scatter(anchor, part.slices, values)
    if isinstance(anchor, ShardedTensor):  # in a site each value is on its own rank now
        return gather(anchor, part.slices)
    return values
