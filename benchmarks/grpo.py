"""The reward of TRL's GRPOTrainer at two sites, beside the same program alone.

    python benchmarks/grpo.py

A Llama of one layer is to count on from a digit: after "7" it should write "8 9 0". It is first
trained on text that mostly miscounts. The reward is the share of right digits. Each run has its own
linear schedule, and is scored by 10,000 new samples of its final model. Sites are real processes
with default settings. They divide a step's two prompts if the program accumulates them.
"""

from __future__ import annotations

import argparse
import itertools
import os
import socket
import sys
import tempfile
from collections.abc import Callable
from multiprocessing.context import ForkProcess
from pathlib import Path
from typing import NamedTuple

import torch
from datasets import Dataset
from tokenizers import Tokenizer, models
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast
from trl import GRPOConfig, GRPOTrainer

import gossamer as gm
from gossamer import cli
from gossamer.integrations import GossamerCallback

STEPS = 200  # of an epoch alone, with two prompts in each
LENGTH = 3  # of a completion


class Job(NamedTuple):
    """A run's sites, and its program's epochs and gradient accumulation."""

    sites: int
    epochs: float
    accumulation: int


JOBS = (Job(1, 1.0, 1), Job(1, 0.5, 1), Job(2, 1.0, 2), Job(2, 1.0, 1), Job(2, 1.3, 1))


def right_digits(prompts: list[str], completion_ids: list[list[int]], **_: object) -> list[float]:
    return [
        sum(digit == (int(prompt) + place) % 10 for place, digit in enumerate(digits, 1)) / LENGTH
        for prompt, digits in zip(prompts, completion_ids, strict=True)
    ]


def pretrained(config: LlamaConfig) -> LlamaForCausalLM:
    model = LlamaForCausalLM(config)
    optimizer, shape = torch.optim.AdamW(model.parameters(), 3e-3), (64, LENGTH + 1)
    for _ in range(100):
        gaps = torch.where(torch.rand(shape) < 0.3, 1, torch.randint(10, shape))
        text = (torch.randint(10, (64, 1)) + gaps.cumsum(1)) % 10
        model(text, labels=text).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return model


def train(folder: str, job: Job, rate: float, seed: int) -> float:
    """Return the mean reward after training."""
    torch.set_num_threads(1)
    torch.manual_seed(seed)
    words = Tokenizer(models.WordLevel({word: n for n, word in enumerate("0123456789_.")}, "_"))
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, pad_token="_", eos_token=".")
    config = LlamaConfig(
        vocab_size=12, hidden_size=32, intermediate_size=64, num_hidden_layers=1,
        num_attention_heads=2, pad_token_id=10, eos_token_id=11, bos_token_id=None,
    )  # fmt: skip
    arguments = GRPOConfig(
        f"{folder}/out", num_train_epochs=job.epochs, learning_rate=rate, seed=seed,
        per_device_train_batch_size=16 // job.accumulation, num_generations=8,
        gradient_accumulation_steps=job.accumulation,
        max_completion_length=LENGTH, use_cpu=True, bf16=False,
        gradient_checkpointing=False, report_to=[], save_strategy="no", disable_tqdm=True,
    )  # fmt: skip
    model, prompts = pretrained(config), list("0123456789") * 1000
    data = Dataset.from_dict({"prompt": prompts[: 2 * STEPS]})
    callbacks = [GossamerCallback(gm.join())] if "GOSSAMER_WORKER" in os.environ else []
    GRPOTrainer(
        model, right_digits, arguments, data, processing_class=tokenizer, callbacks=callbacks
    ).train()
    firsts = torch.tensor([[int(prompt)] for prompt in prompts])
    sampled = model.eval().generate(firsts, do_sample=True, max_new_tokens=LENGTH)
    return sum(right_digits(prompts, sampled[:, 1:].tolist())) / len(prompts)


def site(folder: str, variables: dict[str, str], job: Job, rate: float, seed: int) -> None:
    os.environ.update(variables)
    os.dup2(2, 1)  # the standard output is for the table
    Path(folder, "reward").write_text(f"{train(folder, job, rate, seed):.4f}")


def command(*words: str) -> None:
    sys.argv = ["gossamer", *words]
    os.dup2(2, 1)
    cli.main()


def fork(work: Callable[..., None], *given: object) -> ForkProcess:
    """Start a process without the imports, which take longer than the training."""
    process = ForkProcess(target=work, args=given, daemon=True)
    process.start()
    return process


def measure(job: Job, rate: float, seed: int) -> float:
    sites = job.sites
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    with tempfile.TemporaryDirectory() as folder:
        servers, environments = [], [dict[str, str]()]
        if sites > 1:
            store, out = f"--store={folder}/store", f"--out={folder}/run"
            servers = [
                fork(command, "coordinator", f"--workers={sites}", f"--listen={address}", store),
                fork(command, "syncer", f"--join={address}", "--listen=127.0.0.1:0", out),
            ]
            shared = {"GOSSAMER_COORDINATOR": address, "GOSSAMER_LISTEN": "127.0.0.1:0"}
            shared["GOSSAMER_FOLDER"] = f"{folder}/run"
            environments = [shared | {"GOSSAMER_WORKER": str(n)} for n in range(sites)]
        for process in [fork(site, folder, each, job, rate, seed) for each in environments]:
            process.join()
            if process.exitcode:
                sys.exit("a site has failed")
        for process in servers:
            process.kill()
            process.join()
        return float(Path(folder, "reward").read_text())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rates", type=float, nargs="+", default=[1e-4, 1e-3])
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    given = parser.parse_args()
    print("| rate | sites | epochs | accumulation | mean reward | by seed |")
    print("|--:|--:|--:|--:|--:|---|")
    for rate, job in itertools.product(given.rates, JOBS):
        rewards = [measure(job, rate, seed) for seed in given.seeds]
        mean, each = sum(rewards) / len(rewards), ", ".join(f"{r:.3f}" for r in rewards)
        cells = " | ".join(f"{value:g}" for value in (rate, *job))
        print(f"| {cells} | {mean:.3f} | {each} |", flush=True)


if __name__ == "__main__":
    main()
