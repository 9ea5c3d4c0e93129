"""The cost of restarts on slow links, for four simulated sites with 8B parameters.

    python benchmarks/same_model/restarts.py events
    python benchmarks/same_model/restarts.py hourly --hours 10 [--links F] [--bound]
    SAME_MODEL_DATA=FOLDER python benchmarks/same_model/restarts.py loss

`events` and `hourly` are only timed. A program trains the examples of lost steps again, which a
simulated recipe does not, so that time is added in a second figure. `loss` trains `bert_w128`.

A simulated hour takes about two CPU minutes. `--bound` saves the undisturbed run: it compares with
the time of the steps alone, so the true share is higher.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
from jobs import JOBS, Job
from results import SEEDS, Results
from runs import DEFAULT, Run
from slow_links import LINKS
from table import print_head, print_row

import gossamer as gm
from gossamer.comm.transfers import WEIGHTS_BYTES
from gossamer.sim.faults.settings import CrashAt, Outage
from gossamer.sim.run_state import SimulationSettings

AWAY_S = 30
STEPS = 600
HOUR_S = 3600
LAST_SITE = 3
SYNCER = 4


def _crashes(start: float, *peers: int, loses_disk: bool = False) -> gm.Faults:
    given = {"start": start, "return_after": AWAY_S, "loses_disk": loses_disk}
    return gm.Faults(crashes=[CrashAt(worker=peer, **given) for peer in peers])


EVENTS: dict[str, Callable[[float], gm.Faults]] = {
    "a site restarts": lambda start: _crashes(start, LAST_SITE),
    "a site's link is cut": lambda start: gm.Faults(
        outages=[Outage(worker=LAST_SITE, start=start, duration=AWAY_S)]
    ),
    "the syncer restarts": lambda start: _crashes(start, SYNCER),
    "the first host restarts, with the syncer": lambda start: _crashes(start, 0, SYNCER),
    "a site returns without its disk": lambda start: _crashes(start, LAST_SITE, loses_disk=True),
}


class Shapes:
    """A task of square matrices, for a run that is only timed."""

    unit = "samples"
    units_per_batch = 1

    def __init__(self, count: int = 24, width: int = 1024) -> None:
        self._shapes = [(width, width)] * count

    def build(self) -> torch.nn.Module:
        return torch.nn.ParameterList(torch.empty(shape, device="meta") for shape in self._shapes)

    def loss(self, model: torch.nn.Module, batch: None) -> None: ...
    def train_batch(self, worker: int, step: int) -> None: ...

    def eval_batches(self) -> list[None]:
        return []


class Timed(NamedTuple):
    """A run's seconds, those with its lost steps trained again, and the bytes of catching up."""

    time_s: float
    redone_s: float
    fetched_bytes: float


def timed(method: gm.Method, sites: int, steps: int, **more: Any) -> Timed:
    """Simulate `steps` steps of each site, with no checkpoint after the start."""
    rounds = math.ceil(steps / method.inner_steps)
    training = gm.Training(workers=sites, rounds=rounds, tokens=steps * sites, device="cpu")
    # A simulated syncer would otherwise return with its last merge, for free.
    with patch.object(SimulationSettings, "own_checkpoint_every", 10 * rounds):
        summary = gm.simulate(
            method=method, training=training, numerics="none", measure=gm.Measure(every=0), **more
        ).summary

    def total(name: str) -> float:
        record = summary["records"].get(name, {"count": 0, "mean": 0})
        return record["count"] * record["mean"]

    time_s = summary["time_s"]
    return Timed(time_s, time_s + total("discarded_s") / sites, total(WEIGHTS_BYTES))


def _step_s(job: Job) -> float:
    return (job.step_s - job.optimizer_s) / job.sites + job.optimizer_s


def _timed_job(job: Job, steps: int, faults: gm.Faults) -> Timed:
    method = job.method().with_batch_divisor(job.sites)
    timing = gm.Timing(step_time=_step_s(job), parameters=job.parameters, ranks=job.ranks)
    given = {"task": Shapes(), "network": job.network(), "timing": timing, "faults": faults}
    return timed(method, job.sites, steps, **given)


def print_events(links: dict[str, str]) -> None:
    print_head("link", "event", "adds", "with lost steps", "fetched")
    for link, label in links.items():
        job = JOBS[link]
        calm_s = _timed_job(job, STEPS, gm.Faults()).time_s
        print_row(label, f"none: the run takes {calm_s:.0f} s", "", "", "")
        for event, faults_at in EVENTS.items():
            run = _timed_job(job, STEPS, faults_at(STEPS * _step_s(job) / 2))
            added = (f"{seconds - calm_s:.0f} s" for seconds in run[:2])
            print_row(label, event, *added, f"{run.fetched_bytes / 1e9:.1f} GB")


def print_hourly(links: dict[str, str], hours: int, *, is_bound: bool) -> None:
    reference = "the steps' own speed" if is_bound else "the undisturbed speed"
    print_head("link", f"share of {reference}", "with lost steps")
    for link, label in links.items():
        job = JOBS[link]
        steps = round(hours * HOUR_S / _step_s(job))
        crashes = [
            CrashAt(worker=n % job.sites, start=(n + 0.5) * HOUR_S / job.sites, return_after=AWAY_S)
            for n in range(hours * job.sites)
        ]
        calm_s = steps * _step_s(job) if is_bound else _timed_job(job, steps, gm.Faults()).time_s
        run = _timed_job(job, steps, gm.Faults(crashes=crashes))
        print_row(label, *(f"{calm_s / seconds:.1%}" for seconds in run[:2]))


def print_losses(links: dict[str, str]) -> None:
    results = Results(trains=True)
    rate = results.best_rate("bert_w128", SEEDS[:1])
    print_head("link", "undisturbed", "with a restart")
    for link, label in links.items():
        cells = []
        for case in link, f"restarted site on {link}":
            runs = (Run("bert_w128", 4, DEFAULT, rate=rate, case=case, seed=seed) for seed in SEEDS)
            cells.append(", ".join(f"{results.score(run)['loss']:.3f}" for run in runs))
        print_row(label, *cells)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("table", choices=["events", "hourly", "loss"])
    parser.add_argument("--hours", type=int, default=10)
    parser.add_argument("--links", nargs="+", choices=LINKS, default=LINKS)
    parser.add_argument("--bound", action="store_true")
    given = parser.parse_args()
    links = {link: LINKS[link] for link in given.links}
    if given.table == "events":
        print_events(links)
    elif given.table == "hourly":
        print_hourly(links, given.hours, is_bound=given.bound)
    else:
        print_losses(links)


if __name__ == "__main__":
    main()
