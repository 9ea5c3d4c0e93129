"""Keeps pruned weights at zero in the final model, by recording which weights are zero.

This is for pruning that `projections` cannot repeat, as inside an optimizer or a compiled step.
A merge moves such weights a little, and the loop's next step sets them to zero again. No step
follows the last merge, so the run needs their masks (`gossamer.runtime.transfer.held_zeros`). A
site's last step is not known in advance, so the masks are renewed before each merge.
"""

import math
from collections.abc import Callable, Collection, Mapping
from itertools import accumulate, batched, count, groupby
from typing import Any

import torch
from torch import Tensor

from gossamer.core.heartbeat import beat
from gossamer.core.streams import mark_queued, queue_copy
from gossamer.core.tensors import as_one_call
from gossamer.program.ranks.partitioned import Partitioned
from gossamer.program.ranks.site import Site, joined, local_part, whole_of
from gossamer.program.state.observer import WeightObserver

_SEARCH_EVERY_STEPS = 16
_SAMPLE_VALUES = 4096
_BATCH_SAMPLES = 64  # are checked together, as a model may have thousands of small tensors


class ZeroMasks(WeightObserver):
    """Masks of the weights that are exactly zero after the latest step, as in a pruned model.

    A parameter counts as pruned only if a sample has a zero that has had another value, or if the
    loop changes it in a way that cannot be recorded. Otherwise its zeros may just be untrained, as
    in an embedding, and hide what another site has learned.

    Args:
        weights: returns the parameters by slot.
    """

    def __init__(self, weights: Callable[[], Mapping[int, Tensor]]) -> None:
        self._weights = weights
        self._steps_to_search = 0
        self._masks: dict[int, Tensor] = {}  # by slot
        self._sparse_slots: list[int] = []
        self._found: Tensor | None = None  # has-zeros flags by slot, being copied from the device
        self._arrival: Any = None  # the device event that marks the end of that copy
        self._is_pruned: dict[int, Tensor] = {}  # by slot of a mask; not read until the end
        self._was_nonzero: dict[int, Tensor] = {}  # by slot, for each value of its sample
        self._note_nonzeros(weights())
        self._may_have_zeros = set(self._was_nonzero)  # slots

    def after_step(self, run_step: int, steps_left: float) -> None:
        self._steps_to_search -= 1
        if steps_left <= _SEARCH_EVERY_STEPS:
            self._steps_to_search = 0

    @as_one_call
    def before_merge(self) -> None:
        """Record which elements of the parameters are zero now, without waiting for the device."""
        weights = self._weights()
        if self._steps_to_search <= 0 and self._found is None:
            self._steps_to_search = _SEARCH_EVERY_STEPS
            flags = self._note_nonzeros(weights)
            has_zeros = torch.cat([batch.to(flags[0].device) for batch in flags])
            self._found = queue_copy(has_zeros, torch.device("cpu"))
            self._arrival = mark_queued(has_zeros.device)
        if self._found is not None and (self._arrival is None or self._arrival.query()):
            self._sparse_slots, self._found = self._found.nonzero().view(-1).tolist(), None
        self._masks.clear()
        self._masks.update({slot: local_part(weights[slot]) == 0 for slot in self._sparse_slots})
        self._is_pruned = {
            slot: (spread_sample(mask) & self._was_nonzero[slot].to(mask.device)).any()
            for slot, mask in self._masks.items()
        }
        self._may_have_zeros = set(self._masks)

    @as_one_call
    def after_merge(self, slots: Collection[int], *, trains_next: bool) -> None:
        # Weights that were pruned before the run have other values only now.
        if moved := self._may_have_zeros.intersection(slots):
            weights = self._weights()
            self._note_nonzeros({slot: weights[slot] for slot in sorted(moved)})

    def _note_nonzeros(self, weights: Mapping[int, Tensor]) -> list[Tensor]:
        """Record which values of the parameters' samples are not zero.

        Returns whether each sample has a zero, in order, as a vector for each batch of them.
        """
        flags = []
        samples = ((slot, spread_sample(weight)) for slot, weight in weights.items())
        for device, on_device in groupby(samples, lambda pair: pair[1].device):
            for batch in map(dict, batched(on_device, _BATCH_SAMPLES, strict=False)):
                sizes = [sample.numel() for sample in batch.values()]
                is_zero = joined(list(batch.values())) == 0
                was_nonzero = ~is_zero
                if batch.keys() <= self._was_nonzero.keys():
                    was_nonzero |= torch.cat([self._was_nonzero[slot].to(device) for slot in batch])
                self._was_nonzero.update(zip(batch, torch.split(was_nonzero, sizes), strict=True))
                flags.append(counts_in(is_zero, sizes) > 0)
                beat()
        return flags

    def pruned(self, changed: Collection[int]) -> set[int]:
        """Return the parameters that are pruned on this rank; see `collect`."""
        return {slot for slot in self._masks if slot in changed or self._is_pruned[slot]}

    def apply(self, slots: Collection[int]) -> None:
        """Prune merged weights that stand in for the site's own, in some of the `pruned` slots."""
        weights = self._weights()
        for slot in slots:
            local_part(weights[slot]).masked_fill_(self._masks[slot], 0)

    def collect(self, site: Site, changed: Collection[int] = ()) -> dict[int, Tensor]:
        """Gather uint8 masks of the zero weights on rank 0, by parameter index; a collective.

        Args:
            changed: the parameters that the loop changes in a way that cannot be recorded.
        """
        weights = self._weights()
        masks = {}
        pruned = self.pruned(changed)
        for slot, ranks in enumerate(site.sum([slot in pruned for slot in weights])):
            if ranks:
                mask = blank_mask(weights[slot])
                local_part(mask).add_(self._masks.get(slot, 0))
                masks[slot] = whole_of(site, mask)
        return masks


def counts_in(flags: Tensor, sizes: list[int]) -> Tensor:
    """Return the number of true flags in each of the parts of a vector, which have these sizes."""
    ends = torch.tensor(list(accumulate(sizes, initial=0)), device="cpu")
    counts = torch.nn.functional.pad(flags.cumsum(0), (1, 0))
    return counts[queue_copy(ends, flags.device)].diff()


def blank_mask(weight: Tensor) -> Tensor:
    """Return a uint8 tensor of zeros with the shape and sharding of `weight`."""
    if isinstance(weight, Partitioned):
        return Partitioned(blank_mask(weight.local), weight.shape, weight.ranges)
    if hasattr(weight, "to_local"):
        return torch.zeros_like(weight, dtype=torch.uint8)
    return torch.zeros(weight.shape, dtype=torch.uint8, device=weight.device)


def spread_sample(weight: Tensor, num_values: int = _SAMPLE_VALUES) -> Tensor:
    """Return a strided sample of about `num_values` from this rank's shard of a parameter."""
    values = local_part(weight).reshape(-1)
    numel = values.numel()
    # A stride that shares a factor with the rows' length would miss whole columns.
    strides = count(max(1, numel // num_values))
    return values[:: next(stride for stride in strides if math.gcd(stride, numel) == 1)]
