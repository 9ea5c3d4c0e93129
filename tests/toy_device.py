"""A second torch device in pure Python: what runs on it has no tensor left behind on the CPU.

Tensors report the device "toy:0" or "toy:1" and keep their values in CPU tensors of their own. An
operation on tensors of two devices raises, as it does on a GPU; `to`, `cpu`, `copy_` and `item` are
the only ways across. Results have the bits of the CPU. Works in every thread. A backward pass on
"toy:1" needs `torch.autograd.set_multithreading_enabled(False)`, as PyTorch counts one such device.

    register()                  # before the process's first backward pass
    model = build().to("toy")

Once registered it stays, so tests that need it have a process of their own, which this starts:

    python tests/toy_device.py FILE [PYTEST OPTIONS]

Streams do their work at once. Within `sanitized()` their order is checked, there is pinned memory,
and Gossamer takes its branches for CUDA. Autocast and compilation are not covered.
"""

import inspect
import itertools
import os
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from types import CodeType, SimpleNamespace
from typing import Any
from unittest.mock import patch
from weakref import WeakValueDictionary

import torch
from torch.cuda._sanitizer import FACTORY_FUNCTION_REGEX, zip_arguments
from torch.utils._pytree import tree_leaves
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

from harnesses.stream_sanitizer import Sanitizer

aten = torch.ops.aten
CPU = torch.device("cpu")
_kept: list[object] = []  # registrations end with their library
_sanitizer: Sanitizer | None = None
_stream_numbers = itertools.count()
_pinned_storages = WeakValueDictionary[int, torch.UntypedStorage]()
_STAGED_BYTES = 1 << 16  # CUDA uploads so much of ordinary memory without a wait
_WITH_CUDA_BRANCHES = (
    "gossamer.training.",
    "gossamer.core.",
    "gossamer.cluster.",
    "gossamer.program.",
)
_TOY_NAMES = {"cuda": "toy", "is_cuda": "is_toy"}


_thread = threading.local()  # `is_set`: this thread has made the device its current one
unset_threads: set[str] = set()
"""Names of the threads that have computed without that: on a GPU they would also use GPU 0."""


crossings: list[int] = []
"""The bytes of each copy between the device and host memory, in either direction."""

staged: list[int] = []
"""The bytes of each copy that `pin_memory` has made."""


def _index_of(device: Any) -> int:
    """Return the index of a device, of its name, or of a number; 0 if it has none."""
    if device is None or isinstance(device, int):
        return device or 0
    return torch.device(device).index or 0


class Stream:
    """A queue of the device's work.

    Attributes:
        users: names of the threads that have computed, copied or waited, behind all queued work.
        is_done: somebody has waited for it since its last operation.
    """

    def __init__(self, device: object = None, priority: int = 0) -> None:
        self.number = next(_stream_numbers)
        self.stream_id, self.device_type = self.number, 0  # FSDP2 reads them
        self.device_index = _index_of(device)
        self.users: set[str] = set()
        self.is_done = True

    @property
    def device(self) -> torch.device:
        return torch.device("toy", self.device_index)

    def queue(self) -> None:
        self.users.add(threading.current_thread().name)
        self.is_done = False

    def synchronize(self) -> None:
        self.record_event().synchronize()

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event()
        event.record(self)
        return event

    def wait_event(self, event: Event) -> None:
        event.wait(self)

    def wait_stream(self, stream: Stream) -> None:
        self.wait_event(stream.record_event())


class Event:
    """A point in a stream. Its first `query` fails, so that both of a caller's branches run."""

    def __init__(self, enable_timing: bool = False, blocking: bool = False) -> None:
        self._pending: int | None = None
        self._was_queried = False
        self._origin: tuple[Stream, int] | None = None  # where it was recorded, and by which thread

    def record(self, stream: Stream | None = None) -> None:
        self._origin = stream or _current_stream(), threading.get_ident()
        if _sanitizer:
            self._pending = _sanitizer.record((stream or _current_stream()).number)
            self._was_queried = False

    def wait(self, stream: Stream | None = None) -> None:
        if _sanitizer and (event := self._pending) is not None:
            _sanitizer.stream_follows((stream or _current_stream()).number, event)

    def synchronize(self) -> None:
        if self._origin and self._origin[1] == threading.get_ident():
            self._origin[0].users.add(threading.current_thread().name)
            self._origin[0].is_done = True
        self._finish(waits=True)

    def elapsed_time(self, end: Event) -> float:
        return 0.0

    def query(self) -> bool:
        if self._was_queried:
            self._finish(waits=False)
        self._was_queried = True
        return self._pending is None

    def _finish(self, *, waits: bool) -> None:
        if _sanitizer and (event := self._pending) is not None:
            _sanitizer.host_follows(event, waits=waits)
        self._pending = None


