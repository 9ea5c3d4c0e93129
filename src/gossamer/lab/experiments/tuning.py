"""Tunes settings for each method before all are compared: `gossamer compare --tune`.

The trials of a method come in groups of four. The first are spread over the ranges; those of the
next groups are chosen by Optuna (the extra `tune`) from the losses of all before. So the choice
does not depend on how many runs are active at a time, nor on whether the comparison was stopped.
"""

from __future__ import annotations

import math
import shutil
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gossamer.core.checks import WHOLE_NUMBER_MAX
from gossamer.core.seeding import derive_seed
from gossamer.core.shell import needs_extra
from gossamer.errors import ConfigError, RunFailed
from gossamer.recipe.loading import Recipe
from gossamer.recipe.overrides import parse_value
from gossamer.report.comparison import (
    ComparedRun,
    Comparison,
    Tuning,
    is_comparison,
    label_with,
    lacking_keys,
)
from gossamer.tasks.data.partition import permutation

if TYPE_CHECKING:
    from gossamer.lab.experiments.runner import Runner

TOGETHER = 4  # trials of a method that are chosen at the same time
_LOG_FROM = 10.0  # a range is logarithmic whose end is so many times its start

History = Sequence[tuple[tuple[float, ...], float]]  # values, and the loss they led to


@dataclass(frozen=True)
class TunedRange:
    """The numbers that a setting may take."""

    key: str
    low: float
    high: float

    @classmethod
    def parse(cls, text: str) -> TunedRange:
        """Return the range that KEY=LOW..HIGH describes. Raises `ConfigError`."""
        key, _, rest = text.partition("=")
        low, _, high = (parse_value(part.strip()) for part in rest.partition(".."))
        numbers = all(isinstance(v, int | float) and not isinstance(v, bool) for v in (low, high))
        if (
            not key.strip()
            or not numbers
            or not -WHOLE_NUMBER_MAX <= low < high <= WHOLE_NUMBER_MAX
        ):
            raise ConfigError(
                f"--tune {text!r}: KEY=LOW..HIGH expected, such as train.learning_rate=1e-3..1e-2; "
                f"--sweep runs each value of a list"
            )
        return cls(key.strip(), low, high)

    @property
    def is_whole(self) -> bool:
        """Return whether only whole numbers are meant."""
        return isinstance(self.low, int) and isinstance(self.high, int)

    @property
    def is_logarithmic(self) -> bool:
        """Return whether equal factors count as equally far apart."""
        return self.low > 0 and self.high >= _LOG_FROM * self.low

    def at(self, share: float) -> float:
        """Return the value that has `share` of the range below it."""
        if self.is_logarithmic:
            return self.rounded(self.low * (self.high / self.low) ** share)
        return self.rounded(self.low + (self.high - self.low) * share)

    def rounded(self, value: float) -> float:
        """Return a value that can be written down: whole, or of three digits."""
        near = round(value) if self.is_whole else float(f"{value:.3g}")
        return min(max(near, self.low), self.high)


def ranges_by_method(
    base: Recipe, entries: Sequence[ComparedRun], tuning: Tuning, directory: Path | None = None
) -> dict[str, list[TunedRange]]:
    """Return the ranges of each written method, without the settings that it lacks."""
    ranges = [TunedRange.parse(text) for text in tuning.ranges]
    written = list(dict.fromkeys(entry.written for entry in entries))
    lacking = lacking_keys(base, written, [r.key for r in ranges], directory)
    return {text: [r for r in ranges if r.key not in lacking[text]] for text in written}


def tune(comparison: Comparison, runner: Runner) -> None:
    """Run the trials that a comparison asks for, and plan its runs with the best of them.

    The trials are in its folder `tries`, which is a comparison itself.
    """
    tuning = comparison.tuning
    if tuning is None:
        return
    ranges = ranges_by_method(comparison.recipe(), comparison.entries, tuning, comparison.directory)
    tries = _tries(comparison)
    first: dict[str, ComparedRun] = {}
    for entry in comparison.entries:
        first.setdefault(entry.label, entry)
    targets = [target for target in first.values() if ranges[target.written]]
    for num_before in range(0, tuning.tries, TOGETHER):
        if len(tries.entries) == num_before * len(targets):  # else they were chosen before a stop
            number = min(TOGETHER, tuning.tries - num_before)
            new = [_next(tries, t, ranges[t.written], number, tuning) for t in targets]
            tries.plan([*tries.entries, *(entry for entries in new for entry in entries)])
        runner.run(tries)
    tries.write()
    best = {t.label: _best(tries, t, len(ranges[t.written])) for t in targets}
    comparison.plan(
        [
            replace(
                entry,
                label=label_with(entry.label, best.get(entry.label, ())),
                changes=(*entry.changes, *best.get(entry.label, ())),
            )
            for entry in comparison.entries
        ]
    )


