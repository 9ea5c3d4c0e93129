"""Real workers with data weights, of which one is a sharded site, end with the weighted model."""

from __future__ import annotations

import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import gossamer as gm
from gossamer.exporting import export_run
from gossamer.utils.seeding import torch_stream
from harnesses import joining
from harnesses.thread_sites import NUMEL, ROUNDS, TENSORS, train_sites
from harnesses.tiers import scheduled

PLAIN = {"inner_steps": 2, "outer_learning_rate": 1.0, "outer_momentum": 0.0}


def set_weights(monkeypatch: pytest.MonkeyPatch, shares: tuple[float, ...]) -> None:
    monkeypatch.setattr(joining, "Training", lambda **own: gm.Training(data_weights=shares, **own))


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
