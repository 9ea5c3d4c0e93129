"""Gives a Hugging Face Trainer, and its DeepSpeed engine, the accumulation of its site."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from gossamer.cluster.join.state.offloading import offloads_optimizer
from gossamer.cluster.join.trainer_run import TrainerRun


def _deepspeed_config(trainer: Any) -> dict[str, Any] | None:
    if not trainer.is_deepspeed_enabled:
        return None
    config: dict[str, Any] = trainer.accelerator.state.deepspeed_plugin.deepspeed_config
    return config


def has_offloaded_optimizer(trainer: Any) -> bool:
    """Return whether DeepSpeed or FSDP is going to keep a Trainer's optimizer in host memory."""
    config = _deepspeed_config(trainer)
    if config is not None:
        return offloads_optimizer(config)
    fsdp = getattr(trainer.accelerator.state, "fsdp_plugin", None)
    offload = getattr(fsdp, "cpu_offload", None)
    # Either a flag, or FSDP1's record of it, or FSDP2's policy.
    is_asked = getattr(offload, "offload_params", offload is True)
    return bool(is_asked) or type(offload).__name__ == "CPUOffloadPolicy"


def set_arguments(part: TrainerRun, trainer: Any, sizes: Mapping[str, int]) -> None:
    """Set `TrainingArguments` of the batch until the run is left; call it before the Trainer plans.

    DeepSpeed's configuration has its own copy of these sizes, which Accelerate prefers.
    """
    args = trainer.args
    changed = {name: size for name, size in sizes.items() if getattr(args, name) != size}
    for name, size in changed.items():
        part.hooks.callback(setattr, args, name, getattr(args, name))
        setattr(args, name, size)
    config = _deepspeed_config(trainer)
    if config is None or not changed:
        return
    micro_batch = args.per_device_train_batch_size
    accumulate = args.gradient_accumulation_steps
    of_deepspeed = {
        "train_micro_batch_size_per_gpu": micro_batch,
        "gradient_accumulation_steps": accumulate,
        "train_batch_size": micro_batch * accumulate * args.world_size,
    }
    part.hooks.callback(config.update, {key: config.get(key, "auto") for key in of_deepspeed})
    config.update(of_deepspeed)