default_stream = Stream()
_default_streams = default_stream, Stream(1)


def _streams() -> list[Stream]:
    """Return this thread's current stream of each device."""
    return vars(_thread).setdefault("streams", list(_default_streams))


def _current_stream(device: Any = None) -> Stream:
    return _streams()[_index_of(device)]


def _stream_of(*values: Any) -> Stream:
    """Return the current stream of the first tensor among the values that is on a device."""
    devices = (own.device for own in tree_leaves(values) if isinstance(own, ToyTensor))
    return _current_stream(next(devices, None))


class Module:
    """What `torch.toy` is."""

    free_bytes = 1 << 30  # set by tests
    returned_bytes = 0  # that the allocator has had at its peak, and has given back
    Stream = Stream
    Event = Event

    def synchronize(self, device: object = None) -> None:
        if _sanitizer:
            _sanitizer.host_follows(None)

    def get_device_name(self, device: object = None) -> str:
        return "toy"

    def get_device_properties(self, device: object = None) -> SimpleNamespace:
        return SimpleNamespace(uuid=f"toy-{os.getpid()}")  # no two processes share its memory

    def set_stream(self, stream: Stream) -> None:
        _streams()[stream.device_index] = stream

    def current_stream(self, device: object = None) -> Stream:
        return _current_stream(device)

    @contextmanager
    def stream(self, stream: Stream) -> Iterator[None]:
        before = _current_stream(stream.device)
        self.set_stream(stream)
        try:
            yield
        finally:
            self.set_stream(before)

    def is_initialized(self) -> bool:
        return True

    def is_current_stream_capturing(self) -> bool:
        return False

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
        return len(_default_streams)

    def manual_seed_all(self, seed: int) -> None:
        """Its random numbers come from the CPU's generator."""

    def _is_in_bad_fork(self) -> bool:
        return False

    def mem_get_info(self, device: object = None) -> tuple[int, int]:
        return self.free_bytes, max(self.free_bytes, 1 << 30)

    def get_allocator_backend(self) -> str:
        return "native"

    def get_per_process_memory_fraction(self, device: object = None) -> float:
        return 1.0

    def memory_reserved(self, device: object = None) -> int:
        return 0

    def max_memory_reserved(self, device: object = None) -> int:
        return self.returned_bytes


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


@contextmanager
def sanitized() -> Iterator[Sanitizer]:
    """Check the streams within the block. The modules of Gossamer must be imported by now."""
    with ExitStack() as stack:
        for name, module in list(sys.modules.items()):
            for function in (
                _functions(module, name) if name.startswith(_WITH_CUDA_BRANCHES) else ()
            ):
                stack.callback(setattr, function, "__code__", function.__code__)
                function.__code__ = _for_toy(function.__code__)
        pinning = {"pin_memory": _pin_memory, "is_pinned": _is_pinned}
        stack.enter_context(patch.multiple(torch.Tensor, **pinning))
        for name in ("empty", "empty_like", "zeros"):
            stack.enter_context(patch.object(torch, name, _pinning(getattr(torch, name))))
        sanitizer = stack.enter_context(patch(f"{__name__}._sanitizer", Sanitizer()))
        yield sanitizer
        sanitizer.check_freed()


@contextmanager
def with_storages() -> Iterator[None]:
    """Within the block, views share a storage, and Gossamer takes the tensors for ordinary ones.

    The search for clamps and the held weights need that, as they skip subclasses of `Tensor`.
    """

    def set_(tensor: ToyTensor, *place: Any) -> ToyTensor:
        return ToyTensor(tensor.raw.set_(*place), tensor.device)

    def untyped_storage(tensor: ToyTensor) -> torch.UntypedStorage:
        return tensor.raw.untyped_storage()

    plain_types = (torch.Tensor, torch.nn.Parameter, ToyTensor)
    with (
        patch.multiple(ToyTensor, set_=set_, untyped_storage=untyped_storage),
        patch("gossamer.program.projections.trace._PLAIN_TYPES", plain_types),
    ):
        yield


