"""The events of a run and its summary, as listeners and `metrics.jsonl` get them.

An event is a kind and a dict of fields. `round` is the number of completed rounds. Later releases
add kinds and fields, so a reader should skip those that it does not know. In real runs
"boundary" and "round" also have the fields of `gossamer.core.metrics.METRICS` that are known.
"""

from __future__ import annotations  # the page of events shows them as they are written

from typing import Any, NotRequired, TypedDict


class Carried(TypedDict):
    """The fields that a file adds to an event.

    `time_s` counts from the beginning of the run; in a journal it pauses while the process
    is dead. `clock_s` is the coordinator's Unix time, the same on all machines. `generation`
    rises whenever the run begins again from checkpoints.
    """

    schema_version: int
    kind: str
    time_s: NotRequired[float]
    clock_s: NotRequired[float]
    worker: NotRequired[int | None]
    generation: NotRequired[int]


class ProcessTotals(TypedDict):
    """The sums of one process since it began."""

    samples: int
    time_s: float
    train_time_s: float
    blocked_time_s: float
    bytes_sent: int
    bytes_by_kind: dict[str, int]
    failed_transfers: int
    records: dict[str, dict[str, float]]


class Summary(TypedDict):
    """A finished run's `summary.json`, which also has the fields of its model's `measure`.

    `bytes_sent`, `train_time_s` and `blocked_time_s` are means over the workers. `missing` lists
    the workers whose journals were not found complete. A figure that only those have leaves them
    out, or is null if no journal was found.
    """

    schema_version: int
    method: str
    world: str
    workers: int
    rounds: int
    inner_steps: int
    parameters: int | None
    seed: int
    unit: str | None
    samples: int
    tokens: int | None
    train_loss: float | None
    time_s: float
    train_time_s: float
    blocked_time_s: float
    utilization: float
    goodput: float | None
    bytes_sent: int
    bytes_sent_total: int
    bytes_by_kind: dict[str, int]
    failed_transfers: int
    retries: int
    failed_exchanges: int
    records: dict[str, dict[str, float]]
    lost: list[Lost]
    verdict: NotRequired[dict[str, Any] | None]
    failure: NotRequired[str | None]
    trace_hash: NotRequired[str | None]
    parameters_sha256: NotRequired[str]
    missing: NotRequired[list[int]]
    status: NotRequired[dict[str, Any]]


class Start(TypedDict):
    """The beginning of a run, or of a process in its journal."""

    method: str
    workers: int
    seed: int
    world: NotRequired[str]
    note: NotRequired[str]
    worker: NotRequired[int]
    syncer: NotRequired[int]
    syncers: NotRequired[int]
    rounds: NotRequired[int]
    run_id: NotRequired[str]
    inner_steps: NotRequired[int]
    parameters: NotRequired[int]
    unit: NotRequired[str]
    settings: NotRequired[dict[str, Any]]
    recipe: NotRequired[dict[str, Any] | None]


class Boundary(ProcessTotals):
    """A worker's completed round; `delay_s` is how long the event waited for its checkpoint."""

    round: int
    loss: float | None
    utilization: float
    goodput: float | None
    digest: str | None
    activity: dict[str, Any] | None
    logged: NotRequired[dict[str, float | None]]
    delay_s: NotRequired[float]


class Reported(TypedDict):
    """A program's progress, as its launcher saw it in the coordinator's status."""

    round: int
    loss: float | None
    utilization: float
    goodput: float | None
    bytes_sent: int


class Round(TypedDict):
    """A completed round of the run, or in a journal of its worker, with the totals until then."""

    round: int
    train_loss: float | None
    workers: int
    utilization: float
    goodput: float | None
    samples_total: int
    bytes_sent_total: int
    totals: NotRequired[dict[str, Any]]
    site_time: NotRequired[dict[str, float]]  # only in stored journals
    logged: NotRequired[dict[str, float | None]]


