"""The README's table of when four sites pay, from the estimates of `gossamer plan`.

    python benchmarks/when_sites_pay.py

A cell has the fewest of `LENGTHS` steps with which the sites reach one site's loss in half its
time. They have the default method, one syncer and a divided batch. Nothing is trained.
"""

from __future__ import annotations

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


def speed_up(job: Job, link: str, steps: int) -> float:
    """Return one site's time, divided by that in which the sites reach its loss."""
    settings = {
        "parameters": job.parameters,
        "sites": [{"gpus": f"{job.gpus}xH100"}] * SITES,
        "network": {"bandwidth": link, "latency": "20ms"},
        "step_time": job.step_s / SITES,
        "step_tokens": STEP_TOKENS,
        "tokens": steps * STEP_TOKENS,
        "spread_syncers": False,
    }
    question = build_question(settings)
    run = estimate(question, RECOMMENDED)
    alone_s = alone(question, question.sites[0]).time_s
    return alone_s / run.equal_loss_time_s


def cell(job: Job, link: str) -> str:
    for steps in LENGTHS:
        if speed_up(job, link, steps) >= SPEED_UP_LEAST:
            return f"{steps:,}"
    return f"over {LENGTHS[-1]:,}"


def main() -> None:
    print("| trained parameters | a step on one machine |", " | ".join(LINKS), "|")
    print("|--:" * (2 + len(LINKS)) + "|")
    for job in JOBS:
        cells = " | ".join(cell(job, link) for link in LINKS)
        print(f"| {job.parameters} | {job.step_s:g} s | {cells} |")


if __name__ == "__main__":
    main()
