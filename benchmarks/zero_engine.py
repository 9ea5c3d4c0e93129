"""A DeepSpeed engine for the benchmarks, which needs no compiler."""

import os
from typing import Any

import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

BUCKET = 5_000_000  # values; DeepSpeed's default allocates buffers larger than these models


def import_deepspeed(device_type: str) -> Any:
    """Return the library, set up for "cpu" or "cuda"."""
    os.environ["DS_ACCELERATOR"] = device_type
    import deepspeed

    # Its all-reduce in shared memory would also go around a shaped link.
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    return deepspeed


def zero_engine(model: nn.Module, optimizer: Optimizer, *, stage: int, bf16: bool) -> Any:
    """Return the engine of all ranks of the default process group."""
    deepspeed = import_deepspeed(next(model.parameters()).device.type)
    os.environ.setdefault("LOCAL_RANK", str(dist.get_rank()))
    config = {
        "train_micro_batch_size_per_gpu": 1,  # only DeepSpeed's counters read it
        "bf16": {"enabled": bf16},
        "gradient_clipping": 0.0,
        "zero_allow_untested_optimizer": True,
        "zero_optimization": {"stage": stage, "reduce_bucket_size": BUCKET},
    }
    return deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]
