"""One site of the race: a user's loop around `gm.join`, with paced steps and snapshots."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any

import llama
from safetensors.torch import save_file

import gossamer as gm


def main(
    method: str, settings: dict[str, Any], seed: int, learning_rate: float, step_s: float
) -> None:
    model = llama.make_model(seed)
    llama.sequences()
    ready = time.monotonic()
    run = gm.join(method=gm.build_method(method, settings), model=model, seed=seed)
    Path(f"ready-{run.worker}.txt").write_text(str(ready))
    training = llama.Training(model, learning_rate, run.num_steps)
    run.use(model, optimizer=training.optimizer, scheduler=training.scheduler)
    with run, Path(f"steps-{run.worker}.jsonl").open("a", buffering=1) as log:
        for batch in llama.batches(hash((seed, run.worker, run.steps_completed))):
            began, rounds = time.monotonic(), run.rounds_completed
            loss = training.step(batch)
            time.sleep(max(0.0, began + step_s - time.monotonic()))
            print(json.dumps([began, time.monotonic()]), file=log)
            run.step(loss, num_samples=batch.numel())
            if run.rounds_completed > rounds:
                weights = {name: value.clone() for name, value in model.state_dict().items()}
                name = f"snapshot-{run.rounds_completed}-{run.worker}.safetensors"
                save_file(weights, "new-" + name, metadata={"time": str(time.monotonic())})
                Path("new-" + name).replace(name)  # a kill leaves no torn snapshot
            if run.over:
                break


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
