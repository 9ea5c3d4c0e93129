"""Ordinary Trainer programs that freeze layers, turn NaN, are resumed, or search for settings."""

import math
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
import pytorch_lightning as pl
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader
from transformers import Trainer, TrainerCallback, TrainingArguments

import gossamer as gm
from gossamer.core.files.run_files import TRAINER_BEST
from gossamer.errors import ConfigError, NonFiniteError, RunFailed
from gossamer.integrations import GossamerCallback, LightningCallback
from gossamer.integrations.hugging_face.attach import attach_to
from gossamer.integrations.hugging_face.best_checkpoint import is_seen_by_all
from gossamer.launch.processes.tracebacks import lasting_exception
from gossamer.program.ranks.site import ALONE
from gossamer.program.trainer_best import SKIPPED_MAX, StoredBest
from gossamer.runtime.ending.best_model import BestHistory, SavedBest
from gossamer.runtime.guard import judge, updates
from harnesses.joining import PATIENCE_S, coordinator, coordinator_and_syncers
from harnesses.notices import noticed

pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("ignore")]  # Lightning's advice

METHOD = gm.DiLoCo(inner_steps=5, outer_learning_rate=1.0, outer_momentum=0.0)
TRAINED, HELD_OUT = [{"labels": 10.0}] * 10, [{"labels": 3.0}]
_building = threading.Lock()  # Accelerate's state is global


class Crash(Exception):
    pass


class Model(pl.LightningModule):
    """A weight that passes the held-out optimum early; `factor` scales the loss of each step."""

    def __init__(self, factor=lambda step: 1.0):
        super().__init__()
        self.weight, self.late = nn.Parameter(torch.zeros(1)), nn.Parameter(torch.zeros(1))
        self.factor, self.steps, self.evaluated = factor, 0, []

    def forward(self, labels):
        loss = (self.weight - labels).square().mean()
        if not self.training:
            self.evaluated.append(self.weight.item())
            return {"loss": loss}
        self.steps += 1
        return {"loss": self.factor(self.steps) * (loss + (self.late - 1).square().sum())}

    def training_step(self, batch):
        return self(**batch)

    def validation_step(self, batch):
        self.log("val_loss", self(**batch)["loss"])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.02)


def hugging_face(run, model, out, *, epochs=8, at_start=None, built=None) -> Any:
    class Starting(TrainerCallback):
        def on_train_begin(self, *given, **named):
            if at_start:
                at_start()

    with _building:
        arguments = TrainingArguments(
            str(out), num_train_epochs=epochs, per_device_train_batch_size=1, max_grad_norm=0,
            eval_strategy="epoch", save_strategy="epoch", load_best_model_at_end=True, optim="sgd",
            learning_rate=0.02, lr_scheduler_type="constant", report_to="none", disable_tqdm=True,
            use_cpu=True,
        )  # fmt: skip
        callbacks = [Starting(), GossamerCallback(run)]
        trainer = Trainer(model, arguments, None, TRAINED, HELD_OUT, callbacks=callbacks)
    if built:
        built.wait()
    trainer.train()


def lightning(run, model, out, *, epochs=8, at_start=None, built=None) -> Any:
    starting = pl.callbacks.LambdaCallback(on_fit_start=lambda *_: at_start and at_start())
    saving = pl.callbacks.ModelCheckpoint(out, monitor="val_loss")
    pl.Trainer(
        accelerator="cpu", max_epochs=epochs, logger=False, enable_progress_bar=False,
        num_sanity_val_steps=0, callbacks=[starting, LightningCallback(run), saving],
    ).fit(model, DataLoader(TRAINED), DataLoader(HELD_OUT))  # fmt: skip
    return saving


def train_sites(fit, models, folder: Path, method=METHOD, **options) -> list[dict[str, Any]]:
    """Train each model at a site, and return the summaries."""

    def train(worker):
        run = gm.join(address, worker=worker, folder=folder)
        at_start = getattr(models[worker], "at_start", None)
        fit(
            run, models[worker], folder / f"out-{worker}", built=built, at_start=at_start, **options
        )
        return run.summary

    built = threading.Barrier(len(models), timeout=PATIENCE_S)
    with (
        coordinator_and_syncers(folder, method, workers=len(models), rounds=None) as address,
        ThreadPoolExecutor(len(models)) as threads,
    ):
        return list(threads.map(train, range(len(models)), timeout=PATIENCE_S))


def saved(folder: Path, name: str = "weight") -> float:
    return load_file(folder / "worker-000/model/model.safetensors")[name].item()


def best_of(*models: Model) -> float:
    return min((w for model in models for w in model.evaluated), key=lambda w: abs(w - 3))


