"""One run of the race between real processes, and the figures in its files."""

from __future__ import annotations

import json
import re
import shutil
import time
from pathlib import Path
from typing import Any

from conditions import CONDITIONS, SITES, STEP_S, Entry
from sites import sites_on


def run(entry: Entry, learning_rate: float, folder: Path) -> list[float]:
    """Run an entry, and return the seconds from each kill until the site called `gm.join` again."""
    condition = CONDITIONS[entry.condition]
    flags = f"--method {entry.written_method} --workers {SITES} --set seed={entry.seed}"

    def program(site: int) -> list[str]:
        options = {
            "method": entry.method,
            "settings": entry.settings,
            "seed": entry.seed,
            "steps": entry.steps,
            "learning_rate": learning_rate,
            "micro_batch_s": STEP_S / condition.speeds[site],
        }
        return [str(Path(__file__).resolve().with_name("llama_site.py")), json.dumps(options)]

    if folder.exists():  # of an interrupted race
        shutil.rmtree(folder)
    killed = {}
    with sites_on(condition.mbits, folder) as sites:
        sites.start_servers(flags.split(), entry.num_syncers)
        for site in range(SITES):
            sites.start_site(site, program(site))
        sites.wait(lambda: any(folder.glob("batches-*")))
        began = time.monotonic()
        for site, after_s in entry.kills:
            sites.wait(lambda due=began + after_s: time.monotonic() >= due)
            sites.kill_site(site)
            killed[site] = time.monotonic()
            sites.start_site(site, program(site))
        sites.wait()
    return [float((folder / f"ready-{site}.txt").read_text()) - at for site, at in killed.items()]


def figures(folder: Path) -> dict[str, Any]:
    """Return a finished run's goodput, each site's micro-batches, and its time and final loss.

    The time lasts from the first step until all sites have the final model.
    """
    starts = [(folder / f"batches-{site}.txt").read_text().split() for site in range(SITES)]
    ends = [json.loads((folder / f"end-{site}.json").read_text()) for site in range(SITES)]
    losses = {end["loss"] for end in ends}
    if len(losses) > 1:
        raise RuntimeError(f"the sites ended with different models: see {folder}")
    began_s = min(float(own[0]) for own in starts)
    ended_s = max(end["ended_s"] for end in ends)
    percent = re.findall(r"goodput (?:of )?(\d+)%", (folder / "coordinator.log").read_text())[-1]
    return {
        "goodput": int(percent) / 100,
        "micro_batches": [len(own) for own in starts],
        "time_s": round(ended_s - began_s, 1),
        "loss": round(losses.pop(), 4),
    }
