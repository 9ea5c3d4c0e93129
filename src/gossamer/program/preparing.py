"""The preparation of a program's loader and gradient accumulation for its run."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from numbers import Real
from typing import Any, Protocol

from gossamer.cluster.process.needs import TrainerFiles
from gossamer.errors import ConfigError
from gossamer.program.loaders import LoaderRun, PreparedLoader, prepared_loader
from gossamer.program.loaders.batch_division import BatchDivision
from gossamer.program.loop import LoopDriver, Loops
from gossamer.program.schedule.loop_rates import AddsGroups
from gossamer.program.schedule.program_schedules import ProgramSchedules
from gossamer.runtime.membership.protocol import (
    SiteData,
)
from gossamer.training.scaling.whole_batch import RecentParts

_READING_PAST_S = 12 * 3600.0  # time allowed for an iterable to skip to the resumed position


def whole_count(name: str, given: object) -> int:
    """Return a count such as 3 or 1e4 as an int. Raises `ConfigError` unless whole and >= 1."""
    if isinstance(given, bool) or not isinstance(given, Real) or given < 1 or given % 1:
        raise ConfigError(f"{name}: a whole number of at least 1 is needed; got {given!r}")
    return int(float(given))


@dataclass(eq=False)
class ProgramInputs:
    """The data and schedules that a program, or its Trainer, has declared to the run."""

    loader: PreparedLoader | None = None
    schedules: ProgramSchedules = field(default_factory=ProgramSchedules)
    counts: RecentParts | None = None  # of `Run.mean_count`, if the sites divide the batch
    implies_size: bool = False  # `shard=False` was given, so sites are weighted by their data
    vouches_for_data: bool = False  # `shard=True` was given, so unequal samples are no error
    declares_own_data: bool = False  # a Trainer was given `shard=False`, or torchtitan --own-data
    compares_ranks: bool = True  # see `LoaderRun`
    batch_groups: Sequence[int] = ()  # by rank, if some get equal batches from a Trainer's loader
    unprepared: object = None  # a Trainer's loader that the run does not divide among sites
    tokenizer: object = None  # a Trainer's, which is saved with the model
    compares_tokenizer: bool = False  # it must be equal at all sites
    trainer_files: TrainerFiles | None = None
    has_trainer: bool = False  # which owns the loop, and evaluates and saves after its last step
    adds_groups: AddsGroups | None = None
    has_asked_index: bool = False  # the program has read `Run.worker`, and may shard by it
    has_asked_length: bool = False  # it has read a value that tells it a site's share of the steps

    def knows_length(self) -> bool:
        """Return whether the program may have learnt how many steps this site takes."""
        has_read_loader = self.loader is not None and self.loader.has_told_length
        return self.has_trainer or self.has_asked_length or has_read_loader


class Sites(Protocol):
    """A process's place among its site's ranks and the run's sites. All ranks make each call."""

    is_alone: bool

    @property
    def worker(self) -> int:
        """This site's index."""

    @property
    def rank(self) -> int:
        """This process's index in its site."""

    @property
    def seed(self) -> int:
        """The run's random seed."""

    @property
    def has_data_weights(self) -> bool:
        """True if `train.data_weights` is set."""

    @property
    def division(self) -> BatchDivision:
        """The sizes of the program's batch that this site lowers."""

    def data_rank(self) -> tuple[int, int]:
        """Return this process's index among the site's data-parallel ranks, and their number."""

    def planned_sites(self) -> int:
        """Return the number of sites that the run was planned for."""

    def site_data(self, data: SiteData, *, is_final: bool = True) -> tuple[SiteData, ...]:
        """Exchange loader descriptions: send this site's, and return that of each planned site."""

    def of_all_ranks(self, value: Any) -> list[Any]:
        """All-gather a JSON value over the site's ranks."""


@dataclass(frozen=True)
class Preparation:
    """Fits a program's loader and accumulation to this site's part of the run."""

    inputs: ProgramInputs
    sites: Sites

    def accumulation(self, count: int, *, by_epochs: bool) -> int:
        """See `Run.accumulation`."""
        count = whole_count("run.accumulation", count)
        has_own_data = self.sites.has_data_weights
        if self.inputs.loader is not None:
            has_own_data = not self.inputs.loader.site_data.is_shared
        lowered = self.sites.division.lower_accumulation(
            count, by_epochs=by_epochs, has_own_data=has_own_data
        )
        if self.inputs.loader is not None:
            self.inputs.loader.accumulate = lowered
        return lowered

    def settle_accumulation(self, given: int | None) -> None:
        """Tell the loader how many batches the loop draws for each step. Raises `ConfigError`."""
        asked = self.sites.division.accumulation
        if given is None:
            accumulate = 1 if asked is None else asked.site
        else:
            accumulate = whole_count("accumulate", given)
        if asked is not None and accumulate != asked.site:
            raise ConfigError(
                f"accumulate: got {accumulate}, but `run.accumulation({asked.program})` has given "
                f"this site {asked.site}; accumulate that many batches, and leave `accumulate=` out"
            )
        if self.inputs.loader is not None:
            self.inputs.loader.accumulate = accumulate

    def loader(
        self, loader: Iterable[Any], shard: bool | None, loops: Loops, driver: LoopDriver
    ) -> PreparedLoader:
        """Wrap the training loader; see `Run.prepare`."""
        if self.inputs.loader is not None:
            raise ConfigError(
                "run.prepare: the run has a loader already; prepare the training loader only"
            )
        if shard is True and self.sites.has_data_weights:
            raise ConfigError(
                "`shard=True` divides one dataset, and train.data_weights says that each site has "
                "its own; leave one of them out"
            )
        self.inputs.implies_size = shard is False
        self.inputs.vouches_for_data = shard is True
        shard = not self.sites.has_data_weights if shard is None else shard
        rank, ranks = self.sites.data_rank()
        run = LoaderRun(
            seed=self.sites.seed,
            site=self.sites.worker,
            sites=self.sites.planned_sites(),
            rank=rank,
            ranks=ranks,
            exchange=self.sites.site_data,
            queue=driver.step_queue,
            on_draw=partial(loops.note_epoch_end, driver),
            busy=lambda reason: driver.announced(reason, _READING_PAST_S, "overhead"),
            of_all_ranks=self.sites.of_all_ranks,
            compares_ranks=self.inputs.compares_ranks,
            division=self.sites.division,
            is_alone=self.sites.is_alone,
        )
        self.inputs.loader = prepared_loader(loader, run, shard=shard)
        self.settle_accumulation(None)
        return self.inputs.loader
