"""Lets the run measure whether a Lightning module may train on a part of its micro-batch."""

from collections import OrderedDict
from collections.abc import Mapping
from typing import Any

import torch

from gossamer.cluster.process.scratch import NoTrial
from gossamer.integrations.hooks import wrapped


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
