"""The weights that methods give to the sites' data, and the warning about them."""

import math
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

import gossamer as gm
from gossamer.report.drawing.page import Page
from gossamer.runtime.measure.data_balance import CODE, BalanceWatch
from gossamer.runtime.measure.site_shares import SiteWork, site_shares, summed_work
from gossamer.sim.listener import NullListener

METHODS = ("diloco", "GlobalM1LocalM2", "gasloc", "local_mixvr", "decoupled_diloco")


class Mean:
    """A model of one number, which worker 0 pulls to 0 and the others to 1, or shards of noise."""

    def __init__(self, shards: int | None = None) -> None:
        self.shards = shards

    def build(self) -> torch.nn.Module:
        model = torch.nn.Linear(1, 1, bias=False)
        model.weight.data.fill_(0.4)
        return model

    def loss(self, model: torch.nn.Module, batch: torch.Tensor) -> torch.Tensor:
        return (model(torch.ones_like(batch)) - batch).pow(2).mean()

    def train_batch(self, worker: int, step: int) -> torch.Tensor:
        if self.shards is None:
            return torch.full((4, 1), float(worker > 0))
        source = torch.Generator().manual_seed(10**6 * self.shards + 10**4 * worker + step)
        return torch.randn(4, 1, generator=source)

    def eval_batches(self) -> list[torch.Tensor]:
        return [torch.zeros(4, 1)]

    def num_examples(self, worker: int) -> int:
        return 100


class Heard(NullListener):
    def __init__(self) -> None:
        self.warnings: list[str] = []
        self.activities: list[dict[str, Any]] = []

    def on_event(self, kind: str, fields: dict[str, Any]) -> None:
        if fields.get("code") == CODE:
            self.warnings.append(fields["message"])
        elif kind == "activity":
            self.activities.append(fields)


def simulated(name: str, task: Mean, train: dict[str, Any] | None = None, **more: Any) -> Any:
    plain = {"optimizer": "sgd", "learning_rate": 0.02, "weight_decay": 0, "clip_norm": 0}
    given = {"workers": 2, "rounds": 20, "batch_sizes": (4, 1), **plain, **(train or {})}
    outer = {} if name == "local_mixvr" else {"outer": "auto"}
    method = gm.build_method(name, {"inner_steps": 10, **outer})
    return gm.simulate(method=method, task=task, training=gm.Training(**given), **more)


@pytest.mark.extended
@pytest.mark.parametrize("name", METHODS)
def test_the_shown_weight_is_the_share_of_the_model_and_is_warned_of(name: str) -> None:
    result = simulated(name, Mean(), listener=(heard := Heard()))
    _, small = site_shares(summed_work(heard.activities))
    assert small.weight == pytest.approx(float(result.averaged["weight"]), abs=0.07)
    assert (small.sample_share, small.epochs) == pytest.approx((0.2, 2.0))
    (warning,) = heard.warnings
    assert "train.data_weights" in warning


@pytest.mark.extended
@pytest.mark.parametrize(
    ("train", "weight"), [({"batch_sizes": (4, 4)}, 0.5), ({"data_weights": (9, 1)}, 0.1)]
)
def test_equal_or_stated_weights_raise_nothing(train: dict[str, Any], weight: float) -> None:
    simulated("diloco", Mean(), train, listener=(heard := Heard()))
    assert site_shares(summed_work(heard.activities))[1].weight == pytest.approx(weight)
    assert not heard.warnings


@pytest.mark.extended
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(s, marks=pytest.mark.scheduled) for s in (1, 2))]
)
@pytest.mark.parametrize("name", ["diloco", "gasloc", "decoupled_diloco"])
def test_noisy_shards_with_a_straggler_and_a_joiner_raise_nothing(name: str, seed: int) -> None:
    timing = gm.Timing(step_time=1, speeds=(1, 0.5))
    faults = gm.Faults(joins=[{"start": 50}])
    simulated(name, Mean(seed), timing=timing, faults=faults, listener=(heard := Heard()))
    assert len(summed_work(heard.activities)) == 3 and not heard.warnings


def test_a_program_without_a_listener_gets_a_python_warning(tmp_path: Path) -> None:
    with pytest.warns(UserWarning, match="worker 1 has a weight of about 20%"):
        simulated("diloco", Mean(), {"rounds": 12}, out=tmp_path / "run")
    page = Page("run", list(gm.load(tmp_path / "run"))).news()
    assert "<td>1</td><td>20.0%</td><td>20.0%</td><td>1.20</td>" in page


def warnings_of(
    loss: Callable[[int, int], float], examples: tuple[int, int] = (1000, 1000)
) -> list[str]:
    """Return the warnings about two sites with batches of 4 and 1."""
    watch, totals, found = BalanceWatch(gm.DiLoCo(), 2), dict.fromkeys((0, 1), SiteWork()), []
    for index in range(60):
        for worker, samples in enumerate((40, 10)):
            mean = loss(worker, index)
            totals[worker] += SiteWork(
                steps=10,
                samples=samples,
                seconds=1,
                influence=samples,
                loss_sum=10 * mean,
                first_loss=None if index else mean,
                examples=examples[worker],
            )
        found.append(watch.look(totals))
    return list(filter(None, found))


@pytest.mark.parametrize(
    "loss",
    [
        lambda worker, index: 2 * math.exp(-index / 2) + 0.4 * worker,
        lambda worker, index: 5 * math.exp(-(index - 2 * worker) / 10),
        lambda worker, index: (8.0, 2.0)[worker],
    ],
    ids=["memorised", "behind", "summed over the batch"],
)
def test_losses_that_shards_have_are_no_sign(loss: Callable[[int, int], float]) -> None:
    assert not warnings_of(loss)


def test_a_gap_is_told_from_noise() -> None:
    source = random.Random(0)
    for _ in range(10):
        assert not warnings_of(lambda worker, index: source.gauss(2, 0.2 + 0.2 * worker))
        assert len(warnings_of(lambda worker, index: source.gauss(2 + worker, 0.1))) == 1


def test_a_small_dataset_is_warned_of_only_if_it_is_repeated() -> None:
    (warning,) = warnings_of(lambda worker, index: 1.0, (4000, 100))
    assert "worker 1 repeats its 100 examples 10 times as often as worker 0" in warning
    assert not warnings_of(lambda worker, index: 1.0, (4000, 1000))
