"""Failures in a simulated run: the recipe's `[faults]` section."""

from collections.abc import Iterable
from typing import Annotated, Any, ClassVar, Literal, Self

from pydantic import Field, model_validator

from gossamer.core.checks import FAULTS_PER_HOUR_MAX, WORKERS_MAX
from gossamer.core.settings import Scope, Settings
from gossamer.core.units import Duration, format_duration
from gossamer.sim.faults.chaos import Chaos

_WORKER = Field(ge=0, description="index of the worker")
_START = Field(ge=0, description="simulated time at which it begins")
_DURATION = Field(gt=0, description="its duration")
_FIRST_KINDS = ("outages", "partitions", "slow", "hangs", "crashes")
_LOAD_MAX = 5.0  # drawn faults of one kind that a worker has at a time, on average


def _rate_field(what: str) -> float:
    description = f"mean number of random {what} per worker and hour"
    value: float = Field(default=0.0, ge=0, le=FAULTS_PER_HOUR_MAX, description=description)
    return value


class Fault(Settings):
    """One scheduled fault."""

    start: Duration = _START
    _PEER_FIELDS: ClassVar[tuple[str, ...]] = ()  # settings that each hold a peer id

    def places(self) -> Iterable[int]:
        """Return the peer ids that the fault names."""
        return [getattr(self, name) for name in self._PEER_FIELDS]

    def told(self) -> Iterable[str]:
        """Return a description of the fault."""
        return ()


class Lasting(Fault):
    """A fault with a duration."""

    duration: Duration = _DURATION

    @property
    def _for(self) -> str:
        return f"for {format_duration(self.duration)}"


class OfWorker(Lasting):
    """A fault of one worker."""

    worker: int = _WORKER
    _PEER_FIELDS: ClassVar[tuple[str, ...]] = ("worker",)
    _DESCRIPTION: ClassVar[str]

    def told(self) -> Iterable[str]:
        """Return what happens to the worker."""
        return (f"worker {self.worker}: {self._DESCRIPTION} {self._for}",)


class Outage(OfWorker):
    """A worker's link fails for a while."""

    _DESCRIPTION: ClassVar[str] = "link down"


class Hang(OfWorker):
    """A worker's process is frozen for a while: it computes nothing and answers nothing."""

    _DESCRIPTION: ClassVar[str] = "hangs"


class StuckTraining(OfWorker):
    """A worker's training stops for a while, but its process still answers."""

    _DESCRIPTION: ClassVar[str] = "training stands still"


class SlowPhase(OfWorker):
    """A worker computes slowly for a while."""

    factor: float = Field(ge=1, description="how many times longer a step takes")

    def told(self) -> Iterable[str]:
        """Return how slow the worker is."""
        return (f"worker {self.worker}: {self.factor:g} times slower {self._for}",)


class Partition(Lasting):
    """Groups of workers cannot reach each other for a while."""

    groups: tuple[tuple[int, ...], ...] = Field(
        min_length=1,
        description="groups of worker indices; the workers that are not named form one more group",
    )

    @model_validator(mode="after")
    def _check(self) -> Self:
        named = [*self.places()]
        for worker in named:
            if worker < 0:
                raise ValueError(f"worker indices are 0 or more; got {worker}")
            if named.count(worker) > 1:
                raise ValueError(f"worker {worker} is named more than once in groups {self.groups}")
        return self

    def places(self) -> Iterable[int]:
        """Return the workers of all groups."""
        return (worker for group in self.groups for worker in group)

    def told(self) -> Iterable[str]:
        """Return the groups."""
        named = [",".join(str(worker) for worker in group) for group in self.groups]
        return (f"partition {' | '.join([*named, 'others'])} {self._for}",)


class BrokenPath(Lasting):
    """One worker cannot reach another for a while."""

    _PEER_FIELDS: ClassVar[tuple[str, ...]] = ("source", "destination")
    source: int = Field(ge=0, description="index of the sending worker", examples=[0])
    destination: int = Field(
        ge=0, description="index of the worker that its messages do not reach", examples=[1]
    )
    both_ways: bool = Field(
        default=False, description="messages from destination to source do not arrive either"
    )

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.source == self.destination:
            raise ValueError(f"worker {self.source} sends itself nothing: name two workers")
        return self

    def directions(self) -> list[tuple[int, int]]:
        """Return the (source, destination) pairs that are affected."""
        there = (self.source, self.destination)
        return [there, there[::-1]] if self.both_ways else [there]

    def told(self) -> Iterable[str]:
        """Return each direction."""
        return [
            f"nothing gets from worker {source} to worker {destination} {self._for}"
            for source, destination in self.directions()
        ]


