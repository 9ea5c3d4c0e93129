"""The manual's table of when four sites pay, from the estimates of `gossamer plan`.

    python benchmarks/when_sites_pay.py

A cell says how many times as fast as one machine the sites reach its loss, in a fine-tuning and
from scratch. It is the middle of the plan's range. Nothing is trained.
"""

from typing import NamedTuple

from gossamer.lab.plan.by_steps import question_by_steps, short_plan

HOSTS = ("a", "b", "c", "d")
STEPS = 1000
LINKS = ("50 Mbit/s", "200 Mbit/s", "1 Gbit/s", "10 Gbit/s")


class Job(NamedTuple):
    """A row: the trained parameters, and an optimizer step's seconds on the GPUs of one site."""

    parameters: str
    step_s: float
    gpus: int


JOBS = (
    Job("40M", step_s=4, gpus=1),
    Job("1B", step_s=1, gpus=8),
    Job("1B", step_s=4, gpus=8),
    Job("8B", step_s=4, gpus=8),
    Job("8B", step_s=30, gpus=8),
)


def cell(job: Job, link: str) -> str:
    values = {"parameters": job.parameters, "network": {"bandwidth": link, "latency": "20ms"}}
    question = question_by_steps(values, steps=STEPS, step_s=job.step_s, hosts=HOSTS, gpus=job.gpus)
    plan = short_plan(question)
    times = [same.times_s for same in plan.same_loss]
    if None in times:
        return "unknown"
    return " / ".join(f"{plan.alone_s / times_s.middle:.1f}" for times_s in times)


def main() -> None:
    print("| trained parameters | a step on one machine |", " | ".join(LINKS), "|")
    print("|--:" * (2 + len(LINKS)) + "|")
    for job in JOBS:
        cells = " | ".join(cell(job, link) for link in LINKS)
        print(f"| {job.parameters} | {job.step_s:g} s | {cells} |")


if __name__ == "__main__":
    main()
