"""Early stopping by the pooled metric, beside a site whose accuracy rises until round `TURN`."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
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
from harnesses.joining import PATIENCE_S, coordinator, coordinator_and_syncers

METHOD = gm.DiLoCo(inner_steps=2)
DATA: Any = torch.linspace(-1, 1, 16).view(4, 4)
TURN, ROUNDS = 7, 500


class Stagnant(pl.LightningModule):
    """A model whose own accuracy never improves."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(4, 1)

    def forward(self, labels: Tensor) -> dict[str, Tensor]:
        return {"loss": self.layer(labels).square().mean(), "logits": labels}

    def training_step(self, batch: Tensor) -> Any:
        return self(batch)["loss"]

    def validation_step(self, batch: Tensor) -> None:
        self.log("val_accuracy", 0.5)

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), 0.01)


def own_loop(run: Run, model: Stagnant, folder: Path) -> None:
    optimizer = model.configure_optimizers()
    with run:
        while not run.over:
            optimizer.zero_grad()
            model.training_step(DATA + run.worker).backward()
            optimizer.step()
            run.step()
            seen: Any = [result.metrics["accuracy"] for result in run.held_out]
            if not run.worker and len(seen) > 2 and seen[-1] <= seen[-3]:
                run.end_early()


def hugging_face(run: Run, model: Stagnant, folder: Path) -> None:
    arguments = TrainingArguments(
        str(folder), eval_strategy="steps", eval_steps=2, save_strategy="no", use_cpu=True,
        metric_for_best_model="accuracy", report_to="none", disable_tqdm=True,
    )  # fmt: skip
    rows: Any = [{"labels": row} for row in DATA]
    Trainer(
        model, arguments, None, rows, rows, compute_metrics=lambda _: {"accuracy": 0.5},
        callbacks=[EarlyStoppingCallback(2), GossamerCallback(run)],
    ).train()  # fmt: skip


def lightning(run: Run, model: Stagnant, folder: Path) -> None:
    stopping = pl.callbacks.EarlyStopping("val_accuracy", mode="max", patience=2)
    callbacks: Any = [stopping, LightningCallback(run)]
    pl.Trainer(
        accelerator="cpu", logger=False, enable_progress_bar=False, enable_checkpointing=False,
        callbacks=callbacks, max_steps=run.num_steps,
    ).fit(model, DataLoader(DATA, 2), DataLoader(DATA, 4))  # fmt: skip


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore")  # Lightning's advice
@pytest.mark.parametrize("fit", [own_loop, hugging_face, lightning])
def test_a_stagnant_site_trains_on_while_the_run_improves(
    tmp_path: Path, fit: Callable[[Run, Stagnant, Path], None]
) -> None:
    def improving(_: nn.Module) -> Any:
        return {"loss": (1.0, 12), "accuracy": min(second.rounds_completed, TURN) / 10}

    own: Any = (lambda _: {"loss": 1.0, "accuracy": (2, 4)}) if fit is own_loop else None
    model, other = Stagnant(), Stagnant()
    with (
        ThreadPoolExecutor(1) as thread,
        coordinator(tmp_path, METHOD, workers=2, rounds=ROUNDS, measure_every=1) as address,
    ):
        first = gm.join(address, method=METHOD, model=model, worker=0, evaluate=own)
        second = gm.join(address, method=METHOD, model=other, worker=1, evaluate=improving)
        done = thread.submit(own_loop, second, other, tmp_path)
        fit(first, model, tmp_path)
        done.result(PATIENCE_S)
    assert TURN + 2 <= first.rounds_completed == second.rounds_completed < ROUNDS
    assert first.held_out[-1].metrics["accuracy"] == pytest.approx((4 * 0.5 + 12 * 0.7) / 16)
    assert torch.equal(model.layer.weight, other.layer.weight)


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("is_lightning", [False, True])
def test_patience_counts_evaluations_within_a_round(tmp_path, notices, monkeypatch, is_lightning):
    def accuracy(_: object = None) -> dict[str, float]:
        with suppress(threading.BrokenBarrierError):
            in_step.wait()  # so that no site is several evaluations ahead
        return {"accuracy": 0.5}

    def train(worker: int) -> tuple[int, float]:
        run = gm.join(address, worker=worker)
        model: Any = Stagnant()
        steps = []
        model.layer.weight.register_hook(steps.append)
        end_early = run.end_early
        run.end_early = lambda reason: (in_step.abort(), end_early(reason))
        if is_lightning:
            model.on_validation_start = accuracy
            stopping = pl.callbacks.EarlyStopping("val_accuracy", mode="max", patience=2)
            pl.Trainer(
                accelerator="cpu", logger=False, enable_progress_bar=False, max_epochs=100,
                enable_checkpointing=False, callbacks=[stopping, LightningCallback(run)],
            ).fit(model, DataLoader(DATA, 2), DataLoader(DATA, 4))  # fmt: skip
        else:
            rows: Any = [{"labels": row} for row in DATA]
            with building:  # Accelerate's state is global
                arguments = TrainingArguments(
                    str(tmp_path), eval_strategy="epoch", save_strategy="no", use_cpu=True,
                    metric_for_best_model="accuracy", report_to="none", disable_tqdm=True,
                    num_train_epochs=100, per_device_train_batch_size=2,
                )  # fmt: skip
                trainer = Trainer(
                    model, arguments, None, rows, rows, compute_metrics=accuracy,
                    callbacks=[EarlyStoppingCallback(2), GossamerCallback(run)],
                )  # fmt: skip
            in_step.wait()
            trainer.train()
        return len(steps), model.layer.weight.sum().item()

    for module in ("cluster.process.evaluation", "program.trainer_site"):
        monkeypatch.setattr(f"gossamer.{module}.DELIVERY_S", PATIENCE_S)
    in_step = threading.Barrier(2, timeout=PATIENCE_S)
    building = threading.Lock()
    method = gm.DiLoCo(inner_steps=50)
    with (
        coordinator_and_syncers(tmp_path, method, workers=2, rounds=None) as address,
        ThreadPoolExecutor(2) as threads,
    ):
        steps, weights = zip(*threads.map(train, range(2), timeout=PATIENCE_S), strict=True)
    assert sorted(steps) == [3, 4]  # alone 3; the earlier site hears of that result an epoch later
    assert weights[0] == weights[1]
    assert "loops_ended_early" not in notices.codes
