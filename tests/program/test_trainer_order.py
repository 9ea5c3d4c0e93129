"""Both Trainers on the run's data order, with sites in threads."""

import json
import math
import re
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from functools import partial

import pytest
import pytorch_lightning as pl
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader, IterableDataset
from transformers import Trainer, TrainerCallback, TrainingArguments

import gossamer as gm
from gossamer.cluster.model.selection import read_label
from gossamer.cluster.process.saving import checkpointer
from gossamer.core.files.checkpoint_folders import complete
from gossamer.integrations import GossamerCallback, LightningCallback
from harnesses.joining import PATIENCE_S, coordinator_and_syncers, with_syncers

pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("ignore")]  # Lightning's advice

H = 4
METHOD = gm.DiLoCo(inner_steps=H)
DATA = [{"labels": number} for number in range(72)]  # 9 steps of two sites, with 2 batches of 2
LOSS = 3.0
_building = threading.Lock()  # Accelerate's state is global


class Site(pl.LightningModule):
    """A model that notes (step, epoch, rate, examples) of its batches, and may fail at a step."""

    def __init__(self, fails_at=None):
        super().__init__()
        self.layer, self.fails_at = nn.Linear(1, 1), fails_at
        self.wait_for_others = lambda: None
        self.notes, self.evaluated, self.logged = [], [], []

    def forward(self, labels):
        step, epoch, optimizer = self.position()
        if not self.training:
            self.evaluated.append(step)
        elif step == self.fails_at:
            raise MemoryError
        else:
            self.notes.append((step, int(epoch), optimizer.param_groups[0]["lr"], labels.tolist()))
        loss = self.layer(labels[:, None] / 72).square().mean()
        return {"loss": loss - loss.detach() + LOSS}

    def position(self):
        return self.global_step, self.current_epoch, self.trainer.optimizers[0]

    def training_step(self, batch):
        self.log("loss", LOSS)
        return self(**batch)

    def validation_step(self, batch):
        self(**batch)

    def configure_optimizers(self):
        steps = self.trainer.estimated_stepping_batches
        optimizer = torch.optim.SGD(self.parameters(), 0.1)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def hugging_face(
    run, site, out, *, data=DATA, epochs=2, steps=-1, resumes=None, more=(), adds=False, **options
):
    options = {"learning_rate": 0.1} | options
    with _building:
        arguments = TrainingArguments(
            str(out), num_train_epochs=epochs, max_steps=steps, per_device_train_batch_size=2,
            gradient_accumulation_steps=2, save_steps=3, logging_steps=3,
            eval_strategy="epoch", report_to="none", disable_tqdm=True, use_cpu=True, **options,
        )  # fmt: skip
        callbacks = [GossamerCallback(run), *more] if run and not adds else []
        trainer = Trainer(site, arguments, None, data, DATA[:1], callbacks=callbacks)
        if adds:
            trainer.add_callback(GossamerCallback(run))
    site.wait_for_others()  # their `TrainingArguments` reset that state
    site.position = lambda: (trainer.state.global_step, trainer.state.epoch, trainer.optimizer)
    result = trainer.train(resumes and str(out / f"checkpoint-{resumes}"))
    assert result.training_loss == pytest.approx(LOSS)
    site.logged = [(own["step"], own["loss"]) for own in trainer.state.log_history if "loss" in own]


def lightning(run, site, out, *, data=DATA, epochs=2, steps=-1, resumes=None, load=None, **options):
    class Logger(pl.loggers.logger.DummyLogger):
        def log_metrics(self, metrics, step):
            site.logged.append((step + 1, metrics["loss"]))

    saving = pl.callbacks.ModelCheckpoint(
        out, "checkpoint-{step}", save_top_k=-1, every_n_train_steps=3,
        auto_insert_metric_name=False, enable_version_counter=False,
    )  # fmt: skip
    trainer = pl.Trainer(
        accelerator="cpu", max_epochs=epochs, max_steps=steps, accumulate_grad_batches=2,
        logger=Logger(), log_every_n_steps=3, enable_progress_bar=False, num_sanity_val_steps=0,
        enable_model_summary=False, callbacks=[saving, *([LightningCallback(run)] if run else [])],
        **options,
    )  # fmt: skip
    loader = load() if load else DataLoader(data, 2, shuffle=isinstance(data, list))
    checkpoint = resumes and out / f"checkpoint-{resumes}.ckpt"
    trainer.fit(site, loader, DataLoader(DATA[:1]), ckpt_path=checkpoint)


