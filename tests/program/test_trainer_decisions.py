"""Trainers' losses, evaluations and early stopping, beside a second site with a plain loop."""

import copy
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import pytorch_lightning as pl
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader
from transformers import EarlyStoppingCallback, Trainer, TrainingArguments

import gossamer as gm
from gossamer.integrations import GossamerCallback, LightningCallback
from gossamer.program import Run
from harnesses.joining import PATIENCE_S, coordinator
from harnesses.notices import Notices

pytestmark = pytest.mark.extended

METHOD = gm.DiLoCo(inner_steps=2)
DATA: Any = torch.linspace(-1, 1, 48).view(12, 4)


class Model(pl.LightningModule):
    """A linear model for both Trainers."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(4, 1)

    def forward(self, labels: Tensor) -> dict[str, Tensor]:
        return {"loss": self.layer(labels).square().mean()}

    def training_step(self, batch: Tensor) -> Any:
        return self(batch)

    def validation_step(self, batch: Tensor) -> None:
        self.log("val_loss", batch.square().mean())

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD(self.parameters(), 0.01)
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
        return {"optimizer": optimizer, "lr_scheduler": scheduler, "monitor": "val_loss"}


def stopped_early(folder: Path, fit: Callable[[Run, Model], None]) -> list[dict[str, Any]]:
    """Check that both sites finish early with one model; return the Trainer's held-out events."""
    model, events = Model(), []
    other = copy.deepcopy(model)

    def plain_loop() -> Run:
        optimizer = torch.optim.SGD(other.parameters(), 0.01)
        with gm.join(address, method=METHOD, model=other, worker=1) as run:
            while not run.over:
                optimizer.zero_grad()
                other(DATA)["loss"].backward()
                optimizer.step()
                run.step()
        return run

    with (
        ThreadPoolExecutor(1) as thread,
        coordinator(folder, METHOD, workers=2, rounds=50) as address,
    ):
        second = thread.submit(plain_loop)
        run = gm.join(
            address, method=METHOD, model=model, worker=0, events=lambda *e: events.append(e)
        )
        fit(run, model)
        summary = second.result(PATIENCE_S).summary
    assert run.summary["rounds_completed"] == summary["rounds_completed"] < 50
    assert run.summary["digest"] == summary["digest"]
    assert torch.equal(model.layer.weight, other.layer.weight)
    return [fields for kind, fields in events if kind == "held_out"]


class OwnLoss(Trainer):
    """A Trainer that optimises another loss than its model's."""

    def compute_loss(self, model: Any, inputs: Any, return_outputs: bool = False, **_: Any) -> Any:
        outputs = model(**inputs)
        return (outputs["loss"], outputs) if return_outputs else 7 + outputs["loss"]


def test_hugging_face(notices: Notices, tmp_path: Path) -> None:
    log: list[dict[str, float]] = []

    def fit(run: Run, model: Model) -> None:
        arguments = TrainingArguments(
            str(tmp_path), eval_strategy="steps", eval_steps=3, save_steps=3, logging_steps=2,
            load_best_model_at_end=True, gradient_accumulation_steps=2, learning_rate=0.01,
            per_device_train_batch_size=2, report_to="none", disable_tqdm=True, use_cpu=True,
        )  # fmt: skip
        rows: Any = [{"labels": row} for row in DATA]
        callbacks = [GossamerCallback(run), EarlyStoppingCallback(1, 1e9)]
        trainer = OwnLoss(model, arguments, None, rows, rows, callbacks=callbacks)
        trainer.train()
        log.extend(trainer.state.log_history)
        trained = [line["loss"] for line in log if "loss" in line]
        assert run.summary["train_loss"] == pytest.approx(trained[-1], 1e-4)

    found = stopped_early(tmp_path, fit)[:2]
    assert [(e["round"], e["replica"], e["count"]) for e in found] == [
        (1, True, 12),
        (3, False, 12),
    ]
    logged = [line["eval_loss"] for line in log if "eval_loss" in line]
    assert [event["loss_sum"] / 12 for event in found] == pytest.approx(logged[:2])
    assert "best_not_shared" in notices.codes


@pytest.mark.filterwarnings("ignore")  # Lightning's advice
def test_lightning(notices: Notices, tmp_path: Path) -> None:
    def fit(run: Run, model: Model) -> None:
        callbacks: Any = [
            LightningCallback(run),
            pl.callbacks.EarlyStopping("val_loss", patience=1),
            pl.callbacks.ModelCheckpoint(tmp_path / "best", monitor="val_loss"),
        ]
        pl.Trainer(
            accelerator="cpu", logger=False, enable_progress_bar=False, callbacks=callbacks,
            max_steps=run.num_steps,
        ).fit(model, DataLoader(DATA, 4), DataLoader(DATA, 5))  # fmt: skip

    found = stopped_early(tmp_path, fit)[:2]
    assert [(e["round"], e["replica"], e["count"]) for e in found] == [
        (1, True, 12),
        (3, False, 12),
    ]
    assert found[0]["loss_sum"] / 12 == pytest.approx(DATA.square().mean().item())
    assert "best_not_shared" in notices.codes
