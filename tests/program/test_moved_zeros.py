"""A run warns if its merges undo pruning that the loop does not repeat, and of no other zeros."""

import time
from collections.abc import Callable
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from test_several_models import at_two_sites, layer
from torch import Tensor, nn

import gossamer as gm
from gossamer.program.state import moved_zeros
from gossamer.training.turn import Turn
from harnesses import engines
from harnesses.turns import SECOND, SIZE, added, looping

CODE = "zeros_not_kept"
PRUNING_STEP = 4

Change = Callable[[Tensor, int], object]  # of the weights, in a step


def prune_once(weight: Tensor, step: int) -> None:
    if step == PRUNING_STEP:
        weight[::2] = 0


def prune_always(weight: Tensor, step: int) -> None:
    if step >= PRUNING_STEP:
        weight[::2] = 0


def prune_a_few(weight: Tensor, step: int) -> None:
    if step == PRUNING_STEP:
        weight[:4] = 0


def cross_zero(weight: Tensor, step: int) -> None:
    """Leave other weights at zero after each step."""
    weight[weight == 0] = 1
    weight[step % 5 :: 5] = 0


def clamp(weight: Tensor, step: int) -> None:
    if step == PRUNING_STEP:
        weight[::2] = -1
    weight.clamp_(min=0)


def train(
    change: Change, *, merge_every: int = 3, ranks: int = 1, begins_sparse: bool = False
) -> None:
    """Add 0.01 to the second of two vectors in each of four merges."""
    model = nn.ParameterList(torch.linspace(-1, 1, SIZE) for _ in range(2))
    steps: dict[nn.Module, int] = {}  # by a rank's model

    def step(own: nn.ParameterList) -> None:
        steps[own] = steps.get(own, 0) + 1
        change(own[1].data, steps[own])

    if begins_sparse:
        model[1].data[::2] = 0
    with looping(model, step, ranks) as network:
        network.take(Turn(limit=merge_every))
        for _ in range(4):
            network.take(Turn(writes=added(0.01, SECOND), limit=merge_every))
            network.engine.proxy.refresh(None, to_write=False)


@pytest.mark.parametrize(("merge_every", "ranks"), [(3, 1), (4, 1), (24, 1), (3, 2)])
def test_pruning_that_a_merge_undoes_is_told_once(
    merge_every: int, ranks: int, notices: Any
) -> None:
    train(prune_once, merge_every=merge_every, ranks=ranks)
    (text,) = notices.texts(CODE)
    assert "weights of '1' that" in text


@pytest.mark.parametrize("change", [prune_always, prune_a_few, cross_zero, clamp])
def test_zeros_that_are_restored_or_by_chance_get_no_warning(change: Change, notices: Any) -> None:
    train(change)
    assert CODE not in notices.codes


def test_zeros_from_the_start_get_no_warning(notices: Any) -> None:
    train(lambda weight, step: None, begins_sparse=True)
    assert CODE not in notices.codes


def test_weights_that_steps_bring_back_to_their_initial_zero_get_no_warning(notices: Any) -> None:
    model = nn.ParameterList(torch.linspace(-1, 1, SIZE) for _ in range(2))
    model[1].data[::2] = 0
    steps = cycle([0.5, -0.5])
    with looping(model, lambda own: own[1].data[::2].add_(next(steps))) as network:
        network.take(Turn(limit=1))
        for change in (0, 0.01):
            network.take(Turn(writes=added(change, SECOND), limit=1))
        network.engine.proxy.refresh(None, to_write=False)
    assert CODE not in notices.codes


@pytest.mark.parametrize("project", [False, lambda model: None])
def test_a_program_that_states_its_bounds_gets_no_warning(
    project: Any, notices: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engines, "EngineSetup", partial(engines.EngineSetup, project=project))
    train(prune_once)
    assert CODE not in notices.codes


def test_samples_are_neither_awaited_nor_read_before_they_arrive(
    notices: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    event = Mock(spec=["query"], query=lambda: False)
    monkeypatch.setattr(moved_zeros, "mark_queued", lambda device: event)
    train(prune_once)
    assert CODE not in notices.codes


@pytest.mark.extended
@pytest.mark.parametrize(
    ("method", "prunes_before_step"),
    [("recommended", False), ("recommended", True), ("diloco", False)],
)
def test_sites_that_prune_once_and_then_mask_gradients_are_warned(
    method: str, prunes_before_step: bool, tmp_path: Path, notices: Any
) -> None:
    width = 64

    def program(join, worker):
        model = layer(0, width)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with join(model=model, optimizer=optimizer) as run:
            while not run.over:
                prunes = run.steps_completed == PRUNING_STEP
                if prunes and prunes_before_step:
                    model.weight.data[:, ::2] = 0
                optimizer.zero_grad()
                (model(torch.eye(width)) - worker).square().mean().backward()
                model.weight.grad[model.weight == 0] = 0
                optimizer.step()
                if prunes and not prunes_before_step:
                    model.weight.data[:, ::2] = 0
                if not model.weight[:, ::2].any():  # lest the run end before a merge
                    time.sleep(0.01 * run.steps_completed)
                run.step(1.0)

    at_two_sites(tmp_path, gm.build_method(method, {"inner_steps": 3}), program, rounds=8)
    assert ["'weight'" in text for text in notices.texts(CODE)] == [True, True]


def test_of_many_parameters_a_few_large_ones_are_watched_from_the_first_to_the_last() -> None:
    watched = moved_zeros.watched_slots([10**6, 1000] * 5000)
    assert len(watched) == 32
    assert all(slot % 2 == 0 for slot in watched)
    assert min(watched) < 500 and max(watched) > 9500
