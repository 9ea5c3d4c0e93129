"""Trainers that keep a best checkpoint end with one model, which is the run's."""

import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from types import SimpleNamespace

import pytest
import pytorch_lightning as pl
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader
from transformers import EarlyStoppingCallback, Trainer, TrainingArguments

import gossamer as gm
from gossamer.cluster.coordinator import server
from gossamer.cluster.process.evaluation import Measurements
from gossamer.cluster.progress_lines import showing_progress
from gossamer.decoupled.anchored_average import Anchored, MergeRecord
from gossamer.integrations import GossamerCallback, LightningCallback
from gossamer.integrations.early_stopping import PooledMonitor
from gossamer.program.engine.queries import MergedModel
from gossamer.program.ranks.site import Site
from gossamer.report.exporting import export_run
from gossamer.report.reading.records import read_records, whole_runs
from harnesses.joining import PATIENCE_S, coordinator_and_syncers
from harnesses.tiers import scheduled

pytestmark = pytest.mark.filterwarnings("ignore")  # Lightning's advice

DILOCO, DECOUPLED = gm.DiLoCo(inner_steps=4), gm.DecoupledDiLoCo(inner_steps=4)
TRAINED, HELD_OUT = [{"labels": 5.0 + n} for n in range(10)], [{"labels": 2.0}]
_building = threading.Lock()  # Accelerate's state is global


class Model(pl.LightningModule):
    """A weight that passes the held-out optimum on its way, and notes where it was evaluated."""

    def __init__(self):
        super().__init__()
        self.weight, self.evaluated = nn.Parameter(torch.zeros(1)), []

    def forward(self, labels):
        if not self.training:
            self.evaluated.append(self.weight.item())
        return {"loss": (self.weight - labels).square().mean()}

    def training_step(self, batch):
        return self(**batch)

    def validation_step(self, batch):
        self.log("val_loss", self(**batch)["loss"])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.02)


def hugging_face(run, model, out, built, *, shard=True, saves="epoch", patience=6):
    with _building:
        arguments = TrainingArguments(
            str(out), num_train_epochs=6, per_device_train_batch_size=1, max_grad_norm=0,
            eval_strategy="epoch", save_strategy=saves, load_best_model_at_end=saves != "best",
            metric_for_best_model="loss", save_total_limit=1, optim="sgd", learning_rate=0.02,
            report_to="none", disable_tqdm=True, use_cpu=True,
        )  # fmt: skip
        callbacks = [GossamerCallback(run, shard=shard), EarlyStoppingCallback(patience)]
        trainer = Trainer(model, arguments, None, TRAINED, HELD_OUT, callbacks=callbacks)
    built.wait()
    trainer.train()
    model.best_metric = trainer.state.best_metric
    return load_file(f"{trainer.state.best_model_checkpoint}/model.safetensors")


def lightning(run, model, out, built, *, shard=None, stops=False):
    saving = pl.callbacks.ModelCheckpoint(out, monitor=None if stops else "val_loss")
    stopping = [pl.callbacks.EarlyStopping("val_loss", patience=9)] if stops else []
    pl.Trainer(
        accelerator="cpu", max_epochs=4, logger=False, enable_progress_bar=False,
        num_sanity_val_steps=0, callbacks=[LightningCallback(run, shard=shard), saving, *stopping],
    ).fit(model, DataLoader(TRAINED), DataLoader(HELD_OUT))  # fmt: skip
    model.best_metric = float(saving.best_model_score or 0)
    return torch.load(saving.best_model_path)["state_dict"]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("fit", "method", "options"),
    [
        (hugging_face, DILOCO, {"patience": 2}),
        (lightning, DECOUPLED, {}),
        (lightning, DILOCO, {"shard": False}),
        *scheduled(
            (hugging_face, DILOCO, {}),
            (hugging_face, DECOUPLED, {"saves": "best"}),
            (hugging_face, DILOCO, {"shard": False}),
            (lightning, gm.GASLoC(inner_steps=4), {}),
        ),
    ],
)
def test_all_sites_hold_and_save_the_best_checkpoint(
    tmp_path, monkeypatch, caplog, *, fit, method, options
):
    def train(worker):
        disk, model = tmp_path / str(worker), models[worker]
        run = gm.join(address, worker=worker, folder=disk / "run")
        states = [fit(run, model, disk / "out", built, **options)]
        assert model.best_metric == pytest.approx((states[0]["weight"].item() - 2) ** 2, 1e-4)
        if not is_shared:  # of the sites' mean
            assert model.evaluated.pop() == states[0]["weight"].item()
        loads_best = fit is hugging_face and "saves" not in options
        held = states[0]["weight"].item() if loads_best else model.evaluated[-1]
        assert model.weight.item() == held  # as alone
        export_run(disk / "run", disk / "model", which="best" if worker and is_shared else None)
        states.append(load_file(disk / "model/model.safetensors"))
        if "patience" not in options:  # an early stop's last evaluation precedes the last merge
            last = run.summary["held_out"]
            assert last["loss"] == pytest.approx((model.evaluated[-1] - 2) ** 2, 1e-4)
            assert not last["replica"]
        return {state["weight"].item() for state in states}

    models, built = [Model(), Model()], threading.Barrier(2, timeout=PATIENCE_S)
    is_shared = options.get("shard", True)
    lines = []
    monkeypatch.setattr(
        server, "showing_progress", lambda at, *_: showing_progress(at, lines.append)
    )
    with (
        coordinator_and_syncers(tmp_path, method, workers=2, rounds=None) as address,
        ThreadPoolExecutor(2) as threads,
    ):
        (weight,) = set().union(*threads.map(train, range(2), timeout=PATIENCE_S))
    bests = [min(model.evaluated, key=lambda w: abs(w - 2)) for model in models]
    expected = min(bests, key=lambda w: abs(w - 2)) if is_shared else sum(bests) / 2
    assert weight == pytest.approx(expected)
    shown = lines[-1].partition("best checkpoint's")[2].split()
    if is_shared:
        assert float(shown[1]) == pytest.approx((expected - 2) ** 2, 1e-3)
    else:
        assert shown[1] == "is"
    assert "overshoots" not in caplog.text
    (reported,) = whole_runs(read_records([tmp_path / f"{site}/run" for site in range(2)]))
    loss = pytest.approx((expected - 2) ** 2, 1e-3) if is_shared else None
    assert reported.row["eval_loss"] == loss


