"""Comparisons in which every method is tuned alike, and each difference has an interval.

Each method gets the same number of tries: learning rates a factor of 1.3 apart around the best,
with each of its outer settings. A trial counts by its mean over a few seeds. The best one is then
run with fresh seeds, which all methods share, so that differences are taken seed by seed.
"""

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from gossamer.errors import ConfigError
from gossamer.lab.reproduce.results import (
    PlannedRun,
    Results,
    run_comparison,  # noqa: F401  # released under this name
)
from gossamer.recipe.loading import Recipe, variant, with_changes, with_one_worker
from gossamer.recipe.validation import prepare
from gossamer.report.over_seeds import SeedMean
from gossamer.runtime.measure.settings import Measure

RATE_STEP = 1.3  # between the learning rates of neighbouring trials
_APART = 3  # such steps between the first trials of a method
_FIRST = 4  # trials, over all outer settings of a method
_TUNING_SEED = 100  # the first of those that trials are made with; fresh ones count from 0


@dataclass(frozen=True)
class Contender:
    """A method of a comparison.

    Args:
        label: what the table calls it.
        written: NAME[:key=value,...], without what is tuned.
        outer: outer settings to choose from, each as key=value,... and the number of `RATE_STEP`s
            by which the learning rate that suits it is expected to differ from the recipe's.
        is_alone: it is run with one worker.
        has_all_batches: its batch is as large as those of all workers together. Alone, that is
            data parallel training, and many times faster to simulate.
    """

    label: str
    written: str
    outer: tuple[tuple[str, int], ...] = (("", 0),)
    is_alone: bool = False
    has_all_batches: bool = False


@dataclass(frozen=True, order=True)
class Try:
    """An outer setting, by its index, and a learning rate, by its steps from the recipe's."""

    outer: int
    exponent: int


@dataclass(frozen=True)
class TunedMethod:
    """Results of a tuned method.

    Args:
        learning_rate, outer: its best trial.
        is_inside: a lower and a higher learning rate were tried with the same outer setting.
        score: over the fresh seeds.
        difference: the difference to the first method, seed by seed; None for that one itself.
    """

    label: str
    learning_rate: float
    outer: str
    is_inside: bool
    score: SeedMean
    difference: SeedMean | None