both = pytest.mark.parametrize("fit", [hugging_face, lightning])


def together(folder, fit, sites, *, method=METHOD, rounds=None, shards=None, **options):
    def train(worker):
        run = gm.join(address, worker=worker, folder=folder / "run")
        own = {"data": shards[run.worker]} if shards else {}
        sites[worker].wait_for_others = built.wait
        with suppress(MemoryError):
            fit(run, sites[worker], folder / "out", **own, **options)

    built = threading.Barrier(len(sites), timeout=PATIENCE_S)
    store = folder / f"store-{len(list(folder.iterdir()))}"
    store.mkdir()
    with (
        coordinator_and_syncers(store, method, workers=len(sites), rounds=rounds) as address,
        ThreadPoolExecutor(len(sites)) as threads,
    ):
        running = [threads.submit(train, worker) for worker in range(len(sites))]
        for ended in as_completed(running, PATIENCE_S):  # a waiting site must hide no error
            ended.result()
    return sites


def seen(*sites):
    return Counter(number for site in sites for *_, batch in site.notes for number in batch)


def saved(folder):
    return sorted(int(re.sub(r"\D", "", own.name)) for own in folder.glob("out/checkpoint-*"))


def check_rates(site, steps):
    assert [own[2] for own in site.notes] == pytest.approx(
        [0.1 * (1 - own[0] / steps) for own in site.notes]
    )


