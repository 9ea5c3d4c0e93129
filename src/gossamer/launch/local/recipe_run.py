"""The launched run of a recipe, from its plan to the summary."""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from gossamer.cluster.job import Job
from gossamer.cluster.model.averaging import has_own_rule, read_average, read_vectors
from gossamer.cluster.model.selection import Selection, select_models
from gossamer.cluster.model.writing import save_model
from gossamer.cluster.settings import CoordinatorSettings
from gossamer.comm.mixing.data_weights import shares_among
from gossamer.core.files.run_files import (
    FINAL,
    STORE_FILE,
    WORKER_GLOB,
    worker_folder,
)
from gossamer.deployment import coordinator_of
from gossamer.errors import CheckpointError, ConfigError, RunFailed
from gossamer.events import Start
from gossamer.launch.local.launcher import launch_here
from gossamer.launch.local.local_sites import Work
from gossamer.launch.local.measurer import Measurer
from gossamer.launch.local.record import LaunchRecord
from gossamer.launch.local.resources import Needs, On, resources_of
from gossamer.launch.results import RunResults, write_results
from gossamer.launch.sites.site_programs import SiteOptions
from gossamer.notices import notify
from gossamer.recipe.loading import Recipe
from gossamer.report.progress import evaluation_lines
from gossamer.report.run_folder import RunFolder
from gossamer.runtime.measure.replicas import (
    averaged_state,
    is_measured_first,
    sha256_of,
)


@dataclass(frozen=True)
class RecipePlan:
    """A run to launch.

    Args:
        recipe: the recipe for the cluster runtime, fully resolved.
        run_id: the id of the run to resume; None: a new one.
        earlier: the last totals of an earlier session, from which these continue.
        stored: the state of its former coordinator, whose goodput continues.
    """

    recipe: Recipe
    job: Job
    folder: RunFolder
    run_id: str | None = None
    earlier: Mapping[str, Any] | None = None
    stored: dict[str, Any] | None = None


def run_recipe(
    plan: RecipePlan, on: On, gpus: int | None, metrics: str | None, *, verbose: bool
) -> RunResults:
    """Run, and write the results. Raises `Interrupted`, `ConfigError` or `RunFailed`."""
    recipe = plan.recipe
    folder = plan.folder
    threads = recipe.run.threads or 1
    workers = recipe.train.workers
    torch.set_num_threads(threads)
    start = Start(method=recipe.method.name, workers=workers, seed=recipe.seed, world="cluster")
    folder.record("start", dict(start))
    syncers = recipe.method.num_syncers
    needs = Needs(workers, syncers, cpus=threads, gpus=gpus, device=recipe.train.device)
    try:
        resources = resources_of(on, needs, recipe.cluster, folder.path)
        return launch_here(RecipeRecord(plan), resources, metrics, verbose=verbose)
    except ConfigError:
        if plan.run_id is None and not any(folder.path.glob(WORKER_GLOB)):
            for file in folder.path.glob(f"{STORE_FILE}*"):
                file.unlink()  # or the same --out would be refused the next time
            folder.discard()
        raise
    finally:
        folder.close()


