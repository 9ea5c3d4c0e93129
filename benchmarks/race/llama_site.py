"""One site of the race: a user's loop around `gm.join`, for one epoch of paced steps."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any

import llama
from torch.utils.data import DataLoader

import gossamer as gm


def main(
    *,
    method: str,
    settings: dict[str, Any],
    seed: int,
    steps: int,
    learning_rate: float,
    micro_batch_s: float,
) -> None:
    model = llama.make_model(seed)
    optimizer = llama.make_optimizer(model, learning_rate)
    loader = DataLoader(llama.examples(seed, steps), llama.MICRO_BATCH)
    ready_s = time.monotonic()
    run = gm.join(method=gm.build_method(method, settings), model=model, optimizer=optimizer)
    Path(f"ready-{run.worker}.txt").write_text(str(ready_s))
    accumulate = run.accumulation(llama.ACCUMULATE)
    loader, scheduler = run.prepare(loader, llama.make_scheduler(optimizer, steps))
    for _ in run.epochs(1):
        for count, batch in enumerate(loader, 1):
            began_s = time.monotonic()
            with Path(f"batches-{run.worker}.txt").open("a") as log:
                print(began_s, file=log)
            loss = llama.loss_of(model, batch)
            (loss / accumulate).backward()
            ends_step = count % accumulate == 0
            if ends_step:
                llama.update(model, optimizer, scheduler)
            time.sleep(max(0.0, began_s + micro_batch_s - time.monotonic()))
            if ends_step:
                run.step(loss)
    end = {"ended_s": time.monotonic(), "loss": llama.held_out_loss(model)}
    Path(f"end-{run.worker}.json").write_text(json.dumps(end))


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
