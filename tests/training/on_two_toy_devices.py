"""Programs that use two GPUs in one process, on the toy device; `test_devices.py` runs this.

python tests/toy_device.py tests/training/on_two_toy_devices.py [PYTEST OPTIONS]
"""

import time
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
import torch
import torch._dynamo  # optimizers import it
from torch import Tensor, nn
from transformers import Trainer, TrainerCallback, TrainingArguments

import gossamer as gm
from gossamer.core.seeding import torch_stream
from gossamer.core.tensors.streams import pinned_blocks
from gossamer.integrations import GossamerCallback
from gossamer.methods import RECOMMENDED, build_method
from gossamer.program.engine.step_figures import StepRates
from harnesses.joining import coordinator_and_syncers
from toy_device import sanitized

DEVICES = "toy:0", "toy:1"
WORDS, WIDTH, LENGTH = 16, 96, 8
ROUND_STEPS, STEPS = 8, 32
METHOD = build_method(RECOMMENDED, {"inner_steps": ROUND_STEPS, "fragments": 2})
PACE_S = 0.03  # or a run would end before its first update


@pytest.fixture(autouse=True)
def backward_in_this_thread() -> Iterator[None]:
    with torch.autograd.set_multithreading_enabled(False):
        yield


class Model(nn.Module):
    """Learns each word's successor. Values move to each layer's device, as with Accelerate."""

    def __init__(self, first: str, second: str) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.table = nn.Embedding(WORDS, WIDTH).to(first)
        self.early, self.late = (
            nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH)).to(device)
            for device in (first, second)
        )
        self.head = nn.Linear(WIDTH, WORDS).to(second)

    def forward(self, input_ids: Tensor, labels: Tensor, attention_mask: Tensor) -> dict[str, Any]:
        hidden = self.early(self.table(input_ids.flatten()))
        logits = self.head(self.late(hidden.to(self.head.weight.device)))
        loss = nn.functional.cross_entropy(logits, labels.flatten().to(logits.device))
        return {"loss": loss.to(input_ids.device)}


def examples(count: int) -> list[dict[str, Tensor]]:
    """Return sequences of which the first three words are padding."""
    rows = torch.randint(WORDS, (count, LENGTH), generator=torch_stream(0, "words"))
    mask = (torch.arange(LENGTH) >= 3).long()
    return [{"input_ids": row, "labels": (row + 1) % WORDS, "attention_mask": mask} for row in rows]


def loss_of(model: nn.Module, batch: list[dict[str, Tensor]]) -> Tensor:
    inputs = torch.utils.data.default_collate(batch)
    return model(**{name: value.to(DEVICES[0]) for name, value in inputs.items()})["loss"]


def on_both_devices(wrapper: nn.DataParallel, **batch: Tensor) -> dict[str, Tensor]:
    """Stand for `DataParallel.forward`, whose own copies need CUDA."""
    losses = []
    for index, device in enumerate(DEVICES):
        tensors = wrapper.module.state_dict(keep_vars=True)
        replica = {name: tensor.to(device) for name, tensor in tensors.items()}
        part = {name: value.chunk(2)[index].to(device) for name, value in batch.items()}
        losses.append(torch.func.functional_call(wrapper.module, replica, (), part)["loss"])
    return {"loss": torch.stack([loss.to(DEVICES[0]) for loss in losses])}


class WithTwoGpus(TrainingArguments):
    device = torch.device(DEVICES[0])

    def __post_init__(self) -> None:
        super().__post_init__()
        self._setup_devices  # noqa: B018  # which counts the GPUs once
        self._n_gpu = 2


class Pace(TrainerCallback):
    def on_step_end(self, *_: object, **__: object) -> None:
        time.sleep(PACE_S)


def test_the_two_devices_do_not_mix() -> None:
    first, second = (torch.ones(2).to(device) for device in DEVICES)
    with pytest.raises(RuntimeError, match="toy:0 and toy:1"):
        first.sum() + second.sum()
    total = first.to(second.device) + second
    assert total.device == torch.device(DEVICES[1]) and total.tolist() == [2, 2]


