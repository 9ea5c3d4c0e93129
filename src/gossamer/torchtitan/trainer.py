"""torchtitan's Trainer as a worker of a run."""

import sys
from contextlib import nullcontext
from functools import partial, reduce
from importlib import import_module
from typing import Any

import torch.distributed as dist
from torch import Tensor

from gossamer.errors import ConfigError
from gossamer.notices import notify
from gossamer.program.joining import join
from gossamer.program.loaders.batch_division import BatchDivision
from gossamer.program.ranks.site import local_part
from gossamer.program.run import Run
from gossamer.program.trainer_run import TrainerRun
from gossamer.torchtitan.data import SiteData
from gossamer.torchtitan.releases import Release02
from gossamer.torchtitan.wrapping import Around, wrapped

_NO_TRAINING = "that trains nothing; run it with `-m torchtitan.train`"
# A setting of any release, the only value that a site allows, and why.
_FIXED = {
    "parallelism.pipeline_parallel_degree": (
        1,
        "each rank of a site needs all layers, whole or sharded; use FSDP or tensor parallelism",
    ),
    "fault_tolerance.enable": (False, "the run does torchft's job"),
    "optim.enable_cuda_graph": (False, "the graph would miss optimizer state that the run loads"),
    "checkpoint.create_seed_checkpoint": (False, _NO_TRAINING),
    "create_seed_checkpoint": (False, _NO_TRAINING),
}


def check_config(config: object) -> None:
    """Raise `ConfigError` for a setting with which torchtitan cannot be a site."""
    for path, (allowed, why) in _FIXED.items():
        given = reduce(lambda part, name: getattr(part, name, None), path.split("."), config)
        if given not in (None, allowed):
            raise ConfigError(f"{path}: must be {allowed}, got {given}: {why}")


def divide_batch(
    job: Release02, division: BatchDivision, world_size: int, *, has_own_data: bool
) -> None:
    """Give a job its site's share of the batch, as far as `train.global_batch` allows."""
    if not division.divides(has_own_data=has_own_data):
        division.could_shrink = True
        return
    parallelism = job.config.parallelism
    ranks_per_batch = parallelism.tensor_parallel_degree * parallelism.context_parallel_degree
    num_ranks = world_size // ranks_per_batch
    sequences, accumulate = job.batch(num_ranks)
    accumulate = division.lower_accumulation(accumulate)
    job.set_batch(division.lower_micro_batch(sequences), accumulate, num_ranks)


