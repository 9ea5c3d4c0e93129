"""The streams of a device, such as CUDA's: queues of work that do not wait for each other.

Threads share the default stream, so whoever reads a number there waits for all training steps that
are queued. On devices without streams these functions do nothing.

With *pinned* host memory a thread only queues its copies to and from a GPU. Pinning calls the
device's driver, which other threads must not do while a CUDA graph is captured. So the training
thread `provide`s blocks, and the thread that decodes an update only borrows one.
"""

import ctypes
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

_HOST = torch.device("cpu")
_has_context: Callable[[], bool] = torch.cuda.is_initialized
_library = cache(ctypes.CDLL)
_HIGH_PRIORITY = -1
_CAPTURE_MODE_RELAXED = 2  # <cuda.h>
BYTES_LEAST = 1 << 20
"""The size from which an update is worth a block."""

_SLACK = 1.125  # a model's fragments differ by a tenth at most

_IN_PLACE_BYTES_LEAST = 1 << 26  # less memory may share its pages with other allocations
_pinned_in_place = weakref.WeakSet[torch.UntypedStorage]()


def _module_of(device: torch.device) -> Any:
    """Return the module of a device with streams, such as `torch.cuda`; None for any other."""
    if device.type in ("cpu", "meta"):
        return None
    module = torch.get_device_module(device)
    return module if hasattr(module, "Stream") else None


def new_stream(device: torch.device) -> Any:
    """Return a new stream of a device, or None; its short kernels go before the training's."""
    module = _module_of(device)
    return None if module is None else module.Stream(device, priority=_HIGH_PRIORITY)


def cuda_driver() -> ctypes.CDLL | None:
    """Return NVIDIA's driver, for calls that PyTorch lacks; None unless this process uses it."""
    return _library("libcuda.so.1") if _has_context() and torch.version.hip is None else None


def ignore_graph_captures() -> None:
    """Let this thread allocate and wait while the program captures a CUDA graph in another.

    By default CUDA refuses such calls in all threads, and invalidates the capture.
    """
    if driver := cuda_driver():
        driver.cuThreadExchangeStreamCaptureMode(ctypes.byref(ctypes.c_int(_CAPTURE_MODE_RELAXED)))


@contextmanager
def on_stream(stream: Any) -> Iterator[None]:
    """Queue this thread's work in a `new_stream` within the block; it has ended after it."""
    ignore_graph_captures()
    if stream is None:
        yield
        return
    module = _module_of(stream.device)
    with module.device(stream.device), module.stream(stream):
        try:
            yield
        finally:
            finish_queued(stream.device)


def finish_queued(device: torch.device) -> None:
    """Wait for the work in this thread's stream, so that other streams may use its results."""
    if (event := mark_queued(device)) is not None:
        event.synchronize()


def mark_queued(device: torch.device) -> Any:
    """Return an event that comes after the work in this thread's stream, or None.

    A thread that waits for it sleeps. CUDA's other waits keep a core busy.
    """
    module = _module_of(device)
    if module is None:
        return None
    event = module.Event(blocking=True) if device.type == "cuda" else module.Event()
    return module.current_stream(device).record_event(event)


def mark_time(device: torch.device, clock: Callable[[], float]) -> Any:
    """Return a mark of the time at which a device finishes this thread's work so far.

    A device without streams has finished already, so its mark is the host's `clock`.
    """
    module = _module_of(device)
    if module is None:
        return clock()
    return module.current_stream(device).record_event(module.Event(enable_timing=True))


def seconds_between(start: Any, end: Any) -> float:
    """Return the time between two results of `mark_time`, which the device must have passed."""
    return float(end - start if isinstance(start, float) else start.elapsed_time(end) / 1e3)


def queue_after(event: Any, device: torch.device) -> None:
    """Let this thread's stream wait for an event of `mark_queued`; the thread itself goes on."""
    if event is not None:
        _module_of(device).current_stream(device).wait_event(event)


