"""Users' loops and Trainers in a run that `train.tokens` ends."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import pytorch_lightning as pl
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, IterableDataset
from transformers import Trainer, TrainingArguments

import gossamer as gm
from gossamer.cluster.process.reports import wasted_work
from gossamer.integrations import GossamerCallback, LightningCallback
from gossamer.launch.program_recipe import of_user_loops, program_settings
from gossamer.program import Run
from gossamer.program.schedule.lengths import length_warning, steps_left_in
from gossamer.program.schedule.run_length import RunLength, TokenCheck
from harnesses.joining import PATIENCE_S, with_syncers

pytestmark = pytest.mark.filterwarnings(
    "ignore::pytorch_lightning.utilities.warnings.PossibleUserWarning",
    "ignore:.*LeafSpec",
    "ignore:GPU available but not used",
    "ignore:nothing of worker",  # steps that take no time may outrun the syncer
    "ignore:.*before its first merge",
)

METHOD = gm.DecoupledDiLoCo(inner_steps=4, fragments=1, due_steps=0, waits=True)
STEPS, TOKENS = 8, 24  # with one token in a step, a worker does three times `run.num_steps`


class Model(pl.LightningModule):
    """Notes the run's progress, the learning rate and the input of each step."""

    run: Run

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(1, 1)
        self.sgd = torch.optim.SGD(self.parameters(), lr=1.0)
        self.seen: list[tuple[float, float, float]] = []

    def forward(self, x: Tensor) -> Any:
        self.seen.append((self.run.progress, self.sgd.param_groups[0]["lr"], x.item()))
        return {"loss": self.layer(x).mean()}

    def training_step(self, batch: Any) -> Any:
        return self(**batch)

    def linear_decay(self) -> Any:
        return torch.optim.lr_scheduler.LinearLR(self.sgd, 1.0, 0.0, STEPS)

    def configure_optimizers(self) -> Any:
        return [self.sgd], [{"scheduler": self.linear_decay(), "interval": "step"}]


class Stream(IterableDataset):
    def __iter__(self) -> Iterator[Any]:
        return ({"x": torch.tensor([float(index)])} for index in range(1000))


DATA: Any = [{"x": torch.ones(1)}] * 3


@contextmanager
def joined(folder: Path, tokens_per_step: int = 1) -> Iterator[tuple[Model, Run]]:
    """Give a model to train, and check afterwards that it has followed the run to its end."""
    model = Model()
    with with_syncers(folder, METHOD, 1, 2, tokens=TOKENS) as (address, _):
        run = model.run = gm.join(address, method=METHOD, model=model)
        yield model, run
    shares, rates, _ = zip(*model.seen, strict=True)
    assert rates == pytest.approx([1 - int(share * STEPS) / STEPS for share in shares])
    assert all(share <= step * tokens_per_step / TOKENS for step, share in enumerate(shares))
    assert TOKENS <= run.summary["samples"] <= TOKENS + 2 * METHOD.inner_steps * tokens_per_step
    assert (run.tokens, run.progress, run.steps_completed) == (TOKENS, 1, len(rates))
    assert model.sgd.param_groups[0]["lr"] == pytest.approx(0)


@pytest.mark.extended
@pytest.mark.parametrize("tokens_per_step", [1, 6])
def test_a_loop_ends_with_the_tokens(tmp_path: Path, tokens_per_step: int) -> None:
    with joined(tmp_path, tokens_per_step) as (model, run):
        scheduler = model.linear_decay()
        run.use(model, optimizer=model.sgd, scheduler=scheduler)
        with run:
            while not run.over:
                model(torch.ones(1))
                model.sgd.step()
                scheduler.step()
                run.step(0.0, num_samples=tokens_per_step)


