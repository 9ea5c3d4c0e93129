"""Tasks whose loss changes the model: followed, or refused by name."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.errors import ConfigError
from gossamer.training.engine import Engine
from gossamer.training.settings import Training
from gossamer.training.tensor_kinds import overlapping

Change = Callable[[Any, int], object]


class Changing:
    """A task that calls `change` with the model and the step before each forward pass."""

    def __init__(self, change: Change, prepare: Callable[[Any], object] = id) -> None:
        self._change = change
        self._prepare = prepare

    def build(self) -> nn.Module:
        model: Any = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
        model.average = nn.Parameter(torch.zeros(4), requires_grad=False)
        model.register_buffer("edges", torch.eye(4).to_sparse())
        model.register_buffer("least", torch.tensor(torch.inf))
        model.register_buffer("table", None)
        model.register_buffer("calls", torch.zeros(()), persistent=False)
        self._prepare(model)
        return model  # type: ignore[no-any-return]

    def loss(self, model: Any, batch: tuple[Tensor, Tensor]) -> Tensor:
        inputs, step = batch
        if model.training:
            self._change(model, int(step[0]))
        loss: Tensor = (model(model.edges @ inputs) - inputs).square().mean()
        return loss

    def train_batch(self, worker: int, step: int) -> tuple[Tensor, Tensor]:
        generator = torch.Generator().manual_seed(100 * worker + step)
        return torch.randn(4, 4, generator=generator), torch.full((4,), step)

    def eval_batches(self) -> list[tuple[Tensor, Tensor]]:
        return [self.train_batch(9, 0)]


def four_steps(task: Changing) -> Tensor:
    engine = Engine(task, Training(), seed=0, total_steps=4, real=True)
    _, (replica,) = engine.new_replicas(1)
    engine.train(replica, 4)
    return replica.parameters


@pytest.mark.parametrize(
    "method",
    [
        gm.DiLoCo(inner_steps=2),
        gm.build_method(
            "streaming_diloco", {"inner_steps": 2, "fragments": 1, "due_steps": 0, "blend": 0.0}
        ),
    ],
    ids=lambda method: method.name,
)
def test_a_layer_that_the_loss_freezes_stays(method: gm.Method) -> None:
    seen: dict[int, Tensor] = {}

    def freeze(model: Any, step: int) -> None:
        model[0].requires_grad_(step < 4)
        seen[step] = model[0].weight.detach().clone()

    gm.simulate(task=Changing(freeze), method=method, workers=2, rounds=6)
    assert not torch.equal(seen[2], seen[4])
    torch.testing.assert_close(seen[11], seen[4], rtol=0, atol=1e-7)


def test_assigning_to_data_is_the_same_as_writing_in_place() -> None:
    def assign(model: Any, step: int) -> None:
        model[0].weight.data = model[0].weight.data.clamp(-0.2, 0.2)

    in_place = Changing(lambda model, _: model[0].weight.data.clamp_(-0.2, 0.2))
    assert torch.equal(four_steps(Changing(assign)), four_steps(in_place))


REFUSED: dict[str, Change] = {
    "changes the model's frozen parameter 'average'": lambda model, _: model.average.data.add_(1),
    "changes the model's buffer 'least'": lambda model, step: model.least.fill_(step),
    "'average' was frozen or missing": lambda model, step: model.average.requires_grad_(step > 1),
    "replaced its parameter '0.bias'": lambda model, _: setattr(
        model[0], "bias", nn.Parameter(torch.ones(4))
    ),
}


@pytest.mark.parametrize("error", REFUSED)
def test_state_that_replicas_would_share_is_refused(error: str) -> None:
    with pytest.raises(ConfigError, match=error):
        four_steps(Changing(REFUSED[error]))


def test_caches_pass_and_a_non_persistent_counter_is_named(
    caplog: pytest.LogCaptureFixture,
) -> None:
    four_steps(Changing(lambda model, step: setattr(model, "table", torch.ones(step + 1))))
    assert not caplog.records
    four_steps(Changing(lambda model, _: model.calls.add_(1)))
    assert len(caplog.records) == 1 and "non-persistent buffer 'calls'" in caplog.text


def test_a_trainable_averaged_model_is_refused() -> None:
    def add_average(model: Any) -> None:
        model[0].ema = torch.optim.swa_utils.AveragedModel(model[1])

    with pytest.raises(ConfigError, match=r"'0\.ema' is an AveragedModel"):
        four_steps(Changing(lambda *_: None, add_average))


def test_parameters_that_share_memory_are_refused() -> None:
    def tie(model: Any) -> None:
        model[1].weight.data = model[0].weight.data.t()

    with pytest.raises(ConfigError, match=r"'0\.weight' and '1\.weight' share memory"):
        four_steps(Changing(lambda *_: None, tie))


def test_parts_of_one_tensor_overlap_only_in_common_elements() -> None:
    whole = torch.zeros(4, 6)
    parts = {"left": whole[:3, :3], "right": whole[:3, 3:], "last": whole[3], "one": whole[2, 4]}
    assert list(overlapping(parts)) == [("right", "one")]
