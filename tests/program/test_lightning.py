"""Lightning's Trainer as a worker, compared with a plain loop."""

import runpy
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import pytorch_lightning as pl
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

import gossamer as gm
from gossamer.integrations import LightningCallback
from gossamer.integrations.hugging_face import callback as hugging_face_callback
from gossamer.program import Run
from harnesses.joining import coordinator
from harnesses.notices import noticed

pytestmark = pytest.mark.filterwarnings(
    "ignore::pytorch_lightning.utilities.warnings.PossibleUserWarning",  # advice on speed
    "ignore:.*LeafSpec",  # Lightning's use of torch
    "ignore:GPU available but not used",
    "ignore:resuming run",
)

METHOD = gm.LocalSGD(inner_steps=2)  # of one worker: the same as training alone
DATA: Any = torch.linspace(-1, 1, 40).view(10, 4)


class Module(pl.LightningModule):
    """A linear model with moments and a schedule, which notes its batches."""

    rate = 0.1

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Linear(4, 1)
        self.batches: list[Tensor] = []

    def training_step(self, batch: Tensor) -> Tensor:
        self.batches.append(batch)
        return self.layer(batch).square().mean()

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.Adam(self.parameters(), self.rate)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.7**step)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def train_alone(steps: list[list[Tensor]], accumulate: int = 1) -> tuple[Module, list[float]]:
    """Return the model after these batches of each step, and each step's mean loss."""
    model, means = Module(), []
    (optimizer,), (schedule,) = model.configure_optimizers()
    for batches in steps:
        losses = torch.stack([model.training_step(batch) for batch in batches])
        optimizer.zero_grad()
        (losses.sum() / accumulate).backward()
        optimizer.step()
        schedule["scheduler"].step()
        means.append(losses.mean().item())
    return model, means


@contextmanager
def joined(folder: Path, model: nn.Module, rounds: int = 2) -> Iterator[Run]:
    with coordinator(folder, METHOD, workers=1, rounds=rounds) as address:
        yield gm.join(address, method=METHOD, model=model, folder=folder / "run")


def trainer(run: Run, **options: Any) -> pl.Trainer:
    return pl.Trainer(
        accelerator="cpu",
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[LightningCallback(run)],
        **{"max_steps": run.num_steps, **options},
    )


