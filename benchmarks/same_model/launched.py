"""A run between real processes on shaped links; as a script, this file is the program of a site.

Each site is a network namespace, so this needs root. Its link carries as many bits for each value
and step as that of the run's job. The coordinator shares the first site's link.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path

import torch
from runs import REAL_STEP_S, Run, Score
from torch import nn
from torch.utils.data import DataLoader

import gossamer as gm
from gossamer.testing.namespaces import Hosts, shaped_hosts

GOSSAMER = [sys.executable, "-m", "gossamer"]
PORT = 7700  # the coordinator's


def run_commands(hosts: Hosts, lines: list[tuple[int, list[str]]], folder: Path) -> None:
    """Run each command on its host until all have ended; exit if one fails."""
    # The hosts reach only each other.
    environment = os.environ | {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    environment |= {"GLOO_SOCKET_IFNAME": "eth0"}
    environment["SAME_MODEL_DATA"] = str(Path(os.environ.get("SAME_MODEL_DATA", ".")).resolve())
    with ExitStack() as stack:
        log, processes = stack.enter_context((folder / "log").open("a")), []
        for host, line in lines:
            command = [*hosts.inside(host), *line]
            process = subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log)
            processes.append(stack.enter_context(process))
            stack.callback(process.terminate)
        while (codes := {process.poll() for process in processes}) != {0}:
            if any(codes):
                sys.exit(f"a process has failed: see {log.name}")
            time.sleep(0.1)


def site_commands(
    hosts: Hosts,
    programs: list[list[str]],
    folder: Path,
    *,
    settings: str = "",
) -> list[tuple[int, list[str]]]:
    """Prepare a run with these further options, and return its commands with their hosts."""
    address = f"{hosts.address(0)}:{PORT}"
    prepare = f"prepare --workers {len(programs)} --coordinator {address} --out files"
    subprocess.run(
        [*GOSSAMER, *prepare.split(), *settings.split()],
        cwd=folder,
        stdout=subprocess.DEVNULL,
        check=True,
    )
    start = [*GOSSAMER, "start"]
    sites = [(n, [*start, f"files/site-{n}.json", "--", *line]) for n, line in enumerate(programs)]
    return [(0, [*start, "files/coordinator.json"]), *sites]


def launch(run: Run) -> Score:
    """Return the score of the model that the program has after its loop."""
    mbit, folder = run.scaled_bits_per_s / 1e6, Path(tempfile.mkdtemp(prefix="same-model-"))
    run.program.data()  # the sites then find its files
    program = [sys.executable, str(Path(__file__).resolve()), json.dumps(asdict(run))]
    print(f"the run's files are in {folder}", file=sys.stderr)
    with shaped_hosts(run.sites, mbit=mbit, mtu=1500) as hosts:
        run_commands(hosts, site_commands(hosts, [program] * run.sites, folder), folder)
    return dict(json.loads((folder / "score.json").read_text()))


def site(given: Run) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(given.seed)
    task = given.program
    model, examples = task.model(given.seed), task.data().train
    optimizer = task.optimizer(model)
    run = gm.join(model=model, optimizer=optimizer)
    parts = run.accumulation(task.accumulate)
    loader = DataLoader(examples, task.batch_size // task.accumulate, shuffle=True)
    loader, scheduler = run.prepare(loader, task.scheduler(optimizer, task.steps))
    step_s = REAL_STEP_S * parts / task.accumulate
    for _ in run.epochs(int(task.epochs)):
        for number, batch in enumerate(loader):
            if number % parts == 0:
                end_s = time.monotonic() + step_s
                optimizer.zero_grad()
            loss = task.loss(model, batch)
            (loss / parts).backward()
            if (number + 1) % parts == 0:
                if task.clip_norm:
                    nn.utils.clip_grad_norm_(model.parameters(), task.clip_norm)
                optimizer.step()
                scheduler.step()
                time.sleep(max(0, end_s - time.monotonic()))
                run.step(loss)
    if run.worker == 0:
        Path("score.json").write_text(json.dumps(task.judge(model, given.seed)))


if __name__ == "__main__":
    site(Run(**json.loads(sys.argv[1])))
