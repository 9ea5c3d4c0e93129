"""A user's program that `gossamer launch` starts in tests: python site_program.py ROUND

It holds at the round until the file "go" exists, or a worker that was killed is started again. Such
a one writes "again" before it joins and "back" afterwards, and the others leave it time for that.
"""

import os
import sys
import time
from pathlib import Path

import torch

import gossamer as gm
from gossamer.program.run import Run


def hold(run: Run) -> None:
    with run.busy("waiting for the test", at_most="100s"):
        while not (Path("go").exists() or Path("again").exists()):
            time.sleep(0.02)


def main(hold_at: int) -> None:
    life = Path(f"life-{os.environ['GOSSAMER_WORKER']}")
    if life.exists():
        Path("again").touch()
    life.touch()
    print("its node lives by process", os.environ.get("RAY_RAYLET_PID"), flush=True)
    print("it sees GPU", os.environ.get("CUDA_VISIBLE_DEVICES"), flush=True)
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with gm.join(method=gm.DiLoCo(inner_steps=1), model=model, optimizer=optimizer) as run:
        if Path("again").exists():
            Path("back").touch()
        while run.step(0.0):
            if run.rounds_completed == hold_at:
                hold(run)
            if Path("again").exists() and not Path("back").exists():
                time.sleep(0.3)


if __name__ == "__main__":
    main(int(sys.argv[1]))
