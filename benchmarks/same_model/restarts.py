"""The cost of restarts on slow links, for four simulated sites with 8B parameters.

    python benchmarks/same_model/restarts.py events [--only SIGTERM] [--steps 600] [--disk 1GB/s]
    python benchmarks/same_model/restarts.py hourly --hours 10 [--links F] [--bound]
    SAME_MODEL_DATA=FOLDER python benchmarks/same_model/restarts.py loss

`events` and `hourly` are only timed. A program trains the examples of lost steps again, which a
simulated recipe does not, so that time is added in a second figure. `loss` trains `bert_w128`.

The rows of `events` run the protocols' own code, but those marked * have a calculated part:

- A stop (`stops.py`) has all the time that it needs to save. With too short a grace period, SIGTERM
  costs what a restart does.
- The arithmetic of the best model and the EMA is measured here, and scaled (`start_and_end.py`).

A simulated hour takes about two CPU minutes. `--bound` saves the undisturbed run: it compares with
the time of the steps alone, so the true share is higher.
"""

import argparse
import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import torch
from jobs import JOBS, Job
from results import SEEDS, Results
from runs import DEFAULT, Run
from slow_links import LINKS
from start_and_end import Cost, best_model, ema, new_head
from stops import with_signal
from table import print_head, print_row

import gossamer as gm
from gossamer.comm.transfers import WEIGHTS_BYTES
from gossamer.core.metrics import EFFECTIVE_STEPS
from gossamer.runtime.membership.settings import FoundingSettings
from gossamer.sim.disks import CHECKPOINT_BYTES, LOG_BYTES, MODEL_BYTES, READ_BYTES
from gossamer.sim.faults.settings import CoordinatorRestart, CrashAt, Outage
from gossamer.sim.simulate import simulate

AWAY_S = 30
STEPS = 600
HOUR_S = 3600
DEADLINE_S = 120.0  # of real runs
MOVE_AFTER_S = 2 * DEADLINE_S
DISK = "250MB/s"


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
    """A run's seconds, those with its lost steps trained again, its catching up and its merges.

    Args:
        disk_s: the time of a mean site's disk, by the names of `gossamer.sim.disks`.
    """

    time_s: float
    redone_s: float
    fetched_bytes: float
    merges: int
    disk_s: dict[str, float]

    @property
    def log_share(self) -> float:
        """The share of the disk's time for writing the update log; workers keep none if calm."""
        return self.disk_s[LOG_BYTES] / self.time_s


def timed(method: gm.Method, sites: int, steps: int, **more: Any) -> Timed:
    """Simulate `steps` steps of each site, as the programs of a real run."""
    rounds = math.ceil(steps / method.inner_steps)
    training = gm.Training(workers=sites, rounds=rounds, tokens=steps * sites, device="cpu")
    given = {"numerics": "none", "measure": gm.Measure(every=0), "as_programs": True}
    summary = simulate(method=method, training=training, **given | more).summary
    if summary["samples"] < 0.999 * steps * sites:
        print(f"the next row is void: {summary['samples']} of {steps * sites} steps were trained")

    def total(name: str) -> float:
        record = summary["records"].get(name, {"count": 0, "mean": 0})
        return record["count"] * record["mean"]

    time_s = summary["time_s"]
    merges = summary["records"][EFFECTIVE_STEPS]["count"]
    redone_s = time_s + total("discarded_s") / sites
    names = CHECKPOINT_BYTES, LOG_BYTES, MODEL_BYTES, READ_BYTES
    rate = more["timing"].disk_bytes_per_s
    disk_s = {name: total(name) / sites / rate for name in names}
    return Timed(time_s, redone_s, total(WEIGHTS_BYTES), merges, disk_s)


def _step_s(job: Job) -> float:
    return (job.step_s - job.optimizer_s) / job.sites + job.optimizer_s


def _timed_job(
    job: Job, steps: int, faults: gm.Faults, method: gm.Method | None = None, **more: Any
) -> Timed:
    method = (method or job.method()).with_batch_divisor(job.sites)
    timing = replace(job, step_s=_step_s(job)).timing()
    given = {"task": Shapes(), "network": job.network(), "timing": timing, "faults": faults}
    return timed(method, job.sites, steps, **given | more)


def _processes_at(job: Job, *sites: int) -> list[int]:
    """Return the peer ids of these sites' workers and syncers."""
    return [*sites, *(job.sites + site for site in sites if site < job.method().num_syncers)]


def _crashes(
    peers: list[int], start: float, away_s: float | None = AWAY_S, **more: Any
) -> list[CrashAt]:
    return [CrashAt(worker=peer, start=start, return_after=away_s, **more) for peer in peers]


