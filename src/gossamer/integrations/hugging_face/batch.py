"""Gives a Hugging Face Trainer, and its DeepSpeed engine, its site's part of the batch."""

from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any

import torch
from torch import Tensor

from gossamer.cluster.process.timing.scratch import NoTrial, scratch_attributes
from gossamer.integrations.hooks import wrapped
from gossamer.program.state.offloading import offloads_optimizer
from gossamer.program.trainer_run import TrainerRun

_TRIAL_TOKENS = 256  # keeps gradients in the range of 16-bit floats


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


def is_clipped_by_deepspeed(trainer: Any) -> bool:
    """Return whether DeepSpeed is going to clip a Trainer's gradients, by the site's own norm."""
    config = _deepspeed_config(trainer)
    if config is None:
        return False
    default = import_module("deepspeed.runtime.constants").GRADIENT_CLIPPING_DEFAULT
    return bool(config.get("gradient_clipping", default))


def train_on_trial(trainer: Any, batch: Any) -> None:
    """Give a Trainer's model a batch's gradients before `train` wraps it; see `TrainingPass`."""
    if trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled:
        raise NoTrial("DeepSpeed and FSDP place the model only later")
    device = trainer.args.device

    def _backward(_: object, loss: Tensor, **__: Any) -> None:
        with torch.autocast(device.type, enabled=False):
            loss.backward()  # type: ignore[no-untyped-call]

    # One count for all batches, as `count_whole_batch` gives them.
    _, count = trainer.get_batch_samples(iter([batch]), 1, device)
    count = None if count is None else torch.full((), _TRIAL_TOKENS, device=device)
    with (
        scratch_attributes(trainer, shared=("train_dataset", "eval_dataset")),
        wrapped(trainer, "log", lambda *_, **__: None),
        wrapped(trainer.accelerator, "backward", _backward),
        trainer.accelerator.autocast(),
    ):
        trainer.current_gradient_accumulation_steps = 1
        trainer.training_step(trainer.model, batch, count)


def count_whole_batch(part: TrainerRun, trainer: Any) -> None:
    """Let a Trainer that divides its loss by a step's tokens divide by `Run.mean_count` of them."""

    def _get_batch_samples(draw: Callable[..., Any], *given: Any, **named: Any) -> Any:
        batches, count = draw(*given, **named)
        return batches, None if count is None else part.run.mean_count(count)

    part.hooks.enter_context(wrapped(trainer, "get_batch_samples", _get_batch_samples))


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
