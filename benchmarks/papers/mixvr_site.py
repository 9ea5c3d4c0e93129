"""One site of `mixvr_real.py`: a user's loop with `run.step(closure)`.

Its argument is a `Trial` as JSON. It writes its last excess loss to excess-WORKER.txt.
"""

import json
import sys
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

import gossamer as gm
from gossamer.tasks.convex import HardConvex

BATCH_SIZE = 4


@dataclass(frozen=True)
class Trial:
    """The settings of a run. Its cosine schedule ends at `final_share` of the learning rate."""

    method: str
    settings: dict[str, Any]
    learning_rate: float
    final_share: float
    seed: int = 0


def make_task(seed: int) -> HardConvex:
    """Return the problem of `benchmarks/papers/mixvr_rounds.py`, in batches."""
    return HardConvex(power=2.0, noise=0.5, noise_power=1.0, batch_size=BATCH_SIZE, seed=seed)


def main(trial: Trial) -> None:
    task = make_task(trial.seed)
    model = task.build()
    optimizer = torch.optim.SGD(model.parameters(), lr=trial.learning_rate)
    run = gm.join(
        method=gm.build_method(trial.method, trial.settings), model=model, optimizer=optimizer
    )
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(
        optimizer, run.num_steps, eta_min=trial.final_share * trial.learning_rate
    )
    run.use(model, optimizer=optimizer, scheduler=scheduler)

    def closure(batch: tuple[Tensor, Tensor]) -> Tensor:
        optimizer.zero_grad()
        loss = task.loss(model, batch)
        loss.backward()
        return loss

    with run:
        while not run.over:
            run.step(partial(closure, task.train_batch(run.worker, run.steps_completed)))
            scheduler.step()
    Path(f"excess-{run.worker}.txt").write_text(str(float(task.excess_loss(model().detach()))))


if __name__ == "__main__":
    main(Trial(**json.loads(sys.argv[1])))