class Activity(TypedDict):
    """A worker's use of a round; `hidden_s` is training that overlaps communication.

    `work` has the round's steps, samples and epochs; see
    `gossamer.runtime.measure.site_shares.SiteWork`.
    """

    round: int
    training_s: float
    hidden_s: float
    blocked_s: float
    sent_to: list[int]
    work: NotRequired[dict[str, float]]
    step: NotRequired[int]  # at the round's end, in a real run


class Measurement(TypedDict):
    """An evaluation, with the task's own metrics; `replica`: not of one common model."""

    round: int
    step: NotRequired[int]  # this and the next: see `HeldOut`
    within: NotRequired[float]
    eval_loss: NotRequired[float | None]
    replica: NotRequired[bool]
    sites: NotRequired[list[dict[str, Any]]]  # this and the next: see `runtime.measure.pooled`
    missing: NotRequired[list[int]]
    consensus_l2: NotRequired[float | None]
    js_distance: NotRequired[float | None]


class HeldOut(TypedDict):
    """A site's held-out loss; `replica`: of its own weights, which differ from the others'."""

    round: int
    step: NotRequired[int]  # this and the next two: of a Trainer, which evaluates at any step
    within: NotRequired[float]  # the share of the next round that is done
    span: NotRequired[int]  # the steps since the site's previous evaluation
    loss_sum: float
    count: float
    replica: bool
    metrics: NotRequired[dict[str, list[float]]]  # the sum and count of each
    data_weights: NotRequired[list[float]]


class Disagreement(TypedDict):
    """The distance between the replicas: squared L2 of their weights, JS of their predictions."""

    round: int
    l2: float
    js: float | None


class UpdateRejected(TypedDict):
    """A site's update that was dropped, as its norm was far above the expected one."""

    round: int
    norm: float
    expected: float


class UpdatesJumped(TypedDict):
    """A jump in the updates of all sites at once; they were kept."""

    round: int
    factor: float


class Diverged(TypedDict):
    """The divergence of the training."""

    round: int
    reason: str


class NotMeasured(TypedDict):
    """An evaluation that was due and could not be made."""

    round: int
    reason: str


class Rollback(TypedDict):
    """The run's return to an earlier round, which begins a new generation."""

    from_round: int
    to_round: int
    skip_data: bool
    generation: int


class SettingsChanged(TypedDict):
    """The settings that differ from this round on, each with its old and new value."""

    round: int
    changes: dict[str, list[Any]]


class EndedEarly(TypedDict):
    """A worker's decision to end the run for all before its last round.

    `reason` is empty if nobody has asked for that, but the loops of all sites have ended.
    """

    round: int
    worker: int
    reason: str


class Entry(TypedDict):
    """The coordinator's decision on where a process gets its state."""

    worker: int
    machine: NotRequired[str]
    incarnation: int
    start: str
    round: int
    donor: int | None
    attempt: int
    generation: int


class Joined(TypedDict):
    """A worker's arrival with its state; the coordinator's event has the fields of `entry`."""

    round: int
    donor: int | None
    seconds: NotRequired[float]
    digest: NotRequired[str | None]


class Declined(TypedDict):
    """A donor's failure to serve a joiner, which waits for another."""

    worker: int
    donor: int | None
    reason: str


class Retired(TypedDict):
    """The end of all waiting for a worker that is away."""

    worker: int
    machine: NotRequired[str]
    reason: str
    is_drained: NotRequired[bool]


class Resumed(TypedDict):
    """The return of a process from its own checkpoint."""

    worker: int
    round: NotRequired[int]


class Lost(TypedDict):
    """The departure or eviction of a process; its peers know only `worker` and `machine`."""

    worker: int
    machine: NotRequired[str]
    incarnation: NotRequired[int]
    cause: NotRequired[str]
    reason: NotRequired[str]
    round: NotRequired[int]


class Leaving(TypedDict):
    """A request to save and end before a round; `worker` is None for all."""

    worker: int | None
    round: int


