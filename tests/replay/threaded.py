"""Simulated runs that compute as the processes of large models do: beside the loop, for a while."""

import asyncio
import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
from taped import Taped, tape_simulations
from torch import Tensor

from gossamer.cluster.job import Job
from gossamer.comm.context import Context, MethodState
from gossamer.methods import METHODS, LocalSGD
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.membership.spec import SharedSettings
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import simulate
from gossamer.training.settings import Training
from harnesses.toy_tasks import TinyMLP


class Racing(LocalSGD):
    """A user's method whose result depends on the order of its tasks, and on the clock."""

    async def run(self, ctx: Context, state: MethodState) -> None:
        order: list[float] = []

        async def pass_on(round_: Any) -> None:
            for step in range(4):
                tag = round_.tag("mix", step=step)
                ctx.send((ctx.worker + 1) % 3, tag, await ctx.compute(start.clone))
                theirs = await ctx.recv((ctx.worker - 1) % 3, tag)
                order.append(float(await ctx.compute(theirs.mean)) + ctx.now())

        async def train() -> None:
            for _ in range(self.inner_steps):
                await ctx.train(1)
                order.append(await ctx.compute(float, 1))

        async for round_ in ctx.rounds(state):
            start = ctx.replica.parameters.clone()
            await asyncio.gather(pass_on(round_), train())
            ctx.replica.parameters[0] = sum(n * value for n, value in enumerate(order)) % 1


@dataclass(frozen=True)
class Case:
    method: str
    settings: dict[str, Any]
    workers: int = 3
    seed: int = 0

    def job(self) -> Job:
        return Job(
            method={**METHODS, "racing": Racing}[self.method](inner_steps=3, **self.settings),
            task=TinyMLP(num_hidden=8),
            training=Training(workers=self.workers, rounds=4, learning_rate=0.02),
            settings=SharedSettings(seed=self.seed),
        )


CASES = {
    "diloco": Case("diloco", {"codec": "int8"}),
    "diloco-pair": Case("diloco", {}, workers=2),
    "factored": Case("factored_gossip", {"mix1": "global", "mix2": "pair"}),
    # With this seed, training ends between a failed vote and the next attempt in 0.3.0.
    "streaming": Case("streaming_diloco", {"fragments": 2, "due_steps": 1}, seed=7),
    "gasloc": Case("gasloc", {"local_steps": "by_time"}),
    "ad-psgd": Case("ad_psgd", {}),
    "async": Case("async_diloco", {}),
    "decoupled": Case("decoupled_diloco", {"fragments": 2, "due_steps": 1}),
    "racing": Case("racing", {}),
}
COMPUTE = WorkerContext.compute


def with_empty_calls(seed: int) -> Any:
    chance = random.Random(seed)

    async def compute(ctx: WorkerContext, *args: Any, **kwargs: Any) -> Any:
        for _ in range(chance.randrange(3)):
            await COMPUTE(ctx, int)
        return await COMPUTE(ctx, *args, **kwargs)

    return compute


async def without_call(ctx: WorkerContext, work: Callable[..., Any], *args: Any, **kw: Any) -> Any:
    return work(*args, **kw)


def cut_into_segments(patch: pytest.MonkeyPatch) -> None:
    """Have averages of tiny models go in several segments, in a run and in its replay."""
    patch.setattr("gossamer.comm.all_reduce.segments.SEGMENT_VALUES_MIN", 20)


def run_threaded(job: Job, folder: Path) -> Tensor:
    """Leave the tapes of a run with a crash and lost messages; return the workers' parameters."""
    chance, part = random.Random(job.seed), Taped.part

    def threaded_part(taped: Taped, ctx: WorkerContext, **about: Any) -> Any:
        thread = asyncio.Lock()

        async def in_thread(work: Callable[[], Any]) -> Any:
            result = work()
            async with thread:
                await asyncio.sleep(chance.choice([1e-4, 1e-3, 0.03]) * chance.random())
            return result

        async def own_gradient(gradient: Any = ctx._trainer.gradient) -> Any:
            shared, report = await gradient()  # simulated peers reuse it while its event is held
            return shared.clone(), report

        vars(ctx._trainer)["gradient"] = own_gradient
        ctx._in_thread = in_thread
        ctx.needed_ahead = lambda: chance.choice([0, 0, 0, 1 << 20])
        ctx.rules = replace(ctx.rules, takes_means_early=True)
        return part(taped, ctx, beside=True, **about)

    fails = not isinstance(job.method, Racing)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Taped, "part", threaded_part)
        tape_simulations(patch, Taped(folder))
        return simulate(
            method=job.method, task=TinyMLP(num_hidden=8), training=job.training, seed=job.seed,
            network=Network(
                bandwidth="10Mbit/s", latency=0.002, deadline=job.deadline_s,
                failure_probability=0.03 * fails,
            ),
            faults=Faults(crashes=[CrashAt(worker=1, start=0.4, return_after=0.1)] * fails),
            timing=Timing(speeds=(1.0, 0.6, 1.3)[: job.training.workers]),
        ).parameters  # fmt: skip
