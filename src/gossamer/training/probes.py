"""Log-probabilities of a model's raw outputs, which the divergences compare."""

import numpy as np
import torch
from torch import Tensor

from gossamer.core.seeding import torch_stream
from gossamer.errors import ConfigError

POSITIONS_MAX = 256
"""Positions that are compared where memory and bytes must not grow with the probe batch."""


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