def _functions(owner: object, module: str) -> Iterator[Any]:
    """Yield the functions and methods that a module defines."""
    for value in vars(owner).values():
        own = value.fget if isinstance(value, property) else value
        if getattr(own, "__module__", None) == module:
            if inspect.isclass(own):
                yield from _functions(own, module)
            elif inspect.isfunction(own := inspect.unwrap(own)):
                yield own


def _for_toy(value: Any) -> Any:
    """Return code, or a constant of it, that names this device in place of CUDA."""
    if isinstance(value, CodeType):
        return value.replace(co_consts=_for_toy(value.co_consts), co_names=_for_toy(value.co_names))
    if isinstance(value, tuple):
        return tuple(map(_for_toy, value))
    return _TOY_NAMES.get(value, value) if isinstance(value, str) else value


def _pinned(tensor: torch.Tensor) -> torch.Tensor:
    storage = tensor.untyped_storage()
    _pinned_storages[id(storage)] = storage
    return tensor


def _pinned_block(tensor: torch.Tensor) -> torch.UntypedStorage | None:
    """Return the pinned memory in which a tensor lies, by its address, as CUDA finds it."""
    address = tensor.untyped_storage().data_ptr() if tensor.is_cpu else -1
    storages = filter(None, (reference() for reference in _pinned_storages.valuerefs()))
    return next((own for own in storages if 0 <= address - own.data_ptr() < own.nbytes()), None)


def _is_pinned(tensor: torch.Tensor) -> bool:
    return _pinned_block(tensor) is not None


