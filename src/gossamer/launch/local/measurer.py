"""The launcher's evaluations of a recipe's run, from its workers' files."""

import asyncio
import gc
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch

from gossamer.cluster.job import Job
from gossamer.cluster.model.averaging import Vectors, has_own_rule, read_average, read_vectors
from gossamer.core.files.run_files import round_name, worker_folder
from gossamer.errors import ConfigError
from gossamer.launch.results import check_room
from gossamer.notices import notify
from gossamer.runtime.measure.replicas import measure_replicas
from gossamer.runtime.measure.settings import Measure
from gossamer.training.devices import current_device, device_thread, find_device
from gossamer.training.engine import Engine


class Measurer:
    """Evaluates the workers' models from their files, in a thread of its own.

    It builds a model without gradient or optimizer state. That is on the recipe's device, if this
    machine has it and the workers leave room there, and otherwise on the CPU. Until the workers
    have ended it frees the device after each evaluation, as one that starts would need the memory.
    """

    def __init__(self, job: Job, folder: Path, settings: Measure) -> None:
        self._job = job
        self._folder = folder
        self._settings = settings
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
            return measure_replicas(engine, vectors * self._job.training.workers, self._settings)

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
        return self.with_engine(
            lambda engine: measure_replicas(engine, vectors, self._settings, weights, model)
        )

    def close(self) -> None:
        """Cancel the pending evaluations, and end the thread."""
        self._thread.shutdown(wait=False, cancel_futures=True)
