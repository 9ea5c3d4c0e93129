"""A pretrained model is trained by three workers, of which one is slow and one is killed.

    python benchmarks/real_run.py                                      # distilgpt2 from the hub
    python benchmarks/real_run.py --model tiny --device toy --steps 60 # the suite's test device

`gossamer launch` trains with `gasloc` on a JSON Lines file of Shakespeare's speeches. Worker 2 is
paused for two thirds of the time, and worker 1 is killed after the first round. `transformers`
alone then computes the loss of the start and of `gossamer export`, on speeches that are not in the
file. The exit status is 1 unless the loss has fallen and the export is of all three workers.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import lzma
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, GPT2Config, PreTrainedTokenizerFast

import gossamer
from gossamer.report.run_folder import RunFolder

DATA = Path(gossamer.__file__).parent / "data"
TESTS = Path(__file__).resolve().parents[1] / "tests"
GOSSAMER = [sys.executable, "-m", "gossamer"]
WORKERS = 3
KILLED = 1
SLOW = 2
SLOWDOWN = 3
AWAKE_S = 0.1  # of the slow worker, between two pauses
SEQUENCE_LENGTH = 64
HELD_OUT_EVERY = 100  # one speech of so many
HELD_OUT_SEQUENCES = 32

RECIPE = """
[task]
name = "causal_lm"
model = {model}
data = "speeches.jsonl"
eval_sequences = 4
probe_sequences = 1

[train]
workers = {workers}
rounds = {rounds}
batch_size = 1
sequence_length = {sequence_length}
learning_rate = {learning_rate}
device = "{device}"

[method]
name = "gasloc"
inner_steps = {steps}

[run]
threads = 1
"""


def write_speeches(file: Path) -> str:
    """Write the training text, a speech in each line, and return the text that is held out."""
    text = lzma.decompress((DATA / "shakespeare.txt.xz").read_bytes()).decode()
    speeches = [speech for speech in text.split("\n\n") if speech.strip()]
    held_out = speeches[::HELD_OUT_EVERY]
    del speeches[::HELD_OUT_EVERY]
    file.write_text("".join(json.dumps({"text": s}) + "\n" for s in speeches), encoding="utf-8")
    return "\n\n".join(held_out)


def write_tiny_model(folder: Path) -> None:
    """Save a GPT-2 with random weights and the included tokenizer."""
    tokenizer = PreTrainedTokenizerFast(tokenizer_file=str(DATA / "tokenizer.json"))
    tokenizer.eos_token = tokenizer.convert_ids_to_tokens(0)
    config = GPT2Config(
        vocab_size=len(tokenizer), n_embd=32, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0
    )
    torch.manual_seed(0)
    AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    tokenizer.save_pretrained(folder)


def held_out_loss(model: str, text: str) -> float:
    """Return the loss in nats per token, computed without Gossamer."""
    tokens = AutoTokenizer.from_pretrained(model)(text, verbose=False)["input_ids"]
    rows = torch.tensor(tokens[: HELD_OUT_SEQUENCES * SEQUENCE_LENGTH]).view(-1, SEQUENCE_LENGTH)
    with torch.no_grad():
        return float(AutoModelForCausalLM.from_pretrained(model)(rows, labels=rows).loss)


def environment(folder: Path, device: str) -> dict[str, str]:
    """Return variables with which each process of the run knows the device."""
    if device != "toy":
        return dict(os.environ)
    (folder / "sitecustomize.py").write_text("import toy_device\ntoy_device.register()\n")
    paths = [str(folder), str(TESTS), os.environ.get("PYTHONPATH", "")]
    return {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, paths))}


def send(run: RunFolder, worker: int, number: signal.Signals) -> None:
    """Send a signal to the newest process of a worker."""
    *_, place = (event["place"] for event in run.events("started") if event["worker"] == worker)
    with contextlib.suppress(ProcessLookupError):
        os.kill(int(place.removeprefix("process ")), number)


def disturb(run: RunFolder, launcher: subprocess.Popen[bytes]) -> None:
    """Slow one worker down and kill another, from the start of training to its end."""
    is_killed = False
    while launcher.poll() is None:
        time.sleep(AWAKE_S)
        if not any(event["worker"] == SLOW for event in run.events("entry")):
            continue
        if not is_killed and run.events("round"):
            send(run, KILLED, signal.SIGKILL)
            is_killed = True
        try:
            send(run, SLOW, signal.SIGSTOP)
            time.sleep((SLOWDOWN - 1) * AWAKE_S)
        finally:
            send(run, SLOW, signal.SIGCONT)


def measure(folder: Path, arguments: argparse.Namespace) -> bool:
    """Train and export in a folder, print the figures, and return whether the claims hold."""
    held_out = write_speeches(folder / "speeches.jsonl")
    model = arguments.model
    if model == "tiny":
        model = str(folder / "tiny")
        write_tiny_model(Path(model))
    elif Path(model).is_dir():
        model = str(Path(model).resolve())
    recipe = RECIPE.format(
        model=json.dumps(model),
        workers=WORKERS,
        rounds=arguments.rounds,
        sequence_length=SEQUENCE_LENGTH,
        learning_rate=3e-3 if arguments.model == "tiny" else 5e-5,
        device=arguments.device,
        steps=arguments.steps,
    )
    (folder / "recipe.toml").write_text(recipe, encoding="utf-8")

    run = RunFolder(folder / "run")
    began = time.monotonic()
    with subprocess.Popen(
        [*GOSSAMER, "launch", "recipe.toml", "--out", "run"],
        cwd=folder,
        env=environment(folder, arguments.device),
    ) as launcher:
        disturb(run, launcher)
    if launcher.returncode:
        raise SystemExit(f"gossamer launch has ended with exit code {launcher.returncode}")
    seconds = round(time.monotonic() - began)

    output = subprocess.check_output([*GOSSAMER, "export", "run", "--json"], cwd=folder)
    export = json.loads(output)
    before = held_out_loss(model, held_out)
    after = held_out_loss(str(run.path / "export"), held_out)
    died = [event["worker"] for event in run.events("died")]
    holds = after < before and died == [KILLED] and len(export["workers"]) == WORKERS
    figures = {"seconds": seconds, "died": died, "loss_before": before, "loss_after": after}
    print(json.dumps({**figures, "export": export, "holds": holds}))
    return holds


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument(
        "--model", default="distilbert/distilgpt2", help="a name on the hub, a folder, or tiny"
    )
    parser.add_argument("--device", default="cpu", help="cpu, cuda, or toy")
    parser.add_argument("--rounds", type=int, default=5, help="enough for a worker to restart")
    parser.add_argument("--steps", type=int, default=3, help="inner steps in a round")
    parser.add_argument("--out", type=Path, help="a new folder that keeps all files")
    arguments = parser.parse_args()
    if arguments.out is not None:
        arguments.out.mkdir(parents=True)
        return int(not measure(arguments.out.resolve(), arguments))
    with tempfile.TemporaryDirectory(prefix="gossamer-") as folder:
        return int(not measure(Path(folder), arguments))


if __name__ == "__main__":
    sys.exit(main())
