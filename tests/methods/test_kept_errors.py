"""The default's few bits lose nothing, and its weights move as far as one machine's.

The loss is linear in the weights, so the right result is known without training.
"""

import threading
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.comm.codec.kernels import Kernels
from gossamer.decoupled.merging.last_merge import deserves_precision, is_overdue
from gossamer.decoupled.merging.rounding import codec_of_payload
from gossamer.training.layout import BLOCK_VALUES
from harnesses.compiled_kernels import using_kernels
from harnesses.decoupled_runs import FAST, QUIET

RATE, H, START = 2.0**-17, 30, 2.0**-6


class Slope:
    """Each worker has a constant gradient, of unequal values; the first ten are zero."""

    def __init__(self, size: int = 2000) -> None:
        self.slopes = torch.randn(4, 1, size, generator=torch.Generator().manual_seed(0)).abs()
        self.slopes[..., :10] = 0

    def build(self) -> nn.Module:
        model = nn.Linear(self.slopes.shape[-1], 1, bias=False)
        nn.init.constant_(model.weight, START)
        return model

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        return 100 + model(batch).sum()

    def train_batch(self, worker: int, step: int) -> Tensor:
        return self.slopes[worker]

    def eval_batches(self) -> list[Tensor]:
        return [self.slopes[0]]


def moved(task: Slope, training: dict[str, Any], settings: dict[str, Any], **more: Any) -> Tensor:
    """Return how far each weight of the final model has moved, in units of the learning rate."""
    plain = {"learning_rate": RATE, "schedule": "constant", "clip_norm": 0, "weight_decay": 0}
    result = gm.simulate(
        method=gm.build_method("recommended", settings),
        task=task,
        training=gm.Training(**plain | training),
        measure=QUIET,
        **{"network": FAST, "timing": gm.Timing(step_time="1s")} | more,
    )
    return (START - result.averaged["weight"][0]) / RATE


def error_of_sgd(task: Slope, rounds: int, settings: dict[str, Any], **more: Any) -> float:
    """Return the final model's distance from the exact mean, in steps."""
    training = {"optimizer": "sgd", "momentum": 0, "workers": 2, "rounds": rounds}
    found, step = moved(task, training, settings, **more), task.slopes[:2].mean(0)[0]
    assert not found[:10].any()
    return float((found - rounds * H * step).norm() / step.norm())


@pytest.mark.standard
@pytest.mark.parametrize("size", [2000, 5 * BLOCK_VALUES + 7])
@pytest.mark.parametrize("settings", [{}, {"codec": "int8", "codec_down": "ternary"}])
def test_rounding_errors_reach_the_final_model(size: int, settings: dict[str, Any]) -> None:
    assert error_of_sgd(Slope(size), 1, settings) < (1 if settings else 0.2)


@pytest.mark.extended
def test_kernels_on_several_threads_keep_the_bits_of_a_run(monkeypatch) -> None:
    run_ranges, threads = Kernels._run_ranges, set()

    def noted(*arguments: Any) -> list[Any]:
        threads.add(threading.get_ident())
        return run_ranges(*arguments)

    monkeypatch.setattr(Kernels, "_run_ranges", noted)
    training = {"optimizer": "sgd", "momentum": 0, "workers": 2, "rounds": 1}
    task, settings = Slope(2_000_003), {"inner_steps": 8, "merge_every": "auto", "fragments": 1}
    expected = moved(task, training, settings)
    assert not threads
    torch.set_num_threads(3)
    with using_kernels():
        assert torch.equal(moved(task, training, settings), expected)
    assert len(threads) > 1


@pytest.mark.extended
def test_a_slow_link_ends_with_few_bits_and_lacks_less_than_two_merges() -> None:
    # Two payloads take about six steps each way, and an answer waits for half as many new ones.
    slow = gm.Network(bandwidth="1200bit/s", latency="1ms")
    assert 1 < error_of_sgd(Slope(), 8, {}, network=slow) < 2 * 18


