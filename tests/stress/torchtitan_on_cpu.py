"""`python -m gossamer.torchtitan` without a GPU, as `torchtitan_sites.py` starts it.

It replaces what torchtitan has only for CUDA, configures a small Llama, and records what
torchtitan itself reads and logs. Its argument is the degree of tensor parallelism.
"""

import json
import os
import runpy
import signal
import sys
import time
import zlib
from functools import partial
from importlib import import_module, metadata
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch.distributed import fsdp
from torch.nn.functional import scaled_dot_product_attention

from gossamer.torchtitan.wrapping import wrapper

VERSION = metadata.version("torchtitan")
SITE, RANK = int(os.environ["GOSSAMER_WORKER"]), int(os.environ["RANK"])
TENSOR_DEGREE = int(sys.argv[1])
KILLED_AT_STEP = 14


def patch(path: str, around: Any) -> None:
    """Wrap "module:function" or "module:Class.method" of torchtitan."""
    module, _, name = path.partition(":")
    owner = import_module(f"torchtitan.{module}")
    if "." in name:
        kind, name = name.split(".")
        owner = getattr(owner, kind)
    setattr(owner, name, wrapper(getattr(owner, name), around))


def do_without_cuda() -> None:
    torch._utils._get_available_device_type = lambda: "cpu"
    answers = {
        "empty_cache": None,
        "reset_peak_memory_stats": None,
        "memory_stats": {},
        "get_device_name": "cpu",
        "get_device_properties": SimpleNamespace(total_memory=2**34),
    }
    for name, answer in answers.items():
        setattr(torch.cpu, name, lambda *_, answer=answer: answer)

    def sum_plainly(call: partial[None]) -> None:  # gloo cannot scale while it sums
        call()
        call.args[0].set_force_sum_reduction_for_comms(True)

    kind = fsdp.FSDPModule
    kind.set_gradient_divide_factor = wrapper(kind.set_gradient_divide_factor, sum_plainly)
    patch("distributed.utils:set_pg_timeouts", lambda _: None)


def options_of_02() -> list[str]:
    return f"""
        --model.name llama3 --model.flavor debugmodel --training.dataset c4_test
        --training.seq_len 32 --training.local_batch_size 2 --training.global_batch_size 8
        --training.mixed_precision_param float32 --lr_scheduler.warmup_steps 2
        --parallelism.tensor_parallel_degree {TENSOR_DEGREE} --metrics.log_freq 1
        --checkpoint.enable --checkpoint.interval 13
        --validation.enable --validation.dataset c4_test --validation.freq 8 --validation.steps 1
        --validation.seq_len 32 --validation.local_batch_size 2
    """.split()


def config_of_03() -> Any:
    attention = import_module("torchtitan.models.common.attention")
    patch(
        "models.llama3:get_attention_config",
        lambda _: attention.ScaledDotProductAttention.Config(),
    )
    config = import_module("torchtitan.models.llama3.config_registry").llama3_debugmodel()
    del config.model_spec.model.layers[1:]
    config.parallelism.spmd_backend = "partial_dtensor"
    config.training.seq_len = 32
    config.training.local_batch_size, config.training.global_batch_size = 2, 8
    config.lr_scheduler.decay_ratio = None
    config.checkpoint.enable, config.checkpoint.interval = True, 13
    config.validator.enable = True
    config.validator.dataloader.dataset = "c4_test"
    return with_common_settings(config)


def config_of_04() -> Any:
    def attend(call: partial[Any]) -> torch.Tensor:
        by_head = (part.transpose(0, 1) for part in call.args[1:])
        return scaled_dot_product_attention(*by_head, is_causal=True).transpose(0, 1)

    patch("models.common.attention.attention:VarlenInnerAttention.forward", attend)
    config = import_module("torchtitan_recipes.tests.models.llama3").llama3_debugmodel(32)
    del config.model.layers[1:]
    config.model.local_compile_regions = []
    config.training.num_tokens_per_microbatch_per_dp_rank = 64
    config.training.num_tokens_per_train_step = 256
    config.optim.lr_scheduler.decay_ratio = None
    config.optim.ema = import_module("torchtitan.components.optim.ema").EMA.Config(decays=[0.9])
    checkpoints = import_module("torchtitan.components.checkpointer")
    config.checkpointer = checkpoints.CheckpointManager.Config(interval=13)
    validation = import_module("torchtitan.components.validator")
    config.validator = validation.Validator.Config(dataloader=config.dataloader)
    return with_common_settings(config)


def with_common_settings(config: Any) -> Any:
    config.training.disable_cuda_graphs = True
    config.training.mixed_precision_param = "float32"
    config.parallelism.tensor_parallel_degree = TENSOR_DEGREE
    config.validator.freq, config.validator.steps = 8, 1
    return config


def record(**fields: Any) -> None:
    with Path(f"site-{SITE}-rank-{RANK}.jsonl").open("a") as file:
        print(json.dumps({"pid": os.getpid(), **fields}), file=file)


def record_batches(train_step: partial[None]) -> None:
    def noted(batch: Any) -> Any:
        labels = batch.labels if VERSION == "0.4.0" else batch[1]
        record(batch=zlib.crc32(labels.numpy().tobytes()))
        return batch

    trainer, batches = train_step.args
    train_step.func(trainer, map(noted, batches))


def record_step(log: partial[None]) -> None:
    """Record a step. Site 1 is killed once, and site 0 does not finish before it is back."""
    log()
    _, step, loss, *_ = log.args
    rate = next(v for k, v in log.keywords["extra_metrics"].items() if k.startswith("lr"))
    record(step=step, loss=loss, rate=rate)
    if step < KILLED_AT_STEP or RANK:
        return
    if SITE == 1 and not Path("killed").exists():
        if any(Path("site-1").glob("worker-001/round-*[1-9]")):
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
    elif SITE == 1:
        Path("back").touch()
    elif not Path("back").exists():
        time.sleep(1)
        while Path("killed").exists() and not Path("built-again").exists():
            time.sleep(0.2)


def record_validation(log: partial[None]) -> None:
    log()
    record(held_out=log.keywords["loss"])


def note_restart(build: partial[None]) -> None:
    build()
    if Path("killed").exists():
        Path("built-again").touch()


if __name__ == "__main__":
    # First, as 0.2.2 reads the options when it is imported.
    recipe = ["--module", "__main__", "--config", f"config_of_0{VERSION[2]}"]
    sys.argv[1:2] = options_of_02() if VERSION == "0.2.2" else recipe
    do_without_cuda()
    if VERSION == "0.2.2":
        import_module("torchtitan.models.llama3").llama3_args["debugmodel"].n_layers = 1
    trainer = "train:Trainer" if VERSION == "0.2.2" else "trainer:Trainer"
    metrics = f"{'observability' if VERSION == '0.4.0' else 'components'}.metrics:MetricsProcessor"
    patch(f"{trainer}.__init__", note_restart)
    patch(f"{trainer}.train_step", record_batches)
    patch(f"{metrics}.log", record_step)
    patch(f"{metrics}.log_validation", record_validation)
    runpy.run_module("gossamer.torchtitan", run_name="__main__")
