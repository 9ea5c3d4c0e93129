"""Statistics of batch normalisation in a final model, compared with PyTorch's `update_bn`."""

from copy import deepcopy
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.optim.swa_utils import update_bn

import gossamer as gm
from gossamer.cluster.model.results import write_final, write_summary
from gossamer.core.files.run_files import worker_folder
from gossamer.deployment import job_of
from gossamer.recipe.loading import load_recipe
from gossamer.report.exporting import export_run
from gossamer.sim.simulate import SimulationResult
from gossamer.training.engine import Engine


class Shifted:
    """Each worker's inputs have another mean. The last normalisation is frozen during training."""

    def build(self) -> nn.Sequential:
        return nn.Sequential(nn.Linear(3, 4), nn.Dropout(0.3), nn.BatchNorm1d(4), nn.BatchNorm1d(4))

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        if model.training:
            model.get_submodule("3").eval()
        return nn.functional.mse_loss(model(batch)[:, :3], batch)

    def train_batch(self, worker: int, step: int) -> Tensor:
        source = torch.Generator().manual_seed(1000 * worker + step)
        return torch.randn(8, 3, generator=source) + worker

    def eval_batches(self) -> list[Tensor]:
        return [self.train_batch(0, 999)]


def trained() -> SimulationResult:
    return gm.simulate(
        method=gm.DiLoCo(inner_steps=3),
        task=Shifted(),
        training=gm.Training(workers=2, rounds=3, learning_rate=0.1),
        measure=gm.Measure(every=1),
    )


def test_the_final_statistics_fit_the_weights_and_training_is_the_same(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    task, result = Shifted(), trained()
    model = task.build()
    model.load_state_dict(result.averaged)
    batches = [task.train_batch(worker, step) for worker in range(2) for step in range(16)]
    update_bn(batches, nn.Sequential(model[0], model[2]))
    for name in ("2.running_mean", "2.running_var"):
        torch.testing.assert_close(result.averaged[name], model.state_dict()[name])
    assert not result.averaged["3.running_mean"].any()
    loss = task.loss(model.eval(), task.eval_batches()[0]).item()
    assert result.summary["eval_loss"] == pytest.approx(loss, rel=1e-5)
    monkeypatch.setattr(Engine, "renewed", lambda _, *vectors: vectors)
    assert torch.equal(trained().parameters, result.parameters)


@pytest.mark.parametrize("has_data", [True, False])
def test_an_export_renews_them_or_says_that_it_cannot(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    has_data: bool,
) -> None:
    recipe = tmp_path / "r.toml"
    recipe.write_text(
        '[task]\nname = "images"\nmodel = "resnet8"\n[train]\nworkers = 1\nbatch_size = 4\n'
        '[method]\nname = "diloco"\n'
    )
    engine = job_of(load_recipe(recipe)).build_engine()
    _, (replica,) = engine.new_replicas(1)
    engine.train(replica, 1)
    folder = worker_folder(tmp_path, 0)
    folder.mkdir()
    write_final(folder, replica)
    write_summary(folder, {"run_id": "a" * 32, "rounds_completed": 1})
    model = deepcopy(engine.model)
    if has_data:
        update_bn([engine.task.train_batch(0, step).images for step in range(32)], model)
    else:
        monkeypatch.setattr(type(engine.task), "train_batch", lambda *_: (folder / "x").read_text())
    export_run(tmp_path, tmp_path / "out", recipe)
    for name, value in load_file(tmp_path / "out/model.safetensors").items():
        if value.is_floating_point():
            torch.testing.assert_close(value, model.state_dict()[name])
    assert ("update_bn" in caplog.text) is not has_data
