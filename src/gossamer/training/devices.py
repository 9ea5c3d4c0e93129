"""Choosing the training device, and moving tensors and models to and from it.

Methods see tensors of the replica's device only; payloads travel in host memory. Each new tensor
names its device, so that a program's default device changes nothing, and each thread that computes
sets its current device. `device` and `compile` may differ between workers.

A compiled module that must not compile anew is called `uncompiled`. PyTorch's stance belongs to the
process. If two threads each restored the one that they had found, the later could leave compilation
switched off for good.
"""

import os
import platform
import shutil
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.host_memory import private
from gossamer.core.tensors.streams import (
    finish_queued,
    ignore_graph_captures,
    new_stream,
    on_stream,
    queue_copy,
)
from gossamer.errors import ConfigError
from gossamer.training.batches import each_tensor

AUTO = "auto"
_HOST = torch.device("cpu")
_IN_HOST_MEMORY = ("cpu", "meta")
_PIECE_VALUES = 1 << 22  # copied at a time between a device and host memory
_PINNED_LEAST = 1 << 16  # values; fewer are copied as fast from ordinary memory
_PINNED_BYTES_MAX = 1 << 26  # of one tensor; PyTorch never returns such memory
_HAS_CPUINFO = Path("/proc/cpuinfo").is_file()
_lock = threading.RLock()  # the garbage collector may close a block
_stance = ExitStack()
_blocks: list[None] = []  # that are open, in any thread


def check_device(name: str) -> None:
    """Raise `ConfigError` unless `name` is "auto" or a PyTorch device name."""
    if name == AUTO:
        return
    try:
        is_real = torch.device(name).type != "meta"
    except RuntimeError:
        is_real = False
    if not is_real:
        raise ConfigError(
            f'{name!r} is not a device; allowed: "auto", "cpu", "cuda", "cuda:1", ...'
        )


def device_name(name: str) -> str:
    """Return the name that "auto" stands for on this machine; any other name as it is."""
    if name != AUTO:
        return name
    return "cuda" if torch.cuda.is_available() else "cpu"


def auto_note(name: str) -> str | None:
    """Return a line that says which device "auto" takes; None for any other name."""
    if name != AUTO:
        return None
    device = find_device(name)
    about = "PyTorch finds no GPU" if device.type == "cpu" else torch.cuda.get_device_name(device)
    return f'{device} ({about}), as train.device is "auto"'


def find_device(name: str) -> torch.device:
    """Return the device that `[train] device` names; "auto" is a CUDA device where there is one.

    Raises `ConfigError` where this machine has no such device, or cannot use it.
    """
    check_device(name)
    name = device_name(name)
    if name == "cpu":
        return torch.device(name)
    try:  # measurements need doubles, which not every device has
        return torch.zeros(1, dtype=torch.float64, device=name).device
    except (RuntimeError, AssertionError, TypeError) as error:
        reason = str(error).strip().splitlines()[0].partition(". ")[0]
        raise ConfigError(
            f'train.device: {name!r} cannot be used on this machine ({reason}); "cpu" always can'
        ) from None


def current_device(device: torch.device) -> AbstractContextManager[object]:
    """Return a context in which `device` is the one that "cuda" means in this thread.

    Each thread starts with GPU 0, where pinned memory and kernels of extensions would go.
    """
    if device.type in _IN_HOST_MEMORY:
        return nullcontext()
    context = getattr(torch.get_device_module(device), "device", None)
    return nullcontext() if context is None else context(device)


def device_thread(device: torch.device, name: str) -> ThreadPoolExecutor:
    """Return a thread that begins with `thread_setup`."""
    return ThreadPoolExecutor(1, thread_name_prefix=name, initializer=thread_setup(device))


def thread_setup(device: torch.device) -> Callable[[], None]:
    """Return a function that makes `device` a thread's current one, with the caller's defaults.

    These are its default device, and its current stream.
    """
    default = torch.get_default_device()
    stream = torch.cuda.current_stream(device) if device.type == "cuda" else None

    def begin() -> None:
        ignore_graph_captures()
        if device.type not in _IN_HOST_MEMORY:
            module = torch.get_device_module(device)
            if hasattr(module, "set_device"):
                module.set_device(device)
        if stream is not None:
            torch.cuda.set_stream(stream)
        if default.type != "cpu":
            torch.set_default_device(default)

    return begin


def own_stream(device: torch.device) -> AbstractContextManager[None]:
    """Give this thread a new CUDA stream within the block, whose work has ended after it."""
    return on_stream(new_stream(device) if device.type == "cuda" else None)


