"""Detects parameters that are treated as replicated, but differ between the ranks of a site.

A parameter that is not a `DTensor` is assumed to be the same on all ranks: each rank contributes
some of its rows to the flat vector, and all ranks receive the result. That would destroy weights
that belong to one rank, such as its experts or its pipeline stage. So the ranks compare samples.

Ranks also begin with different weights if a program sets no seed. In a new run such weights are
therefore *withheld*: they are not overwritten until the first gradients show that the ranks train
the same tensor.
"""

import math
from collections.abc import Callable, Collection, Mapping
from threading import get_ident

import torch
from torch import Tensor

from gossamer.core.files.run_files import OUTSIDE_MODEL
from gossamer.core.tensors.streams import queue_copy
from gossamer.core.tensors.values import raw_bytes
from gossamer.errors import ConfigError
from gossamer.printing import tensors_named
from gossamer.program.ranks.site import Site
from gossamer.program.state.parameters import Slots, UserParameters, sampled
from gossamer.training.layout import plain_name
from gossamer.training.sharding.crc import crc32
from gossamer.training.step_hooks import AFTER_STEP, Remove
from gossamer.training.tensor_kinds import unusual_kind

Samples = dict[int, Tensor]
"""Sampled values of parameters, in host memory, by slot (the parameter's index in the layout)."""

APART = 0.01
"""The largest difference between ranks that rounding explains, relative to the training update."""

FAR_APART = 0.25
"""The limit that replaces `APART` for a single tensor once the run has passed its first check."""

_ROUNDING = 1e-6  # relative to the values, as the training update may be almost zero
_DIGESTS = 1 << 16  # splits a CRC into 16-bit halves, whose squares sum exactly as floats


