"""The checks of a turn's writes: for overwritten updates, and for frozen parameters that move.

They take samples without waiting for the device, and compare them at the round's boundary.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from heapq import nlargest

import torch
from torch import Tensor

from gossamer.cluster.join.ranks.site import Section, Site, elements_of, local_part, within_share
from gossamer.cluster.join.state.kept_state import FrozenCheck
from gossamer.cluster.join.state.master_weights import OverwriteCheck
from gossamer.cluster.join.state.parameters import SAMPLED, ParameterPart, UserParameters, sampled

_TENSORS = 4  # in a sample
_SAMPLES = 4  # of a trial for overwriting: before and after a write, and after two steps
_TRIALS = 2  # in a round


def _largest(parts: Iterable[ParameterPart]) -> list[ParameterPart]:
    return nlargest(_TENSORS, parts, key=lambda part: part.numel)


class WriteChecks:
    """The samples of one process; see `OverwriteCheck` and `FrozenCheck`.

    Args:
        to_host: returns a copy that has its values when the two verdicts are asked for.

    Attributes:
        frozen: the slots that were frozen at the last boundary.
        trial: the samples of an open trial; while it has any, call `stepped` after each step.
    """

    def __init__(
        self, values: UserParameters, site: Site, to_host: Callable[[Tensor], Tensor]
    ) -> None:
        self._values = values
        self._site = site
        self._to_host = to_host
        self._enough = SAMPLED * site.size  # fewer values may return to their old ones by chance
        self._largest = _largest(values.parts_in([slice(0, values.layout.numel)]))
        self._overwrites, self._moves = OverwriteCheck(), FrozenCheck()
        self.frozen: list[int] = []
        self.trial: list[Tensor] = []
        self._trials: list[list[Tensor]] = []
        self._watched: dict[ParameterPart, Tensor] = {}
        self._of_frozen: list[Tensor] = []  # before and after each write

    def before_write(self, parts: Collection[ParameterPart]) -> None:
        """Begin a trial with these parts, unless one of others is open."""
        self._sample_frozen(parts)
        is_of_others = self.trial and self._watched.keys().isdisjoint(parts)
        if self._overwrites.is_over or len(self._trials) >= _TRIALS or is_of_others:
            return
        chosen, tensors = _largest(parts), self._values.tensors()
        if sum(part.numel for part in chosen) < self._enough:
            chosen += self._largest
        self._watched = {part: tensors[part.slot] for part in chosen}
        self.trial = [self._sample(map(self._weights_of, self._watched))]

    def after_write(self, parts: Collection[ParameterPart]) -> None:
        """Sample the weights that the next step begins with."""
        self._sample_frozen(parts)
        if len(self.trial) == 1:
            self.stepped()

    def stepped(self) -> None:
        """Add a sample to the open trial."""
        self.trial.append(self._sample(map(self._weights_of, self._watched)))
        if len(self.trial) == _SAMPLES:
            self._trials.append(self.trial)
            self.trial = []

    def is_overwritten(self) -> bool:
        """Return whether a trial since the last call shows that a step has undone a write."""
        trials, self._trials = self._trials, []
        for before, agreed, *stepped in trials:
            self._overwrites.before(before)
            self._overwrites.agreed(agreed)
            if any(map(self._overwrites.stepped, stepped)):
                return True
        return False

    def moves_frozen(self) -> bool:
        """Return True once, if the writes keep moving frozen parameters."""
        samples, self._of_frozen = self._of_frozen, []
        # A GAN's loop unfreezes them for some steps, which need not come between each two writes.
        if not samples or not all(map(torch.equal, samples[1::2], samples[2::2])):
            return False
        self._moves.trained(samples[0])
        return self._moves.exchanged(samples[-1])

    def _sample_frozen(self, written: Collection[ParameterPart]) -> None:
        slots = self.frozen[:_TENSORS]
        if slots and any(part.slot in slots for part in written):
            tensors = self._values.tensors()
            self._of_frozen.append(self._sample(tensors[slot] for slot in slots))

    def _weights_of(self, part: ParameterPart) -> Tensor:
        """Return a watched part's weights; the rest of a split tensor would hide the write."""
        tensor, extent = self._watched[part], part.extent
        if not isinstance(extent, Section):
            return tensor
        local = local_part(tensor).reshape(-1)
        is_sharded = local.numel() < tensor.numel()
        return local[within_share(self._site, extent) if is_sharded else elements_of(extent)]

    def _sample(self, tensors: Iterable[Tensor]) -> Tensor:
        few = [sampled(tensor) for tensor in tensors]
        values = torch.cat([each.to(few[0].device) for each in few])
        return self._to_host(values.to(self._values.flat.dtype))
