"""Takes the process group, optimizer and scheduler for `gm.join` from a DeepSpeed engine.

An engine owns all three, so its user need not pass them. Other models' arguments stay unchanged.
"""

from collections.abc import Sequence
from typing import Any

from torch.distributed import ProcessGroup

from gossamer.errors import ConfigError


def is_engine(model: object) -> bool:
    """Return whether a model is the result of `deepspeed.initialize`."""
    return any(kind.__name__ == "DeepSpeedEngine" for kind in type(model).__mro__)


def group_of(model: Any) -> ProcessGroup | None:
    """Return the process group over which a DeepSpeed engine shards; None for other models."""
    return model.seq_data_parallel_group if is_engine(model) else None


def clips_gradients(model: Any) -> bool:
    """Return whether a model is a DeepSpeed engine that clips, which it does without PyTorch."""
    return is_engine(model) and model.gradient_clipping() > 0


def micro_batch_of(engine: Any) -> int:
    """Return the examples in one micro-batch of all a DeepSpeed engine's ranks."""
    return int(engine.train_micro_batch_size_per_gpu() * engine.dp_world_size)


def set_accumulation(model: Any, count: int) -> None:
    """Make a DeepSpeed engine that has not stepped yet accumulate `count` micro-batches."""
    if is_engine(model):
        model.set_train_batch_size(count * micro_batch_of(model))


def optimizer_and_scheduler(model: Any, optimizer: Any, scheduler: Any) -> tuple[Any, Any]:
    """Return the optimizer and scheduler to use: a DeepSpeed engine's own, or else those given.

    A given scheduler takes precedence. Raises `ConfigError` if a given optimizer is not the
    engine's.
    """
    if not is_engine(model):
        return optimizer, scheduler
    for given in optimizer if isinstance(optimizer, Sequence) else [optimizer]:
        inner = given
        while inner is not model.basic_optimizer and hasattr(inner, "optimizer"):
            inner = inner.optimizer
        if inner is not None and inner is not model.basic_optimizer:
            raise ConfigError(
                f"optimizer: this {type(given).__name__} is not the one of the DeepSpeed engine; "
                f"give it to `deepspeed.initialize`, and leave `optimizer=` out"
            )
    return model.basic_optimizer, model.lr_scheduler if scheduler is None else scheduler
