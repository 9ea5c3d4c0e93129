"""Many replicas in one pass against the loop: every method, and what cannot be done together."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch._dynamo.testing import CompileCounterWithBackend

from gossamer.core.seeding import torch_stream
from gossamer.errors import ConfigError, NonFiniteError
from gossamer.lab.experiments.single import simulate_prepared
from gossamer.methods import DiLoCo, LocalSGD, build_method
from gossamer.recipe.loading import build_recipe
from gossamer.recipe.validation import prepare
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults
from gossamer.sim.listener import NullListener, StopFlag
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.tasks.text import TextTask
from gossamer.training.batched import BatchedEngine
from gossamer.training.engine import Engine
from gossamer.training.settings import Training
from harnesses.toy_tasks import TinyMLP

CRASH = Faults(crashes=(CrashAt(worker=1, start=0.9, return_after=1.0),))
SETTINGS = {
    "adamw": Training(learning_rate=0.01, clip_norm=0.05, warmup_steps=3),
    "sgd": Training(optimizer="sgd", learning_rate=0.1, clip_norm=0, momentum=0.9),
    "plain sgd": Training(optimizer="sgd", learning_rate=0.1, weight_decay=0.01),
}


class Own:
    """A model on random inputs [4, 3], whose loss is the mean of (outputs - 1)^2."""

    def __init__(self, build: Callable[[], nn.Module]) -> None:
        self.build = build

    def train_batch(self, worker: int, step: int) -> Tensor:
        return torch.randn(4, 3, generator=torch_stream(worker, step))

    def eval_batches(self) -> list[Tensor]:
        return [self.train_batch(99, 0)]

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        outputs: Tensor = model(batch)
        return ((outputs - 1) ** 2).mean()


def normalised() -> nn.Module:
    return nn.Sequential(nn.Linear(3, 5), nn.BatchNorm1d(5), nn.ReLU(), nn.Linear(5, 2))


def both_ways(**given: Any) -> tuple[SimulationResult, SimulationResult]:
    """The loop's result, and that of all replicas together."""
    given = {"measure": Measure(every=0), "workers": 5, "rounds": 3, **given}
    return simulate(**given), simulate(**given, batched=True)


def assert_close(alone: SimulationResult, together: SimulationResult) -> None:
    torch.testing.assert_close(together.parameters, alone.parameters, rtol=1e-5, atol=1e-5)
    for name in ("time_s", "samples", "bytes_sent_total", "utilization"):
        assert together.summary[name] == alone.summary[name], name
    for name in ("eval_loss", "train_loss"):
        assert together.summary[name] == pytest.approx(alone.summary[name], rel=1e-5), name


@pytest.mark.extended
@pytest.mark.parametrize(
    "name", ["diloco", "factored_gossip", "gasloc", "local_mixvr", "a2cid2", "decoupled_diloco"]
)
def test_methods_give_what_the_loop_gives_with_unequal_workers_and_a_crash(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    num_alone = 0
    finish = BatchedEngine._result

    def counted(self: BatchedEngine, replica: Any) -> Any:
        nonlocal num_alone
        result = finish(self, replica)
        num_alone += result is None
        return result

    monkeypatch.setattr(BatchedEngine, "_result", counted)
    method, timing = build_method(name, {"inner_steps": 4}), Timing(speeds=(1, 1, 0.5, 1, 2))
    assert_close(*both_ways(method=method, task=TinyMLP(), timing=timing, faults=CRASH))
    assert num_alone < 25  # of 60 steps, or 15 times several


def test_buffers_are_each_replicas_own() -> None:
    # With AdamW the bias before the normalisation, which has no gradient, would follow rounding.
    alone, together = both_ways(
        method=DiLoCo(inner_steps=3), task=Own(normalised), training=SETTINGS["sgd"]
    )
    assert_close(alone, together)
    assert alone.averaged["1.num_batches_tracked"] == 9
    for name, value in alone.averaged.items():
        torch.testing.assert_close(together.averaged[name], value, rtol=1e-5, atol=1e-5)


@pytest.mark.extended
def test_a_pass_is_compiled_once_though_workers_take_unequal_steps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """With the compiler's code in Python, as C++ takes long."""
    counter = CompileCounterWithBackend("aot_eager")
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=counter))
    given: dict[str, Any] = {
        "method": build_method("gasloc", {"inner_steps": 4, "local_steps": "by_time"}),
        "task": Own(normalised),
        "timing": Timing(speeds=(1, 1, 0.5, 1, 2)),
        "measure": Measure(every=0),
        "workers": 5,
        "rounds": 3,
    }
    alone = simulate(**given, training=SETTINGS["sgd"])
    compiled = SETTINGS["sgd"].model_copy(update={"compile": True})
    together = simulate(**given, training=compiled, batched=True)
    assert_close(alone, together)
    for name, value in alone.averaged.items():
        torch.testing.assert_close(together.averaged[name], value, rtol=1e-5, atol=1e-5)
    assert counter.frame_count == 1
    monkeypatch.setenv("CXX", "no-such-compiler")
    with pytest.raises(ConfigError, match=r"^train.compile: .* there is no 'no-such-compiler'"):
        simulate(**given, training=compiled, batched=True)


