"""What `simulate` refuses, and what it takes in more than one form."""

import textwrap
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import gossamer.training.task as task_module
from gossamer.comm.context import Context, MethodState
from gossamer.errors import ConfigError, RunFailed
from gossamer.methods import DiLoCo
from gossamer.methods.base import Method
from gossamer.report.tables import table_cells
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.training.replica import Replica
from gossamer.training.settings import Training
from harnesses.toy_tasks import TinyMLP


def run(**given: Any) -> SimulationResult:
    return simulate(
        **{"method": DiLoCo(inner_steps=2), "task": TinyMLP(), "workers": 2, "rounds": 2, **given}
    )


class Alone(Method):
    """Workers that never speak."""

    name = "alone"

    async def run(self, ctx: Context, state: MethodState) -> None:
        async for _ in ctx.rounds(state):
            await ctx.train(self.inner_steps)


class Once(Alone):
    async def run(self, ctx: Context, state: MethodState) -> None:
        await ctx.train(1)


class HalfATask:
    def build(self) -> nn.Module:
        return nn.Linear(1, 1)


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"method": DiLoCo}, r"^method: an object such as DiLoCo\(inner_steps=20\) needed; got "),
        ({"method": "diloco"}, r"^method: an object .*got 'diloco'$"),
        ({"task": TinyMLP}, r"^task: an object with build\(\), loss\(model, batch\), train_batch"),
        ({"task": HalfATask()}, r"^task: .*eval_batches\(\) needed; got <.*HalfATask"),
        ({"network": "100Mbit/s"}, r"^network: Network\(\.\.\.\) needed; got '100Mbit/s'$"),
        ({"training": {"workers": 2}}, r"^training: Training\(\.\.\.\) needed; got \{"),
        ({"workers": 0}, r"^workers: .*got 0$"),
        ({"workers": True}, r"^workers: a number expected; got True$"),
        ({"rounds": 1.5}, r"^rounds: .*got 1.5$"),
        ({"checkpoint_every": 1}, r"^checkpoint_every = 1 needs a checkpoint_dir"),
        ({"checkpoint_every": -1, "checkpoint_dir": "c"}, r"^checkpoint_every: .*got -1$"),
    ],
)
def test_arguments_of_another_kind_are_refused(given: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message) as caught:
        run(**given)
    assert "\n" not in str(caught.value)


def test_numbers_are_taken_as_settings_take_them() -> None:
    assert (
        run(workers=2.0, rounds="2").summary["parameters_sha256"]
        == (run().summary["parameters_sha256"])
    )


def test_folders_may_be_given_as_text(tmp_path: Path) -> None:
    folder = str(tmp_path / "saved")
    whole = run(checkpoint_every=1, checkpoint_dir=folder).summary
    assert run(resume=folder + "/round-000001").summary == whole


def test_a_method_that_leaves_before_the_last_round_is_an_error() -> None:
    assert run(method=Alone(inner_steps=1)).summary["rounds"] == 2
    with pytest.raises(RunFailed, match=r"Once.run returned after 0 of 2 rounds; .*ctx.rounds"):
        run(method=Once(inner_steps=1))


@dataclass(kw_only=True)
class Anchored(MethodState):
    anchor: Tensor
    seen: dict[Any, Any] = field(default_factory=dict)


