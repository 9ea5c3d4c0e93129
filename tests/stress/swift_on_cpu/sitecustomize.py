"""What `attached_swift.py` adds to each rank: a shim for CPUs, a record of steps, and a kill."""

import itertools
import os
import signal
import time
from pathlib import Path

KILLED_AT_STEP = 50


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


def watch_steps(folder: Path) -> None:
    """Record the tokens of each optimizer step of DeepSpeed's engine.

    In the run "killed", kill site 0 once, and slow site 1 until site 0 is back.
    """
    from deepspeed import DeepSpeedEngine
    from torch import nn

    site, rank = os.environ.get("GOSSAMER_WORKER", "alone"), os.environ["RANK"]
    killed, back, steps = folder / "killed", folder / "back", itertools.count(1)
    life = "restarted" if killed.exists() else "first"
    tokens = []
    take_step = DeepSpeedEngine._take_model_step

    @nn.modules.module.register_module_forward_pre_hook
    def note_batch(module: nn.Module, inputs: tuple) -> None:
        if isinstance(module, nn.Embedding) and module.training:
            tokens.extend(inputs[0].flatten().tolist())

    def disturb(step: int) -> None:
        if site == "1" and step >= KILLED_AT_STEP and not back.exists():
            time.sleep(8)
        elif site == "0" and life == "restarted":
            back.touch()
        elif site == rank == "0" and step == KILLED_AT_STEP:
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def note_step(*given: object, **named: object) -> None:
        if folder.name == "killed":
            disturb(next(steps))
        take_step(*given, **named)
        with (folder / f"{life}-{site}-{rank}.steps").open("a") as file:
            print(tokens, file=file)
        tokens.clear()

    DeepSpeedEngine._take_model_step = note_step


# DeepSpeed's import starts further Pythons, which must not inherit the variable.
if "LOCAL_RANK" in os.environ and (steps_folder := os.environ.pop("STEPS_FOLDER", None)):
    allow_ranks_without_gpus()
    watch_steps(Path(steps_folder))
