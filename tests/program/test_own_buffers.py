"""Queues, and integers that a loop lowers, are each site's own: merges would spoil them."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from test_several_models import BOTH, DILOCO, assert_same, at_two_sites, descend, layer, saved
from torch import Tensor, nn

import gossamer as gm
from gossamer.program.ranks.site import ALONE
from gossamer.program.state.own_buffers import OwnBufferSearch
from gossamer.program.state.parameters import UserParameters

ENTRIES, BATCH = 60, 3
Update = Callable[[Any, Tensor], object]


class Remembering(nn.Module):
    """A layer with a memory of features, a pointer into it, and a flag in a part of its own."""

    def __init__(self) -> None:
        super().__init__()
        self.net = layer(0)
        self.memory = nn.Buffer(torch.zeros(ENTRIES, 3))
        self.pointer = nn.Buffer(torch.tensor(0))
        self.net.observes = nn.Buffer(torch.tensor(1))


def overwrite(model: Any, features: Tensor) -> None:
    model.memory[model.pointer : model.pointer + BATCH] = features
    model.pointer.add_(BATCH).remainder_(ENTRIES)


def prepend(model: Any, features: Tensor) -> None:
    model.memory = torch.cat([features, model.memory[:-BATCH]])


def append(model: Any, features: Tensor) -> None:
    model.memory = torch.cat([model.memory[BATCH:], features])


def average(model: Any, features: Tensor) -> None:
    model.memory.lerp_(features.repeat(ENTRIES // BATCH, 1), 0.1)
    model.pointer.add_(1)


def scatter(model: Any, features: Tensor) -> None:
    model.memory[features.abs().mul(1000).long()[:, 0] % ENTRIES] = features


def features_of(worker: int, step: int) -> Tensor:
    return torch.randn(BATCH, 3, generator=torch.Generator().manual_seed(100 * worker + step))


def found_in_rounds(*updates: Update) -> list[list[str]]:
    model = Remembering()
    values = UserParameters(model, None, ALONE)
    search = OwnBufferSearch(values, ALONE)
    search.begin()
    found = []
    for index, update in enumerate(updates):
        for step in range(6):
            update(model, features_of(index, step))
            search.after_step(step, 100)
        values.take_buffers()
        found.append(search.found())
    return found


@pytest.mark.parametrize("update", [overwrite, prepend, append])
def test_a_queue_is_found_with_its_pointer_whenever_it_begins(update: Update) -> None:
    assert found_in_rounds(lambda *_: None, update) == [[], ["memory", "pointer"]]


@pytest.mark.parametrize("update", [average, scatter])
def test_averages_counts_and_memories_by_example_stay_merged(update: Update) -> None:
    assert found_in_rounds(update, update) == [[], []]


def test_a_merge_among_a_rounds_first_steps_does_not_hide_a_queue() -> None:
    model = Remembering()
    values = UserParameters(model, None, ALONE)
    search = OwnBufferSearch(values, ALONE)
    search.begin()
    for step in range(6):
        if step == 2:  # the mean with another site's entries
            values.take_buffers()
            values.floats.div_(2)
            values.give()
        overwrite(model, features_of(0, step))
        search.after_step(step, 100)
    values.take_buffers()
    assert search.found() == ["memory", "pointer"]


def test_a_cleared_flag_is_found() -> None:
    assert found_in_rounds(lambda model, _: model.net.observes.zero_()) == [["net.observes"]]


@pytest.mark.extended
@BOTH
def test_sites_keep_their_queues_and_flags_also_in_a_resume(
    method: gm.Method, tmp_path: Path
) -> None:
    def follow(model: Any, worker: int, step: int) -> None:
        overwrite(model, features_of(worker, step))
        if step == 2 + 4 * worker:  # in different rounds
            model.net.observes.zero_()

    def alone(worker: int, steps: int) -> dict[str, Tensor]:
        model = Remembering()
        for step in range(steps):
            follow(model, worker, step)
        return dict(model.named_buffers())

    def program(join: Any, worker: int) -> dict[str, Tensor]:
        model = Remembering()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with join(model=model, optimizer=optimizer) as run:
            while not run.over:
                assert_same(dict(model.named_buffers()), alone(worker, run.steps_completed))
                follow(model, worker, run.steps_completed)
                descend(optimizer, model.net(torch.eye(3)) - worker)
                run.step(1.0)
        return dict(model.named_buffers())

    assert_same(at_two_sites(tmp_path, method, program), [alone(0, 12)] * 2)
    assert_same(saved(tmp_path / "worker-001/model")["memory"], alone(0, 12)["memory"])
    for path in tmp_path.glob("run.sqlite*"):  # or the coordinator would end at once
        path.unlink()
    results = at_two_sites(tmp_path, method, program, rounds=5)
    assert_same(results, [alone(0, 20)] * 2)


@pytest.mark.extended
def test_all_ranks_end_with_the_first_sites_queue(tmp_path: Path) -> None:
    def program(join: Any, worker: int) -> Tensor:
        model = Remembering()
        with join(model=model) as run:
            while not run.over:
                prepend(model, features_of(worker, run.steps_completed))
                run.step(1.0)
        return model.memory[: 12 * BATCH]

    first = torch.cat([features_of(0, step) for step in reversed(range(12))])
    assert_same(at_two_sites(tmp_path, DILOCO, program, ranks=2), [first] * 3)