@pytest.mark.parametrize("has_device_map", [False, True], ids=["DataParallel", "device_map"])
def test_a_trainer_trains_on_two_devices(tmp_path: Path, *, has_device_map: bool) -> None:
    model = Model(DEVICES[0], DEVICES[has_device_map])
    if has_device_map:
        model.hf_device_map = {"table": DEVICES[0], "early": DEVICES[0], "late": DEVICES[1]}
    data = examples(4 * STEPS)
    first_loss = loss_of(model, data).item()
    arguments = WithTwoGpus(
        str(tmp_path / "out"),
        num_train_epochs=1,
        per_device_train_batch_size=4 if has_device_map else 2,
        learning_rate=0.01,
        optim="adamw_torch",
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        dataloader_pin_memory=False,
    )
    with (
        patch.object(nn.DataParallel, "forward", on_both_devices),
        patch.object(Trainer, "_move_model_to_device"),  # a toy tensor cannot move to its own place
        patch("torch.accelerator.empty_cache"),
        coordinator_and_syncers(tmp_path, METHOD, workers=1, rounds=None) as address,
    ):
        run = gm.join(address, method=METHOD)
        callbacks = [GossamerCallback(run), Pace()]
        trainer = Trainer(model, arguments, train_dataset=data, callbacks=callbacks)
        trainer.accelerator.device_placement = False  # it knows no such device
        assert trainer.train().global_step == STEPS
    assert isinstance(trainer.model_wrapped, nn.DataParallel) != has_device_map
    assert str(model.head.weight.device) == DEVICES[has_device_map]
    assert run.summary["samples"] == len(data) * (LENGTH - 3)
    assert run.summary["records"]["effective_inner_steps"]["count"] > 0
    assert loss_of(model, data).item() < first_loss / 10


def train_sanitized(
    folder: Path, model: nn.Module, rate: float | Tensor
) -> tuple[list[str], list[tuple[int, str]]]:
    """Train one site with a falling rate; return the races, and the step and place of each wait."""
    waits = []
    optimizer = torch.optim.SGD(model.parameters(), rate)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / STEPS)
    data = examples(4)
    with (
        coordinator_and_syncers(folder, METHOD, workers=1, rounds=None) as address,
        sanitized() as sanitizer,
    ):
        run = gm.join(address, method=METHOD, model=model, optimizer=optimizer, scheduler=scheduler)
        for step in run.steps(STEPS):
            optimizer.zero_grad()
            (loss := loss_of(model, data)).backward()
            optimizer.step()
            scheduler.step()
            run.step(loss)
            time.sleep(PACE_S)
            seen, sanitizer.waits = sanitizer.waits, []
            waits += [(step, at) for _, at in seen]
    return list(sanitizer.races), waits


def test_pinned_memory_is_lent_again_only_after_the_copies_to_both_devices(tmp_path: Path) -> None:
    returned = []

    class Overwriting(deque):
        """Stands for the free blocks, which the next update may overwrite at once."""

        def append(self, block: Any) -> None:
            returned.append(len(block))
            block.fill(0)
            super().append(block)

    with (
        patch("gossamer.core.tensors.streams.BYTES_LEAST", 1),
        patch.object(pinned_blocks, "_free", Overwriting()),
    ):
        races, _ = train_sanitized(tmp_path, Model(*DEVICES), 0.1)
    assert len(returned) > 2
    assert not races


def test_a_learning_rate_on_a_device_is_read_only_around_a_rounds_end(tmp_path: Path) -> None:
    rate = torch.tensor(0.1).to(DEVICES[1])
    _, waits = train_sanitized(tmp_path, Model(*DEVICES), rate)
    readers = ("program.schedule.", "program.state.optimizer", "program.engine.step_figures")
    reading = {step for step, at in waits if at.startswith(readers)}
    assert reading
    assert {step % ROUND_STEPS for step in reading} <= {ROUND_STEPS - 1, 0, 1}


def test_rates_on_a_device_add_up_as_on_the_host() -> None:
    rates, factors = [0.0, 0.5, 1.0, 2.0, 0.25], [1.0, 2.0, 1.0, 3.0, 1.0]
    replica = SimpleNamespace(learning_rate=0.0, rate_sum=0.0)
    counted = StepRates(replica)
    with sanitized() as sanitizer:
        rate = torch.zeros(()).to(DEVICES[1])
        for value, factor in zip(rates, factors, strict=True):
            sanitizer.waits.clear()
            counted.add(rate.fill_(value), factor)
        assert not sanitizer.waits and replica.learning_rate == 2.0
        counted.correct(waits=True)
    # A step has the rate that was set before it; after a rate of 0, the one that follows it.
    assert replica.rate_sum == 0.5 * 2 + 0.5 * 1 + 1.0 * 3 + 2.0 * 1
    assert replica.learning_rate == 0.25