def test_a_recipe_of_a_language_model_can_ask_for_it(tmp_path: Path) -> None:
    tables = {
        "task": {"model": "llama-tiny", "eval_sequences": 2, "probe_sequences": 1},
        "train": {"workers": 3, "rounds": 1, "batch_size": 1, "sequence_length": 8}
        | {"optimizer": "sgd", "learning_rate": 0.1},
        "method": {"name": "diloco", "inner_steps": 2},
    }
    alone, together = (
        simulate_prepared(
            prepare(build_recipe({**tables, "run": {"batched": batched}}, base=tmp_path)),
            listener=NullListener(),
            stop=StopFlag(),
        )
        for batched in (False, True)
    )
    assert_close(alone, together)
    assert together.summary["trace_hash"] != alone.summary["trace_hash"]  # another run's settings


def engines(training: Training) -> tuple[Engine, BatchedEngine]:
    task = TinyMLP()
    return (
        Engine(task, training, seed=0, total_steps=20, real=True),
        BatchedEngine(task, training, seed=0, total_steps=20),
    )


@pytest.mark.parametrize("name", SETTINGS)
def test_optimizers_do_the_loops_steps_on_replicas_that_differ(name: str) -> None:
    alone, together = engines(SETTINGS[name])
    rows, replicas = alone.new_replicas(3)
    stacked, twins = together.new_replicas(3)
    for num_steps in ((1, 4, 2), (3, 3, 3), (2, 1, 5)):  # so their moments have other ages
        for replica, steps in zip(replicas, num_steps, strict=True):
            alone.train(replica, steps)
        for twin, steps in zip(twins, num_steps, strict=True):
            together.begin_steps(twin, steps)
        for twin, steps in zip(twins, num_steps, strict=True):
            together.train(twin, steps)
        torch.testing.assert_close(stacked, rows, rtol=1e-5, atol=1e-6)
    for replica, twin in zip(replicas, twins, strict=True):
        assert replica.optimizer is not None and twin.optimizer is not None
        assert twin.learning_rate == replica.learning_rate
        torch.testing.assert_close(
            twin.optimizer.state_tensors(), replica.optimizer.state_tensors(), rtol=1e-4, atol=1e-6
        )


def test_steps_are_done_alone_where_somebody_has_written_to_the_replica() -> None:
    alone, together = engines(SETTINGS["adamw"])
    _, (_, replica) = alone.new_replicas(2)
    _, twins = together.new_replicas(2)
    for twin in twins:
        together.begin_steps(twin, 3)
    together.train(twins[0], 3)  # now there is a result for both
    for changed in (replica, twins[1]):
        changed.parameters.mul_(1.5)
    expected, report = alone.train(replica, 3), together.train(twins[1], 3)
    assert report == expected
    assert torch.equal(twins[1].parameters, replica.parameters)


def test_one_replica_that_is_not_finite_spoils_no_other() -> None:
    alone, together = engines(SETTINGS["adamw"])
    _, (replica, *_) = alone.new_replicas(2)
    _, twins = together.new_replicas(2)
    twins[1].parameters[100] = float("inf")
    for twin in twins:
        together.begin_steps(twin, 2)
    alone.train(replica, 2)
    together.train(twins[0], 2)
    torch.testing.assert_close(twins[0].parameters, replica.parameters, rtol=1e-5, atol=1e-6)
    with pytest.raises(NonFiniteError):
        together.train(twins[1], 2)


class Branching(nn.Linear):
    def forward(self, input: Tensor) -> Tensor:
        outputs = super().forward(input)
        return outputs if outputs.sum() > 0 else -outputs


class Ragged(Own):
    """Workers' batches are of different sizes."""

    def train_batch(self, worker: int, step: int) -> Tensor:
        return super().train_batch(worker, step)[: worker + 1]


def linear() -> nn.Module:
    return nn.Linear(3, 2)


@pytest.mark.parametrize(
    ("task", "why"),
    [
        (Own(lambda: nn.Sequential(linear(), nn.Dropout(0.5))), "random"),
        (Own(lambda: Branching(3, 2)), "control flow"),
        (Ragged(linear), "differ in shape"),
    ],
)
def test_what_cannot_be_done_together_is_refused_at_the_start(task: Own, why: str) -> None:
    with pytest.raises(ConfigError, match=rf"^run\.batched: .*{why}.*leave run.batched out$"):
        simulate(method=LocalSGD(inner_steps=1), task=task, workers=2, rounds=1, batched=True)


class ShortAtTheEnd(Own):
    """The first worker's data end with a smaller batch."""

    def train_batch(self, worker: int, step: int) -> Tensor:
        batch = super().train_batch(worker, step)
        return batch[:2] if (worker, step) == (0, 3) else batch


def test_a_later_batch_of_another_shape_costs_time_and_not_the_run() -> None:
    alone, together = both_ways(method=LocalSGD(inner_steps=2), task=ShortAtTheEnd(linear))
    assert_close(alone, together)


def test_there_is_nothing_to_batch_without_numerics() -> None:
    with pytest.raises(ConfigError, match=r"^run\.batched"):
        simulate(method=LocalSGD(), task=TextTask(), numerics="none", batched=True)
