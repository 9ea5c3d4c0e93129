"""The JS distance between workers: few bytes, close to the exact one, and "mix" if unknown."""

import math
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.comm.context import Context, Round
from gossamer.comm.divergence import js_distance
from gossamer.comm.predictions import group_js_distance
from gossamer.runtime.context import WorkerContext
from gossamer.training.forward_passes import log_probabilities
from harnesses.damage import DAMAGES, Damage, damaging
from harnesses.simulated_workers import run_workers
from harnesses.toy_tasks import TinyMLP


class Given(TinyMLP):
    """Predicts the logits whose index the model's weights are filled with."""

    logits: list[Tensor]

    def predict(self, model: nn.Module, batch: Any) -> Tensor:
        return self.logits[int(next(model.parameters()).max())]


class Wide(TinyMLP):
    def predict(self, model: nn.Module, batch: Any) -> Tensor:
        return super().predict(model, batch).repeat(1, 100)


def agreed_distance(logits: list[Tensor]) -> float:
    """Return the distance of workers with these logits, and check what it has cost."""

    async def work(ctx: Context, round_: Round) -> float:
        ctx.replica.parameters.fill_(ctx.worker)
        distance = await group_js_distance(ctx, round_, round_.members.workers)
        assert ctx.now() < ctx.deadline / 4
        ctx.replica.parameters.zero_()  # the simulator compares the last predictions too
        return distance

    task = Given()
    task.logits = logits
    outcome = run_workers(len(logits), work, task=task)
    assert outcome.ledger.total(kind="predictions") <= 32768 * math.perm(len(logits), 2)
    (distance,) = set(outcome.results.values())
    return distance


@pytest.mark.extended
@pytest.mark.matrix
@pytest.mark.parametrize("shape", [(4, 128, 1000), (20000, 10), (64, 20000)], ids=str)
@pytest.mark.parametrize(("spread", "apart"), [(0, 0.3), (4, 0.01), (4, 3)])
def test_the_distance_of_large_predictions_is_close_to_the_exact_one(
    shape: tuple[int, ...], spread: float, apart: float
) -> None:
    common, *noises = torch.randn(4, *shape, generator=torch.Generator().manual_seed(0))
    later_more = torch.linspace(0.5, 1.5, shape[-2])[:, None]
    logits = [spread * common + apart * later_more * noise for noise in noises]
    exact = js_distance([own.flatten(0, -2).log_softmax(-1) for own in logits])
    assert agreed_distance(logits) == pytest.approx(exact, rel=0.1)


def test_equal_predictions_have_distance_0_and_disjoint_ones_1() -> None:
    certain = torch.eye(200).log()
    assert agreed_distance([certain, certain]) == 0
    assert agreed_distance([certain, certain.flip(0)]) == 1


@pytest.mark.parametrize("other", [(99, 500), (100, 900), (2, 500)], ids=str)
def test_the_distance_of_unlike_probes_is_unknown_at_once(other: tuple[int, int]) -> None:
    assert agreed_distance([torch.zeros(100, 500), torch.zeros(other)]) == math.inf


def test_only_the_chosen_positions_are_copied() -> None:
    terabyte = torch.zeros(1, 1, 2**18).expand(2**10, 2**10, -1)[:, :-1]
    assert log_probabilities(terabyte, 4).shape == (4, 2**18)


@pytest.mark.matrix
@pytest.mark.parametrize("damage", DAMAGES.values(), ids=DAMAGES.keys())
@pytest.mark.parametrize(("task", "phase", "mix2"), [(TinyMLP, 0, "global"), (Wide, 1, "pair")])
def test_all_mix_if_one_does_not_know_the_distance(
    monkeypatch: pytest.MonkeyPatch, damage: Damage, task: type[TinyMLP], phase: int, mix2: Any
) -> None:
    def run(threshold: float | None) -> Tensor:
        method = gm.FactoredGossip(inner_steps=1, mix2=mix2, js_threshold=threshold)
        workers = 2 if mix2 == "pair" else 3
        return gm.simulate(method=method, task=task(), workers=workers, rounds=2).parameters

    faulty = damaging(1, damage, lambda tag: (tag.kind, tag.phase) == ("predictions", phase))
    monkeypatch.setattr(WorkerContext, "dispatch", faulty)
    assert torch.equal(run(1.0), run(None))
