"""The transfers of weights before a program's first step and after its last, on simulated links.

They depend on the weights' values, so a small model with real values is timed as a large one.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Any, NamedTuple

import torch
from jobs import Job
from torch import Tensor

from gossamer.comm.best_model import share_best
from gossamer.comm.context import Round
from gossamer.comm.fetched_mean import FinalGroup
from gossamer.comm.final_ema import average_ema
from gossamer.mixing.costs import DISK_BYTE_S
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.shared_start import share_start
from gossamer.testing import run_workers
from gossamer.utils.run_files import EMA_STEPS

WIDTH = 2048
DISTANCE = 0.01  # of a best model or an EMA from the final model, as a share of its norm


class Cost(NamedTuple):
    """The time of a transfer, and the bytes of all sites."""

    time_s: float
    num_bytes: float


class BodyAndHead:
    """A model that is never trained."""

    def __init__(self, head_values: int = 1) -> None:
        self._shapes = [(WIDTH, WIDTH), (head_values,)]

    def build(self) -> torch.nn.Module:
        return torch.nn.ParameterList(map(torch.randn, self._shapes))

    def loss(self, model: torch.nn.Module, batch: None) -> Tensor:
        return torch.zeros(())

    def train_batch(self, worker: int, step: int) -> None: ...

    def eval_batches(self) -> list[None]:
        return [None]


def _cost(job: Job, work: Callable[..., Awaitable[None]], task: BodyAndHead) -> Cost:
    outcome = run_workers(job.sites, work, network=job.network(), timing=job.timing(), task=task)
    assert len(outcome.results) == job.sites, outcome.lost
    return Cost(outcome.time_s, outcome.ledger.total())


def _near(values: Tensor, seed: int) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    return values + DISTANCE * torch.randn(values.shape, generator=generator)


def new_head(job: Job, outputs: int) -> Cost:
    """Return the cost of a start at which each site has drawn its own head.

    The digests are not charged, as a run with a seed computes them too.
    """
    share = outputs * job.shape.dim / job.parameters
    head_values = round(WIDTH**2 * share / (1 - share))

    async def work(ctx: WorkerContext, round_: Round) -> None:
        head = ctx.replica.parameters[-head_values:]
        head.copy_(_near(head, ctx.worker))
        await share_start(ctx, round_.members.workers)

    return _cost(job, work, BodyAndHead(head_values))


class _Charges:
    """Charges a site's arithmetic, at the speed of one core of this machine, and its disk."""

    def __init__(self, ctx: WorkerContext) -> None:
        self._ctx = ctx
        self._disk_s = 0.0
        ctx.end_method()
        ctx.compute = self._compute

    def read(self, values: Tensor) -> Tensor:
        self._disk_s += values.nbytes * DISK_BYTE_S
        return values

    async def _compute(self, work: Callable[..., Any], *given: Any, **named: Any) -> Any:
        self._disk_s = 0.0
        began_s = time.process_time()
        result = work(*given, **named)
        left_s = (time.process_time() - began_s + self._disk_s) * self._ctx.rules.size_scale
        while left_s > 0:
            await asyncio.sleep(min(left_s, 1.0))
            self._ctx.progress.count()  # as a real process does for each tensor
            left_s -= 1.0
        return result


def best_model(job: Job, *, is_everywhere: bool) -> Cost:
    """Return the cost of ending with a best checkpoint, which all sites have or only one."""

    async def work(ctx: WorkerContext, round_: Round) -> None:
        charges = _Charges(ctx)
        body = ctx.replica.layout.slots[0]
        final = ctx.replica.parameters[: body.end].clone()
        ctx.replica.parameters[: body.end] = _near(final, 0 if is_everywhere else ctx.worker)
        await share_best(ctx, round_, float(ctx.worker), {body.name: lambda: charges.read(final)})

    return _cost(job, work, BodyAndHead())


def ema(job: Job) -> Cost:
    """Return the cost of averaging the sites' EMAs."""

    async def work(ctx: WorkerContext, round_: Round) -> None:
        _Charges(ctx)
        replica = ctx.replica
        final = replica.parameters[: WIDTH**2].view(WIDTH, WIDTH)
        replica.ema_shapes = {"ema": (WIDTH, WIDTH)}
        replica.kept = {"ema": _near(final, ctx.worker), EMA_STEPS: torch.tensor(1)}
        await average_ema(FinalGroup(ctx, round_, count()))

    return _cost(job, work, BodyAndHead())
