"""What a run knows of its program's schedulers before it starts."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from gossamer.cluster.join.loaders import PreparedLoader
from gossamer.cluster.join.loaders.streams import length_of
from gossamer.cluster.join.ranks.site import ALONE
from gossamer.cluster.join.schedule.loop_rates import LoopRates
from gossamer.cluster.join.schedule.schedule_clock import ScheduleClock
from gossamer.cluster.join.schedule.scheduler_kinds import calls_by_wrapper, schedulers_in
from gossamer.cluster.join.schedule.schedules import EpochPlan, MadeFor, evaluate_within
from gossamer.cluster.join.state.optimizer import UserOptimizer, UserSchedule
from gossamer.cluster.join.state.zero_engines import is_engine


class ProgramSchedules:
    """A program's schedulers, and the loader from whose length it may have made them.

    Attributes:
        unprepared: those that only `gm.join` or `Run.use` has got.
        batches: of an epoch alone, if not the length of the program's loader.
        knows_share: see `EpochPlan`.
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
        """Note the argument and the result of `Run.prepare`."""
        self._whole_loader, self._loader = whole, prepared

    def use(self, given: object, model: Any = None) -> None:
        """Note the `scheduler=` of `Run.use`; that of a DeepSpeed engine counts as prepared."""
        if (schedulers := _listed(given)) != self._schedulers:
            self.knows_share = self._loader is not None and self._loader.has_told_length
        self._schedulers = schedulers
        self.unprepared = [each for each in schedulers if each not in self._prepared]
        is_engines = is_engine(model) and model.lr_scheduler in schedulers_in(given)
        if is_engines and not (self._prepared or self.knows_share):
            self.made_for = "alone unless stated"

    def prepare(self, given: Sequence[Any]) -> list[Any]:
        """Add the schedulers of `Run.prepare`, and return all."""
        added = _listed(given)
        self._prepared = [*self._prepared, *added]
        # A wrapper takes the place of its scheduler, which would otherwise be moved twice.
        wrappers = {id(inner): each for each in added for inner in schedulers_in(each)}
        known = [wrappers.get(id(each), each) for each in self._schedulers]
        self.use(list({id(each): each for each in (*known, *added)}.values()))
        self.made_for = "alone unless stated" if self.knows_share else "alone"
        return list(self._schedulers)

    def count_alone(self, given: object) -> None:
        """Note the schedulers of a Trainer, which has been told the lengths that it has alone."""
        self.use(given)
        self.made_for, self.knows_share = "alone unless stated", False

    def fit(
        self, epochs: float | None, num_processes: int, *, began_before_0_6: bool = False
    ) -> tuple[EpochPlan | None, ScheduleClock | None]:
        """Return the program's epochs and its schedulers' clock, as the run starts."""
        loader, schedulers = self._loader, self._schedulers
        if loader is None or not schedulers:
            return None, None
        self.batches = self.batches or length_of(self._whole_loader)
        if not self.knows_share:
            evaluate_within(self._prepared, self.length_alone)
        if not (epochs and self.batches):
            return None, None
        calls = max(calls_by_wrapper(each, num_processes) for each in schedulers)
        plan = EpochPlan(
            batching=loader.batching(),
            epochs=epochs,
            batches=self.batches,
            accumulate=loader.accumulate,
            size=loader.site_batch * loader.accumulate,
            calls=calls * loader.optimizer_steps,
            knows_share=self.knows_share,
        )
        is_kept = began_before_0_6 and not self._prepared
        return plan, None if is_kept else plan.clock_for(schedulers, self.made_for)

    def rates_alone(
        self, optimizers: Sequence[Any], epochs: float | None, num_processes: int
    ) -> LoopRates | None:
        """Start to pace a program that trains alone, if its prepared loader has other steps.

        That is so if the loader is divided over ranks, or fills a last accumulation.
        """
        _, clock = self.fit(epochs, num_processes)
        if clock is None or clock.epoch_steps == clock.batching.epoch_steps or not any(optimizers):
            return None
        optimizer = UserOptimizer(*optimizers)
        rates = LoopRates(optimizer, UserSchedule(self._schedulers, optimizer), ALONE)
        rates.pace(None, clock)
        rates.begin(1, None)
        return rates

    @contextmanager
    def length_alone(self) -> Iterator[None]:
        """Give the prepared loader the length of the whole one, whose name it has taken."""
        assert self._loader is not None
        before, self._loader.shown_length = self._loader.shown_length, self.batches
        try:
            yield
        finally:
            self._loader.shown_length = before


def _listed(given: object) -> list[Any]:
    if isinstance(given, Sequence):
        return [scheduler for each in given for scheduler in _listed(each)]
    return [] if given is None else [given]