def global_weights(weight: float, versions: list[int]) -> Anchored:
    return Anchored(MergeRecord([], 4, versions, [], [], 0), torch.tensor([weight]))


def test_global_weights_are_evaluated_only_if_all_fragments_are_new():
    merged, values = MergedModel(), SimpleNamespace(share_of=lambda whole: whole)
    held = []
    for weight, versions in enumerate([[0, 0], [3, 4], [7, 4], [11, 8]]):
        anchored = global_weights(float(weight), versions)
        for _ in range(2):  # as with two datasets, between which an update arrives
            merged.hold(anchored, values, Site())
            anchored.anchor.add_(0.5)
        held.append(None if merged.share is None else merged.share.item())
        merged.release()
    assert held == [None, 1, None, 3]


@pytest.mark.extended
@pytest.mark.parametrize("fit", [hugging_face, *scheduled(lightning)])
def test_the_best_model_is_the_merged_one_that_was_evaluated(tmp_path, monkeypatch, fit):
    """Merges are scripted, as their times vary: a site's first has the optimum, and no other."""

    def scripted(site):
        version = next(versions[site])
        return global_weights(1.0 + version, [version])

    def train(worker):
        disk = tmp_path / str(worker)
        run = gm.join(address, worker=worker, folder=disk / "run")
        return fit(run, Model(), disk / "out", built)["weight"].item()

    versions, built = defaultdict(lambda: count(1)), threading.Barrier(2, timeout=PATIENCE_S)
    monkeypatch.setattr(Measurements, "global_weights", scripted)
    with (
        coordinator_and_syncers(tmp_path, DECOUPLED, workers=2, rounds=None) as address,
        ThreadPoolExecutor(2) as threads,
    ):
        assert list(threads.map(train, range(2), timeout=PATIENCE_S)) == [2.0, 2.0]


@pytest.mark.extended
def test_early_stopping_sees_merged_weights_without_a_best_checkpoint(tmp_path, monkeypatch):
    def scripted(site):
        version = next(versions[site])
        return global_weights(100.0 + version, [version])

    def train(worker):
        run, model = gm.join(address, worker=worker), Model()
        lightning(run, model, tmp_path / str(worker), None, stops=True)
        return model.evaluated[:3]

    versions = defaultdict(lambda: count(1))
    monkeypatch.setattr(Measurements, "global_weights", scripted)
    with (
        coordinator_and_syncers(tmp_path, DECOUPLED, workers=2, rounds=None) as address,
        ThreadPoolExecutor(2) as threads,
    ):
        assert list(threads.map(train, range(2), timeout=PATIENCE_S)) == [[101, 102, 103]] * 2


def test_own_weights_that_improve_use_no_patience_after_better_merged_ones():
    losses = [(5, True), (2, False), (4, True), (3, True), (3.5, True), (1, True), (2.5, False)]
    results = [
        SimpleNamespace(value={"loss": loss}.get, replica=is_own, missing=())
        for loss, is_own in losses
    ]
    part = SimpleNamespace(
        run=SimpleNamespace(num_workers=2),
        evaluations=results,
        data=SimpleNamespace(is_per_site=False),
    )
    monitor = PooledMonitor(part, "val_loss", is_maximised=False)
    assert monitor.take({"val_loss": 0}) == [5, 2, 3.5, 1, 2.5]
