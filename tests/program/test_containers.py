"""Containers of optimizers and of schedulers, with the interface of torchtitan's."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.optim.lr_scheduler import LambdaLR

import gossamer as gm
from harnesses.joining import coordinator

METHOD = gm.LocalSGD(inner_steps=3)


class Optimizers(torch.optim.Optimizer):
    """Its own groups keep the first learning rate, and its state has a form of its own."""

    def __init__(self, model: nn.Module) -> None:
        self.optimizers = [torch.optim.AdamW(part.parameters(), 0.1) for part in model.children()]
        super().__init__(model.parameters(), {"lr": 0.1})

    def __iter__(self) -> Iterator[torch.optim.Optimizer]:
        return iter(self.optimizers)

    def state_dict(self) -> dict[str, Any]:
        raise AssertionError("torchtitan's is flat, and steps an optimizer that has no state")


class Schedulers:
    """The first scheduler's state stands for all."""

    def __init__(self, optimizers: Optimizers) -> None:
        self.schedulers = [LambdaLR(own, lambda step: 0.7**step) for own in optimizers]

    def __iter__(self) -> Iterator[LambdaLR]:
        return iter(self.schedulers)

    def state_dict(self) -> dict[str, Any]:
        return self.schedulers[0].state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        for scheduler in self:
            scheduler.load_state_dict(dict(state_dict))


def build() -> tuple[nn.Module, Optimizers, Schedulers]:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 3), nn.Linear(3, 1))
    optimizers = Optimizers(model)
    return model, optimizers, Schedulers(optimizers)


def step(model: nn.Module, optimizers: Optimizers, schedulers: Schedulers) -> None:
    model.zero_grad()
    model(torch.eye(4)).square().mean().backward()
    for part in (*optimizers, *schedulers):
        part.step()


def test_a_resumed_run_with_containers_equals_training_alone(tmp_path: Path) -> None:
    for rounds in (1, 2):
        model, optimizers, schedulers = build()
        with (
            coordinator(tmp_path, METHOD, workers=1, rounds=rounds) as address,
            gm.join(
                address,
                method=METHOD,
                model=model,
                optimizer=optimizers,
                scheduler=schedulers,
                folder=tmp_path / "run",
            ) as run,
        ):
            assert run.steps_completed == 3 * (rounds - 1)
            while not run.over:
                step(model, optimizers, schedulers)
                run.step()
    alone = build()
    for _ in range(6):
        step(*alone)
    torch.testing.assert_close(model.state_dict(), alone[0].state_dict())
