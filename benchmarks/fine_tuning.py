"""Full fine-tuning of distilgpt2 at 2e-5: how much of the fall in held-out loss a codec keeps.

    python benchmarks/fine_tuning.py --rows diloco:none diloco:int8

Two simulated workers train on the shipped Shakespeare, whose last twentieth is held out. All rows
have the same batches and steps for each worker. Finished rows are kept in `--out`, and are not
run again. Needs `transformers`, and downloads the model.
"""

from __future__ import annotations

import argparse
import json
import lzma
import time
from concurrent.futures import ProcessPoolExecutor
from importlib import resources
from pathlib import Path

import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.sim.listener import NullListener

MODEL = "distilbert/distilgpt2"
ROUNDS, INNER_STEPS, TOKENS = 8, 3, 48
HELD_OUT_SEQUENCES = 32
METHODS = ("diloco", "factored_gossip", "gasloc", "decoupled_diloco")
ROWS = (
    "untrained:none",
    "alone:none",
    "data_parallel:none",
    *(f"{method}:{codec}" for method in METHODS for codec in ("none", "int8", "int4")),
)


class Shakespeare:
    """The pretrained model without dropout, and one sequence in each batch."""

    def __init__(self) -> None:
        from transformers import AutoTokenizer

        packed = (resources.files("gossamer") / "data" / "shakespeare.txt.xz").read_bytes()
        text = lzma.decompress(packed).decode()
        split = len(text) * 19 // 20
        self._training, self._held_out = text[:split], text[split:]
        self._tokenizer = AutoTokenizer.from_pretrained(MODEL)

    def _sequence(self, text: str, seed: int) -> Tensor:
        length = 20 * TOKENS
        generator = torch.Generator().manual_seed(seed)
        start = int(torch.randint(len(text) - length, (), generator=generator))
        return torch.tensor(self._tokenizer(text[start : start + length]).input_ids[1 : TOKENS + 2])

    def build(self) -> nn.Module:
        from transformers import AutoModelForCausalLM

        model: nn.Module = AutoModelForCausalLM.from_pretrained(
            MODEL, attn_pdrop=0.0, embd_pdrop=0.0, resid_pdrop=0.0, use_cache=False
        )
        return model

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        logits = model(batch[:, :-1]).logits
        return nn.functional.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten())

    def train_batch(self, worker: int, step: int) -> Tensor:
        return self._sequence(self._training, 100_000 * worker + step)[None]

    def eval_batches(self) -> list[Tensor]:
        sequences = [self._sequence(self._held_out, seed) for seed in range(HELD_OUT_SEQUENCES)]
        return list(torch.stack(sequences).split(4))


def measure(row: str) -> dict[str, float]:
    """Return the held-out loss and the costs of a row, "METHOD:CODEC"."""
    torch.set_num_threads(1)
    name, _, codec = row.partition(":")
    task = Shakespeare()
    if name == "untrained":
        model = task.build()
        with torch.no_grad():
            losses = torch.stack([task.loss(model, batch) for batch in task.eval_batches()])
        return {"loss": float(losses.mean()), "bytes_sent": 0, "cpu_s": time.process_time()}
    settings: dict[str, object] = {"inner_steps": INNER_STEPS, "codec": codec}
    if name in METHODS:
        settings["outer"] = "auto"
    if name == "decoupled_diloco":
        settings["codec_down"] = codec
    summary = gm.simulate(
        method=gm.build_method("local_sgd" if name == "alone" else name, settings),
        task=task,
        workers=1 if name == "alone" else 2,
        rounds=ROUNDS,
        training=gm.Training(learning_rate=2e-5, schedule="constant", device="cpu"),
        # Fast links, so that a codec changes the values and not the times of merges.
        network=gm.Network(bandwidth="1000 Gbit/s", latency="1 ms"),
        timing=gm.Timing(step_time="1 s"),
        listener=NullListener(),
    ).summary
    costs = {"bytes_sent": summary["bytes_sent"], "cpu_s": time.process_time()}
    return {"loss": summary["eval_loss"], **costs}


def table(results: dict[str, dict[str, float]]) -> str:
    """Return the finished rows in Markdown."""
    lines = ["| method | codec | held-out loss | fall kept | sent |", "|---|---|--:|--:|--:|"]
    for row in dict.fromkeys(row for row in (*ROWS, *results) if row in results):
        name, _, codec = row.partition(":")
        loss, kept = results[row]["loss"], ""
        first, plain = results.get("untrained:none"), results.get(f"{name}:none")
        if codec != "none" and first and plain:
            kept = f"{100 * (first['loss'] - loss) / (first['loss'] - plain['loss']):.1f} %"
        sent = results[row]["bytes_sent"] / 1e9
        lines.append(f"| {name} | {codec} | {loss:.4f} | {kept} | {sent:.1f} GB |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", nargs="*", default=ROWS)
    parser.add_argument("--out", type=Path, default=Path("runs/fine_tuning.jsonl"))
    arguments = parser.parse_args()
    arguments.out.parent.mkdir(parents=True, exist_ok=True)
    arguments.out.touch()

    def finished() -> dict[str, dict[str, float]]:
        return dict(map(json.loads, arguments.out.read_text().splitlines()))

    with ProcessPoolExecutor(1, max_tasks_per_child=1) as pool:  # each row returns its memory
        for row in arguments.rows:
            if row not in finished():
                line = json.dumps([row, pool.submit(measure, row).result()])
                with arguments.out.open("a") as file:
                    print(line, file=file)
                print(line, flush=True)
    print(table(finished()))


if __name__ == "__main__":
    main()