@pytest.mark.extended
@pytest.mark.parametrize("data", [DATA, Stream()], ids=["epochs", "stream"])
def test_the_trainer_of_hugging_face_ends_with_the_tokens(tmp_path: Path, data: Any) -> None:
    arguments = TrainingArguments(
        str(tmp_path / "trainer"), per_device_train_batch_size=1, report_to="none", use_cpu=True
    )
    with joined(tmp_path) as (model, run):
        if data is not DATA:  # the Trainer asks for it before it calls a callback
            arguments.max_steps = run.num_steps
        given: Any = {"optimizers": (model.sgd, None), "callbacks": [GossamerCallback(run)]}
        Trainer(model, arguments, train_dataset=data, **given).train()
    saved = [path.name for path in tmp_path.glob("trainer/checkpoint-*")]
    assert saved == [f"checkpoint-{run.steps_completed}"]
    if data is not DATA:
        assert [x for *_, x in model.seen] == list(range(run.steps_completed))


@pytest.mark.extended
def test_the_trainer_of_lightning_ends_with_the_tokens(tmp_path: Path) -> None:
    with joined(tmp_path) as (model, run):
        given: Any = {"max_steps": run.num_steps, "callbacks": [LightningCallback(run)]}
        pl.Trainer(accelerator="cpu", barebones=True, **given).fit(model, DataLoader(DATA))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("num_steps", "num_samples", "facts"),
    [(STEPS, 1, "run.num_steps.*train.tokens.*run.over"), (99, 0, "train.tokens.*num_samples=")],
)
def test_a_loop_that_cannot_reach_the_end_is_refused(
    tmp_path: Path, num_steps: int, num_samples: int, facts: str
) -> None:
    with pytest.raises(gm.ConfigError, match=facts), joined(tmp_path) as (_, run), run:
        for _ in range(num_steps):
            run.step(0.0, num_samples=num_samples)


def test_counts_and_schedules_that_do_not_fit_the_tokens_are_named() -> None:
    length = RunLength(num_steps=100, num_workers=2, tokens=100 * 2 * 1024)
    assert TokenCheck().add(length, 20, 20 * 1024) is None
    assert "12800 steps" in str(TokenCheck().add(length, 20, 20 * 8))  # it counts sequences
    fit, long = (torch.optim.lr_scheduler.CosineAnnealingLR(Model().sgd, n) for n in (100, 300))
    assert length_warning(steps_left_in(fit), length) is None
    assert "run.num_steps" in str(length_warning(steps_left_in(long), length))


def test_a_method_that_tokens_cannot_end_is_refused(tmp_path: Path) -> None:
    with pytest.raises(gm.ConfigError, match=r"train.tokens: gasloc.*decoupled_diloco"):
        of_user_loops(
            "gasloc", 2, 2, ["train.tokens=1M"], allowed=program_settings(), base=tmp_path
        )


def test_only_a_long_wait_is_worth_a_warning() -> None:
    assert "50%" in str(wasted_work.idle_warning(4, {1: 4, 2: 1}, 100, 60.0))
    assert wasted_work.idle_warning(2, {1: 1}, 100, 60.0) is None  # it may be a step behind
    assert wasted_work.idle_warning(4, {1: 1}, 10, 0.1) is None


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore::UserWarning")  # the listener gets them
def test_a_worker_that_would_idle_names_the_setting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wasted_work, "LOOK_EVERY_S", 0.05)
    monkeypatch.setattr(wasted_work, "IDLE_S", 0.0)
    method, told = gm.DecoupledDiLoCo(inner_steps=4), threading.Event()

    def listen(kind: str, fields: dict[str, Any]) -> None:
        if kind == "warning" and "train.tokens" in fields["message"]:
            told.set()

    def train(is_slow: bool) -> None:
        with gm.join(address, method=method, model=nn.Linear(1, 1), events=listen) as run:
            with run.busy("a test", at_most=PATIENCE_S):
                assert not is_slow or told.wait(PATIENCE_S)
            while run.step(0.0, num_samples=1):
                pass

    with with_syncers(tmp_path, method, 2, 4) as (address, _), ThreadPoolExecutor(2) as threads:
        list(threads.map(train, (False, True)))
