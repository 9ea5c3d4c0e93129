"""PyTorch's CUDA stream sanitizer, for the streams of `toy_device`, and CUDA's rules for memory.

A race is one of these:
- two streams use the same bytes, one writes, and no event or wait orders them;
- memory returns to the stream that allocated it while another uses it, without `record_stream`;
- the host changes pinned memory that a non-blocking copy still uses.

The target of a non-blocking copy to the host holds NaN (integers: -1) until the host has waited.
"""

import itertools
import sys
import threading
import traceback
import weakref
from bisect import bisect_left
from collections import Counter, defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import NamedTuple

import torch
from torch import Tensor
from torch.cuda import _sanitizer

_CALLERS = 3


def callers() -> str:
    """Return the innermost lines of Gossamer in this thread, or "program" if there is none."""
    lines = (
        f"{frame.f_globals['__name__'].removeprefix('gossamer.')}:{line}"
        for frame, line in traceback.walk_stack(sys._getframe())
        if frame.f_globals.get("__name__", "").startswith("gossamer.")
        and frame.f_code.co_name != "__torch_function__"
    )
    return " < ".join(itertools.islice(lines, _CALLERS)) or "program"


@dataclass
class _Allocation:
    """A storage, cut at the ends of all views that were used: fragments of a vector do not race."""

    number: int
    stream: int
    recorded: set[int] = field(default_factory=set)
    cuts: list[int] = field(default_factory=lambda: [0])


class _Copy(NamedTuple):
    """A non-blocking copy under way. `host` must stay `meanwhile`, and ends as `result`."""

    stream: int
    kernel: int
    host: Tensor
    meanwhile: Tensor
    result: Tensor | None
    origin: str


class Sanitizer:
    """Follows a device's work. Streams and events are numbers, and tensors those with the values.

    Attributes:
        races: how often each was seen.
        waits: the thread and the `callers` of each wait of the host for the device.
        kernels: their number on each stream.
    """

    def __init__(self) -> None:
        self.races, self.kernels = Counter[str](), Counter[int]()
        self.waits: list[tuple[str, str]] = []
        self._handler = _sanitizer.EventHandler()
        self._order, self._uses = self._handler.syncs, self._handler.tensors_accessed.accesses
        self._lock, self._numbers = threading.RLock(), itertools.count()
        self._allocations: dict[int, _Allocation] = {}
        self._freed = deque[_Allocation]()  # the garbage collector adds to it at any time
        self._copies: list[_Copy] = []
        # A whole stack for each kernel would take most of the time.
        _sanitizer.traceback = SimpleNamespace(
            StackSummary=traceback.StackSummary, walk_stack=lambda _: ()
        )

    def allocated(self, stream: int, tensor: Tensor) -> _Allocation:
        """Return a tensor's allocation, which belongs to `stream` if it is new."""
        key = id(storage := tensor.untyped_storage())
        with self._lock:
            if key not in self._allocations:
                self._allocations[key] = _Allocation(next(self._numbers), stream)
                weakref.finalize(storage, lambda: self._freed.append(self._allocations.pop(key)))
            return self._allocations[key]

    def launch(
        self, stream: int, name: str, read: Iterable[Tensor], written: Iterable[Tensor]
    ) -> None:
        """Check a kernel against the earlier ones."""
        with self._lock:
            spans = [[self._cut(stream, t) for t in each if t.numel()] for each in (read, written)]
            reads, writes = (
                {(own.number, at) for own, span in each for at in own.cuts if at in span}
                for each in spans
            )
            self.kernels[stream] += 1
            about = f"{name} on stream {stream} ({callers()})"
            errors = self._handler._handle_kernel_launch(
                stream, reads - writes, writes, set(), about, defaultdict(list)
            )
            self.races.update({f"{about} beside {e.previous_access.operator}" for e in errors})

    def _cut(self, stream: int, tensor: Tensor) -> tuple[_Allocation, range]:
        own, first = self.allocated(stream, tensor), tensor.storage_offset()
        last = first + sum((n - 1) * s for n, s in zip(tensor.shape, tensor.stride(), strict=True))
        span = range(first * tensor.itemsize, (last + 1) * tensor.itemsize)
        for end in (span.start, span.stop):
            if end not in own.cuts:
                own.cuts.insert(index := bisect_left(own.cuts, end), end)
                if uses := self._uses.get((own.number, own.cuts[index - 1])):
                    self._uses[own.number, end] = replace(uses, reads=list(uses.reads))
        return own, span

    def copy_later(self, stream: int, source: Tensor, target: Tensor, *, to_host: bool) -> None:
        """Do a non-blocking copy from or to pinned memory."""
        host = target if to_host else source
        with self._lock, torch.no_grad():
            self.allocated(stream, host).recorded.add(stream)  # as the pinned allocator does
            self.launch(stream, "copy", [source], [target])
            self._end([copy for copy in self._copies if _overlap(copy.host, host)])
            target.copy_(source)
            result = host.clone() if to_host else None
            if to_host:
                host.copy_(torch.full_like(_bytes(host), 255).view(host.dtype).view(host.shape))
            kernel = self._handler.seq_num
            self._copies.append(_Copy(stream, kernel, host.data, _bytes(host), result, callers()))

    def _end(self, copies: list[_Copy]) -> None:
        for copy in copies:
            if not torch.equal(_bytes(copy.host), copy.meanwhile):
                self.races[f"the host wrote to the memory of a copy ({copy.origin})"] += 1
            if copy.result is not None:
                copy.host.copy_(copy.result)
        ended = {copy.kernel for copy in copies}
        self._copies = [copy for copy in self._copies if copy.kernel not in ended]

    def record(self, stream: int) -> int:
        """Return a new event, which follows all that a stream has queued."""
        with self._lock:
            self._handler._handle_event_record(event := next(self._numbers), stream)
            return event

    def stream_follows(self, stream: int, event: int) -> None:
        """Put a stream's later work behind an event."""
        with self._lock:
            self.check_freed()
            self._handler._handle_event_wait(event, stream)

    def host_follows(self, event: int | None, *, waits: bool = True) -> None:
        """Put all later work behind an event, or with None behind that of all streams."""
        with self._lock:
            self.check_freed()
            if event is None:
                self._handler._handle_device_synchronization()
            else:
                self._handler._handle_event_synchronization(event)
            done = self._order.host_sync_state
            self._end([copy for copy in self._copies if copy.kernel <= done[copy.stream]])
            if waits:
                self.waits.append((threading.current_thread().name, callers()))

    def check_freed(self) -> None:
        """Check the memory that was freed since the order of streams last changed."""
        with self._lock:
            while self._freed:
                own = self._freed.popleft()
                pieces = filter(None, [self._uses.pop((own.number, at), None) for at in own.cuts])
                self.races.update(
                    {
                        f"freed to stream {own.stream} beside {use.operator}"
                        for piece in pieces
                        for use in filter(None, (piece.write, *piece.reads))
                        if use.stream not in own.recorded
                        and not self._order.is_ordered_after(own.stream, use.seq_num, use.stream)
                    }
                )


def _bytes(tensor: Tensor) -> Tensor:
    return tensor.detach().clone(memory_format=torch.contiguous_format).view(-1).view(torch.uint8)


def _overlap(one: Tensor, other: Tensor) -> bool:
    return -other.nbytes < other.data_ptr() - one.data_ptr() < one.nbytes
