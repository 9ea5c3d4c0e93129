"""The part of a recipe that all processes of a cluster run must agree on."""

import math
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import KW_ONLY, dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple, Protocol, runtime_checkable

from torch import Tensor

from gossamer.cluster.model.results import write_final
from gossamer.cluster.settings import USER_TASK
from gossamer.core.files.run_files import FINAL
from gossamer.core.introspection import implements
from gossamer.decoupled.anchored_average import Anchored
from gossamer.methods.base import Method, training_of
from gossamer.runtime.measure.data_balance import DatasetSize
from gossamer.runtime.membership.protocol import OwnData, View
from gossamer.runtime.membership.settings import Interval
from gossamer.runtime.membership.spec import Moments, RunSpec, SharedSettings
from gossamer.runtime.memory import free_bytes, plan_memory
from gossamer.runtime.performance.costs import Tally, Workload
from gossamer.runtime.performance.workload import recipe_workload
from gossamer.training.devices import device_name, find_device
from gossamer.training.engine import Engine
from gossamer.training.replica import Replica, TrainReport
from gossamer.training.settings import Training
from gossamer.training.step_hooks import WholeStep
from gossamer.training.task import Prepares, Task
from gossamer.training.trial_export import check_export
from gossamer.training.turn import Turn


class StepEngine(Protocol):
    """The training of a process: a recipe's `Engine`, or the user's own loop."""

    def new_replicas(self, count: int, /) -> tuple[object, list[Replica]]:
        """Return new replicas with the model's first values, after their common storage."""

    def scratch(self) -> Tensor:
        """Return a vector [P] that the method may use between two trainings."""

    def train(
        self, replica: Replica, num_steps: int, /, *, on_step: Callable[[], None]
    ) -> TrainReport:
        """Do inner steps, and call `on_step` after each."""

    def predict(
        self,
        parameters: Tensor,
        buffers: Tensor,
        counters: Tensor,
        positions_max: int | None = None,
        /,
    ) -> Tensor:
        """Return the log-probabilities of the model with these values on the probe batch."""


@runtime_checkable
class PartsEngine(Protocol):
    """A training whose model is not the flat vector, so that parameters are copied between them."""

    copies_parameters: bool
    """False if the model's tensors are views of the flat vector after all."""
    loop_s: float
    """The time of the last training, without the copies and checks before and after its steps."""
    loop_began_s: float
    """When the steps of the present training began, on the monotonic clock."""

    def begin_method(self) -> None:
        """Note that the flat vector has the values to continue with, whatever the model has."""

    def train_in_parts(self, num_steps: int, on_step: Callable[[], None]) -> TrainReport:
        """Do inner steps, and leave the new parameters in the model."""

    def check_finite(self, parts: Sequence[Tensor]) -> None:
        """Raise `NonFiniteError` unless these parameters are finite; `train` does not check."""

    def refresh(self, slices: Sequence[slice] | None, *, to_write: bool) -> None:
        """Copy slices of the parameters from the model; None: all, and the rest of the replica.

        Args:
            to_write: they are copied back before the next step.
        """

    def refresh_rest(self) -> None:
        """Copy all of the replica but its parameters from the model."""


class Losses(NamedTuple):
    """The sum of some steps' losses, and how long the device still needed for those steps."""

    total: float = 0.0
    num_steps: int = 0
    waited_s: float = 0.0


class Queued(NamedTuple):
    """A turn's copies, which can be read after `finish`; that returns the losses before them."""

    copies: list[Tensor]
    finish: Callable[[], Losses]
    takes_time: bool
    took_s: Callable[[], float]  # after `finish`: the loop's time for the writes and copies


@runtime_checkable
class TurnTaker(Protocol):
    """A `PartsEngine` that trains in a thread of its own, and reads its losses late."""

    def start_turn(
        self, turn: Turn, on_step: Callable[[], None], tell: Callable[[Queued | TrainReport], None]
    ) -> Future[TrainReport | None]:
        """Hand a turn over, and return its future last report. Reports have no loss.

        Args:
            tell: takes the copies and the earlier reports, in the training's thread.
        """

    def take_losses(self) -> Losses:
        """Return the losses that `refresh` has read. Raises `ConfigError` as `train` does."""


@runtime_checkable
class StatefulEngine(Protocol):
    """A training with objects of the user's, such as a data loader, that checkpoints keep."""

    steps_here: int
    """Inner steps that this process has done."""

    def take_user_state(self) -> dict[str, list[Tensor]]:
        """Return a copy of their states, by name and rank."""

    def load_user_state(
        self, checkpoint: Path | None, copy: bytes = b"", *, has_donor: bool = False
    ) -> None:
        """Restore them, and warn of those that are missing; see `StateSource`."""