class CoordinatorRestart(Lasting):
    """The coordinator's process crashes and restarts."""

    start: Duration = Field(gt=0, description="simulated time of its crash")
    duration: Duration = Field(gt=0, description="time until it restarts")
    loses_store: bool = Field(
        False,
        description="the coordinator's store is lost; it gets the state of the run from the "
        "workers",
    )

    def told(self) -> Iterable[str]:
        """Return how long it is away, and whether its store is lost."""
        store = " without its store" if self.loses_store else ""
        back = f"returns{store} after {format_duration(self.duration)}"
        return (f"the coordinator dies, {back}",)


class CrashAt(Fault):
    """A worker's process crashes, and may return."""

    _PEER_FIELDS: ClassVar[tuple[str, ...]] = ("worker",)
    worker: int = _WORKER
    start: Duration = Field(gt=0, description="simulated time of the crash")
    return_after: Duration | None = Field(
        default=None, gt=0, description="time until the worker returns; if unset: it does not"
    )
    loses_disk: bool = Field(
        default=False, description="the worker or syncer returns without its checkpoints"
    )

    def told(self) -> Iterable[str]:
        """Return whether and when the worker returns."""
        away_s = self.return_after
        back = "for good" if away_s is None else f"returns after {format_duration(away_s)}"
        disk = " and loses its disk" if self.loses_disk else ""
        return (f"worker {self.worker}: crashes{disk}, {back}",)


class JoinAt(Fault):
    """Additional workers join the run."""

    start: Duration = Field(gt=0, description="simulated time at which they join")
    count: int = Field(1, ge=1, le=WORKERS_MAX, description="number of workers")

    def told(self) -> Iterable[str]:
        """Return how many workers join."""
        return (f"{self.count} worker{'s' if self.count > 1 else ''} more",)


class LeaveAt(Fault):
    """A worker leaves after its round, as with `gossamer drain`."""

    _PEER_FIELDS: ClassVar[tuple[str, ...]] = ("worker",)
    worker: int = _WORKER
    start: Duration = Field(gt=0, description="simulated time at which the worker is told to leave")

    def told(self) -> Iterable[str]:
        """Return the worker that leaves."""
        return (f"worker {self.worker}: leaves gracefully",)


class WildUpdate(Fault):
    """A worker's training gives finite but wild values once."""

    _PEER_FIELDS: ClassVar[tuple[str, ...]] = ("worker",)
    worker: int = _WORKER
    start: Duration = Field(
        ge=0, description="simulated time; it affects the first training that ends after it"
    )
    scale: float = Field(
        default=1000.0,
        gt=0,
        description="standard deviation of the noise that is added to its parameters, or to its "
        "gradient if the method takes gradients",
    )

    def told(self) -> Iterable[str]:
        """Return the worker, and the size of the noise."""
        return (f"worker {self.worker}: a wild update, with noise of {self.scale:g}",)


