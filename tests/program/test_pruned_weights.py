"""Weights that a loop prunes once stay zero under masked gradients, and no other zeros are held."""

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from test_several_models import at_two_sites, layer, saved
from torch import Tensor, nn

import gossamer as gm
from gossamer.report.exporting import export_run
from gossamer.training.turn import Turn
from harnesses import engines
from harnesses.joining import coordinator_and_syncers
from harnesses.turns import SECOND, SIZE, added, looping

PRUNING_STEP = 4
FIRST_WEIGHTS = torch.linspace(-1, 1, SIZE)
WIDTH = 64

Change = Callable[[Tensor, int], object]  # of the weights and their gradient, in a step


def prune_once(weight: Tensor, step: int) -> None:
    if step == PRUNING_STEP:
        weight.data[::2] = 0
    weight.grad = (weight.data != 0).to(weight.dtype)


def shrink(weight: Tensor, step: int) -> None:
    """Set small weights to zero, as a proximal step does; all have gradients."""
    if step == PRUNING_STEP:
        weight.data[::2] = 0
    weight.grad = torch.ones_like(weight)


def train(
    change: Change, *, merge_every: int = 3, ranks: int = 1, first: Tensor = FIRST_WEIGHTS
) -> Tensor:
    """Add 0.125 to the second of two vectors in each of four merges, and return that vector."""
    model = nn.ParameterList(first.clone() for _ in range(2))
    steps: dict[nn.Module, int] = {}  # by a rank's model
    last = []

    def step(own: nn.ParameterList) -> None:
        steps[own] = steps.get(own, 0) + 1
        change(own[1], steps[own])
        torch.optim.SGD(own, 0.0).step()
        last.append(own[1].detach().clone())

    with looping(model, step, ranks) as network:
        network.take(Turn(limit=merge_every))
        for _ in range(4):
            network.take(Turn(writes=added(0.125, SECOND), limit=merge_every))
            network.engine.proxy.refresh(None, to_write=False)
    assert all(own.equal(last[-1]) for own in last[-ranks:])
    return last[-1]


@pytest.mark.parametrize(("merge_every", "ranks"), [(3, 1), (4, 1), (24, 1), (3, 2), (4, 2)])
def test_merges_move_only_the_weights_that_are_not_pruned(merge_every: int, ranks: int) -> None:
    weight = train(prune_once, merge_every=merge_every, ranks=ranks)
    assert not weight[::2].any()
    torch.testing.assert_close(weight[1::2], FIRST_WEIGHTS[1::2] + 0.5)


def test_zeros_with_gradients_follow_the_merges_once_that_is_seen() -> None:
    """The first merge comes before the zeros, and their gradients are seen after the second."""
    assert train(shrink)[::2].unique().tolist() == [0.25]


def test_zeros_that_never_had_a_value_get_what_other_sites_have_trained() -> None:
    first = FIRST_WEIGHTS.masked_fill(torch.arange(SIZE) % 2 == 0, 0)
    weight = train(lambda weight, _: prune_once(weight, 0), first=first)
    torch.testing.assert_close(weight, first + 0.5)


def test_a_program_without_bounds_has_no_zeros_held(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engines, "EngineSetup", partial(engines.EngineSetup, project=False))
    assert train(prune_once)[::2].unique().tolist() == [0.375]


def masked_step(model: Any, optimizer: torch.optim.Optimizer, goal: float, *, prunes: bool) -> None:
    if prunes:
        model.weight.data[:, ::2] = 0
    optimizer.zero_grad()
    (model(torch.eye(WIDTH)) - goal).square().mean().backward()
    model.weight.grad[model.weight == 0] = 0
    optimizer.step()


def is_pruned(weight: Tensor) -> bool:
    return bool(weight[:, 1::2].all() and not weight[:, ::2].any())


@pytest.mark.extended
@pytest.mark.parametrize(
    ("method", "ranks"), [("recommended", 1), ("recommended", 2), ("diloco", 1)]
)
def test_the_final_model_has_the_zeros(method: str, ranks: int, tmp_path: Path) -> None:
    def program(join, worker):
        model, num_steps = layer(0, WIDTH), 0
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with join(model=model, optimizer=optimizer) as run:
            while not run.over:
                num_steps += 1
                masked_step(model, optimizer, worker, prunes=num_steps == PRUNING_STEP)
                time.sleep(0.02)  # lest the run end before a merge
                run.step(1.0)
        return model.weight.detach()

    built = gm.build_method(method, {"inner_steps": 3})
    assert all(map(is_pruned, at_two_sites(tmp_path, built, program, rounds=8, ranks=ranks)))


@pytest.mark.extended
@pytest.mark.parametrize("method", ["recommended", "diloco"])
def test_the_zeros_outlast_a_restart(method: str, tmp_path: Path) -> None:
    built = gm.build_method(method, {"inner_steps": 3, "outer": "fixed"})
    with coordinator_and_syncers(tmp_path, built, workers=1, rounds=6) as address:
        for crash_at in (7, None):
            model = layer(0, WIDTH)
            optimizer = torch.optim.SGD(model.parameters(), 0.1)
            given = {"method": built, "folder": tmp_path, "checkpoint_every": 1, "worker": 0}
            with (
                suppress(MemoryError),
                gm.join(address, model=model, optimizer=optimizer, **given) as run,
            ):
                while not run.over:
                    step = run.steps_completed
                    assert step <= PRUNING_STEP or is_pruned(model.weight)
                    if step == crash_at:
                        raise MemoryError
                    masked_step(model, optimizer, 1.0, prunes=step == PRUNING_STEP)
                    run.step(1.0)
            if crash_at and method == "diloco":
                export_run(tmp_path, tmp_path / "early")
                assert set(saved(tmp_path / "early")) == {"weight", "bias"}
    assert is_pruned(saved(tmp_path / "worker-000/model")["weight"])
