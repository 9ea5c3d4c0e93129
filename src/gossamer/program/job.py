"""Lets the worker process, which also runs recipes, run a user's own training loop.

`UserJob` gives the process the method, the settings and the training engine, as a recipe's `Job`
does. The functions here save the user's model.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from gossamer.cluster.export import (
    SavesPretrained,
    by_folder,
    is_transformers,
    save_model,
    saves_adapters,
    saving_failure,
)
from gossamer.cluster.job import StepEngine, user_configuration
from gossamer.cluster.process.program_hooks import ProgramHooks
from gossamer.cluster.process.workload import program_workload
from gossamer.cluster.storage.results import write_final
from gossamer.measure.costs import Tally, Workload
from gossamer.membership.protocol import OwnData, View
from gossamer.membership.settings import Interval
from gossamer.membership.spec import Moments, SharedSettings
from gossamer.methods.base import Method
from gossamer.mixing.anchored_average import Anchored
from gossamer.notices import notify
from gossamer.program.engine.proxy import EngineProxy
from gossamer.program.state.models import models_by_folder
from gossamer.program.state.parameters import plain_parts, unwrapped
from gossamer.runtime.data_balance import DatasetSize
from gossamer.training.replica import Replica
from gossamer.training.settings import Training
from gossamer.training.trial_export import SAVING_ERRORS
from gossamer.utils.checkpoint_folders import written_atomically
from gossamer.utils.private import set_private
from gossamer.utils.run_files import TEMPLATE


def saving_warning(model: nn.Module) -> str | None:
    """Try the model's `save_pretrained` before training, and return a warning if it fails."""
    for part in models_by_folder(model).values():
        with plain_parts(part):
            failure = saving_failure(part)
        if failure is not None:
            return (
                f"a trial of {type(part).__name__}.save_pretrained has failed, so the run's folder "
                f"will have the weights alone, which `from_pretrained` cannot load; correct this, "
                f"and start again. {failure}"
            )
    return None


def save_user_model(
    out: Path, model: nn.Module, state: dict[str, Tensor], tokenizer: object = None
) -> None:
    """Save a program's model from the tensors in `state`, and its tokenizer, in `out`.

    Several models, EMA weights and parameters outside the model get a subfolder each; see
    `by_folder`.
    """
    models = models_by_folder(model)
    folders = by_folder(state, models)
    with nullcontext(out) if list(folders) == [""] else written_atomically(out) as root:
        for name, tensors in folders.items():
            _save_part(root / name, models.get(name, nn.Module()), tensors, shown=out / name)
    if isinstance(tokenizer, SavesPretrained):
        try:
            tokenizer.save_pretrained(str(out))
        except SAVING_ERRORS as error:
            notify("tokenizer_not_saved", f"{out} lacks the tokenizer: {error!r}")


def write_template(engine: EngineProxy, tokenizer: object, root: Path) -> None:
    """Save the model's files as a template, from which checkpoints can later be exported.

    This is done only for adapters and for Transformers models without frozen parameters, as the
    template must not need frozen base weights.
    """
    model, state = unwrapped(engine.model, None), {}
    if saves_adapters(model):
        state = engine.state_dict()
    elif not (is_transformers(model) and all(p.requires_grad for p in model.parameters())):
        return
    save_user_model(root / TEMPLATE, engine.model if state else model, state, tokenizer)


def _save_part(out: Path, model: nn.Module, state: dict[str, Tensor], shown: Path) -> None:
    """Save one model; if its `save_pretrained` fails, write only its weights, and warn."""
    with plain_parts(model):
        try:
            save_model(out, model, state)
        except SAVING_ERRORS as error:
            bare = nn.Module()
            set_private(bare, "_modules", model._modules)
            set_private(bare, "_parameters", model._parameters)
            save_model(out, bare, state)
            notify(
                "model_saved_bare",
                f"{shown} has the model's weights alone, because its own `save_pretrained` has "
                f"failed. The model in your program has the same weights: correct it, and "
                f"save it again. {type(error).__name__}: {error}",
            )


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

    def with_stored_task(self, stored: Mapping[str, Any], engine: StepEngine) -> UserJob:
        """Return this job unchanged, as a user's loop has no `[task]` settings to restore."""
        return self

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
        return tally.model_copy(update={"examples": examples, "examples_s": tally.stepping_s})

    def write_model(self, root: Path, replica: Replica, anchored: Anchored | None) -> None:
        """Save the trained model in the worker's folder `root`, with its tensors by name."""
        if replica.ema_shapes or not self.method.workers_agree:  # no checkpoint has the average
            write_final(root, replica)
        save_user_model(
            root / self.result, self.engine.model, self.engine.state_dict(), self.tokenizer
        )