class SiteTrainer:
    """Builds and runs torchtitan's Trainer, whose place it takes in torchtitan's `main`.

    Args:
        has_own_data: no other site has this site's dataset, so it reads all of it.

    Raises `ConfigError` for a configuration or a method that does not fit.
    """

    _run: Run
    _part: TrainerRun
    _data: SiteData

    def __init__(self, job: Release02, *, has_own_data: bool) -> None:
        check_config(job.config)
        self._job = job
        self._has_own_data = has_own_data
        self._loss: Tensor | float = 0.0  # this rank's term of the step's loss
        with (
            wrapped(import_module("torchtitan.distributed.utils"), "init_distributed", self._join),
            job.wrapping_loader(self._build_loader),
        ):
            self._trainer = job.build()
        self._parts = job.parts(self._trainer)
        self._checkpointer: Any = getattr(self._parts.engine, "checkpointer", None)

    def _join(self, init_distributed: partial[Any]) -> Any:
        """Join as soon as there is a process group: loader and schedule depend on the run."""
        result = init_distributed()
        training = self._job.config.training
        run = join(site=dist.group.WORLD)
        self._run = run
        if run.method.makes_own_steps:
            raise ConfigError(
                f"{run.method.name} makes its own steps, in place of torchtitan's optimizer; "
                f"choose another method, or call `gm.join` in a loop of your own"
            )
        self._part = TrainerRun(run, shard=False if self._has_own_data else None)
        if self._part.given_steps not in (None, training.steps):
            self._note(f"training.steps is the run's {run.num_steps}, in place of {training.steps}")
            training.steps = run.num_steps
        has_own_data = self._has_own_data or self._part.data.is_per_site
        division = self._part.data.division
        divide_batch(self._job, division, dist.get_world_size(), has_own_data=has_own_data)
        return result

    def _build_loader(self, build: partial[Any]) -> Any:
        site = 0 if self._has_own_data else self._run.worker
        num_sites = 1 if self._has_own_data else self._run.num_workers
        self._data = SiteData(build, site, num_sites)
        return self._data.loader

    def train(self) -> None:
        """Run torchtitan's loop until the run is over. Raises `ConfigError` if the data ends."""
        run = self._run
        parts = self._parts
        if self._checkpointer is not None:
            self._load_initial_weights()
        state = {"data": self._data, "counts": parts.engine, "ema": parts.ema}
        run.use(
            parts.engine.model_parts[0],
            optimizer=parts.optim.optimizers,
            scheduler=parts.optim.lr_schedulers,
            state={name: own for name, own in state.items() if own is not None},
        )
        self._part.start(self._job.config.training.steps)
        try:
            if parts.ema is not None and not self._data.has_checkpoint:
                parts.ema.load_state_dict({})  # begins at the run's weights, and not this site's
            for owner, name, around in self._hooks():
                if owner is not None:
                    self._part.hooks.enter_context(wrapped(owner, name, around))
            if self._follow_run():
                self._part.announce("its first step")  # it may compile
                self._trainer.train()
            if not run.over:
                raise ConfigError(
                    f"this site's data has ended after {self._part.position}; let the loader "
                    f"repeat it, or give the site more"
                )
        finally:
            self._part.leave(sys.exception())

    def close(self) -> None:
        """Close torchtitan's Trainer."""
        self._trainer.close()

    def _load_initial_weights(self) -> None:
        """Load the weights that torchtitan would begin with, and let it save to another folder.

        So it never resumes from what it saves during the run: only the run's checkpoints have the
        method's state. Nor do sites overwrite each other's checkpoints, or an earlier job's.
        """

        def weights_only(states_to_load: partial[Any]) -> Any:
            self._note(
                "torchtitan's checkpoint gives only the weights with which a new run begins; step, "
                "optimizer, schedule and data position are the run's"
            )
            return states_to_load.func(model_only=True)

        checkpointer = self._checkpointer
        with wrapped(checkpointer, "_states_to_load", weights_only):
            checkpointer.load(step=self._parts.checkpoint_config.load_step)
        if hasattr(checkpointer, "folder"):  # a disabled one has none
            checkpointer.folder = f"{checkpointer.folder.rstrip('/')}-site-{self._run.worker}"

    def _hooks(self) -> list[tuple[object, str, Around]]:
        """Return the methods that are wrapped while it trains; their owners may be None."""
        trainer = self._trainer
        return [
            (trainer, self._job.batch_generator, lambda call: call.func(self._data)),
            (trainer, "should_continue_training", lambda _: self._follow_run()),
            (trainer, "train_step", self._step),
            (self._parts.engine, self._job.forward_backward, self._add_loss),
            (self._checkpointer, "load", lambda _: False),
            (self._checkpointer, "save", self._save),
            (getattr(trainer, "validator", None), "validate", self._validate),
            (trainer.metrics_processor, "log_validation", self._report_validation),
        ]

    def _follow_run(self) -> bool:
        """Give torchtitan the run's step, which may jump; return whether the run continues."""
        self._job.set_step(self._trainer, self._run.steps_completed)
        return not self._run.over

    def _step(self, train_step: partial[Any]) -> None:
        part = self._part
        self._loss = 0.0
        train_step()
        part.end_pause()
        # torchtitan's loss is a sum over the ranks with different tokens; the run takes a mean.
        num_terms = dist.get_world_size() // self._job.config.parallelism.tensor_parallel_degree
        num_microbatches = self._trainer.gradient_accumulation_steps * self._data.num_ranks
        num_tokens = num_microbatches * self._parts.microbatch_tokens
        part.count_step(self._loss * num_terms, round(num_tokens * part.rank_share))

    def _add_loss(self, forward_backward: partial[Any]) -> Any:
        result = forward_backward()
        loss = result if isinstance(result, Tensor) else result.loss
        self._loss = self._loss + local_part(loss.detach())
        return result

    def _save(self, save: partial[Any]) -> Any:
        """Save torchtitan's checkpoint if one is due; its last one is at the run's end."""
        is_due = self._checkpointer._should_save(*save.args)
        with self._part.announce("saving a checkpoint") if is_due else nullcontext():
            return save(last_step=self._run.over)

    def _validate(self, validate: partial[Any]) -> None:
        with self._part.announce("validation"), self._part.shared_model():
            validate()

    def _report_validation(self, log: partial[Any]) -> None:
        log()
        self._part.report({"loss": log.keywords["loss"]}, self._part.rank_share)

    def _note(self, line: str) -> None:
        if self._part.is_leader:
            notify("torchtitan_setting", line, severity="info")