@both
def test_a_site_does_the_work_of_a_lost_one_and_acts_once_at_each_step(tmp_path, fit):
    lost, site = together(tmp_path, fit, [Site(fails_at=H + 1), Site()])
    del lost.notes[2 * H :]
    counts = seen(lost, site)
    assert len(counts) == 72 and min(counts.values()) == 2 and counts.total() <= 144 + 4 * H
    check_rates(site, 18)
    assert all(epoch == step // 9 for step, epoch, *_ in site.notes)
    assert site.evaluated == [9, 18] and saved(tmp_path) == [3, 6, 9, 12, 15, 18]
    assert site.logged == [(step, pytest.approx(LOSS)) for step in saved(tmp_path)]


@pytest.mark.matrix
@both
@pytest.mark.parametrize("resumes", [None, 21])
def test_a_restarted_trainer_goes_on_as_an_uninterrupted_one(tmp_path, fit, resumes):
    (tmp_path / "whole").mkdir()
    (whole,) = together(tmp_path / "whole", fit, [Site()])
    together(tmp_path, fit, [Site(fails_at=23)])
    (again,) = together(tmp_path, fit, [Site()], resumes=resumes)
    assert again.notes[0][0] in (16, 20) and again.notes == whole.notes[-len(again.notes) :]
    assert saved(tmp_path) == saved(tmp_path / "whole")
    assert again.logged == (
        whole.logged[-len(again.logged) :] if fit is lightning else whole.logged
    )


@pytest.mark.matrix
@both
@pytest.mark.parametrize("rounds", [None, 9])
def test_shards_by_hand_are_not_divided_again(tmp_path, fit, rounds, notices):
    shards = [DATA[::2], DATA[1::2]]
    a, b = together(tmp_path, fit, [Site(), Site()], shards=shards, rounds=rounds)
    assert seen(a, b) == dict.fromkeys(range(72), 4 if rounds else 2)
    assert "each other's test rows" in notices.texts("own_data")[0]


@both
def test_copies_of_a_dataset_with_other_splits_are_refused(tmp_path, fit):
    sites = [Site(), Site()]
    with pytest.raises(gm.ConfigError, match=r"about 73% of their examples.*data_weights=size"):
        together(tmp_path, fit, sites, shards=[DATA[:54], DATA[6:]])  # 48 of 66
    assert not seen(*sites)


def test_splits_are_compared_although_lightning_limits_the_batches(tmp_path):
    with pytest.raises(gm.ConfigError, match="of their examples in common"):
        together(
            tmp_path, lightning, [Site(), Site()], shards=[DATA[:66], DATA[6:]],
            limit_train_batches=4,
        )  # fmt: skip


def test_a_callback_that_is_added_later_divides_the_epochs(tmp_path):
    a, b = together(tmp_path, hugging_face, [Site(), Site()], adds=True)
    assert seen(a, b) == dict.fromkeys(range(72), 2)
    check_rates(a, 18)


@pytest.mark.matrix
@pytest.mark.parametrize("limit", [12, 1 / 3])
def test_epochs_that_lightning_limits_are_divided(tmp_path, limit):
    options = {"load": lambda: DataLoader(DATA, 2), "limit_train_batches": limit}
    a, b = together(tmp_path, lightning, [Site(), Site()], **options)
    assert seen(a, b) == dict.fromkeys(range(24), 2) and a.evaluated == [3, 6]
    check_rates(a, 6)


def test_loaders_that_lightning_combines_are_divided(tmp_path):
    class Paired(Site):
        def training_step(self, batch):
            labels = torch.cat([batch[name]["labels"] for name in ("long", "short")])
            return super().training_step({"labels": labels})

    def load():
        return {"long": DataLoader(DATA[:48], 2), "short": DataLoader(DATA[48:], 2)}

    a, b = together(tmp_path, lightning, [Paired(), Paired()], load=load)
    assert seen(a, b) == {number: 2 if number < 48 else 4 for number in range(72)}


def test_a_loader_that_cannot_be_divided_needs_a_length_in_steps(tmp_path):
    reloaded = partial(lightning, reload_dataloaders_every_n_epochs=1)
    with pytest.raises(gm.ConfigError, match=r"is reloaded.*2 times the Trainer's epochs"):
        together(tmp_path, reloaded, [Site(), Site()])
    a, b = together(tmp_path, reloaded, [Site(), Site()], steps=5)
    assert len(a.notes) == len(b.notes) == 2 * 5
    a, b = together(tmp_path / "out", reloaded, [Site(), Site()], shards=[DATA[:8], DATA[8:16]])
    assert seen(a, b) == dict.fromkeys(range(16), 2)


def test_an_edited_rate_counts_although_the_trainer_resumes_its_own_checkpoint(tmp_path):
    together(tmp_path, hugging_face, [Site(fails_at=23)])
    (again,) = together(tmp_path, hugging_face, [Site()], resumes=21, learning_rate=0.01)
    rates = [rate / (1 - step / 36) for step, _, rate, _ in again.notes]
    assert rates and rates == pytest.approx([0.01] * len(rates))


class Pulled(Site):
    """A bias that one step moves from 0 to a tenth of its labels' mean."""

    def __init__(self):
        super().__init__()
        self.layer.bias.data.zero_()

    def forward(self, labels):
        loss = (self.layer.bias - labels.float().mean()).square().sum() / 2
        return {"loss": loss - loss.detach() + LOSS}


UNEQUAL = [[{"labels": 0}] * 4, [{"labels": 1}] * 12]
PLAIN_MEAN = gm.DiLoCo(inner_steps=1, outer_learning_rate=1.0, outer_momentum=0.0)


@pytest.mark.matrix
@both
def test_data_that_differ_count_by_their_size(tmp_path, fit):
    if fit is hugging_face:
        fit = partial(fit, optim="sgd")
    sites = [Pulled(), Pulled()]
    together(tmp_path, fit, sites, method=PLAIN_MEAN, shards=UNEQUAL, steps=1)
    assert [site.layer.bias.item() for site in sites] == pytest.approx([0.1 * 0.75] * 2)


@pytest.mark.parametrize(("reads_worker", "steps"), [(False, -1), (True, -1), (False, 1)])
def test_data_that_differ_count_by_their_size_in_loaders_that_cannot_be_divided(
    tmp_path, reads_worker, steps
):
    def fit(run, site, out):
        data = UNEQUAL[run.worker if reads_worker else sites.index(site)]
        options = {"limit_train_batches": 2, "reload_dataloaders_every_n_epochs": 1}
        lightning(run, site, out, data=data, epochs=1, steps=steps, **options)

    sites = [Pulled(), Pulled()]
    together(tmp_path, fit, sites, method=PLAIN_MEAN)
    assert [site.layer.bias.item() for site in sites] == pytest.approx([0.1 * 0.75] * 2)


@both
def test_decoupled_learners_share_the_epochs(tmp_path, fit):
    a, b = together(tmp_path, fit, [Site(), Site()], method=gm.DecoupledDiLoCo(inner_steps=H))
    assert seen(a, b) == dict.fromkeys(range(72), 2) and saved(tmp_path)[-1] == 18
    assert torch.equal(a.layer.weight, b.layer.weight)
    check_rates(a, 18)


@both
def test_a_stream_is_divided(tmp_path, fit):
    class Stream(IterableDataset):
        def __iter__(self):
            return iter(DATA)

    a, b = together(tmp_path, fit, [Site(), Site()], data=Stream(), steps=7)
    assert seen(a, b) == dict.fromkeys(range(56), 1)


@both
def test_a_run_continues_a_checkpoint_from_before_it_also_after_a_restart(tmp_path, fit):
    with suppress(MemoryError):
        fit(None, Site(fails_at=4), tmp_path / "out", steps=18)
    (first,) = together(tmp_path, fit, [Site(fails_at=14)], steps=18, resumes=3)
    (again,) = together(tmp_path, fit, [Site()], steps=18, resumes=12)
    assert first.notes[0][0] == 3 and again.notes[0][0] in (7, 11) and again.notes[-1][0] == 17
    check_rates(first, 18)
    check_rates(again, 18)


@both
def test_alone_a_trainer_trains_as_without_the_callback(tmp_path, fit):
    sites = []
    for run in (None, gm.join(folder=tmp_path / "run")):
        torch.manual_seed(0)
        sites.append(Site())
        fit(run, sites[-1], tmp_path / "out", epochs=1)
    assert sites[0].notes == sites[1].notes and sites[0].evaluated == sites[1].evaluated
    (file,) = tmp_path.glob("run/**/model.safetensors")
    assert torch.equal(load_file(file)["layer.weight"], sites[0].layer.weight)


def test_a_part_of_an_epoch_survives_a_resize_and_the_last_save_is_agreed(tmp_path):
    method = gm.FactoredGossip(inner_steps=H)
    options = {"method": method, "epochs": 1.5}
    lost = together(tmp_path, hugging_face, [Site(6), Site(6), Site(6)], **options)
    a, b = together(tmp_path, hugging_face, [Site(), Site()], **options)
    for site in lost:
        del site.notes[2 * H :]
    assert a.notes[0][0] in (4, 6)  # the third site's last round may be repeated
    assert len(seen(a, b, *lost)) == 72
    check_rates(a, 27 / 2)  # the Trainer alone has 27 steps
    last = tmp_path / "out/checkpoint-14"
    assert json.loads((last / "trainer_state.json").read_text())["epoch"] == pytest.approx(14 / 9)
    for site in (a, b):
        assert torch.equal(load_file(last / "model.safetensors")["layer.weight"], site.layer.weight)


def test_trainers_that_all_stop_end_with_one_model(tmp_path):
    class Stop(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop = state.global_step == H + 1

    a, b = together(tmp_path, hugging_face, [Site(), Site()], more=[Stop()])
    assert a.notes[-1][0] == H and torch.equal(a.layer.weight, b.layer.weight)


def test_sites_that_keep_a_best_checkpoint_do_not_delete_each_others(tmp_path):
    best = {"load_best_model_at_end": True, "save_strategy": "epoch", "save_total_limit": 1}
    together(tmp_path, hugging_face, [Site(), Site()], **best)
    assert [own.name for own in tmp_path.glob("out/**/checkpoint-*")] == ["checkpoint-9"] * 2


def test_an_evaluation_before_the_first_step_is_announced(tmp_path):
    reasons = []

    def fit(run, *given):
        class Look(TrainerCallback):
            def on_prediction_step(self, *_, **__):
                reasons.append(getattr(run._process.progress.busy_with(), "reason", None))

        hugging_face(run, *given, steps=2, more=[Look()], eval_on_start=True)

    together(tmp_path, fit, [Site()])
    assert reasons[0] == "evaluation"


@pytest.mark.parametrize("is_manual", [False, True])
def test_lightnings_schedule_by_epoch_follows_a_restart_at_an_epochs_end(tmp_path, is_manual):
    class ByEpoch(Site):
        automatic_optimization = not is_manual

        def position(self):
            return self.trainer.fit_loop.total_batch_idx, *super().position()[1:]

        def training_step(self, batch):
            loss = self(**batch)["loss"]
            if is_manual:
                self.manual_backward(loss)
                self.optimizers().step()
                if self.trainer.is_last_batch:
                    self.lr_schedulers().step()
            return loss

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 0.1)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]

    def fit(run, site, _):
        given = {"max_epochs": 3, "callbacks": [LightningCallback(run)]}
        pl.Trainer(accelerator="cpu", barebones=True, **given).fit(site, DataLoader(DATA[:H]))

    together(tmp_path, fit, [ByEpoch(fails_at=H + 3)])
    (again,) = together(tmp_path, fit, [ByEpoch()])
    assert [own[:3] for own in again.notes] == [
        (step, step // H, 0.1 / 2 ** (step // H)) for step in range(H, 3 * H)
    ]


@both
def test_the_step_factor_reaches_the_optimizer_and_not_the_program(tmp_path, fit, monkeypatch):
    used, kind = [], torch.optim.SGD if fit is lightning else torch.optim.AdamW
    collect = kind._init_group

    def noting(optimizer, group, *more):
        used.append(group["lr"])
        return collect(optimizer, group, *more)

    monkeypatch.setattr(kind, "_init_group", noting)
    monkeypatch.setattr(
        "gossamer.training.scaling.rate_limits.GradientNoise.limit", lambda *_: 0.08
    )
    method = gm.DiLoCo(inner_steps=H, step_factor="always")
    site, _ = together(tmp_path, fit, [Site(), Site()], method=method, epochs=1)
    check_rates(site, 18)  # two sites halve the accumulation
    scheduled_rates = [0.1 * left / 18 for left in range(1, 19)]
    if kind is torch.optim.SGD:
        expected = {max(min(2 * rate, 0.1) / 2**0.5, min(rate, 0.08)) for rate in scheduled_rates}
    else:
        expected = {min(2**0.5 * rate, 0.1) for rate in scheduled_rates}
    assert sorted({round(rate, 9) for rate in used}) == pytest.approx(sorted(expected))


class Dispatcher:
    def __init__(self):
        # Not shuffled: sites in threads share the global generator, and would race for its numbers.
        self.inner = DataLoader(DATA, 2)

    def __iter__(self):
        return iter(self.inner)


def test_an_iterable_around_a_trainers_loader_is_divided(tmp_path, monkeypatch):
    monkeypatch.setattr(Trainer, "get_train_dataloader", lambda trainer: Dispatcher())
    sites = [Site(), Site()]
    together(tmp_path, hugging_face, sites, steps=9)
    assert sorted(n for site in sites for *_, batch in site.notes for n in batch) == [*range(72)]


@pytest.mark.parametrize(
    ("fit", "rounds_done", "shortened"),
    [
        (hugging_face, 0, "LONG_ROUND_S"),  # as the Trainer saves
        (lightning, 1, "LONG_ROUND_S"),  # in the last round
        (lightning, 0, "INTERVAL_LEAST_S"),  # by the time alone
    ],
)
def test_an_outage_in_a_long_round_loses_only_the_steps_since_an_interim_checkpoint(
    tmp_path, monkeypatch, fit, rounds_done, shortened
):
    monkeypatch.setattr(checkpointer, "LONG_ROUND_S", math.inf)
    monkeypatch.setattr(checkpointer, shortened, 0.0)
    round_steps, epochs = 45, 5  # of 18 steps
    method = gm.DecoupledDiLoCo(inner_steps=round_steps)
    begin = rounds_done * round_steps

    def saved_step():
        saved = complete(tmp_path / "run/worker-000")
        return read_label(saved[max(saved)])["steps_completed"] if saved else 0

    def cut_power(site, *_):
        if site.training and site.position()[0] > begin:
            time.sleep(0.2)
            if saved_step() > begin + 6:
                raise MemoryError

    def train(host, site):
        (tmp_path / host).mkdir()
        with with_syncers(tmp_path / host, method, 1, None) as (address, _):
            fit(gm.join(address, folder=tmp_path / "run"), site, tmp_path / "out", epochs=epochs)

    first, second = Site(), Site()
    first.layer.register_forward_pre_hook(lambda *_: cut_power(first))
    with pytest.raises(MemoryError):
        train("first", first)
    saved = saved_step()
    assert begin + 6 < saved < begin + round_steps
    train("second", second)
    kept = [note for note in first.notes if note[0] < saved]
    assert second.notes[0][0] == saved
    seen = Counter(example for *_, batch in (*kept, *second.notes) for example in batch)
    assert seen == dict.fromkeys(range(72), epochs)
