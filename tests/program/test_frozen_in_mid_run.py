"""Layers that a loop freezes during a run, and that Lightning's callbacks unfreeze."""

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import pytorch_lightning as pl
import torch
from test_several_models import at_two_sites, descend, layer
from torch import Tensor, nn
from torch.utils.data import DataLoader

import gossamer as gm
from gossamer.decoupled.default.freezing import FrozenAtSyncer
from gossamer.integrations import LightningCallback
from gossamer.integrations.lightning.finetuning import Finetuning
from gossamer.program.ranks.site import ALONE
from gossamer.program.state.frozen_layers import FrozenLayers
from gossamer.program.state.parameters import UserParameters
from gossamer.program.trainer_run import TrainerRun
from gossamer.training.layout import length_of
from harnesses.joining import coordinator
from harnesses.notices import Notices


@pytest.mark.parametrize("is_gan", [False, True])
def test_a_network_that_is_frozen_only_between_its_steps_counts_as_trained(is_gan: bool) -> None:
    model = nn.ModuleList([layer(0), layer(1)])
    values, replica = UserParameters(model, None, ALONE), SimpleNamespace(frozen=())
    frozen = FrozenLayers(values, replica)  # type: ignore[arg-type]
    model[1].requires_grad_(False)
    frozen.begin_turn()
    model[1].requires_grad_(is_gan)
    torch.optim.SGD(model[1].parameters()).step()
    model[1].requires_grad_(False)
    frozen.after_step(1, 1)
    frozen.close()
    assert length_of(replica.frozen) == (0 if is_gan else 12)


@pytest.mark.extended
@pytest.mark.parametrize("ranks", [1, 2])
def test_a_programs_frozen_layer_comes_to_rest(
    ranks: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def counting(syncer: FrozenAtSyncer, part: Any, step: int, learners: Any) -> Any:
        frozen, at_rest = common(syncer, part, step, learners)
        if len(learners) == 2 and (at_rest or merges):
            merges.append(step)
        return frozen, at_rest

    def program(join: Callable[..., Any], worker: int) -> tuple[Tensor, Tensor]:
        model = nn.Sequential(layer(0, 20), layer(1, 20))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        inputs = torch.randn(8, 20, generator=torch.Generator().manual_seed(worker))
        with join(model=model, optimizer=optimizer) as run:
            while not run.over:
                model[0].requires_grad_(run.steps_completed < 10)
                descend(optimizer, model(inputs) - 1)
                run.step(1.0)
                if len(merges) < 3:
                    at_rest = model[0].weight.detach().clone()
                if run.site.sum([len(merges) > 5])[0]:
                    run.end_early()
                time.sleep(0.02)
        return model[0].weight, at_rest

    merges, common = list[int](), FrozenAtSyncer.common  # those since the layer has come to rest
    monkeypatch.setattr(FrozenAtSyncer, "common", counting)
    method = gm.DecoupledDiLoCo(inner_steps=6, fragments=1, codec="ternary", outer_momentum=0.7)
    for final, at_rest in at_two_sites(tmp_path, method, program, 300, ranks):
        # The site that rests first still adds the other's updates, which fp32 rounds.
        assert torch.allclose(final, at_rest, rtol=0, atol=2**-24)
        assert not final.equal(layer(0, 20).weight)
    assert len(merges) > 5


class Tuned(pl.LightningModule):
    """A backbone and a head; notes each step's learning rates, and may fail at a step."""

    def __init__(self, has_schedule: bool, fails_at: int | None = None) -> None:
        super().__init__()
        self.backbone, self.head = layer(0), layer(1)
        self.has_schedule, self.fails_at = has_schedule, fails_at
        self.rates: list[list[float]] = []

    def training_step(self, batch: Tensor) -> Tensor:
        if self.global_step == self.fails_at:
            raise MemoryError
        self.rates.append([group["lr"] for group in self.trainer.optimizers[0].param_groups])
        return self.head(self.backbone(batch)).square().mean()

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.Adam([own for own in self.parameters() if own.requires_grad], 0.01)
        if not self.has_schedule:
            return optimizer
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)]


def fit(model: Tuned, *callbacks: Any) -> pl.Trainer:
    tuning = pl.callbacks.BackboneFinetuning(2, lambda epoch: 1.5)
    trainer = pl.Trainer(
        accelerator="cpu", max_epochs=6, logger=False, enable_checkpointing=False,
        enable_progress_bar=False, enable_model_summary=False, callbacks=[tuning, *callbacks],
    )  # fmt: skip
    trainer.fit(model, DataLoader(torch.ones(4, 3)))
    return trainer


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore")  # Lightning's advice
@pytest.mark.parametrize(("has_schedule", "fails_at"), [(True, None), (True, 17), (False, 17)])
def test_finetuning_trains_as_alone_also_after_a_restart(
    has_schedule: bool, fails_at: int | None, tmp_path: Path, notices: Notices
) -> None:
    alone = Tuned(has_schedule)
    fit(alone)
    method = gm.DiLoCo(inner_steps=3, outer_learning_rate=1.0, outer_momentum=0.0)
    for model in [Tuned(has_schedule, fails_at), Tuned(has_schedule)][: 1 + bool(fails_at)]:
        with (
            coordinator(tmp_path, method, workers=1, rounds=None, linger_s=0.0) as address,
            suppress(MemoryError),
        ):
            run = gm.join(address, worker=0, folder=tmp_path, checkpoint_every=1)
            fit(model, LightningCallback(run))
    assert len(model.rates) in ((9, 12) if fails_at else (24,))
    assert model.rates == [pytest.approx(own) for own in alone.rates[-len(model.rates) :]]
    torch.testing.assert_close(model.state_dict(), alone.state_dict())
    assert not alone.backbone.weight.equal(layer(0).weight)
    assert "frozen_but_exchanged" in notices.codes


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore")
def test_finetuning_goes_back_with_a_rollback() -> None:
    class Watcher(pl.Callback):
        def on_train_start(self, trainer: Any, model: Any) -> None:
            self.tuning = Finetuning(TrainerRun(gm.join()), trainer)

    model, watcher = Tuned(has_schedule=False), Watcher()
    (optimizer,) = fit(model, watcher).optimizers
    for epochs, rates in (2, [0.01]), (4, [0.01, 0.0015]):
        watcher.tuning.restore({"epochs": [epochs], "numbers": [{}]})
        assert [group["lr"] for group in optimizer.param_groups] == pytest.approx(rates)
        assert model.backbone.weight.requires_grad == (epochs > 2)
