"""Messages between workers and the coordinator: typed, frozen, and checked strictly.

On the wire a message is JSON, `{"protocol": N, "kind": "join", "body": {...}}`. Unknown fields,
wrong types, numbers out of range and absurd sizes are refused before anything looks at them. The
envelope and the body of a `Refusal` stay as they are in every version, so that two versions can
tell each other what is wrong.

The number of pairs whose rates a report or a status carries is bounded; `most_telling` chooses.
"""

import json
import math
from collections.abc import Iterable
from enum import IntEnum
from functools import cached_property
from typing import Annotated, Any, Literal

from pydantic import (
    AfterValidator,
    Field,
    JsonValue,
    ValidationError,
    ValidationInfo,
    field_validator,
    model_validator,
)

from gossamer.core.metrics import NAMES_MAX
from gossamer.core.settings import explain
from gossamer.printing import printable
from gossamer.runtime.measure.site_shares import SiteShare
from gossamer.runtime.membership.fingerprints import Fingerprint, coarse
from gossamer.runtime.membership.member_log import EPOCH_BITS, MemberLog
from gossamer.runtime.membership.sent_events import SENT
from gossamer.runtime.membership.settings import CHECKPOINTS_KEPT, FIRST_STEP_S, Interval, StateOn
from gossamer.runtime.message_base import (
    SHORT_MAX,
    Counter,
    Message,
    Positive,
    Role,
    Seconds,
    Short,
    Text,
)
from gossamer.runtime.order.messages import Answer, Claim
from gossamer.runtime.performance.costs import ArithmeticTime, ModelSize, RoundSums
from gossamer.runtime.performance.goodput import Effort, SiteTime
from gossamer.runtime.performance.verdict import Verdict
from gossamer.stored.stores import open_site_data

PROTOCOL = 15  # raised with each release that changes a message
# By protocol.
_RELEASES = {
    "6": "0.3",
    "7": "0.4",
    "8": "0.5",
    "9": "0.6",
    "10": "0.7",
    "11": "0.8",
    "12": "0.9",
    "13": "0.10",
    "14": "0.11",
    "15": "0.12",
}
MAX_MESSAGE_BYTES = 1 << 20
LONGEST_BUSY_S = 86400.0  # of work between two steps, however it is divided
PEERS_SHOWN = 128  # of each worker in a status, which has to fit into one message
PAIRS_REPORTED = 64  # with their rates, by one process
PAIRS_SHOWN = 1024  # in a status: all those of 32 processes
EVENTS_SENT = 256  # for the history, in one message
RATES_REPORTED = 8  # a worker's newest learning rates
GROUPS_REPORTED = 1024  # parameter groups, in each of these
RATES_APART = 2.0  # learning rates that differ by a larger factor are of different schedules
STATE_COPY_BYTES = 1 << 17  # of a site's `state=`, over its ranks
EVENT_BYTES_MAX = 1 << 14
SERIES_REPORTED = 1024  # of a process's checkpoints, the newest
SAMPLED = 16  # items that sites compare, and parts of each
MARKED = 8192  # examples by which sites measure the overlap of data that differ
MARK_DIGITS = 8
LEAD_ROUNDS = 2  # reports lag: a change skips the round that may just be starting
FILES_COMPARED = 128  # of a program
STAMP = r"[0-9]{8}-[0-9]{6}"  # see `launch.sites.later_runs`
_BASE64 = r"^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}[A-Za-z0-9+/=]=)?$"
_COMPARED = ("configuration", "task")  # fields with settings, which must arrive as they are

Index = Annotated[int, Field(ge=0, lt=1 << EPOCH_BITS)]
RoundOrNone = Annotated[int, Field(ge=-1, lt=1 << 53)]  # -1: before the first
_Weight = Annotated[float, Field(ge=0)]
_SumAndCount = tuple[float, _Weight]
Identity = Annotated[str, Field(pattern=r"^[0-9a-f]{32}$")]
Stamp = Annotated[str, Field(pattern=f"^({STAMP})?$")]
# waiting    joined; the run has not begun, or no donor is free
# joining    a donor's state is on its way
# running    takes part
# finished   has done the last round, or came too late for it
# lost       gone, or evicted
Phase = Literal["waiting", "joining", "running", "finished", "lost"]
RunPhase = Literal["gathering", "running", "ended"]
Start = Literal["wait", "seed", "checkpoint", "donor", "learners", "over"]
Pace = Literal["short_last_round", "long_last_round", "asynchronous"]
TroubleKind = Literal["lost", "silent", "stalled", "cut off", "waiting"]
LeaveCause = Literal[
    "finished", "drained", "stopped", "error", "non_finite", "out_of_sync", "reopening"
]


class Refusal(Message):
    """The answer to a request that is refused; `permanent`: repeating it is useless."""

    code: Annotated[str, Field(max_length=32)]
    message: Text
    permanent: bool


class Series(Message):
    """Checkpoints of evenly spaced rounds that are otherwise alike."""

    first: Counter
    count: Annotated[int, Field(ge=1, le=1 << 20)]
    step: Annotated[int, Field(ge=1, lt=1 << 32)]
    generation: Counter
    left_out: tuple[Index, ...] = ()  # workers without which the last average was repeated
    learners: tuple[Index, ...] = ()  # workers whose checkpoints go with a syncer's, or the run's
    inner_steps: tuple[Counter, Counter] | None = None  # a worker's, at the first and the last

    def steps_at(self, completed: int) -> int | None:
        """Return the inner steps done at one of the rounds; H is constant in a generation."""
        if self.inner_steps is None or completed not in self.rounds:
            return None
        first, last = self.inner_steps
        return first + (last - first) * self.rounds.index(completed) // max(1, self.count - 1)

    @property
    def rounds(self) -> range:
        """Return the completed rounds of each checkpoint."""
        return range(self.first, self.first + self.count * self.step, self.step)


Kept = Annotated[tuple[Series, ...], Field(max_length=SERIES_REPORTED)]


class BestRound(Message):
    """The saved round with the lowest held-out loss, and the workers that have its model."""

    round: Counter
    loss: float
    workers: tuple[Index, ...]
    replica: bool = False  # the loss is of other weights than the export's, as of the sites' own


