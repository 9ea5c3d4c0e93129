"""A second torch device in pure Python: what runs on it has no tensor left behind on the CPU.

Tensors report the device "toy:0" and keep their values in CPU tensors of their own. An operation on
tensors of both devices raises, as it does on a GPU; `to`, `cpu`, `copy_` and `item` are the only
ways across. Results have the bits of the CPU. Works in every thread.

    register()                  # before the process's first backward pass
    model = build().to("toy")

Once registered it stays, so tests that need it have a process of their own, which this starts:

    python tests/toy_device.py FILE [PYTEST OPTIONS]

Streams do their work at once, and only note how they are used. Pinned memory, autocast and
compilation are not covered.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

aten = torch.ops.aten
CPU = torch.device("cpu")
_kept: list[object] = []  # registrations end with their library


_thread = threading.local()  # `is_set`: this thread has made the device its current one
unset_threads: set[str] = set()
"""Names of the threads that have computed without that: on a GPU they would also use GPU 0."""


crossings: list[int] = []
"""The bytes of each copy between the device and host memory, in either direction."""


class Stream:
    """A queue of the device's work.

    Attributes:
        users: names of the threads that have computed, copied or waited, behind all queued work.
        is_done: somebody has waited for it since its last operation.
    """

    def __init__(self, device: object = None) -> None:
        self.users: set[str] = set()
        self.is_done = True

    @property
    def device(self) -> torch.device:
        return torch.device("toy", 0)

    def queue(self) -> None:
        self.users.add(threading.current_thread().name)
        self.is_done = False

    def synchronize(self) -> None:
        self.users.add(threading.current_thread().name)
        self.is_done = True


default_stream = Stream()


def _current_stream() -> Stream:
    return getattr(_thread, "stream", default_stream)


class Module:
    """What `torch.toy` is."""

    free_bytes = 1 << 30  # set by tests
    Stream = Stream

    def current_stream(self, device: object = None) -> Stream:
        return _current_stream()

    @contextmanager
    def stream(self, stream: Stream) -> Iterator[None]:
        before, _thread.stream = _current_stream(), stream
        try:
            yield
        finally:
            _thread.stream = before

    def is_initialized(self) -> bool:
        return True

    def is_available(self) -> bool:
        return True

    def current_device(self) -> int:
        return 0

    def set_device(self, device: object) -> None:
        _thread.is_set = True

    @contextmanager
    def device(self, device: object) -> Iterator[None]:
        before, _thread.is_set = getattr(_thread, "is_set", False), True
        try:
            yield
        finally:
            _thread.is_set = before

    def device_count(self) -> int:
        return 1

    def manual_seed_all(self, seed: int) -> None:
        """Its random numbers come from the CPU's generator."""

    def _is_in_bad_fork(self) -> bool:
        return False

    def mem_get_info(self, device: object = None) -> tuple[int, int]:
        return self.free_bytes, 1 << 30


def register() -> Module:
    """Make the device known to PyTorch."""
    module = Module()
    _setup_privateuseone_for_python_backend("toy", backend_module=module)
    library = torch.library.Library("aten", "IMPL")
    for name in ("empty.memory_format", "empty_strided"):
        operation = getattr(aten, name.partition(".")[0])
        overload = getattr(operation, name.partition(".")[2] or "default")
        library.impl(name, _making(overload), "PrivateUse1")
    library.impl("_copy_from", _copy_from, "PrivateUse1")
    _kept.append(library)
    # Of a module that moves, parameters stay the same objects, as with devices in C++.
    torch.__future__.set_swap_module_params_on_conversion(True)
    return module


def _copy_from(source: torch.Tensor, target: torch.Tensor, _: bool = False) -> torch.Tensor:
    if isinstance(source, ToyTensor) != isinstance(target, ToyTensor):
        crossings.append(target.nbytes)
    _raw(target).copy_(_raw(source))
    return target


