"""Two sites of real torchtitan train on the CPU, and one is killed and returns.

    python tests/stress/torchtitan_sites.py

Each release is installed with pip into a folder of its own. The sites are started as
docs/how-to/torchtitan.md says, by way of `torchtitan_on_cpu.py`, with gradient accumulation,
validation and torchtitan's checkpoints. The reference is what torchtitan itself reads and logs.
"""

import argparse
import json
import math
import os
import random
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from itertools import groupby
from pathlib import Path
from statistics import mean
from typing import Any

import tokenizers
import torch
from safetensors.torch import load_file
from torch.distributed import checkpoint

HERE = Path(__file__).resolve().parent
COMMON = "triton tyro docstring_parser typeguard tensorboard absl-py einops"
PACKAGES = {
    "0.2.2": "",
    "0.3.0": "spmd_types==0.2.3 torch_checkpointing==0.1.1",
    "0.4.0": "spmd_types==0.3.1 torch_checkpointing==0.1.1 torch_remat==0.2.2 attn-gym==0.0.17 "
    "renderers==0.1.12 grain==0.2.18 array-record cloudpickle etils portpicker "
    "importlib_resources zipp openai-harmony openai jiter prime-pydantic-config tiktoken",
}
# Release, method, `train.global_batch`, and the ranks and the degree of tensor parallelism of
# site 0. Site 1 is FSDP2.
CASES = [
    ("0.4.0", "factored_gossip", "grow", 2, 1),
    ("0.4.0", "gasloc", "keep", 1, 1),
    ("0.4.0", "recommended", "auto", 2, 1),
    ("0.3.0", "factored_gossip", "keep", 2, 2),
    ("0.2.2", "diloco", "keep", 2, 1),
]
WEIGHTED_METHOD = "diloco"  # has data weights, and so validates the shared model
INNER_STEPS, ROUNDS = 4, 12
STEPS = INNER_STEPS * ROUNDS
STEP_TOKENS, PEAK_RATE, WARMUP_STEPS = 256, 8e-4, 2
GOSSAMER = [sys.executable, "-m", "gossamer"]
Rows = list[dict[str, Any]]


def install(packages: Path, version: str) -> str:
    """Return the PYTHONPATH of a release. pip adds no dependency, as one would replace torch."""
    wanted = {"common": COMMON, version: f"torchtitan=={version} {PACKAGES[version]}"}
    for name, words in wanted.items():
        stamp = packages / name / "installed.txt"
        if not stamp.exists() or stamp.read_text() != words:
            pip = ["-m", "pip", "install", "-q", "--no-deps", "--upgrade", "--target"]
            subprocess.run([sys.executable, *pip, stamp.parent, *words.split()], check=True)
            stamp.write_text(words)
    return os.pathsep.join(str(packages / name) for name in wanted)


def write_assets(folder: Path) -> None:
    """Write texts and a tokenizer where torchtitan's test configurations look for them."""
    texts, vocabulary = folder / "tests/assets/c4_test", folder / "tests/assets/tokenizer"
    texts.mkdir(parents=True)
    vocabulary.mkdir()
    words, rng = [f"w{index}" for index in range(50)], random.Random(0)
    rows = (json.dumps({"text": " ".join(rng.choices(words, k=45))}) for _ in range(4000))
    (texts / "data.json").write_text("\n".join(rows))
    model = tokenizers.models.WordLevel({word: index for index, word in enumerate(words)}, "w0")
    tokenizer = tokenizers.Tokenizer(model)
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    special = {"bos_token": "[begin]", "eos_token": "[end]"}
    tokenizer.add_special_tokens(list(special.values()))
    tokenizer.save(str(vocabulary / "tokenizer.json"))
    (vocabulary / "tokenizer_config.json").write_text(json.dumps(special))


def torchrun(ranks: int, tensor_degree: int) -> list[str]:
    options = (
        f"-m torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node {ranks}"
    )
    program = [str(HERE / "torchtitan_on_cpu.py"), str(tensor_degree)]
    return ["--listen", "127.0.0.1:0", "--", sys.executable, *options.split(), *program]


