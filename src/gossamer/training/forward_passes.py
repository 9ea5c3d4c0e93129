"""Forward passes beside training, for evaluations and for the predictions that workers compare.

They go in micro-batches no larger than those of training, as logits fill a GPU also without
gradients. A task's batch is cut only if its loss is known to be a mean over samples: the task says
so, or the user has set `train.accumulate`.
"""

import math
from contextlib import suppress

import numpy as np
import torch
from torch import Tensor, nn

from gossamer.core.introspection import implements
from gossamer.core.seeding import torch_stream
from gossamer.errors import ConfigError
from gossamer.training.batches import cut, cut_to, length_of, moved
from gossamer.training.devices import to_host
from gossamer.training.settings import Training
from gossamer.training.task import Batch, Predicts, Splits, Task, prediction_loss

PARTS_APART = 0.02  # of the loss: rounding in bf16
POSITIONS_MAX = 256
"""Positions that are compared where memory and bytes must not grow with the probe batch."""


def micro_batch_size(task: Task, training: Training, worker: int = 0) -> int | None:
    """Return the samples of the smallest worker's forward pass; None if batches stay whole.

    Args:
        worker: one whose data this process has.
    """
    size = task.micro_batch_max if implements(task, Splits) else None
    if size is None and training.accumulate > 1:
        size = length_of(task.train_batch(worker, 0))
    if size is None:
        return None
    return math.ceil(min((size, *(training.batch_sizes or ()))) / training.accumulate)


def probe_logits(
    task: Predicts, model: nn.Module, batch: Batch, size: int | None, device: torch.device
) -> Tensor:
    """Return the logits on a probe batch; in host memory if it takes several passes of `size`."""
    parts = cut_to(batch, size)
    if len(parts) == 1:
        return task.predict(model, moved(batch, device))
    logits = (to_host(task.predict(model, moved(part, device))) for part, _ in parts)
    return torch.cat([each.unsqueeze(0).flatten(0, -2) for each in logits])


def check_parts(task: Task, model: nn.Module, batch: Batch, num_parts: int) -> None:
    """Raise `ConfigError` where a batch's loss is not the mean of those of its parts.

    The parts are compared with their halves, or single samples with pairs. The whole batch, which
    may not fit, is tried only before a refusal: a mean over masked tokens may agree with that.
    """

    def loss_in(count: int) -> float:
        try:
            parts = cut(batch, count)
            return sum(float(prediction_loss(task, model, part)) * share for part, share in parts)
        except torch.OutOfMemoryError:
            raise
        except RuntimeError, IndexError, ValueError:  # shapes that do not fit
            return math.nan

    mean = loss_in(num_parts)
    size = length_of(batch) or num_parts
    other = loss_in(min(2 * num_parts, size) if num_parts < size else math.ceil(size / 2))
    if _is_close(mean, other):
        return
    with suppress(torch.OutOfMemoryError):
        other = float(prediction_loss(task, model, batch))
    if math.isfinite(other) and not _is_close(mean, other):
        raise ConfigError(
            f"train.accumulate: {type(task).__name__}'s loss on a batch, {other:.4g}, is not the "
            f"mean of those on its parts, {mean:.4g}; leave train.accumulate out, and take smaller "
            f"batches"
        )


def _is_close(loss: float, reference: float) -> bool:
    return abs(loss - reference) <= PARTS_APART * abs(reference) + 1e-6


def log_probabilities(logits: Tensor, positions_max: int | None = None) -> Tensor:
    """fp32 log-softmax over the last dimension: [..., V] -> [N, V], N all leading positions.

    Of more than `positions_max` positions that many are taken, always the same ones.
    """
    if logits.ndim < 1 or logits.shape[-1] < 2:
        raise ConfigError(
            f"predictions need two classes or more in the last dimension; got {list(logits.shape)}"
        )
    leading = logits.shape[:-1]
    if positions_max is not None and leading.numel() > positions_max:
        # At random, as a stride could meet the same place in every sequence.
        order = torch.randperm(leading.numel(), generator=torch_stream(0, "probe"), device="cpu")
        indices = np.transpose(np.unravel_index(order[:positions_max].numpy(), leading))
        logits = torch.stack([logits[tuple(index)] for index in indices.tolist()])
    flat = logits.detach().reshape(-1, logits.shape[-1])
    return torch.log_softmax(flat.to(torch.float32), dim=-1)
