"""Warns if merges undo pruning that a loop has done once, and keeps only by masking gradients.

The sites have changed such weights, so a merge moves them, and no step sets them to zero again.
A single merge may move them all, so each write is sampled, and not only some as in `write_checks`.
The samples are compared on the host once they have arrived, so no step waits for the device.
"""

from collections import deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossamer.printing import tensors_named
from gossamer.program.ranks.site import Site, notify_of_site
from gossamer.program.state.parameters import UserParameters
from gossamer.program.state.zero_masks import spread_sample
from gossamer.utils.streams import mark_queued, queue_copy
from gossamer.utils.tensors import as_one_call

_WATCHED_MAX = 32  # parameters; each costs the loop about 0.1 ms in a merge
_SAMPLE_VALUES = 1024
_MOVED_MIN = 16  # in a sample; fewer may have been zero by chance, as in bf16
_MOVED_PER_OTHER = 4  # moved zeros, for each other zero that comes or goes

Sample = NDArray[np.float32]
Flags = NDArray[np.bool_]


def watched_slots(sizes: Sequence[int]) -> set[int]:
    """Return the parameters to sample; of many, those at even distances in the flat vector."""
    if len(sizes) <= _WATCHED_MAX:
        return set(range(len(sizes)))
    ends = np.cumsum(sizes)
    places = (np.arange(_WATCHED_MAX) + 0.5) / _WATCHED_MAX * ends[-1]
    return set(np.searchsorted(ends, places).tolist())


@dataclass
class _Trial:
    """Samples of some parameters: before a write, after it, and after the next turn's steps.

    Attributes:
        sizes: the length of each parameter's sample.
        arrival: the device event that marks the end of the latest copy to the host.
    """

    weights: Mapping[int, Tensor]
    copies: list[Tensor] = field(default_factory=list)
    sizes: list[int] = field(default_factory=list)
    arrival: Any = None

    @as_one_call
    def sample(self) -> None:
        """Queue a copy of the samples to the host, in a few kernels for all parameters."""
        samples = [spread_sample(weight, _SAMPLE_VALUES) for weight in self.weights.values()]
        device = samples[0].device
        values = torch.cat([sample.to(device) for sample in samples])
        self.sizes = [len(sample) for sample in samples]
        self.copies.append(queue_copy(values.float(), torch.device("cpu")))
        self.arrival = mark_queued(device)

    @property
    def has_arrived(self) -> bool:
        return self.arrival is None or self.arrival.query()

    def by_slot(self) -> dict[int, Sample]:
        """Return each parameter's samples, with a row for each call of `sample`."""
        rows = np.stack([copy.numpy() for copy in self.copies])
        borders = np.cumsum(self.sizes[:-1], dtype=int)
        return dict(zip(self.weights, np.split(rows, borders, axis=1), strict=True))


class MovedZeros:
    """Finds parameters in which a merge has moved zeros that the loop made and does not restore.

    All ranks make the same calls. It is no `WeightObserver`, as those are called in each step.

    Args:
        is_on: False for a program that has stated its bounds.
    """

    def __init__(self, values: UserParameters, site: Site, *, is_on: bool) -> None:
        self._values = values
        self._site = site
        self._is_on = is_on
        self._watched = watched_slots([slot.numel for slot in values.layout.slots])
        self._has_begun = False
        self._awaiting_merge: list[_Trial] = []
        self._awaiting_steps: list[_Trial] = []
        self._complete: deque[_Trial] = deque()
        # By slot. Zeros that never had a value are untrained, or were pruned before the run.
        self._had_value: dict[int, Flags] = {}
        self._found: set[int] = set()  # slots

    def before_write(self, slots: Collection[int]) -> None:
        """Sample these parameters, unless an earlier write since the last step has done so."""
        if not self._is_on:
            return
        self._judge_arrived()
        sampled = (trial.weights for trial in self._awaiting_merge)
        unsampled = self._watched.intersection(slots).difference(*sampled)
        if unsampled:
            weights = self._values.tensors()
            trial = _Trial({slot: weights[slot] for slot in sorted(unsampled)})
            trial.sample()
            self._awaiting_merge.append(trial)

    def before_steps(self) -> None:
        """Sample the written parameters, once the loop's projections have been repeated."""
        if not self._has_begun:  # only now has the model the weights from which it trains
            self._has_begun = True
            self.before_write(self._watched)
        for trial in self._awaiting_merge:
            trial.sample()
        self._awaiting_steps += self._awaiting_merge
        self._awaiting_merge = []

    def after_steps(self) -> None:
        """Sample the written parameters again, after a turn's last step."""
        for trial in self._awaiting_steps:
            trial.sample()
            self._complete.append(trial)
        self._awaiting_steps = []

    def judge(self) -> bool:
        """Return whether this rank has found moved zeros; if any has, all must call `warn`."""
        if not self._is_on:
            return False
        self._judge_arrived()
        return bool(self._found)

    def warn(self) -> None:
        """Name the parameters that any rank has found, and end the search; a collective."""
        self._is_on = False
        names = self._values.layout.names
        counts = self._site.sum([slot in self._found for slot in range(len(names))])
        found = [name for name, count in zip(names, counts, strict=True) if count]
        notify_of_site(
            self._site,
            "zeros_not_kept",
            f"merges have moved weights of {tensors_named(found)} that the program had set to "
            f"zero, and masked gradients do not bring them back. To keep them pruned, set them to "
            f"zero after each optimizer step, or give `gm.join(project=function)`; if they need "
            f"not stay zero, `project=False`",
        )

    def _judge_arrived(self) -> None:
        while self._complete and self._complete[0].has_arrived:
            for slot, (before, merged, trained) in self._complete.popleft().by_slot().items():
                if slot not in self._had_value:  # the weights from which this site trains
                    self._had_value[slot] = merged != 0
                    continue
                if _has_lost_zeros(before, merged, trained, self._had_value[slot]):
                    self._found.add(slot)
                # Steps alone do not count: those of one size, as Lion's, often return to zero.
                self._had_value[slot] |= merged != before


def _has_lost_zeros(before: Sample, merged: Sample, trained: Sample, had_value: Flags) -> bool:
    """Return whether a write has moved zeros that the loop made, and the loop has left them so."""
    is_zero_merged = merged == 0
    num_moved = np.count_nonzero(had_value & (before == 0) & ~is_zero_merged)
    if num_moved < _MOVED_MIN:
        return False
    # Zeros come and go if the loop prunes again, or if they are there by chance.
    is_made_by_merge = is_zero_merged & (before != 0)
    is_changed_by_steps = is_zero_merged != (trained == 0)
    num_others = np.count_nonzero(is_made_by_merge | is_changed_by_steps)
    # A clamp at zero leaves weights where a merge has moved them, but only on one side.
    has_both_signs = trained.min() < 0 < trained.max()
    return bool(has_both_signs and num_moved > _MOVED_PER_OTHER * num_others)
