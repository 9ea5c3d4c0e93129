"""Parts of the callbacks without a run around them: tokens and seeds."""

from collections.abc import Iterator
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import torch
from torch import nn
from torch._dynamo.testing import CompileCounter
from torch.utils.data import DataLoader, IterableDataset

from gossamer.integrations.hugging_face.steps import StepFigures
from gossamer.program.ranks.site import ALONE
from gossamer.program.trainer_data import shuffle_anew
from harnesses.notices import noticed


def test_tokens_of_a_compiled_model_are_counted_without_compiling_for_each_batch() -> None:
    model, figures, counter = TakesAnything(), StepFigures(), CompileCounter()
    figures.listen(model, None, ExitStack())
    compiled = torch.compile(model, backend=counter)
    for _ in range(3):
        compiled(input_ids=torch.ones(2), attention_mask=torch.ones(2))
    assert figures.take_tokens() == 6 and counter.frame_count == 0


class TakesAnything(nn.Module):
    """A model without outputs."""

    def forward(self, **inputs: object) -> None:
        """Do nothing."""


def test_a_step_counts_its_tokens_without_padding() -> None:
    figures, model, ids = StepFigures(), TakesAnything(), torch.ones(2, 3)
    figures.listen(model, None, ExitStack())
    model.eval()(input_ids=ids)
    model.train()(input_ids=ids, attention_mask=torch.tensor([[1, 1, 0], [1, 0, 0]]))
    model(input_ids=ids)
    assert figures.take_tokens() == 3 + 6
    model(pixel_values=ids)
    assert figures.take_tokens() is None


class Stream(IterableDataset[int]):
    """Data that cannot be shuffled from outside."""

    def __iter__(self) -> Iterator[int]:
        yield from range(8)


def test_a_worker_that_comes_back_reads_other_batches_or_is_told() -> None:
    given = SimpleNamespace(state=SimpleNamespace(has_position_of=lambda _: False))
    run: Any = SimpleNamespace(is_alone=False, worker=0, given=given, site=ALONE)
    orders = []
    for steps_completed in (4, 8):
        torch.manual_seed(0)
        loader = DataLoader(range(8), shuffle=True)  # type: ignore[arg-type]
        shuffle_anew(run, loader, steps_completed)
        orders.append([int(batch) for batch in loader])
    assert orders[0] != orders[1]
    with noticed("data_begins_anew", match="at step 4, and its stream of data begins anew"):
        shuffle_anew(run, DataLoader(Stream()), 4)
