"""A GPU's spare memory, through which a state in host memory streams for a merge's arithmetic.

The state is on the host in the first round, and stays if it could crowd out the activations. Once
some steps have shown their peak, the GPU may have room for a few fragments. Those are then copied
to it, which takes no CPU time, and the same functions run there. One without room takes the CPU.

A site's ranks exchange values in host memory, so each takes only its own part of a pass to its GPU.
An update gives the same bits there as on the CPU, so the ranks need not agree on their room.
"""

import math
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext

import torch
from torch import Tensor

from gossamer.core.tensors.streams import finish_queued, new_stream, on_stream, pin_in_place
from gossamer.training.devices import spare_bytes
from gossamer.training.layout import views_of

OF_RANK = "room"
"""The key of a rank's `DeviceRoom` in `ShardGroup.kept`."""

_SHARE = 1 / 4  # of the spare memory; later steps may need more than earlier ones
_SPARE_BYTES_LEAST = 1 << 30  # the libraries for factors take memory of their own
_SCRATCH_COPIES = 4  # of a fragment, that the work on it takes beside itself
_PIECE_VALUES = 1 << 22  # a program's own batches wait behind one piece at most


def room_bytes(device: torch.device) -> float:
    """Return the memory of a device that merges may begin to use, by the steps' peak so far."""
    spare = spare_bytes(device)
    return _SHARE * spare if spare >= _SPARE_BYTES_LEAST else 0.0


class DeviceRoom:
    """Lends a device's memory for fragments, up to a share of what the steps so far have left."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._stream = new_stream(device)
        self._bytes_max = math.inf
        self._lent: dict[object, int] = {}  # the garbage collector removes them, in any thread
        self.measure()

    def measure(self) -> None:
        """Lower the limit, if the device has less to spare than before."""
        self._bytes_max = min(self._bytes_max, _SHARE * spare_bytes(self._device))

    def lend(self, numel: int, dtype: torch.dtype) -> Tensor | None:
        """Return memory for a fragment; None if there is no room for it and the work on it."""
        num_bytes = numel * dtype.itemsize
        if sum(self._lent.copy().values()) + (1 + _SCRATCH_COPIES) * num_bytes > self._bytes_max:
            return None
        try:
            memory = torch.empty(numel, dtype=dtype, device=self._device)
        except torch.OutOfMemoryError:  # the program, or another process, has taken the room
            self._bytes_max = 0
            return None
        loan = object()
        self._lent[loan] = num_bytes
        weakref.finalize(memory.untyped_storage(), self._lent.pop, loan).atexit = False
        return memory

    def run[R](self, work: Callable[[], R]) -> R:
        """Return the result of work whose kernels run beside the steps, once they have ended."""
        with on_stream(self._stream):
            return work()

    @contextmanager
    def lent(self, numel: int, dtype: torch.dtype) -> Iterator[Tensor | None]:
        """Yield what `lend` returns, in a block whose kernels run as those of `run` do."""
        with on_stream(self._stream):
            yield self.lend(numel, dtype)


@contextmanager
def in_room(room: DeviceRoom | None, values: Tensor, *, reads: bool) -> Iterator[Tensor]:
    """Yield memory that stands for `values`, in the room if they fit; they get what is written.

    Args:
        reads: the memory begins with the values.
    """
    with nullcontext() if room is None else room.lent(len(values), values.dtype) as memory:
        if memory is None:
            yield values
            return
        yield upload([values], memory) if reads else memory
        download(memory, [values])


def slices_on(
    device: torch.device, vector: Tensor, slices: Sequence[slice], *, writes: bool = False
) -> AbstractContextManager[Sequence[Tensor]]:
    """Do `views_on` for a vector's slices."""
    return views_on(device, views_of(vector, slices), writes=writes)


@contextmanager
def views_on(
    device: torch.device, views: Sequence[Tensor], *, writes: bool = False
) -> Iterator[Sequence[Tensor]]:
    """Yield views of a vector on a device: as they are if it is there, else one copy of them all.

    Args:
        writes: changes to that copy reach the vector at the block's end.
    """
    if device.type in ("cpu", "meta") or not views[0].is_cpu:
        yield views
        return
    pin_in_place(views[0], device)
    copy = torch.empty(sum(map(len, views)), dtype=views[0].dtype, device=device)
    yield [upload(views, copy)]
    if writes:
        download(copy, views)
        finish_queued(device)


def upload(parts: Sequence[Tensor], joined: Tensor) -> Tensor:
    """Queue the copy of flat tensors in host memory to one on a device, and return that."""
    for part, own in _pieces(parts, joined):
        own.copy_(part, non_blocking=True)
    return joined


def download(joined: Tensor, parts: Sequence[Tensor]) -> None:
    """Undo `upload`; `parts` are valid once this thread's stream is done."""
    for part, own in _pieces(parts, joined):
        part.copy_(own, non_blocking=True)


def _pieces(parts: Sequence[Tensor], joined: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    pieces = [piece for part in parts for piece in torch.split(part, _PIECE_VALUES)]
    return zip(pieces, joined.split_with_sizes([len(piece) for piece in pieces]), strict=True)