@dataclass(frozen=True)
class TunedComparison:
    """Methods, and how they are compared.

    Args:
        recipe: all but the method, the learning rate and the seed; its learning rate is where the
            search begins.
        contenders: the first one is what the others are compared with.
        results: where finished runs are kept; it may hold those of other comparisons, too.
        metric: the key of a run's summary: "eval_loss", or "eval_accuracy", of which more is
            better.
        num_tries: the number of trials of each method.
        tuning_seeds: the seeds with which each trial is made.
        seeds: fresh ones for the best trial.
    """

    recipe: Recipe
    contenders: Sequence[Contender]
    results: Results
    metric: str = "eval_loss"
    num_tries: int = 6
    tuning_seeds: int = 3
    seeds: int = 5

    def __post_init__(self) -> None:
        if self.num_tries < _FIRST or self.tuning_seeds < 1 or self.seeds < 2:
            raise ConfigError(
                f"a tuned comparison needs at least {_FIRST} trials, 1 tuning seed and 2 fresh "
                f"seeds; got {self.num_tries}, {self.tuning_seeds} and {self.seeds}"
            )
        for contender in self.contenders:  # a mistake shows before the first run, not hours later
            for index in range(len(contender.outer)):
                prepare(self._run(contender, Try(index, 0), 0).recipe)

    @property
    def num_runs(self) -> int:
        """Return the number of all runs, if nothing is shared."""
        return len(self.contenders) * (self.num_tries * self.tuning_seeds + self.seeds)

    @property
    def num_done(self) -> int:
        """Return the number of runs that have a result."""
        count = 0
        for contender in self.contenders:
            scores = self._scores(contender)
            tries = [*scores, *self._next_tries(contender, scores)]
            runs = [run for one in tries for run in self._tuning_runs(contender, one)]
            if len(scores) == self.num_tries:
                runs += self._fresh_runs(contender)
            count += sum(run in self.results for run in runs)
        return count

    def ready(self) -> list[PlannedRun]:
        """Return the runs that can start now; none if all are done."""
        found: dict[str, PlannedRun] = {}
        for contender in self.contenders:
            tries = self._next_tries(contender, self._scores(contender))
            runs = [run for one in tries for run in self._tuning_runs(contender, one)]
            for run in runs or self._fresh_runs(contender):
                if run not in self.results:
                    found.setdefault(run.key, run)
        return list(found.values())

    def fresh_runs(self, label: str) -> list[PlannedRun]:
        """Return a method's best trial with each fresh seed; none while trials are missing."""
        contender = next(one for one in self.contenders if one.label == label)
        is_tuned = len(self._scores(contender)) == self.num_tries
        return self._fresh_runs(contender) if is_tuned else []

    def standings(self) -> list[TunedMethod]:
        """Return how each method has done, as far as its runs are there."""
        found: list[TunedMethod] = []
        reference: list[float] | None = None
        for index, contender in enumerate(self.contenders):
            scores = self._scores(contender)
            if len(scores) < self.num_tries:
                continue
            runs = self._fresh_runs(contender)
            if any(run not in self.results for run in runs):
                continue
            values = [self._value(run) for run in runs]
            if index == 0:
                reference = values
            difference = None
            if index and reference is not None:
                difference = SeedMean.of_difference(values, reference)
            best = self._best(scores)
            neighbours = {t.exponent - best.exponent for t in scores if t.outer == best.outer}
            found.append(
                TunedMethod(
                    label=contender.label,
                    learning_rate=self._rate(best),
                    outer=contender.outer[best.outer][0],
                    is_inside=min(neighbours) < 0 < max(neighbours),
                    score=SeedMean.of(values),
                    difference=difference,
                )
            )
        return found

    def _next_tries(self, contender: Contender, scores: Mapping[Try, float]) -> list[Try]:
        return next_tries(scores, [shift for _, shift in contender.outer], self.num_tries)

    def _rate(self, one: Try) -> float:
        return float(f"{self.recipe.train.learning_rate * RATE_STEP**one.exponent:.3g}")

    def _run(self, contender: Contender, one: Try, seed: int) -> PlannedRun:
        name, _, settings = contender.written.partition(":")
        settings = ",".join(filter(None, (settings, contender.outer[one.outer][0])))
        recipe = variant(self.recipe, f"{name}:{settings}")
        if contender.has_all_batches:
            size = recipe.train.batch_size * recipe.train.workers
            recipe = with_changes(recipe, [f"train.batch_size={size}"])
        if contender.is_alone:
            recipe = with_one_worker(recipe)
        if seed >= _TUNING_SEED:  # only the end of a trial counts
            recipe = recipe.model_copy(update={"measure": Measure(every=0)})
        train = recipe.train.model_copy(update={"learning_rate": self._rate(one)})
        return PlannedRun(contender.label, recipe.model_copy(update={"train": train, "seed": seed}))

    def _tuning_runs(self, contender: Contender, one: Try) -> list[PlannedRun]:
        seeds = range(_TUNING_SEED, _TUNING_SEED + self.tuning_seeds)
        return [self._run(contender, one, seed) for seed in seeds]

    def _fresh_runs(self, contender: Contender) -> list[PlannedRun]:
        best = self._best(self._scores(contender))
        return [self._run(contender, best, seed) for seed in range(self.seeds)]

    def _best(self, scores: Mapping[Try, float]) -> Try:
        return min(scores, key=lambda one: (scores[one], one))

    def _value(self, run: PlannedRun) -> float:
        """Return the metric of a finished run; infinitely bad where the run has failed."""
        value = self.results[run][self.metric]
        worst = math.inf if self.metric == "eval_loss" else -math.inf
        return worst if value is None else float(value)

    def _scores(self, contender: Contender) -> dict[Try, float]:
        """Return the mean of each trial in the complete stages of the search; less is better.

        A part of a stage does not count: the search would depend on which runs end first.
        """
        sign = 1 if self.metric == "eval_loss" else -1
        scores: dict[Try, float] = {}
        while True:
            tries = self._next_tries(contender, scores)
            complete = {}
            for one in tries:
                runs = self._tuning_runs(contender, one)
                if all(run in self.results for run in runs):
                    complete[one] = sign * statistics.fmean(self._value(run) for run in runs)
            if not tries or len(complete) < len(tries):
                return scores
            scores |= complete


def next_tries(scores: Mapping[Try, float], shifts: Sequence[int], num_tries: int) -> list[Try]:
    """Return the trials to make next: first some far apart, then what is next to the best.

    Args:
        scores: the scores of the trials that are complete; less is better.
        shifts: offsets of the learning rate's exponent, one for each outer setting.
        num_tries: the number of trials in all.
    """
    each = max(1, _FIRST // len(shifts))
    first = [
        Try(outer, shift + _APART * index - _APART * (each - 1) // 2)
        for outer, shift in enumerate(shifts)
        for index in range(each)
    ]
    missing = [one for one in first if one not in scores]
    if missing or len(scores) >= num_tries:
        return missing
    best = min(scores, key=lambda one: (scores[one], one))
    neighbours = (
        Try(best.outer, best.exponent + sign * distance)
        for distance in range(1, num_tries + 1)
        for sign in (-1, 1)
    )
    untried = [one for one in neighbours if one not in scores]
    near = [one for one in untried if abs(one.exponent - best.exponent) == 1] or untried[:1]
    return near[: num_tries - len(scores)]
