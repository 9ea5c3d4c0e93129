"""Two workers average in one phase, with the bits of two."""

from contextlib import AbstractContextManager
from itertools import pairwise
from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch import Tensor

from gossamer.comm.all_reduce import segments
from gossamer.comm.coding import Encoding
from gossamer.comm.collectives import all_reduce_mean, average_survivors
from gossamer.comm.context import Round
from gossamer.errors import CollectiveFailed
from gossamer.runtime.context import WorkerContext
from gossamer.sim.network.links import Network
from harnesses.simulated_workers import run_workers

AVERAGES = ("all_reduce", "survivors", "survivors to another vector")
LATENCY_S = 0.1
# From subnormal numbers on, whose halves are rounded.
VALUES = torch.randn(2, 1001, generator=torch.Generator().manual_seed(0)) * torch.logspace(
    -44, 30, 1001
)
MEAN = VALUES[0] + (VALUES[1] - VALUES[0]) / 2


def averaged(
    average: str, *, values: Tensor = VALUES, seed: int = 0, loss: float = 0.0, **settings: Any
) -> tuple[Tensor, int]:
    """Return both workers' results, and how many latencies they took."""

    async def work(ctx: WorkerContext, round_: Round) -> tuple[Tensor, float]:
        vars(ctx).update(settings)
        mine, began_s = values[ctx.worker].clone(), ctx.now()
        out = torch.zeros_like(mine) if "another" in average else None
        try:
            if average == "all_reduce":
                coding = ctx.encoding.coding("x", mine)
                await all_reduce_mean(ctx, round_.tag("x"), (0, 1), mine, coding)
            else:
                await average_survivors(ctx, round_, "x", mine, out=out)
        except CollectiveFailed:
            assert torch.equal(mine, values[ctx.worker])
        assert out is None or torch.equal(mine, values[ctx.worker])
        return mine if out is None else out, ctx.now() - began_s

    network = Network(latency=f"{LATENCY_S}s", failure_probability=loss, failure_unit="transfer")
    results = run_workers(2, work, network=network, seed=seed).results
    return torch.stack([results[0][0], results[1][0]]), round(results[0][1] / LATENCY_S)


def two_phases() -> AbstractContextManager[object]:
    """Return a context in which two workers average as three do."""
    never = property(lambda _: False, lambda *_: None)
    return patch.object(segments.Pipeline, "has_one_phase", never, create=True)


@pytest.mark.parametrize("average", AVERAGES)
def test_it_takes_one_latency_for_the_values_and_one_to_agree(average: str) -> None:
    one, latencies = averaged(average)
    with two_phases():
        two, latencies_of_two = averaged(average)
    assert one.numpy().tobytes() == two.numpy().tobytes() == 2 * MEAN.numpy().tobytes()
    assert latencies == 2 < latencies_of_two


@pytest.mark.parametrize("average", AVERAGES[:2])
@pytest.mark.parametrize(
    "settings",
    [{"encoding": Encoding("int8")}, {"norm_ratio_max": 3.0}, {"weight": lambda w: w + 1}],
    ids=["codec", "clipping", "weights"],
)
def test_what_might_give_other_bits_keeps_two(average: str, settings: dict[str, Any]) -> None:
    assert averaged(average, **settings)[1] > 2


@pytest.mark.parametrize("average", AVERAGES)
def test_on_a_lossy_link_both_take_the_mean_or_keep_their_own(
    average: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(segments, "PAIR_VALUES_MIN", 100)
    results = [averaged(average, seed=seed, loss=0.3)[0] for seed in range(8)]
    ends = {(torch.equal(r, VALUES), torch.equal(r, MEAN.expand(2, -1))) for r in results}
    assert ends == {(True, False), (False, True)}


def test_a_mean_that_overflows_is_not_adopted() -> None:
    values = torch.tensor([[1.0, -3e38], [2.0, 3e38]])
    assert torch.equal(averaged("all_reduce", values=values)[0], values)


@pytest.mark.extended
@pytest.mark.matrix
@pytest.mark.parametrize("numel", [10**5, 10**7, 10**8, 2 * 10**8, 10**9])
@pytest.mark.parametrize("bandwidth", ["100Mbit/s", "100Gbit/s"])
def test_the_link_rests_no_more_than_in_two_phases(
    numel: int, bandwidth: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The payloads have no values that could be copied to the replica's device.
    monkeypatch.setattr("gossamer.runtime.context.beside_parameters", lambda payload, _: payload)

    async def work(ctx: WorkerContext, round_: Round) -> list[float]:
        times = [ctx.now()]
        await all_reduce_mean(ctx, round_.tag("x"), (0, 1), torch.empty(numel, device="meta"))
        times.append(ctx.now())
        await average_survivors(ctx, round_, "y", torch.empty(numel, device="meta"))
        times.append(ctx.now())
        return [end - start for start, end in pairwise(times)]

    network = Network(bandwidth=bandwidth, latency=f"{LATENCY_S}s")
    one = run_workers(2, work, network=network).results[0]
    with two_phases():
        two = run_workers(2, work, network=network).results[0]
    assert one[0] < two[0]
    assert one[1] < two[1] + LATENCY_S  # its last list follows the last byte


def test_three_workers_get_the_same_bits_from_fewer_messages(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(segments, "SEGMENT_VALUES_MAX", 1024)
    values = torch.randn(3, 20_000, generator=torch.Generator().manual_seed(0))

    async def work(ctx: WorkerContext, round_: Round) -> tuple[bytes, int]:
        mine = values[ctx.worker].clone()
        with patch.object(ctx, "dispatch", wraps=ctx.dispatch) as dispatch:
            await all_reduce_mean(ctx, round_.tag("x"), (0, 1, 2), mine)
        return mine.numpy().tobytes(), dispatch.call_count

    def with_segments(values_max: int) -> tuple[bytes, int]:
        monkeypatch.setattr(segments, "PLAIN_VALUES_MAX", values_max)
        return run_workers(3, work).results[0]

    (mean, messages), (short_mean, short_messages) = map(with_segments, (2048, 1024))
    assert mean == short_mean
    assert messages < 0.6 * short_messages
