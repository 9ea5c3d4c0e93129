"""The callback of a Trainer without a run around it: losses, announced work, advice."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn
from torch._dynamo.testing import CompileCounter
from torch.utils.data import DataLoader, IterableDataset

from gossamer.cluster.join.trainer_hooks import StepFigures
from gossamer.errors import RunFailed
from gossamer.integrations import GossamerCallback, _shuffle_anew
from harnesses.notices import noticed


def test_tokens_of_a_compiled_model_are_counted_without_compiling_for_each_batch() -> None:
    model, figures, counter = TakesAnything(), StepFigures(), CompileCounter()
    figures.listen(model, None, ExitStack())
    compiled = torch.compile(model, backend=counter)
    for _ in range(3):
        compiled(input_ids=torch.ones(2), attention_mask=torch.ones(2))
    assert figures.take_tokens() == 6 and counter.frame_count == 0


class HalfDone:
    """A run that has done 4 of 8 steps."""

    tokens = None
    _state = SimpleNamespace(has_position_of=lambda loader: False)
    _planned_steps = 8
    _own = SimpleNamespace(ranks_per_batch=1)
    over, num_steps, steps_completed = False, 8, 4
    _site = SimpleNamespace(size=1)

    def __init__(self) -> None:
        self.works: list[str] = []
        self.samples: list[int] = []

    def use(self, model: nn.Module, **others: Any) -> None:
        """Take anything."""

    def start(self) -> None:
        """Do nothing."""

    def step(self, loss: object, *, num_samples: int) -> bool:
        """Note the samples."""
        self.samples.append(num_samples)
        return False

    def _leave(self) -> None:
        """Do nothing."""

    @contextmanager
    def busy(self, work: str, *, at_most: float | str) -> Iterator[None]:
        """Note what is announced."""
        self.works.append(work)
        yield
        self.works.remove(work)


def test_an_evaluation_before_the_first_step_is_announced() -> None:
    run: Any = HalfDone()
    callback = GossamerCallback(run)
    arguments = SimpleNamespace(
        max_steps=8, world_size=1, n_gpu=0, average_tokens_across_devices=True, eval_on_start=True
    )
    state, control = SimpleNamespace(global_step=0, max_steps=8), SimpleNamespace()
    callback.on_train_begin(
        arguments, state, control, model=nn.Linear(1, 1), optimizer=None, lr_scheduler=None
    )
    assert run.works == ["evaluation"] and state.max_steps == 4
    callback.on_step_begin(arguments, state, control)
    assert run.works == []


class TakesAnything(nn.Module):
    """A model without outputs."""

    def forward(self, **inputs: object) -> None:
        """Do nothing."""


def test_a_step_counts_its_tokens_without_padding_or_else_its_examples() -> None:
    run: Any = HalfDone()
    callback, model = GossamerCallback(run), TakesAnything()
    arguments = SimpleNamespace(train_batch_size=2, gradient_accumulation_steps=2)
    callback._figures.listen(model, None, ExitStack())
    ids = torch.ones(2, 3)
    model.eval()(input_ids=ids)
    model.train()(input_ids=ids, attention_mask=torch.tensor([[1, 1, 0], [1, 0, 0]]))
    model(input_ids=ids)
    callback.on_step_end(arguments, None, SimpleNamespace())
    model(pixel_values=ids)
    callback.on_step_end(arguments, None, SimpleNamespace())
    assert run.samples == [3 + 6, 2 * 2]


def test_a_trainer_without_epochs_for_the_rest_of_its_run_fails() -> None:
    """Its program would otherwise save an unfinished model, and not be started again."""
    run: Any = HalfDone()
    callback, state = GossamerCallback(run), SimpleNamespace(global_step=8)
    callback._lasts_as_the_run = True
    with pytest.raises(RunFailed, match=r"4 of the run's 8: .* Start this program again"):
        callback.on_train_end(None, state, SimpleNamespace(should_training_stop=False))
    with pytest.warns(UserWarning, match="continues without this worker"):  # ended by a callback
        callback.on_train_end(None, state, SimpleNamespace(should_training_stop=True))


class Stream(IterableDataset[int]):
    """Data that cannot be shuffled from outside."""

    def __iter__(self) -> Iterator[int]:
        yield from range(8)


def test_a_worker_that_comes_back_reads_other_batches_or_is_told() -> None:
    orders = []
    for steps_completed in (4, 8):
        torch.manual_seed(0)
        loader = DataLoader(range(8), shuffle=True)  # type: ignore[arg-type]
        _shuffle_anew(loader, steps_completed)
        orders.append([int(batch) for batch in loader])
    assert orders[0] != orders[1]
    with noticed("data_begins_anew", match="at step 4, and its stream of data begins anew"):
        _shuffle_anew(DataLoader(Stream()), 4)
