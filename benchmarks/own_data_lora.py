"""Runs docs/how-to/own-data.md between real processes, and compares it with each site alone.

    python benchmarks/own_data_lora.py --out runs/own-data

The recipe and the commands are those of the page, with a loopback address. Each machine is a folder
that has only its own generated rows. Site 1 is paced to a third of the measured speed. A site alone
does the recipe's steps at full speed. Needs `transformers` and `peft`, and downloads the model.
"""

import argparse
import json
import os
import random
import re
import shlex
import shutil
import socket
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean
from typing import Any

import torch

from gossamer.deployment import job_of
from gossamer.recipe.loading import load_recipe

PAGE = (Path(__file__).parents[1] / "docs" / "how-to" / "own-data.md").read_text(encoding="utf-8")
ROWS = (600, 400)
SLOWDOWN = 3
PORTS = {"Holm": "north", "Alder": "old", "Skerry": "fish", "Norby": "coal"}
PARTS = {"bolts": "red", "hinges": "tall", "valves": "steel", "cables": "round"}


def rows_of(site: int) -> str:
    """Return the distinct rows of a ferry office (site 0) or of a warehouse, as JSON Lines."""
    source, rows = random.Random(site), []
    for number in source.sample(range(1000), ROWS[site]):
        name, kind = source.choice(list((PORTS, PARTS)[site].items()))
        prompt, completion = (
            (f"Boat {number} to {name}?", f" Please board at the {kind} pier."),
            (f"Order {number}: {name}", f" are stocked in a {kind} bin upstairs"),
        )[site]
        rows.append(json.dumps({"prompt": prompt, "completion": completion}) + "\n")
    return "".join(rows)


def train_together(out: Path, recipe: str, step_s: float) -> Path:
    """Run the page's commands, and return the folder of the model."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        page = PAGE.replace("10.0.0.1:7700", f"127.0.0.1:{free.getsockname()[1]}")
    lines = re.findall(r"^gossamer (?:prepare|start|export) .*", page, re.MULTILINE)
    prepare, *starts, export = (
        [sys.executable, "-m", *shlex.split(own, comments=True)] for own in lines
    )
    machines = [out / name for name in ("coordinator", "site-0", "site-1")]
    paced = f'[run]\nplay = true\n[timing]\nstep_time = "{SLOWDOWN * step_s:.3f}s"\n'
    for machine, more in zip(machines, ("", "", paced), strict=True):
        machine.mkdir()
        (machine / "my.toml").write_text(recipe + more)
    for site, machine in enumerate(machines[1:]):
        shutil.copy(out / f"rows-{site}.jsonl", machine)
    subprocess.run(prepare, cwd=machines[0], check=True)
    with ExitStack() as stack:
        processes = []
        for machine, command in zip(machines, starts, strict=True):
            shutil.copy(machines[0] / "own-run" / f"{machine.name}.json", machine)
            log = stack.enter_context((machine / "output.txt").open("w"))
            processes.append(subprocess.Popen(command, cwd=machine, stdout=log, stderr=log))
            stack.callback(processes[-1].terminate)
        while None in (codes := [own.poll() for own in processes]) and not any(codes):
            time.sleep(0.5)
    if any(codes):
        sys.exit(f"exit codes {codes}; see {out}/*/output.txt")
    subprocess.run(export, cwd=machines[0], check=True)
    return machines[0] / "model"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, required=True, help="a new folder")
    parser.add_argument("--model", help="in place of the page's")
    options = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    torch.set_num_threads(1)
    out, recipe = options.out, re.findall(r"```toml\n(.*?)```", PAGE, re.DOTALL)[0]
    if options.model:
        recipe = re.sub(r'model = ".*"', f'model = "{options.model}"', recipe)
    out.mkdir(parents=True)
    (out / "my.toml").write_text(recipe)
    sites = range(len(ROWS))
    for site in sites:
        (out / f"rows-{site}.jsonl").write_text(rows_of(site))
    engine = job_of(load_recipe(out / "my.toml")).build_engine()
    engine.weigh_sites()
    task: Any = engine.task

    def show(name: str, losses: list[float]) -> float:
        pooled = fmean(losses, engine.data_weights)
        print(f"| {name} | {losses[0]:.2f} | {losses[1]:.2f} | {pooled:.2f} |", flush=True)
        return pooled

    alone = []
    for replica in engine.new_replicas(len(sites))[1]:
        vectors = replica.parameters, replica.buffers, replica.counters
        if not alone:
            show("before training", [engine.evaluate(*vectors, site).loss for site in sites])
        began_s = time.monotonic()
        engine.train(replica, engine.total_steps)
        step_s = (time.monotonic() - began_s) / engine.total_steps
        losses = [engine.evaluate(*vectors, site).loss for site in sites]
        alone.append(show(f"site {replica.worker} alone", losses))
    model = task.decoder.read(train_together(out, recipe, step_s)).eval()
    with torch.no_grad():
        held_out = map(task.eval_batches_of, sites)
        losses = [fmean(task.loss(model, batch).item() for batch in own) for own in held_out]
    sys.exit(show("together", losses) >= min(alone))


if __name__ == "__main__":
    main()