class Busy(TypedDict):
    """Long work of a process, for which the others wait."""

    worker: int
    machine: NotRequired[str]
    reason: str
    at_most_s: float | None


class Restored(TypedDict):
    """The takeover of a worker's run by a coordinator without a store."""

    run_id: str
    worker: int | None


class Rejoining(TypedDict):
    """The reason why a process joins again."""

    reason: str


class Merged(ProcessTotals):
    """A syncer's newest merge; not each one has an event."""

    merge: int


class Back(TypedDict):
    """A syncer's return from its checkpoint."""

    merge: int


class Rates(TypedDict):
    """The bytes, seconds and path of what a process has received, by source."""

    destination: str
    process: str
    sources: dict[str, dict[str, Any]]


class Checkpoint(TypedDict):
    """A written checkpoint of a simulation."""

    round: int
    path: str


class Notice(TypedDict):
    """A line for people: a warning, a wait, why the result is spoilt, the memory or the device."""

    message: str
    code: NotRequired[str]
    severity: NotRequired[str]
    repeats: NotRequired[int]
    is_advice: NotRequired[bool]
    is_bottleneck: NotRequired[bool]


class Started(TypedDict):
    """A launcher's start of a process, and the machine that it got."""

    place: str
    restarts: NotRequired[int]


class Died(TypedDict):
    """The death of a launched process; after `given_up` it is not restarted."""

    exit: str
    last_words: str
    pause_s: NotRequired[float]
    restarts_left: NotRequired[int]


class Stopped(TypedDict):
    """The end of a run or process that can be resumed."""

    round: NotRequired[int]
    totals: NotRequired[dict[str, Any]]


class Failed(TypedDict):
    """The end of a run or process with an error."""

    reason: str
    round: NotRequired[int]
    totals: NotRequired[dict[str, Any]]


class End(TypedDict):
    """The end of a finished run, with its summary, or of a process in its journal."""

    summary: NotRequired[Summary]
    round: NotRequired[int]
    totals: NotRequired[dict[str, Any]]
    failure: NotRequired[str | None]


KINDS: dict[str, type] = {
    "start": Start,
    "boundary": Boundary,
    "reported": Reported,
    "round": Round,
    "activity": Activity,
    "measure": Measurement,
    "held_out": HeldOut,
    "disagreement": Disagreement,
    "update_rejected": UpdateRejected,
    "updates_jumped": UpdatesJumped,
    "diverged": Diverged,
    "not_measured": NotMeasured,
    "rollback": Rollback,
    "settings_changed": SettingsChanged,
    "ended_early": EndedEarly,
    "entry": Entry,
    "joined": Joined,
    "declined": Declined,
    "resumed": Resumed,
    "lost": Lost,
    "retired": Retired,
    "leaving": Leaving,
    "busy": Busy,
    "restored": Restored,
    "out_of_sync": Rejoining,
    "merged": Merged,
    "back": Back,
    "rates": Rates,
    "checkpoint": Checkpoint,
    "warning": Notice,
    "note": Notice,
    "waiting": Notice,
    "spoilt": Notice,
    "memory": Notice,
    "disk": Notice,
    "device": Notice,
    "started": Started,
    "placed": Started,
    "died": Died,
    "given_up": Died,
    "stopped": Stopped,
    "failed": Failed,
    "end": End,
}
"""The fields of each kind of event."""

INCIDENTS = (
    "update_rejected",
    "updates_jumped",
    "diverged",
    "rollback",
    "settings_changed",
    "ended_early",
)
"""The kinds that change the course of the training."""

NOTICES = ("warning", "note")
"""The kinds of `gossamer.notices`: problems, and notices that need no action."""

ENDINGS = ("end", "stopped", "failed")
"""The kinds with which a journal ends, unless its process was killed."""


def cause_of_end(who: str, reason: str) -> str:
    """Return why a run ends early, for messages; see `EndedEarly`."""
    return f"{who} has asked: {reason}" if reason else "the loops of all sites have ended"
