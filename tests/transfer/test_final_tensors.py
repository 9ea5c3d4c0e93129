"""A best model, an EMA and unmerged steps travel as differences, and keep their quality."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.core.files.run_files import EMA_STEPS
from gossamer.decoupled.anchored_average import Anchored, MergeRecord
from gossamer.runtime.ending import final_tensors
from gossamer.runtime.ending.best_model import (
    BestHistory,
    SavedBest,
    find_lost_best,
    share_best,
    share_first,
)
from gossamer.runtime.ending.final_average import average_replicas
from gossamer.sim.faults.settings import CrashAt, Faults
from harnesses.simulated_workers import run_workers

WIDTH = 200
MATRIX = WIDTH * WIDTH
MODEL_BYTES = 4 * 2 * MATRIX
SLOW = gm.Network(bandwidth="10kB/s", deadline=2.0)


class Matrices:
    def __init__(self, count: int = 2) -> None:
        self._count = count

    def build(self) -> nn.Module:
        rows = 2 * WIDTH // self._count
        model = nn.ParameterList(torch.ones(rows, WIDTH) for _ in range(self._count))
        model.register_buffer("statistics", torch.tensor([0.0, 0.0]))
        model.register_buffer("count", torch.tensor([0]))
        return model

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        return sum((matrix * batch).sum() for matrix in model)

    def train_batch(self, worker: int, step: int) -> Tensor:
        return torch.ones(1, WIDTH)

    def eval_batches(self) -> list[Tensor]:
        return [torch.ones(1, WIDTH)]


def noise(seed: int) -> Tensor:
    return torch.randn(2 * MATRIX, generator=torch.Generator().manual_seed(seed))


FINAL = noise(100)


def near(worker: int) -> Tensor:
    return FINAL + 0.1 * noise(worker)


def error(result: Tensor, wanted: Tensor) -> float:
    """Return the distance from the wanted weights, as a share of the final model's."""
    return float(torch.dist(result, wanted) / torch.dist(FINAL, wanted))


def at_all(workers: int, work: Any, **settings: Any) -> tuple[Tensor, float]:
    """Return the result, which is the same at all workers, and the fp32 models that were sent."""

    async def after_method(ctx: Any, round_: Any) -> Tensor:
        ctx.end_method()
        return await work(ctx, round_)

    outcome = run_workers(workers, after_method, **{"task": Matrices()} | settings)
    first, *others = outcome.results.values()
    assert len(outcome.results) == workers - ("faults" in settings)
    assert all(torch.equal(first, other) for other in others)
    return first, outcome.ledger.total() / MODEL_BYTES


def best_of(
    own: Callable[[int], Tensor] = near,
    final: Callable[[int], Tensor] = lambda _: FINAL,
    data_weights: tuple[float, ...] | None = None,
) -> Any:
    """Return the work of workers whose score is their index."""

    async def work(ctx: Any, round_: Any) -> Tensor:
        replica = ctx.replica
        ctx.data_weights = data_weights
        replica.parameters.copy_(own(ctx.worker))
        replica.buffers.copy_(torch.tensor([ctx.worker, -torch.inf]))
        replica.counters.fill_(2**40 + 2 * ctx.worker)
        bases = {s.name: final(ctx.worker)[s.offset : s.end].clone for s in replica.layout.slots}
        best = await share_best(ctx, round_, float(ctx.worker), bases)
        assert replica.buffers.tolist() == [pytest.approx(best.score), -torch.inf]
        assert replica.counters.item() == 2**40 + round(2 * best.score)
        replica.buffers.zero_()
        return replica.parameters.clone()

    return work


@pytest.mark.parametrize("workers", [2, 4])
def test_each_site_gets_the_best_model_in_a_quarter_of_its_bytes(workers: int) -> None:
    result, sent = at_all(workers, best_of())
    assert error(result, near(0)) < 0.01
    assert sent < 0.3 * (workers - 1)


@pytest.mark.parametrize(("offer", "is_missed"), [(3.0, False), (None, True)])
def test_only_a_site_with_an_offer_stands_in_for_a_lost_checkpoint(
    offer: float | None, is_missed: bool
) -> None:
    lost = SavedBest(score=1.0, step=10)

    async def work(ctx: Any, round_: Any) -> SavedBest | None:
        ctx.end_method()
        score, history = (offer, BestHistory()) if ctx.worker else (2.0, BestHistory(0, lost))
        best = await share_best(ctx, round_, score, {})
        return await find_lost_best(ctx, round_, score, history, best)

    assert run_workers(2, work).results == dict.fromkeys(range(2), lost if is_missed else None)


@pytest.mark.parametrize("own", [lambda _: near(0), lambda w: near(w) if w else FINAL])
def test_a_model_that_all_sites_have_is_not_sent(own: Any) -> None:
    result, sent = at_all(2, best_of(own))
    assert torch.equal(result, own(0))
    assert sent < 0.03


@pytest.mark.parametrize(
    ("own", "final"),
    [
        pytest.param(near, lambda _: 100 * FINAL, id="diverged"),
        pytest.param(near, lambda w: near(9 + w), id="unequal bases"),
        pytest.param(lambda w: near(w).relu(), lambda _: FINAL.abs(), id="pruned"),
    ],
)
def test_a_model_that_rounding_would_harm_is_exact(own: Any, final: Any) -> None:
    assert torch.equal(at_all(2, best_of(own, final))[0], own(0))


