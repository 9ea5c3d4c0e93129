"""A Trainer by epochs has the schedule that it has alone, over the same examples."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import pytorch_lightning as pl
import torch
import transformers
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader

import gossamer as gm
from gossamer.integrations import GossamerCallback, LightningCallback
from harnesses.joining import PATIENCE_S, coordinator
from harnesses.tiers import scheduled

pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("ignore")]  # Lightning's advice

DATA = [{"labels": 1.0}] * 32  # in two epochs, 16 steps of 4
_building = threading.Lock()  # Accelerate's state is global, so its threads cannot accumulate


class Model(pl.LightningModule):
    """A model that notes the rate of each step; `form` is how it learns its schedule's length."""

    def __init__(self, form):
        super().__init__()
        self.layer, self.form, self.rates = torch.nn.Linear(1, 1), form, []
        self.sgd = torch.optim.SGD(self.parameters(), 0.1)
        self.sgd.register_step_post_hook(
            lambda *_: self.rates.append(self.sgd.param_groups[0]["lr"])
        )

    def forward(self, labels):
        return {"loss": self.layer(labels[:, None].float()).mean()}

    def training_step(self, batch):
        if self.form == "by hand":
            self.sgd.param_groups[0]["lr"] = 1 - self.global_step / self.steps
        return self(**batch)

    def factor(self, step):
        steps = self.steps or self.trainer.estimated_stepping_batches
        return min(step / 5, 1 - step / steps)

    def configure_optimizers(self):
        known = {"given": 16, "lazy": 0}.get(self.form)
        self.steps = self.trainer.estimated_stepping_batches if known is None else known
        if self.form == "by hand":
            return self.sgd
        return [self.sgd], [{"scheduler": LambdaLR(self.sgd, self.factor), "interval": "step"}]


def hugging_face(model, run, out, wait):
    scheduler = model.configure_optimizers()[1][0]["scheduler"] if model.form == "given" else None
    with _building:
        arguments = transformers.TrainingArguments(
            str(out), num_train_epochs=2, per_device_train_batch_size=4, warmup_steps=3,
            lr_scheduler_type="warmup_stable_decay",
            lr_scheduler_kwargs={"num_decay_steps": 5}, save_strategy="no", report_to="none",
            disable_tqdm=True, use_cpu=True,
        )  # fmt: skip
        given = {"callbacks": run and [GossamerCallback(run)], "optimizers": (model.sgd, scheduler)}
        trainer = transformers.Trainer(model, arguments, None, DATA, **given)
    wait()
    trainer.train()
    return model.rates


def lightning(model, run, *_):
    given = {"accumulate_grad_batches": 2, "callbacks": run and [LightningCallback(run)]}
    trainer = pl.Trainer(accelerator="cpu", barebones=True, max_epochs=2, **given)
    trainer.fit(model, DataLoader(DATA, 2))
    return model.rates


def at_two_sites(folder, fit, form):
    def site(worker):
        return fit(Model(form), gm.join(address, worker=worker), folder / "out", built.wait)

    built = threading.Barrier(2, timeout=PATIENCE_S)
    with (
        coordinator(folder, gm.LocalSGD(inner_steps=4), workers=2, rounds=None) as address,
        ThreadPoolExecutor(2) as threads,
    ):
        first, second = threads.map(site, range(2), timeout=PATIENCE_S)
    assert first == second
    return first


@pytest.mark.parametrize(
    ("fit", "form"),
    [
        (hugging_face, "planned"),
        (lightning, "planned"),
        *scheduled(
            (hugging_face, "given"), *((lightning, form) for form in ("given", "lazy", "by hand"))
        ),
    ],
)
def test_two_sites_have_every_other_rate(tmp_path, notices, monkeypatch, fit, form):
    alone, logged = fit(Model(form), None, tmp_path, list), []
    monkeypatch.setattr("transformers.trainer.logger.info", logged.append)
    assert at_two_sites(tmp_path, fit, form) == pytest.approx(alone[::2])
    assert fit is lightning or "  Num Epochs = 2" in logged
    assert not [text for text in notices.problems if "schedule" in text]
