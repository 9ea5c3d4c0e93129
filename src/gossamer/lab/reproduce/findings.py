"""Published tables, and how to reproduce them.

All tables of losses on text share the recipe, the search and the baselines that are defined here.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from gossamer.lab.reproduce.race import Entrant, Race
from gossamer.lab.reproduce.results import Experiment, Progress, Results, run_comparison
from gossamer.lab.reproduce.tuned import Contender, TunedComparison
from gossamer.recipe.loading import Recipe, load_recipe
from gossamer.recipe.validation import prepare
from gossamer.report.comparison import with_steps_of
from gossamer.report.over_seeds import SeedMean
from gossamer.sim.listener import StopFlag
from gossamer.tasks.text import TextTask

RECIPE = "paper-text-long"

# DiLoCo's published outer settings, the ridge of good ones in figure 8 of GASLoC's paper, and a
# weak momentum. A strong one lengthens steps, so that smaller learning rates suit it.
OUTER = (
    ("outer_learning_rate=0.7,outer_momentum=0.9", -2),
    ("outer_learning_rate=0.8,outer_momentum=0.7", 0),
    ("outer_learning_rate=1.0,outer_momentum=0.4", 1),
)
DILOCO = Contender("DiLoCo", "diloco", OUTER)
ALONE = Contender("one worker alone", "local_sgd", is_alone=True)
DATA_PARALLEL = Contender("data parallel", "local_sgd", is_alone=True, has_all_batches=True)

_BYTES = 256
_UNSEEN = 0.01  # count that is added to each pair
Value = str | float | None


def byte_pair_loss(recipe: Recipe) -> float | None:
    """Return the held-out loss of a table that predicts each byte from the one before it.

    A model that is no better has learned nothing of words. None for tasks other than `text`.
    """
    task = prepare(recipe).task
    if not isinstance(task, TextTask):
        return None
    text = np.asarray(task.split.training).astype(np.int64)
    counts = np.bincount(text[:-1] * _BYTES + text[1:], minlength=_BYTES**2) + _UNSEEN
    table = counts.reshape(_BYTES, _BYTES)
    table /= table.sum(axis=1, keepdims=True)
    held_out = np.concatenate([batch.numpy() for batch in task.eval_batches()])
    return float(-np.log(table[held_out[:, :-1], held_out[:, 1:]]).mean())


@dataclass(frozen=True)
class Findings:
    """A table of results.

    Args:
        title: what is compared, and where.
        headings: the headings of the columns.
        rows: a value for each heading; None where there is none.
        remarks: notes below the table.
    """

    title: str
    headings: tuple[str, ...]
    rows: tuple[tuple[Value, ...], ...]
    remarks: tuple[str, ...] = ()

    def as_json(self) -> dict[str, Any]:
        """Return the table with a dict for each row."""
        rows = [dict(zip(self.headings, row, strict=True)) for row in self.rows]
        return {"title": self.title, "rows": rows, "remarks": list(self.remarks)}


@dataclass(frozen=True)
class Order:
    """Options for computing a table.

    Args:
        results: where the runs of tuned comparisons are kept.
        recipe: the recipe of tuned comparisons; None: the small one that belongs to the table.
        changes: KEY=VALUE for the recipe.
        num_together: runs that share a pass.
        progress: is called with the progress of a comparison.
        only_show: run nothing in a tuned comparison, and show what there is.
        starting: is called with the recipe of a tuned comparison before its first missing run.
    """

    results: Results
    recipe: Path | None = None
    changes: Sequence[str] = ()
    num_together: int = 12
    stop: StopFlag = field(default_factory=StopFlag)
    progress: Progress | None = None
    only_show: bool = False
    starting: Callable[[Recipe], None] = lambda recipe: None

    def finish(self, experiment: Experiment) -> None:
        """Simulate an experiment's missing runs, unless results are only to be shown."""
        if not self.only_show and experiment.ready():
            self.starting(experiment.recipe)
            run_comparison(experiment, self.num_together, self.stop, self.progress)


@dataclass(frozen=True)
class PublishedTable:
    """A table or claim of a paper that can be reproduced.

    Args:
        name: PAPER/TABLE.
        title: what is shown.
        duration: the run time on two cores, in words.
        make: computes the table.
    """

    name: str
    title: str
    duration: str
    make: Callable[[Order], Sequence[Findings]]


@dataclass(frozen=True)
class PaperSetting:
    """One column of a paper's table.

    Args:
        workers: M.
        inner_steps: H, in as many rounds as make the steps of the recipe.
        published: the paper's figure for each method.
        changes: KEY=VALUE for the recipe.
    """

    workers: int
    inner_steps: int
    published: Mapping[str, float] = field(default_factory=dict)
    changes: Sequence[str] = ()

    @property
    def title(self) -> str:
        """Return the setting in the papers' symbols."""
        return f"H = {self.inner_steps}, M = {self.workers}"

    def applied(self, path: Path, changes: Sequence[str]) -> Recipe:
        """Return a recipe with this setting."""
        own = f"train.workers={self.workers}", f"method.inner_steps={self.inner_steps}"
        return with_steps_of(
            load_recipe(path, changes), load_recipe(path, [*self.changes, *changes, *own])
        )