def test_rounding_keeps_a_clamp() -> None:
    result, sent = at_all(2, best_of(lambda w: near(w).clamp(-1, 1), lambda _: FINAL.clamp(-1, 1)))
    assert result.abs().max() == 1
    assert sent < 0.3


def test_data_weights_give_the_weighted_mean() -> None:
    result, _ = at_all(3, best_of(data_weights=(0.75, 0.0, 0.25)))
    assert error(result, 0.75 * near(0) + 0.25 * near(2)) < 0.015


@pytest.fixture
def eight_batches(monkeypatch: pytest.MonkeyPatch) -> Matrices:
    """Return a task that fills all stages of the pipeline."""
    monkeypatch.setattr(final_tensors, "_VOTE_VALUES", 1)
    monkeypatch.setattr(final_tensors, "FEW_VALUES", WIDTH)
    return Matrices(8)


@pytest.mark.extended
def test_disks_and_all_links_work_at_the_same_time(eight_batches: Matrices) -> None:
    link_s = 2 * MATRIX / 1000  # for a byte of each value
    read_s = link_s / 20  # each of eight bases is read twice
    ends_s = []

    async def work(ctx: Any, round_: Any) -> Tensor:
        reads = []
        thread = asyncio.Lock()

        def final(slot: Any) -> Tensor:
            reads.append(slot)
            return FINAL[slot.offset : slot.end]

        async def compute(function: Any, *given: Any, **named: Any) -> Any:
            async with thread:
                reads.clear()
                result = function(*given, **named)
                await asyncio.sleep(read_s * len(reads))
            return result

        ctx.compute = compute
        ctx.replica.parameters.copy_(near(ctx.worker))
        bases = {slot.name: partial(final, slot) for slot in ctx.replica.layout.slots}
        await share_best(ctx, round_, float(ctx.worker), bases)
        ends_s.append(ctx.now())
        return ctx.replica.parameters

    result, _ = at_all(3, work, task=eight_batches, network=gm.Network(bandwidth="1kB/s"))
    assert error(result, near(0)) < 0.01
    # One after the other: 1 from the source, 0.5 between the others, and 0.8 for the disk.
    assert link_s < max(ends_s) < 1.6 * link_s


@pytest.mark.extended
def test_batches_of_all_kinds_follow_each_other(eight_batches: Matrices) -> None:
    def own(worker: int) -> Tensor:
        matrices = near(worker).view(8, -1)
        matrices[2].relu_()
        if worker != 1:
            matrices[4] = FINAL.view(8, -1)[4]
        return matrices.flatten()

    result, _ = at_all(3, best_of(own, data_weights=(0.5, 0.0, 0.5)), task=eight_batches)
    wanted = (own(0) + own(2)) / 2
    assert (result - wanted).abs().max() < 0.005
    assert torch.equal(result.view(8, -1)[[2, 4]], wanted.view(8, -1)[[2, 4]])


@pytest.mark.extended
@pytest.mark.parametrize("lost", [0, 2])
@pytest.mark.parametrize("at_s", [2.0, 8.0])
def test_the_best_of_the_remaining_sites_wins(
    lost: int, at_s: float, eight_batches: Matrices
) -> None:
    faults = Faults(crashes=(CrashAt(worker=lost, start=at_s),))
    result, _ = at_all(3, best_of(), task=eight_batches, network=SLOW, faults=faults)
    assert error(result, near(0 if lost else 1)) < 0.01


@pytest.mark.extended
def test_lost_messages_are_repeated() -> None:
    lossy = gm.Network(failure_probability=0.2, failure_unit="transfer", deadline=2.0)
    assert error(at_all(3, best_of(), network=lossy)[0], near(0)) < 0.01


def test_only_the_projected_tensors_are_sent() -> None:
    async def work(ctx: Any, round_: Any) -> Tensor:
        parameters = ctx.replica.parameters.copy_(FINAL)
        if ctx.worker:
            parameters[:MATRIX].relu_()
        await share_first(ctx, round_, offers=bool(ctx.worker))
        return parameters

    result, sent = at_all(2, work)
    assert torch.equal(result, torch.cat([FINAL[:MATRIX].relu(), FINAL[MATRIX:]]))
    assert sent < 0.55


def anchored(unmerged_steps: int) -> Anchored:
    unmerged = [unmerged_steps]
    return Anchored(MergeRecord([[(0, 2 * MATRIX)]], 4, [8], unmerged, unmerged, 0), FINAL)


def test_emas_are_averaged_as_differences_also_for_a_site_without_one() -> None:
    async def work(ctx: Any, round_: Any) -> Tensor:
        replica = ctx.replica
        replica.ema_shapes = dict.fromkeys(["second", "first"], (WIDTH, WIDTH))
        if ctx.worker:
            first, second = near(ctx.worker).view(2, WIDTH, WIDTH)
            replica.kept = {"first": first, "second": second, EMA_STEPS: torch.tensor(9)}
        await average_replicas(ctx, round_, False, anchored=anchored(0))
        return torch.cat([replica.kept["first"], replica.kept["second"]]).flatten()

    result, sent = at_all(3, work)
    assert error(result, (near(1) + near(2)) / 2) < 0.015
    assert sent < 1


def test_steps_that_no_syncer_has_merged_are_averaged_as_differences() -> None:
    async def work(ctx: Any, round_: Any) -> Tensor:
        ctx.replica.parameters.copy_(near(ctx.worker))
        await average_replicas(ctx, round_, False, anchored=anchored(2))
        return ctx.replica.parameters

    result, sent = at_all(2, work)
    assert error(result, (near(0) + near(1)) / 2) < 0.015
    assert sent < 0.55