def test_accumulated_batches_are_one_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An epoch has five batches, so its last step divides one."""
    model, reported = Module(), []
    with joined(tmp_path, model) as run:

        def step(loss: Tensor, *, num_samples: int) -> bool:
            reported.append((loss.item(), num_samples))
            return Run.step(run, loss, num_samples=num_samples)

        monkeypatch.setattr(run, "step", step)
        fitting = trainer(run, accumulate_grad_batches=2, max_steps=50, min_steps=40)
        fitting.fit(model, DataLoader(DATA, 2))
    batches = list(DATA.split(2))
    alone, losses = train_alone(
        [batches[:2], batches[2:4], list(DATA[8:].split(1)), batches[:2]], 2
    )
    torch.testing.assert_close(model.state_dict(), alone.state_dict())
    assert [loss for loss, _ in reported] == pytest.approx(losses, rel=1e-5)
    assert [count for _, count in reported] == [4, 4, 2, 4]
    assert run.rounds_completed == 2


@pytest.mark.extended
def test_a_restarted_worker_continues_on_other_batches(tmp_path: Path) -> None:
    models = [Module(), Module()]
    for model, rounds in zip(models, (1, 2), strict=True):
        with joined(tmp_path, model, rounds) as run:
            torch.manual_seed(0)
            trainer(run).fit(model, DataLoader(DATA, 2, shuffle=True))
    first, second = (model.batches for model in models)
    assert len(first) == len(second) == 2
    assert not torch.equal(torch.cat(first), torch.cat(second))
    alone, _ = train_alone([[batch] for batch in first + second])
    torch.testing.assert_close(models[1].state_dict(), alone.state_dict())


@pytest.mark.filterwarnings("ignore:.*set_vital")  # torchdata's use of torch
def test_a_restarted_worker_continues_the_loader_of_its_state(tmp_path: Path) -> None:
    batches = []
    for rounds in (1, 2):
        model, loader = Module(), StatefulDataLoader(DATA, 2)
        with joined(tmp_path, model, rounds) as run:
            run.use(model, state={"data": loader})
            trainer(run).fit(model, loader)
        batches += model.batches
    assert torch.equal(torch.cat(batches), DATA[:8])


def test_two_optimizers_of_a_batch_are_one_step(tmp_path: Path) -> None:
    """The Trainer counts both, and would stop in the middle of the run."""

    class Manual(Module):
        def configure_optimizers(self) -> Any:
            return [torch.optim.SGD([parameter], 0.1) for parameter in self.parameters()]

        def training_step(self, batch: Tensor) -> Any:
            self.manual_backward(super().training_step(batch))
            for optimizer in self.optimizers():
                optimizer.step()
                optimizer.zero_grad()

    model = Manual()
    model.automatic_optimization = False
    with joined(tmp_path, model) as run:
        trainer(run).fit(model, DataLoader(DATA, 2))
    assert len(model.batches) == 4 and run.rounds_completed == 2


def test_validation_is_announced_and_rounds_overrule_epochs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    announced, seen = [], []

    class Validated(Module):
        def on_train_batch_start(self, batch: Tensor, batch_idx: int) -> None:
            assert not announced

        def validation_step(self, batch: Tensor) -> None:
            seen.append(list(announced))

    model = Validated()
    with joined(tmp_path, model) as run:

        @contextmanager
        def busy(reason: str, *, at_most: str) -> Iterator[None]:
            with Run.busy(run, reason, at_most=at_most):
                announced.append(reason)
                yield
                announced.pop()

        monkeypatch.setattr(run, "busy", busy)
        with noticed("length_overruled", match="2 epochs"):
            trainer(run, max_epochs=2).fit(model, DataLoader(DATA, 10), DataLoader(DATA, 10))
    assert seen == [[], *[["validation"]] * 3, []]  # the first and last are outside the run


def test_a_failing_trainer_leaves_the_run(tmp_path: Path) -> None:
    model = Module()
    with joined(tmp_path, model) as run:
        with pytest.raises(RuntimeError, match="shapes"):
            trainer(run).fit(model, DataLoader(DATA[:, :3], 2))
        assert run.over


def test_an_interrupted_trainer_leaves_the_run(tmp_path: Path) -> None:
    class Interrupted(Module):
        def training_step(self, batch: Tensor) -> Tensor:
            raise KeyboardInterrupt

    model = Interrupted()
    with joined(tmp_path, model) as run:
        with pytest.raises(SystemExit):
            trainer(run).fit(model, DataLoader(DATA, 2))
        assert run.over


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:.*resuming from a checkpoint")
def test_a_resumed_schedule_has_to_last_for_the_run(tmp_path: Path) -> None:
    earlier = pl.Trainer(accelerator="cpu", logger=False, enable_checkpointing=False, max_steps=2)
    earlier.fit(Module(), DataLoader(DATA, 5))
    earlier.save_checkpoint(file := tmp_path / "earlier.ckpt")
    with coordinator(tmp_path, METHOD, workers=1, rounds=2, linger_s=0.0) as address:
        model = Module()
        run = gm.join(address, method=METHOD, model=model)
        with pytest.raises(gm.ConfigError, match=r"ckpt_path: .* give `max_steps=6`"):
            trainer(run).fit(model, DataLoader(DATA, 5), ckpt_path=file)
        run = gm.join(address, method=METHOD, model=model)
        model.rate = 0.01
        with noticed("settings_restored", match=r"ckpt_path.*lr = 0.1 .not 0.01"):
            trainer(run, max_steps=6).fit(model, DataLoader(DATA, 5), ckpt_path=file)
    assert len(model.batches) == 4
    alone, _ = train_alone([[batch] for batch in (*DATA.split(5), *model.batches)])
    torch.testing.assert_close(model.state_dict(), alone.state_dict())


def test_a_trainer_without_batches_says_that_it_has_not_joined() -> None:
    run: Any = SimpleNamespace(num_steps=4, is_alone=True)
    with pytest.warns(UserWarning, match="has not joined the run"):
        trainer(run, limit_train_batches=0).fit(Module(), DataLoader(DATA, 2))


def test_each_callback_needs_only_its_own_library(monkeypatch: pytest.MonkeyPatch) -> None:
    class Callback:
        """Stands for that of `lightning.pytorch`, which is the same code under another name."""

    monkeypatch.setitem(sys.modules, "transformers.trainer_callback", None)
    monkeypatch.setitem(sys.modules, "lightning.pytorch", SimpleNamespace(Callback=Callback))
    names = runpy.run_path(hugging_face_callback.__file__)
    run = SimpleNamespace(is_alone=False)
    callback = LightningCallback(run)
    assert isinstance(callback, pl.Callback) and isinstance(callback, Callback)
    with pytest.raises(gm.ConfigError, match="GossamerCallback needs transformers; install"):
        names["GossamerCallback"](None)
    monkeypatch.undo()
    for name in ("lightning.pytorch", "pytorch_lightning"):
        monkeypatch.setitem(sys.modules, name, None)
    names = runpy.run_path(hugging_face_callback.__file__)
    names["GossamerCallback"](run)
    with pytest.raises(gm.ConfigError, match="import `lightning` or `pytorch_lightning`"):
        LightningCallback(None)


@pytest.mark.extended
@pytest.mark.parametrize("is_on_meta", [False, True])
def test_layers_may_be_built_in_configure_model(tmp_path: Path, is_on_meta: bool) -> None:
    class Late(Module):
        def configure_model(self) -> None:
            self.layer = Module().layer

    model = Late().to("meta")
    if not is_on_meta:
        del model.layer
    with joined(tmp_path, model) as run:
        with pytest.raises(gm.ConfigError, match="meta" if is_on_meta else "no trainable"):
            run.start()
        trainer(run).fit(model, DataLoader(DATA, 2))
    alone, _ = train_alone([[batch] for batch in DATA.split(2)[:4]])
    torch.testing.assert_close(model.state_dict(), alone.state_dict())
    assert run.rounds_completed == 2
