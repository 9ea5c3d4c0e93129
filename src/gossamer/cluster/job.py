"""The part of a recipe that all processes of a cluster run must agree on."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any, Protocol

from torch import Tensor

from gossamer.cluster.storage.results import write_final
from gossamer.membership.spec import KEEPALIVE_S
from gossamer.methods.base import Method, training_of
from gossamer.runtime.memory import free_bytes, plan_memory
from gossamer.runtime.state_transfer import Moments
from gossamer.training.devices import device_name, find_device
from gossamer.training.engine import Engine
from gossamer.training.replica import Replica, TrainReport
from gossamer.training.settings import Training
from gossamer.training.task import Prepares, Task
from gossamer.utils.run_files import FINAL

DEADLINE_S = 120.0  # unless the recipe's network.deadline says otherwise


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

    def predict(self, parameters: Tensor, buffers: Tensor, counters: Tensor, /) -> Tensor:
        """Return the log-probabilities of the model with these values on the probe batch."""


class Work(Protocol):
    """The job of a process: a recipe's `Job`, or that of the user's own loop; see `Job`."""

    @property
    def method(self) -> Method:
        """Return the method."""

    @property
    def training(self) -> Training:
        """Return the settings of the training."""

    @property
    def seed(self) -> int:
        """Return the run's seed."""

    @property
    def deadline_s(self) -> float:
        """Return the time after which a worker without progress is lost."""

    @property
    def keepalive_s(self) -> float:
        """Return the time after which a silent connection is lost."""

    @property
    def step_time_s(self) -> float:
        """Return the least time of an inner step."""

    @property
    def moments(self) -> Moments:
        """Return whose moments a joiner takes."""

    @property
    def checkpoint_every(self) -> int:
        """Return the rounds between checkpoints."""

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

    def build_engine(self) -> StepEngine:
        """Return what trains the model. Raises `ConfigError`."""

    def write_model(self, root: Path, replica: Replica) -> None:
        """Write the trained model to a worker's folder."""


@dataclass(frozen=True)
class Job:
    """A method on a task.

    Args:
        deadline_s: after which an awaited message, or a worker without progress, counts as lost.
        keepalive_s: a transfer that moves nothing for so long has failed, a silent connection is
            lost.
        step_time_s: the least time of an inner step, to play a larger model; 0: as fast as it goes.
        rejoin_moments: whose inner moments a joiner goes on with.
        checkpoint_every: rounds between a worker's checkpoints; 0: none.
        about_task: what must be the same of the task on all machines, as JSON.
        tape: each process writes down its course of events, for a replay.
        recipe: the tables from which an export builds the model, with this machine's paths.
    """

    method: Method
    task: Task
    training: Training
    seed: int = 0
    deadline_s: float = DEADLINE_S
    keepalive_s: float = KEEPALIVE_S
    step_time_s: float = 0.0
    rejoin_moments: Moments = "donor"
    checkpoint_every: int = 1
    about_task: Mapping[str, Any] = field(default_factory=dict)
    tape: bool = True
    recipe: Mapping[str, Any] = field(default_factory=dict, compare=False)

    result = FINAL  # what the trained model is called in a worker's folder
    starts_differ = False  # all build the same model from the run's seed

    @property
    def moments(self) -> Moments:
        """Return whose moments a joiner takes; methods that share them leave no choice."""
        return "donor" if self.method.moments_are_shared else self.rejoin_moments

    def on_host(self) -> Job:
        """Return this job for a process that does not train, and leaves the GPU to the workers."""
        if device_name(self.training.device) == "cpu":
            return self
        host = {"device": "cpu", "compile": False}
        return replace(self, training=self.training.model_copy(update=host))

    def build_engine(self) -> Engine:
        """Tell the task about the run, and build its model. Raises `ConfigError`."""
        free = free_bytes(find_device(self.training.device))
        engine = self._engine(trains=True)
        plan_memory(
            engine.layout, engine.training, engine.device, method=self.method, free=free
        ).check()
        return engine

    def build_evaluator(self) -> Engine:
        """Return an engine that cannot train, and holds only the model. Raises `ConfigError`."""
        return self._engine(trains=False)

    def _engine(self, *, trains: bool) -> Engine:
        total_steps = self.training.rounds * self.method.inner_steps
        if isinstance(self.task, Prepares):
            self.task.prepare(
                num_workers=self.training.workers, seed=self.seed, num_steps=total_steps
            )
        training = training_of(self.method, self.training)
        engine = Engine(
            self.task, training, seed=self.seed, total_steps=total_steps, real=True, trains=trains
        )
        self.method.validate_for(engine.layout, self.training.workers)
        return engine

    def write_model(self, root: Path, replica: Replica) -> None:
        """Write the vectors, which are still to be averaged with the other workers'."""
        write_final(root, replica)

    @cached_property
    def configuration(self) -> dict[str, Any]:
        """Return, as JSON, what two processes must have in common to take part in one run."""
        return {
            "seed": self.seed,
            "method": self.method.identity(),
            "train": training_of(self.method, self.training).identity(),
            "task": dict(self.about_task),
            "deadline_s": self.deadline_s,
            "keepalive_s": self.keepalive_s,
            "rejoin_moments": self.moments,
        }


def user_configuration(
    method: Method,
    training: Training,
    *,
    seed: int,
    deadline_s: float,
    keepalive_s: float = KEEPALIVE_S,
    moments: Moments,
) -> dict[str, Any]:
    """Return the same for workers that train by loops of their own (`gossamer.join`)."""
    known = {"workers", "rounds"} | ({"batch_sizes"} if training.batch_sizes is not None else set())
    return {
        "seed": seed,
        "method": method.identity(),
        "train": training.model_dump(mode="json", include=known),
        "task": {"name": "own"},
        "deadline_s": deadline_s,
        "keepalive_s": keepalive_s,
        "rejoin_moments": moments,
    }
