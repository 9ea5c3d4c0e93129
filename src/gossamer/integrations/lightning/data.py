"""Lets the run divide the epochs and the micro-batches of a Lightning Trainer.

A Trainer may combine loaders, or limit them. Lightning would do both after the run has divided the
data. So they are done before, with its own functions, and the run divides the resulting batches.

By `train_on_trial` the run measures whether the module may train on a part of its micro-batch.
"""

import itertools
import math
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from importlib import import_module
from typing import Any

import torch
from torch.utils.data import DataLoader

from gossamer.cluster.process.timing.scratch import NoTrial
from gossamer.integrations.hooks import wrapped
from gossamer.program.loaders.streams import length_of
from gossamer.program.trainer_run import TrainerRun


def as_one_loader(part: TrainerRun, trainer: Any, given: object) -> tuple[object, str | None]:
    """Return what the Trainer is to read in place of `given`, and any obstacle to dividing it."""
    limit = trainer.limit_train_batches
    is_limited = isinstance(limit, int) or limit < 1
    if isinstance(given, DataLoader) and not is_limited:
        return given, None
    kind = _fit_module(trainer).CombinedLoader
    combined = given if isinstance(given, kind) else kind(given, "max_size_cycle")
    loaders = combined.flattened
    if not (all(isinstance(own, DataLoader) for own in loaders) and part.data.may_divide(loaders)):
        if is_limited:
            return given, "`limit_train_batches` is set"
        return given, "the loaders are combined" if combined is given else None
    batches = _EpochBatches(trainer, combined)
    part.hooks.callback(setattr, trainer, "limit_train_batches", limit)
    trainer.limit_train_batches = 1.0
    return batches, None


def _fit_module(trainer: Any) -> Any:
    """Return the module of the fit loop, from that of Lightning's two packages which is used."""
    package = type(trainer._data_connector).__module__.partition(".trainer.")[0]
    return import_module(f"{package}.loops.fit_loop")


class _EpochBatches:
    """The batches that this rank would train in an epoch without other sites."""

    def __init__(self, trainer: Any, combined: Any) -> None:
        module = _fit_module(trainer)
        stage = module.RunningStage.TRAINING
        self._loaders = [
            module._process_dataloader(trainer, module.TrainerFn.FITTING, stage, loader)
            for loader in combined.flattened
        ]
        lengths = (math.inf if n is None else n for n in map(length_of, self._loaders))
        limit = trainer.limit_train_batches
        self._limits = [module._parse_num_batches(stage, length, limit) for length in lengths]
        combined.flattened = self._loaders
        self._nested = combined.iterables
        self._mode = combined._mode
        self._module = module

    def set_epoch(self, epoch: int) -> None:
        for loader in self._loaders:
            self._module._set_sampler_epoch(loader, epoch)

    def __len__(self) -> int:
        length = (min if self._mode == "min_size" else max)(self._limits)
        if length == math.inf:
            raise TypeError("these loaders read a stream, which has no len()")
        return int(length)

    def __iter__(self) -> Iterator[Any]:
        combined = self._module.CombinedLoader(self._nested, self._mode)  # it has one position
        return (batch for batch, _, _ in itertools.islice(combined, length_of(self)))


def train_on_trial(trainer: Any, batch: Any) -> None:
    """Give a Trainer's module a batch's gradients before its loop begins; see `TrainingPass`."""
    module = trainer.lightning_module
    if not module.automatic_optimization:
        raise NoTrial("the module steps its optimizers itself")
    if trainer.strategy.handles_gradient_accumulation or hasattr(trainer.strategy, "cpu_offload"):
        raise NoTrial("the model is sharded")  # by DeepSpeed or FSDP
    batch = module._on_before_batch_transfer(trainer.precision_plugin.convert_input(batch))
    batch = trainer.strategy.batch_to_device(batch)
    arguments = trainer.fit_loop.epoch_loop._build_kwargs(OrderedDict(), batch, 0)
    with (
        wrapped(module, "log", lambda *_, **__: None),
        wrapped(module, "log_dict", lambda *_, **__: None),
        trainer.precision_plugin.train_step_context(),
    ):
        result = module.training_step(*arguments.values())
    loss = result["loss"] if isinstance(result, Mapping) else result
    trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
    # Not `backward`, which DDP's hooks would see.
    gradients = torch.autograd.grad(loss, trained, allow_unused=True)
    for parameter, gradient in zip(trained, gradients, strict=True):
        parameter.grad = gradient
