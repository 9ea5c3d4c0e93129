"""Lets the worker process, which also runs recipes, run a user's own training loop.

`UserJob` gives the process the method, the settings and the training engine, as a recipe's `Job`
does. `program_sizes` gives it the sizes of what the program saves, for its host's budget; for that
nothing is read or copied.
"""

import math
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from torch import nn

from gossamer.cluster.job import user_configuration
from gossamer.cluster.process.needs import ProgramSizes, TrainerFiles
from gossamer.cluster.process.program_hooks import ProgramHooks, program_workload, shared_examples
from gossamer.decoupled.anchored_average import Anchored
from gossamer.methods.base import Method
from gossamer.program.ending.saving import save_user_model
from gossamer.program.engine.proxy import EngineProxy
from gossamer.program.state.models import changed_names
from gossamer.program.state.optimizer import UserOptimizer
from gossamer.runtime.measure.data_balance import DatasetSize
from gossamer.runtime.membership.protocol import OwnData, View
from gossamer.runtime.membership.settings import Interval
from gossamer.runtime.membership.spec import Moments, SharedSettings
from gossamer.runtime.performance.costs import Tally, Workload
from gossamer.training.replica import Replica
from gossamer.training.settings import Training
from gossamer.training.step_hooks import WholeStep


@dataclass(frozen=True)
class UserJob:
    """The method, settings and engine of a worker that trains in the user's own loop.

    It is the counterpart of a recipe's `gossamer.cluster.job.Job`.
    """

    method: Method
    training: Training
    settings: SharedSettings
    checkpoint_every: Interval | None
    engine: EngineProxy
    program: ProgramHooks
    tokenizer: object = None

    result = "model"
    recipe = None
    starts_differ = True
    shares_final_model = True
    prints_events = False
    step_time_s = 0.0
    tape = True

    @property
    def moments(self) -> Moments:
        return self.settings.rejoin_moments

    @cached_property
    def configuration(self) -> dict[str, Any]:
        return user_configuration(self.method, self.training, self.settings)

    def build_engine(self) -> EngineProxy:
        """Return the engine. Raises `ConfigError` if the method cannot train the user's model."""
        self.method.validate_for(self.engine.replica.layout, self.training.workers)
        return self.engine

    def check_export(self, engine: EngineProxy) -> None:
        """Check nothing, as the loop's thread has tried that; see `saving_warning`."""

    def own_data(self, engine: EngineProxy, worker: int) -> OwnData:
        return engine.own_data

    def dataset_size(self, engine: EngineProxy, replica: Replica, view: View) -> DatasetSize:
        sites = view.agreement.sites if view.agreement else ()
        examples = engine.own_data.examples
        if not examples or replica.worker >= len(sites):
            return DatasetSize(examples, self.program.loader_length)
        site_data = sites[replica.worker]
        return DatasetSize(examples, examples / (site_data.batch * site_data.accumulate))

    def opening_note(self, engine: EngineProxy) -> None:
        """Return no note, as the loop's thread tells the user about its steps and rates."""

    def set_step_offset(self, engine: EngineProxy, offset: int) -> None:
        self.program.on_step_offset(offset)

    def workload(
        self, engine: EngineProxy, replica: Replica, share_done: float, step_offset: int
    ) -> Workload:
        run_steps = self.training.rounds * self.method.inner_steps + step_offset
        return program_workload(
            self.program,
            self.training,
            site=replica.worker,
            run_steps=max(1, run_steps),
            step=replica.steps_completed,
            share_done=share_done,
        )

    def with_examples(self, tally: Tally, workload: Workload) -> Tally:
        if self.training.tokens is not None:
            return tally
        # Without a token budget, `num_samples` may count anything.
        examples = self.engine.steps_here * workload.step_examples
        counts = {"examples": examples, "shared_examples": shared_examples(self.program)}
        return tally.model_copy(update=counts | {"examples_s": tally.stepping_s})

    def whole_step(self, engine: EngineProxy) -> WholeStep:
        return self.program.whole_step()

    def write_model(self, root: Path, replica: Replica, anchored: Anchored | None) -> None:
        """Save the trained model in the worker's folder `root`, with its tensors by name."""
        state = self.engine.state_dict()
        trained = changed_names(replica.layout.names, replica.kept)
        save_user_model(root / self.result, self.engine.model, state, self.tokenizer, trained)


def program_sizes(
    model: nn.Module,
    replica: Replica,
    optimizer: UserOptimizer | None,
    trainer: TrainerFiles | None,
) -> ProgramSizes:
    """Return the sizes of a program's files. Where in doubt they are too low, and refuse no run."""
    layout = replica.layout
    trained = sum(slot.numel * slot.dtype.itemsize for slot in layout.slots)
    has_adapters = any(hasattr(module, "peft_config") for module in model.modules())
    frozen = 0 if has_adapters else layout.frozen_bytes
    ema = sum(map(math.prod, replica.ema_shapes.values())) * trained // layout.numel
    optimizers = () if optimizer is None else optimizer.optimizers
    moments = min(map(_moments_per_value, optimizers), default=0)
    return ProgramSizes(trained + frozen, moments * trained, ema, trainer)


def _moments_per_value(optimizer: torch.optim.Optimizer) -> int:
    """Return the values that one of PyTorch's optimizers keeps for each parameter; 0 for others."""
    plain = getattr(optimizer, "optimizer", optimizer)  # within Accelerate's or Lightning's
    if not type(plain).__module__.startswith("torch.optim."):
        return 0
    if "betas" in plain.defaults:
        return 2
    return 1 if plain.defaults.get("momentum") else 0
