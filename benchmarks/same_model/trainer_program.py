"""A Hugging Face Trainer that fine-tunes all layers of a classifier, and knows nothing of sites.

Steps sleep up to a fixed time for each example, so that sites which share cores are equally fast.
`real_trainer.py` writes the model and the data to the working directory.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any

import torch
import transformers

BATCH = 32


class Pace(transformers.TrainerCallback):
    """Lets each example take at least `example_s`."""

    def __init__(self, example_s: float) -> None:
        self.example_s = example_s
        self.due_s = 0.0
        self.starts_s: list[float] = []

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        self.due_s = time.monotonic()
        self.starts_s.append(self.due_s)

    def count(self, _: Any, __: Any, output: Any) -> None:
        self.due_s += self.example_s * len(output.logits)

    def on_optimizer_step(self, *_: Any, **__: Any) -> None:
        time.sleep(max(0, self.due_s - time.monotonic()))


def main(batch_s: float, learning_rate: float, seed: int, result: str) -> None:
    torch.set_flush_denormal(True)
    data = json.loads(Path("data.json").read_text())
    model = transformers.BertForSequenceClassification.from_pretrained("model")
    pace = Pace(batch_s / BATCH)
    model.register_forward_hook(pace.count)
    arguments = transformers.TrainingArguments(
        per_device_train_batch_size=BATCH // 4,
        gradient_accumulation_steps=4,
        num_train_epochs=1,
        learning_rate=learning_rate,
        warmup_steps=10,
        seed=seed,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    transformers.Trainer(model, arguments, train_dataset=data["train"], callbacks=[pace]).train()
    seconds = time.monotonic() - pace.starts_s[0]
    steps_s = pace.due_s - pace.starts_s[0]
    with torch.no_grad():
        loss = model.eval()(**transformers.default_data_collator(data["test"])).loss
    score = {"loss": float(loss), "seconds": round(seconds), "steps_s": round(steps_s)}
    Path(result).write_text(json.dumps(score))


if __name__ == "__main__":
    main(*json.loads(sys.argv[1]))