class BestVerdict(Message):
    """The best of the rounds up to `judged`; see `cluster.coordinator.best_round`."""

    generation: Counter
    began: Counter = 0  # the round that this generation has resumed from
    judged: Counter = 0
    best: BestRound | None = None

    @staticmethod
    def newest(verdicts: Iterable[BestVerdict | None]) -> BestVerdict | None:
        """Return the verdict that replaces the others."""
        return max(filter(None, verdicts), key=lambda v: (v.generation, v.judged), default=None)


class Saving(Message):
    """A worker's checkpoint settings, and its recent times (0: unknown); see `checkpoint_plan`."""

    every: Counter = 1  # rounds between two at present
    has_url: bool = False
    borrows: bool = False  # as a joiner it can start from the syncers' state
    learner_round: Counter = 0  # of a syncer: learners can resume after it from its state
    # Where fragments move: those that the syncer has, and how many fit into its memory.
    held: Annotated[tuple[bool, ...], Field(max_length=1 << 16)] = ()
    room: Counter | None = None
    given: Interval | None = None  # by its own program or recipe
    is_large: bool = False
    stored_interval: Interval | None = None  # `CheckpointPlan.given` in its newest checkpoint
    stored_kept: Annotated[tuple[Counter, ...], Field(max_length=16)] = ()  # likewise
    verdict: BestVerdict | None = None  # the newest that it knows
    whole_round: Counter = 0  # with own data: of its newest checkpoint that had all sites
    has_model: bool = False  # this process has written the run's final model
    round_s: Annotated[float, Field(ge=0, lt=1e9)] = 0.0
    save_s: Annotated[float, Field(ge=0, lt=1e7)] = 0.0  # to copy and write one
    upload_s: Annotated[float, Field(ge=0, lt=1e7)] = 0.0


class Period(Message):
    """From round `since` on, the rounds `offset` plus multiples of `every` are saved; 0: none."""

    since: Counter = 0
    every: Counter = 1
    offset: Counter = 0


class CheckpointPlan(Message):
    """The rounds that all sites save and keep; see `checkpoint_plan`."""

    given: Interval | None = None  # the run's setting
    periods: Annotated[tuple[Period, ...], Field(min_length=1)] = (Period(),)
    kept: tuple[Counter, ...] = ()  # beside the newest ones and milestones
    verdict: BestVerdict | None = None
    round_s: Seconds = 0.0  # when the interval was chosen; 0: nothing is timed yet
    upload_every: Counter = 1  # the first checkpoint in so many rounds is uploaded; 0: not timed
    upload_lag_s: Seconds = 0.0  # the most that the uploads are behind the training; 0: unknown

    @property
    def every(self) -> int:
        """Return the newest interval, in rounds."""
        return self.periods[-1].every

    def is_due(self, completed: int) -> bool:
        """Return whether the state after so many rounds is saved."""
        period = next((p for p in reversed(self.periods) if p.since <= completed), self.periods[0])
        is_regular = period.every > 0 and (completed - period.offset) % period.every == 0
        return is_regular or completed in self.kept


class Rollback(Message):
    """The run's return to the checkpoints that `workers` have of a round; see `lineage`."""

    generation: Counter
    from_round: Counter
    to_round: Counter
    workers: tuple[Index, ...]
    skip_data: bool
    skipped_steps: Counter  # by which a recipe's batches are ahead of its steps from now on

    def event(self) -> dict[str, Any]:
        """Return the fields of its event."""
        return self.model_dump(exclude={"workers", "skipped_steps"})


class RollbackRequest(Message):
    """A request to stop the run, and to begin it again from a round."""

    to_round: Counter | None  # None: it only asks which are possible
    skip_data: bool = False


class RollbackReply(Message):
    """The rounds that a run can go back to, and its rollbacks."""

    possible: Kept
    rollbacks: tuple[Rollback, ...]
    continues: bool = False  # the run had waited for this decision, and nothing is stopped
    restarts: bool = False  # see `DismissRequest`


class OwnData(Message):
    """The data that only one site has; see `cluster.coordinator.agreements.site_sizes`."""

    examples: Counter | None = None  # None: unknown
    implies_size: bool = False  # its program has `shard=False`, or data that differ


