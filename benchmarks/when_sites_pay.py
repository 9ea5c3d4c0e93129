"""The README's table of when four sites pay, from the estimates of `gossamer plan`.

    python benchmarks/when_sites_pay.py

A cell has the fewest of `LENGTHS` steps with which the sites reach one site's loss in half its
time. They have the default method, one syncer and a divided batch. Nothing is trained.
The lines below the table give the speed-ups of longer and shorter runs, over its cells.
"""

from __future__ import annotations

from statistics import median
from typing import NamedTuple

from gossamer.methods import RECOMMENDED
from gossamer.plan.estimate import alone, estimate
from gossamer.plan.question import build_question

SITES = 4
LENGTHS = (100, 200, 300, 500, 1000, 2000, 3000, 5000, 10_000, 20_000, 30_000, 50_000)
SPEED_UP_LEAST = 2
STEP_TOKENS = 2**20
LINKS = ("50 Mbit/s", "200 Mbit/s", "1 Gbit/s", "10 Gbit/s")


class Job(NamedTuple):
    """A row: the trained parameters, and an optimizer step's seconds on the GPUs of one site."""

    parameters: str
    step_s: float
    gpus: int


JOBS = (
    Job("40M", step_s=4, gpus=1),
    Job("100M", step_s=0.2, gpus=1),
    Job("1B", step_s=1, gpus=8),
    Job("1B", step_s=4, gpus=8),
    Job("8B", step_s=4, gpus=8),
    Job("8B", step_s=30, gpus=8),
)


def speed_up(job: Job, link: str, steps: int, sites: int = SITES) -> float:
    """Return one site's time, divided by that in which the sites reach its loss."""
    settings = {
        "parameters": job.parameters,
        "sites": [{"gpus": f"{job.gpus}xH100"}] * sites,
        "network": {"bandwidth": link, "latency": "20ms"},
        "step_time": job.step_s / sites,
        "step_tokens": STEP_TOKENS,
        "tokens": steps * STEP_TOKENS,
        "spread_syncers": False,
    }
    question = build_question(settings)
    run = estimate(question, RECOMMENDED)
    alone_s = alone(question, question.sites[0]).time_s
    return alone_s / run.equal_loss_time_s


def fewest_steps(job: Job, link: str) -> int | None:
    return next((steps for steps in LENGTHS if speed_up(job, link, steps) >= SPEED_UP_LEAST), None)


def cell(steps: int | None) -> str:
    return f"{steps:,}" if steps else f"over {LENGTHS[-1]:,}"


def main() -> None:
    fewest = {(job, link): fewest_steps(job, link) for job in JOBS for link in LINKS}
    print("| trained parameters | a step on one machine |", " | ".join(LINKS), "|")
    print("|--:" * (2 + len(LINKS)) + "|")
    for job in JOBS:
        cells = " | ".join(cell(fewest[job, link]) for link in LINKS)
        print(f"| {job.parameters} | {job.step_s:g} s | {cells} |")
    print()
    for sites, factor in ((SITES, 5), (SITES, 0.25), (2, 0.25)):
        found = [
            speed_up(job, link, round(factor * steps), sites)
            for (job, link), steps in fewest.items()
            if steps
        ]
        spread = f"{min(found):.1f} to {max(found):.1f}, median {median(found):.1f}"
        print(f"{sites} sites with {factor} times those steps: {spread}")


if __name__ == "__main__":
    main()
