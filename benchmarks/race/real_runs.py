"""One run of the race between real processes, and the figures in its files."""

from __future__ import annotations

import json
import re
import shutil
import time
from pathlib import Path
from typing import Any

import llama
from conditions import CONDITIONS, SITES, STEP_S, Entry
from safetensors import safe_open
from safetensors.torch import load_file
from sites import sites_on


def run(entry: Entry, learning_rate: float, folder: Path) -> list[float]:
    """Run an entry, and return the seconds from each kill until the site called `gm.join` again."""
    condition = CONDITIONS[entry.condition]
    flags = f"--method {entry.written_method} --workers {SITES} --rounds {entry.rounds}"
    flags += f" --set seed={entry.seed}"
    if entry.tokens:
        flags += f" --set train.tokens={entry.tokens}"

    def program(site: int) -> list[str]:
        options = {"method": entry.method, "settings": entry.settings, "seed": entry.seed}
        options |= {"learning_rate": learning_rate, "step_s": STEP_S / condition.speeds[site]}
        return [str(Path(__file__).resolve().with_name("llama_site.py")), json.dumps(options)]

    if folder.exists():  # of an interrupted race
        shutil.rmtree(folder)
    killed = {}
    with sites_on(condition.mbits, folder) as sites:
        sites.start_servers(flags.split(), entry.num_syncers)
        for site in range(SITES):
            sites.start_site(site, program(site))
        sites.wait(lambda: any(folder.glob("steps-*")))
        began = time.monotonic()
        for site, after_s in entry.kills:
            sites.wait(lambda due=began + after_s: time.monotonic() >= due)
            sites.kill_site(site)
            killed[site] = time.monotonic()
            sites.start_site(site, program(site))
        sites.wait()
    return [float((folder / f"ready-{site}.txt").read_text()) - at for site, at in killed.items()]


def figures(entry: Entry, folder: Path) -> dict[str, Any]:
    """Return a finished run's goodput, each site's share of time in steps, and its loss curve.

    A point of the curve is the mean of the sites' weights after a round, at the time when the last
    site had them.
    """
    steps = [
        [json.loads(line) for line in (folder / f"steps-{site}.jsonl").read_text().splitlines()]
        for site in range(SITES)
    ]
    began = min(own[0][0] for own in steps)
    model = llama.make_model(entry.seed)
    curve = [(0.0, llama.held_out_loss(model))]
    for index in range(1, entry.rounds + 1):
        files = sorted(folder.glob(f"snapshot-{index}-*"))
        weights = [load_file(file) for file in files]
        model.load_state_dict(
            {key: sum(w[key] for w in weights) / len(files) for key in weights[0]}
        )
        ended = max(float(safe_open(file, "pt").metadata()["time"]) for file in files)
        curve.append((ended - began, llama.held_out_loss(model)))
    percent = re.findall(r"goodput (\d+)%", (folder / "coordinator.log").read_text())[-1]
    return {
        "goodput": int(percent) / 100,
        "training": [round(sum(b - a for a, b in own) / curve[-1][0], 3) for own in steps],
        "curve": [(round(time_s, 2), round(loss, 4)) for time_s, loss in curve],
    }
