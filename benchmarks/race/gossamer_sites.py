"""A whole run of Gossamer's defaults between real processes; as a script, the program of a site.

The sites start with `gossamer prepare` and `gossamer start`, so each has a syncer, TLS and
checkpoints. Links have the large job's bits for each parameter and step. The coordinator's port is
not shaped, as its traffic does not shrink with the model.
"""

from __future__ import annotations

import json
import os
import re
import signal
import sys
import tempfile
import time
from dataclasses import asdict
from pathlib import Path
from unittest.mock import patch

from heats import MTU, SITES, Heat
from launched import PORT, run_commands, site_commands
from rival_sites import sleep_until
from rival_training import use_one_core
from runs import AWAY_S, KILLS, REAL_STEP_S, Score
from store import RunFailed
from torch import nn
from torch.utils.data import DataLoader, Subset

import gossamer as gm
from gossamer.testing.namespaces import shaped_hosts

# The large job's seconds in a real one. Two cores must compute the steps of all sites in that time,
# and a killed program must restart in `AWAY_S`.
CLOCKS = {
    "bert_w128": 3,
    "scratch_w128": 3,
    "scratch_w256": 2.5,
    "pythia_lora_16": 2,
    "minilm_w384": 1.25,
}
LIMIT = 6  # times one machine's time for the same steps, after which a run is given up
START_S = 600


def site(heat: Heat, epochs: float, seed: int) -> None:
    use_one_core()
    task = heat.alone(epochs).program
    model = task.model(seed)
    optimizer = task.optimizer(model)
    examples = Subset(task.data().train, task.batches(seed).flatten().tolist())
    clock = CLOCKS[heat.task]
    worker = int(os.environ["GOSSAMER_WORKER"])
    killed = Path(f"killed-{worker}")
    kill_step = None
    if killed.exists():
        sleep_until(float(killed.read_text()) + AWAY_S / clock)
    elif heat.is_disturbed and worker in KILLS:
        kill_step = round(KILLS[worker] * task.steps)
    step_s = heat.step_s(worker) / clock
    run = gm.join(model=model, optimizer=optimizer)
    run.accumulation(SITES)  # leaves each site one part of a batch
    loader = DataLoader(examples, task.batch_size // SITES)
    loader, scheduler = run.prepare(loader, task.scheduler(optimizer, task.steps))
    with Path(f"steps-{worker}").open("a", buffering=1) as steps:
        for _ in run.epochs(1):
            for step, batch in enumerate(loader):
                began_s = time.monotonic()
                if step == kill_step:
                    killed.write_text(str(began_s))
                    os.kill(os.getpid(), signal.SIGKILL)
                optimizer.zero_grad()
                loss = task.loss(model, batch)
                loss.backward()
                if task.clip_norm:
                    nn.utils.clip_grad_norm_(model.parameters(), task.clip_norm)
                optimizer.step()
                scheduler.step()
                sleep_until(began_s + step_s)
                print(json.dumps([began_s, time.monotonic(), step_s]), file=steps)
                run.step(loss)
    ended_s = time.monotonic()
    Path(f"end-{worker}.json").write_text(json.dumps([ended_s, task.score(model)]))


def _figures(folder: Path, clock: float) -> Score:
    if re.search(r"\d: path relay", (folder / "log").read_text()):
        raise RunFailed(f"a site has used the relay, which is not shaped: see {folder}")
    ends = [json.loads(path.read_text()) for path in folder.glob("end-*.json")]
    ended_s, scores = zip(*ends, strict=True)
    if scores.count(scores[0]) != SITES:
        raise RunFailed(f"not all sites have ended with one model: see {folder}")
    lines = [line for path in folder.glob("steps-*") for line in path.read_text().splitlines()]
    began_s, done_s, paced_s = zip(*map(json.loads, lines), strict=True)
    return scores[0] | {
        "seconds": round(clock * (max(ended_s) - min(began_s))),
        "ends_s": round(clock * (max(ended_s) - max(done_s))),
        "overrun": round((sum(done_s) - sum(began_s)) / sum(paced_s) - 1, 3),
    }


def launch(heat: Heat, epochs: float, seed: int) -> Score:
    """Return the final score, and the large job's seconds from the first step to that model.

    "ends_s" is their part after the last step. "overrun" is the share by which steps took longer
    than they should, for lack of cores.
    """
    run = heat.simulated(epochs, seed)
    clock = CLOCKS[heat.task]
    mbit = run.scaled_bits_per_s / 1e6 * clock * REAL_STEP_S / run.job.step_s
    limit_s = START_S + LIMIT * run.program.steps * run.job.step_s / clock
    folder = Path(tempfile.mkdtemp(prefix="race-"))
    print(f"links have {mbit:.3f} Mbit/s; the run's files are in {folder}", file=sys.stderr)
    program = [sys.executable, __file__, json.dumps([asdict(heat), epochs, seed])]
    with (
        patch.dict(os.environ, GOSSAMER_LOG="debug"),  # which names each connection's path
        shaped_hosts(SITES, mbit=mbit, mtu=MTU) as hosts,
    ):
        for host in range(SITES):
            hosts.exempt(host, PORT)
        commands = site_commands(hosts, [program] * SITES, folder)
        limit = ["timeout", "--kill-after=60", f"{limit_s:.0f}"]
        try:
            run_commands(hosts, [(host, limit + line) for host, line in commands], folder)
        except SystemExit as failure:
            raise RunFailed(failure.code) from None
        sent = sum(map(hosts.sent_bytes, range(SITES)))
    return _figures(folder, clock) | {"bytes": sent // SITES}


if __name__ == "__main__":
    fields, *more = json.loads(sys.argv[1])
    site(Heat(**fields), *more)