def train(folder: Path, path: str, method: str, global_batch: str, first_site: list[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    prepare = (
        f"prepare --method {method}:inner_steps={INNER_STEPS} --workers 2 --rounds {ROUNDS} --out "
        f"files --coordinator {address} --set network.keepalive=40s --set network.deadline=10min "
        f"--set train.global_batch={global_batch}"
    )
    if method == WEIGHTED_METHOD:
        prepare += " --set train.data_weights=equal"
    subprocess.run([*GOSSAMER, *prepare.split()], cwd=folder, check=True, stdout=subprocess.DEVNULL)
    variables = os.environ | {"PYTHONPATH": path, "HF_HOME": str(folder), "HF_HUB_OFFLINE": "1"}
    variables |= {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    parts = {"coordinator": ["--listen", address], "site-0": first_site, "site-1": torchrun(2, 1)}
    with ExitStack() as stack:
        started = []
        for name, words in parts.items():
            log = stack.enter_context((folder / f"{name}.log").open("w"))
            command = [*GOSSAMER, "start", f"files/{name}.json", "--out", name, *words]
            process = subprocess.Popen(command, cwd=folder, env=variables, stdout=log, stderr=log)
            started.append(stack.enter_context(process))
            stack.callback(process.terminate)
        deadline = time.monotonic() + 900
        while (codes := [process.poll() for process in started]) != [0, 0, 0]:
            assert not any(codes) and time.monotonic() < deadline, f"exit codes {codes}"
            time.sleep(0.5)


def rows_of(path: Path, key: str) -> Rows:
    return [row for row in map(json.loads, path.read_text().splitlines()) if key in row]


def by_process(rows: Rows) -> list[Rows]:
    return [list(own) for _, own in groupby(rows, lambda row: row["pid"])]


def check_data(folder: Path, divisor: int) -> str:
    """No batch is read by two sites, and the killed one repeats only what it had not saved."""
    first, second = (
        {
            row["batch"]
            for own in folder.glob(f"site-{site}-rank-*")
            for row in rows_of(own, "batch")
        }
        for site in (0, 1)
    )
    assert first and first.isdisjoint(second), "the sites have read the same data"
    for rank in (0, 1):
        attempts = by_process(rows_of(folder / f"site-1-rank-{rank}.jsonl", "batch"))
        before, after = ([row["batch"] for row in own] for own in attempts)
        position = before.index(after[0]) if after[0] in before else len(before)
        round_batches = 2 // divisor * INNER_STEPS
        assert position > 0 and position % round_batches == 0, f"resumed at batch {position}"
        assert after[: len(before) - position] == before[position:]
        assert set(after).isdisjoint(before[:position])
    return f"killed after batch {len(before)}, went on after batch {position}"


def check_reports(folder: Path, site: int, divisor: int) -> None:
    """The run has torchtitan's losses and tokens, and torchtitan the run's steps and schedule."""
    records = folder / f"site-{site}-rank-0.jsonl"
    journal = rows_of(folder / f"site-{site}/worker-00{site}/metrics.jsonl", "kind")
    steps = rows_of(records, "step")
    assert steps[-1]["step"] == STEPS and steps[-1]["loss"] < steps[0]["loss"] - 1
    for row in steps:
        share = min(
            row["step"] / WARMUP_STEPS, 1, (STEPS + 1 - row["step"]) / (STEPS - WARMUP_STEPS)
        )
        assert math.isclose(row["rate"], PEAK_RATE * share), row
    in_rounds = groupby(steps, lambda row: (row["pid"], math.ceil(row["step"] / INNER_STEPS)))
    means = [(index, mean(row["loss"] for row in own)) for (_, index), own in in_rounds]
    rounds = [event for event in journal if event["kind"] == "round"]
    assert rounds[-1]["round"] == ROUNDS
    for event in rounds:
        logged = [loss for index, loss in means if index == event["round"]]
        assert is_among(event["train_loss"], logged), (event, logged)
    assert rounds[0]["samples_total"] == INNER_STEPS * STEP_TOKENS // divisor, rounds[0]
    validated = [row["held_out"] for row in rows_of(records, "held_out")]
    held_out = [own["loss_sum"] / own["count"] for own in journal if own["kind"] == "held_out"]
    assert held_out and all(is_among(loss, validated) for loss in held_out)


def is_among(loss: float, losses: list[float]) -> bool:
    return any(math.isclose(loss, other, rel_tol=1e-5) for other in losses)


def check_model(folder: Path) -> None:
    """The last checkpoint of torchtitan at each site is the run's model."""
    name = "tok_embeddings.weight"
    (result,) = folder.glob("site-0/worker-000/model/*.safetensors")
    expected = load_file(result)[name]
    for site in (0, 1):
        saved = {name: torch.empty_like(expected)}
        path = folder / f"outputs/checkpoint-site-{site}/step-{STEPS}"
        checkpoint.load(saved, checkpoint_id=path, no_dist=True)
        assert saved[name].equal(expected), f"site {site} has another model"


def check_shared_model(folder: Path) -> None:
    """The sites' validations after step 1, which read the same texts, have the same loss."""
    first, second = (
        rows_of(folder / f"site-{site}-rank-0.jsonl", "held_out")[0]["held_out"] for site in (0, 1)
    )
    assert first == second, f"the sites have validated their own weights: {first}, {second}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--packages", type=Path, default=HERE.parents[1] / "build/torchtitan")
    parser.add_argument("--only", default="", help='part of a case\'s name, as "0.4.0 gasloc"')
    options = parser.parse_args()
    cases = [case for case in CASES if options.only in f"{case[0]} {case[1]}"]
    if not cases:
        parser.error(f"--only: no case has {options.only!r} in its name")
    for version, method, global_batch, *layout in cases:
        path = install(options.packages.resolve(), version)
        folder, began = Path(tempfile.mkdtemp(prefix="torchtitan-")), time.monotonic()
        print(f"{version} {method}, in {folder} (kept if it fails)", flush=True)
        write_assets(folder)
        train(folder, path, method, global_batch, torchrun(*layout))
        divisor = 2 if global_batch == "keep" else 1
        resumed = check_data(folder, divisor)
        for site in (0, 1):
            check_reports(folder, site, divisor)
        check_model(folder)
        if method == WEIGHTED_METHOD:
            check_shared_model(folder)
        print(f"  passed in {time.monotonic() - began:.0f} s: {resumed}", flush=True)
        shutil.rmtree(folder)


if __name__ == "__main__":
    main()