@runtime_checkable
class GradientEngine(Protocol):
    """The training of a method that makes its own steps: an `Engine`, or the user's closure."""

    def learning_rate(self, replica: Replica, /) -> float:
        """Return the learning rate of the next inner step."""

    def gradients(
        self,
        replica: Replica,
        points: Sequence[Tensor],
        num_batches: int,
        /,
        *,
        on_step: Callable[[], None],
    ) -> tuple[list[Tensor], TrainReport]:
        """Return the mean gradients [P] at `points` over the next batches."""


class Work(Protocol):
    """The job of a process: a recipe's `Job`, or that of the user's own loop; see `Job`."""

    @property
    def method(self) -> Method:
        """Return the method."""

    @property
    def training(self) -> Training:
        """Return the settings of the training."""

    @property
    def settings(self) -> SharedSettings:
        """Return the settings that all processes of the run share."""

    @property
    def step_time_s(self) -> float:
        """Return the least time of an inner step."""

    @property
    def moments(self) -> Moments:
        """Return whose optimizer state a joiner takes."""

    @property
    def checkpoint_every(self) -> Interval | None:
        """Return the rounds or time between checkpoints; None: the run's."""

    @property
    def tape(self) -> bool:
        """Return whether the process writes an event tape."""

    @property
    def result(self) -> str:
        """Return the name of the trained model in a worker's folder."""

    @property
    def starts_differ(self) -> bool:
        """Return whether workers may begin with different weights."""

    @property
    def configuration(self) -> dict[str, Any]:
        """Return what all processes of the run must have in common."""

    @property
    def recipe(self) -> Mapping[str, Any] | None:
        """Return the tables that the model is built from; None for a user's own loop."""

    def build_engine(self) -> StepEngine:
        """Return the engine that trains the model. Raises `ConfigError`."""

    def write_model(self, root: Path, replica: Replica, anchored: Anchored | None) -> None:
        """Write the trained model to a worker's folder."""


class WorkerJob(Work, Protocol):
    """The job of a worker. Each `engine` is a result of the same job's `build_engine`."""

    @property
    def shares_final_model(self) -> bool:
        """Return whether the workers agree on one model at the end, and give it to late sites."""

    @property
    def prints_events(self) -> bool:
        """Return whether the worker's command or launcher shows its events to the user."""

    def check_export(self, engine: Any) -> None:
        """Find out before training whether the model can be saved."""

    def own_data(self, engine: Any, worker: int) -> OwnData:
        """Return the size of the dataset that only this site has; this may read the data."""

    def dataset_size(self, engine: Any, replica: Replica, view: View) -> DatasetSize:
        """Return the examples and the steps in an epoch of this site's data."""

    def opening_note(self, engine: Any) -> str | None:
        """Return what the first worker tells the user at a new run's start, if anything."""

    def set_step_offset(self, engine: Any, offset: int) -> None:
        """Make learning-rate schedules end at the run's last step, after `inner_steps` changed."""

    def workload(
        self, engine: Any, replica: Replica, share_done: float, step_offset: int
    ) -> Workload:
        """Return the run's planned work."""

    def with_examples(self, tally: Tally, workload: Workload) -> Tally:
        """Return a worker's tally with its examples in the workload's unit."""

    def whole_step(self, engine: Any) -> WholeStep:
        """Return what the worker's `StepTimer` has measured."""


class SyncerWork(Work, Protocol):
    """The job of a syncer."""

    def on_host(self) -> SyncerWork:
        """Return this job for a process that does not train."""

    def build_evaluator(self) -> Engine | None:
        """Return an engine with the model's first values; None if only the learners have them."""