class JoinRequest(Message):
    """A request to take part in the run."""

    worker: Index | None  # None: any index that is free
    role: Role
    address: Short  # where the others reach its transport, HOST:PORT
    nonce: Identity  # of this attempt; asking again with it gives the same answer
    run_id: Identity | None  # the run that its state belongs to, None without a state
    checkpoint_rounds: Annotated[tuple[Counter, ...], Field(max_length=1024)]
    generation: Counter = 0  # of these checkpoints, see `Entry`
    # Pairs of a checkpoint's number and a worker without which its last average was repeated.
    left_out: tuple[tuple[Counter, Index], ...] = ()
    kept: Kept = ()  # its checkpoints of all generations
    saving: Saving = Saving()
    rollbacks: tuple[Rollback, ...] = ()  # that its folder records
    own_data: OwnData = OwnData()
    machine: Short = ""  # the name of its site, for people
    network: Short = ""  # the same for processes that share their network interfaces
    start_digest: Short = ""  # of the model that it has built from a recipe
    configuration: Annotated[str, Field(max_length=MAX_MESSAGE_BYTES // 2)]  # canonical JSON
    fingerprint: Identity


class ReserveRequest(Message):
    """A request for a worker index before joining, as it decides which data the program loads."""

    worker: Index | None  # None: any index that is free
    address: Short  # where something listens for as long as the process lives, HOST:PORT


class Reserved(Message):
    """The worker index that is reserved for a process."""

    worker: Index
    num_workers: Counter
    num_rounds: Counter
    tokens: Annotated[float, Field(ge=1)] | None = None  # `train.tokens`
    step_offset: int = 0  # see `cluster.changes.step_offset`


class PlaceRequest(Message):
    """A request to give, renew or end the lease of a machine with the shared `site.json`."""

    machine: Identity  # new at each start
    last: Index  # the highest place that its file has a certificate for
    former: tuple[Index, ...] = ()  # places whose state is on its disk, the best first
    held: Index | None = None
    leaves: bool = False
    first_nodes: tuple[Identity, ...] | None = None  # of a further node: whose place it shares


class Place(Message):
    """A machine's worker index, or the reason why it has none."""

    worker: Index | None = None
    note: Text = ""
    is_spare: bool = False
    ending: Literal["", "finished", "stopped"] = ""  # of the run; `note` then has any failure
    stamp: Stamp = ""  # of the run


class SiteData(Message):
    """A site's prepared loader."""

    batch: Positive  # over the site's ranks
    ranks: Positive = 1  # data-parallel ones
    accumulate: Positive = 1
    examples: Counter | None = None  # None: unknown
    is_shared: bool = True  # all sites have this dataset
    processes: Counter = 0  # of each rank's loader
    program_step: Positive | None = None  # see `examples_alone`; None unless the batch is divided

    @property
    def examples_alone(self) -> int:
        """The examples in a step of the site's program alone."""
        return self.program_step or self.batch * self.accumulate

    @model_validator(mode="before")
    @classmethod
    def _opened(cls, given: Any) -> Any:
        return open_site_data(given)


class DataSample(Message):
    """A few items of a site's data; see `program.loaders.comparison`."""

    order: Counter = 0  # a hash of the length, and of the sampler's keys
    parts: Annotated[
        dict[Short, Annotated[tuple[Fingerprint, ...], Field(max_length=SAMPLED)]],
        Field(max_length=SAMPLED),
    ]
    is_coarse: bool = False  # see `runtime.membership.fingerprints`

    def coarsened(self) -> DataSample:
        """Return the sample in the only form that leaves a site."""
        if self.is_coarse:
            return self
        try:
            parts = {path: coarse(column) for path, column in self.parts.items()}
        except OverflowError:
            raise ValueError("a fingerprint does not fit its tolerance") from None
        return DataSample(order=self.order, parts=parts, is_coarse=True)


class DataMarks(Message):
    """Keyed checksums of many of a site's examples; see `program.loaders.comparison`."""

    size: Counter | None  # of the dataset; None for a stream, whose first examples these are
    counts_epochs: bool
    by_partner: Annotated[  # the other site's public key, and the marks in one text
        dict[Short, Annotated[str, Field(max_length=MARKED * MARK_DIGITS)]], Field(max_length=2)
    ]


class Length(Message):
    """The length that a program asks for, and how its method makes rounds of the steps."""

    steps: Positive
    epochs: Positive | Annotated[float, Field(gt=0)] | None = None
    epoch_steps: Positive | None = None  # of a Trainer, whose last epoch may be a part of one
    inner_steps: Positive
    pace: Pace = "short_last_round"
    batch_divisor: Positive = 1  # by which `inner_steps` is multiplied; see `with_batch_divisor`

    def differs_only_in_divisor(self, other: Length) -> bool:
        """Return whether two lengths would be equal if no site divided its batch."""
        apart = {"inner_steps", "batch_divisor"}
        rounds = {length.inner_steps // length.batch_divisor for length in (self, other)}
        is_rest_equal = self.model_dump(exclude=apart) == other.model_dump(exclude=apart)
        return len(rounds) == 1 and is_rest_equal

    def __str__(self) -> str:
        steps = f"{self.steps} steps"
        if not self.epochs:
            return steps
        unit = "epoch" if self.epochs == 1 else "epochs"
        return f"{self.epochs:.12g} {unit} ({steps})"


class Reached(Message):
    """A boundary that a run has reached, with the settings that it had there."""

    generation: Counter = 0
    round: Counter
    step: Counter
    epoch_steps: Counter | None = None
    outer: tuple[float, float] | None = None


class Stage(IntEnum):
    """The stages of a declaration: the batch, then the accumulation, and last the length."""

    PROGRAM = -3  # the only stage of a program without a length or a prepared loader
    DATASET = -2  # of a Trainer, which has yet to learn whether the others have the same
    OVERLAP = -1  # and, if not, whether theirs has many of its examples
    BATCH = 0
    ACCUMULATION = 1
    START = 2


class ProgramFingerprint(Message):
    """The digests of a site's program; see `cluster.program_fingerprint`."""

    schema_version: Literal[1] = 1
    command: Text  # for people; see `core.redaction.without_values`
    directory: Text
    arguments: tuple[tuple[Short, Short], ...]  # each as given, and without a scheduler's values
    files: dict[Text, tuple[Text, Short]]  # path and digest (empty for an output), by name
    machine: Short = ""
    key_id: Short = ""  # of the key of `arguments`; empty without one
    # Only `gossamer start` withholds these: a launcher gives all sites one program.
    may_continue: bool = True  # a run that another program has trained
    may_differ: bool = True  # in its code, from the other sites' programs


class Declaration(Message):
    """A program's data and length; see `cluster.coordinator.agreements.declarations`."""

    worker: Index
    stage: Stage
    # Before `Stage.BATCH`, and of shared data at `Stage.START`.
    sample: Annotated[DataSample, AfterValidator(DataSample.coarsened)] | None = None
    key: Annotated[str, Field(pattern="^([0-9a-f]{64})?$")] = ""  # public, before `Stage.BATCH`
    marks: DataMarks | None = None  # at `Stage.OVERLAP`
    data: SiteData | None = None
    length: Length | None = None
    yields_to_rounds: bool = False  # with --rounds it may differ from the others
    saved: Annotated[tuple[Reached, ...], Field(max_length=SERIES_REPORTED)] = ()
    program: ProgramFingerprint | None = None  # at `Stage.START` or `Stage.PROGRAM`
    former_program: ProgramFingerprint | None = None  # for a coordinator that has lost its store
    num_values: Counter = 0  # of its trained parameters, at `Stage.START`


class Agreement(Message):
    """The planned sites' loaders, their common length, and the rounds that it needs (or 0)."""

    sites: tuple[SiteData, ...] = ()
    has_one_dataset: bool | None = None  # at `Stage.DATASET`, if several sites are there
    partners: tuple[Short, ...] = ()  # if not: the keys of the sites to measure the overlap with
    length: Length | None = None
    rounds: Counter = 0


class Busy(Message):
    """Work of unknown length between two steps, for which the others wait."""

    number: Counter  # counts the busy periods of this process
    reason: Short
    # From its beginning. None: it is Gossamer's own, and may last for as long as it advances.
    at_most_s: Annotated[float, Field(gt=0, le=LONGEST_BUSY_S)] | None = None

    def described(self) -> str:
        """Return the text that follows "worker 3 is" in a message."""
        bound = "" if self.at_most_s is None else f", for at most {self.at_most_s:g} s"
        return f"busy with {self.reason}{bound}"


class Peer(Message):
    """A process as the others see it. A new incarnation is a new process."""

    worker: Index
    role: Role
    address: Short
    incarnation: Counter
    phase: Phase
    machine: Short = ""  # see `JoinRequest`
    network: Short = ""  # likewise
    busy: Busy | None = None  # unless it is over within a moment
    retired: bool = False  # see `runtime.membership.absence`


class Entry(Message):
    """A worker's entry into the run: the source of its state, and its first round.

    wait         not decided yet
    seed         from the run's seed, round 0
    checkpoint   from its own checkpoint of `round` completed rounds; with a `donor`, from that
                 worker's in the bucket, or from that syncer's state (see `resuming`)
    donor        from `donor`, at the boundary before `round`; `attempt` counts the donors asked.
                 A syncer as `donor` lends its state at once, in that round or a later one
    learners     a syncer that has lost its checkpoints: from what the learners have last received
    over         the run ends before it could take part

    `generation` counts how often the run has begun again from checkpoints. It is saved in each of
    them, and one of a higher generation is newer, whatever its round: the run does not go back to
    what a worker had trained alone before it began again.
    """

    worker: Index
    incarnation: Counter
    start: Start
    round: Counter = 0
    donor: Index | None = None
    attempt: Counter = 0
    generation: Counter = 0


class Loss(Message):
    """A worker that left or was evicted."""

    worker: Index
    incarnation: Counter
    cause: Short  # crash, hang, silent, link, faulty, replaced, revoked, or as in `LeaveRequest`
    reason: Text
    round: RoundOrNone  # the newest that anybody had started


class LogState(Message):
    """A `MemberLog` as JSON."""

    versions: tuple[tuple[Counter, Counter, tuple[Index, ...]], ...]
    newest_started: RoundOrNone
    gone: tuple[Index, ...]
    done: tuple[Index, ...] = ()
    since: tuple[tuple[Index, Counter], ...]

    @cached_property
    def member_log(self) -> MemberLog:
        """Return the log, read-only, as all users of this view share it."""
        return MemberLog.load(dict(self), lead=LEAD_ROUNDS)


class EarlyEnd(Message):
    """A worker's request to end the run; see `runtime.membership.stops`."""

    worker: Index
    reason: Text  # empty if nobody has asked, but all loops have ended
    round: Counter | None = None  # the rounds that the run ends with; None: not decided yet


class View(Message):
    """The run as its workers see it; a later revision replaces an earlier one."""

    run_id: Identity
    revision: Counter
    phase: RunPhase
    note: Text  # what the run is waiting for, empty where for nothing
    log: LogState
    peers: tuple[Peer, ...]
    entries: tuple[Entry, ...]
    losses: tuple[Loss, ...]  # the newest few
    leaving: tuple[Index, ...] = ()  # being drained: each ends before its first round out
    restarting: tuple[Index, ...] = ()  # those of them that their supervisors start again
    has_long_rounds: bool = False  # at a stop: gossip workers end after their present one
    overdue: tuple[Index, ...] = ()  # whose lease is over, and who are kept all the same
    # Names whose certificates were revoked, each with the edition that is valid.
    editions: tuple[tuple[Short, Counter], ...] = ()
    early_end: EarlyEnd | None = None
    lost_data: Text = ""  # spoils the result unless a site returns; see `absence`
    failure: Text = ""  # of the run, as in `Status`
    no_state: Text = ""  # why this resume has failed; see `rollback.FutileWait`
    rollbacks: tuple[Rollback, ...] = ()
    keep_checkpoints: Counter = CHECKPOINTS_KEPT
    milestone_every: Counter = 0
    checkpoints: CheckpointPlan = CheckpointPlan()
    evaluated_every: Counter = 0  # rounds between the checkpoints that a launcher evaluates
    has_one_start: bool = False  # all processes are known to have built the same bits
    data_weights: tuple[Annotated[float, Field(ge=0, le=1)], ...] | None = None  # shares, by site
    agreement: Agreement | None = None  # for a coordinator that loses its store
    owners: tuple[Index, ...] = ()  # see `ownership`; empty if no fragment moves

    def rollbacks_until(self, generation: int) -> tuple[Rollback, ...]:
        """Return the rollbacks that have led to a generation."""
        return tuple(back for back in self.rollbacks if back.generation <= generation)

    def peer(self, worker: int) -> Peer | None:
        """Return the process with this peer id; None if there has never been one."""
        return next((peer for peer in self.peers if peer.worker == worker), None)

    def on_machine_of(self, worker: int) -> tuple[int, ...]:
        """Return the peers that are known to share a process's machine, including itself."""
        own = self.peer(worker)
        if own is None or not own.network:
            return ()
        return tuple(peer.worker for peer in self.peers if peer.network == own.network)

    def running_workers(self) -> tuple[int, ...]:
        """Return the workers that take part, without syncers; sorted."""
        return self._peers_with("worker", "running")

    def joining_workers(self) -> tuple[int, ...]:
        """Return the workers that wait for a donor's state; sorted."""
        return self._peers_with("worker", "joining")

    def running_syncers(self) -> tuple[int, ...]:
        """Return the syncers that take part; sorted."""
        return self._peers_with("syncer", "running")

    def _peers_with(self, role: Role, phase: Phase) -> tuple[int, ...]:
        found = (p.worker for p in self.peers if p.role == role and p.phase == phase)
        return tuple(sorted(found))

    def entry(self, worker: int) -> Entry | None:
        """Return the worker's entry, None where it has none."""
        return next((entry for entry in self.entries if entry.worker == worker), None)


class JoinReply(Message):
    """The identity of a process that was accepted, and the current view of the run."""

    worker: Index
    incarnation: Counter
    deadline_s: Seconds
    report_every_s: Seconds
    warnings: tuple[Text, ...]
    view: View
    clock_s: Seconds = 0.0  # the coordinator's Unix time, for the journals
    first_step_s: Seconds = FIRST_STEP_S


class FromProcess(Message):
    """Base of the messages of a process that has joined."""

    worker: Index
    run_id: Identity
    incarnation: Counter


class WatchRequest(FromProcess):
    """A subscription to the run's views; it also shows a restarted coordinator who is alive."""

    round_started: RoundOrNone
    rounds_completed: Counter
    revision: Counter = 0  # of the newest view that it has


class RestoreRequest(FromProcess):
    """A worker's view of the run, for a coordinator whose store is lost or out of date."""

    view: View
    configuration: Annotated[str, Field(max_length=MAX_MESSAGE_BYTES // 2)]  # canonical JSON
    fingerprint: Identity


class UpdateNorms(Message):
    """The norms of a worker's updates, 0 where unknown; see `gossamer.runtime.guard`."""

    round: Counter = 0  # index of the round of its newest check
    step: Counter = 0  # inner steps of that round until then
    newest: float = 0.0  # the largest of that round and the one before, unless it was dropped
    usual: float = 0.0
    largest: float = 0.0
    first_loss: float | None = None
    loss_ratio: float = 0.0  # of its newest loss to its first one
    trial_loss: float = 0.0  # on what may be new data


class Age(Message):
    """The time since a process last did one of `metrics.AGES`; at `count` 0, since it began."""

    seconds: Seconds
    count: Counter


class TransferState(Message):
    """A transfer of weights that is under way; see `comm.transfers`."""

    purpose: Text
    num_bytes: Counter
    moved_bytes: Counter
    seconds: Seconds  # so far
    left_s: Seconds | None  # None: unknown as yet
    blocks: bool  # the process waits for it


class Figures(Message):
    """A worker's statistics, which its reports carry and the status shows."""

    loss: float | None = None  # mean training loss of the newest steps; None where not finite
    utilization: Annotated[float, Field(ge=0, le=1)] = 0.0
    blocked_s: Seconds = 0.0
    bytes_sent: Counter = 0
    retries: Counter = 0  # averages that it has repeated
    failed_exchanges: Counter = 0  # of gossip, with one peer each
    hidden_s: Seconds = 0.0  # of training, with communication behind it
    sent_to: Annotated[tuple[Index, ...], Field(max_length=PEERS_SHOWN)] = ()  # in the newest round
    saves_at_signal: bool = False  # it has unsaved rounds, and would complete this one first
    ends_at_signal: bool = False  # it has got a signal, and does so
    loop_has_ended: bool = False  # before the run; it completes its round without steps
    trains: bool = False  # steps are under way
    step: Counter = 0  # inner steps that are done
    effective_inner_steps: Annotated[float, Field(ge=0)] | None = None  # its mean; see `metrics`
    share_done: Annotated[float, Field(ge=0, le=1)] = 0.0  # of the run
    ages: dict[Short, Age] = Field(default_factory=dict, max_length=16)
    checkpoint_every: Counter = 0
    gpus: Short = ""  # of its site, such as "8 x NVIDIA H100" or "none"
    update_norms: UpdateNorms | None = None
    transfer: TransferState | None = None


class PairRate(Message):
    """The path between two processes, and the rate that payload has recently achieved on it."""

    source: Index
    destination: Index  # which has measured it
    bytes_per_s: Annotated[float, Field(ge=0)] | None  # while under way; None: too little was sent
    path: Literal["direct", "tunnel", "relayed"]


class Blame(Message):
    """Workers that keep an average from being completed, as one of its members sees it."""

    workers: Annotated[tuple[Index, ...], Field(max_length=PEERS_SHOWN)]
    reason: Text


class UsedRate(Message):
    """The learning rates that a program has trained with at a point of the run."""

    step: float
    epoch: Counter | None = None
    rates: Annotated[tuple[float, ...], Field(max_length=GROUPS_REPORTED)]  # by parameter group
    is_exact: bool = True  # False: its schedulers may rightly be a few steps ahead or behind


class ProgressReport(Figures):
    """A process's progress, as it reports it. A lease is renewed by `progress`."""

    round_started: RoundOrNone  # index of the newest round begun, -1: none
    rounds_completed: Counter
    progress: Counter  # steps trained, transfers finished, waits begun and ended
    steps_here: Counter | None = None  # of a program, whose `step` is that of the whole run
    waiting: bool = False  # for a peer, by a wait with a deadline of its own, and does not train
    busy: Busy | None = None
    starting: bool = False  # has a state, and has done no step on it
    repeats: bool = False  # an average of this round has failed, or waited for a deadline
    unreached: Annotated[tuple[Index, ...], Field(max_length=1024)] = ()  # no connection to these
    # Peers, each with the time for which repeated averages of this round have waited for nothing.
    in_vain_s: Annotated[tuple[tuple[Index, Seconds], ...], Field(max_length=PEERS_SHOWN)] = ()
    blame: Blame | None = None  # in this round
    step_offset: int | None = None  # see `Reserved`; None: it has no state yet
    asks_to_end: Text | None = None  # the reason; see `runtime.membership.stops`
    holds_at: Counter | None = None  # the boundary that it does not pass until that is decided
    pairs: Annotated[tuple[PairRate, ...], Field(max_length=PAIRS_REPORTED)] = ()  # to this process
    pairs_left_out: Index = 0
    effort: Effort | None = None  # None: before its first round
    earlier: SiteTime | None = None  # of its site's former processes, by their journal
    arithmetic: ArithmeticTime = ArithmeticTime()
    sums: RoundSums = RoundSums(rounds=0)
    size: ModelSize | None = None  # of a worker
    learning_rates: Annotated[tuple[UsedRate, ...], Field(max_length=RATES_REPORTED)] = ()
    platform: Short = ""  # its versions and device


class Report(ProgressReport, FromProcess):
    """A worker's or syncer's regular message."""

    kept: Kept = ()
    saving: Saving = Saving()


class Sketch(FromProcess):
    """A small sample of a worker's replica at a boundary; see `runtime.measure.consensus`."""

    round: Counter
    parameters: tuple[float, ...]
    predictions: tuple[Annotated[tuple[float, ...], Field(min_length=2)], ...] = ()


class EarlyLosses(FromProcess):
    """The losses of a worker's first steps; see `cluster.coordinator.monitoring.adviser`."""

    losses: Annotated[tuple[float, ...], Field(min_length=8, max_length=256)]


class SchedulerMetric(FromProcess):
    """A site's metric for a scheduler; see `cluster.coordinator.requests.scheduler_metrics`."""

    step: Counter
    scheduler: Index  # among those of its program that follow a metric
    value: float | None  # None: not finite
    waits: bool  # False: it has waited long enough for the other sites' values


class MeanMetric(Message):
    """The answer to a `SchedulerMetric`."""

    is_fixed: bool = False
    value: float | None = None  # None: no site's is finite


METRICS_MAX = 256  # of a scheduler, in one message
_Metrics = Annotated[tuple[float | None, ...], Field(max_length=METRICS_MAX)]  # None: not finite


class SiteMetrics(FromProcess):
    """An asynchronous site's metrics for a scheduler; see the coordinator's `MetricSeries`."""

    scheduler: Annotated[int, Field(ge=0, lt=METRICS_MAX)]  # as in `SchedulerMetric`
    # The new ones, each with the run's step.
    values: Annotated[tuple[tuple[Counter, float | None], ...], Field(max_length=METRICS_MAX)]
    taken: Counter  # values of the series that its scheduler has had
    last_taken: _Metrics


class MetricSeriesPart(Message):
    """The answer to `SiteMetrics`: the series from the index `first` on."""

    first: Counter
    values: _Metrics


class SiteEvaluation(FromProcess):
    """One of a program's evaluations; see `cluster.coordinator.requests.pooling`."""

    round: Counter
    step: Counter
    sums: Annotated[dict[Short, _SumAndCount], Field(max_length=NAMES_MAX + 1)]  # with the loss
    replica: bool
    data_weights: list[_Weight] | None = None


class StateContent(Message):
    """A site's small `state=`; see `cluster.checkpoints.state_copies`. Empty: there is none."""

    content: Annotated[str, Field(max_length=2 * STATE_COPY_BYTES, pattern=_BASE64)] = ""


class StateCopy(StateContent, FromProcess):
    """A copy for the coordinator to keep; if it is empty, a request for the one of that round."""

    round: Counter
    after: RoundOrNone = -1  # of a request: the site has its state of this round


class DataClaim(FromProcess):
    """A site's account of the data order; see `gossamer.runtime.order`."""

    claim: Claim


class DataAnswer(Message):
    """The answer to a `DataClaim`."""

    answer: Answer


class HeldOutLoss(Message):
    """An evaluation, pooled over the sites; `replica`: each has evaluated its own weights."""

    round: Counter
    loss: float | None  # None: not finite, or not given
    replica: bool
    metrics: dict[Short, float | None] = Field(default_factory=dict)
    sites: list[dict[Short, JsonValue]] = Field(
        default_factory=list
    )  # see `runtime.measure.pooled`
    missing: list[Index] = Field(default_factory=list)  # workers with a data weight and no result

    def value(self, name: str) -> float | None:
        """Return "loss" or a named metric; None if no site has given it."""
        return self.loss if name == "loss" else self.metrics.get(name)


class Trouble(Message):
    """Something that is wrong now, and has been for `age_s`; see `runtime.membership.troubles`."""

    kind: TroubleKind
    text: Text
    age_s: Annotated[float, Field(ge=0, lt=1e10)]
    worker: Index | None = None  # None: it is of the whole run


class Accepted(Message):
    """The answer to a request that was accepted; `revision` is that of the newest view."""

    revision: Counter
    earlier: SiteTime = SiteTime()  # to a report: of the site, before this process
    advice: tuple[Text, ...] = ()  # to a report: as in `Status`
    troubles: tuple[Trouble, ...] = ()  # likewise, the first few
    left_s: Seconds | None = None  # likewise
    expiry: Text = ""  # names the expired certificates of processes that take part
    held_out: tuple[HeldOutLoss, ...] = ()  # to an `EventBatch` or a `SiteEvaluation`
    verdict: BestVerdict | None = None  # to a process that leaves, and so gets no further view


class ReassignRequest(FromProcess):
    """A request for another donor, because the current one's state does not reach the joiner.

    The joiner or its donor asks.
    """

    joiner: Index
    attempt: Counter
    reason: Text


class Mixing(Message):
    """A worker's newest exchanges in gossip, each as its round and its peer."""

    held: Annotated[tuple[tuple[Counter, Index], ...], Field(max_length=PEERS_SHOWN)] = ()
    failed: Annotated[tuple[tuple[Counter, Index], ...], Field(max_length=PEERS_SHOWN)] = ()


class LeaveRequest(FromProcess):
    """Notice that a worker leaves by its own decision."""

    cause: LeaveCause
    reason: Text
    left_out: tuple[Index, ...] = ()  # workers without which its last average was repeated
    failure: Text = ""  # of one that has finished: why its result is spoilt; empty if it is not
    mixing: Mixing = Mixing()  # of a worker that has finished
    best_score: Text = ""  # see `Status`
    effort: Effort | None = None  # as reports lag
    kept: Kept | None = None  # likewise


class DismissRequest(Message):
    """A request to drain one worker, which may come back later, or to stop all processes."""

    worker: Index | None  # None: all
    restarts: bool = False  # `gossamer start` then starts all of them again


class Dismissed(Message):
    """The answer to a `DismissRequest`: the first round without the drained workers."""

    round: Counter


class StatusRequest(Message):
    """A request for the run's status."""


class WorkerStatus(Figures):
    """One process's entry in the status."""

    worker: Index
    role: Role
    address: Short
    alive: bool
    phase: Phase
    incarnation: Counter
    round: RoundOrNone
    rounds_completed: Counter
    progress_age_s: Seconds
    donor: Index | None  # where its state comes from, while joining
    joiners: tuple[Index, ...]  # those that it is the donor of
    why: Text  # how it was lost; empty where it was not
    name: Short = ""  # of its site
    steps_per_s: float | None = None  # recently, waits included
    has_stepped: bool = False  # any of its processes, since the coordinator started
    trouble: TroubleKind | Literal[""] = ""
    waits_for: tuple[Index, ...] = ()  # peers behind it in its round, or unreachable
    unreached: tuple[Index, ...] = ()
    goodput: float | None = None  # over all its processes; None: it has not trained
    retired: bool = False  # see `runtime.membership.absence`
    saved_round: Counter = 0  # the newest that it has reported since the run last began
    has_model: bool = False  # see `Saving`


class Event(Message):
    """An event of the run; `kind` and `fields` as the coordinator's listener gets them."""

    age_s: Seconds
    kind: Short
    fields: dict[Short, int | float | Text | JsonValue]


class SentEvent(Message):
    """An event of a process for the run's history; `number` counts those of its sender."""

    number: Counter
    age_s: Annotated[float, Field(ge=0, lt=1e9)]
    kind: Short
    generation: Counter
    fields: dict[Short, JsonValue]

    @field_validator("fields")
    @classmethod
    def _check_fields(cls, fields: dict[str, Any], info: ValidationInfo) -> dict[str, Any]:
        declared = SENT.get(info.data.get("kind", ""))
        if declared is None:
            raise ValueError(f"the kind of an event is one of {', '.join(SENT)}")
        if len(json.dumps(fields)) > EVENT_BYTES_MAX:
            raise ValueError(f"an event has at most {EVENT_BYTES_MAX} bytes")
        return declared.model_validate(fields).model_dump()


class EventBatch(FromProcess):
    """The oldest events in a process's outbox, whose name is `sender`."""

    sender: Identity
    events: Annotated[tuple[SentEvent, ...], Field(max_length=EVENTS_SENT)]
    held_out_from: Counter | None = None  # asks for the pooled evaluations from this round on


class HistoryRequest(Message):
    """A request for the run's history, after the `last` of an earlier page."""

    after: Counter = 0


class HistoryPage(Message):
    """A part of the run's history, each event as JSON; empty at its end."""

    run_id: Identity
    events: tuple[str, ...]
    last: Counter


class PreparedRun(Message):
    """The present settings of a prepared run, which each `gossamer start` follows."""

    fingerprint: Identity  # of all that `gossamer prepare` was given
    changes: tuple[str, ...]  # this and the next as in a site file
    restarts: Counter
    stop: Literal["", "stop", "restart"] = ""  # that is under way
    name: Text = ""
    stamp: Stamp = ""
    repeats_new_run: bool = False  # an interrupted --new-run was started again


class Status(Message):
    """The status of the whole run, as `gossamer status` shows it."""

    run_id: Identity
    phase: RunPhase
    note: Text
    num_workers: Counter
    num_rounds: Counter  # 0: the programs have yet to declare their length
    round: RoundOrNone  # the newest that anybody has started
    epoch: Counter
    members: tuple[Index, ...]  # of that round, those lost left out
    deadline_s: Seconds
    keepalive_s: Seconds
    workers: tuple[WorkerStatus, ...]
    owners: tuple[Index, ...] = ()  # as in `View`
    troubles: tuple[Trouble, ...] = ()
    is_too_late_to_join: bool = False  # a new site would get no round
    spares: Counter = 0  # machines that wait for a free place
    events: tuple[Event, ...] = ()  # the newest few, oldest first
    incidents: tuple[Event, ...] = ()  # the same, of the whole history
    problems: tuple[Event, ...] = ()  # the newest warning of each process and code, with "count"
    held_out: HeldOutLoss | None = None  # the newest
    best_score: Text = ""  # metric and value, if the run's model is a Trainer's best checkpoint
    failure: Text = ""  # why the run's result is spoilt; empty if it is not
    delivery: Text = ""  # the progress of the model's way to the coordinator, while that lasts
    is_undelivered: bool = False  # the `failure` is only of that way
    pairs: Annotated[tuple[PairRate, ...], Field(max_length=PAIRS_SHOWN)] = ()
    pairs_left_out: Counter = 0  # see `runtime.membership.protocol`
    goodput: float | None = None  # of all sites; None: nobody has trained
    verdict: Verdict | None = None  # likewise
    left_s: Seconds | None = None  # until the last step, by the present pace; None: not known yet
    data_weights: tuple[float, ...] | None = None  # the shares of the sites' own data
    examples: tuple[Counter | None, ...] = ()  # in each planned site's dataset; None: unknown
    shares: tuple[SiteShare, ...] = ()  # of the sites that have completed a round
    measure_every: Counter = 0  # rounds between the workers' evaluations
    advice: tuple[Text, ...] = ()  # what has held the run back, and the settings that help
    outer: tuple[float, float] | None = None  # learning rate and momentum, if the method has them
    platforms: dict[Short, tuple[Index, ...]] = Field(default_factory=dict)  # with their peer ids
    prepared: PreparedRun | None = None  # None: `gossamer start` does not run the coordinator
    name: Text = ""  # of the run, and of its folder


class SettingsRequest(Message):
    """A request for the run's settings."""


class RunSettings(Message):
    """The settings that a program or a syncer without a recipe takes from the coordinator."""

    has_recipe: bool
    method_name: Text
    method: dict[Short, JsonValue] | None  # as its user wrote them; None: it is not built in
    outer: tuple[float, float] | None  # see `Status`
    workers: Counter
    rounds: Counter  # 0 as in `Status`
    has_given_rounds: bool = True  # False: they follow from the programs' length
    tokens: Annotated[float, Field(ge=1)] | None
    batch_sizes: tuple[Counter, ...] | None
    global_batch: Literal["auto", "keep", "grow"] | None = None
    batch_divisor: Positive = 1  # of the programs' `Length`
    data_weights: Literal["size", "equal"] | tuple[float, ...] | None = None
    seed: int
    deadline_s: Seconds
    keepalive_s: Seconds
    rejoin_moments: Literal["donor", "reset", "keep"]
    state_on: StateOn = "auto"
    sharing_syncers: Counter = 0  # their number, if fragments move between them
    num_values: Counter = 0  # as in the newest `Declaration` of a start; 0: there was none


class Declared(Message):
    """The answer to a `Declaration`."""

    agreement: Agreement
    settings: RunSettings
    data_warning: Text | None = None  # if the sample is unlike the run's
    is_finished: bool = False  # this program has nothing left to train


class Announcement(Message):
    """A relay's sign of life, with the address at which the run's processes dial it."""

    address: Short


class Roster(Message):
    """The answer to a relay: the names in the certificates that it serves, see `View.editions`."""

    members: tuple[Short, ...]
    editions: dict[Short, Counter]
    has_ended: bool


KINDS: dict[str, type[Message]] = {
    "refused": Refusal,
    "reserve": ReserveRequest,
    "reserved": Reserved,
    "declare": Declaration,
    "declared": Declared,
    "ask_place": PlaceRequest,
    "place": Place,
    "join": JoinRequest,
    "joined": JoinReply,
    "watch": WatchRequest,
    "restore": RestoreRequest,
    "view": View,
    "report": Report,
    "sketch": Sketch,
    "early_losses": EarlyLosses,
    "scheduler_metric": SchedulerMetric,
    "mean_metric": MeanMetric,
    "site_metrics": SiteMetrics,
    "metric_series_part": MetricSeriesPart,
    "site_evaluation": SiteEvaluation,
    "data_claim": DataClaim,
    "state_copy": StateCopy,
    "state_content": StateContent,
    "data_answer": DataAnswer,
    "accepted": Accepted,
    "events": EventBatch,
    "ask_history": HistoryRequest,
    "history": HistoryPage,
    "reassign": ReassignRequest,
    "leave": LeaveRequest,
    "dismiss": DismissRequest,
    "dismissed": Dismissed,
    "roll_back": RollbackRequest,
    "rolled_back": RollbackReply,
    "ask_status": StatusRequest,
    "status": Status,
    "ask_settings": SettingsRequest,
    "settings": RunSettings,
    "announce": Announcement,
    "roster": Roster,
}
NAMES = {kind: name for name, kind in KINDS.items()}


class MalformedMessage(ValueError):
    """Raised for bytes that are not a valid message; `code` as in `Refusal`."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


def encode(message: Message) -> bytes:
    """Return the bytes of a message, in its envelope."""
    body = message.model_dump(mode="json")
    envelope = {"protocol": PROTOCOL, "kind": NAMES[type(message)], "body": body}
    return json.dumps(envelope, separators=(",", ":"), allow_nan=False).encode()


def decode[M: Message](data: bytes, kind: type[M]) -> M | Refusal:
    """Return the message in `data`, of this kind or a refusal. Raises `MalformedMessage`."""
    if len(data) > MAX_MESSAGE_BYTES:
        raise MalformedMessage("malformed", f"a message of {len(data)} bytes is too long")
    envelope, body = _envelope(data)
    if envelope["kind"] == "refused":
        return _validated(body, Refusal)
    if envelope["protocol"] != PROTOCOL:
        theirs = _RELEASES.get(repr(envelope["protocol"]), "of another version")
        raise MalformedMessage(
            "protocol",
            f"gossamer {theirs} cannot work with gossamer {_RELEASES[str(PROTOCOL)]}; "
            f"install the same version of gossamer on all machines",
        )
    if KINDS.get(envelope["kind"]) is not kind:
        raise MalformedMessage(
            "malformed", f"{NAMES[kind]!r} was expected, not {envelope['kind']!r:.40}"
        )
    return _validated(body, kind)


def _envelope(data: bytes) -> tuple[dict[str, Any], str]:
    """Return the envelope, and its body as JSON text."""
    try:
        envelope = json.loads(data)
        if not isinstance(envelope, dict) or set(envelope) != {"protocol", "kind", "body"}:
            raise MalformedMessage("malformed", "a message without protocol, kind and body")
        if not isinstance(envelope["kind"], str):
            raise MalformedMessage("malformed", "the kind of a message is a string")
        body = json.dumps(envelope["body"], allow_nan=False)
        if "\\" in body:  # as JSON writes every control code
            body = json.dumps(_without_control_codes(envelope["body"], _COMPARED))
        return envelope, body
    except RecursionError:
        raise MalformedMessage("malformed", "a message that is nested too deeply") from None
    except MalformedMessage:
        raise
    except ValueError:
        raise MalformedMessage("malformed", "a message that is not JSON") from None


def _without_control_codes(value: Any, exempt: tuple[str, ...] = ()) -> Any:
    """Return received JSON with escapes for control codes, as any text may reach a terminal."""
    if isinstance(value, str):
        return printable(value)[: SHORT_MAX if len(value) <= SHORT_MAX else None]
    if isinstance(value, list):
        return [_without_control_codes(item) for item in value]
    if isinstance(value, dict):
        return {
            printable(key): item if key in exempt else _without_control_codes(item)
            for key, item in value.items()
        }
    return value


def _validated[M: Message](body: str, kind: type[M]) -> M:
    try:
        return kind.model_validate_json(body)
    except ValidationError as error:
        text = f"{NAMES[kind]}: {explain(error, kind)}"
        raise MalformedMessage("malformed", text[:500]) from None


def most_telling(pairs: Iterable[PairRate], most: int) -> tuple[PairRate, ...]:
    """Return at most `most` pairs: for half of them the slowest, then relayed ones, then slow ones.

    They are sorted by source and destination.
    """
    by_rate = sorted(pairs, key=lambda p: math.inf if p.bytes_per_s is None else p.bytes_per_s)
    num_slowest = sum(pair.bytes_per_s is not None for pair in by_rate[: most // 2])
    others = sorted(by_rate[num_slowest:], key=lambda pair: pair.path != "relayed")
    chosen = [*by_rate[:num_slowest], *others][:most]
    return tuple(sorted(chosen, key=lambda pair: (pair.source, pair.destination)))
