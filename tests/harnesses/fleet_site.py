"""A user's program of one epoch, whose model shows which examples it was trained on.

    python fleet_site.py FOLDER SEED

Each example moves its own value of `seen`, so an example whose work was lost leaves a zero there.
A step lasts the seconds in FOLDER/pace, and appends its time and round to a file in FOLDER.
"""

import os
import sys
import time
from functools import partial
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

import gossamer as gm

INNER_STEPS, BATCH, ROUNDS = 8, 8, 120
EXAMPLES = 2 * BATCH * INNER_STEPS * ROUNDS
HELD_OUT = torch.arange(EXAMPLES, EXAMPLES + 4096)

_draw = partial(torch.randn, generator=torch.Generator().manual_seed(0))
INPUTS = _draw(EXAMPLES + len(HELD_OUT), 16)
TARGETS = (INPUTS @ _draw(16, 8) / 3).tanh() @ _draw(8, 1) / 2 + 0.1 * _draw(len(INPUTS), 1)


class Student(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 1))
        self.seen = nn.Parameter(torch.zeros(EXAMPLES))

    def forward(self, examples: Tensor) -> Tensor:
        return (self.layers(INPUTS[examples]) - TARGETS[examples]).square().mean()


def main(folder: Path, seed: int) -> None:
    torch.manual_seed(seed)
    model = Student()
    optimizer = torch.optim.SGD(model.parameters(), 0.03)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, INNER_STEPS * ROUNDS, 1e-3)
    run = gm.join(model=model, optimizer=optimizer, scheduler=scheduler)
    loader = run.prepare(DataLoader(range(EXAMPLES), BATCH, shuffle=True))

    def backward(batch: Tensor) -> Tensor:
        optimizer.zero_grad()
        loss = model(batch)
        (loss - model.seen[batch].mean() / 10).backward()
        return loss

    for _ in run.epochs(1):
        for batch in loader:
            with (folder / f"{os.getpid()}.steps").open("a") as file:
                file.write(f"{time.time()} {run.rounds_completed}\n")
            time.sleep(float((folder / "pace").read_text() or 0))
            closure = partial(backward, batch)
            run.step(closure if run.method.makes_own_steps else optimizer.step(closure))
            scheduler.step()


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
