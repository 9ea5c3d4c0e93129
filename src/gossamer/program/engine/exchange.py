"""Applies a method's updates to the user's model and copies weights from it, without a host sync.

Small tensors are concatenated, so that hundreds of them take a few kernels. Work that needs the
device's results in host memory is deferred to another thread.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.streams import pin_in_place, pinned_blocks, queue_copy
from gossamer.core.tensors.values import as_one_call
from gossamer.program.ranks.site import (
    Extent,
    Section,
    Site,
    joined,
    within_share,
    write_joined,
)
from gossamer.program.state.parameters import ParameterPart, UserParameters, add_change_
from gossamer.training.device_room import DeviceRoom, download, upload
from gossamer.training.layout import BLOCK_VALUES, SHARDED_BLOCK_VALUES, blocks_of, new_like


class _Batch(NamedTuple):
    """Parameters of one dtype and device that are copied together, or a slice of one parameter.

    Args:
        flats, sizes: this rank's shards of the parameters in the flat vector, and their lengths.
        sources: the model's parameters or their master weights, if these are newer than `flats`.
        is_rounded: `sources` have a lower precision than `flats`.
    """

    slots: list[int]
    shapes: list[Extent]
    sizes: list[int]
    flats: list[Tensor]
    sources: list[Tensor]
    is_rounded: bool


class Exchange:
    """Queues updates to, and copies of, a model's parameters between two training steps.

    All ranks of a site make the same calls.

    Args:
        behind: indices of the parameters that are newer in the model than in the flat vector. All
            other parameters are read and written in the flat vector.
        device: the model's device.
        room: its memory for copies, and for the exact values of low-precision weights.

    Attributes:
        devices: those whose queued work must have ended before `finish` is called.
    """

    def __init__(
        self,
        values: UserParameters,
        site: Site,
        behind: Collection[int],
        device: torch.device,
        room: DeviceRoom | None = None,
    ) -> None:
        self._room = room
        self._values = values
        self._site = site
        self._behind = behind
        self._device = device
        self.devices = {device}
        self._by_slot = values.tensors()
        self._masters = values.master_tensors()
        self._later: list[Callable[[], object]] = []
        self._uploaded: list[Tensor] = []  # pinned memory, which the device reads until `finish`

    @as_one_call
    def write(self, parts: Sequence[ParameterPart], values: Tensor, *, replaces: bool) -> None:
        """Add `values`, this rank's flat shards, to the parameters `parts`, or overwrite them."""
        if values.is_cpu and self._device.type == "cuda":
            if values.is_pinned():
                self._uploaded.append(values)
            else:  # this update is staged below; later ones are decoded into pinned memory
                pinned_blocks.provide(values.nbytes, bytes_max=self._values.flat.nbytes // 2)
        for batch, given in self._batches(parts, values):
            shapes = tuple(batch.shapes)
            self.devices.update(source.device for source in batch.sources[:1])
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
        """Update low-precision weights `now` and their exact copies `flats` with `given`."""
        exact = self._lend(len(now))
        if exact is not None:
            if replaces:
                exact.copy_(queue_copy(given, exact.device))
            else:
                add_change_(self._uploaded_to(exact, flats), now)
                exact.add_(queue_copy(given, exact.device))
            now.copy_(exact)
            download(exact, flats)
            return
        exact = joined(flats)
        for current, kept, part in blocks_of(now, exact, given):
            new = queue_copy(part if replaces else kept, current.device)
            if not replaces:
                add_change_(new, current)
                new.add_(queue_copy(part, current.device))
            current.copy_(new)
            self._with_copy(new, kept.copy_)
        if self._needs_async_copy(now):
            self._later.append(partial(write_joined, flats, exact))
        else:
            write_joined(flats, exact)

    @as_one_call
    def read(self, parts: Sequence[ParameterPart]) -> Tensor:
        """Return a flat copy of this rank's shards of the parameters; valid only after `finish`."""
        numel = sum(self._flat_of(part).numel() for part in parts)
        lent = self._lend(numel)
        copy = new_like(self._values.flat[:numel]) if lent is None else lent
        for batch, out in self._batches(parts, copy):
            if lent is not None:
                self._read_on_device(batch, out)
                continue
            if not batch.sources:
                torch.cat(batch.flats, out=out)
                continue
            if self._site.read_into(batch.sources, tuple(batch.shapes), out):
                continue
            now = self._site.read_all(batch.sources, tuple(batch.shapes))
            if batch.is_rounded:
                self._with_copy(now, partial(_read_rounded, batch.flats, out))
            else:
                self._with_copy(now, out.copy_)
        return copy

    def _read_on_device(self, batch: _Batch, out: Tensor) -> None:
        if not batch.sources:
            self._uploaded_to(out, batch.flats)
            return
        now = self._site.read_all(batch.sources, tuple(batch.shapes))
        if batch.is_rounded:
            add_change_(self._uploaded_to(out, batch.flats), now)
        else:
            out.copy_(now)

    def _lend(self, numel: int) -> Tensor | None:
        """Return memory on the device, unless the flat vector still awaits this exchange's work."""
        if self._room is None or self._later:
            return None
        return self._room.lend(numel, self._values.flat.dtype)

    def _uploaded_to(self, out: Tensor, flats: list[Tensor]) -> Tensor:
        pin_in_place(self._values.flat, out.device)
        return upload(flats, out)

    def finish(self) -> None:
        """Do the deferred work in host memory, once the device has finished; from any thread."""
        self._uploaded.clear()
        deferred, self._later = self._later, []
        with torch.inference_mode():  # the loop may have made the tensors in that mode
            for work in deferred:
                work()

    def _needs_async_copy(self, tensor: Tensor) -> bool:
        """Return True if the tensor reaches the host's flat vector by an asynchronous copy."""
        return self._values.flat.is_cpu and not tensor.is_cpu and tensor.device == self._device

    def _with_copy(self, tensor: Tensor, use: Callable[[Tensor], object]) -> None:
        """Call `use` with the tensor's current values on the flat vector's device.

        If that takes an asynchronous copy to the host, the call is deferred until `finish`.
        """
        if self._needs_async_copy(tensor):
            self._later.append(partial(use, queue_copy(tensor, self._values.device)))
        else:
            use(tensor.to(self._values.device))

    def _flat_of(self, part: ParameterPart) -> Tensor:
        share = self._values.pieces[part.slot]
        if isinstance(part.extent, Section):
            return share[within_share(self._site, part.extent)]
        return share

    def _batch_values(self, parameter: Tensor, source: Tensor) -> int:
        """Return a batch's size: for the cache, or to share kernel launches and ranks' waits."""
        is_local = parameter.is_cpu and not self._site.moves_values(source)
        return BLOCK_VALUES if is_local else 4 * SHARDED_BLOCK_VALUES

    def _batches(
        self, parts: Sequence[ParameterPart], vector: Tensor
    ) -> Iterator[tuple[_Batch, Tensor]]:
        """Group parameters into batches, and yield each batch with its slice of `vector`.

        `vector` holds this rank's shards of `parts`, concatenated.
        """
        values = self._values
        masters = self._masters
        batches: list[_Batch] = []
        last_kind = None
        room = 0
        for part in parts:
            slot = part.slot
            flat = self._flat_of(part)
            parameter = self._by_slot[slot]
            kind = None
            numel = 0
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
                room = self._batch_values(parameter, source)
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
