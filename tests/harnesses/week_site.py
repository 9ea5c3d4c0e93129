"""The training program of `tests/stress/week.py`: an ordinary loop that follows a script of events.

`script.json` says up to which round the sites may train, and which of their batches are bad.
Each rank appends its steps to `steps-WORKER-RANK.jsonl`.
"""

import json
import os
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torchdata.stateful_dataloader import StatefulDataLoader

import gossamer as gm

BATCH = 64
STEP_S = 0.03  # so that learners, which do not wait for each other, have similar speeds
TRUTH = torch.linspace(-0.5, 0.5, 16)


def script() -> Any:
    return json.loads(Path("script.json").read_text())


def loss_of(model: nn.Module, seed: int, *, is_bad: bool = False) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    inputs = torch.randn(BATCH, len(TRUTH), generator=generator)
    noise = torch.randn(BATCH, generator=generator)
    targets = noise if is_bad else torch.tanh(inputs @ TRUTH) + 0.1 * noise
    return (model(inputs).squeeze(1) - targets).square().mean()


def backward(model: nn.Module, seed: int, *, is_bad: bool, factor: float = 1.0) -> Tensor:
    model.zero_grad()
    loss = loss_of(model, seed, is_bad=is_bad)
    (factor * loss).backward()
    return loss


def main(address: str, method: gm.Method, worker: int, rate_factor: float) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(len(TRUTH), 32), nn.Tanh(), nn.Linear(32, 1))
    rank, site = int(os.environ.get("RANK", "0")), None
    if "RANK" in os.environ:
        dist.init_process_group("gloo")
        fully_shard(model)
        site = dist.group.WORLD
    kind, rate = (torch.optim.SGD, 0.05) if method.makes_own_steps else (torch.optim.AdamW, 0.01)
    optimizer = kind(model.parameters(), lr=rate * rate_factor)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1, (step + 1) / 20))
    loader = StatefulDataLoader(range(10**5), batch_size=None)  # of the batches' numbers
    run = gm.join(
        address, method=method, model=model, optimizer=optimizer, scheduler=scheduler, site=site,
        state={"data": loader}, evaluate=partial(loss_of, seed=rank), worker=worker,
        folder=f"site-{worker}",
    )  # fmt: skip
    with run, Path(f"steps-{worker}-{rank}.jsonl").open("a", buffering=1) as log:
        for batch in loader:
            if run.rounds_completed >= script()["until_round"]:
                with run.busy("waiting for the script", at_most="10min"):
                    while run.rounds_completed >= script()["until_round"]:
                        time.sleep(0.05)
            time.sleep(STEP_S)
            is_bad = batch in range(*script()["bad"][worker])
            is_wild = [worker, batch] == script()["wild"]
            step = {"pid": os.getpid(), "round": run.rounds_completed, "batch": batch}
            print(json.dumps(step | {"bad": is_bad, "rate": scheduler.get_last_lr()[0]}), file=log)
            seed = 10**6 * (1 + worker) + 10**5 * rank + batch
            closure = partial(backward, model, seed, is_bad=is_bad)
            if method.makes_own_steps:
                run.step(partial(closure, factor=1e6 if is_wild else 1), num_samples=BATCH)
                scheduler.step()
            else:
                loss = optimizer.step(closure)
                scheduler.step()
                if is_wild:
                    model[0].weight.data.mul_(1000)
                run.step(loss, num_samples=BATCH)
            if run.over:
                break
    if site is not None:
        dist.destroy_process_group()


if __name__ == "__main__":
    chosen = gm.build_method(sys.argv[2], json.loads(sys.argv[3]))
    main(sys.argv[1], chosen, int(sys.argv[4]), float(sys.argv[5]))
