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
_PERIOD_MAX = 64  # steps between updates; rarer ones may be those of epochs
_ALIKE = 0.5  # of the median share, as rounding blurs that of a single tensor


class MeasuredDecay:
    """Measures two consecutive updates of an average now and then, and corrects the others.

    Args:
        add: sums numbers over the site's ranks, which must all make the same calls.

    Attributes:
        skips_steps: the loop updates the average with a steady decay, but only every few steps.
        is_rare: it does so seldom; once in an epoch, that needs no adjustment.
    """

    def __init__(self, add: Callable[[list[float]], list[float]]) -> None:
        self._add = add
        self._before: Sequence[Tensor] = ()  # samples, while an update is being measured
        self._first: float | None = None  # the share of a measurement's first update
        self._earlier = math.nan  # the share in the measurement before
        self._due_age = 0
        self._share = 0.0
        self._followers: list[int] = []  # the pairs that move by that share, if it is steady
        self._lone: tuple[float, int] | None = None  # share and age of an update beside a pause
        self.skips_steps = False
        self.is_rare = False

    def is_due(self, age: int) -> bool:
        """Return whether `after_update` has anything to do after this number of updates."""
        return bool(self._followers) or age >= self._due_age

    @torch.no_grad()
    def after_update(self, pairs: Pairs, age: int, power: float) -> None:
        """Make the loop's update, which is the average's `age`-th, count as `power` updates."""
        if self._before and self._first is None:
            self._first = float(self._shares(pairs).nanmedian())
        elif self._before and self._first is not None:
            shares = self._shares(pairs)
            self._judge(self._first, shares)
            self._judge_pauses(self._first, float(shares.nanmedian()), age)
            self._first = None
            self._due_age = age if self._lone else math.ceil(_AGE_RATIO * age)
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
        others = first, self._earlier
        is_steady = 0 < share < 1 and all(abs(own - share) < _STEADY * share for own in others)
        # The loop may copy some tensors, or leave them out.
        follows = (shares - share).abs() < _ALIKE * share
        self._followers = follows.nonzero().view(-1).tolist() if is_steady else []
        self._share = share if is_steady else 0.0
        self._earlier = share

    def _judge_pauses(self, first: float, second: float, age: int) -> None:
        """Compare an update beside a pause with the next one.

        One alone proves nothing: the average may begin late, be uniform, or be a mere copy.
        """
        share = max(first, second)
        if first == second == 0:
            if self._lone and age - self._lone[1] > _PERIOD_MAX:
                self.is_rare = True
        elif min(first, second) == 0 and 0 < share < 1 - _STEADY:
            # A uniform average's share 1 / n is followed by 1 / (n + 1).
            is_steady = self._lone and abs(self._lone[0] - share) < min(_STEADY, share / 2) * share
            self.skips_steps |= bool(is_steady)
            self._lone = None if self._lone else (share, age)
        else:
            self._lone = None


def _samples(tensors: Sequence[Tensor]) -> Sequence[Tensor]:
    """Return copies of some values of each tensor, after one wait for their device."""
    samples = [sampled(tensor).to(tensors[0].device) for tensor in tensors]
    return torch.split(torch.cat(samples).cpu().double(), [len(sample) for sample in samples])
