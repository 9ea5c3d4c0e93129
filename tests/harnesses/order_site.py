"""A user's program of two epochs, which notes its batches; `order_scenarios` runs it.

    python order_site.py ADDRESS SITE NOTES shared|own|stream [slow|smaller|checks]

It holds at the run's step that the file "gate" has. With several ranks its model is under FSDP2.
With "checks" it fails unless each learning rate is that of the run's step.
"""

import json
import math
import os
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader, IterableDataset

import gossamer as gm

EXAMPLES, BATCH = 603, 4
OWN = [range(200), range(200, EXAMPLES)]


class Stream(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        return iter(range(EXAMPLES))

    def __len__(self) -> int:
        return EXAMPLES


def main(address: str, site: str, notes: str, data: str, twist: str = "") -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(1, 8), nn.Dropout(0.2), nn.Linear(8, 2))
    ranks, group = int(os.environ.get("WORLD_SIZE", "1")), None
    if ranks > 1:
        from torch.distributed.fsdp import fully_shard

        dist.init_process_group("gloo")
        group = dist.group.WORLD
        fully_shard(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.995)
    run = gm.join(
        address, model=model, optimizer=optimizer, scheduler=scheduler, site=group,
        worker=int(site), folder="run",
    )  # fmt: skip
    dataset = OWN[run.worker % 2] if data == "own" else range(EXAMPLES)
    given = {"dataset": Stream()} if data == "stream" else {"dataset": dataset, "shuffle": True}
    size = BATCH // ranks - (twist == "smaller")
    loader = run.prepare(DataLoader(batch_size=size, **given), shard=data != "own")

    def backward(batch: Tensor) -> Tensor:
        optimizer.zero_grad()
        loss = (model(batch[:, None] / EXAMPLES) - 1).square().mean()
        loss.backward()
        return loss

    for epoch in run.epochs(2):
        for batch in loader:
            while run.steps_completed >= (gate := int(Path("gate").read_text())):
                Path(f"{notes}.{gate}").touch()
                time.sleep(0.05)
            with Path(notes).open("a") as file:
                print(json.dumps([run.rounds_completed, epoch, batch.tolist()]), file=file)
            rate = optimizer.param_groups[0]["lr"]
            if twist == "checks":
                assert math.isclose(rate, 0.01 * 0.995**run.steps_completed), run.steps_completed
            time.sleep(0.1 * (twist == "slow") + 0.2 * Path("paced").exists())
            if run.method.makes_own_steps:
                run.step(partial(backward, batch))
                scheduler.step()
            else:
                loss = optimizer.step(partial(backward, batch))
                scheduler.step()
                run.step(loss)
    if ranks > 1:
        dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
