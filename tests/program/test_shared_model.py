"""With data weights, sites evaluate and export the shared model, and train on with their own."""

import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import pytorch_lightning as pl
import torch
from safetensors.torch import load, load_file
from torch import Tensor, nn
from torch.utils.data import DataLoader
from transformers import Trainer, TrainingArguments

import gossamer as gm
from gossamer.cluster.model.mirror import FileRequest, ModelFiles
from gossamer.integrations import GossamerCallback, LightningCallback
from gossamer.program import Run
from gossamer.program.ranks.site import ALONE
from gossamer.program.state.parameters import UserParameters
from gossamer.report.exporting import export_run
from harnesses import joining
from harnesses.tiers import scheduled

PLAIN: Any = {"inner_steps": 4, "outer_learning_rate": 1.0, "outer_momentum": 0.0}
ROUNDS = 3
ONES: Any = torch.ones(3, 1)


@pytest.fixture(autouse=True)
def equal_weights(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        joining, "Training", lambda **own: gm.Training(**own | {"data_weights": "equal"})
    )


class Point(pl.LightningModule):
    """A point that each step moves half of the way to its site's data."""

    def __init__(self) -> None:
        super().__init__()
        self.x = nn.Parameter(torch.zeros(2))

    def forward(self, labels: Tensor) -> dict[str, Tensor]:
        return {"loss": (self.x - labels).square().mean()}

    def training_step(self, batch: Tensor) -> Any:
        return self(batch)

    def validation_step(self, batch: Tensor) -> None:
        self.log("val_loss", self(batch)["loss"])

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), 0.5)


def own_loop(run: Run, model: Point) -> None:
    optimizer = model.configure_optimizers()
    with run:
        while not run.over:
            optimizer.zero_grad()
            model(ONES - 3 * run.worker)["loss"].backward()
            optimizer.step()
            run.step(num_samples=1)


def hugging_face(run: Run, model: Point, folder: Path) -> None:
    arguments = TrainingArguments(
        str(folder), eval_strategy="steps", eval_steps=3, save_strategy="no", use_cpu=True,
        optim="sgd", learning_rate=0.5, lr_scheduler_type="constant", max_grad_norm=0,
        report_to="none", disable_tqdm=True,
    )  # fmt: skip
    rows: Any = [{"labels": row} for row in ONES]
    Trainer(model, arguments, None, rows, rows, callbacks=[GossamerCallback(run)]).train()


def lightning(run: Run, model: Point, folder: Path) -> None:
    callbacks: Any = [LightningCallback(run)]
    pl.Trainer(
        accelerator="cpu", logger=False, enable_progress_bar=False, enable_checkpointing=False,
        callbacks=callbacks, max_steps=run.num_steps,
    ).fit(model, DataLoader(ONES), DataLoader(ONES))  # fmt: skip


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore")  # Lightning's advice
@pytest.mark.parametrize(
    ("fit", "method"),
    [
        (hugging_face, gm.DiLoCo(**PLAIN)),
        (lightning, gm.GASLoC(**PLAIN, local_steps="equal")),
        *scheduled((lightning, gm.FactoredGossip(**PLAIN))),
    ],
)
def test_a_trainer_evaluates_the_start_of_the_round(
    fit: Callable[[Run, Point, Path], None], method: gm.Method, tmp_path: Path
) -> None:
    model, other, events = Point(), Point(), []
    with (
        ThreadPoolExecutor(1) as thread,
        joining.coordinator(tmp_path, method, workers=2, rounds=ROUNDS, linger_s=0.1) as address,
    ):
        done = thread.submit(own_loop, gm.join(address, model=other, worker=1), other)
        run = gm.join(address, model=model, worker=0, events=lambda *e: events.append(e))
        fit(run, model, tmp_path)
        done.result(joining.PATIENCE_S)
    points = [-0.5 * (1 - 0.5 ** (4 * index)) for index in range(ROUNDS + 1)]
    found = [fields for kind, fields in events if kind == "held_out"]
    losses = [event["loss_sum"] / event["count"] for event in found]
    assert losses == pytest.approx([(x - 1) ** 2 for x in points])
    assert [event["replica"] for event in found] == [not method.workers_agree] * ROUNDS + [False]
    assert model.x.tolist() == pytest.approx([points[-1]] * 2)


@pytest.mark.extended
def test_one_learners_export_has_the_loss_that_it_reported(tmp_path: Path) -> None:
    method, events = gm.DecoupledDiLoCo(**PLAIN), []

    def train(worker: int) -> None:
        model = Point()
        run = gm.join(
            address, model=model, worker=worker, folder=tmp_path, checkpoint_every=1,
            evaluate=lambda own: own(ONES - 3 * worker)["loss"],
            events=lambda *event: events.append((worker, *event)),
        )  # fmt: skip
        own_loop(run, model)

    with (
        ThreadPoolExecutor(2) as threads,
        joining.with_syncers(tmp_path, method, 2, ROUNDS, measure_every=1) as (address, _),
    ):
        list(threads.map(train, (0, 1), timeout=joining.PATIENCE_S))
    (event,) = (e for *key, e in events if key == [0, "held_out"] and e["round"] == 2)
    survivor = shutil.copytree(tmp_path / "worker-000", tmp_path / "left/worker-000")
    export_run(survivor.parent, tmp_path / "out", None, 2)
    x, name = load_file(tmp_path / "out/model.safetensors")["x"], "round-000002/worker.safetensors"
    assert torch.equal(x, load_file(survivor / name)["state.anchor"])
    assert event["loss_sum"] / event["count"] == pytest.approx((x - 1).square().mean().item())
    assert not event["replica"]
    with closing(ModelFiles(survivor)) as files:
        files.answer(FileRequest(action="describe", worker=0, listing="a", name=name))
        sent = files.answer(FileRequest(action="read", worker=0, listing="a", name=name))
    assert torch.equal(load(sent)["parameters"], x)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_own_weights_return_after_an_error(dtype: torch.dtype) -> None:
    model, master = Point().to(dtype), torch.full((2,), 1.001)
    values = UserParameters(model, lambda: {"x": master}, ALONE)
    values.read()
    model.x.data += 1
    flat, address = values.flat.clone(), model.x.data_ptr()
    with pytest.raises(KeyError), values.replaced_by(torch.tensor([5.0, 6.0])):
        assert model.x.tolist() == [5, 6]
        assert torch.equal(values.flat, flat)
        raise KeyError
    assert (model.x.tolist(), model.x.data_ptr()) == ([1, 1], address)
    assert torch.equal(master, torch.full((2,), 1.001))
