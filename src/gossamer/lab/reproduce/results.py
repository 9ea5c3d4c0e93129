"""The runs behind a reproduced table: how they are simulated, and the file of their results."""

import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import torch

from gossamer.core.files.atomic import to_json, write_atomically
from gossamer.core.files.text_files import read_text
from gossamer.errors import ConfigError, GossamerError, Interrupted
from gossamer.recipe.loading import Recipe
from gossamer.recipe.validation import prepare
from gossamer.runtime.measure.sensitivity import sensitivity_of
from gossamer.sim.listener import StopFlag
from gossamer.sim.simulate import SimulationResult, simulate, simulate_together
from gossamer.stored.settings import method_in_key

_KEPT = ("eval_loss", "eval_accuracy", "consensus_l2", "bytes_sent", "time_s", "utilization")
_CURVES = ("time_s", "eval_loss", "consensus_l2", "js_distance")


@dataclass(frozen=True)
class PlannedRun:
    """A run of a comparison."""

    label: str
    recipe: Recipe

    @property
    def key(self) -> str:
        """Return a digest of all that decides the run's result."""
        recipe = self.recipe
        parts = (recipe.task, recipe.network, recipe.timing, recipe.faults)
        decides = [part.model_dump(mode="json", exclude_defaults=True) for part in parts]
        train = recipe.train.identity()
        method = method_in_key(recipe.method.identity())
        text = json.dumps([recipe.task.name, *decides, train, method, recipe.seed], sort_keys=True)
        return hashlib.sha256(text.encode()).hexdigest()[:16]


class Results:
    """Finished runs in a file of JSON lines, by their keys."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._rows = self._read()

    def _read(self) -> dict[str, dict[str, Any]]:
        if not self.path.exists():
            return {}
        name = repr(str(self.path))
        try:
            lines = read_text(self.path).split("\n")
        except (OSError, ValueError) as error:
            raise ConfigError(f"{name} cannot be read ({error}); name another file") from None
        rows = {}
        for number, line in enumerate(lines, 1):
            if not line.strip():
                continue
            try:
                row = json.loads(line)
                rows[row["key"]] = row
            except ValueError, KeyError, TypeError:
                advice = "delete it, and its run is repeated" if rows else "name another file"
                raise ConfigError(
                    f"line {number} of {name} does not hold results of a tuned comparison; {advice}"
                ) from None
        return rows

    def __contains__(self, run: PlannedRun) -> bool:
        return run.key in self._rows

    def __getitem__(self, run: PlannedRun) -> dict[str, Any]:
        return self._rows[run.key]

    def add(self, rows: Sequence[Mapping[str, Any]]) -> None:
        """Write rows to the file now, keeping those that another process has added."""
        self._rows |= self._read() | {row["key"]: dict(row) for row in rows}
        self.path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(self.path, "".join(to_json(r) + "\n" for r in self._rows.values()))


class Experiment(Protocol):
    """Runs of which later ones may depend on the results of earlier ones."""

    @property
    def recipe(self) -> Recipe:
        """Return the recipe that the runs have in common."""

    @property
    def results(self) -> Results:
        """Return the store of finished runs."""

    @property
    def metric(self) -> str:
        """Return the key of the figure by which runs are compared."""

    @property
    def num_runs(self) -> int:
        """Return the number of all runs."""

    @property
    def num_done(self) -> int:
        """Return the number of runs that have a result."""

    def ready(self) -> list[PlannedRun]:
        """Return the runs that can start now; none if all are done."""


Progress = Callable[[int, int, str], None]  # finished runs, runs in all, the newest


def run_comparison(
    comparison: Experiment,
    num_together: int,
    stop: StopFlag,
    progress: Progress | None = None,
) -> None:
    """Simulate the missing runs of a comparison, and keep the results of each pass.

    Args:
        num_together: runs that share a pass, where the recipe has `run.batched`.

    Raises `Interrupted` where `stop` is requested; the same call continues from there.
    """
    threads = comparison.recipe.run.threads
    if threads is not None:
        torch.set_num_threads(threads)
    if comparison.ready():
        comparison.results.add([])  # where that file cannot be written, it shows before the work
    while ready := comparison.ready():
        is_batched = ready[0].recipe.run.batched
        runs = [run for run in ready if run.recipe.run.batched] if is_batched else ready[:1]
        del runs[num_together:]
        given = [{**prepare(run.recipe).arguments(), "stop": stop} for run in runs]
        ends = simulate_together(given) if is_batched else [_simulate_alone(given[0])]
        for end in ends:
            if isinstance(end, Interrupted | ConfigError):  # a missing device is no bad result
                raise end
        rows = [_row(run, end) for run, end in zip(runs, ends, strict=True)]
        comparison.results.add(rows)
        if progress is not None:
            newest = {row["label"]: row[comparison.metric] for row in rows}
            text = ", ".join(f"{label} {_short(value)}" for label, value in newest.items())
            progress(comparison.num_done, comparison.num_runs, text)


def _short(value: float | None) -> str:
    return "failed" if value is None else f"{value:.3f}"


def _simulate_alone(run: Mapping[str, Any]) -> SimulationResult | GossamerError:
    try:
        return simulate(**run)
    except GossamerError as error:
        return error


def _row(run: PlannedRun, end: SimulationResult | GossamerError) -> dict[str, Any]:
    """Return what is kept of a run."""
    recipe = run.recipe
    row: dict[str, Any] = {
        "key": run.key,
        "method": recipe.method.name,
        "label": run.label,
        "settings": recipe.method.model_dump(mode="json", exclude_defaults=True),
        "workers": recipe.train.workers,
        "rounds": recipe.train.rounds,
        "learning_rate": recipe.train.learning_rate,
        "seed": recipe.seed,
    }
    if isinstance(end, GossamerError):
        return row | {"eval_loss": None, "eval_accuracy": None, "failure": str(end)}
    row |= {name: end.summary[name] for name in _KEPT}
    if recipe.measure.every:
        row["curves"] = _curves(end.history)
        if end.summary["consensus_l2"] and end.summary["js_distance"]:
            prepared = prepare(recipe)
            found = sensitivity_of(
                prepared.task, prepared.layout, end.parameters, end.averaged, recipe.train
            )
            row["sensitivity"] = found.to_dict()
    return row


def _curves(history: Sequence[Mapping[str, Any]]) -> dict[str, list[float | None]]:
    """Return the figures of each measurement of a run, to five digits."""
    measured = [event for event in history if event["kind"] == "measure"]
    return {name: [_to_five_digits(event[name]) for event in measured] for name in _CURVES}


def _to_five_digits(value: float | None) -> float | None:
    return None if value is None else float(f"{value:.5g}")
