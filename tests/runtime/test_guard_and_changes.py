"""The update guard when a site's learning rate or data change, for good or ill."""

from functools import cache
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.methods import METHODS
from gossamer.runtime.guard.alarms import GUARD_EVENTS
from gossamer.runtime.guard.history import Trial
from gossamer.sim.faults import Faults, WildUpdate
from gossamer.sim.listener import NullListener
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.training.engine import Engine

SYSTEMS = ("factored_gossip", "gasloc", "decoupled_diloco", "local_mixvr")
Batch = tuple[Tensor, Tensor]


class Classes:
    """Three classes; from step `since` the `sites` also have a fourth."""

    def __init__(self, weights: Any = None, sites: tuple[int, ...] = (), since: int = 60) -> None:
        self._weights, self._sites, self._since = weights, sites, since

    def build(self) -> nn.Module:
        model = nn.Sequential(nn.Linear(6, 24), nn.ReLU(), nn.Linear(24, 4))
        if self._weights is not None:
            model.load_state_dict(self._weights)
        return model

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def train_batch(self, worker: int, step: int) -> Batch:
        source = torch.Generator().manual_seed(3 * step + worker)
        count = 3 + (worker in self._sites and step >= self._since)
        labels = torch.randint(count, (24,), generator=source)
        return 3 * torch.eye(6)[labels] + 0.4 * torch.randn(24, 6, generator=source), labels

    def eval_batches(self) -> list[Batch]:
        return [self.train_batch(2, 10**4 + index) for index in range(4)]


def run(name: str, task: Any, optimizer: Any = "sgd", **more: Any) -> SimulationResult:
    kind = METHODS[name]
    outer: dict[str, Any] = {"outer": "auto"} if "outer" in kind.model_fields else {}
    method = kind(inner_steps=10, **outer)
    inner: dict[str, Any] = (
        {} if method.makes_own_steps else {"optimizer": optimizer, "weight_decay": 0}
    )
    rate = 0.02 if optimizer == "sgd" else 0.004
    usual: dict[str, Any] = {
        "workers": 3,
        "rounds": 16,
        "training": gm.Training(learning_rate=rate, schedule="constant", **inner),
        "timing": gm.Timing(step_time=1.0),
    }
    return simulate(method=method, task=task, listener=NullListener(), **usual | more)


@cache
def trained() -> Any:
    return run("local_sgd", Classes(), "adamw", workers=1, rounds=25).averaged


def alarms(result: SimulationResult) -> list[tuple[str, int]]:
    return [(e["kind"], e["round"]) for e in result.history if e["kind"] in GUARD_EVENTS]


def set_rates(monkeypatch: pytest.MonkeyPatch, before: float, after: tuple[float, ...]) -> None:
    """Let each worker's learning rate jump at its step 60."""
    monkeypatch.setattr(
        Engine,
        "learning_rate",
        lambda _, replica: before if replica.steps_completed < 60 else after[replica.worker],
    )


@pytest.mark.extended
@pytest.mark.parametrize("name", SYSTEMS)
@pytest.mark.parametrize(("optimizer", "since"), [("sgd", 68), ("adamw", 60)])
@pytest.mark.matrix
@pytest.mark.slow
def test_a_new_class_at_one_site_is_learnt(name: str, optimizer: str, since: int) -> None:
    result = run(name, Classes(trained(), (2,), since), optimizer)
    assert [kind for kind, _ in alarms(result)] in ([], ["update_rejected"])
    task = Classes(trained(), (2,))
    losses = [task.loss(task.build(), batch).item() for batch in task.eval_batches()]
    assert result.summary["eval_loss"] < 0.9 * sum(losses) / len(losses)


@pytest.mark.extended
@pytest.mark.parametrize("name", SYSTEMS[:3])
@pytest.mark.slow
def test_a_wild_update_during_a_trial_is_dropped(name: str) -> None:
    faults = Faults(wild_updates=(WildUpdate(worker=2, start=75, scale=3.0),))
    result = run(name, Classes(trained(), (2,)), faults=faults, rounds=9)
    assert alarms(result) == [("update_rejected", 7), ("update_rejected", 8)]
    assert result.parameters.abs().max() < 2 * max(w.abs().max() for w in trained().values())


def test_a_loss_that_is_high_at_all_sites_is_still_reported() -> None:
    result = run("diloco", Classes(trained(), (0, 1, 2)), rounds=8)
    assert alarms(result).count(("diverged", 8)) == 3


@pytest.mark.parametrize(
    ("losses", "cause"),
    [
        ([1.0] * 7, None),
        ([1.0] * 8, "fault"),
        ([1, 3], "fault"),
        ([0.8, 1.2] * 4, None),
        ([0.8, 1.2] * 16, "fault"),
        ([1] * 4 + [0.9] * 4, "data"),
    ],
)
def test_only_a_falling_loss_passes_a_trial(losses: list[float], cause: str | None) -> None:
    assert Trial(norm=1, first_loss=0.2, losses=losses).verdict() == cause


@pytest.mark.extended
@pytest.mark.parametrize("name", SYSTEMS)
def test_the_end_of_a_warm_up_is_no_alarm(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    set_rates(monkeypatch, 2e-5, (0.02,) * 3)
    result = run(name, Classes(), rounds=9, timing=gm.Timing(step_time=1.0, speeds=(1.0, 0.4, 0.4)))
    assert not alarms(result)


@pytest.mark.extended
@pytest.mark.parametrize("name", SYSTEMS[:3])
def test_a_ruinous_rate_at_one_site_is_no_excuse(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_rates(monkeypatch, 0.02, (0.02, 0.02, 50.0))
    result = run(name, Classes(), rounds=8)
    assert ("update_rejected", 7) in alarms(result) and result.summary["eval_loss"] < 0.7