def propose(
    ranges: Sequence[TunedRange], history: History, number: int, seed: int
) -> list[tuple[float, ...]]:
    """Return `number` points to try, one value for each range.

    Without a history they are spread evenly: each range is cut into `number` parts, of which every
    one is used once.
    """
    if not history:
        orders = [list(range(number))]
        orders += [list(permutation(number, seed, "tries", r.key)) for r in ranges[1:]]
        return [
            tuple(r.at((order[i] + 0.5) / number) for r, order in zip(ranges, orders, strict=True))
            for i in range(number)
        ]
    optuna = import_optuna()
    space = {
        r.key: (
            optuna.distributions.IntDistribution(r.low, r.high, log=r.is_logarithmic)
            if r.is_whole
            else optuna.distributions.FloatDistribution(r.low, r.high, log=r.is_logarithmic)
        )
        for r in ranges
    }
    sampler = optuna.samplers.TPESampler(
        n_startup_trials=1, seed=derive_seed(seed, "tries", len(history)) % 2**32
    )
    study = optuna.create_study(sampler=sampler)
    for values, loss in history:
        params = dict(zip(space, values, strict=True))
        study.add_trial(optuna.trial.create_trial(params=params, distributions=space, value=loss))
    asked = [study.ask(space).params for _ in range(number)]
    return [tuple(r.rounded(params[r.key]) for r in ranges) for params in asked]


def import_optuna() -> Any:
    """Return the `optuna` module. Raises `ConfigError` where it is not installed."""
    with needs_extra("tune", "tuning"):
        import optuna
    optuna.logging.set_verbosity(optuna.logging.WARNING)
    return optuna


def _tries(comparison: Comparison) -> Comparison:
    path = comparison.path / "tries"
    if is_comparison(path):
        return Comparison.reopen(path)
    shutil.rmtree(path, ignore_errors=True)  # killed while it was made
    return Comparison.create(path, comparison.recipe(), [], directory=comparison.directory)


def _next(
    tries: Comparison,
    target: ComparedRun,
    ranges: Sequence[TunedRange],
    number: int,
    tuning: Tuning,
) -> list[ComparedRun]:
    """Return the next trials for the runs that are labelled as `target` is."""
    before = _losses(tries, target)
    history = [
        (tuple(parse_value(change.partition("=")[2]) for change in chosen), loss)
        for chosen, loss in ((entry.changes[-len(ranges) :], loss) for entry, loss in before)
    ]
    entries: list[ComparedRun] = []
    for values in propose(ranges, history, number, tuning.seed):
        chosen = tuple(f"{r.key}={value}" for r, value in zip(ranges, values, strict=True))
        entries.append(
            ComparedRun(
                label_with(target.label, chosen),
                f"{target.folder}-try-{len(before) + len(entries) + 1}",
                target.written,
                (*target.changes, *chosen),
                tuning.seed,
            )
        )
    return entries


def _losses(tries: Comparison, target: ComparedRun) -> list[tuple[ComparedRun, float]]:
    """Return the finished trials for `target` with their eval losses, infinite if they failed."""
    rows = tries.rows() if tries.entries else []
    return [
        (entry, math.inf if row["failure"] or row["eval_loss"] is None else row["eval_loss"])
        for entry, row in zip(tries.entries, rows, strict=True)
        if entry.folder.startswith(f"{target.folder}-try-")
    ]


def _best(tries: Comparison, target: ComparedRun, num_ranges: int) -> tuple[str, ...]:
    entry, loss = min(_losses(tries, target), key=lambda found: found[1])
    if math.isinf(loss):
        raise RunFailed(f"{target.label}: no trial has learned anything; tune over another range")
    return entry.changes[-num_ranges:]