@pytest.mark.parametrize("fit", [hugging_face, lightning])
def test_a_layer_that_a_callback_freezes_at_the_start_is_trained_later(tmp_path, notices, fit):
    def unfreeze(step):
        model.late.requires_grad_(step > 6)
        return 1.0

    model = Model(unfreeze)
    model.at_start = lambda: model.late.requires_grad_(False)
    train_sites(fit, [model], tmp_path, epochs=1)
    assert saved(tmp_path, "late") == pytest.approx(1 - 0.96**4)  # four steps of SGD
    (told,) = notices.texts("frozen_but_exchanged")
    assert "1 of the model's 2 trainable parameters ('late')" in told


@pytest.mark.parametrize("fit", [hugging_face, lightning])
def test_a_resumed_run_leaves_out_the_layers_that_it_began_without(tmp_path, notices, fit):
    def frozen_model():
        model = Model()
        model.at_start = lambda: model.late.requires_grad_(False)
        return model

    with patch("gossamer.program.trainer_run.TrainerRun.note_trainable"):
        (first,) = train_sites(fit, [frozen_model()], tmp_path, epochs=1)
    (second,) = train_sites(fit, [frozen_model()], tmp_path, epochs=2)
    assert second["run_id"] == first["run_id"]
    assert second["rounds_completed"] > first["rounds_completed"]
    assert "frozen_but_exchanged" not in notices.codes


def test_merges_change_no_bit_of_a_layer_that_stays_frozen(tmp_path):
    def frozen_model():
        model = Model()
        model.backbone = nn.Parameter(first.clone())
        model.at_start = lambda: model.backbone.requires_grad_(False)
        return model

    first = torch.randn(80, 80)
    models = [frozen_model() for _ in range(3)]
    train_sites(hugging_face, models, tmp_path, method=gm.DecoupledDiLoCo(inner_steps=5), epochs=6)
    assert saved(tmp_path) > 1
    assert load_file(tmp_path / "worker-000/model/model.safetensors")["backbone"].equal(first)
    assert all(model.backbone.equal(first) for model in models)


@pytest.mark.parametrize("fit", [hugging_face, lightning])
def test_sites_whose_loss_turns_nan_end_with_their_best_checkpoint(tmp_path, notices, fit):
    models = [Model(lambda step: math.nan if step > 16 else 1.0) for _ in range(2)]
    with noticed("training_diverged", match="best checkpoint"):
        summaries = train_sites(fit, models, tmp_path)
    assert [model.steps for model in models] == [16 + SKIPPED_MAX] * 2
    assert not any(summary["failure"] for summary in summaries)
    assert saved(tmp_path) == pytest.approx(best_of(*models))


class Ruined(Model):
    """From step 17 on its weights turn NaN before a pass, and with them its statistics."""

    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(1, affine=False)

    def forward(self, labels):
        if self.training and self.steps >= 16:
            self.weight.data.fill_(math.nan)
        self.norm(self.weight.detach().expand(2, 1))
        return super().forward(labels)


@pytest.mark.parametrize("method", [METHOD, gm.DecoupledDiLoCo(inner_steps=5)])
@pytest.mark.parametrize("fit", [hugging_face, lightning])
def test_sites_whose_weights_turn_nan_end_with_their_best_checkpoint(tmp_path, fit, method):
    models = [Ruined(), Ruined()]
    with noticed("weights_restored"):
        summaries = train_sites(fit, models, tmp_path, method=method)
    assert not any(summary["failure"] for summary in summaries)
    for model in models:
        model.evaluated = list(filter(math.isfinite, model.evaluated))
    assert saved(tmp_path) == pytest.approx(best_of(*models))
    assert math.isfinite(saved(tmp_path, "norm.running_mean"))


def test_a_site_whose_weights_keep_turning_nan_fails(tmp_path, monkeypatch):
    monkeypatch.setattr(judge, "RUINED_ROUNDS_MAX", 1)
    with pytest.raises(NonFiniteError), noticed("weights_restored"):
        train_sites(hugging_face, [Ruined()], tmp_path, method=gm.DiLoCo(inner_steps=2))


def test_nan_weights_are_restored_where_a_round_reads_only_the_sent_ones(tmp_path, monkeypatch):
    monkeypatch.setattr(updates, "_ESTIMATED_MIN", 1)  # as for a large model
    with noticed("weights_restored"):
        method = gm.DecoupledDiLoCo(inner_steps=5)
        summaries = train_sites(hugging_face, [Ruined(), Ruined()], tmp_path, method=method)
    assert not any(summary["failure"] for summary in summaries)
    assert math.isfinite(saved(tmp_path))


