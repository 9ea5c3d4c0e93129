"""The launched run of a recipe, from its plan to the summary."""

import asyncio
import gc
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from gossamer.cluster.changes import step_offset
from gossamer.cluster.checkpoints.abandoned import read_rollbacks
from gossamer.cluster.job import Job
from gossamer.cluster.model.averaging import Vectors, has_own_rule, read_average, read_vectors
from gossamer.cluster.model.selection import Selection, read_label, select_models
from gossamer.cluster.model.writing import save_model
from gossamer.cluster.settings import CoordinatorSettings
from gossamer.comm.mixing.data_weights import shares_among
from gossamer.core.files.checkpoint_folders import complete
from gossamer.core.files.run_files import (
    FINAL,
    SUMMARY,
    SYNCER_GLOB,
    WORKER_GLOB,
    round_name,
    syncer_folder,
    worker_folder,
)
from gossamer.core.units import format_bytes
from gossamer.deployment import coordinator_of
from gossamer.errors import CheckpointError, ConfigError, RunFailed
from gossamer.events import Start
from gossamer.launch.local_launch import launch_here
from gossamer.launch.local_record import LaunchRecord
from gossamer.launch.local_sites import Work
from gossamer.launch.resources import Needs, On, resources_of
from gossamer.launch.site_file import STORE_FILE
from gossamer.launch.results import RunResults, write_results
from gossamer.launch.site_programs import SiteOptions
from gossamer.notices import notify
from gossamer.recipe.loading import Recipe
from gossamer.report.progress import evaluation_lines
from gossamer.report.run_folder import RunFolder, check_folder_version
from gossamer.runtime.measure.replicas import (
    averaged_state,
    is_measured_first,
    measure_replicas,
    sha256_of,
)
from gossamer.runtime.membership.lineage import restrict, series_of
from gossamer.runtime.memory import free_bytes
from gossamer.training.devices import current_device, device_thread, find_device
from gossamer.training.engine import Engine
from gossamer.training.layout import ParameterLayout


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
        self._measurer = Measurer(plan)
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


class Measurer:
    """Evaluates the workers' models from their files, in a thread of its own.

    It builds a model without gradient or optimizer state. That is on the recipe's device, if this
    machine has it and the workers leave room there, and otherwise on the CPU. Until the workers
    have ended it frees the device after each evaluation, as one that starts would need the memory.
    """

    def __init__(self, plan: RecipePlan) -> None:
        self._plan = plan
        self._folder = plan.folder.path
        self._job = plan.job
        self._thread = device_thread(torch.device("cpu"), "measuring")
        self._engine: Engine | None = None
        self.workers_have_ended = False
        self._failed_when: bool | None = None  # `workers_have_ended` when the device was unusable

    @property
    def engine(self) -> Engine:
        """Return the engine that the last evaluation has left, or else one on the CPU."""
        if self._engine is None:
            self._engine = self._job.on_host().build_evaluator()
        return self._engine

    def with_engine[R](self, work: Callable[[Engine], R]) -> R:
        """Call `work` on the device, or on the CPU if the device is unusable."""
        result = self._on_device(work)
        return self._on_host(work) if result is None else result

    def _on_host[R](self, work: Callable[[Engine], R]) -> R:
        with torch.device("cpu"):  # whatever default a task's module has set
            return work(self.engine)

    def _on_device[R](self, work: Callable[[Engine], R], note: str | None = None) -> R | None:
        """Return the result of `work` on the recipe's device; None if the CPU has to do it."""
        is_alone = self.workers_have_ended
        if self._job.on_host() is self._job or self._failed_when == is_alone:
            return None
        result = None
        try:
            device = find_device(self._job.training.device)
            with current_device(device):
                if self._engine is None or self._engine.device != device:
                    self._engine = None
                    check_room(self._job, device)
                    if note is not None:
                        notify("evaluation_device", note, severity="info")
                    self._engine = self._job.build_evaluator()
                result = work(self._engine)
        except (ConfigError, torch.OutOfMemoryError) as error:
            if self._failed_when is None:
                notify(
                    "evaluation_device",
                    f"the model is evaluated on the CPU: {str(error).partition('. ')[0]}",
                    severity="info",
                )
            self._failed_when = is_alone
        if result is None or not is_alone:
            self._engine = None
            gc.collect()  # modules with hooks refer to themselves
            torch.cuda.empty_cache()
        return result

    async def of_start(self, on_free: Callable[[], None] = lambda: None) -> dict[str, Any]:
        """Evaluate the model as it is built from the run's seed.

        Args:
            on_free: called when the workers may take the device.
        """

        def work(engine: Engine) -> dict[str, Any]:
            _, (first,) = engine.new_replicas(1)
            vectors = [(first.parameters, first.buffers, first.counters)]
            return measure_replicas(engine, vectors * self._job.training.workers, settings)

        settings = self._plan.recipe.measure
        loop = asyncio.get_running_loop()
        note = "evaluating the initial model; the workers start when that has freed the device"
        try:
            fields = await loop.run_in_executor(self._thread, self._on_device, work, note)
        finally:
            on_free()
        if fields is not None:
            return fields
        return await loop.run_in_executor(self._thread, self._on_host, work)

    async def of_round(
        self, rounds: int, workers: Sequence[int], weights: Sequence[float] | None = None
    ) -> dict[str, Any]:
        """Evaluate checkpoints. Raises `CheckpointError` where one is missing."""

        def work() -> dict[str, Any]:
            name = f"{round_name(rounds)}/worker.safetensors"
            paths = [worker_folder(self._folder, worker) / name for worker in workers]
            exported = read_average(paths, weights=weights) if has_own_rule(paths) else None
            return self._evaluate([read_vectors(path) for path in paths], weights, exported)

        return await asyncio.get_running_loop().run_in_executor(self._thread, work)

    async def of(
        self,
        vectors: Sequence[Vectors],
        weights: Sequence[float] | None = None,
        model: Vectors | None = None,
    ) -> dict[str, Any]:
        """Return the loss of the averaged model, and how far the workers are apart."""
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._thread, self._evaluate, vectors, weights, model)

    def _evaluate(
        self, vectors: Sequence[Vectors], weights: Sequence[float] | None, model: Vectors | None
    ) -> dict[str, Any]:
        settings = self._plan.recipe.measure
        return self.with_engine(
            lambda engine: measure_replicas(engine, vectors, settings, weights, model)
        )

    def close(self) -> None:
        """Cancel the pending evaluations, and end the thread."""
        self._thread.shutdown(wait=False, cancel_futures=True)


