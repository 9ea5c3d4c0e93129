"""What `attached_swift.py` adds to each rank: a shim for CPUs, a record of batches, and a kill."""

import itertools
import os
import signal
import time
from pathlib import Path

KILLED_AT_STEP = 20


def allow_ranks_without_gpus() -> None:
    """Let DeepSpeed train with several ranks on CPUs, which ms-swift alone needs too."""
    import deepspeed
    import torch
    from accelerate import DistributedType, PartialState

    # With DeepSpeed and no GPU, Accelerate finds no backend, and takes each rank for the only one.
    PartialState._prepare_backend = lambda *_: ("gloo", DistributedType.MULTI_CPU)
    os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"
    # DeepSpeed 0.18.9 gathers into a tensor that requires gradients, which gloo refuses.
    gather = torch.distributed.all_gather_into_tensor
    torch.distributed.all_gather_into_tensor = torch.no_grad()(gather)
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # which it would compile


def watch_batches(folder: Path) -> None:
    """Record the tokens of each batch. Kill site 0 once, and slow site 1 until site 0 is back."""
    from torch import nn

    site, rank = os.environ.get("GOSSAMER_WORKER", "alone"), os.environ["RANK"]
    killed, back, steps = folder / "killed", folder / "back", itertools.count()
    life = "restarted" if killed.exists() else "first"

    @nn.modules.module.register_module_forward_pre_hook
    def record(module: nn.Module, inputs: tuple) -> None:
        if not (isinstance(module, nn.Embedding) and module.training):
            return
        step = next(steps)
        if site == "1" and step >= KILLED_AT_STEP and not back.exists():
            time.sleep(8)
        elif site == "0" and life == "restarted":
            back.touch()
        elif site == rank == "0" and step == KILLED_AT_STEP:
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        with (folder / f"{life}-{site}-{rank}.batches").open("a") as file:
            print(inputs[0].flatten().tolist(), file=file)


# DeepSpeed's import starts further Pythons, which must not inherit the variable.
if "LOCAL_RANK" in os.environ and (batches_folder := os.environ.pop("BATCHES_FOLDER", None)):
    allow_ranks_without_gpus()
    watch_batches(Path(batches_folder))
