"""A program's own record of its progress: a line for each mark, so that a kill loses none."""

import hashlib
import json
import os
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn

SITE = int(os.environ["GOSSAMER_WORKER"]) if "GOSSAMER_WORKER" in os.environ else None


def mark(kind: str, **fields: Any) -> None:
    line = {"kind": kind, "clock_s": time.time(), "cpu_s": time.process_time(), **fields}
    with Path(f"marks-{SITE or 0}.jsonl").open("a", encoding="utf-8") as file:
        file.write(json.dumps(line) + "\n")


def mark_start(model: nn.Module, device: str, **fields: Any) -> None:
    name = torch.cuda.get_device_name() if device == "cuda" else device
    parameters = sum(each.numel() for each in model.parameters() if each.requires_grad)
    mark("start", device=f"{name}, torch {torch.__version__}", parameters=parameters, **fields)


def mark_trained(device: str) -> None:
    if device == "cuda":
        torch.cuda.synchronize()
    mark("trained", device_gb=torch.cuda.max_memory_allocated() / 1e9 if device == "cuda" else None)


def digests(model: nn.Module) -> list[str]:
    """Return a hash of the bytes of each trained parameter."""
    trained = (each.detach().cpu() for each in model.parameters() if each.requires_grad)
    return [
        hashlib.sha256(each.flatten().view(torch.uint8).numpy()).hexdigest() for each in trained
    ]
