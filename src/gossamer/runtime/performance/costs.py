"""A run's workload and its sites' costs, as both runtimes give them to `verdict`."""

from typing import Annotated, NamedTuple

from pydantic import BaseModel, ConfigDict, Field

from gossamer.runtime.message_base import Counter, Message, Seconds

_Amount = Annotated[float, Field(ge=0, lt=1e100)]


class Setup(BaseModel):
    """The properties of a run's method and model that decide which remedies apply.

    Args:
        merges_fragments: syncers merge parts of the model while the workers train.
        without_waits: the settings with which nobody would wait for a slow site; may be empty.
        is_mostly_frozen: most of the model is not trained, as with LoRA.
    """

    model_config = ConfigDict(frozen=True)

    merges_fragments: bool = False
    without_waits: Annotated[str, Field(max_length=64, pattern=r"^[\w=,:]*$")] = ""
    is_mostly_frozen: bool = False


class Workload(BaseModel):
    """The work that a run is to do, and how far it has come, as one site knows it.

    Args:
        unit: what all counts of examples count, such as "tokens".
        planned: the examples of all sites.
        step_examples: in one step of this site.
        planned_per_step: of all sites, if the plan counts steps; 0 if it counts examples.
        is_shared: the sites make up for each other, so that `share_done` counts all their work.
        missing: examples that the run's end has found untrained.
        surplus: `planned` divided by the examples of the program alone. It is above 1 if each
            site takes all of the program's steps, with more than its share of the batch.
        can_divide: `train.global_batch=keep` would divide that batch.
        batch_divisor: see `StepPlan`.
        shared_steps: each planned site's steps, if the sites divide one program's work; else 0.
        epochs: the program's, if it counts them; else 0.
        has_imitated_steps: they are slowed to a given time for each example (`run.play`).
        why_untimed: why a step with the whole batch cannot be timed; see `StepTimer`.
    """

    model_config = ConfigDict(frozen=True, allow_inf_nan=False)

    unit: str
    planned: _Amount
    step_examples: _Amount = 1
    planned_per_step: _Amount = 0
    share_done: Annotated[float, Field(ge=0, le=1)] = 0
    is_shared: bool = False
    missing: _Amount = 0
    surplus: Annotated[float, Field(gt=0)] = 1
    can_divide: bool = False
    batch_divisor: Annotated[float, Field(ge=1)] = 1
    shared_steps: _Amount = 0
    epochs: _Amount = 0
    has_imitated_steps: bool = False
    why_untimed: Annotated[str, Field(max_length=120, pattern=r"^[\w ,'%]*$")] = ""
    setup: Setup = Setup()

    def with_setup(self, setup: Setup) -> Workload:
        """Return this workload for a run's method and model."""
        return self.model_copy(update={"setup": setup})


class Tally(BaseModel):
    """Sums over one process, or over all that a site has had.

    Args:
        examples: those that it has stepped on, even in vain.
        shared_examples: the same, counted one by one, if a prepared loader shares them; else 0.
        examples_s: the time of these steps.
        alive_s: from its first round on.
        stepping_s: in steps, including those whose examples are not counted yet.
        discarded_s: of steps that the method has discarded.
        own_work_s: in the program's other work, such as evaluation, which it would do alone too.
        pauses_s: of `stepping_s`, in such work that the program has not declared
            (`progress.LoopPauses`).
        epoch_work_s: the part of these two that more steps would not repeat: between two epochs,
            and in the first step.
        timed_step_s, timed_alone_s: the `WholeStep` that each process has measured.
        cpu_s, training_cpu_s: its CPU time, and the training's part.
        core_wait_s: in which the training has waited for a core; see `CoreUse`.
        bytes_sent: to other machines; on a single machine, to all processes.
        transfer_s: for which its link has carried payloads.
        weights_wait_s: in which it has waited for transfers of weights; see `comm.transfers`.
        first_weights_s: the part of that before `alive_s`.
        sized_merges: the merges whose size has followed the links.
        shortfall_sum: the sum of their `metrics.LINK_SHORTFALL`.
        merges, merged_rounds: the merges of its fragments, and the training in them.
    """

    model_config = ConfigDict(frozen=True, allow_inf_nan=False)

    examples: _Amount = 0
    shared_examples: _Amount = 0
    examples_s: _Amount = 0
    alive_s: _Amount = 0
    stepping_s: _Amount = 0
    discarded_s: float = 0
    own_work_s: _Amount = 0
    pauses_s: _Amount = 0
    epoch_work_s: _Amount = 0
    timed_step_s: _Amount = 0
    timed_alone_s: _Amount = 0
    cpu_s: _Amount = 0
    training_cpu_s: _Amount = 0
    core_wait_s: _Amount = 0
    bytes_sent: _Amount = 0
    transfer_s: _Amount = 0
    weights_wait_s: _Amount = 0
    first_weights_s: _Amount = 0
    sized_merges: _Amount = 0
    shortfall_sum: _Amount = 0
    merges: _Amount = 0
    merged_rounds: _Amount = 0

    def __add__(self, other: Tally) -> Tally:
        return self.model_copy(update={name: value + getattr(other, name) for name, value in self})

    @property
    def speed(self) -> float:
        """The examples in a second of steps, without pauses; 0 if that is unknown."""
        seconds = self.examples_s * self.steady_share
        return self.examples / seconds if seconds else 0.0

    @property
    def steady_share(self) -> float:
        """The share of the steps' time that is no pause."""
        return 1 - self.pauses_s / self.stepping_s if self.pauses_s < self.stepping_s else 1.0

    @property
    def beside_steps_s(self) -> float:
        """The time of the program's other work, declared or not."""
        return self.own_work_s + self.pauses_s

    def crowded_s(self, span_s: float, all_cpu_s: float) -> float:
        """Return the part of a span by which other work has delayed the training.

        With spare cores the training does not wait. Under a quota it would wait alone too, so it
        loses only the other work's share of the CPU time. A process cannot always see its quota.

        Args:
            all_cpu_s: the CPU time of the training and of that work.
        """
        if all_cpu_s <= self.training_cpu_s:
            return 0.0
        other_share = 1 - self.training_cpu_s / all_cpu_s
        return min(self.core_wait_s, other_share * span_s)


