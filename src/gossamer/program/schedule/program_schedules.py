"""Works out, before a run starts, which steps a program's learning-rate schedulers count.

A schedule may be sized for the standalone program, which reads the whole loader, or for a site's
share of it. The schedulers' stated lengths, and how the program passed them, decide whether a
`ScheduleClock` has to convert the run's steps.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from gossamer.program.loaders import PreparedLoader
from gossamer.program.loaders.streams import length_of
from gossamer.program.ranks.site import ALONE
from gossamer.program.schedule.lengths import EpochPlan, MadeFor, ScheduleClock, evaluate_within
from gossamer.program.schedule.loop_rates import LoopRates
from gossamer.program.schedule.scheduler_kinds import calls_by_wrapper, schedulers_in
from gossamer.program.state.optimizer import UserOptimizer, UserSchedule
from gossamer.program.state.zero_engines import is_engine


class ProgramSchedules:
    """Collects a program's LR schedulers and loader, to infer what their lengths count.

    Attributes:
        unprepared: the schedulers passed to `gm.join` or `Run.use`, but not to `Run.prepare`.
        batches: the batches in an epoch of the standalone program; by default its loader's length.
        knows_share: the program read the prepared loader's length, a site's share, before it passed
            the schedulers, and may have sized them by that.
    """

    made_for: MadeFor = "run unless stated"
    batches: int | None = None
    knows_share = False
    unprepared: Sequence[Any] = ()
    _schedulers: Sequence[Any] = ()
    _prepared: Sequence[Any] = ()
    _loader: PreparedLoader | None = None
    _whole_loader: object = None

    def note_loader(self, whole: object, prepared: PreparedLoader) -> None:
        """Record the user's original loader, and the one that `Run.prepare` made of it."""
        self._whole_loader = whole
        self._loader = prepared

    def use(self, given: object, model: Any = None) -> None:
        """Record the schedulers passed as `scheduler=` to `gm.join` or `Run.use`.

        A DeepSpeed engine's scheduler is assumed to count standalone steps, as a prepared one does.
        """
        schedulers = _listed(given)
        if schedulers != self._schedulers:
            self.knows_share = self._loader is not None and self._loader.has_told_length
        self._schedulers = schedulers
        self.unprepared = [scheduler for scheduler in schedulers if scheduler not in self._prepared]
        is_engines = is_engine(model) and model.lr_scheduler in schedulers_in(given)
        if is_engines and not (self._prepared or self.knows_share):
            self.made_for = "alone unless stated"

    def prepare(self, given: Sequence[Any]) -> list[Any]:
        """Register the schedulers passed to `Run.prepare`, and return all known schedulers."""
        added = _listed(given)
        self._prepared = [*self._prepared, *added]
        # A wrapper takes the place of its scheduler, which would otherwise be moved twice.
        wrappers = {id(inner): outer for outer in added for inner in schedulers_in(outer)}
        known = [wrappers.get(id(scheduler), scheduler) for scheduler in self._schedulers]
        self.use(list({id(scheduler): scheduler for scheduler in (*known, *added)}.values()))
        self.made_for = "alone unless stated" if self.knows_share else "alone"
        return list(self._schedulers)

    def adopt(self, found: Sequence[Any]) -> list[Any]:
        """Register schedulers that the program has not passed, and return all known schedulers.

        Only after it has read a site's share of the loader can it have sized them for the run.
        """
        if self._loader is None or self._loader.has_told_length:
            return list(found)
        return self.prepare(found)

    def count_alone(self, given: object) -> None:
        """Register a Trainer's schedulers, which were sized for training on all data by itself."""
        self.use(given)
        self.made_for = "alone unless stated"
        self.knows_share = False

    def fit(
        self, epochs: float | None, num_processes: int
    ) -> tuple[EpochPlan | None, ScheduleClock | None]:
        """Return the epochs' sizes, and the clock that maps run steps to scheduler steps.

        Call it as the run starts. Both are None without a loader, schedulers or epochs; the clock
        is also None if the schedulers count the run's own steps.
        """
        loader = self._loader
        schedulers = self._schedulers
        if loader is None or not schedulers:
            return None, None
        self.batches = self.batches or length_of(self._whole_loader)
        if not self.knows_share:
            evaluate_within(self._prepared, self.length_alone)
        if not (epochs and self.batches):
            return None, None
        calls = max(calls_by_wrapper(scheduler, num_processes) for scheduler in schedulers)
        plan = EpochPlan(
            batching=loader.batching(),
            epochs=epochs,
            batches=self.batches,
            accumulate=loader.program_accumulate,
            site_accumulate=loader.accumulate,
            size=loader.program_batch * loader.program_accumulate,
            sizes_alone=tuple(site.examples_alone for site in loader.all_sites),
            calls=calls * loader.optimizer_steps,
            knows_share=self.knows_share,
        )
        return plan, plan.clock_for(schedulers, self.made_for)

    def rates_alone(
        self, optimizers: Sequence[Any], epochs: float | None, num_processes: int
    ) -> LoopRates | None:
        """Start pacing the schedulers of a program that trains without a coordinator, if needed.

        It is needed if the prepared loader has another number of steps than the original: when it
        is divided over ranks, or fills a last gradient accumulation. Otherwise returns None.
        """
        _, clock = self.fit(epochs, num_processes)
        if clock is None or not any(optimizers):
            return None
        if clock.epoch_steps == clock.batching.epoch_steps:
            return None
        optimizer = UserOptimizer(*optimizers)
        rates = LoopRates(optimizer, UserSchedule(self._schedulers, optimizer), ALONE)
        rates.pace(None, clock)
        rates.begin(1, None)
        return rates

    @contextmanager
    def length_alone(self) -> Iterator[None]:
        """Within the block, make `len()` of the prepared loader return the original's length.

        The prepared loader usually takes the original's variable, which a schedule may read.
        """
        assert self._loader is not None
        before = self._loader.shown_length
        self._loader.shown_length = self.batches
        try:
            yield
        finally:
            self._loader.shown_length = before


def _listed(given: object) -> list[Any]:
    if isinstance(given, Sequence):
        return [scheduler for item in given for scheduler in _listed(item)]
    return [] if given is None else [given]
