"""Does a turn's writes and copies on a user's model, without waiting for its device.

Small tensors are joined, so that hundreds of them take a few kernels. Whatever needs the device's
results in host memory is left to another thread.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.cluster.join.ranks.site import (
    Extent,
    Section,
    Site,
    joined,
    within_share,
    write_joined,
)
from gossamer.cluster.join.state.parameters import ParameterPart, UserParameters, add_change_
from gossamer.training.layout import BLOCK_VALUES, SHARDED_BLOCK_VALUES, blocks_of, new_like
from gossamer.utils.heartbeat import beat
from gossamer.utils.streams import queue_copy
from gossamer.utils.tensors import as_one_call


class _Batch(NamedTuple):
    """Parameters of one type and device, or a section of one.

    Args:
        flats, sizes: this process's shares of them in the flat vector, and their lengths.
        sources: the tensors that have newer values than those: the model's or the master weights.
        is_rounded: `flats` have digits that `sources` cannot hold.
    """

    slots: list[int]
    shapes: list[Extent]
    sizes: list[int]
    flats: list[Tensor]
    sources: list[Tensor]
    is_rounded: bool


class Exchange:
    """The writes and copies of one hand-off; all processes of a site make the same calls.

    Args:
        behind: slots of which the model has newer values than the flat vector. The others are read
            and written there.
        device: whose queued work has ended before `finish` is called.
    """

    def __init__(
        self, values: UserParameters, site: Site, behind: Collection[int], device: torch.device
    ) -> None:
        self._values = values
        self._site = site
        self._behind = behind
        self._device = device
        self._by_slot = values.tensors()
        self._masters = values.master_tensors()
        self._later: list[Callable[[], object]] = []

    @as_one_call
    def write(self, parts: Sequence[ParameterPart], values: Tensor, *, replaces: bool) -> None:
        """Add this process's shares of some parameters to them, or replace them."""
        for batch, given in self._batches(parts, values):
            shapes = tuple(batch.shapes)
            if not batch.sources:
                pieces = given.to(self._values.device).split_with_sizes(batch.sizes)
                (torch._foreach_copy_ if replaces else torch._foreach_add_)(batch.flats, pieces)
            elif batch.is_rounded:
                now = self._site.read_all(batch.sources, shapes)
                self._write_rounded(batch.flats, now, given, replaces=replaces)
                self._site.write_all(batch.sources, shapes, now)
            else:
                self._values.update(batch.slots, shapes, batch.sources, given, replaces=replaces)
        self._values.drop_stale_copies()

    def _write_rounded(
        self, flats: list[Tensor], now: Tensor, given: Tensor, *, replaces: bool
    ) -> None:
        exact = joined(flats)
        for current, kept, part in blocks_of(now, exact, given):
            new = queue_copy(part if replaces else kept, current.device)
            if not replaces:
                add_change_(new, current)
                new.add_(queue_copy(part, current.device))
            current.copy_(new)
            self._with_copy(new, kept.copy_)
        if self._is_late(now):
            self._later.append(partial(write_joined, flats, exact))
        else:
            write_joined(flats, exact)

    @as_one_call
    def read(self, parts: Sequence[ParameterPart]) -> Tensor:
        """Return a copy of this process's shares of some parameters; whole after `finish`."""
        copy = new_like(self._values.flat[: sum(self._flat_of(part).numel() for part in parts)])
        for batch, out in self._batches(parts, copy):
            if not batch.sources:
                torch.cat(batch.flats, out=out)
                continue
            now = self._site.read_all(batch.sources, tuple(batch.shapes))
            use = partial(_read_rounded, batch.flats, out) if batch.is_rounded else out.copy_
            self._with_copy(now, use)
        return copy

    def finish(self) -> None:
        """Do the work in host memory that had to wait for the device; in any thread."""
        later, self._later = self._later, []
        with torch.inference_mode():  # the loop may have made the tensors in that mode
            for work in later:
                work()

    def _is_late(self, tensor: Tensor) -> bool:
        return self._values.flat.is_cpu and not tensor.is_cpu and tensor.device == self._device

    def _with_copy(self, tensor: Tensor, use: Callable[[Tensor], object]) -> None:
        """Call `use` with a tensor's present values, once they are beside the flat vector."""
        if self._is_late(tensor):
            self._later.append(partial(use, queue_copy(tensor, self._values.device)))
        else:
            use(tensor.to(self._values.device))

    def _flat_of(self, part: ParameterPart) -> Tensor:
        share = self._values.pieces[part.slot]
        if isinstance(part.extent, Section):
            return share[within_share(self._site, part.extent)]
        return share

    def _batches(
        self, parts: Sequence[ParameterPart], vector: Tensor
    ) -> Iterator[tuple[_Batch, Tensor]]:
        """Yield the batches of these parts, each with its range of a vector of their shares."""
        values, masters = self._values, self._masters
        batches: list[_Batch] = []
        last_kind, room = None, 0
        for part in parts:
            slot, flat = part.slot, self._flat_of(part)
            parameter, kind, numel = self._by_slot[slot], None, 0
            source = masters.get(slot, parameter)
            if slot in self._behind and (
                source is not parameter or not values.is_view(parameter, slot)
            ):
                kind = (
                    source is parameter,
                    source.dtype,
                    source.device,
                    parameter.dtype,
                    parameter.device,
                    isinstance(part.extent, Section) and part,  # a batch of its own
                )
                numel = part.numel  # not of the share, so that all ranks have the same batches
            if not batches or kind != last_kind or numel > room:
                is_rounded = source is parameter and parameter.dtype.itemsize < values.flat.itemsize
                batches.append(_Batch([], [], [], [], [], is_rounded))
                last_kind = kind
                room = BLOCK_VALUES if parameter.is_cpu else 4 * SHARDED_BLOCK_VALUES
            room -= numel
            batches[-1].slots.append(slot)
            batches[-1].shapes.append(part.extent)
            batches[-1].sizes.append(flat.numel())
            batches[-1].flats.append(flat)
            if kind is not None:
                batches[-1].sources.append(source)
        ranges = vector.split_with_sizes([sum(batch.sizes) for batch in batches])
        for pair in zip(batches, ranges, strict=True):
            yield pair
            beat()


def _read_rounded(flats: list[Tensor], out: Tensor, now: Tensor) -> None:
    add_change_(torch.cat(flats, out=out), now)
