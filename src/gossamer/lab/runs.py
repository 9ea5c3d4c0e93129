"""Runs from a program that are kept in folders: `gossamer.simulate(..., out=DIR)` and `load`.

This `simulate` adds the run folder to the simulator's, because `sim` may not import `report`.
"""

from __future__ import annotations

import signal
import threading
import warnings
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from gossamer.core.files.run_files import BEST_SIMULATED
from gossamer.core.metrics import frame, rounds_of
from gossamer.errors import ConfigError, GossamerError, Interrupted
from gossamer.events import Failed
from gossamer.lab.experiments.single import stopping_on_signals
from gossamer.methods.base import Method, training_of
from gossamer.recipe.loading import Recipe, RunSettings
from gossamer.report.progress import Display
from gossamer.report.reading.records import (
    Record,
    differing_settings,
    read_records,
    table_rows,
    whole_runs,
)
from gossamer.report.run_folder import FolderListener, RunFolder, how_to_resume
from gossamer.runtime.measure import data_balance
from gossamer.runtime.measure.settings import Measure
from gossamer.runtime.performance.verdict import lines_in
from gossamer.sim import simulate as simulator
from gossamer.sim.checkpoint import saved_history
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import Faults
from gossamer.sim.listener import Listener, StopFlag
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import SimulationResult
from gossamer.tasks.settings import SIZES, ProgramSettings
from gossamer.training.settings import Training
from gossamer.training.task import Task

if TYPE_CHECKING:
    from pandas import DataFrame


def simulate(
    *,
    method: Method,
    task: Task,
    workers: int | None = None,
    rounds: int | None = None,
    seed: int = 0,
    training: Training | None = None,
    network: Network | None = None,
    timing: Timing | None = None,
    faults: Faults | None = None,
    measure: Measure | None = None,
    numerics: Literal["real", "none"] = "real",
    batched: bool = False,
    listener: Listener | None = None,
    checkpoint_every: int | None = None,
    checkpoint_dir: Path | str | None = None,
    resume: Path | str | None = None,
    stop: StopFlag | None = None,
    out: Path | str | None = None,
) -> SimulationResult:
    """Train on simulated workers. The same arguments give bit-identical results.

    Args:
        method: the method and its hyperparameters, such as `DiLoCo(inner_steps=20)`.
        task: the model and its data, such as `TextTask()`, or an object of your own with `build`,
            `loss`, `train_batch` and `eval_batches`.
        workers: number of workers; overrides that of `training`.
        rounds: number of rounds; overrides that of `training`.
        seed: seed of all random numbers.
        training: inner optimizer and schedule.
        network: the simulated links.
        timing: simulated time of steps and transfers.
        faults: simulated failures.
        measure: evaluations during the run.
        numerics: "none" trains nothing, and only simulates the time.
        batched: compute the steps of several workers in one pass. Many times faster for many small
            models, with results that differ by rounding; not every model supports it.
        listener: called with the progress of the run; None: it is shown on stderr.
        checkpoint_every: rounds between checkpoints; None: when stopped and at the end; 0: only
            when stopped.
        checkpoint_dir: folder for checkpoints; None: in `out`, or nowhere.
        resume: checkpoint, or folder of several, from which to continue with the same settings.
        stop: flag that makes the run save and stop after the current round.
        out: new folder for the run's files, for `gossamer.load` and `gossamer report`; None: none
            are written. With a folder Ctrl-C saves the run after the current round.

    Raises:
        ConfigError: the settings do not fit together; nothing was done.
        Interrupted: `stop` was requested.
        GossamerError: the run failed; the notes hold the seed, the fault plan and the last events.
    """
    given: dict[str, Any] = {
        "method": method,
        "task": task,
        "workers": workers,
        "rounds": rounds,
        "seed": seed,
        "training": training,
        "network": network,
        "timing": timing,
        "faults": faults,
        "measure": measure,
        "numerics": numerics,
        "batched": batched,
        "listener": listener,
        "checkpoint_every": checkpoint_every,
        "checkpoint_dir": checkpoint_dir,
        "resume": resume,
        "stop": stop,
    }
    simulator.check_kinds(method, task, (training, network, timing, faults, measure))

    def run() -> SimulationResult:
        return simulator.simulate(**given) if out is None else _simulate_in(Path(out), given)

    if listener is not None:
        return run()
    with _ProgramDisplay(1) as display:
        progress = display.run(method.name)
        given["listener"] = progress
        result = run()
        display.finish(progress)
        if display.has_shown_progress:
            display.say_verdict(lines_in(result.summary))
    return result


class _ProgramDisplay(Display):
    """A display that makes a Python warning of the notice that the call lacks an argument."""

    def notify(self, code: str, text: str) -> None:
        if code == data_balance.CODE:
            warnings.warn_explicit(text, UserWarning, "gossamer.simulate", 0)
        else:
            super().notify(code, text)