def queue_copy(tensor: Tensor, device: torch.device) -> Tensor:
    """Return a tensor on a device, without waiting; on the host it is valid after `mark_queued`."""
    if tensor.is_cpu and device.type == "cuda":
        return tensor.pin_memory().to(device, non_blocking=True)
    return tensor.to(device, non_blocking=tensor.is_cuda)


def read_back(tensor: Tensor) -> Tensor:
    """Return a small result in host memory, once this thread's stream has computed it."""
    if tensor.is_cpu:
        return tensor
    copy = queue_copy(tensor, _HOST)
    finish_queued(tensor.device)
    return copy


def used_here(tensor: Tensor) -> Tensor:
    """Return another stream's tensor, whose memory is not reused until this thread's is done."""
    if (module := _module_of(tensor.device)) is not None:
        tensor.record_stream(module.current_stream(tensor.device))
    return tensor


def pin_in_place(vector: Tensor, device: torch.device) -> None:
    """Pin the memory of a large vector for as long as it lives, without a copy or rounding.

    If the system refuses, copies to the `device` are slower but the same.
    """
    storage = vector.untyped_storage()
    driver = cuda_driver()
    if driver is None or storage.nbytes() < _IN_PLACE_BYTES_LEAST or storage in _pinned_in_place:
        return
    _pinned_in_place.add(storage)
    address = ctypes.c_void_p(storage.data_ptr())
    context = ctypes.c_void_p()
    with torch.cuda.device(device):
        torch.cuda.current_stream().query()  # a thread gets its context only with its first call
        driver.cuCtxGetCurrent(ctypes.byref(context))
        error = driver.cuMemHostRegister_v2(address, ctypes.c_size_t(storage.nbytes()), 0)
    if not error:
        weakref.finalize(storage, _unpin, driver, context, address).atexit = False


def _unpin(driver: ctypes.CDLL, context: ctypes.c_void_p, address: ctypes.c_void_p) -> None:
    """Undo `pin_in_place` in any thread, or later memory at this address would count as pinned."""
    driver.cuCtxPushCurrent_v2(context)
    driver.cuMemHostUnregister(address)
    driver.cuCtxPopCurrent_v2(ctypes.byref(ctypes.c_void_p()))


class PinnedBlocks:
    """The blocks of one process. Each is free again when the last view of its loan is deleted."""

    def __init__(self) -> None:
        self._free = deque[NDArray[np.uint8]]()  # the garbage collector adds them, in any thread
        self._bytes = 0

    def provide(self, num_bytes: int, bytes_max: int) -> None:
        """Pin a block for updates of this size, unless one is free, or all have `bytes_max`."""
        has_free = any(len(block) >= num_bytes for block in self._free.copy())
        if num_bytes < BYTES_LEAST or has_free or self._bytes >= bytes_max:
            return
        size = 1 << (round(num_bytes * _SLACK) - 1).bit_length()  # as PyTorch would round it
        block = torch.empty(size, dtype=torch.uint8, device="cpu", pin_memory=True)
        self._free.append(block.numpy())
        self._bytes += size

    def borrow(self, numel: int, dtype: torch.dtype) -> Tensor | None:
        """Return a flat tensor in a free block; None if there is none of this size.

        Keep the tensor until the device has finished any copy from it.
        """
        num_bytes = numel * dtype.itemsize
        for _ in range(len(self._free) if num_bytes >= BYTES_LEAST else 0):
            with suppress(IndexError):  # another thread has taken the last one
                block = self._free.popleft()
                if len(block) >= num_bytes:
                    loan = block[:num_bytes]
                    weakref.finalize(loan, self._free.append, block).atexit = False
                    return torch.from_numpy(loan).view(dtype)
                self._free.append(block)
        return None

    def clear(self) -> None:
        """Give up all blocks, as the run has ended."""
        self._free = deque()
        self._bytes = 0


pinned_blocks = PinnedBlocks()