def _making(overload: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
    def make(*args: Any, **options: Any) -> torch.Tensor:
        return ToyTensor(overload(*args, **{**options, "device": CPU, "pin_memory": False}))

    return make


class ToyTensor(torch.Tensor):
    """A tensor on the device; `raw` is the CPU tensor with its values."""

    raw: torch.Tensor
    left = False  # its `data` was set to a CPU tensor, which moves a parameter there

    @staticmethod
    def __new__(cls, raw: torch.Tensor) -> ToyTensor:
        tensor: ToyTensor = torch.Tensor._make_wrapper_subclass(
            cls, raw.size(), strides=raw.stride(), storage_offset=raw.storage_offset(),
            dtype=raw.dtype, device=torch.device("toy", 0),
        )  # fmt: skip
        tensor.raw = raw
        return tensor

    __torch_function__ = torch._C._disabled_torch_function_impl

    @classmethod
    def __torch_dispatch__(
        cls, func: Any, types: object, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        return _run(func, args, kwargs or {})

    @property
    def data(self) -> ToyTensor:
        return ToyTensor(self.raw.detach())

    @data.setter
    def data(self, other: torch.Tensor) -> None:
        """Take the other's memory and stay the same object, as `parameter.data = view` does."""
        assert other.shape == self.shape
        self.raw, self.left = _raw(other), not isinstance(other, ToyTensor)

    def record_stream(self, stream: object) -> None:
        """Its memory is the CPU's, which no stream reuses."""

    def tolist(self) -> Any:
        _current_stream().synchronize()
        crossings.append(self.nbytes)
        return self.raw.tolist()

    def data_ptr(self) -> int:
        return self.raw.data_ptr()

    def __repr__(self, *, tensor_contents: object = None) -> str:
        return f"ToyTensor({self.raw})"


def _is_toy(device: Any) -> bool:
    return device is not None and torch.device(device).type == "toy"


def _raw(value: Any) -> Any:
    return value.raw if isinstance(value, ToyTensor) else value


def _run(func: Any, args: Sequence[Any], options: Mapping[str, Any]) -> Any:
    if not func.is_view:
        _current_stream().queue()
    if func is aten.copy_.default:
        return _copy_from(args[1], args[0])
    if func is aten._local_scalar_dense.default:  # item()
        crossings.append(args[0].nbytes)
        return func(_raw(args[0]))
    if not getattr(_thread, "is_set", False):
        unset_threads.add(threading.current_thread().name)
    if options.get("generator") is not None:
        raise RuntimeError(f"{func}: expected a 'toy' generator, but found 'cpu'")
    device = options.get("device")
    known: dict[int, ToyTensor] = {}  # arguments by their values

    def raw(value: Any) -> Any:
        if isinstance(value, ToyTensor):
            known[id(value.raw)] = value
            return value.raw
        if isinstance(value, list | tuple):
            return [raw(part) for part in value]
        if isinstance(value, torch.Tensor) and value.ndim:
            raise RuntimeError(f"{func}: all tensors expected on one device; got toy:0 and cpu")
        return value

    def wrapped(value: Any) -> Any:
        if isinstance(value, list | tuple):
            return type(value)(map(wrapped, value))
        if not isinstance(value, torch.Tensor):
            return value
        own = known.get(id(value))  # of an operation in place
        if own is None:
            own = ToyTensor(value)
            own.left = device is None and True in places
        return own

    given = {name: raw(value) for name, value in options.items()}
    if device is not None:
        given["device"] = CPU
    values = [raw(value) for value in args]
    places = {tensor.left for tensor in known.values()}
    if len(places) > 1:
        raise RuntimeError(f"{func}: all tensors expected on one device; got toy:0 and cpu")
    result = func(*values, **given)
    if device is None or _is_toy(device):
        return wrapped(result)
    if func is aten._to_copy.default:
        crossings.append(result.nbytes)
    return result


if __name__ == "__main__":
    import pytest

    import toy_device  # the tests' own copy of this file, not `__main__`

    torch.set_num_threads(1)
    toy_device.register()
    code = pytest.main(["-q", "-p", "no:cacheprovider", "-p", "no:xdist", *sys.argv[1:]])
    sys.stdout.flush()
    os._exit(int(code))  # at its end, Python would take the device from threads of PyTorch's
