"""Hugging Face's Trainer that is resumed or fails, and Accelerate's schedules in a site."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from accelerate.scheduler import AcceleratedScheduler
from safetensors.torch import load_file
from torch import Tensor, nn
from transformers import Trainer, TrainerCallback, TrainingArguments, get_scheduler

import gossamer as gm
from gossamer.integrations import GossamerCallback
from gossamer.program import Run
from gossamer.program.schedule.lengths import check_pace
from harnesses.joining import coordinator
from harnesses.notices import noticed

METHOD = gm.LocalSGD(inner_steps=2)
DATA = [{"x": row} for row in torch.linspace(-1, 1, 64).view(32, 2)]


class Model(nn.Linear):
    """A model that raises its `error`, if it has one."""

    def __init__(self, error: BaseException | None = None) -> None:
        super().__init__(2, 1)
        self.error = error

    def forward(self, x: Tensor) -> Any:
        if self.error is not None:
            raise self.error
        return {"loss": super().forward(x).square().mean()}


class Rates(TrainerCallback):
    """Notes the learning rate of each step."""

    def __init__(self) -> None:
        self.seen: list[float] = []

    def on_step_begin(self, *_: Any, optimizer: Any, **others: Any) -> None:
        self.seen.append(optimizer.param_groups[0]["lr"])


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    """The coordinator of a run of four steps."""
    with coordinator(tmp_path, METHOD, workers=1, rounds=2, linger_s=0.0) as found:
        yield found


def trainer(folder: Path, model: Model, *callbacks: Any, **options: Any) -> Trainer:
    options = {"learning_rate": 0.6, "per_device_train_batch_size": 2, "save_steps": 2} | options
    options |= {"report_to": "none", "disable_tqdm": True, "dataloader_pin_memory": False}
    arguments = TrainingArguments(str(folder / "trainer"), use_cpu=True, **options)
    return Trainer(model, arguments, train_dataset=DATA, callbacks=list(callbacks))


def resumed(folder: Path, address: str, **options: Any) -> tuple[Run, list[float]]:
    """Continue a job of six steps after the second, and return the run and its rates."""
    model, rates = Model(), Rates()
    run = gm.join(address, method=METHOD, model=model)
    own = trainer(folder, model, GossamerCallback(run), rates, **options)
    own.train(resume_from_checkpoint=str(folder / "trainer/checkpoint-2"))
    return run, rates.seen


@pytest.mark.extended
def test_a_resumed_schedule_has_to_last_for_the_run(tmp_path: Path, address: str) -> None:
    trainer(tmp_path, Model(), max_steps=6).train()
    with pytest.raises(gm.ConfigError, match=r"resume_from_checkpoint: .* give `max_steps=6`"):
        resumed(tmp_path, address)
    run, rates = resumed(tmp_path, address, max_steps=6)
    assert rates == pytest.approx([0.4, 0.3, 0.2, 0.1]) and run.rounds_completed == 2


def test_a_constant_schedule_is_resumed_anywhere(tmp_path: Path, address: str) -> None:
    trainer(tmp_path, Model(), max_steps=2, lr_scheduler_type="constant").train()
    assert resumed(tmp_path, address, lr_scheduler_type="constant")[1] == [0.6] * 4


@pytest.mark.extended
def test_changes_that_a_checkpoint_undoes_are_named(tmp_path: Path, address: str) -> None:
    trainer(tmp_path, Model(), max_steps=6).train()
    with noticed("settings_restored", match=r"resume_from_checkpoint.*lr = 0.6 .not 0.06.*betas"):
        resumed(tmp_path, address, max_steps=6, learning_rate=0.06, adam_beta2=0.9)


@pytest.mark.extended
@pytest.mark.parametrize("error", [KeyboardInterrupt(), KeyError("data")])
def test_a_train_that_raises_leaves_the_run(
    tmp_path: Path, address: str, error: BaseException
) -> None:
    model = Model(error)
    run = gm.join(address, method=METHOD, model=model)
    failing = trainer(tmp_path, model, GossamerCallback(run))
    with pytest.raises(type(error)):
        failing.train()
    has_left = run.over
    run.finish(error)
    assert has_left and not model._forward_hooks
    with pytest.raises(gm.ConfigError, match=r"call `gm.join` again.* in a new callback"):
        failing.train()
    model.error = None
    run = gm.join(address, method=METHOD, model=model)
    trainer(tmp_path, model, GossamerCallback(run)).train()
    assert run.rounds_completed == 2


def test_a_search_for_the_batch_size_is_refused_by_name(tmp_path: Path, address: str) -> None:
    model = Model(RuntimeError("CUDA out of memory."))
    run = gm.join(address, method=METHOD, model=model)
    with pytest.raises(gm.ConfigError, match="auto_find_batch_size"):
        trainer(tmp_path, model, GossamerCallback(run), auto_find_batch_size=True).train()
    assert run.over


def test_a_schedule_that_accelerate_steps_for_each_process_is_found() -> None:
    optimizer, own = torch.optim.SGD(Model().parameters(), 0.1), torch.optim.lr_scheduler

    def check(scheduler: Any, num_processes: int = 4, **options: bool) -> None:
        check_pace(AcceleratedScheduler(scheduler, optimizer, **options), num_processes, lambda: 40)

    for fast in (get_scheduler("cosine", optimizer, 2, 40), own.CosineAnnealingLR(optimizer, 40)):
        with pytest.raises(gm.ConfigError, match="would end after 10 of the run's 40"):
            check(fast)
        check(fast, 1)
        check(fast, split_batches=True)
        check(fast, step_with_optimizer=False)
    check(get_scheduler("cosine", optimizer, 8, 160))
    with pytest.warns(UserWarning, match="4 times in each step"):
        check(own.LambdaLR(optimizer, lambda step: 1 - step / 40))


def test_the_run_has_the_model_of_model_init(tmp_path: Path, address: str) -> None:
    run = gm.join(address, method=METHOD, folder=tmp_path / "run")
    with pytest.raises(gm.ConfigError, match="model="):
        run.start()
    late = Trainer(
        args=trainer(tmp_path, Model()).args,
        model_init=lambda _: Model(),
        train_dataset=DATA,
        callbacks=[GossamerCallback(run)],
    )
    late.train()  # builds the model once more
    (saved,) = tmp_path.glob("run/worker-000/model/*.safetensors")
    torch.testing.assert_close(load_file(saved), dict(late.model.state_dict()))
