"""Keeps pruned weights at zero, where the loop has no projection that can be repeated.

`ZeroMasks` is for the final model of a loop that prunes inside an optimizer or a compiled step. A
merge moves such weights a little, and the loop's next step sets them to zero again. No step follows
the last merge, so the run needs their masks (`gossamer.runtime.ending.held_zeros`). A site's last
step is not known in advance, so the masks are renewed before each merge.

`PrunedWeights` is for weights that a loop has pruned once, and then holds only by masking
gradients. The sites have changed such weights, so a merge moves them, and no step sets them to zero
again. So their zeros are restored after each merge, as if the loop did that.

One merge would lose that mask, so a parameter is held as soon as a sample has zeros that had other
values. The device decides that, and no step waits for it. If the gradients of those zeros then turn
out not to be masked, as under a clamp or a proximal step, the parameter is released.
"""

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import accumulate, batched, count, groupby
from threading import get_ident
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from gossamer.core.files.run_files import KEPT_ZEROS
from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.streams import mark_queued, queue_copy
from gossamer.core.tensors.values import as_one_call
from gossamer.errors import ConfigError
from gossamer.program.ranks.partitioned import Partitioned
from gossamer.program.ranks.site import Site, joined, local_part, whole_of
from gossamer.program.state.observer import WeightObserver
from gossamer.program.state.parameters import UserParameters
from gossamer.training.sharding import gathered
from gossamer.training.step_hooks import AFTER_STEP, Remove

_SEARCH_EVERY_STEPS = 16
_SAMPLE_VALUES = 4096
_BATCH_SAMPLES = 64  # are checked together, as a model may have thousands of small tensors
_HELD_SAMPLE_VALUES = 512
_ZEROS_MIN = 2  # in a sample; one may be there by chance, as in bf16
_STEPS_JUDGED = 2  # in one step, regrown weights have a gradient and are still zero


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
            slot: (_spread_sample(mask) & self._was_nonzero[slot].to(mask.device)).any()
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
        samples = ((slot, _spread_sample(weight)) for slot, weight in weights.items())
        for device, on_device in groupby(samples, lambda pair: pair[1].device):
            for batch in map(dict, batched(on_device, _BATCH_SAMPLES, strict=False)):
                sizes = [sample.numel() for sample in batch.values()]
                is_zero = joined(list(batch.values())) == 0
                was_nonzero = ~is_zero
                if batch.keys() <= self._was_nonzero.keys():
                    was_nonzero |= torch.cat([self._was_nonzero[slot].to(device) for slot in batch])
                self._was_nonzero.update(zip(batch, torch.split(was_nonzero, sizes), strict=True))
                flags.append(_counts_in(is_zero, sizes) > 0)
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
                mask = _blank_mask(weights[slot])
                local_part(mask).add_(self._masks.get(slot, 0))
                masks[slot] = whole_of(site, mask)
        return masks


def _counts_in(flags: Tensor, sizes: list[int]) -> Tensor:
    """Return the number of true flags in each of the parts of a vector, which have these sizes."""
    ends = torch.tensor(list(accumulate(sizes, initial=0)), device="cpu")
    counts = torch.nn.functional.pad(flags.cumsum(0), (1, 0))
    return counts[queue_copy(ends, flags.device)].diff()


def _blank_mask(weight: Tensor) -> Tensor:
    """Return a uint8 tensor of zeros with the shape and sharding of `weight`."""
    if isinstance(weight, Partitioned):
        return Partitioned(_blank_mask(weight.local), weight.shape, weight.ranges)
    if hasattr(weight, "to_local"):
        return torch.zeros_like(weight, dtype=torch.uint8)
    return torch.zeros(weight.shape, dtype=torch.uint8, device=weight.device)


def _spread_sample(weight: Tensor, num_values: int = _SAMPLE_VALUES) -> Tensor:
    """Return a strided sample of about `num_values` from this rank's shard of a parameter."""
    values = local_part(weight).reshape(-1)
    numel = values.numel()
    # A stride that shares a factor with the rows' length would miss whole columns.
    strides = count(max(1, numel // num_values))
    return values[:: next(stride for stride in strides if math.gcd(stride, numel) == 1)]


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
            mask = _blank_mask(weight)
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
            mask = _blank_mask(weight)
            (share,) = self._site.divide(wholes)
            self._site.write(mask, share)
            self._saved[slots[name]] = local_part(mask).to("cpu", torch.bool)
        self.note_replaced()

    def _note_first_weights(self) -> None:
        for slot, weight in self._values.tensors().items():
            sample = _spread_sample(weight, _HELD_SAMPLE_VALUES)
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
        samples = {slot: _spread_sample(weights[slot], _HELD_SAMPLE_VALUES) for slot in slots}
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
        return _counts_in(zeros.flags & had_value, zeros.sizes) >= _ZEROS_MIN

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
            is_zero = _spread_sample(weights[slot], _HELD_SAMPLE_VALUES) == 0
            dense = gradient.to_dense() if gradient.is_sparse else gradient
            moves = _spread_sample(dense, _HELD_SAMPLE_VALUES) != 0
            if moves.shape == is_zero.shape and moves.any():
                is_masked = is_zero.any() and not moves[is_zero].any()
                self._unmasked[slot] = 0 if is_masked else self._unmasked[slot] + 1


def _with_any(masks: Mapping[int, Tensor]) -> Iterator[tuple[list[int], Tensor]]:
    """Yield slots by device, and flags there for those whose masks have any weight."""
    for _, group in groupby(masks, lambda slot: masks[slot].device):
        batch = list(group)
        yield batch, torch.stack([masks[slot].any() for slot in batch])