@dataclass(frozen=True)
class Job:
    """A recipe's work for the processes of a cluster run: a method, a task and their settings.

    Args:
        step_time_s: the least time of an inner step, to emulate a larger model; 0: no pacing.
        checkpoint_every: rounds or time between a worker's checkpoints; 0: none; None: the run's.
        about_task: the task's settings that must be equal on all hosts, as JSON.
        tape: each process writes an event tape, for a replay.
        recipe: the tables from which an export builds the model, with this machine's paths.
    """

    method: Method
    task: Task
    training: Training
    _: KW_ONLY
    settings: SharedSettings = field(default_factory=SharedSettings)
    step_time_s: float = 0.0
    checkpoint_every: Interval | None = None
    about_task: Mapping[str, Any] = field(default_factory=dict)
    tape: bool = True
    recipe: Mapping[str, Any] = field(default_factory=dict, compare=False)

    result = FINAL  # what the trained model is called in a worker's folder
    starts_differ = False  # unless their libraries do; see `View.has_one_start`
    shares_final_model = False  # a launcher or an export averages the workers' files
    prints_events = True

    @property
    def seed(self) -> int:
        """Return the run's seed."""
        return self.settings.seed

    @property
    def deadline_s(self) -> float:
        """Return the run's deadline."""
        return self.settings.deadline_s

    @property
    def keepalive_s(self) -> float:
        """Return the run's keepalive."""
        return self.settings.keepalive_s

    @property
    def rejoin_moments(self) -> Moments:
        """Return the optimizer state that was requested for joiners; see `moments`."""
        return self.settings.rejoin_moments

    @property
    def moments(self) -> Moments:
        """Return whose optimizer state a joiner takes; methods that share it leave no choice."""
        return "donor" if self.method.moments_are_shared else self.rejoin_moments

    def on_host(self) -> Job:
        """Return this job for a process that does not train, and leaves the GPU to the workers."""
        if device_name(self.training.device) == "cpu":
            return self
        host = {"device": "cpu", "compile": False}
        return replace(self, training=self.training.model_copy(update=host))

    def build_engine(self) -> Engine:
        """Prepare the task for the run, and build its model. Raises `ConfigError`."""
        free = free_bytes(find_device(self.training.device))
        engine = self._engine(trains=True)
        plan_memory(
            engine.layout, engine.training, engine.device, method=self.method, free=free
        ).check()
        return engine

    def build_evaluator(self) -> Engine:
        """Return an engine that cannot train, and holds only the model. Raises `ConfigError`."""
        return self._engine(trains=False)

    def prepare_task(self) -> None:
        """Let the task divide its data. Raises `ConfigError`."""
        if implements(self.task, Prepares):
            steps = self.training.rounds * self.method.inner_steps
            batches = math.ceil(steps / self.training.batch_divisor)
            self.task.prepare(num_workers=self.training.workers, seed=self.seed, num_steps=batches)

    def _engine(self, *, trains: bool) -> Engine:
        total_steps = self.training.rounds * self.method.inner_steps
        self.prepare_task()
        training = training_of(self.method, self.training)
        engine = Engine(
            self.task, training, seed=self.seed, total_steps=total_steps, real=True, trains=trains
        )
        self.method.validate_for(engine.layout, self.training.workers)
        return engine

    def write_model(self, root: Path, replica: Replica, anchored: Anchored | None) -> None:
        """Write this worker's vectors, which are still to be averaged with the other workers'."""
        write_final(root, replica, anchored)

    def check_export(self, engine: Engine) -> None:
        check_export(engine)

    def own_data(self, engine: Engine, worker: int) -> OwnData:
        if worker >= self.training.workers:
            return OwnData()
        return OwnData(examples=engine.examples_of(worker))

    def dataset_size(self, engine: Engine, replica: Replica, view: View) -> DatasetSize:
        return DatasetSize.of_task(engine, replica)

    def opening_note(self, engine: Engine) -> str | None:
        return engine.opening_note(self.method.scaling_rule)

    def set_step_offset(self, engine: Engine, offset: int) -> None:
        engine.step_offset = offset

    def workload(
        self, engine: Engine, replica: Replica, share_done: float, step_offset: int
    ) -> Workload:
        workload = recipe_workload(engine, share_done)
        return workload.model_copy(update={"has_imitated_steps": self.step_time_s > 0})

    def with_examples(self, tally: Tally, workload: Workload) -> Tally:
        return tally

    def whole_step(self, engine: Engine) -> WholeStep:
        return engine.step_timer.result

    @cached_property
    def configuration(self) -> dict[str, Any]:
        """Return, as JSON, what two processes must have in common to take part in one run."""
        settings = replace(self.settings, rejoin_moments=self.moments)
        train = training_of(self.method, self.training).identity()
        return _configuration(self.method, train, dict(self.about_task), settings)


def spec_of(job: Work) -> RunSpec:
    """Return the size and the settings of a job's run."""
    return RunSpec(
        num_workers=job.training.workers,
        num_rounds=job.training.rounds,
        settings=job.settings,
        num_syncers=job.method.num_syncers,
        takes_newcomers=job.method.takes_newcomers,
    )


def user_configuration(
    method: Method, training: Training, settings: SharedSettings
) -> dict[str, Any]:
    """Return, as JSON, what the workers of a run with `gossamer.join` must have in common."""
    known = {"workers", "rounds", "batch_sizes", "global_batch", "tokens", "data_weights"}
    train = training.model_dump(mode="json", include=known, exclude_none=True)
    return _configuration(method, train, dict(USER_TASK), settings)


def _configuration(
    method: Method, train: dict[str, Any], task: dict[str, Any], settings: SharedSettings
) -> dict[str, Any]:
    """Return the document that the coordinator compares, and that stores and checkpoints keep."""
    return {
        "seed": settings.seed,
        "method": method.identity(),
        "train": train,
        "task": task,
        "deadline_s": settings.deadline_s,
        "keepalive_s": settings.keepalive_s,
        "rejoin_moments": settings.rejoin_moments,
    }