def _simulate_in(out: Path, given: dict[str, Any]) -> SimulationResult:
    """Simulate a run whose files are kept in a new folder."""
    resume = given["resume"]
    recipe = _recipe_of(given)
    earlier = [] if resume is None else saved_history(Path(resume))
    folder = RunFolder.create(out, recipe)
    for event in earlier:
        folder.record(event["kind"], event)
    given["listener"] = FolderListener(folder, given["listener"])
    if given["numerics"] == "real":
        given["checkpoint_dir"] = given["checkpoint_dir"] or folder.checkpoints
        given["best_file"] = folder.path / BEST_SIMULATED
    try:
        with _stopping(given["stop"]) as given["stop"]:
            result = simulator.simulate(**given)
        folder.write_results(recipe, given["task"], result)
    except Interrupted as error:
        if folder.latest_checkpoint() is not None:
            error.add_note(f"continue with: {how_to_resume(folder.path)}")
        raise
    except OSError:
        raise
    except Exception as error:  # whatever the program's own method or task raises
        is_mistake = isinstance(error, ConfigError) or not isinstance(error, GossamerError)
        num_earlier = sum(event["kind"] == "round" for event in earlier)
        if is_mistake and len(folder.events("round")) == num_earlier:
            folder.discard()  # so that the program can be mended, and run again as it is
        else:
            reason = str(error) if isinstance(error, GossamerError) else repr(error)
            folder.record("failed", dict(Failed(reason=reason)))
        raise
    finally:
        folder.close()
    return result


def _stopping(stop: StopFlag | None) -> AbstractContextManager[StopFlag]:
    """Return a context with the flag that stops a run: the program's own, or that of Ctrl-C."""
    is_main = threading.current_thread() is threading.main_thread()  # it alone receives signals
    if stop is None and is_main and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        return stopping_on_signals()
    return nullcontext(stop or StopFlag())


def _recipe_of(given: dict[str, Any]) -> Recipe:
    """Return the settings of a run whose task is an object, for its folder."""
    method = given["method"]
    task = given["task"]
    training = given["training"] or Training()
    own = {name: getattr(task, name, None) for name in SIZES}
    sizes = {n: v for n, v in own.items() if isinstance(v, int) and v >= SIZES[n]}
    sizes |= {key: given[key] for key in ("workers", "rounds") if given[key] is not None}
    training = Training(**{**training.model_dump(exclude_unset=True), **sizes})
    sections = {
        key: given[key]
        for key in ("network", "timing", "faults", "measure")
        if given[key] is not None
    }
    return Recipe(
        seed=given["seed"],
        task=ProgramSettings.of(task),
        train=training_of(method, training),
        method=simulator.method_of_run(method, training, given["resume"]),
        run=RunSettings(
            numerics=given["numerics"],
            batched=given["batched"],
            checkpoint_every=given["checkpoint_every"],
        ),
        **sections,
    )


class Runs(Sequence[Record]):
    """Runs that were read from folders, finished or not: a sequence of `Record`s."""

    def __init__(self, records: Sequence[Record]) -> None:
        self._records = list(records)

    def __getitem__(self, index: Any) -> Any:
        return self._records[index]

    def __len__(self) -> int:
        return len(self._records)

    def __iter__(self) -> Iterator[Record]:
        return iter(self._records)

    @property
    def runs(self) -> Runs:
        """Return whole runs, where this has an entry for each worker, as for `gm.join`."""
        return Runs(whole_runs(self._records))

    def table(self) -> DataFrame:
        """Return a pandas table with a row for each run: its summary, and how its settings differ.

        Raises `ConfigError` where pandas is not installed.
        """
        differing = differing_settings(self._records)
        rows = []
        for index, record in enumerate(self._records):
            own = {key: values[index] for key, values in differing.items()}
            rows.append({"run": record.label, **own, **record.row})
        return frame(rows)

    def over_seeds(self) -> DataFrame:
        """Return a pandas table with a row for all runs that differ in nothing but their seed.

        It has means, half of the 95 % interval of the eval loss (`eval_loss_half`), and the
        difference from the lowest loss, seed by seed (`above_lowest`, `verdict`). Raises
        `ConfigError` where pandas is not installed.
        """
        return frame(table_rows(self._records))

    def rounds(self) -> DataFrame:
        """Return a pandas table with a row for each round of each run, and what was measured then.

        Raises `ConfigError` where pandas is not installed.
        """
        rows = [
            {"run": record.label, "seed": record.settings.get("seed"), **row}
            for record in self._records
            for row in rounds_of(record.events)
        ]
        return frame(rows)


def load(*folders: Path | str) -> Runs:
    """Return the runs in folders that commands or `simulate(..., out=DIR)` have written.

    Args:
        folders: the folders of runs or comparisons.

    Raises `ConfigError` where there is none.
    """
    if not folders:
        raise ConfigError("give the folder of a run or of a comparison")
    return Runs(read_records([Path(folder) for folder in folders]))