def unused_bytes(device: torch.device) -> int:
    """Return the further memory that this process can get on a device, within its own limit."""
    free, total = torch.get_device_module(device).mem_get_info(device)
    if _counts_memory(device):
        allowed = torch.cuda.get_per_process_memory_fraction(device.index) * total
        free = min(free, allowed - torch.cuda.memory_reserved(device))
    return max(0, int(free))


def spare_bytes(device: torch.device) -> int:
    """Return the `unused_bytes` at this process's peak so far; 0 if that is not known."""
    if not _counts_memory(device):
        return 0
    returned = torch.cuda.max_memory_reserved(device) - torch.cuda.memory_reserved(device)
    return max(0, unused_bytes(device) - returned)


def _counts_memory(device: torch.device) -> bool:
    """Return True for PyTorch's own CUDA allocators; others, such as RMM's, raise when asked."""
    return device.type == "cuda" and torch.cuda.get_allocator_backend() != "pluggable"


def numerics_of(device: torch.device) -> dict[str, Any]:
    """Return what the last bits of results depend on, besides seed and data."""
    known = Path("/proc/cpuinfo").read_text().splitlines() if _HAS_CPUINFO else []
    models = [line.partition(":")[2].strip() for line in known if line.startswith("model name")]
    on_gpu = torch.cuda.get_device_name(device) if device.type == "cuda" else None
    return {
        "torch": torch.__version__,
        "threads": torch.get_num_threads(),
        "processor": (models or [platform.machine()])[0],
        "instructions": torch.backends.cpu.get_cpu_capability(),
        "device": on_gpu or device.type,
    }


def to_host(tensor: Tensor) -> Tensor:
    """Return a tensor in host memory; not copied if it is there already or has no storage."""
    return tensor if tensor.is_cpu or tensor.is_meta else _copied(tensor, _HOST)


def host_copy(tensor: Tensor) -> Tensor:
    """Return a copy in host memory, without a graph."""
    own = tensor.detach()
    return own.clone() if own.device.type in _IN_HOST_MEMORY else _copied(own, _HOST)


def to_device(tensor: Tensor, device: torch.device) -> Tensor:
    """Return a tensor on `device`; not copied if it is there already or that is "meta"."""
    return tensor if device.type == "meta" or tensor.device == device else _copied(tensor, device)


def queue_upload(tensor: Tensor, device: torch.device) -> Tensor:
    """Return `to_device` for this thread's stream; it waits only for a tensor too large to pin."""
    if tensor.is_cpu and tensor.nbytes <= _PINNED_BYTES_MAX:
        return queue_copy(tensor, device)
    return to_device(tensor, device)


def _copied(tensor: Tensor, device: torch.device) -> Tensor:
    if tensor.numel() < _PINNED_LEAST or not tensor.is_contiguous():
        return tensor.to(device)
    return copy_across(tensor, private(torch.empty_like(tensor, device=device)))


def copy_across(tensor: Tensor, copy: Tensor) -> Tensor:
    """Write a tensor to a contiguous `copy` on any device, in pieces; each is a heartbeat.

    With CUDA the pieces pass through pinned memory, two at a time: one crosses the bus while the
    CPU copies the other. Whole tensors are not pinned, as PyTorch never returns such memory.
    """
    if tensor.numel() < _PINNED_LEAST or not tensor.is_contiguous():
        return copy.copy_(tensor)
    pieces = zip(
        *(torch.split(each.view(-1), _PIECE_VALUES) for each in (tensor, copy)), strict=True
    )
    if tensor.is_cpu and copy.is_cuda:
        with current_device(copy.device):
            _upload(pieces, copy.device)
    elif tensor.is_cuda and copy.is_cpu:
        with current_device(tensor.device):
            _download(pieces, tensor.device)
    else:
        for source, target in pieces:
            target.copy_(source)
            beat()
    return copy


def _upload(pieces: Iterable[tuple[Tensor, Tensor]], device: torch.device) -> None:
    """Copy each source in host memory to its target on a CUDA device."""
    for source, target in pieces:
        pinned = source.pin_memory()
        finish_queued(device)
        target.copy_(pinned, non_blocking=True)
    finish_queued(device)


def _download(pieces: Iterable[tuple[Tensor, Tensor]], device: torch.device) -> None:
    """Copy each source on a CUDA device to its target in host memory."""
    arrived: tuple[Tensor, Tensor] | None = None
    for source, target in pieces:
        pinned = source.to(_HOST, non_blocking=True)  # PyTorch pins the result of such a copy
        if arrived is not None:
            arrived[1].copy_(arrived[0])
        finish_queued(device)
        arrived = pinned, target
    if arrived is not None:
        arrived[1].copy_(arrived[0])