class SiteCosts(NamedTuple):
    """A site's use of its time; `time_s` and `useful_s` are those of `runtime.performance.goodput`.

    Args:
        away_s: without a process, before it had finished.
        unheard: examples that its checkpoints have, and its tally lacks.
        machine_cpu_s: the `Tally.cpu_s` of all the run's processes on its machine.
    """

    name: str
    time_s: float
    useful_s: float
    away_s: float
    tally: Tally
    unheard: float = 0.0
    machine_cpu_s: float = 0.0

    @property
    def useful_examples(self) -> float:
        """The examples of its useful time."""
        return self.useful_s * self.tally.steady_share * self.tally.speed


class Span(NamedTuple):
    """A time, its sum over the sites, and their number."""

    time_s: float
    machine_s: float
    sites: int


class Bill(NamedTuple):
    """A run's times by its launcher's clock.

    Args:
        total: with the setup of the hosts, and the start of the programs.
        with_moves: without the setup; None unless the run has moved off a lost host.
        download_s, download_bytes: of the launcher's fetches of the results; `total` has that time.
    """

    total: Span
    with_moves: Span | None = None
    download_s: float = 0.0
    download_bytes: int = 0


class RunCosts(NamedTuple):
    """All that a verdict is made from.

    Args:
        time_s: from the first round on, without the time from a stop to its resume.
        is_whole: False if times and bytes are known only since a resume.
        replanned: corrects `Workload.planned` for earlier steps with other sites or batches.
    """

    workload: Workload
    sites: list[SiteCosts]
    syncers: list[Tally]
    time_s: float
    goodput: float | None
    is_finished: bool
    is_whole: bool = True
    replanned: float = 0.0
    is_simulated: bool = False
    bill: Bill | None = None
    has_shared_gpu: bool = False

    @property
    def with_moves(self) -> Span | None:
        """See `Bill`."""
        return self.bill.with_moves if self.bill else None

    @property
    def top_speed(self) -> float:
        """The `Tally.speed` of the fastest site."""
        return max(site.tally.speed for site in self.sites)

    @property
    def span(self) -> Span:
        """The time of the run's training."""
        machine_s = sum(site.time_s for site in self.sites)
        return self.with_moves or Span(self.time_s, machine_s, len(self.sites))

    @property
    def trained(self) -> float:
        """The examples up to the run's position, less those that absent sites have left out."""
        work = self.workload
        counted = sum(site.tally.examples + site.unheard for site in self.sites)
        reached = max(0.0, work.share_done * work.planned + self.replanned - work.missing)
        return reached if work.is_shared else min(reached, counted)

    @property
    def repeated(self) -> float:
        """The least number of shared examples that a finished run has stepped on again."""
        stepped = sum(site.tally.shared_examples for site in self.sites)
        return max(0.0, stepped - self.trained) if self.is_finished else 0.0

    @property
    def timed_share(self) -> float:
        """The share of the training in `span` whose tallies were not lost with a host."""
        timed = sum(site.useful_examples for site in self.sites)
        if self.with_moves is None or self.is_whole or not 0 < timed < self.trained:
            return 1.0
        return timed / self.trained


class RoundSums(Message):
    """Sums over the whole rounds of a worker's process; see `runtime.performance.bottlenecks`."""

    rounds: Counter
    train_s: Seconds = 0.0
    blocked_s: Seconds = 0.0
    hidden_s: Seconds = 0.0  # of the training, with a wait for peers behind it
    discarded_s: float = 0.0
    sent_bytes: float = 0.0
    pair_bytes: float = 0.0  # to the peer that got the most in each round
    merges: tuple[float, float] = (0.0, 0.0)  # of its fragments, and the steps in them
    sizes_merges: bool = False  # they become partial where the links are slow


class ArithmeticTime(Message):
    """The time that a process has spent computing, until `at_s` on its clock.

    Args:
        total_s: in its method's arithmetic, with the waits for a core.
        cpu_s: a syncer's CPU time for each of its cores, or that of its event loop if that is more.
            It includes the messages.
    """

    total_s: Seconds = 0.0
    cpu_s: Seconds = 0.0
    at_s: float = 0.0


class ModelSize(Message):
    """The number of values that workers exchange, and their bytes without a codec."""

    numel: Annotated[int, Field(gt=0)]
    num_bytes: Annotated[float, Field(gt=0)]
    is_mostly_frozen: bool = False  # see `ParameterLayout`
