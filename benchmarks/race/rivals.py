"""The rivals' settings, the links that they get, and their calculated times.

On GPUs, PowerSGD can send 16 bits for a value, and torchft 8. Here both send 32, so their links are
faster in proportion, and they lose nothing by rounding.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from heats import SITES, Heat
from runs import AWAY_S

from gossamer.lab.plan.data_parallel import OVERLAP

FP16 = "fp16"
POWER_SGD = "powersgd"
DILOCO = "diloco"
GPU_BITS = {FP16: 16, POWER_SGD: 16, DILOCO: 8}
CPU_BITS = {FP16: 16, POWER_SGD: 32, DILOCO: 32}
HOLD = 2  # Gossamer's factor on a falling learning rate, for four sites that divide the batch
FRAGMENTS = 6  # the tasks' tensors make no more of about one size

Shapes = Sequence[Sequence[int]]


@dataclass(frozen=True)
class Rival:
    """A system, and all settings that its loss depends on.

    Attributes:
        size: PowerSGD's rank, or DiLoCo's steps between two merges of a fragment.
        rate: a multiple of one machine's learning rate.
        outer: DiLoCo's outer learning rate and Nesterov momentum.
        alpha: the share of its own weights that a site keeps in a merge of DiLoCo.
        holds_peak: the learning rate stays at its peak for longer, as Gossamer's does.
    """

    system: str
    size: int = 0
    rate: float = 1.0
    outer: Sequence[float] = (1.0, 0.5)
    alpha: float = 0.0
    holds_peak: bool = False

    @property
    def fragments(self) -> int:
        return min(FRAGMENTS, self.size)

    @property
    def period(self) -> int:
        """DiLoCo's steps for each fragment. Its all-reduce overlaps all but the first."""
        return self.size // self.fragments

    def describe(self) -> str:
        """Return the settings, as the table shows them and as losses are stored by them."""
        parts = []
        if self.system == POWER_SGD:
            parts.append(f"rank {self.size}")
        if self.system == DILOCO:
            outer_rate, momentum = self.outer
            parts.append(f"H {self.size}, outer {outer_rate:g}/{momentum:g}, alpha {self.alpha:g}")
        if self.rate != 1:
            parts.append(f"rate x {self.rate:g}")
        if self.holds_peak:
            parts.append("held peak")
        return ", ".join(parts)

    @property
    def is_exact(self) -> bool:
        """True if it makes one machine's model."""
        return self == Rival(FP16)

    def sent_values(self, shapes: Shapes) -> int:
        """Return the values that one exchange of all tensors reduces."""
        if self.system != POWER_SGD:
            return values_in(shapes)
        matrices = [(shape[0], math.prod(shape[1:])) for shape in shapes]
        return sum(min(rows * columns, self.size * (rows + columns)) for rows, columns in matrices)


class Times(NamedTuple):
    """The large job's seconds for a step, for a run's start and end, and for a restart."""

    step_s: float
    ends_s: float = 0.0
    restart_s: float = 0.0


def values_in(shapes: Shapes) -> int:
    return sum(map(math.prod, shapes))


@dataclass(frozen=True)
class Lane:
    """A rival in a heat.

    Attributes:
        shapes: those of the small model's trained tensors.
        by_rank: an exchange takes as long as the large job's with the same rank. Otherwise the
            link has the large job's bits for each parameter.
    """

    heat: Heat
    rival: Rival
    shapes: Shapes
    by_rank: bool = False

    @property
    def bits_per_s(self) -> float:
        """The small model's bandwidth, on the large job's clock."""
        job = self.heat.job
        count = self.rival.sent_values if self.by_rank else values_in
        scale = count(self.shapes) / count(job.tensor_shapes())
        return job.bits_per_s * scale * CPU_BITS[self.rival.system] / GPU_BITS[self.rival.system]

    def calculated(self) -> Times:
        """Return the times with a ring all-reduce that fills the links."""
        rival = self.rival
        bits = CPU_BITS[rival.system] * rival.sent_values(self.shapes)
        exchange_s = 2 * (SITES - 1) / SITES * bits / self.bits_per_s
        compute_s = self.heat.step_s()
        if rival.system != DILOCO:
            wait_s = max(0, exchange_s - OVERLAP * compute_s)
            return Times(compute_s + wait_s, restart_s=AWAY_S)
        wait_s = max(0, exchange_s / rival.fragments - (rival.period - 1) * compute_s)
        # A returning site fetches its weights, the global ones, and three moments.
        restart_s = 5 * bits / self.bits_per_s
        return Times(compute_s + wait_s / rival.period, exchange_s, restart_s)
