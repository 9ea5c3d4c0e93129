"""The transfers of weights before a program's first step and after its last, on simulated links.

They depend on the weights' values, so a small model with real values is timed as a large one.
"""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
from jobs import Job
from torch import Tensor

from gossamer.comm.codec.kernels import load_kernels
from gossamer.comm.context import Round
from gossamer.core.files.run_files import EMA_STEPS
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.ending.best_model import share_best
from gossamer.runtime.ending.final_ema import average_ema
from gossamer.runtime.ending.final_group import FinalGroup
from gossamer.runtime.ending.final_tensors import FinalTensor
from gossamer.runtime.transfer.shared_start import share_start

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests"))
from harnesses.simulated_workers import run_workers

WIDTH = 1024
MATRICES = 32  # one for each batch in which 8B parameters travel
RANKS_BYTE_S = 0.5e-9  # an estimate, for gloo between the ranks of one machine
DISTANCE = 0.01  # of a best model or an EMA from the final model, as a share of its norm


class Cost(NamedTuple):
    """The time of a transfer, and the bytes of all sites."""

    time_s: float
    num_bytes: float


class Untrained:
    """A model that is never trained."""

    def __init__(self, shapes: list[tuple[int, ...]]) -> None:
        self._shapes = shapes

    def build(self) -> torch.nn.Module:
        return torch.nn.ParameterList(map(torch.randn, self._shapes))

    def loss(self, model: torch.nn.Module, batch: None) -> Tensor:
        return torch.zeros(())

    def train_batch(self, worker: int, step: int) -> None: ...

    def eval_batches(self) -> list[None]:
        return [None]


def _cost(job: Job, work: Callable[..., Awaitable[None]], task: Untrained) -> Cost:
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
    head_values = round(4 * WIDTH**2 * share / (1 - share))

    async def work(ctx: WorkerContext, round_: Round) -> None:
        head = ctx.replica.parameters[-head_values:]
        head.copy_(_near(head, ctx.worker))
        await share_start(ctx, round_.members.workers)

    return _cost(job, work, Untrained([(4 * WIDTH, WIDTH), (head_values,)]))


class _Charges:
    """Charges the work of each site's rank 0, which does one thing at a time.

    That is its arithmetic, at the speed of one core of this machine, its disk, and its copies from
    and to the other ranks. With spare cores, PyTorch's part of the arithmetic would be faster.
    """

    def __init__(self, job: Job) -> None:
        self._job = job
        self._copies_s = 0.0  # in the present computation

    def cost(self, work: Callable[..., Awaitable[None]], *, is_base_on_disk: bool) -> Cost:
        """Return the cost of `work` at all sites."""
        ranks_byte_s = RANKS_BYTE_S * (1 - 1 / self._job.ranks)
        disk_byte_s = 1 / self._job.timing().disk_bytes_per_s
        base_byte_s = disk_byte_s if is_base_on_disk else ranks_byte_s

        async def charged_work(ctx: WorkerContext, round_: Round) -> None:
            ctx.end_method()
            ctx.compute = partial(self._compute, ctx, asyncio.Lock())
            await work(ctx, round_)

        load_kernels(self._job.parameters)
        with patch.multiple(
            FinalTensor,
            read_own=self._with_copy(FinalTensor.read_own, ranks_byte_s),
            read_base=self._with_copy(FinalTensor.read_base, base_byte_s),
            write=self._with_copy(FinalTensor.write, ranks_byte_s),
        ):
            return _cost(self._job, charged_work, Untrained([(WIDTH, WIDTH)] * MATRICES))

    def _with_copy(self, method: Callable[..., Any], byte_s: float) -> Callable[..., Any]:
        def charged(tensor: FinalTensor, *given: Tensor) -> Any:
            self._copies_s += tensor.numel * tensor.dtype.itemsize * byte_s
            return method(tensor, *given)

        return charged

    async def _compute(
        self,
        ctx: WorkerContext,
        thread: asyncio.Lock,
        work: Callable[..., Any],
        *given: Any,
        **named: Any,
    ) -> Any:
        async with thread:
            self._copies_s = 0.0
            began_s = time.thread_time()
            result = work(*given, **named)
            left_s = (time.thread_time() - began_s + self._copies_s) * ctx.rules.size_scale
            while left_s > 0:
                await asyncio.sleep(min(left_s, 1.0))
                ctx.progress.count()  # as a real process does for each block
                left_s -= 1.0
        return result


def best_model(job: Job, *, is_everywhere: bool) -> Cost:
    """Return the cost of ending with a best checkpoint, which all sites have or only one."""

    async def work(ctx: WorkerContext, round_: Round) -> None:
        replica = ctx.replica
        final = replica.parameters.clone()
        replica.parameters.copy_(_near(final, 0 if is_everywhere else ctx.worker))
        bases = {slot.name: final[slot.offset : slot.end].detach for slot in replica.layout.slots}
        await share_best(ctx, round_, float(ctx.worker), bases)

    return _Charges(job).cost(work, is_base_on_disk=True)


def ema(job: Job) -> Cost:
    """Return the cost of averaging the sites' EMAs."""

    async def work(ctx: WorkerContext, round_: Round) -> None:
        replica = ctx.replica
        matrices = _near(replica.parameters, ctx.worker).view(-1, WIDTH, WIDTH)
        kept = {f"ema.{index}": matrix for index, matrix in enumerate(matrices)}
        replica.ema_shapes = dict.fromkeys(kept, (WIDTH, WIDTH))
        replica.kept = kept | {EMA_STEPS: torch.tensor(1)}
        await average_ema(FinalGroup(ctx, round_, count()))

    return _Charges(job).cost(work, is_base_on_disk=False)
