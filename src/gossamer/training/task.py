"""The task: the model, the loss and the data of a run.

    class Quadratic:
        def build(self): return torch.nn.Linear(4, 1, bias=False)
        def loss(self, model, batch): return (model(batch) ** 2).mean()
        def train_batch(self, worker, step):
            source = torch.Generator().manual_seed(1000 * worker + step)
            return torch.randn(8, 4, generator=source)
        def eval_batches(self): return [torch.eye(4)]

is a whole task. The model is built on the CPU; it and all batches are moved to the device that is
trained on. A tensor that the task itself keeps, and uses in `loss`, has to follow them:
`.to(batch.device)`. Text and image tasks add predictions (for the Jensen-Shannon distance) and
names for their units; both are optional.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

from torch import Tensor, nn

from gossamer.core.introspection import implements
from gossamer.errors import ConfigError
from gossamer.training.generate import Writer

Batch = Any  # whatever the task's own loss understands


@runtime_checkable
class Task(Protocol):
    """The model, the loss and the data of a run."""

    def build(self) -> nn.Module:
        """A new model. Called under a generator seeded by the run, so its weights are fixed."""

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Mean loss over the batch, a scalar with gradient."""

    def train_batch(self, worker: int, step: int) -> Batch:
        """The training batch of a worker's inner step (0-based); a pure function of both.

        Learners that join a running run have indices beyond the planned number of workers.
        """

    def eval_batches(self) -> Iterable[Batch]:
        """The fixed held-out set, as batches of equal weight."""


@runtime_checkable
class Prepares(Protocol):
    """A task that needs the run's settings before it starts, for example to split its data."""

    def prepare(self, *, num_workers: int, seed: int, num_steps: int) -> None:
        """Prepare for a run, once before training; raise `ConfigError` if it is impossible."""


@runtime_checkable
class HasSizes(Protocol):
    """A task that knows how much data each worker has, for `train.data_weights = "size"`."""

    def num_examples(self, worker: int) -> int:
        """Return the number of a worker's training examples (tokens, for packed text)."""


@runtime_checkable
class HoldsOutBySite(Protocol):
    """A task whose workers have their own held-out data, which `train.data_weights` pools."""

    def eval_batches_of(self, worker: int) -> Iterable[Batch]:
        """Return a worker's held-out set, as batches of equal weight."""


def examples_of(task: Task, worker: int, *, is_needed: bool) -> int | None:
    """Return the size of a worker's data, if known. Raises `ConfigError` if it has to be."""
    count = task.num_examples(worker) if implements(task, HasSizes) else None
    if count is not None and count >= 1:
        return int(count)
    if is_needed:
        raise ConfigError(
            f'train.data_weights = "size": {type(task).__name__} gives no size for the data of '
            f"worker {worker}; give it a method `num_examples(worker)` that returns 1 or more, or "
            f'set "equal" or a list such as [3, 1]'
        )
    return None


@runtime_checkable
class Predicts(Protocol):
    """A task whose model gives a distribution over classes: enables the JS distance."""

    def predict(self, model: nn.Module, batch: Batch) -> Tensor:
        """Logits, [..., classes]."""

    def probe_batch(self) -> Batch:
        """The fixed held-out batch on which predictions are compared."""


@runtime_checkable
class Splits(Protocol):
    """A task whose loss and metrics are means over samples, so that held-out batches may be cut."""

    @property
    def micro_batch_max(self) -> int:
        """Return the samples of a training batch, in its tensors' first dimension."""


@runtime_checkable
class HasAuxiliaryLoss(Protocol):
    """A task whose `loss` may have terms that only steer training, such as a router's balance."""

    def loss_without_auxiliary(self, model: nn.Module, batch: Batch) -> Tensor:
        """Return the loss without them."""


def prediction_loss(task: Task, model: nn.Module, batch: Batch) -> Tensor:
    """Return the loss by which a model is evaluated: a mean over samples, as perplexity needs."""
    loss = task.loss_without_auxiliary if implements(task, HasAuxiliaryLoss) else task.loss
    return loss(model, batch)


@runtime_checkable
class Counts(Protocol):
    """A task that names the unit of its data."""

    @property
    def unit(self) -> str:
        """The unit's name: "tokens" or "samples"."""

    @property
    def units_per_batch(self) -> int:
        """Return the number of units in one training batch."""


@runtime_checkable
class StandsForText(Protocol):
    """A task whose units are pieces of text: its losses can be compared across tokenizers."""

    @property
    def bytes_per_unit(self) -> float:
        """Bytes of the held-out text that a unit stands for, on average."""


@runtime_checkable
class Writes(Protocol):
    """A task whose models generate text."""

    def writer(self, model: nn.Module) -> Writer:
        """Return an object that continues texts with `model`."""


@runtime_checkable
class FineTunes(Protocol):
    """A task that may start from a pretrained model, or train on conversations."""

    @property
    def is_pretrained(self) -> bool:
        """Return whether training starts from pretrained weights."""

    @property
    def is_chat(self) -> bool:
        """Return whether the data are conversations, so that a prompt is a user's message."""


@runtime_checkable
class Exports(Protocol):
    """A task whose models other programs can load."""

    def export(self, state: Mapping[str, Tensor], folder: Path) -> None:
        """Write a model's state dict and its companion files into an existing folder.

        If the model is small, it is also called before the first round, with a temporary folder.
        """


@runtime_checkable
class Scores(Protocol):
    """A task with metrics in addition to the loss."""

    def metrics(self, model: nn.Module, batch: Batch) -> dict[str, float]:
        """Return metrics such as {"accuracy": 0.91} on one evaluation batch."""
