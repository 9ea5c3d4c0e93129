"""The program of the real race: a plain Hugging Face Trainer, which knows of no other host.

    python train.py minilm|minilm_whole|gpt2|lora EPOCHS SEED

It reads the folder `data`, and saves its model in `out/final`.
"""

import csv
import json
import os
import sys
import threading
import time
from pathlib import Path
from typing import Any

import transformers
from transformers import AutoTokenizer, Trainer, TrainerCallback, TrainingArguments

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
GPT2 = "distilbert/distilgpt2"
QUERY_TOKENS = 24
PIECE_TOKENS = 32
CLASSIFIERS = ("minilm", "minilm_whole")
ACCUMULATIONS = {"minilm": 4, "minilm_whole": 1, "gpt2": 4, "lora": 4}
MICRO_BATCHES = {"minilm": 16, "minilm_whole": 64, "gpt2": 4, "lora": 4}
LEARNING_RATES = {"minilm": 3e-4, "minilm_whole": 3e-4, "gpt2": 5e-5, "lora": 2e-4}

Example = dict[str, Any]


class Stopwatch(TrainerCallback):
    """Appends a line to the file `RACE_STEPS` before the first step, and after each step."""

    _has_begun = False
    _step_began_s = 0.0
    _accumulated_s = 0.0  # in a step's micro-batches but the last

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._step_began_s = time.time()
        self._accumulated_s = 0.0
        if not self._has_begun:
            self._has_begun = True
            self._note("begun", state)

    def on_substep_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._accumulated_s = time.time() - self._step_began_s

    def on_optimizer_step(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        # Not `on_step_end`, which at a run's end follows the wait for the other hosts.
        self._note("step", state)

    def _note(self, kind: str, state: Any) -> None:
        threads = [thread for thread in threading.enumerate() if thread.native_id]  # have started
        line = {
            "kind": kind,
            "at_s": time.time(),
            "progress": state.global_step / state.max_steps,
            "accumulated_s": self._accumulated_s,
            "pid": os.getpid(),
            "threads": {thread.native_id: thread.name for thread in threads},
        }
        with Path(os.environ.get("RACE_STEPS", os.devnull)).open("a") as file:
            print(json.dumps(line), file=file)


def _rows(path: Path) -> list[dict[str, str]]:
    with path.open(encoding="utf-8", newline="") as file:
        return list(csv.DictReader(file))


def _intents(data: Path) -> list[str]:
    return sorted({row["category"] for row in _rows(data / "train.csv")})


def tokenizer_of(job: str) -> Any:
    if job in CLASSIFIERS:
        return AutoTokenizer.from_pretrained(MINILM)
    return AutoTokenizer.from_pretrained(GPT2, pad_token="<|endoftext|>")


def examples_of(job: str, tokenizer: Any, data: Path, part: str) -> list[Example]:
    """Return the examples of the part "train" or "test"."""
    if job in CLASSIFIERS:
        intents = _intents(data)
        rows = _rows(data / f"{part}.csv")
        texts = [row["text"] for row in rows]
        queries = tokenizer(texts, truncation=True, max_length=QUERY_TOKENS).input_ids
        return [
            {"input_ids": query, "labels": intents.index(row["category"])}
            for query, row in zip(queries, rows, strict=True)
        ]
    tokens = tokenizer((data / f"{part}.txt").read_text("utf-8"), verbose=False).input_ids
    ends = range(PIECE_TOKENS, len(tokens) + 1, PIECE_TOKENS)
    pieces = [tokens[end - PIECE_TOKENS : end] for end in ends]
    return [{"input_ids": piece, "labels": piece} for piece in pieces]


def first_model(job: str, data: Path) -> Any:
    if job in CLASSIFIERS:
        classifier = transformers.AutoModelForSequenceClassification
        return classifier.from_pretrained(MINILM, num_labels=len(_intents(data)))
    model = transformers.AutoModelForCausalLM.from_pretrained(GPT2)
    if job == "gpt2":
        return model
    from peft import LoraConfig, get_peft_model

    adapters = LoraConfig(
        task_type="CAUSAL_LM", r=16, lora_alpha=32, target_modules="all-linear", fan_in_fan_out=True
    )
    return get_peft_model(model, adapters)


def main(job: str, epochs: float, seed: int) -> None:
    transformers.set_seed(seed)
    data = Path("data")
    tokenizer = tokenizer_of(job)
    arguments = TrainingArguments(
        "out",
        num_train_epochs=epochs,
        per_device_train_batch_size=MICRO_BATCHES[job],
        gradient_accumulation_steps=ACCUMULATIONS[job],
        learning_rate=LEARNING_RATES[job],
        warmup_steps=0.1,
        weight_decay=0.01,
        per_device_eval_batch_size=MICRO_BATCHES[job],
        logging_steps=50,
        seed=seed,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
    )
    trainer = Trainer(
        first_model(job, data),
        arguments,
        train_dataset=examples_of(job, tokenizer, data, "train"),
        eval_dataset=examples_of(job, tokenizer, data, "test")[::8],
        processing_class=tokenizer,
        callbacks=[Stopwatch()],
    )
    trainer.train()
    trainer.evaluate()
    trainer.save_model("out/final")


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]), int(sys.argv[3]))
