"""Keeps the horizon of an EMA whose decay d is in the program's own code, where it cannot be set.

An update moves the average by the share 1 - d of its way to the weights, so d can be measured.
Moving it on by 1 - d ** (k - 1) of the remaining way makes that an update with the decay d ** k.

Only a steady share is corrected. One that falls with the number of updates, as in a warm-up or a
uniform average, spans the same part of the run whatever its steps.
"""

import math
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from gossamer.program.state.parameters import sampled

Pairs = Sequence[tuple[Tensor, Tensor]]
"""This rank's part of each tensor of an average, and of the weights that it follows."""

_AGE_RATIO = 1.1  # between measurements, which wait for the device
_STEADY = 0.03  # a third of that by which the share 1 / n falls between them
_ALIKE = 0.5  # of the median share, as rounding blurs that of a single tensor


class MeasuredDecay:
    """Measures two consecutive updates of an average now and then, and corrects the others.

    Args:
        add: sums numbers over the site's ranks, which must all make the same calls.

    Attributes:
        skips_steps: the loop has updated the average in one of two steps only.
    """

    def __init__(self, add: Callable[[list[float]], list[float]]) -> None:
        self._add = add
        self._before: Sequence[Tensor] = ()  # samples, while an update is being measured
        self._first: float | None = None  # the share of a measurement's first update
        self._earlier = math.nan  # the share in the measurement before
        self._due_age = 0
        self._share = 0.0
        self._followers: list[int] = []  # the pairs that move by that share, if it is steady
        self.skips_steps = False

    def is_due(self, age: int) -> bool:
        """Return whether `after_update` has anything to do after this number of updates."""
        return bool(self._followers) or age >= self._due_age

    @torch.no_grad()
    def after_update(self, pairs: Pairs, age: int, power: float) -> None:
        """Make the loop's update, which is the average's `age`-th, count as `power` updates."""
        if self._before and self._first is None:
            self._first = float(self._shares(pairs).nanmedian())
        elif self._before and self._first is not None:
            self._judge(self._first, self._shares(pairs))
            self._first = None
            self._due_age = math.ceil(_AGE_RATIO * age)
        further = 1 - (1 - self._share) ** max(0.0, power - 1)
        for average, weights in map(pairs.__getitem__, self._followers):
            average.lerp_(weights.to(average), further)
        self._before = _samples([own for own, _ in pairs]) if age >= self._due_age else ()

    def _shares(self, pairs: Pairs) -> Tensor:
        """Return the share of its way that each tensor has moved; NaN if it had none to go."""
        averages, weights = map(_samples, zip(*pairs, strict=True))
        products = []
        for old, new, goal in zip(self._before, averages, weights, strict=True):
            way = goal - old
            products += [float(torch.dot(new - old, way)), float(torch.dot(way, way))]
        moved, distance = self._before[0].new_tensor(self._add(products)).view(-1, 2).T
        return torch.div(moved, distance)

    def _judge(self, first: float, shares: Tensor) -> None:
        share = float(shares.nanmedian())
        self.skips_steps |= min(first, share) == 0 < max(first, share)
        others = first, self._earlier
        is_steady = 0 < share < 1 and all(abs(own - share) < _STEADY * share for own in others)
        # The loop may copy some tensors, or leave them out.
        follows = (shares - share).abs() < _ALIKE * share
        self._followers = follows.nonzero().view(-1).tolist() if is_steady else []
        self._share = share if is_steady else 0.0
        self._earlier = share


def _samples(tensors: Sequence[Tensor]) -> Sequence[Tensor]:
    """Return copies of some values of each tensor, after one wait for their device."""
    samples = [sampled(tensor).to(tensors[0].device) for tensor in tensors]
    return torch.split(torch.cat(samples).cpu().double(), [len(sample) for sample in samples])
