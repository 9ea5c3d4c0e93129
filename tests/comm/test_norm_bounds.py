"""`norm_ratio_max`: one diverged worker moves the others only so far.

Vectors are constant, so that each part of them has the norm of its value, and means are numbers.
"""

import math

import pytest
import torch
from torch import Tensor

from gossamer.comm.buffers import synchronise_buffers
from gossamer.comm.checks import clipped
from gossamer.comm.collectives import all_reduce_until_complete, average_survivors
from gossamer.comm.context import Context, Round, Tag
from gossamer.comm.neighbours import mix_buffers, mix_neighbours
from gossamer.comm.pairs import average_pair
from gossamer.comm.slow_links.news import News, Row
from gossamer.errors import ConfigError
from gossamer.methods import SGP, AnytimeSGD, DecoupledDiLoCo, DiLoCo, Method, Mu2SGD, Storm
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.simulate import simulate
from harnesses.simulated_workers import run_workers
from harnesses.toy_tasks import TinyMLP

SIZE = 3000


def bounded(ctx: Context, ratio_max: float | None) -> None:
    assert isinstance(ctx, WorkerContext)
    ctx.norm_ratio_max = ratio_max


@pytest.mark.parametrize("average", ["all_reduce", "survivors"])
@pytest.mark.parametrize(
    ("given", "ratio_max", "mean"),
    [
        ([1, 2, 3, 4, 1e6], 2.0, (1 + 2 + 3 + 4 + 6) / 5),  # the median is 3
        ([1e30, 2, 3, 4], 2.0, (6 + 2 + 3 + 4) / 4),  # the lower one is 3; squares overflow fp32
        ([1, 1e6], 3.0, (1 + 3) / 2),
        ([1, 2, 3, 4, 5], 2.0, 3),
        ([0, 0, 6], 2.0, 2),  # nothing to compare with
        ([0, 0, 1e6, 2], None, (1e6 + 2) / 4),
    ],
)
def test_an_average_takes_no_more_of_a_worker_than_the_bound(
    average: str, given: list[float], ratio_max: float | None, mean: float
) -> None:
    async def work(ctx: Context, round_: Round) -> Tensor:
        bounded(ctx, ratio_max)
        mine = torch.full((SIZE,), float(given[ctx.worker]))
        if average == "all_reduce":
            await all_reduce_until_complete(ctx, round_, "x", mine)
        else:
            await average_survivors(ctx, round_, "x", mine)
        return mine

    outcome = run_workers(len(given), work)
    for result in outcome.results.values():
        torch.testing.assert_close(result, torch.full((SIZE,), float(mean)))
    is_clipped = mean != sum(given) / len(given)
    assert (outcome.recorded("clipped_contributions") > 0) == is_clipped


@pytest.mark.parametrize(
    ("given", "mean"),
    [([0.001, 0.002, 0.6], 0.201), ([0.9, 1.1, 1e6], (0.9 + 1.1 + 2.2) / 3)],
    ids=["honest", "diverged"],
)
def test_running_means_near_zero_are_no_sign_of_divergence(given: list[float], mean: float) -> None:
    async def work(ctx: Context, round_: Round) -> Tensor:
        bounded(ctx, 2.0)
        ctx.replica.buffers = torch.full((9,), given[ctx.worker])
        await synchronise_buffers(ctx, round_, round_.members.workers)
        return ctx.replica.buffers

    for result in run_workers(3, work).results.values():
        torch.testing.assert_close(result, torch.full((9,), mean))


def test_pairs_and_neighbours_that_are_too_far_apart_keep_their_own() -> None:
    """0 and 1 mix; 2, which has diverged, mixes with nobody. The sum is conserved."""
    given = [1.0, 2.0, 1e6]

    async def work(ctx: Context, round_: Round) -> list[float]:
        bounded(ctx, 3.0)
        near, far, mixed = (torch.full((SIZE,), given[ctx.worker]) for _ in range(3))
        await average_pair(ctx, round_, "near", near, {0: 1, 1: 0}.get(ctx.worker))
        await average_pair(ctx, round_, "far", far, {1: 2, 2: 1}.get(ctx.worker))
        peers = [(peer, 0.25) for peer in range(3) if peer != ctx.worker]
        await mix_neighbours(ctx, round_, "ring", mixed, peers)
        return [float(vector[0]) for vector in (near, far, mixed)]

    outcome = run_workers(3, work)
    assert outcome.results == {0: [1.5, 1.0, 1.25], 1: [1.5, 2.0, 1.75], 2: [1e6, 1e6, 1e6]}
    assert outcome.recorded("failed_exchanges") == 2 + 4


def test_what_is_counted_or_measured_has_no_norm_to_bound() -> None:
    """A batch norm's counter is an integer; a slow link's seconds are no sign of divergence."""

    async def work(ctx: Context, round_: Round) -> tuple[int, bool]:
        bounded(ctx, 2.0)
        peer = 1 - ctx.worker
        ctx.replica.counters = torch.tensor([3 + 100 * ctx.worker])
        await mix_buffers(ctx, round_, [(peer, 0.5)])
        news = News([], 2)
        news.note(ctx.worker, Row(0, step_s=1.0, exchange_s=100.0 * ctx.worker))
        heard = await news.swap(ctx, round_, "news", peer)
        return int(ctx.replica.counters), heard

    assert run_workers(2, work).results == {0: (103, True), 1: (103, True)}


def test_a_worker_that_sends_a_million_times_too_much_spoils_only_a_run_without_a_bound(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    send = WorkerContext.send

    def diverged(ctx: WorkerContext, dst: int, tag: Tag, payload: Tensor, *rest):  # type: ignore[no-untyped-def]
        if ctx.worker == 2 and tag.phase == 0 and payload.is_floating_point():
            payload = payload * 1e6
        return send(ctx, dst, tag, payload, *rest)

    monkeypatch.setattr(WorkerContext, "send", diverged)

    def final_norm(ratio_max: float | None) -> float:
        method = DiLoCo(inner_steps=2, norm_ratio_max=ratio_max)
        result = simulate(
            method=method, task=TinyMLP(), workers=4, rounds=3, measure=Measure(every=0)
        )
        return float(result.parameters[0].norm())

    assert final_norm(2.0) < 100
    assert final_norm(None) > 1e4


@pytest.mark.parametrize("kind", [SGP, DecoupledDiLoCo, Mu2SGD, AnytimeSGD, Storm])
def test_methods_that_cannot_heed_a_bound_refuse_it(kind: type[Method]) -> None:
    with pytest.raises(ConfigError, match=r"norm_ratio_max: .* leave it out"):
        kind(norm_ratio_max=2.0)
    assert "norm_ratio_max" not in kind().identity()


def test_a_bound_below_the_usual_norm_is_refused() -> None:
    with pytest.raises(ConfigError, match="norm_ratio_max"):
        DiLoCo(norm_ratio_max=1.0)
    assert DiLoCo(norm_ratio_max=2.0).identity()["norm_ratio_max"] == 2.0


def test_vectors_without_storage_are_not_compared() -> None:
    vectors = [torch.empty(3, device="meta")] * 2
    assert clipped(vectors, 2.0) == vectors
    assert not math.isfinite(float(clipped([torch.tensor([math.inf])], None)[0]))