def test_a_site_whose_loss_alone_turns_nan_fails_and_the_other_trains_on(tmp_path):
    def fit(run, model, out, **options):
        if model is sound:
            return hugging_face(run, model, out, **options)
        with pytest.raises(RunFailed, match="while other sites train on"):
            hugging_face(run, model, out, **options)
        raise Crash

    sound, faulty = Model(), Model(lambda step: math.nan if step > 6 else 1.0)
    with pytest.raises(Crash):
        train_sites(fit, [sound, faulty], tmp_path)
    assert sound.steps > 40  # its own half, and what the other has left
    assert saved(tmp_path) == pytest.approx(best_of(sound))


def test_one_bad_batch_is_skipped(tmp_path):
    model = Model(lambda step: math.inf if step == 12 else 1.0)
    with noticed("step_skipped"):
        train_sites(hugging_face, [model], tmp_path, epochs=2)
    assert model.evaluated[-1] == pytest.approx(10 * (1 - 0.96**19))


def test_bad_batches_between_good_ones_never_stop_a_trainer(tmp_path):
    model = Model(lambda step: math.inf if step > 10 and step % 2 else 1.0)
    with noticed("step_skipped"):
        train_sites(hugging_face, [model], tmp_path, epochs=4)
    assert model.steps == 40


@pytest.mark.parametrize("run_id", ["this run", "an earlier run"])
def test_a_stored_best_checkpoint_is_only_taken_up_by_its_own_run(tmp_path, run_id):
    def stored_best(run_id):
        process = SimpleNamespace(result_home=SimpleNamespace(folder=tmp_path), run_id=run_id)
        run = SimpleNamespace(
            network=SimpleNamespace(process=process), site=ALONE, worker=0, steps_completed=0,
            engine=SimpleNamespace(values=SimpleNamespace(names=["weight"])),
            sites=SimpleNamespace(planned_sites=lambda: 1),
        )  # fmt: skip
        return StoredBest(run)

    stored_best(run_id).replace({"weight": torch.ones(1)}, {"best": "a"}, 0.5, is_whole=True)
    assert stored_best("this run").restore() == ({"best": "a"} if run_id == "this run" else {})


def test_a_rank_that_cannot_see_the_best_checkpoint_checks_its_gradients_too(tmp_path, monkeypatch):
    def on_save(self, args, state, control, **named):
        state.best_model_checkpoint = None  # as on a node without the first one's disk

    monkeypatch.setattr(TrainerCallback, "on_save", on_save)
    model = Model(lambda step: math.inf if step == 12 else 1.0)
    with noticed("step_skipped"), pytest.raises(RunFailed, match="offer the best checkpoint"):
        train_sites(hugging_face, [model], tmp_path, epochs=2)


@pytest.mark.parametrize("others_seeing", [0, 1, 2])
def test_a_best_checkpoint_is_loaded_by_all_ranks_or_by_none(notices, others_seeing):
    site = SimpleNamespace(size=3, is_leader=True, sum=lambda own: [own[0] + others_seeing])
    is_shared = others_seeing == 2
    assert is_seen_by_all(site, "checkpoint-1") == is_shared
    assert notices.codes == ([] if is_shared else ["best_checkpoint_not_shared"])


def test_a_run_that_diverges_late_ends_well_with_its_best_checkpoint(tmp_path):
    model = Model(lambda step: 55.0 if step > 40 else 1.0)  # each step then overshoots
    with noticed("best_before_divergence"):
        train_sites(hugging_face, [model], tmp_path, epochs=10)
    assert model.weight.item() == saved(tmp_path) == pytest.approx(best_of(model))


def test_a_run_that_diverges_before_its_first_evaluation_is_spoilt(tmp_path):
    model = Model(lambda step: 90.0 if step > 3 else 1.0)
    with pytest.raises(RunFailed, match="has diverged"):
        train_sites(hugging_face, [model], tmp_path, epochs=4)


def test_a_second_nan_counts_as_the_same_exception():
    def output(step, line):
        error = NonFiniteError("a parameter", worker=0, step=step, learning_rate=0.1)
        frame = f'  File "loop.py", line {line}, in main'
        return (
            f"Traceback (most recent call last):\n{frame}\ngossamer.errors.NonFiniteError: {error}"
        )

    assert lasting_exception(output(331, 7)) == lasting_exception(output(338, 9)) != ""