class RecipeRecord(LaunchRecord):
    """The record of a recipe's run, whose models the launcher evaluates."""

    def __init__(self, plan: RecipePlan) -> None:
        self._plan = plan
        recipe = plan.recipe
        options = SiteOptions(recipe=plan.folder.path.resolve() / "config.toml")
        super().__init__(Work(plan.folder.path, recipe, options), plan.earlier, plan.stored)
        self.saves_at_stop = plan.job.checkpoint_every not in (None, 1)
        self._num_rounds = recipe.train.rounds
        self._measurer = Measurer(plan.job, plan.folder.path, recipe.measure)
        self._measuring: list[asyncio.Task[None]] = []
        self._averaged: dict[str, torch.Tensor] = {}  # the final model

    def settings(self, listen: str) -> CoordinatorSettings:
        """Return the settings of the run's coordinator."""
        plan = self._plan
        store = plan.folder.path / STORE_FILE
        settings = coordinator_of(
            plan.recipe, plan.job.configuration, store=store, listen=listen, run_id=plan.run_id
        )
        # The folder feeds the trackers, with the launcher's evaluations.
        own = {"track": (), "evaluated_every": plan.recipe.measure.every}
        return settings.model_copy(update=own)

    async def before_workers(self, stop: asyncio.Event) -> None:
        """Begin to evaluate the initial model, and wait while that needs the workers' device."""
        self._stop = stop
        plan = self._plan
        plan.folder.track(plan.recipe)
        if is_measured_first(plan.job.task) and not plan.folder.events("measure"):
            device_is_free = asyncio.Event()
            self._measuring.append(asyncio.create_task(self._measure_start(device_is_free)))
            waits = [asyncio.create_task(event.wait()) for event in (device_is_free, stop)]
            await asyncio.wait(waits, return_when="FIRST_COMPLETED")
            for wait in waits:
                wait.cancel()

    async def _measure_start(self, device_is_free: asyncio.Event) -> None:
        """Evaluate the model that all workers start from."""
        fields = await self._measurer.of_start(device_is_free.set)
        self._record_measurement({"round": 0, "time_s": 0.0, **fields})

    def _write(self, kind: str, fields: Mapping[str, Any]) -> None:
        self._plan.folder.record(kind, {"time_s": self._clock.time_s(), **fields})

    def _on_rounds(self, events: list[dict[str, Any]], taking_part: Sequence[int]) -> None:
        for event in events:
            self._write("round", event)
            due = self._plan.recipe.measure.due(event["round"], self._num_rounds)
            if due and event["round"] < self._num_rounds and not self._stop.is_set():
                work = self._measure(event, taking_part)
                self._measuring.append(asyncio.get_running_loop().create_task(work))

    async def _measure(self, event: Mapping[str, Any], workers: Sequence[int]) -> None:
        """Evaluate a round from the workers' checkpoints of it, while the run continues."""
        about = {"round": event["round"], "time_s": event["time_s"]}
        weights = shares_among(self._coordinator.data_weights, workers)
        try:
            fields = await self._measurer.of_round(event["round"], workers, weights)
        except CheckpointError as error:
            self._write("not_measured", {**about, "reason": str(error)})
            return
        self._record_measurement({**about, **fields})

    def _record_measurement(self, event: Mapping[str, Any]) -> None:
        self._write("measure", event)
        try:
            self._coordinator.note_measurement(event)
        except CheckpointError as error:  # which must not cost the run its model
            notify(
                "history_gap",
                f"the history lacks the evaluation of round {event['round']}: {error}",
            )
        for line in evaluation_lines(event):
            self._say(line)

    def on_stop(self) -> None:
        """Drop the pending evaluations, and record the stop."""
        self._measurer.close()
        super().on_stop()

    def _final_models(self) -> Selection:
        """Return the results that make up the run's model. Raises `RunFailed` without them."""
        folder = self._plan.folder.path
        paths = [worker_folder(folder, worker) / FINAL for worker in sorted(self.finished)]
        if missing := [path for path in paths if not path.is_file()]:
            raise RunFailed(
                f"the workers have finished, but {missing[0]} is missing: on several machines "
                f"--out must be a folder that all of them share"
            )
        selection = select_models(folder, run_id=self._coordinator.membership.run_id)
        if not selection.is_final or selection.rounds != self._num_rounds:
            raise RunFailed(f"the newest model in {folder} is that of {selection.used_line()}")
        for line in selection.left_out_lines():
            notify("worker_left_out", f"in the final model, {line}")
        return selection

    async def finish(self) -> dict[str, Any]:
        """Evaluate the workers' final models, write their vectors, and return their figures."""
        plan = self._plan
        self._measurer.workers_have_ended = True
        await asyncio.gather(*self._measuring)
        if not self.finished:
            raise RunFailed("no worker has finished; each one's log.txt says why")
        models = self._final_models()
        paths = list(models.paths.values())
        vectors = [read_vectors(path) for path in paths]
        model = read_average(paths, weights=models.weights) if has_own_rule(paths) else None
        measured = await self._measurer.of(vectors, models.weights, model)
        engine = self._measurer.engine
        totals = self._fold.totals()
        rows = torch.stack([v[0] for v in vectors])
        rounds = plan.folder.events("round")
        self._record_measurement(
            {"round": self._num_rounds, "time_s": totals["time_s"], **measured}
        )
        self._averaged = self._measurer.with_engine(
            lambda own: averaged_state(own, vectors, models.weights, model)
        )
        plan.folder.write_parameters(plan.recipe, rows, self._averaged)
        plan.folder.note_chat(engine.task)
        self._measurer.close()
        return {
            "rounds": self._num_rounds,
            "parameters": engine.layout.numel,
            "unit": engine.unit,
            "train_loss": rounds[-1]["train_loss"] if rounds else None,
            "worker_eval_losses": None,
            **measured,
            **totals,
            "trace_hash": None,  # time is real: no two runs have the same trace
            "parameters_sha256": sha256_of(rows),
        }

    def write_results(self, summary: dict[str, Any]) -> RunResults:
        """Write the results, with the model that `finish` has averaged."""
        engine = self._measurer.engine

        def export(out: Path) -> None:
            save_model(out, engine.model, self._averaged, engine.task)

        self._write("end", {"summary": summary})
        return write_results(self._plan.folder.path, summary, export, needs_model=True)
