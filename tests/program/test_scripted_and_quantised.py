"""TorchScript and quantisation-aware training, in a user's loop and as a task's model."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.ao import quantization
from torch.jit._script import script  # PyTorch 2.16 has these two only in private
from torch.jit._trace import trace

import gossamer as gm
from gossamer.errors import ConfigError
from gossamer.program.ending.held_weights import ModuleChange, ModuleWatch
from harnesses.joining import coordinator

pytestmark = [
    pytest.mark.extended,
    pytest.mark.filterwarnings("ignore:`torch.jit.:FutureWarning"),
    pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore:.*reduce_range:UserWarning"),
]

METHOD = gm.LocalSGD(inner_steps=2)
BATCH = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))


def plain() -> Any:
    torch.manual_seed(0)
    inner = nn.Sequential(nn.Linear(4, 3, bias=False), nn.BatchNorm1d(3))
    inner.register_buffer("mask", torch.tensor(-torch.inf))  # watched, and not exchanged
    return nn.Sequential(inner, nn.Linear(3, 2))


def with_scripted_part() -> Any:
    model = plain()
    model[0] = script(model[0])
    return model


def scripted() -> Any:
    return script(plain())


def traced() -> Any:
    return trace(plain().eval(), BATCH)


def quantised() -> Any:
    model = plain()
    model.qconfig = quantization.get_default_qat_qconfig("x86")
    return quantization.prepare_qat(model)


def quantised_after_a_batch() -> Any:
    model = quantised()
    model(BATCH)
    return model


BUILDS = [with_scripted_part, scripted, traced, quantised_after_a_batch]


class Shrinking:
    """A task that trains a model's outputs towards zero."""

    def __init__(self, build: Callable[[], Any]) -> None:
        self.build = build

    def loss(self, model: nn.Module, batch: Tensor) -> Any:
        return model(batch).square().mean()

    def train_batch(self, worker: int, step: int) -> Tensor:
        return BATCH + worker

    def eval_batches(self) -> list[Tensor]:
        return [BATCH]


def step(model: nn.Module) -> Tensor:
    model.zero_grad()
    loss = model(BATCH).square().mean()
    loss.backward()
    torch.optim.SGD(model.parameters(), 0.1).step()
    return loss


@pytest.mark.parametrize("build", BUILDS)
def test_a_loop_saves_the_model_that_it_would_train_alone(build: Any, tmp_path: Path) -> None:
    model, alone = build(), build()
    with (
        coordinator(tmp_path, METHOD, workers=1, rounds=2) as address,
        gm.join(address, method=METHOD, model=model, folder=tmp_path / "run") as run,
    ):
        while run.step(step(model)):
            pass
    for _ in range(4):
        step(alone)
    saved = load_file(tmp_path / "run" / "worker-000" / "model" / "model.safetensors")
    torch.testing.assert_close(saved, dict(alone.state_dict()))


def test_a_watched_model_may_be_freed_while_another_is_traced() -> None:
    """The garbage collector frees it at any time."""
    models = [plain()]
    watch = ModuleWatch(models[0], "", lambda: None)
    models[0][1] = nn.Identity()

    def doubled(values: Tensor) -> Tensor:
        models.clear()
        return 2 * values

    assert trace(doubled, BATCH)(BATCH + 1).equal(2 * (BATCH + 1))
    assert watch.changes() == [ModuleChange("1")]


@pytest.mark.parametrize("build", BUILDS)
def test_a_task_trains(build: Any) -> None:
    short, long = (
        gm.simulate(method=METHOD, task=Shrinking(build), workers=2, rounds=rounds)
        for rounds in (1, 6)
    )
    assert long.summary["eval_loss"] < short.summary["eval_loss"]


def test_scales_that_the_first_batch_resizes_are_refused_at_that_step(tmp_path: Path) -> None:
    why = r"weight_fake_quant\.scale.*\[1\].*\[3\].*first batch"
    model = quantised()
    with (
        coordinator(tmp_path, METHOD, workers=1, rounds=2) as address,
        pytest.raises(ConfigError, match=why),
        gm.join(address, method=METHOD, model=model) as run,
    ):
        run.step(step(model))
    with pytest.raises(ConfigError, match=r"min_val.*first batch"):
        gm.simulate(method=METHOD, task=Shrinking(quantised), workers=2, rounds=1)
