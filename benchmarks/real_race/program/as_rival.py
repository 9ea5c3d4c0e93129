"""Runs an unedited Trainer program as one host of a rival, as `--attach` does for Gossamer.

    python as_rival.py SETTINGS train.py ...

SETTINGS is a JSON object with the fields of `Settings`. The hosts find each other by the variables
of `torch.distributed`, and divide the program's batch.
"""

import json
import runpy
import sys
from dataclasses import dataclass
from functools import partialmethod
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from safetensors.torch import save_model
from torch import distributed
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from transformers import Trainer, TrainerCallback

HOLD = 2  # Gossamer's factor on a falling learning rate, for four sites that divide the batch
CHECKPOINTS = 10  # in a run of DDP that expects failures
_WHOLE = "whole"  # a file in each checkpoint that was written to its end
_train = Trainer.train
_create_scheduler = Trainer.create_scheduler


@dataclass(frozen=True)
class Settings:
    """A rival's settings; see `race_runs.Run`.

    Attributes:
        steps: if given, the run ends after so many.
    """

    system: str
    size: int
    momentum: float
    holds_peak: bool
    expects_failures: bool
    steps: int | None


def _create_held_scheduler(trainer: Trainer, num_training_steps: int, **named: Any) -> Any:
    falling_steps = num_training_steps - trainer.args.get_warmup_steps(num_training_steps)
    trainer.args.lr_scheduler_type = "warmup_stable_decay"
    trainer.args.lr_scheduler_kwargs = {
        "num_decay_steps": falling_steps // HOLD,
        "decay_type": "linear",
    }
    return _create_scheduler(trainer, num_training_steps, **named)


class _Compression(TrainerCallback):
    """Gives the Trainer's DDP its hook."""

    def __init__(self, trainer: Trainer, settings: Settings) -> None:
        self._trainer = trainer
        self._settings = settings

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        model = self._trainer.model_wrapped
        if self._settings.system == "ddp":
            model.register_comm_hook(None, fp16_compress_hook)
            return
        power_sgd = PowerSGDState(
            distributed.new_group(),  # in which its all-reduces cannot mix with DDP's own
            matrix_approximation_rank=self._settings.size,
            start_powerSGD_iter=2,
            min_compression_rate=1,
            orthogonalization_epsilon=1e-12,
        )
        power_sgd.start_powerSGD_iter = 0  # dense steps only serve a reordering of the buckets
        model.register_comm_hook(power_sgd, powerSGD_hook)


class _WeightsOnEachHost(TrainerCallback):
    """Completes the checkpoints, in which only the first host gets the weights."""

    def on_save(self, args: Any, state: Any, control: Any, model: Any, **_: Any) -> None:
        folder = Path(args.output_dir, f"checkpoint-{state.global_step}")
        if args.process_index > 0:
            save_model(model, str(folder / "model.safetensors"))
        (folder / _WHOLE).touch()


def _last_common_checkpoint(folder: Path) -> str | None:
    whole = folder.glob(f"checkpoint-*/{_WHOLE}")
    steps = [int(path.parent.name.removeprefix("checkpoint-")) for path in whole]
    step = torch.tensor(max(steps, default=0))
    distributed.all_reduce(step, distributed.ReduceOp.MIN)
    return str(folder / f"checkpoint-{int(step)}") if step else None


def _train_with_ddp(trainer: Trainer, settings: Settings) -> Any:
    arguments = trainer.args
    arguments.gradient_accumulation_steps //= arguments.world_size
    trainer.add_callback(_Compression(trainer, settings))
    checkpoint = None
    if settings.expects_failures:
        arguments.save_steps = 1 / CHECKPOINTS
        arguments.save_on_each_node = True
        arguments.save_total_limit = 2
        trainer.add_callback(_WeightsOnEachHost())
        checkpoint = _last_common_checkpoint(Path(arguments.output_dir))
    # All hosts have the same first weights, which DDP would send over the slow links.
    options = {"init_sync": False, "broadcast_buffers": False, "find_unused_parameters": True}
    if settings.system == "powersgd":
        options["bucket_cap_mb"] = 1024  # over gloo it needs a single bucket
    construct = DistributedDataParallel.__init__

    def with_options(*given: Any, **named: Any) -> None:
        construct(*given, **named | options)

    with patch.object(DistributedDataParallel, "__init__", with_options):
        return _train(trainer, checkpoint)


def _train_as_rival(trainer: Trainer, settings: Settings) -> Any:
    if settings.steps:
        trainer.args.max_steps = settings.steps
    if settings.system == "alone":
        return _train(trainer)
    if settings.system == "torchft":
        from torchft_host import join_diloco

        join_diloco(trainer, settings.size, settings.momentum)
        return _train(trainer)
    return _train_with_ddp(trainer, settings)


def main() -> None:
    settings = Settings(**json.loads(sys.argv[1]))
    Trainer.train = partialmethod(_train_as_rival, settings)
    if settings.holds_peak:
        Trainer.create_scheduler = _create_held_scheduler
    sys.argv = sys.argv[2:]
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
