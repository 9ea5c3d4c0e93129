"""The arithmetic of a round on vectors of several blocks and segments."""

import math
from collections.abc import Callable, Sequence
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from gossamer.comm.all_reduce.segments import SEGMENT_VALUES_MIN, SEGMENTS_MAX
from gossamer.comm.codec import codec_of
from gossamer.comm.coding import Coding
from gossamer.comm.collectives import all_reduce_mean
from gossamer.comm.context import Context, Round, Rules
from gossamer.comm.mixing.merge import mean_of
from gossamer.comm.outer_step import outer_gradient, outer_step
from gossamer.core.process.heartbeat import listening
from gossamer.errors import CollectiveFailed, NonFiniteError, PayloadCorrupt
from gossamer.outer.nesterov import nesterov_step_
from gossamer.runtime.context import WorkerContext
from gossamer.sim.network.links import Network
from gossamer.training import layout
from harnesses.simulated_workers import run_workers
from harnesses.toy_tasks import TinyMLP


def gaussian(*shape: int) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(sum(shape)))


def test_the_outer_step_in_blocks_is_that_of_pytorch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layout, "BLOCK_VALUES", 16)

    async def work(ctx: Context, round_: Round) -> None:
        parameters = ctx.replica.parameters
        point, velocity = parameters + gaussian(len(parameters)), torch.zeros_like(parameters)
        reference = point.clone().requires_grad_()
        optimizer = torch.optim.SGD([reference], lr=0.7, momentum=0.9, nesterov=True)
        for _ in range(2):
            reference.grad = point - parameters
            optimizer.step()
            delta = await outer_gradient(ctx, point)
            await outer_step(ctx, point, velocity, delta, learning_rate=0.7, momentum=0.9)
            torch.testing.assert_close(point, reference.detach())
            assert torch.equal(parameters, point)

    run_workers(1, work, task=TinyMLP())


@pytest.mark.parametrize("position", [0, 20, -1])
def test_an_outer_gradient_that_overflows_in_any_block_ends_its_worker(
    position: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(layout, "BLOCK_VALUES", 16)

    async def work(ctx: Context, round_: Round) -> None:
        ctx.replica.parameters[position] = torch.finfo(ctx.replica.parameters.dtype).max
        with pytest.raises(NonFiniteError, match="outer gradient"):
            await outer_gradient(ctx, -ctx.replica.parameters)

    assert run_workers(1, work, task=TinyMLP()).results == {0: None}


@pytest.mark.extended
@pytest.mark.parametrize("codec", ["none", "int4"])
def test_means_that_are_taken_early_change_no_result_and_leave_nothing_of_a_failure(
    codec: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    values = gaussian(3, SEGMENTS_MAX * SEGMENT_VALUES_MIN)
    means_first: set[bool] = set()
    receive = WorkerContext.recv

    async def work(ctx: Context, round_: Round) -> Tensor:
        mine = values[ctx.worker].clone()
        phases: list[int] = []

        async def noted(src: int, tag: Any, **options: Any) -> Tensor:
            phases.append(tag.phase)
            return await receive(ctx, src, tag, **options)  # type: ignore[arg-type]

        ctx.recv = noted  # type: ignore[method-assign]
        try:
            await all_reduce_mean(ctx, round_.tag("x"), (0, 1, 2), mine, Coding(codec))
        except CollectiveFailed:
            assert torch.equal(mine, values[ctx.worker])
        means_first.add(phases != sorted(phases))
        return mine

    def results(probability: float, seed: int = 0) -> Tensor:
        network = Network(failure_probability=probability, failure_unit="transfer", latency="10ms")
        return torch.stack(list(run_workers(3, work, network=network, seed=seed).results.values()))

    late = results(0.0)
    assert means_first == {False}
    means_first.clear()
    monkeypatch.setattr(WorkerContext, "rules", Rules(takes_means_early=True))
    assert torch.equal(results(0.0), late) and means_first == {True}
    on_lossy_links = [results(0.01, seed) for seed in range(6)]
    assert all(torch.equal(r, late) or torch.equal(r, values) for r in on_lossy_links)
    assert any(torch.equal(result, values) for result in on_lossy_links)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.float16])
@pytest.mark.parametrize("codec", ["int8:64", "int4:64"])
def test_a_mean_stays_encoded_only_if_its_scales_show_that_it_is_finite(
    codec: str, dtype: torch.dtype
) -> None:
    vector = Coding(codec).of(torch.zeros(128, dtype=dtype))
    payload = vector.encode(torch.ones(128, dtype=dtype))
    assert vector.accept(payload) is payload
    vector.take(payload)
    assert torch.equal(vector.values, vector.read(payload))
    for scale in (math.nan, math.inf, -math.inf, 3e4 if dtype is torch.float16 else 1e38):
        payload[2:4].view(torch.bfloat16).fill_(scale)
        with pytest.raises(PayloadCorrupt, match="not finite"):
            vector.accept(payload)
    with pytest.raises(PayloadCorrupt, match="bytes are 128 values"):
        vector.accept(payload[:-1])
    payload[4:] = 0  # the bound is still too large, and the values are not
    vector.take(vector.accept(payload))
    assert not vector.values.any()


def test_a_sparse_mean_with_wrong_indices_is_refused_before_it_is_taken() -> None:
    vector = Coding("topk:0.5").of(torch.zeros(8))
    payload = vector.encode(torch.arange(8.0))
    payload[:16].view(torch.int32)[-1] = 8
    with pytest.raises(PayloadCorrupt, match="indices"):
        vector.accept(payload)


class CountCalls(TorchFunctionMode):
    count = 0

    def __torch_function__(
        self, func: Callable[..., Any], types: object, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        self.count += 1
        return func(*args, **(kwargs or {}))


@pytest.mark.parametrize(
    "loop",
    [
        lambda x, y, z: mean_of([x, y], z),
        lambda x, y, z: nesterov_step_(x, y, z, learning_rate=0.7, momentum=0.9),
        lambda x, y, z: codec_of("int4").encode(x),
    ],
)
def test_a_loop_over_blocks_is_one_call_with_a_heartbeat_for_each_block(
    loop: Callable[..., object],
) -> None:
    vectors = gaussian(3, 5 * layout.BLOCK_VALUES).unbind()
    beats: list[None] = []
    with listening(lambda: beats.append(None)), CountCalls() as calls:
        loop(*vectors)
    assert calls.count == 1 and len(beats) >= 5


@pytest.mark.parametrize("numel", [1 << 19, (3 << 19) + 1])
def test_a_copy_of_a_long_vector_begins_at_a_huge_page(numel: int) -> None:
    values = gaussian(numel)
    copy = layout.copy_of(values)
    assert torch.equal(copy, values) and copy.data_ptr() % (2 << 20) == 0
    slices = [slice(0, 5), slice(7, numel)]
    assert torch.equal(layout.gather(values, slices), torch.cat([values[:5], values[7:]]))
