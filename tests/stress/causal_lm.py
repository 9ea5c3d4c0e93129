"""A Llama of Hugging Face from one recipe, simulated and between processes, with a killed worker.

    python tests/stress/causal_lm.py --seeds 3 --out causal_lm.jsonl

DiLoCo, 4 workers, 2.6M parameters, the shipped tokenizer and text. Worker 1 is killed in its fourth
round and comes back, in the simulator and by `kill -9`. Undisturbed simulations give the spread
over seeds. Prints the held-out loss of each run, and what the last model writes in transformers.
"""

import argparse
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from transformers import AutoModelForCausalLM, AutoTokenizer

from gossamer.report.run_folder import RunFolder

CONFIG = {
    "model_type": "llama", "vocab_size": 2048, "hidden_size": 192, "intermediate_size": 512,
    "num_hidden_layers": 4, "num_attention_heads": 3, "num_key_value_heads": 3,
    "max_position_embeddings": 512,
}  # fmt: skip

RECIPE = """
[task]
name = "causal_lm"
model = "config.json"

[train]
workers = 4
rounds = 30
batch_size = 4
sequence_length = 64
learning_rate = 2e-3
warmup_steps = 20

[method]
name = "diloco"
inner_steps = 20

[measure]
every = 15
samples = 1

[run]
threads = 1
"""

WAYS = {
    "undisturbed": ["train"],
    "simulated": ["train", "--set", 'faults.crashes=[{worker=1, start="10s", return_after="5s"}]'],
    "processes": ["launch"],
}


def run(folder: Path, way: str, seed: int) -> RunFolder:
    """Train in one of the `WAYS`."""
    out = folder / f"{way}-{seed}"
    arguments = [*WAYS[way], str(folder / "r.toml"), "--out", str(out), "--set", f"seed={seed}"]
    with subprocess.Popen([sys.executable, "-m", "gossamer", *arguments]) as process:
        if way == "processes":
            kill_worker(RunFolder(out), process)
    if process.returncode:
        raise SystemExit(process.returncode)
    return RunFolder(out)


def kill_worker(folder: RunFolder, process: subprocess.Popen[bytes]) -> None:
    while len(folder.events("round")) < 3:
        if process.poll() is not None:
            raise SystemExit("the run has ended before a worker could be killed")
        time.sleep(0.1)
    place = next(e["place"] for e in folder.events("started") if e["worker"] == 1)
    os.kill(int(place.removeprefix("process ")), signal.SIGKILL)


def write(model: Path, prompt: str) -> str:
    """What the exported model makes of a prompt in transformers."""
    tokenizer = AutoTokenizer.from_pretrained(model)
    given = tokenizer(prompt, return_tensors="pt")
    settings = {"max_new_tokens": 60, "do_sample": True, "top_k": 20}
    ids = AutoModelForCausalLM.from_pretrained(model).generate(**given, **settings)
    return str(tokenizer.decode(ids[0]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=3, help="seeds of the undisturbed runs")
    parser.add_argument("--out", type=Path, default=Path("causal_lm.jsonl"))
    arguments = parser.parse_args()
    rows = []
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "config.json").write_text(json.dumps(CONFIG))
        (folder / "r.toml").write_text(RECIPE)
        plan = [("undisturbed", seed) for seed in range(arguments.seeds)]
        for way, seed in [*plan, ("simulated", 0), ("processes", 0)]:
            finished = run(folder, way, seed)
            summary = finished.summary()
            row = {key: summary[key] for key in ("eval_loss", "eval_bits_per_byte", "time_s")}
            joined = [e for e in finished.events("joined") if e.get("donor") is not None]
            back = sorted({e["round"] for e in joined})
            rows.append({"seed": seed, "way": way, **row, "back_in_round": back})
            arguments.out.write_text("".join(json.dumps(row) + "\n" for row in rows))
            print(rows[-1], flush=True)
            assert len(back) == (way != "undisturbed")
        print(write(finished.path / "model", "ROMEO.\n"))
    losses = [row["eval_loss"] for row in rows[: arguments.seeds]]
    print(f"undisturbed: {statistics.mean(losses):.4f} ({min(losses):.4f} to {max(losses):.4f})")
    for row in rows[arguments.seeds :]:
        print(f"{row['way']}: {row['eval_loss'] - losses[0]:+.4f} against the same seed")


if __name__ == "__main__":
    main()
