"""Estimates of a whole batch's tokens and gradient norm, at a site that has one of its d parts.

A site that divided by its own tokens, or clipped by its own norm, would weight the examples
otherwise than the program does: short answers would count more, and rare classes less. The other
sites' parts are not known in time, so this site's previous d - 1 steps stand in for them.

No step waits for a device.
"""

import math
from collections.abc import Sequence
from functools import cache

import torch
from torch import Tensor
from torch.nn import functional

from gossamer.training.devices import to_device

_SAMPLED = 1 << 13  # values of a gradient, roughly
_SKETCHED = 128  # values to which the sample is projected; norms are then off by about 6 %
# Successive gradients also cancel when the weights oscillate, and clipping must still bound them.
# So their mean counts with at least this share of the squared norm that independent ones give.
_UNCANCELLED_MIN = 0.25


class RecentParts:
    """Figures of a site's latest steps, which together have as many examples as a whole batch.

    Attributes:
        divisor: the parts of a batch. If it is fractional, so is the oldest step's weight.
        rows: [steps, 1 + figures], newest first. Each begins with 1, or is 0 for a missing step.
    """

    def __init__(self, divisor: float) -> None:
        self.divisor = divisor
        self.rows: Tensor | None = None

    def state(self) -> list[list[float]]:
        """Return the rows as JSON; this waits for their device."""
        return [] if self.rows is None else self.rows.tolist()

    def load(self, state: Sequence[Sequence[float]]) -> None:
        """Restore a result of `state`. The next step drops it if the batch has other parts now."""
        self.rows = torch.tensor(state, dtype=torch.float32, device="cpu") if state else None

    def mean_with(self, figures: Tensor) -> Tensor:
        """Add a step's figures [F], and return their means [F] over a whole batch.

        Figures that are not finite, as in a step that a `GradScaler` skips, are not kept.
        """
        count = math.ceil(self.divisor)
        row = functional.pad(figures.float(), (1, 0), value=1.0)
        if self.rows is None or self.rows.shape != (count, len(row)):
            self.rows = row.new_zeros(count, len(row))
        self.rows = to_device(self.rows, row.device)
        rows = torch.cat([row[None], self.rows[:-1]])
        self.rows = torch.where(row.sum().isfinite(), rows, self.rows)
        sums = rows.sum(dim=0) - (count - self.divisor) * rows[-1]
        return sums[1:] / sums[0]


def whole_norm(recent: RecentParts, norm: Tensor, sketch: Tensor) -> Tensor:
    """Add a step's gradient to `recent`, and return the norm of the whole batch's gradient.

    The norms give the parts' size, and their sketches how much of it is left in their mean.
    """
    squares = torch.stack([norm.float().square(), sketch.square().sum()])
    means = recent.mean_with(torch.cat([squares, sketch]))
    share_left = means[2:].square().sum() / means[1]
    share_left = share_left.nan_to_num(1.0).clamp_min(_UNCANCELLED_MIN / recent.divisor)
    return (means[0] * share_left).sqrt()


def sketch_of(gradients: Sequence[Tensor], device: torch.device) -> Tensor:
    """Return a count sketch of evenly spaced values, which roughly keeps angles between gradients.

    Source: M. Charikar, K. Chen and M. Farach-Colton, "Finding Frequent Items in Data Streams".
    """
    stride = sum(gradient.numel() for gradient in gradients) // _SAMPLED
    stride |= 1  # an even one would meet only a few columns of most matrices
    sample = torch.cat([gradient.reshape(-1)[::stride].to(device) for gradient in gradients])
    sample = functional.pad(sample.real.float(), (0, -len(sample) % _SKETCHED))
    signed = sample * _signs(len(sample), device)
    return signed.view(-1, _SKETCHED).sum(dim=0)


@cache
def _signs(count: int, device: torch.device) -> Tensor:
    bits = torch.randint(2, (count,), generator=torch.Generator().manual_seed(0), device="cpu")
    return (2.0 * bits - 1).to(device, torch.float32)
