"""The sizes of what a program saves, for its host's budget; nothing is read or copied."""

import math

import torch
from torch import nn

from gossamer.cluster.process.needs import ProgramSizes, TrainerFiles
from gossamer.program.state.optimizer import UserOptimizer
from gossamer.training.replica import Replica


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
