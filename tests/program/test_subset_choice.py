"""`gm.choose_subset`, on the checkpoints of two users' loops."""

import copy
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import gossamer as gm
from harnesses.joining import PATIENCE_S, coordinator


def build(width: int = 8) -> nn.Sequential:
    return nn.Sequential(
        nn.Linear(8, width), nn.BatchNorm1d(width), nn.Linear(width, 8), nn.Linear(8, 40)
    )


def predict(model: nn.Module) -> Tensor:
    return model(torch.randn(300, 8, generator=torch.Generator().manual_seed(0)))


def train(folder: Path, method: gm.Method) -> list[dict[str, Any]]:
    """Run two loops in which only block 2 moves; return their summaries."""

    def loop(worker: int) -> dict[str, Any]:
        model = build()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        options = {"worker": worker, "folder": folder / "run", "predict": predict}
        with gm.join(address, method=method, model=model, optimizer=optimizer, **options) as run:
            while not run.over:
                optimizer.zero_grad()
                loss = -model(torch.randn(4, 8))[:, worker].mean()
                loss.backward(inputs=list(model[2].parameters()))
                optimizer.step()
                run.step(loss)
        return run.summary

    with (
        coordinator(folder, method, workers=2, rounds=2, linger_s=0.1) as address,
        ThreadPoolExecutor(2) as threads,
    ):
        return list(threads.map(loop, range(2), timeout=PATIENCE_S))


@pytest.fixture(scope="module")
def pilot(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("pilot")
    train(folder, gm.FactoredGossip(inner_steps=2, mix2="none"))
    return folder / "run"


@pytest.mark.standard
def test_the_block_in_which_workers_differ_is_chosen(pilot: Path, tmp_path: Path) -> None:
    model = build()
    before = copy.deepcopy(model.state_dict())
    choice = gm.choose_subset(pilot, model=nn.DataParallel(model), predict=predict)
    assert choice.patterns == ("2",) and choice.share == 72 / 520
    assert choice.sensitivity.by_drop()[0].js_block_averaged == 0
    assert "mix2_subset=['2']" in str(choice)
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    assert model.training

    method = gm.FactoredGossip(inner_steps=2, mix2_subset=choice.patterns, js_threshold=0)
    first, second = (own["records"]["trigger_js_distance"] for own in train(tmp_path, method))
    assert first == second and first["mean"] > 0
    with pytest.raises(gm.ConfigError, match="JS distance 0"):  # mixing it has made them agree
        gm.choose_subset(tmp_path / "run", model=model, predict=predict)


@pytest.mark.parametrize(
    ("below", "width", "facts"),
    [("", 9, r"0.weight.*9, 8.*8, 8"), ("worker-000", 8, "two or more"), ("x", 8, "no checkpoint")],
)
def test_another_model_or_too_few_workers_are_refused(
    pilot: Path, below: str, width: int, facts: str
) -> None:
    with pytest.raises(gm.ConfigError, match=facts):
        gm.choose_subset(pilot / below, model=build(width), predict=predict)