@dataclass(frozen=True)
class Contest:
    """Tuned comparisons of the same methods in several settings, as a table's `make`.

    Args:
        recipe: the name of a shipped one.
        metric, tuning_seeds, seeds: see `TunedComparison`.
    """

    recipe: str
    settings: Sequence[PaperSetting]
    contenders: Sequence[Contender]
    metric: str = "eval_loss"
    tuning_seeds: int = 3
    seeds: int = 5

    def __call__(self, order: Order) -> list[Findings]:
        """Return a table for each setting, after simulating the missing runs."""
        found = []
        for comparison, setting in zip(self.comparisons(order), self.settings, strict=True):
            order.finish(comparison)
            title = f"{setting.title}, {comparison.recipe.train.rounds} rounds"
            found.append(findings_of(comparison, title, setting.published))
        return found

    def comparisons(self, order: Order) -> list[TunedComparison]:
        """Return the comparison of each setting."""
        path = order.recipe or Path(self.recipe)
        return [
            TunedComparison(
                setting.applied(path, order.changes),
                self.contenders,
                order.results,
                metric=self.metric,
                tuning_seeds=self.tuning_seeds,
                seeds=self.seeds,
            )
            for setting in self.settings
        ]


def long_contest(setting: PaperSetting, contenders: Sequence[Contender]) -> Contest:
    """Return a contest on the text recipe that learns, with the fewer seeds that its runs allow."""
    return Contest(RECIPE, (setting,), contenders, tuning_seeds=1, seeds=3)


@dataclass(frozen=True)
class Races:
    """Races between the tuned methods of a contest's first setting, as a table's `make`.

    Args:
        conditions: KEY=VALUE of each race, by its title.
    """

    contest: Contest
    conditions: Mapping[str, Sequence[str]]
    entrants: Sequence[Entrant]

    def __call__(self, order: Order) -> list[Findings]:
        """Return the contest's table, at equal steps, and one for each race."""
        found = self.contest(order)
        comparison = self.contest.comparisons(order)[0]
        for title, conditions in self.conditions.items():
            race = Race(comparison, conditions, self.entrants)
            order.finish(race)
            found.append(findings_of_race(race, title))
        return found


def rounded(value: SeedMean | None, digits: int = 4) -> tuple[float | None, float | None]:
    """Return the cells of a mean and of half its interval."""
    return (None, None) if value is None else (round(value.mean, digits), round(value.half, digits))


def findings_of_race(race: Race, title: str) -> Findings:
    """Return the table of a race, as far as its runs are there."""
    headings = ("method", "rounds", "time", "loss", "±", "difference", "± of it", "verdict")
    rows = tuple(
        (
            *(p.label, p.rounds, round(p.time, 2), *rounded(p.loss), *rounded(p.difference)),
            "" if p.difference is None else p.difference.verdict(less_is_better=True),
            *rounded(p.reached, 2),
        )
        for p in race.placings()
    )
    remarks = [
        f"Each method has its best trial and {race.comparison.seeds} fresh seeds. Times are shares "
        f"of the first method's; 'reached' is when a method had that one's final loss, if it "
        f"did with every seed. ± is half of the 95 % interval."
    ]
    if left := race.num_runs - race.num_done + race.comparison.num_runs - race.comparison.num_done:
        remarks.append(f"Not finished: {left} runs are missing.")
    return Findings(title, (*headings, "reached", "± of that"), rows, tuple(remarks))


def findings_of(
    comparison: TunedComparison, title: str, published: Mapping[str, float] | None = None
) -> Findings:
    """Return the table of a tuned comparison, as far as its runs are there."""
    is_loss = comparison.metric == "eval_loss"
    scale, digits = (1, 4) if is_loss else (100, 2)
    headings = ["method", "loss" if is_loss else "accuracy in %", "±", "difference", "± of it"]
    headings += ["verdict", "learning rate", "outer settings"]
    standings = comparison.standings()
    rows: list[list[Value]] = []
    for s in standings:
        pair = (None, None) if s.difference is None else (s.difference.mean, s.difference.half)
        numbers = (s.score.mean, s.score.half, *pair)
        cells = [None if n is None else round(n * scale, digits) for n in numbers]
        words = "" if s.difference is None else s.difference.verdict(less_is_better=is_loss)
        outer = ", ".join(part.partition("=")[2] for part in s.outer.split(","))
        rows.append([s.label, *cells, words, s.learning_rate, outer])
    if published:
        headings.append("paper")
        for row in rows:
            row.append(published.get(str(row[0])))
    c = comparison
    tried = "one seed" if c.tuning_seeds == 1 else f"{c.tuning_seeds} seeds each"
    remarks = [
        f"{c.num_tries} trials of each method with {tried}, then {c.seeds} fresh seeds. ± is half "
        f"of the 95 % interval; differences are to the first method, seed by seed."
    ]
    if standings and (pairs := byte_pair_loss(c.recipe)) is not None:
        remarks.append(f"The bigram baseline has a loss of {pairs:.3f}.")
    if edge := [s.label for s in standings if not s.is_inside]:
        remarks.append(f"Best at the end of the learning rates that were tried: {', '.join(edge)}.")
    if left := c.num_runs - c.num_done:
        remarks.append(f"Not finished: {left} runs are missing.")
    return Findings(title, tuple(headings), tuple(tuple(row) for row in rows), tuple(remarks))
