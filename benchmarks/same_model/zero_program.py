"""The DeepSpeed program that `two_machines.py` starts on each machine: one epoch in bf16."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

import gossamer as gm
from tasks import TWO_MACHINES

sys.path.append(str(Path(__file__).resolve().parents[1]))

from zero_engine import zero_engine


def train(case: dict[str, Any], machine: int) -> dict[str, Any]:
    """Return the times of the loop, the numbers of its examples and the held-out loss."""
    rank, ranks = (machine, 2) if case["run"] == "across" else (0, 1)
    store = dist.FileStore("store", ranks) if ranks > 1 else dist.HashStore()
    dist.init_process_group("gloo", store=store, rank=rank, world_size=ranks)
    task = TWO_MACHINES.scaled(rate=case["rate"])
    model, examples = task.model(case["seed"]), task.data().train
    optimizer = task.optimizer(model)
    engine = zero_engine(model, optimizer, stage=case["stage"], bf16=True)
    order = task.batches(case["seed"])[rank::ranks].flatten().tolist()
    loader = DataLoader(order, task.batch_size)
    scheduler = task.scheduler(optimizer, len(loader))
    run = gm.join(model=engine) if case["run"] == "sites" else None
    if run is not None:
        loader, scheduler = run.prepare(loader, scheduler)

    def logits(hidden: torch.Tensor) -> torch.Tensor:
        return engine(hidden.bfloat16()).float()

    began_s, trained = None, []
    dist.barrier()
    for _ in range(1) if run is None else run.epochs(1):
        for numbers in loader:
            began_s = began_s or time.monotonic()
            loss = task.loss(logits, examples[numbers])
            engine.backward(loss)
            engine.step()
            scheduler.step()
            trained += numbers.tolist()
            if run is not None:
                run.step(loss)
    result = {"began_s": began_s, "ended_s": time.monotonic(), "examples": trained}
    result |= task.score(logits)
    dist.destroy_process_group()
    return result


if __name__ == "__main__":
    found = train(json.loads(sys.argv[1]), int(sys.argv[2]))
    Path(f"machine-{sys.argv[2]}.json").write_text(json.dumps(found))
