"""Finds the buffers for which the sites' mean or maximum is no value that one machine would have.

A queue holds other examples at each site, so a mean blends unrelated entries. A maximum undoes what
a loop has lowered, such as a flag that it has cleared. Each site keeps its own of both, as it does
with masks. They are known by what the steps do to them, as their names and shapes say nothing.
"""

from collections.abc import Collection
from itertools import pairwise

import torch
from torch import Tensor

from gossamer.program.ranks.site import Site
from gossamer.program.state.observer import WeightObserver
from gossamer.program.state.parameters import UserParameters
from gossamer.training.layout import plain_name
from gossamer.training.model.norm_statistics import norm_layers

_LOOKS = 4  # after consecutive steps of each round, as a queue may begin to fill at any time
_ENTRY_VALUES = 8  # by which entries are told apart
_STEP_ENTRIES_MIN = 2  # single ones may be neighbours by chance, as in a histogram
_ENTRIES_MAX = 1 << 20

_Look = dict[tuple[str, int], Tensor]  # a buffer's entries along a dimension, [entries, values]


class OwnBufferSearch(WeightObserver):
    """Looks at a rank's buffers in a round's first steps, without waiting for the device."""

    def __init__(self, values: UserParameters, site: Site) -> None:
        self._values = values
        self._site = site
        self._names: list[str] = []  # the same on all ranks
        self._floats: set[str] = set()  # those that may yet turn out to be queues
        self._looks: list[_Look] = []
        self._looks_since = 0  # see `UserParameters.num_buffer_loads`
        self._sums: dict[str, Tensor] | None = None  # of the integers, before the round's steps

    def begin(self) -> None:
        """Find the buffers that may be a site's own."""
        values = self._values
        statistics = {own for layer in norm_layers(values.model) for own in layer.buffers()}
        buffers = {
            name: own
            for name, own in self._buffers(values.names - values.masks).items()
            if own not in statistics and type(own) is Tensor
        }
        self._floats = {name for name, own in buffers.items() if own.is_floating_point()}
        self._names = list(buffers)

    def _buffers(self, names: Collection[str]) -> dict[str, Tensor]:
        named = self._values.model.named_buffers()
        return {name: own for raw, own in named if (name := plain_name(raw)) in names}

    def forget(self) -> None:
        """Drop what has been seen, as another state replaces the model's."""
        self._looks = []
        self._sums = None

    def after_step(self, run_step: int, steps_left: float) -> None:
        if not self._names:
            return
        if self._sums is None:
            self._sums = self._values.integer_sums(self._names)
        if self._floats and len(self._looks) < _LOOKS:
            if self._looks_since != self._values.num_buffer_loads:  # that change was not a step's
                self._looks = []
                self._looks_since = self._values.num_buffer_loads
            self._looks.append(_look_at(self._buffers(self._floats)))

    def found(self) -> list[str]:
        """Return the buffers that have shown themselves since the last call; a collective.

        The flat vectors must have the model's buffers.
        """
        if self._sums is None:
            return []
        now = self._values.integer_sums(self._names)
        falls = [now[name] < before for name, before in self._sums.items()]
        have_fallen = torch.stack(falls).tolist() if falls else []
        own = {name for name, has_fallen in zip(now, have_fallen, strict=True) if has_fallen}
        self._sums = None
        if len(self._looks) == _LOOKS:
            queues = self._queues()
            modules = {name.rpartition(".")[0] for name in queues}
            # A queue's pointer and labels belong to its entries.
            own |= queues | {name for name in now if name.rpartition(".")[0] in modules}
        counts = self._site.sum([name in own for name in self._names])
        found = [name for name, count in zip(self._names, counts, strict=True) if count]
        self._floats.difference_update(found)
        return found

    def _queues(self) -> set[str]:
        looks = _on_host(self._looks)
        self._looks = []
        queues: set[str] = set()
        changed: set[str] = set()
        for name, dim in looks[0]:
            seen = [look[name, dim] for look in looks if (name, dim) in look]
            if len(seen) < _LOOKS or any(each.shape != seen[0].shape for each in seen):
                continue
            changes = [(new != old).any(1) for old, new in pairwise(seen)]
            if not all(map(Tensor.any, changes)):
                continue
            changed.add(name)
            if _is_ring(changes) or _is_shifted(seen) or _is_shifted([own.flip(0) for own in seen]):
                queues.add(name)
        self._floats -= changed - queues  # such as moving averages, which need no further look
        return queues


def _look_at(buffers: dict[str, Tensor]) -> _Look:
    look = {}
    for name, buffer in buffers.items():
        for dim, size in enumerate(buffer.shape):
            if 2 * _STEP_ENTRIES_MIN <= size <= _ENTRIES_MAX and buffer.numel():
                corner = (slice(None), *[slice(_ENTRY_VALUES)] * (buffer.dim() - 1))
                entries = buffer.detach().movedim(dim, 0)[corner].reshape(size, -1)
                look[name, dim] = entries[:, :_ENTRY_VALUES].to(torch.float32, copy=True)
    return look


def _on_host(looks: list[_Look]) -> list[_Look]:
    """Return the looks in host memory, after one wait for their device."""
    parts = [own.reshape(-1) for look in looks for own in look.values()]
    if not parts:
        return looks
    joined = torch.cat([part.to(parts[0].device) for part in parts]).cpu()
    pieces = iter(torch.split(joined, [len(part) for part in parts]))
    return [{key: next(pieces).view(own.shape) for key, own in look.items()} for look in looks]


def _is_ring(changes: list[Tensor]) -> bool:
    """Return whether each step has overwritten the block of entries after the step before's."""
    first = changes[0]
    count = int(first.sum())
    is_block = int((first & ~first.roll(1)).sum()) == 1
    moves_on = all(new.equal(old.roll(count)) for old, new in pairwise(changes))
    return count >= _STEP_ENTRIES_MIN and is_block and moves_on


def _is_shifted(seen: list[Tensor]) -> bool:
    """Return whether each step has moved all entries back by the same number of places."""
    places = (seen[1] == seen[0][0]).all(1).nonzero().view(-1).tolist()
    count = next(iter(places), 0)
    return count >= _STEP_ENTRIES_MIN and all(
        new[count:].equal(old[:-count]) for old, new in pairwise(seen)
    )