class Wrong(Alone):
    """Does what `fault` says after its first inner steps, or in `init`."""

    fault: str

    def init(self, replica: Replica) -> Any:
        if self.fault == "none":
            return None
        return Anchored(anchor=replica.parameters if self.fault == "view" else torch.zeros(1))

    async def run(self, ctx: Context, state: Any) -> None:
        async for round_ in ctx.rounds(state):
            await ctx.train(1)
            if self.fault == "alias":
                state.anchor = ctx.replica.parameters[:5]
            elif self.fault == "key":
                state.seen[round_.index] = 1
            elif self.fault == "tensors":
                state.seen["last"] = [torch.zeros(1)]
            elif self.fault == "other vector":
                ctx.replica.parameters = ctx.replica.parameters / 2
            elif self.fault == "kept":
                self.fault = "in the method"


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("none", "the method's `init`: a MethodState has to be returned; got None"),
        ("view", "Anchored.anchor is the replica's own memory"),
        ("alias", "Anchored.anchor is the replica's own memory"),
        ("key", r"Anchored.seen: a state has tensors, .*; got \{0: 1\}"),
        ("tensors", r"Anchored.seen: a state has tensors, .*; got \{'last': \[tensor"),
        ("other vector", "replica.parameters: .* write to it"),
        ("kept", "Wrong.fault cannot be changed; .* in its state"),
    ],
)
def test_a_method_that_would_train_wrongly_or_not_be_saved_is_refused(
    fault: str, message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        run(method=Wrong(inner_steps=1, fault=fault))


def test_a_method_that_draws_from_pytorchs_own_generator_gives_the_same_each_time() -> None:
    class Noisy(Alone):
        async def run(self, ctx: Context, state: MethodState) -> None:
            async for _ in ctx.rounds(state):
                await ctx.train(1)
                ctx.replica.parameters.mul_(1 + torch.rand(()))

    before = torch.random.get_rng_state()
    assert run(method=Noisy()).summary == run(method=Noisy()).summary
    assert torch.equal(before, torch.random.get_rng_state())


def test_a_method_with_a_state_of_its_own_is_resumed(tmp_path: Path) -> None:
    method = Wrong(inner_steps=1, fault="")
    whole = run(method=method, checkpoint_every=1, checkpoint_dir=tmp_path).summary
    assert whole["method"] == "Wrong"
    assert run(method=method, resume=tmp_path / "round-000001").summary == whole


class Constant(TinyMLP):
    def loss(self, model: nn.Module, batch: Any) -> Any:
        return 1.0


class Detached(TinyMLP):
    def loss(self, model: nn.Module, batch: Any) -> Any:
        return super().loss(model, batch).detach()


class PerSample(TinyMLP):
    def loss(self, model: nn.Module, batch: Any) -> Any:
        return super().loss(model, batch).expand(3)


@pytest.mark.parametrize(
    ("task", "got"),
    [
        (Constant(), r"got 1\.0\n"),
        (Detached(), r"got shape \[\] without a gradient\n"),
        (PerSample(), r"got shape \[3\]\n"),
    ],
)
def test_a_loss_that_cannot_be_differentiated_is_named(task: TinyMLP, got: str) -> None:
    with pytest.raises(ConfigError, match="the task's loss must be a scalar .*" + got):
        run(task=task)


class OnePrediction(TinyMLP):
    def predict(self, model: nn.Module, batch: Any) -> torch.Tensor:
        return super().predict(model, batch)[0]


def test_a_task_without_evaluation_batches_is_refused_before_it_is_trained() -> None:
    class Unseen(TinyMLP):
        def eval_batches(self) -> list[Any]:
            return []

        def loss(self, model: nn.Module, batch: Any) -> torch.Tensor:
            pytest.fail("a step was made")

    with pytest.raises(ConfigError, match="the task has no evaluation batches"):
        run(task=Unseen())


def test_a_task_that_gives_what_was_used_before_is_refused() -> None:
    """A second run would begin with the first one's weights, or have nothing to evaluate."""

    class Kept(TinyMLP):
        def __init__(self) -> None:
            super().__init__()
            self.model = super().build()
            self.held_out = iter(super().eval_batches())

        def build(self) -> nn.Sequential:
            return self.model

    class Once(Kept):
        def eval_batches(self) -> Any:
            return self.held_out

    task = Kept()
    run(task=task)
    with pytest.raises(ConfigError, match=r"Kept\.build returned a model that was trained already"):
        run(task=task)
    with pytest.raises(ConfigError, match=r"Once\.eval_batches returned the same iterator twice"):
        run(task=Once())


def test_predictions_may_be_a_single_distribution() -> None:
    assert 0 <= run(task=OnePrediction(), method=Alone(inner_steps=2)).summary["js_distance"] <= 1


def test_all_metrics_of_a_task_are_kept_each_over_the_batches_that_have_it() -> None:
    class Measured(TinyMLP):
        calls = 0

        def eval_batches(self) -> list[Any]:
            return [*super().eval_batches()][:1] * 3

        def metrics(self, model: nn.Module, batch: Any) -> dict[str, Any]:
            self.calls += 1
            return {"hard_set" if self.calls % 3 == 0 else "f1": torch.tensor(self.calls % 3)}

    summary = run(task=Measured()).summary
    assert (summary["eval_f1"], summary["eval_hard_set"]) == (1.5, 0)
    headings, _ = table_cells([summary])
    assert headings[headings.index("f1") :][:3] == ["f1", "hard\nset", "utilisation"]


def test_training_and_network_may_come_ready_made() -> None:
    ready = run(workers=None, rounds=None, training=Training(workers=2, rounds=2),
                network=Network())  # fmt: skip
    assert ready.summary == run().summary


def test_the_task_in_the_documentation_is_a_whole_one() -> None:
    """And one that does not say what it counts: then batches are counted, not samples."""
    assert task_module.__doc__ is not None
    example = textwrap.dedent(task_module.__doc__.partition("\n\n")[2].partition("\nis a whole")[0])
    names: dict[str, Any] = {"torch": torch}
    exec(example, names)
    summary = run(
        task=names["Quadratic"](), rounds=3, training=Training(learning_rate=0.05)
    ).summary
    assert summary["eval_loss"] < run(task=names["Quadratic"](), rounds=1).summary["eval_loss"]
    assert (summary["unit"], summary["samples"], summary["tokens"]) == ("batches", 3 * 2 * 2, None)
