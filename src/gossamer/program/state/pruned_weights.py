"""Keeps weights at zero that a loop has pruned once, and then holds only by masking gradients.

The sites have changed such weights, so a merge moves them, and no step sets them to zero again. So
their zeros are restored after each merge, as if the loop did that.

One merge would lose the mask, so a parameter is held as soon as a sample has zeros that had other
values. The device decides that, and no step waits for it. If the gradients of those zeros then turn
out not to be masked, as under a clamp or a proximal step, the parameter is released.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import groupby
from threading import get_ident
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from gossamer.core.run_files import KEPT_ZEROS
from gossamer.core.step_hooks import AFTER_STEP, Remove
from gossamer.core.tensors import as_one_call
from gossamer.errors import ConfigError
from gossamer.program.ranks.site import Site, joined, local_part, whole_of
from gossamer.program.state.parameters import UserParameters
from gossamer.program.state.zero_masks import blank_mask, counts_in, spread_sample
from gossamer.training.sharding import gathered

_SAMPLE_VALUES = 512
_ZEROS_MIN = 2  # in a sample; one may be there by chance, as in bf16
_STEPS_JUDGED = 2  # in one step, regrown weights have a gradient and are still zero


class _Zeros(NamedTuple):
    """Flags for the zeros in some parameters' samples, with the samples' lengths."""

    slots: list[int]
    sizes: list[int]
    flags: Tensor


class PrunedWeights:
    """Restores the zeros that a loop has made, after merges and restarts.

    All ranks make the same calls. It is no `WeightObserver`, as those are called in each step.

    Args:
        is_on: False for a program that has stated its bounds.
    """

    def __init__(self, values: UserParameters, site: Site, *, is_on: bool) -> None:
        self._values = values
        self._site = site
        self._is_on = is_on
        self._all = range(len(values.shapes))
        # By slot, for its sample. Zeros that never had a value are untrained, and others may train
        # them; or they were pruned before the run, and no merge moves them.
        self._had_value: dict[int, Tensor] = {}
        self._written: set[int] = set()  # since the last step
        self._before: list[_Zeros] = []  # their samples before the writes
        self._due: dict[int, list[Tensor]] = {}  # masks to restore: a weight's, and its master's
        self._saved: dict[int, Tensor] = {}  # the masks in `Replica.kept`, on the host
        self._ahead: list[tuple[list[int], Tensor]] | None = None  # see `sample_ahead`
        self._sparse: set[int] = set()  # slots that had such zeros at the last `review`
        self._unmasked: Counter[int] = Counter()  # by slot, the latest steps without a mask
        self._judged: Counter[int] = Counter()  # by slot, the steps since the last `review`
        self._thread = get_ident()
        self._remove_hook: Remove | None = None

    def close(self) -> None:
        """Remove the hook."""
        if self._remove_hook is not None:
            self._remove_hook()

    @as_one_call
    def before_write(self, slots: Collection[int]) -> None:
        """Note the zeros of these parameters, unless an earlier write since the last step has."""
        slots = sorted(set(slots) - self._written)
        self._written.update(slots)
        watched = [slot for slot in slots if self._had_value and not self._is_released(slot)]
        for zeros in self._zeros_in(watched):
            self._before.append(zeros)
            batch, flags = zeros.slots, self._are_made(zeros)
            if flags.is_cpu:
                found = [slot for slot, flag in zip(batch, flags.tolist(), strict=True) if flag]
                for slot, copies in self._copies(found).items():
                    self._due[slot] = [own == 0 for own in copies]
                continue
            for (slot, copies), flag in zip(self._copies(batch).items(), flags, strict=True):
                on_device = (own for own in copies if own.device == flag.device)
                self._due[slot] = [(own == 0).logical_and_(flag) for own in on_device]

    @as_one_call
    def before_steps(self) -> None:
        """Set the weights to zero that were so before the writes."""
        self._thread = get_ident()
        if self._is_on and not self._had_value:  # only now has the model its first weights
            self._note_first_weights()
        for before in self._before:  # zeros that a write has made are not the loop's
            now = [zeros.flags.to(before.flags.device) for zeros in self._zeros_in(before.slots)]
            self._note_values(before, self._had_values(before) & (before.flags | ~torch.cat(now)))
        self._before = []
        for slot, copies in self._copies(self._due).items():
            for own, mask in zip(copies, self._due[slot], strict=False):
                if own.numel() == mask.numel():
                    own.masked_fill_(mask.to(own.device).view(own.shape), 0)
        self._due = {}
        self._ahead = None
        self._written = set()

    def note_replaced(self) -> None:
        """Note that a whole state replaces the weights, and is to get the zeros saved with it."""
        self._due = {slot: [mask, mask] for slot, mask in self._saved.items()}
        self._written = set(self._all)
        self._ahead = None

    @as_one_call
    def sample_ahead(self, to_host: Callable[[Tensor], Tensor]) -> None:
        """Sample the weights now for the next `review`, so that it need not read the device."""
        due = {slot: masks[0] for slot, masks in self._due.items()}
        others = [slot for slot in self._had_value if slot not in due]
        batches = [(zeros.slots, self._are_made(zeros)) for zeros in self._zeros_in(others)]
        self._ahead = [(batch, to_host(flags)) for batch, flags in (*batches, *_with_any(due))]

    def review(self) -> None:
        """Find the parameters with zeros that the loop has made."""
        if self._ahead is None:
            self.sample_ahead(Tensor.cpu)
        found: set[int] = set()
        for batch, flags in self._ahead or ():
            found.update(slot for slot, flag in zip(batch, flags.tolist(), strict=True) if flag)
        self._ahead = None
        self._sparse = found
        self._unmasked = Counter({slot: self._unmasked[slot] for slot in found})
        self._judged.clear()
        if found and self._remove_hook is None:
            self._remove_hook = AFTER_STEP.add(self._after_optimizer_step)

    def take(self) -> dict[str, Tensor]:
        """Return the masks as bits, by their names in `Replica.kept`, on rank 0; a collective."""
        held = {slot for slot in self._sparse if not self._is_released(slot)}
        self._saved = {}
        if not self._site.sum([len(held)])[0]:
            return {}
        kept = {}
        for slot, num_ranks in enumerate(self._site.sum([slot in held for slot in self._all])):
            if not num_ranks:
                continue
            weight = self._values.tensors()[slot]
            mask = blank_mask(weight)
            own = local_part(mask)
            if slot in held:
                own.copy_((self._due.get(slot) or [local_part(weight) == 0])[0])
            self._saved[slot] = own.to("cpu", torch.bool)
            whole = whole_of(self._site, mask)
            self._site.barrier()
            if self._site.is_leader:
                bits = np.packbits(gathered(whole).cpu().numpy().reshape(-1))
                kept[KEPT_ZEROS + self._values.layout.names[slot]] = torch.from_numpy(bits)
            self._site.barrier()
        return kept

    def give(self, names: Sequence[str], kept: Mapping[str, Tensor]) -> None:
        """Take the masks of a state that `take` has saved, from rank 0's `kept`.

        Raises `ConfigError` for a mask of another model.
        """
        slots = {KEPT_ZEROS + name: slot for slot, name in enumerate(self._values.layout.names)}
        self._saved = {}
        for name in names if self._is_on else ():
            if name not in slots:
                raise ConfigError(f"the state to restore has {name!r}, which this model lacks")
            weight = self._values.tensors()[slots[name]]
            wholes = []
            if self._site.is_leader:
                flags = np.unpackbits(gathered(kept[name]).cpu().numpy(), count=weight.numel())
                wholes.append((torch.from_numpy(flags), (tuple(weight.shape),)))
            mask = blank_mask(weight)
            (share,) = self._site.divide(wholes)
            self._site.write(mask, share)
            self._saved[slots[name]] = local_part(mask).to("cpu", torch.bool)
        self.note_replaced()

    def _note_first_weights(self) -> None:
        for slot, weight in self._values.tensors().items():
            sample = spread_sample(weight, _SAMPLE_VALUES)
            self._had_value[slot] = (sample != 0) | (slot in self._due)

    def _is_released(self, slot: int) -> bool:
        return self._unmasked[slot] >= _STEPS_JUDGED

    def _copies(self, slots: Collection[int]) -> dict[int, list[Tensor]]:
        """Return this rank's part of each parameter, and of its master weight if it has one."""
        both = (self._values.tensors(), self._values.master_tensors()) if slots else ()
        return {slot: [local_part(own[slot]) for own in both if slot in own] for slot in slots}

    def _zeros_in(self, slots: Sequence[int]) -> Iterator[_Zeros]:
        """Yield the zeros in the parameters' samples, in one vector for each device."""
        weights = self._values.tensors() if slots else {}
        samples = {slot: spread_sample(weights[slot], _SAMPLE_VALUES) for slot in slots}
        for _, group in groupby(slots, lambda slot: samples[slot].device):
            batch = list(group)
            own = [samples[slot] for slot in batch]
            yield _Zeros(batch, [sample.numel() for sample in own], joined(own) == 0)

    def _had_values(self, zeros: _Zeros) -> Tensor:
        return torch.cat([self._had_value[slot].to(zeros.flags.device) for slot in zeros.slots])

    def _note_values(self, zeros: _Zeros, had_value: Tensor) -> None:
        self._had_value.update(zip(zeros.slots, torch.split(had_value, zeros.sizes), strict=True))

    def _are_made(self, zeros: _Zeros) -> Tensor:
        """Return a flag for each slot, on its device: it has zeros that had other values."""
        had_value = self._had_values(zeros) | ~zeros.flags
        self._note_values(zeros, had_value)
        return counts_in(zeros.flags & had_value, zeros.sizes) >= _ZEROS_MIN

    def _after_optimizer_step(self, *_: object) -> None:
        """Count the steps in which a sparse parameter's zeros have had gradients, or have gone."""
        if torch.compiler.is_compiling() or get_ident() != self._thread:
            return
        due = [slot for slot in self._sparse if self._judged[slot] < _STEPS_JUDGED]
        weights = self._values.tensors() if due else {}
        for slot in due:
            gradient = weights[slot].grad
            if gradient is None:
                continue
            self._judged[slot] += 1
            is_zero = spread_sample(weights[slot], _SAMPLE_VALUES) == 0
            dense = gradient.to_dense() if gradient.is_sparse else gradient
            moves = spread_sample(dense, _SAMPLE_VALUES) != 0
            if moves.shape == is_zero.shape and moves.any():
                is_masked = is_zero.any() and not moves[is_zero].any()
                self._unmasked[slot] = 0 if is_masked else self._unmasked[slot] + 1


def _with_any(masks: Mapping[int, Tensor]) -> Iterator[tuple[list[int], Tensor]]:
    """Yield slots by device, and flags there for those whose masks have any weight."""
    for _, group in groupby(masks, lambda slot: masks[slot].device):
        batch = list(group)
        yield batch, torch.stack([masks[slot].any() for slot in batch])