@pytest.mark.parametrize("lost", ["nothing", "the file", "the disk"])
def test_a_resumed_lightning_site_has_its_best_checkpoint_or_warns(tmp_path, lost):
    def crash(step):
        if step > 35:
            raise Crash
        return 1.0

    def fit(model, out):
        with coordinator(tmp_path, METHOD, workers=1, rounds=None, linger_s=0.0) as address:
            run = gm.join(address, worker=0, folder=folder, checkpoint_every=1)
            return lightning(run, model, tmp_path / out, epochs=5)

    folder = f"{tmp_path} -> file://{tmp_path}/bucket" if lost == "the disk" else tmp_path
    first, second = Model(crash), Model()
    with pytest.raises(Crash):
        fit(first, "version_0")
    if lost == "the disk":
        for name in ("worker-000", "version_0"):
            shutil.rmtree(tmp_path / name)
    if lost == "the file":
        (tmp_path / "worker-000" / TRAINER_BEST).unlink()
        with noticed("best_checkpoint_lost"):
            fit(second, "version_1")
        return
    saving = fit(second, "version_1")
    assert best_of(first) < best_of(second)
    in_file = torch.load(saving.best_model_path)["state_dict"]["weight"].item()
    assert saved(tmp_path) == in_file == pytest.approx(best_of(first))


@pytest.mark.parametrize("lost", ["nothing", "the disk", "sharded weights"])
def test_a_run_that_has_lost_its_best_checkpoint_writes_its_model_and_fails(
    tmp_path, monkeypatch, lost
):
    def crash(step):
        if step > 35:
            raise Crash
        return 1.0

    def fit(model):
        with coordinator(tmp_path, METHOD, workers=1, rounds=None, linger_s=0.0) as address:
            folder = f"{tmp_path} -> file://{tmp_path}/bucket"
            run = gm.join(address, worker=0, folder=folder, checkpoint_every=1)
            train(run, model, tmp_path / "out", epochs=5)

    train = hugging_face
    if lost == "sharded weights":
        train, replace = lightning, StoredBest.replace
        monkeypatch.setattr(StoredBest, "replace", lambda *own, **_: replace(*own, is_whole=False))
    first, second = Model(crash), Model()
    with pytest.raises(Crash):
        fit(first)
    if lost == "nothing":
        fit(second)
        assert saved(tmp_path) == pytest.approx(best_of(first))
        return
    if lost == "the disk":
        for name in ("worker-000", "out"):
            shutil.rmtree(tmp_path / name)
    with pytest.raises(RunFailed, match="best checkpoint, of step 10 "):
        fit(second)
    assert saved(tmp_path) == pytest.approx(best_of(second))


@pytest.mark.parametrize(("since", "is_missed"), [(0, False), (15, True)])
def test_a_lost_checkpoint_is_not_missed_if_another_site_has_seen_its_step(
    tmp_path, monkeypatch, since, is_missed
):
    def history(self):
        lost = BestHistory(0, SavedBest(score=-1.0, step=10))
        self._run.best_history = BestHistory(since) if self._run.worker else lost

    monkeypatch.setattr(StoredBest, "_publish", history)
    with pytest.raises(RunFailed, match="of step 10 ") if is_missed else nullcontext():
        train_sites(lightning, [Model(), Model()], tmp_path, epochs=2)


def test_a_best_checkpoint_of_undone_steps_is_not_missed(tmp_path):
    def restored(step):
        process = SimpleNamespace(result_home=SimpleNamespace(folder=tmp_path), run_id="a")
        run = SimpleNamespace(
            network=SimpleNamespace(process=process), site=ALONE, worker=0, steps_completed=step,
            sites=SimpleNamespace(planned_sites=lambda: 1),
        )  # fmt: skip
        stored = StoredBest(run)
        stored.restore()
        return run, stored

    run, stored = restored(0)
    for step, score in [(10, 3.0), (20, 2.0), (30, 2.5)]:
        run.steps_completed = step
        stored.note(score)
    assert restored(35)[0].best_history == (0, (2.0, 20))
    assert restored(15)[0].best_history == (0, (3.0, 10))


@pytest.mark.parametrize("is_attached", [True, False])
def test_a_search_is_refused_before_its_first_trial(tmp_path, is_attached):
    class OwnTrainer(Trainer):
        pass

    if is_attached:
        attach_to(OwnTrainer)
    model = Model()
    arguments = TrainingArguments(str(tmp_path), report_to="none", use_cpu=True)
    callbacks = [] if is_attached else [GossamerCallback(gm.join())]
    trainer = OwnTrainer(
        None, arguments, None, TRAINED, model_init=lambda: model, callbacks=callbacks
    )
    with pytest.raises(ConfigError, match="Search with plain `python`"):
        trainer.hyperparameter_search(n_trials=2, backend="optuna")
    assert not model.steps
