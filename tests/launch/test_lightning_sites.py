"""Lightning's Trainer with the documented callback, as two launched sites."""

from pathlib import Path

import pytest
from safetensors.torch import load_file

from gossamer import cli
from harnesses.warm_python import also_importing

PROGRAM = """
import pytorch_lightning as pl, torch, gossamer as gm
from gossamer.integrations import LightningCallback
class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))
    def training_step(self, batch):
        with open("seen", "a") as file:
            file.write(f"{batch.item()} ")
        return (self.weight - 5).square().sum()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.25)
callbacks = [LightningCallback(gm.join())]
trainer = pl.Trainer(accelerator="cpu", max_epochs=2, logger=False, callbacks=callbacks)
trainer.fit(Model(), torch.utils.data.DataLoader(range(16)))
"""


@pytest.mark.standard
@pytest.mark.usefixtures("warm_python")
def test_two_sites_divide_the_epochs_and_save_one_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    words = ["launch", "--workers=2", "--method=local_sgd:inner_steps=4", "--out=run"]
    with also_importing("pytorch_lightning") as python:
        assert cli.run([*words, "--set=network.deadline=60s", "--", python, "-c", PROGRAM]) == 0
    assert sorted(map(int, Path("seen").read_text().split())) == sorted([*range(16)] * 2)
    first, second = (load_file(f"run/worker-00{n}/model/model.safetensors") for n in range(2))
    assert first["weight"].item() == second["weight"].item() == pytest.approx(5, abs=1e-3)