@pytest.mark.extended
def test_only_the_merge_after_an_outage_and_the_last_are_precise(monkeypatch) -> None:
    precise = []

    def watched(payload: Tensor, usual: str, numel: int) -> str:
        precise.append((found := codec_of_payload(payload, usual, numel)) != usual)
        return found

    monkeypatch.setattr("gossamer.decoupled.messages.codec_of_payload", watched)
    monkeypatch.setattr("gossamer.decoupled.updates.recovery.codec_of_payload", watched)
    away = gm.Faults(crashes=[{"worker": 2, "start": 20.5, "return_after": 3 * H}])
    assert error_of_sgd(Slope(), 5, {}, faults=away) < 0.2
    assert sum(precise) == 2 * 4 and all(precise[-4:])  # two answers and two updates each


UNEQUAL = gm.Timing(step_time="1s", speeds=(1, 0.4))
KILL = gm.Faults(crashes=[{"worker": 1, "start": 40.5, "return_after": 9}])
# Further training settings and arguments, and the steps by which the model may differ: those of one
# merge, or of four where a worker's error is lost with its unmerged steps.
DISTURBANCES: dict[str, tuple[dict[str, Any], dict[str, Any], float]] = {
    "unequal speeds": ({}, {"timing": UNEQUAL}, 3),
    "own data": ({"data_weights": (1, 3)}, {"timing": UNEQUAL}, 3),
    "a kill": ({}, {"faults": KILL}, 12),
    "the guard": ({}, {"faults": gm.Faults(wild_updates=[{"worker": 1, "start": 70}])}, 12),
}


@pytest.mark.extended
@pytest.mark.parametrize("name", list(DISTURBANCES))
def test_few_bits_give_the_model_of_exact_merges(name: str) -> None:
    training, more, most = DISTURBANCES[name]
    task, training = (
        Slope(),
        {"optimizer": "sgd", "momentum": 0, "workers": 2, "rounds": 4} | training,
    )
    exact = moved(task, training, {"codec": "none", "codec_down": "none"}, **more)
    step = task.slopes[:2].mean(0)[0].norm()
    assert 2 * H < exact.norm() / step < 6 * H
    assert (moved(task, training, {}, **more) - exact).norm() / step < most


@pytest.mark.extended
def test_a_resumed_run_has_the_errors_and_the_answers_under_way(tmp_path: Path) -> None:
    training = {"workers": 2, "rounds": 3}
    slow = {"network": gm.Network(bandwidth="2400bit/s", latency="1ms")}
    whole = moved(Slope(), training, {}, checkpoint_every=2, checkpoint_dir=tmp_path, **slow)
    assert torch.equal(moved(Slope(), training, {}, resume=tmp_path, **slow), whole)


@pytest.mark.extended
def test_buffers_are_not_rounded() -> None:
    class Summing(Slope):
        def build(self) -> nn.Module:
            model = super().build()
            model.register_buffer("total", torch.zeros_like(self.slopes[0]))
            return model

        def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
            model.total.add_(batch, alpha=int(model.training))
            return super().loss(model, batch)

    given = {"task": Summing(), "workers": 2, "rounds": 3, "network": FAST, "measure": QUIET}
    coded, exact = (
        gm.simulate(method=gm.build_method("recommended", settings), **given).averaged["total"]
        for settings in ({}, {"codec": "none", "codec_down": "none"})
    )
    assert exact.any() and torch.equal(coded, exact)


def test_a_full_link_gets_more_bits_only_for_much_of_the_run() -> None:
    link = {"usual_steps": 13, "wanted_steps": 3, "run_steps": 500}
    assert not deserves_precision(13, **link) and deserves_precision(70, **link)
    assert [is_overdue(100, usual_steps=n, round_steps=H) for n in (0, 3, 90)] == [0, 1, 0]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("workers", "settings"),
    [
        (4, {}),
        (4, {"inner_steps": 20}),
        (2, {"inner_steps": 20, "outer_momentum": 0.9}),
        (2, {"syncers": 2, "syncers_divide": "learners"}),
    ],
)
def test_sites_move_as_far_as_one_machine(workers: int, settings: dict[str, Any]) -> None:
    steps = 240 * workers
    rounds = 240 // settings.get("inner_steps", H)
    found = moved(Slope(), {"workers": workers, "rounds": rounds, "tokens": steps}, settings)
    assert 0.9 < float(found[10:].mean()) / steps < 1.05