def _as_copied(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's values; for a pinned one, a view that keeps only its block alive."""
    if (
        not tensor.numel() or (block := _pinned_block(tensor)) is None
    ):  # an empty one has no address
        return _raw(tensor)
    offset = (tensor.data_ptr() - block.data_ptr()) // tensor.itemsize
    return tensor.new_empty(0).set_(block, offset, tensor.shape, tensor.stride())


def _pin_memory(tensor: torch.Tensor) -> torch.Tensor:
    if _is_pinned(tensor):
        return tensor
    staged.append(tensor.nbytes)
    return _pinned(tensor.clone())


def _pinning(factory: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
    def make(*args: Any, pin_memory: bool = False, **options: Any) -> torch.Tensor:
        tensor = factory(*args, **options)
        return _pinned(tensor) if pin_memory else tensor

    return make


def _launch(name: str, read: Any, written: Any = (), *, waits: bool = False) -> None:
    """Show the sanitizer a kernel, and whether the host waits for it."""
    if _sanitizer:
        tensors = (
            [own.raw for own in tree_leaves(each) if isinstance(own, ToyTensor)]
            for each in (read, written)
        )
        stream = _stream_of(read, written)
        _sanitizer.launch(stream.number, name, *tensors)
        if waits:
            stream.synchronize()


def _launch_operation(func: Any, args: Any, options: Any, result: Any) -> None:
    name = func.overloadpacket.__name__
    if func.is_view or "empty" in name or name in ("_unsafe_view", "unsafe_split"):
        return
    written = [
        value
        for declared, value in zip_arguments(func._schema, args, options)
        if declared.alias_info and declared.alias_info.is_write
    ]
    if func.namespace == "c10d":  # as with NCCL, the caller's stream follows a collective
        written.append(args[0])
    read = () if FACTORY_FUNCTION_REGEX.match(name) else (args, options)
    has_mask = name == "index" and any(i is not None and i.dtype is torch.bool for i in args[1])
    sizes_result = torch.Tag.dynamic_output_shape in func.tags and (name != "index" or has_mask)
    waits = sizes_result or torch.Tag.data_dependent_output in func.tags
    _launch(name, read, (written, result), waits=waits)


def _copy_from(
    source: torch.Tensor, target: torch.Tensor, non_blocking: bool = False
) -> torch.Tensor:
    to_host, waits = not isinstance(target, ToyTensor), False
    if isinstance(source, ToyTensor) == to_host:
        crossings.append(target.nbytes)
        if _sanitizer and non_blocking and _is_pinned(target if to_host else source):
            stream = _stream_of(source, target).number
            _sanitizer.copy_later(stream, _as_copied(source), _raw(target), to_host=to_host)
            return target
        waits = to_host or not non_blocking or target.nbytes > _STAGED_BYTES
    elif source.device != target.device:  # CUDA orders such a copy in the streams of both
        _stream_of(source).wait_stream(_stream_of(target))
        _launch("copy", source, target)
        _stream_of(target).wait_stream(_stream_of(source))
        _raw(target).copy_(_raw(source))
        return target
    _launch("copy", source, target, waits=waits and target.numel() > 0)
    _raw(target).copy_(_raw(source))
    return target


def _making(overload: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
    def make(*args: Any, **options: Any) -> torch.Tensor:
        raw = overload(*args, **{**options, "device": CPU, "pin_memory": False})
        return ToyTensor(raw, options.get("device"))

    return make


class ToyTensor(torch.Tensor):
    """A tensor on the device; `raw` is the CPU tensor with its values."""

    raw: torch.Tensor
    left = False  # its `data` was set to a CPU tensor, which moves a parameter there

    @staticmethod
    def __new__(cls, raw: torch.Tensor, device: Any = None) -> ToyTensor:
        tensor: ToyTensor = torch.Tensor._make_wrapper_subclass(
            cls, raw.size(), strides=raw.stride(), storage_offset=raw.storage_offset(),
            dtype=raw.dtype, device=torch.device("toy", _index_of(device)),
        )  # fmt: skip
        tensor.raw = raw
        if _sanitizer:
            _sanitizer.allocated(_current_stream(device).number, raw)
        return tensor

    __torch_function__ = torch._C._disabled_torch_function_impl

    @classmethod
    def __torch_dispatch__(
        cls, func: Any, types: object, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        return _run(func, args, kwargs or {})

    @property
    def data(self) -> ToyTensor:
        return ToyTensor(self.raw.detach(), self.device)

    @data.setter
    def data(self, other: torch.Tensor) -> None:
        """Take the other's memory and stay the same object, as `parameter.data = view` does."""
        assert other.shape == self.shape
        self.raw, self.left = _raw(other), not isinstance(other, ToyTensor)

    def record_stream(self, stream: Stream) -> None:
        if _sanitizer:
            _sanitizer.allocated(default_stream.number, self.raw).recorded.add(stream.number)

    def tolist(self) -> Any:
        _launch("tolist", self)
        _current_stream(self.device).synchronize()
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
    stream = _stream_of(args)
    if not func.is_view:
        stream.queue()
    if func is aten.copy_.default:
        return _copy_from(args[1], args[0], *args[2:], **options)
    if func is aten._local_scalar_dense.default:  # item()
        _launch("item", args, waits=True)
        crossings.append(args[0].nbytes)
        return func(_raw(args[0]))
    if not getattr(_thread, "is_set", False):
        unset_threads.add(threading.current_thread().name)
    if options.get("generator") is not None:
        raise RuntimeError(f"{func}: expected a 'toy' generator, but found 'cpu'")
    device = options.get("device")
    if (
        func is aten._to_copy.default
        and _is_toy(device)
        and _index_of(device) != stream.device_index
    ):
        dtype = options.get("dtype") or args[0].dtype
        return _copy_from(args[0], ToyTensor(torch.empty_like(args[0].raw, dtype=dtype), device))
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
            own = ToyTensor(value, device or stream.device)
            own.left = device is None and True in places
        return own

    given = {name: raw(value) for name, value in options.items()}
    if device is not None:
        given["device"] = CPU
    values = [raw(value) for value in args]
    places = {tensor.left for tensor in known.values()}
    if len(places) > 1:
        raise RuntimeError(f"{func}: all tensors expected on one device; got toy:0 and cpu")
    if any(tensor.device != stream.device for tensor in known.values()):
        raise RuntimeError(f"{func}: all tensors expected on one device; got toy:0 and toy:1")
    result = func(*values, **given)
    if device is None or _is_toy(device):
        result = wrapped(result)
        if _sanitizer:
            _launch_operation(func, args, options, result)
    elif func is aten._to_copy.default:
        non_blocking = options.get("non_blocking", False)  # PyTorch pins the result of such a copy
        _copy_from(args[0], _pinned(result) if non_blocking else result, non_blocking)
    return result


if __name__ == "__main__":
    import pytest

    import toy_device  # the tests' own copy of this file, not `__main__`

    torch.set_num_threads(1)
    toy_device.register()
    code = pytest.main(["-q", "-p", "no:cacheprovider", "-p", "no:xdist", *sys.argv[1:]])
    sys.stdout.flush()
    os._exit(int(code))  # at its end, Python would take the device from threads of PyTorch's
