"""A task between real processes on loopback; as a script, this file is the program of a site."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import gossamer as gm
from tasks import TASKS

STEP_S = 0.15  # at least, so that sites which share cores are equally fast


def launch(name: str, sites: int, seed: int) -> dict[str, float]:
    """Return the score of the model that the program has after its loop."""
    with tempfile.TemporaryDirectory() as folder:
        result = Path(folder, "score.json")
        launcher = ["-m", "gossamer", "launch", "--workers", str(sites), "--out", f"{folder}/run"]
        program = [sys.executable, __file__, name, str(seed), str(result)]
        subprocess.run([sys.executable, *launcher, "--", *program], stdout=sys.stderr, check=True)
        return dict(json.loads(result.read_text()))


def site(name: str, seed: int, result: Path) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(seed)
    task = TASKS[name]
    model, examples = task.model(seed), task.data().train
    optimizer = task.optimizer(model)
    run = gm.join(model=model, optimizer=optimizer)
    loader = run.prepare(DataLoader(examples, task.batch_size, shuffle=True))
    scheduler = task.scheduler(optimizer, task.epochs * len(loader))
    run.use(scheduler=scheduler)
    for _ in run.epochs(task.epochs):
        for batch in loader:
            end_s = time.monotonic() + STEP_S
            optimizer.zero_grad()
            loss = task.loss(model, batch)
            loss.backward()
            optimizer.step()
            scheduler.step()
            time.sleep(max(0, end_s - time.monotonic()))
            run.step(loss)
    if run.worker == 0:
        result.write_text(json.dumps(task.score(model)))


if __name__ == "__main__":
    site(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]))
