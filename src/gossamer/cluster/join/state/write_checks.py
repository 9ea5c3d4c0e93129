"""Detects two ways in which writing merged weights to a running model goes wrong.

An optimizer with its own master weights may undo the write in its next step, and a write may keep
moving parameters that the user has frozen. Waiting for the device would stall training, so the
weights are sampled asynchronously around each write, and compared at the end of the round.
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

_TENSORS = 4  # tensors in a sample
_SAMPLES = 4  # samples in a trial: before and after a write, and after each of the next two steps
_TRIALS = 2  # trials in a round


def _largest(parts: Iterable[ParameterPart]) -> list[ParameterPart]:
    return nlargest(_TENSORS, parts, key=lambda part: part.numel)


class WriteChecks:
    """Samples a rank's weights around merged updates, to find undone or unwanted writes.

    A *trial* samples them before and after a write, and after the next two steps. `OverwriteCheck`
    judges the trials, and `FrozenCheck` judges samples of the frozen parameters.

    Args:
        to_host: starts a copy to the CPU, which must be complete by the time of `is_overwritten`
            and `moves_frozen`.

    Attributes:
        frozen: the indices of the parameters that were frozen at the end of the last round.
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
        self._overwrites = OverwriteCheck()
        self._moves = FrozenCheck()
        self.frozen: list[int] = []
        self.trial: list[Tensor] = []
        self._trials: list[list[Tensor]] = []
        self._watched: dict[ParameterPart, Tensor] = {}
        self._of_frozen: list[Tensor] = []  # before and after each write

    def before_write(self, parts: Collection[ParameterPart]) -> None:
        """Sample the weights before `parts` are written, to see later if a step undoes the write.

        No new trial begins while one on other parts is open, or when the round has had enough.
        """
        self._sample_frozen(parts)
        is_of_others = self.trial and self._watched.keys().isdisjoint(parts)
        is_over = self._overwrites.is_over or len(self._trials) >= _TRIALS
        if is_over or is_of_others:
            return
        chosen = _largest(parts)
        tensors = self._values.tensors()
        if sum(part.numel for part in chosen) < self._enough:
            chosen += self._largest
        self._watched = {part: tensors[part.slot] for part in chosen}
        self.trial = [self._sample(map(self._weights_of, self._watched))]

    def after_write(self, parts: Collection[ParameterPart]) -> None:
        """Sample the weights just after `parts` were written, before the next training step."""
        self._sample_frozen(parts)
        if len(self.trial) == 1:
            self.stepped()

    def stepped(self) -> None:
        """Sample the watched weights after a step, for the check that steps do not undo a write."""
        self.trial.append(self._sample(map(self._weights_of, self._watched)))
        if len(self.trial) == _SAMPLES:
            self._trials.append(self.trial)
            self.trial = []

    def is_overwritten(self) -> bool:
        """Return whether samples since the last call show an optimizer step undoing a merge."""
        trials, self._trials = self._trials, []
        for before, agreed, *stepped in trials:
            self._overwrites.before(before)
            self._overwrites.agreed(agreed)
            if any(map(self._overwrites.stepped, stepped)):
                return True
        return False

    def moves_frozen(self) -> bool:
        """Return True, only once, if merged updates keep changing frozen parameters."""
        samples, self._of_frozen = self._of_frozen, []
        # A change between any two writes means that the loop trains them at times, as in a GAN.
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
        """Return only the elements of a parameter that lie in `part`, on this rank.

        The rest of a split tensor is not written, and would hide the write in a sample.
        """
        tensor = self._watched[part]
        extent = part.extent
        if not isinstance(extent, Section):
            return tensor
        local = local_part(tensor).reshape(-1)
        is_sharded = local.numel() < tensor.numel()
        elements = within_share(self._site, extent) if is_sharded else elements_of(extent)
        return local[elements]

    def _sample(self, tensors: Iterable[Tensor]) -> Tensor:
        samples = [sampled(tensor) for tensor in tensors]
        values = torch.cat([sample.to(samples[0].device) for sample in samples])
        return self._to_host(values.to(self._values.flat.dtype))