class Faults(Settings):
    """Failures in a simulated run: scheduled ones, and the rates of random ones."""

    outages: tuple[Outage, ...] = Field(
        default=(), description="times when the link of a worker is down"
    )
    partitions: tuple[Partition, ...] = Field(
        default=(), description="times when groups of workers cannot reach each other"
    )
    broken_paths: tuple[BrokenPath, ...] = Field(
        default=(), description="times when the messages of one worker do not reach another"
    )
    slow: tuple[SlowPhase, ...] = Field(
        default=(), description="times when a worker computes more slowly"
    )
    hangs: tuple[Hang, ...] = Field(
        default=(),
        description="times when the process of a worker is frozen: it neither computes nor answers",
    )
    stuck: tuple[StuckTraining, ...] = Field(
        default=(),
        description="times when the training of a worker makes no progress, but its process "
        "still answers",
    )
    coordinator_restarts: tuple[CoordinatorRestart, ...] = Field(
        default=(), description="crashes of the coordinator, each followed by a restart"
    )
    crashes: tuple[CrashAt, ...] = Field(
        default=(),
        description="crashes of workers; with `return_after` the worker returns after that time",
    )
    joins: tuple[JoinAt, ...] = Field(
        default=(), description="workers that join during the run, in addition to train.workers"
    )
    leaves: tuple[LeaveAt, ...] = Field(
        default=(),
        description="workers that are told to leave; each leaves after its current round",
    )
    wild_updates: tuple[WildUpdate, ...] = Field(
        default=(), description="times when the training of a worker gives huge but finite values"
    )
    chaos: Chaos | None = Field(
        default=None,
        description="random failures of single chips, for workers with many chips; if unset: none",
    )
    outage_rate: float = _rate_field("outages")
    hang_rate: float = _rate_field("hangs")
    slow_rate: float = _rate_field("slow phases")
    crash_rate: float = _rate_field("crashes")
    mean_outage: Duration = Field(
        default=30.0, gt=0, description="mean duration of a random outage"
    )
    mean_hang: Duration = Field(default=30.0, gt=0, description="mean duration of a random hang")
    mean_slow: Duration = Field(
        default=60.0, gt=0, description="mean duration of a random slow phase"
    )
    slow_factor: float = Field(
        default=2.0, ge=1, description="how many times longer a step takes in a random slow phase"
    )
    mean_downtime: Duration = Field(
        default=600.0, gt=0, description="mean time until a worker returns after a random crash"
    )
    rejoin_moments: Annotated[
        Literal["donor", "reset", "keep"] | None, Scope.PROGRAMS | Scope.REAL
    ] = Field(
        default=None,
        description='optimizer state of a worker that returns: "donor": a copy from another '
        'worker, at the end of that one\'s round; "reset": zero; "keep": that of its own last '
        'checkpoint (zero if it has none); if unset: "keep" where it starts from a syncer, else '
        '"donor"',
    )

    @model_validator(mode="after")
    def _check_loads(self) -> Self:
        """Refuse rates at which faults overlap without end and freeze a worker or its link."""
        for name, rate, mean_s in (
            ("outage", self.outage_rate, self.mean_outage),
            ("hang", self.hang_rate, self.mean_hang),
            ("slow", self.slow_rate, self.mean_slow),
        ):
            load = rate * mean_s / 3600.0
            if load > _LOAD_MAX:
                raise ValueError(
                    f"{name}_rate: {rate:g} an hour of {mean_s:g} s each make {load:.3g} at a time "
                    f"on every worker, and at most {_LOAD_MAX:g} are allowed; lower it or "
                    f"mean_{name}"
                )
        return self

    @property
    def is_empty(self) -> bool:
        """Return whether there are neither scheduled nor random faults."""
        rates = (self.outage_rate, self.hang_rate, self.slow_rate, self.crash_rate)
        return not self.scheduled() and not any(rates) and self.chaos is None

    @property
    def has_crashes(self) -> bool:
        """Return whether a process may end early."""
        return bool(self.crashes) or self.crash_rate > 0

    @property
    def join_times(self) -> list[float]:
        """Return when each newcomer comes, in the order of their peer ids."""
        return sorted(join.start for join in self.joins for _ in range(join.count))

    def scheduled(self) -> list[tuple[str, Fault]]:
        """Return each scheduled fault with the name of its setting."""
        return [
            (name, fault) for name, value in self if isinstance(value, tuple) for fault in value
        ]

    def identity(self) -> dict[str, Any]:
        """Return the settings as JSON, as they are part of a run's trace hash.

        Kinds of faults that came later are there only where they are used, so that older runs keep
        their hashes.
        """
        unused: dict[str, Any] = {
            name: True for name, value in self if value == () and name not in _FIRST_KINDS
        }
        if self.chaos is not None and self.chaos.slices is None:
            unused["chaos"] = {"slices"}
        if not any(crash.loses_disk for crash in self.crashes):
            unused["crashes"] = {"__all__": {"loses_disk"}}
        moments = {"rejoin_moments": self.rejoin_moments or "donor"}
        return self.model_dump(mode="json", exclude=unused) | moments
