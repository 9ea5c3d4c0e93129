"""Real workers with data weights, of which one is a sharded site, end with the weighted model."""

import itertools
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch.utils.data import DataLoader, IterableDataset

import gossamer as gm
from gossamer.core.seeding import torch_stream
from gossamer.report.exporting import export_run
from harnesses import joining
from harnesses.thread_sites import NUMEL, ROUNDS, TENSORS, train_sites
from harnesses.tiers import scheduled

pytestmark = pytest.mark.extended

PLAIN = {"inner_steps": 2, "outer_learning_rate": 1.0, "outer_momentum": 0.0}


def set_weights(monkeypatch: pytest.MonkeyPatch, shares: tuple[float, ...]) -> None:
    monkeypatch.setattr(
        joining, "Training", lambda **own: gm.Training(**own | {"data_weights": shares})
    )


@pytest.mark.parametrize(
    ("method", "shares"),
    [
        (gm.FactoredGossip(**PLAIN, mix1="pair", mix2="none"), (0.2, 0.8)),
        *scheduled((gm.DiLoCo(**PLAIN), (0.2, 0.8)), (gm.GASLoC(**PLAIN), (0.0, 1.0))),
    ],
)
def test_sites_descend_on_the_weighted_objective(
    method: gm.Method, shares: tuple[float, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_weights(monkeypatch, shares)
    goals = [torch.randn(TENSORS, NUMEL, generator=torch_stream(0, worker)) for worker in (0, 1)]
    expected = (shares[0] * goals[0] + shares[1] * goals[1]) * (1 - 0.99 ** (2 * ROUNDS))
    torch.testing.assert_close(train_sites(tmp_path / "run", method, (2, 1)).weights, expected)


def test_an_export_of_checkpoints_is_weighted_as_the_final_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_weights(monkeypatch, (0.25, 0.75))
    method = gm.FactoredGossip(**PLAIN, mix2="none")

    def train(worker: int) -> float:
        model = torch.nn.ParameterDict({"x": torch.ones(1)})
        optimizer = torch.optim.SGD(model.parameters(), 1.0)
        with gm.join(
            address, model=model, optimizer=optimizer, worker=worker, folder=tmp_path
        ) as run:
            while not run.over:
                model["x"].grad = model["x"].data - worker
                optimizer.step()
                run.step(1.0)
        return float(model["x"].data)

    with (
        joining.coordinator(tmp_path, method, workers=2, rounds=1, linger_s=0.0) as address,
        ThreadPoolExecutor(2) as threads,
    ):
        assert list(threads.map(train, (0, 1))) == pytest.approx([0.75, 0.75])
    for saved in tmp_path.glob("worker-*/round-000001"):
        shutil.copytree(saved, tmp_path / "copy" / saved.relative_to(tmp_path))
    export_run(tmp_path / "copy", tmp_path / "out")
    assert float(load_file(tmp_path / "out/model.safetensors")["x"]) == pytest.approx(0.75)


class Endless(IterableDataset[float]):
    def __init__(self, value: float) -> None:
        self.value = value

    def __iter__(self) -> Iterator[float]:
        return itertools.repeat(self.value)


@pytest.mark.parametrize(
    ("datasets", "share"), [(([0.0] * 2, [1.0] * 6), 0.75), ((Endless(0.0), Endless(1.0)), 0.5)]
)
def test_own_loaders_count_by_size_or_warn(
    datasets: Any, share: float, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The first site joins before the shares are known, and has to apply them all the same."""

    def train(worker: int) -> float:
        model = torch.nn.ParameterDict({"x": torch.ones(1)})
        optimizer = torch.optim.SGD(model.parameters(), 1.0)
        run = gm.join(address, model=model, optimizer=optimizer, worker=worker)
        loader = run.prepare(DataLoader(datasets[worker]), shard=False)
        with run:
            while not run.over:
                for batch in loader:
                    model["x"].grad = model["x"].data - batch.float()
                    optimizer.step()
                    run.step(1.0)
        return float(model["x"].data)

    method = gm.DiLoCo(**PLAIN)
    with (
        joining.coordinator(tmp_path, method, workers=2, rounds=1, linger_s=0.0) as address,
        ThreadPoolExecutor(2) as threads,
    ):
        assert list(threads.map(train, (0, 1))) == pytest.approx([share, share])
    assert ('set train.data_weights to "equal"' in caplog.text) == isinstance(datasets[0], Endless)
