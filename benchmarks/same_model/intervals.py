"""A merge's interval depends on the model's size: simulate the jobs with their true shapes.

    python benchmarks/same_model/intervals.py [JOB ...]

The sites divide the batch. Nothing is trained. Each figure stands beside that of `gossamer plan`.
"""

import math
import sys
from dataclasses import asdict, replace
from typing import NamedTuple

import torch
from jobs import JOBS, Job
from torch import nn

import gossamer as gm
from gossamer.core.metrics import EFFECTIVE_STEPS
from gossamer.lab.plan.estimate import estimate
from gossamer.lab.plan.model import PlannedModel
from gossamer.lab.plan.question import build_question
from gossamer.methods.auto_outer import resolve_outer

ROUNDS_MAX = 12
STEP_TOKENS = 2**20


class Figures(NamedTuple):
    """The steps between merges, the wait for the last merge, and a site's bytes in each step."""

    interval: float
    end_s: float
    step_bytes: float


class TrueShapes(PlannedModel):
    """A job's trained tensors, without storage."""

    def __init__(self, job: Job) -> None:
        super().__init__(job.shape, job.parameters)
        self._shapes = job.tensor_shapes()

    def build(self) -> nn.Module:
        return nn.ParameterList(torch.empty(shape, device="meta") for shape in self._shapes)


def divided_step_s(job: Job) -> float:
    """Return the time of a site's step on its share of the batch; the optimizer's stays whole."""
    return (job.step_s - job.optimizer_s) / job.sites + job.optimizer_s


def simulated(job: Job, rounds_max: int = ROUNDS_MAX, task: gm.Task | None = None) -> Figures:
    """Simulate a job's first rounds and its end, with its own tensors or those of `task`."""
    method = job.method().with_batch_divisor(job.sites)
    rounds = math.ceil(job.steps / method.inner_steps)
    summary = gm.simulate(
        method=resolve_outer(method, job.sites, rounds),
        task=task or TrueShapes(job),
        workers=job.sites,
        rounds=min(rounds, rounds_max),
        network=job.network(),
        timing=replace(job, step_s=divided_step_s(job)).timing(),
        measure=gm.Measure(every=0),
        numerics="none",
    ).summary
    steps = summary["rounds"] * method.inner_steps
    return Figures(
        interval=summary["records"][EFFECTIVE_STEPS]["mean"],
        end_s=summary["records"]["last_merge_s"]["mean"],
        step_bytes=summary["bytes_sent"] / steps,
    )


def planned(job: Job) -> Figures:
    """Return the planner's figures for a job."""
    question = {
        "parameters": asdict(job.shape),
        "lora": job.lora,
        "sites": [{"gpus": f"{job.ranks}xH100"}] * job.sites,
        "network": {"bandwidth": f"{job.bits_per_s:.0f}bit/s", "latency": "20ms"},
        "spread_syncers": job.method().spreads_syncers,
        "step_time": divided_step_s(job),
        "step_tokens": STEP_TOKENS,
        "tokens": job.steps * STEP_TOKENS,
    }
    plan = estimate(build_question(question), "recommended")
    return Figures(plan.effective_steps, plan.end_s, plan.num_bytes / job.steps)


def main() -> None:
    print(
        "| job | steps between merges | the end, s | share of training | MB for a site and step |"
    )
    print("|---|--:|--:|--:|--:|")
    for name in sys.argv[1:] or JOBS:
        job = JOBS[name]
        run, plan = simulated(job), planned(job)
        share = run.end_s / (job.steps * divided_step_s(job))
        print(
            f"| {job.describe()} | {run.interval:.1f} ({plan.interval:.1f}) "
            f"| {run.end_s:.0f} ({plan.end_s:.0f}) | {100 * share:.1f} % "
            f"| {run.step_bytes / 1e6:.0f} ({plan.step_bytes / 1e6:.0f}) |"
        )


if __name__ == "__main__":
    main()
