"""Races: tuned methods on slow links or unequal machines, each for the same simulated time.

A loss from the middle of a schedule says little, as it falls with the learning rate. So every
method gets as many rounds as fit into the time of the first one, and a whole schedule over them.
"""

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

from gossamer.lab.reproduce.results import PlannedRun, Results
from gossamer.lab.reproduce.tuned import TunedComparison
from gossamer.recipe.loading import Recipe, with_changes, with_one_worker
from gossamer.recipe.validation import prepare
from gossamer.report.over_seeds import SeedMean
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.simulate import simulate

_TIMED_ROUNDS = 20  # the second half counts: in the first, workers learn each other's speeds


@dataclass(frozen=True)
class Entrant:
    """A method in a race.

    Args:
        label: what the table calls it.
        tuned: label of the contender whose best trial it repeats; "": the same label.
        changes: KEY=VALUE for that try.
        by_tokens: the run ends by the tokens of all workers, so fast ones do more rounds.
    """

    label: str
    tuned: str = ""
    changes: tuple[str, ...] = ()
    by_tokens: bool = False


@dataclass(frozen=True)
class Placing:
    """Results of an entrant, over the fresh seeds.

    Args:
        time: its simulated time, as a share of the first method's.
        difference: the difference of its loss to the first method's, seed by seed; None for that
            one itself.
        reached: when it had the first method's final loss, as a share of that one's time; None
            unless it did with every seed.
    """

    label: str
    rounds: int
    time: float
    loss: SeedMean
    difference: SeedMean | None
    reached: SeedMean | None


@dataclass(frozen=True)
class Race:
    """Methods of a tuned comparison under other conditions, against its first method.

    The first one is not trained again: its workers wait for each other, so the conditions change
    its time and not its loss.

    Args:
        conditions: KEY=VALUE for the sections `network`, `timing` and `measure`. Without any,
            the entrants keep their rounds, and so are compared at equal tokens.
    """

    comparison: TunedComparison
    conditions: Sequence[str]
    entrants: Sequence[Entrant]
    metric: str = "eval_loss"

    @property
    def recipe(self) -> Recipe:
        """Return the recipe of the comparison."""
        return self.comparison.recipe

    @property
    def results(self) -> Results:
        """Return the store of finished runs."""
        return self.comparison.results

    @property
    def num_runs(self) -> int:
        """Return the number of all runs."""
        return len(self.entrants) * self.comparison.seeds

    @property
    def num_done(self) -> int:
        """Return the number of runs that have a result."""
        return sum(run in self.results for runs in self._runs.values() for run in runs)

    def ready(self) -> list[PlannedRun]:
        """Return the missing runs of the methods that were tuned when the race was first asked."""
        return [run for runs in self._runs.values() for run in runs if run not in self.results]

    def placings(self) -> list[Placing]:
        """Return the first method and each entrant, as far as their runs are there."""
        first = self._first_runs
        if not first or any(run not in self.results for run in first):
            return []
        targets = self._losses(first)
        rounds = first[0].recipe.train.rounds
        found = [Placing(first[0].label, rounds, 1.0, SeedMean.of(targets), None, None)]
        for label, runs in self._runs.items():
            if all(run in self.results for run in runs):
                losses = self._losses(runs)
                times = [self.results[run].get("time_s", math.nan) for run in runs]
                reached = [self._time_to(*pair) for pair in zip(runs, targets, strict=True)]
                placing = Placing(
                    label=label,
                    rounds=runs[0].recipe.train.rounds,
                    time=statistics.fmean(times) / self._time_s,
                    loss=SeedMean.of(losses),
                    difference=SeedMean.of_difference(losses, targets),
                    reached=SeedMean.of(reached) if math.inf not in reached else None,
                )
                found.append(placing)
        return found

    @cached_property
    def _first_runs(self) -> list[PlannedRun]:
        return self.comparison.fresh_runs(self.comparison.contenders[0].label)

    @cached_property
    def _time_s(self) -> float:
        """Return the simulated time of the first method under the conditions."""
        recipe = with_changes(self._first_runs[0].recipe, self.conditions)
        return recipe.train.rounds * _round_s(recipe, by_tokens=False)

    @cached_property
    def _runs(self) -> dict[str, list[PlannedRun]]:
        found: dict[str, list[PlannedRun]] = {}
        for entrant in self.entrants if self._first_runs else ():
            if tuned := self.comparison.fresh_runs(entrant.tuned or entrant.label):
                recipe = self._recipe_of(entrant, tuned[0].recipe)
                seeded = (recipe.model_copy(update={"seed": run.recipe.seed}) for run in tuned)
                found[entrant.label] = [PlannedRun(entrant.label, one) for one in seeded]
        return found

    def _recipe_of(self, entrant: Entrant, tuned: Recipe) -> Recipe:
        workers = f"train.workers={self.recipe.train.workers}"  # whom the conditions may name
        recipe = with_changes(tuned, [workers, *self.conditions, *entrant.changes])
        if tuned.train.workers == 1:
            recipe = with_one_worker(recipe)
        rounds = tuned.train.rounds
        if self.conditions:
            rounds = max(1, round(self._time_s / _round_s(recipe, by_tokens=entrant.by_tokens)))
        return _with_rounds(recipe, rounds, by_tokens=entrant.by_tokens)

    def _losses(self, runs: Sequence[PlannedRun]) -> list[float]:
        losses = (self.results[run]["eval_loss"] for run in runs)
        return [math.inf if loss is None else loss for loss in losses]

    def _time_to(self, run: PlannedRun, loss: float) -> float:
        """Return the time of a run's first measurement at or below a loss, as a share."""
        curves = self.results[run].get("curves", {"time_s": [], "eval_loss": []})
        measured = zip(curves["time_s"], curves["eval_loss"], strict=True)
        times = (time_s for time_s, value in measured if value is not None and value <= loss)
        return float(next(times, math.inf)) / self._time_s


def _with_rounds(recipe: Recipe, rounds: int, *, by_tokens: bool) -> Recipe:
    changes = [f"train.rounds={rounds}"]
    if by_tokens:
        train = recipe.train
        batches = rounds * recipe.method.inner_steps * train.workers
        tokens = batches * train.batch_size * train.sequence_length
        changes += [f"train.tokens={tokens}", "run.batched=false"]  # which cannot end by tokens
    return with_changes(recipe, changes)


def _round_s(recipe: Recipe, *, by_tokens: bool) -> float:
    """Return the mean time of a round, from a short simulation without training."""
    untrained = {"numerics": "none", "batched": False, "measure": Measure(every=0)}
    short = _with_rounds(recipe, _TIMED_ROUNDS, by_tokens=by_tokens)
    history = simulate(**{**prepare(short).arguments(), **untrained}).history
    ends = [event["time_s"] for event in history if event["kind"] == "round"]
    half = len(ends) // 2
    return float(ends[-1] - ends[half - 1]) / (len(ends) - half)