class CopyCheck:
    """Checks that replicated (non-`DTensor`) parameters agree across the ranks of a site.

    The methods are collective: all ranks must make the same calls.
    """

    def __init__(self, values: UserParameters, site: Site) -> None:
        self._values = values
        self._site = site
        self._slots: set[int] = set()  # of the replicated parameters
        self._before: Samples = {}  # the baseline for updates: the weights as last written
        self._gradients: Samples = {}
        self._ahead: Samples = {}  # see `sample_ahead`
        self._remove_hook: Remove | None = None
        self._has_passed = False

    def begin(self, *, withholds: bool) -> None:
        """Find the replicated parameters, before the first step.

        With `withholds`, those that differ between ranks are protected from being overwritten, and
        an optimizer hook records their gradients for `check_withheld`.
        """
        self._slots = set(self._values.copies()) if self._site.size > 1 else set()
        # A number outside the model, such as a temperature, has no rows to mix: it is rank 0's.
        self._slots -= {
            index
            for index, slot in enumerate(self._values.layout.slots)
            if slot.numel == 1 and slot.name.startswith(f"{OUTSIDE_MODEL}.")
        }
        if withholds:
            self._values.withheld = self._differing(self._sample(None))
        if self._values.withheld:
            thread = get_ident()

            def note(optimizer: torch.optim.Optimizer, *_: object) -> None:
                if not torch.compiler.is_compiling() and get_ident() == thread:
                    groups = optimizer.param_groups
                    self.note_gradients(
                        {id(parameter) for group in groups for parameter in group["params"]}
                    )

            # A hook, as the loop may zero the gradients between the step and `run.step`.
            self._remove_hook = AFTER_STEP.add(note)

    def check_frozen(self) -> None:
        """Raise `ConfigError` if frozen parameters differ between ranks, by more than rounding.

        Nothing shows whether they are each rank's own, or only lack a seed. Either way no saved
        model would be the one that the ranks train.
        """
        if self._site.size == 1:
            return
        frozen = {
            plain_name(raw): parameter
            for raw, parameter in self._values.model.named_parameters()
            if plain_name(raw) not in self._values.names and not hasattr(parameter, "to_local")
            if unusual_kind(parameter) is None and not (parameter.is_meta or parameter.is_complex())
        }
        samples = _samples_of(dict(enumerate(frozen.values())))
        if self._are_equal(samples):
            return
        own = dict(zip(frozen, samples.values(), strict=True))
        first = self._site.broadcast(lambda: {name: own[name].tolist() for name in own})
        counts = self._site.sum([not _is_rounded(own.get(name), first[name]) for name in first])
        if names := [name for name, count in zip(first, counts, strict=True) if count]:
            raise ConfigError(
                f"the ranks of this site have different values in the frozen "
                f"{tensors_named(names)}, and a saved model can have only one rank's. If they are "
                f"copies, set one seed on all ranks, or use DistributedDataParallel. If each rank "
                f"has a part of its own, make them the shards of a DTensor"
            )

    def release(self) -> set[int]:
        """Allow overwriting parameters that began unequal across ranks; return their indices."""
        self.close()
        slots, self._values.withheld = self._values.withheld, set()
        return slots

    def close(self) -> None:
        """Remove the optimizer hook that records gradients."""
        if self._remove_hook is not None:
            self._remove_hook()

    def note_written(self, slots: Slots) -> None:
        """Sample parameters just written to the model, as the baseline for later drift checks."""
        # The copy may be asynchronous, as a check waits for the device before it reads the samples.
        self._before |= self._sample(slots, lambda tensor: queue_copy(tensor, torch.device("cpu")))

    def sample_ahead(self, to_host: Callable[[Tensor], Tensor]) -> None:
        """Sample the weights now for the next `check_weights`, so that it need not read the device.

        After that check, these samples are the baseline from which updates are measured.
        """
        self._ahead = self._sample(None, to_host)

    def note_gradients(self, stepped: Collection[int] | None = None) -> None:
        """Sample the gradients of the parameters whose `id` is in `stepped` (None: of all)."""
        gradients = {
            slot: parameter.grad.to_dense()
            for slot, parameter in self._values.copies(self._slots).items()
            if parameter.grad is not None and (stepped is None or id(parameter) in stepped)
        }
        self._gradients |= _samples_of(gradients)

    def check_withheld(self) -> None:
        """Raise `ConfigError` if parameters that began different across ranks are trained apart.

        Call it after the first step. A parameter fails if both its values and its gradients differ.
        """
        self.check_gradients(self._differing(self._sample(self._values.withheld)))
        self._has_passed = False

    def check_gradients(self, slots: Slots = None) -> None:
        """Raise `ConfigError` if the sampled gradients differ between ranks; a missing one is 0."""
        chosen = sorted(self._slots if slots is None else slots)
        zeros = {slot: torch.zeros_like(self._before[slot]) for slot in chosen}
        gradients, self._gradients = self._gradients, {}
        self._check({slot: gradients.get(slot, zeros[slot]) for slot in chosen}, zeros)

    def check_weights(self, slots: Slots = None) -> None:
        """Raise `ConfigError` if replicated parameters have drifted apart between the ranks."""
        ahead, self._ahead = self._ahead, {}
        ahead = {slot: sample for slot, sample in ahead.items() if slot in self._slots}
        self._check(ahead or self._sample(slots), self._before)
        self._before |= ahead

    def _check(self, now: Samples, before: Samples) -> None:
        """Raise `ConfigError` if samples differ between ranks, relative to `now - before`."""
        if now and not self._are_equal(now):
            apart = self._distances(now)
            change = {slot: float((now[slot] - before[slot]).norm()) for slot in now}
            bound = FAR_APART if self._has_passed else APART
            is_apart = math.hypot(*apart.values()) > APART * math.hypot(*change.values())
            counts = self._site.sum([is_apart and apart[s] > bound * change[s] for s in now])
            slots = [slot for slot, count in zip(now, counts, strict=True) if count]
            names = self._values.layout.names
            if slots and all(names[slot].startswith(f"{OUTSIDE_MODEL}.") for slot in slots):
                raise ConfigError(
                    "the ranks of this site train parameters outside the model separately, and "
                    "the run would mix their rows. DistributedDataParallel does not average their "
                    "gradients: make them a part of the model, or all-reduce their gradients. If "
                    "they are each rank's own, pass their module in `state=`"
                )
            if slots:
                raise ConfigError(
                    f"the ranks of this site train separately: {len(slots)} of their parameters, "
                    f"such as {names[slots[0]]!r}, differ under one name, and "
                    f"would be overwritten. If they are copies, use `fully_shard` or "
                    f"DistributedDataParallel, or set one seed and average the gradients before "
                    f"the optimizer's step. Make a rank's own experts the shards of a DTensor; "
                    f"pipeline stages are not supported"
                )
        self._has_passed = True

    def _sample(self, slots: Slots, to_host: Callable[[Tensor], Tensor] = Tensor.cpu) -> Samples:
        chosen = self._slots if slots is None else self._slots.intersection(slots)
        return _samples_of(self._values.copies(chosen), to_host)

    def _differing(self, samples: Samples) -> set[int]:
        if not samples or self._are_equal(samples):
            return set()
        distances = self._site.sum(list(self._distances(samples).values()))
        return {slot for slot, distance in zip(samples, distances, strict=True) if distance > 0}

    def _are_equal(self, samples: Samples) -> bool:
        """Return whether the samples are bit-identical on all ranks.

        One all-reduce suffices: the ranks' checksums are equal exactly if their variance is zero.
        """
        crc = crc32(raw_bytes(torch.cat(list(samples.values())))) if samples else 0
        digests = divmod(crc, _DIGESTS)
        *sums, squares = map(int, self._site.sum([*digests, sum(d * d for d in digests)]))
        return sum(total * total for total in sums) == self._site.size * squares

    def _distances(self, samples: Samples) -> dict[int, float]:
        """Return the L2 distance of each sample from its mean over the ranks, ignoring rounding."""
        local = torch.cat(list(samples.values())).double()
        gaps = local - local.new_tensor(self._site.sum(local.tolist())) / self._site.size
        gaps[gaps.abs() <= _ROUNDING * local.abs()] = 0.0
        pieces = torch.split(gaps, [len(sample) for sample in samples.values()])
        return {slot: float(gap.norm()) for slot, gap in zip(samples, pieces, strict=True)}


def _is_rounded(sample: Tensor | None, other: list[float]) -> bool:
    """Return whether a sample has another's values, as far as another device may compute them."""
    if sample is None or len(sample) != len(other):
        return False
    values = sample.new_tensor(other).nan_to_num(0, 0, 0)
    return bool((sample.nan_to_num(0, 0, 0) - values).norm() <= APART * values.norm())


def _samples_of(
    tensors: Mapping[int, Tensor], to_host: Callable[[Tensor], Tensor] = Tensor.cpu
) -> Samples:
    if not tensors:
        return {}
    samples = [sampled(tensor).float() for tensor in tensors.values()]
    device = samples[0].device
    joined = to_host(torch.cat([sample.to(device) for sample in samples]))  # one device sync
    return dict(zip(tensors, torch.split(joined, [len(sample) for sample in samples]), strict=True))