class Generators:
    """The global random generators that modules draw from: the CPU's, and the device's own."""

    def __init__(self, device: torch.device) -> None:
        self._all = [torch.default_generator]
        if device.type not in _IN_HOST_MEMORY:
            of_kind = getattr(torch.get_device_module(device), "default_generators", ())
            self._all += of_kind[device.index or 0 :][:1]

    def seed(self, seed: int) -> None:
        """Seed all generators.

        `torch.manual_seed` would also queue the seed, with a formatted stack, for every kind of
        device that is not in use: a hundred times slower, and a queue that grows with every step.
        """
        for generator in self._all:
            generator.manual_seed(seed)

    def seed_each(self, seeds: list[int]) -> None:
        """Give each generator a seed of its own, in the order of `states`."""
        for generator, seed in zip(self._all, seeds, strict=True):
            generator.manual_seed(seed)

    def states(self) -> list[Tensor]:
        """Return the generators' states, for `restore`."""
        return [generator.get_state() for generator in self._all]

    def restore(self, states: list[Tensor]) -> None:
        """Set the generators to states that `states` has returned."""
        for generator, state in zip(self._all, states, strict=True):
            generator.set_state(state)

    @contextmanager
    def preserved(self) -> Iterator[None]:
        """Restore the generators' states at the end of the block."""
        states = self.states()
        try:
            yield
        finally:
            self.restore(states)

    @contextmanager
    def seeded(self, seed: int) -> Iterator[None]:
        """Seed the generators within the block, and restore them afterwards."""
        with self.preserved():
            self.seed(seed)
            yield


class SideStream:
    """A separate CUDA stream, so that another thread's work does not block this thread.

    A device does its work in streams, one piece after the other, and threads share one by default:
    whoever reads a number then waits for all training steps under way. The wrapped work begins
    after all that this thread has queued on the device, and returns when the device has done it.
    Devices without streams need none of this.
    """

    def __init__(self, device: torch.device) -> None:
        self._stream = new_stream(device) if device.type == "cuda" else None

    def work[R](self, work: Callable[[], R]) -> Callable[[], R]:
        """Wrap `work` for the other thread; call this in the present one."""
        own = self._stream
        if own is None:
            return work
        here = torch.cuda.current_stream(own.device)
        asked = here.record_event()

        def on_side_stream() -> R:
            with torch.cuda.stream(own):
                own.wait_event(asked)
                try:
                    result = work()
                finally:
                    finish_queued(own.device)
            _share(result, here)
            return result

        return on_side_stream


def _share(result: Any, stream: torch.cuda.Stream) -> None:
    """Keep the memory of a result's tensors from being reused until `stream` is done with it."""
    for tensor in each_tensor(result):
        if tensor.is_cuda:
            tensor.record_stream(stream)


def _check_has_storage(model: nn.Module) -> None:
    for name, tensor in (*model.named_parameters(), *model.named_buffers()):
        if tensor.is_meta:
            raise ConfigError(
                f"{name!r} is on the meta device and has no values to train: build the model on "
                f'the CPU, or run with numerics = "none"'
            )


def move_model(model: nn.Module, device: torch.device) -> None:
    """Move a model with all its tensors.

    Raises `ConfigError` where one has no values, or the device has no room for them.
    """
    _check_has_storage(model)
    try:
        model.to(device)
    except torch.OutOfMemoryError as error:
        reason = str(error).partition(". ")[0]
        raise ConfigError(
            f"the model does not fit on {device} ({reason}); choose a smaller one, or another "
            f"train.device"
        ) from None


def compile_model(model: nn.Module, device: torch.device) -> None:
    """Compile a model in place, at its first forward pass; its names stay.

    The compiled code takes parameters as arguments, so that they may be pointed at other memory.
    """
    require_compiler(device)
    model.compile()


def require_compiler(device: torch.device) -> None:
    """Raise `ConfigError` where code for the CPU is to be compiled, and there is no compiler."""
    compiler = os.environ.get("CXX") or ("clang++" if sys.platform == "darwin" else "g++")
    if device.type == "cpu" and shutil.which(compiler) is None:
        raise ConfigError(
            f"train.compile: needs a C++ compiler, and there is no {compiler!r} here; install one, "
            f"name it in CXX, or leave train.compile out"
        )


def rounding(device: torch.device) -> AbstractContextManager[object]:
    """Return a context in which matrix products are computed in bf16, and sums in fp32."""
    return torch.autocast(device.type, dtype=torch.bfloat16)


@contextmanager
def uncompiled() -> Iterator[None]:
    """Let compiled functions run eagerly, until no thread is in such a block."""
    with _lock:
        if not _blocks:
            _stance.enter_context(torch.compiler.set_stance("force_eager"))
        _blocks.append(None)
    try:
        yield
    finally:
        with _lock:
            _blocks.pop()
            if not _blocks:
                _stance.close()