def check_room(job: Job, device: torch.device) -> None:
    """Raise `ConfigError` unless the device has room for the model and a vector to evaluate."""
    with torch.device("meta"):
        layout = ParameterLayout.of(job.task.build())
    free = free_bytes(device)[device.type]
    needed = layout.frozen_bytes + 2 * layout.numel * layout.dtype.itemsize
    if free is not None and free < needed:
        raise ConfigError(
            f"{device} has {format_bytes(free)} free, and it takes {format_bytes(needed)}"
        )


def first_round(
    folder: Path, workers: int, num_rounds: int, syncers: int = 0
) -> tuple[str, int] | None:
    """Return the run id and the round to resume from; None if no worker has a checkpoint.

    With syncers each worker resumes from its own newest checkpoint; the round is the latest one.

    Raises `ConfigError` where workers have checkpoints of a run, and a syncer those of another, and
    where only the folders of further workers have its newest state.
    """
    from gossamer.cluster.checkpoints.syncer import SyncerCheckpoints
    from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
    from gossamer.cluster.coordinator.store import check_store_version
    from gossamer.runtime.membership.records import (
        MemberRecord,
        check_none_left_behind,
        rounds_to_resume_from,
    )

    check_store_version(folder / STORE_FILE)  # `clear` changes it
    for own in (*folder.glob(WORKER_GLOB), *folder.glob(SYNCER_GLOB)):
        check_folder_version(own)
    indices = range(workers if syncers else max(workers, len(list(folder.glob(WORKER_GLOB)))))
    offers = [WorkerCheckpoints(worker_folder(folder, worker)).offer() for worker in indices]
    records = [
        MemberRecord(
            w, "worker", checkpoint_rounds=o.numbers, generation=o.generation, left_out=o.left_out
        )
        for w, o in enumerate(offers)
    ]
    run_ids = [offer.run_id for offer in offers if offer.run_id is not None]
    rollbacks = read_rollbacks([folder, *folder.glob(WORKER_GLOB)], next(iter(run_ids), None))
    for record in records:
        record.kept = series_of({n: {} for n in complete(worker_folder(folder, record.worker))})
        restrict(record, rollbacks)
    check_none_left_behind(
        records, workers, num_rounds, lambda w: f"in {worker_folder(folder, w)}", "move that away"
    )
    rounds = rounds_to_resume_from(records[:workers], num_rounds=num_rounds, in_step=not syncers)
    if rounds is None or not run_ids:
        return None
    for index in range(syncers):
        own = syncer_folder(folder, index)
        merged = SyncerCheckpoints(own).offer()
        if merged.numbers and merged.run_id not in run_ids:  # the coordinator would refuse it
            raise ConfigError(
                f"{own} belongs to another run than the workers' folders; restore the right one"
            )
    return run_ids[0], max(rounds.values())


def step_offsets(
    folder: Path, workers: int, configuration: Mapping[str, Any], rounds: int | None
) -> dict[int, int]:
    """Return the workers' `step_offset` in their checkpoints of a round; None: in their newest."""
    labels = {}
    for worker in range(workers):
        found = complete(worker_folder(folder, worker))
        number = max(found, default=0) if rounds is None else rounds
        if number in found:
            labels[worker] = number, read_label(found[number])
    return {
        worker: step_offset(configuration, number, label["steps_completed"])
        for worker, (number, label) in labels.items()
        if "steps_completed" in label
    }


def clear(folder: Path) -> None:
    """Remove the coordinator's state and the results of finished workers from a stopped run."""
    from gossamer.cluster.coordinator.store import forget_state

    forget_state(folder / STORE_FILE)
    for pattern in (
        f"{WORKER_GLOB}/{FINAL}",
        f"{WORKER_GLOB}/{SUMMARY}",
        f"{SYNCER_GLOB}/{SUMMARY}",
    ):
        for file in folder.glob(pattern):
            file.unlink()