class Events:
    """The events of one job; each returns the cells of its row."""

    def __init__(self, job: Job, steps: int) -> None:
        self._job = job
        self._run = partial(_timed_job, job, steps)
        self._halfway_s = steps * _step_s(job) / 2
        self._early_s = self._halfway_s / 3  # leaves time for a long absence
        self._last = job.sites - 1
        self.calm = self._run(gm.Faults())
        self.writing_s = self.calm.disk_s[MODEL_BYTES]

    def rows(self) -> dict[str, Callable[[], list[str]]]:
        job = self._job
        site = _processes_at(job, self._last)
        return {
            "a site restarts": partial(self._restart, site),
            "a site returns without its disk": partial(self._restart, site, loses_disk=True),
            "a syncer restarts": partial(self._restart, [job.sites]),
            "the first host restarts": partial(self._restart, _processes_at(job, 0)),
            "a site's link is cut": self._cut_link,
            "SIGTERM of a site *": partial(self._stop, [self._last]),
            "Ctrl-C and --resume *": partial(self._stop, list(range(job.sites))),
            "a site is lost for good": self._loss,
            "the first host is lost for good, and the run moves *": self._move,
            "a lone syncer starts on its own machine": self._remote_syncer,
            "a new head of 77 classes, without a seed": lambda: _cells(new_head(job, 77)),
            "a new head for the vocabulary": lambda: _cells(new_head(job, job.shape.vocab_size)),
            "a best model that all sites have *": lambda: _cells(
                best_model(job, is_everywhere=True)
            ),
            "a best model that one site has *": lambda: _cells(
                best_model(job, is_everywhere=False)
            ),
            "an EMA *": lambda: _cells(ema(job)),
        }

    def _restart(self, peers: list[int], **more: Any) -> list[str]:
        faults = gm.Faults(crashes=_crashes(peers, self._halfway_s, **more))
        return _compared(self._run(faults), self.calm)

    def _cut_link(self) -> list[str]:
        outage = Outage(worker=self._last, start=self._halfway_s, duration=AWAY_S)
        return _compared(self._run(gm.Faults(outages=[outage])), self.calm)

    def _stop(self, sites: list[int]) -> list[str]:
        def run(exit_s: float) -> Timed:
            crashes = _crashes(_processes_at(self._job, *sites), exit_s, AWAY_S)
            return self._run(gm.Faults(crashes=crashes))

        return _compared(with_signal(run, sites, self._early_s), self.calm)

    def _lost_site(self) -> list[CrashAt]:
        return _crashes(_processes_at(self._job, self._last), self._early_s, None)

    def _loss(self) -> list[str]:
        return _compared(self._run(gm.Faults(crashes=self._lost_site())), self.calm)

    def _move(self) -> list[str]:
        """The last site plays the lost host, so that a lone syncer returns at one that is left."""
        job = self._job
        others = list(range(self._last))
        network = job.network().model_copy(update={"deadline": DEADLINE_S})
        founding = FoundingSettings(retire_after=1.0)  # the launcher drains the lost site

        def run(exit_s: float) -> Timed:
            away_s = exit_s + AWAY_S - self._early_s
            coordinator = CoordinatorRestart(start=self._early_s, duration=away_s, loses_store=True)
            crashes = self._lost_site()
            stopped = _processes_at(job, *others)
            if job.method().num_syncers == 1:
                stopped = others
                crashes += _crashes([job.sites], self._early_s, away_s, loses_disk=True)
            crashes += _crashes(stopped, exit_s, AWAY_S)
            faults = gm.Faults(crashes=crashes, coordinator_restarts=[coordinator])
            return self._run(faults, network=network, founding=founding)

        return _compared(with_signal(run, others, self._early_s + MOVE_AFTER_S), self.calm)

    def _remote_syncer(self) -> list[str]:
        """Compare with a syncer there that has its first weights already."""
        method = gm.build_method("recommended", {"syncers": 1, "syncers_at": "coordinator"})
        run = partial(self._run, gm.Faults(), method)
        started, prepared = run(), run(as_programs=False)
        return _compared(started, prepared._replace(time_s=prepared.time_s + self.writing_s))


def _compared(run: Timed, calm: Timed) -> list[str]:
    added = [f"{seconds - calm.time_s:.0f} s" for seconds in (run.time_s, run.redone_s)]
    shares = [f"{share:.1%}" for share in (run.merges / calm.merges, run.log_share)]
    return [*added, f"{run.fetched_bytes / 1e9:.1f} GB", *shares]


def _cells(cost: Cost) -> list[str]:
    return [f"{cost.time_s:.0f} s", "", f"{cost.num_bytes / 1e9:.1f} GB", "", ""]


def print_events(jobs: dict[str, Job], steps: int, words: list[str]) -> None:
    print_head("link", "event", "adds", "with lost steps", "fetched", "merges", "log's disk time")
    for label, job in jobs.items():
        events = Events(job, steps)
        times = f"{events.calm.time_s:.0f} s, of which {events.writing_s:.0f} s to write the model"
        print_row(label, f"none: the run takes {times}", *[""] * 5)
        for name, cells in events.rows().items():
            if any(word in name for word in words):
                print_row(label, name, *cells())


def print_hourly(jobs: dict[str, Job], hours: int, *, is_bound: bool) -> None:
    reference = "the steps' own speed" if is_bound else "the undisturbed speed"
    print_head("link", f"share of {reference}", "with lost steps", "log's disk time")
    for label, job in jobs.items():
        steps = round(hours * HOUR_S / _step_s(job))
        crashes = []
        for n in range(hours * job.sites):
            crashes += _crashes(_processes_at(job, n % job.sites), (n + 0.5) * HOUR_S / job.sites)
        calm_s = steps * _step_s(job) if is_bound else _timed_job(job, steps, gm.Faults()).time_s
        run = _timed_job(job, steps, gm.Faults(crashes=crashes))
        print_row(
            label, *(f"{calm_s / seconds:.1%}" for seconds in run[:2]), f"{run.log_share:.1%}"
        )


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
    parser.add_argument("--steps", type=int, default=STEPS)
    parser.add_argument("--only", nargs="+", default=[""], help="words in the events' names")
    parser.add_argument("--disk", default=DISK)
    given = parser.parse_args()
    links = {link: LINKS[link] for link in given.links}
    jobs = {label: replace(JOBS[link], disk=given.disk) for link, label in links.items()}
    if given.table == "events":
        print_events(jobs, given.steps, given.only)
    elif given.table == "hourly":
        print_hourly(jobs, given.hours, is_bound=given.bound)
    else:
        print_losses(links)


if __name__ == "__main__":
    main()
