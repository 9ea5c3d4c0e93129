"""The outer step that a syncer takes in a merge."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum

from torch import Tensor

from gossamer.outer.nesterov import nesterov_step_on_
from gossamer.outer.rule import OuterValues
from gossamer.training.layout import pieces_in


class MergeKind(IntEnum):
    """The occasion of a merge. Momentum suits only the usual interval, so the others average."""

    USUAL = 0
    LAST = 1  # of a learner that ends
    OVERDUE = 2  # after an outage; the momentum is out of date, and is cleared


@dataclass
class OuterStep:
    """Takes the step of the merge under way, which is of this `kind`, on slices of the vectors.

    Args:
        portable: see `nesterov_step_`.
    """

    point: Tensor
    momentum: Tensor
    values: OuterValues
    portable: bool
    kind: MergeKind = MergeKind.USUAL

    def __call__(self, slices: Sequence[slice], delta: Tensor) -> None:
        if self.kind == MergeKind.USUAL or self.point.is_meta:
            nesterov_step_on_(
                self.point,
                self.momentum,
                slices,
                delta,
                learning_rate=self.values.outer_learning_rate,
                momentum=self.values.outer_momentum,
                portable=self.portable,
            )
            return
        for piece, part in pieces_in(slices, delta):
            self.point[piece].sub_(part)
            if self.kind == MergeKind.OVERDUE:
                self.momentum[piece].zero_()
