"""The real race's data and pretrained models, and the score of a model that has arrived."""

import csv
import lzma
import shutil
from collections.abc import Sequence
from pathlib import Path

import torch
import transformers
from peft import PeftModel
from race_runs import Result
from torch.nn import functional

from gossamer.tasks.text import shipped_text
from program import train

TRAIN_CHARACTERS = 200_000  # about 120 steps
TEST_CHARACTERS = 25_000
_BATCH = 16


def write_work_folder(jobs: Sequence[str], folder: Path, banking: Path) -> None:
    """Write the program and these jobs' data; fetch their models, as hosts have no internet."""
    for script in Path(train.__file__).parent.glob("*.py"):
        shutil.copy(script, folder)
    data = folder / "data"
    data.mkdir()
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    for job in jobs:
        if job in train.CLASSIFIERS:
            _write_queries(data, banking)
        else:
            _write_plays(data)
        train.tokenizer_of(job)
        train.first_model(job, data)


def _write_queries(data: Path, banking: Path) -> None:
    shutil.copy(banking / "train.csv", data)
    with (banking / "test.csv").open(encoding="utf-8", newline="") as file:
        header, *rows = csv.reader(file)
    with (data / "test.csv").open("w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows([header, *rows[::2]])


def _write_plays(data: Path) -> None:
    plays = lzma.decompress(shipped_text().read_bytes()).decode()
    (data / "train.txt").write_text(plays[:TRAIN_CHARACTERS], "utf-8")
    (data / "test.txt").write_text(plays[-TEST_CHARACTERS:], "utf-8")


def _load(job: str, folder: Path) -> torch.nn.Module:
    if job in train.CLASSIFIERS:
        return transformers.AutoModelForSequenceClassification.from_pretrained(folder)
    if job == "gpt2":
        return transformers.AutoModelForCausalLM.from_pretrained(folder)
    base = transformers.AutoModelForCausalLM.from_pretrained(train.GPT2)
    return PeftModel.from_pretrained(base, folder, is_trainable=True)


@torch.no_grad()
def score(job: str, folder: Path, data: Path) -> Result:
    """Return a saved model's held-out loss and accuracy, and its number of trained parameters."""
    model = _load(job, folder).eval()
    tokenizer = train.tokenizer_of(job)
    examples = train.examples_of(job, tokenizer, data, "test")
    losses = []
    hits = []
    for first in range(0, len(examples), _BATCH):
        batch = tokenizer.pad(examples[first : first + _BATCH], return_tensors="pt")
        targets = batch.pop("labels")
        logits = model(**batch).logits
        if job not in train.CLASSIFIERS:  # each token predicts the next
            logits = logits[:, :-1].flatten(0, 1)
            targets = targets[:, 1:].flatten()
        losses.append(functional.cross_entropy(logits, targets, reduction="none"))
        hits.append(logits.argmax(dim=1) == targets)
    return {
        "loss": round(float(torch.cat(losses).mean()), 4),
        "accuracy": round(float(torch.cat(hits).float().mean()), 4),
        "parameters": sum(each.numel() for each in model.parameters() if each.requires_grad),
    }
