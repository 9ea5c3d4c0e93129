"""Computes the memory that replicas need, to refuse a run that does not fit before allocating."""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor, nn

from gossamer.comm.context import MethodState
from gossamer.comm.state import check_state, state_tensors
from gossamer.core.process.cgroups import memory_left_bytes, read_number
from gossamer.core.units import format_bytes, format_count
from gossamer.decoupled.default.merge_policy import open_values_max
from gossamer.errors import ConfigError
from gossamer.methods.base import Method
from gossamer.runtime.guard.updates import needs_copy
from gossamer.training.batches import cut, moved
from gossamer.training.devices import unused_bytes
from gossamer.training.layout import ParameterLayout, Slot
from gossamer.training.optimizers.inner import InnerOptimizer
from gossamer.training.replica import Replica
from gossamer.training.settings import Training
from gossamer.training.task import Task

LARGE_BYTES = 1 << 30
"""The size from which a memory plan is shown, and includes an estimate of the activations."""

PROCESS_BYTES = 400e6
"""The memory of Python, PyTorch and gRPC in a syncer's process."""

_FRAGMENT_COPIES = 4  # two for a merge, and two on their way to learners or joiners
_REUSED_BYTES_MAX = 640e6  # of freed blocks that a syncer keeps for its next merges
_BATCHED_VECTORS = 4  # a worker's parameters before, in and after the pass, and its gradient


@dataclass(frozen=True)
class MemoryNeed:
    """The memory needed on one device, or on the host.

    Args:
        location: "host memory", or a device.
        free: bytes that are free there; None where that is not known.
        sure: bytes by purpose, for the whole run.
        rough: estimated bytes of temporary allocations, by purpose.
    """

    location: str
    free: int | None
    sure: dict[str, int]
    rough: dict[str, int] = field(default_factory=dict)

    @property
    def total(self) -> int:
        """Return the bytes needed, including the estimates."""
        return sum(self.sure.values()) + sum(self.rough.values())

    @property
    def does_not_fit(self) -> bool:
        """Return whether the certain needs alone exceed the free memory."""
        return self.free is not None and sum(self.sure.values()) > self.free

    def __str__(self) -> str:
        parts = [f"{name} {format_bytes(size)}" for name, size in self.sure.items() if size]
        parts += [f"{name} about {format_bytes(size)}" for name, size in self.rough.items() if size]
        free = "" if self.free is None else f" of {format_bytes(self.free)} free"
        return f"{self.location}: {format_bytes(self.total)}{free} ({', '.join(parts)})"


@dataclass(frozen=True)
class MemoryPlan:
    """The memory of a process with one replica or more.

    Args:
        num_replicas, num_parameters: M and P.
        needs: by location, the device's first.
    """

    num_replicas: int
    num_parameters: int
    needs: tuple[MemoryNeed, ...]

    @property
    def is_large(self) -> bool:
        """Return whether the total need is at least `LARGE_BYTES`."""
        return sum(needs.total for needs in self.needs) >= LARGE_BYTES

    def __str__(self) -> str:
        """Return the plan in one line."""
        locations = "; ".join(map(str, self.needs))
        tight = any(n.free is not None and n.total > n.free for n in self.needs)
        fewer = "lower train.workers, or " if self.num_replicas > 1 else ""
        advice = f"; this may be too much: {fewer}raise train.accumulate" if tight else ""
        return f"memory for {self._replicas}: {locations}{advice}"

    @property
    def _replicas(self) -> str:
        number = "a replica" if self.num_replicas == 1 else f"{self.num_replicas} replicas"
        return f"{number} of {format_count(self.num_parameters)} parameters"

    def check(self) -> Self:
        """Return the plan. Raises `ConfigError` if it does not fit into the free memory."""
        for needs in self.needs:
            if needs.does_not_fit:
                fewer = "lower train.workers, or " if self.num_replicas > 1 else ""
                raise ConfigError(
                    f"{needs.location} has {format_bytes(needs.free or 0)} free, and "
                    f"{self._replicas} need {format_bytes(sum(needs.sure.values()))} "
                    f"({', '.join(f'{k} {format_bytes(v)}' for k, v in needs.sure.items() if v)}); "
                    f"{fewer}take a smaller model, another train.device, or an optimizer that "
                    f"keeps less"
                )
        return self


def plan_memory(
    layout: ParameterLayout,
    training: Training,
    device: torch.device,
    *,
    method: Method,
    num_replicas: int = 1,
    num_syncers: int = 0,
    in_processes: bool = False,
    is_batched: bool = False,
    num_checkpoints: int = 0,
    free: dict[str, int | None] | None = None,
    activations: Callable[[], int | None] = lambda: None,
) -> MemoryPlan:
    """Return the memory that replicas of a model need.

    Args:
        method: its state is kept for each replica.
        num_syncers: how many of the replicas are those of syncers, which do not train.
        in_processes: each worker has its own process, and so its own gradient and frozen weights.
        is_batched: the steps of all workers are computed in one pass.
        num_checkpoints: how many checkpoints each worker keeps in host memory.
        free: the result of `free_bytes` before the model was built; by default the current one.
        activations: returns the bytes of a training step without the parameters, or None if
            unknown; called only for a large run.
    """
    free = free or free_bytes(device)
    num_workers = num_replicas - num_syncers
    size = layout.numel * layout.dtype.itemsize
    moments = round(size * moments_per_value(training))
    state = _state_bytes(method.init, layout)
    if method.compresses and method.sends is not None and method.sends.points:
        state += size  # the point to which differences are encoded
    num_processes = num_workers if in_processes else 1
    sure = {
        "parameters": num_workers * size,
        "frozen parameters": num_processes * layout.frozen_bytes,
        "optimizer state": num_workers * moments,
        "gradient": num_processes * size,
        "the method's state": num_workers * state,
    }
    if num_syncers:  # in processes they divide one state; simulated, each has all and a replica
        whole = syncer_state_bytes(layout, method, training.workers)
        sure["syncers"] = whole if in_processes else num_syncers * (size + whole)
    vectors = method.temporary_vectors(training.workers) + _codec_vectors(method)
    rough = {"temporaries": round(num_replicas * (vectors - 1) * size)}
    if method.guards_updates and _guard_copies(method, layout):
        rough["the update guard's copy"] = num_workers * size
    if method.encoding(MethodState()).residuals is not None:
        rough["error feedback"] = num_workers * 2 * size  # the residual, and the sum with it
    if is_batched:
        rough["the batched pass"] = num_workers * (_BATCHED_VECTORS * size + 2 * moments)
    if sum(sure.values()) >= LARGE_BYTES:
        num_passes = num_workers if is_batched or in_processes else 1
        rough["activations"] = num_passes * (activations() or 0)
    on_host = {
        "messages": num_replicas * size,
        "checkpoints": num_checkpoints * num_workers * (size + moments + state),
    }
    if device.type == "cpu":
        needs = [MemoryNeed("host memory", free["cpu"], sure, on_host | rough)]
    else:
        needs = [
            MemoryNeed(str(device), free[device.type], sure, rough),
            MemoryNeed("host memory", free["cpu"], {"results": num_replicas * size}, on_host),
        ]
    return MemoryPlan(num_replicas, layout.numel, tuple(needs))


def _codec_vectors(method: Method) -> float:
    """Return the vectors [P] that a codec adds to a worker's temporary ones."""
    sends_points = method.sends is not None and method.sends.points
    return 0.5 if method.compresses and sends_points else 0.0  # the payload, beside its values


class WorkerStateBytes(NamedTuple):
    """The bytes of a method's state in a worker's memory, and in its checkpoint."""

    held: int
    saved: int


def worker_state_bytes(layout: ParameterLayout, method: Method) -> WorkerStateBytes:
    """Return the size of a worker's first state; 0 where it depends on the parameters' values."""
    try:
        state = method.init(_blank(layout))
    except RuntimeError:
        return WorkerStateBytes(0, 0)
    sizes = {name: tensor.nbytes for name, tensor in state_tensors(state).items()}
    saved = (size for name, size in sizes.items() if name not in state.equals_parameters)
    return WorkerStateBytes(sum(sizes.values()), sum(saved))


def syncer_state_bytes(layout: ParameterLayout, method: Method, num_workers: int) -> int:
    """Return the bytes of the state of a syncer that holds the whole model."""
    errors = method.encoding(MethodState()).syncer_error_bytes(layout.dtype.itemsize) * layout.numel
    return errors + _state_bytes(lambda replica: method.init_syncer(replica, num_workers), layout)


def syncer_peak_bytes(
    state: float,
    *,
    share: float,
    fragment: float,
    encoded: float,
    num_workers: int,
) -> float:
    """Return the memory that a syncer's process needs; a copy for checkpoints is optional.

    Args:
        state, share, fragment: the bytes of its state, its weights, and their largest fragment.
        encoded: the size of a learner's answer, relative to its fragment.
    """
    further = 4 * open_values_max(share / 4, num_workers, 4 * encoded)
    answers = num_workers * min(share, fragment + further)
    reused = min(2 * fragment * (1 + (num_workers + 1) * encoded), _REUSED_BYTES_MAX)
    return PROCESS_BYTES + state + _FRAGMENT_COPIES * fragment + answers * encoded + reused


def _state_bytes(init: Callable[[Replica], MethodState], layout: ParameterLayout) -> int:
    """Return the bytes of a first state; 0 where it depends on the parameters' values."""
    blank = _blank(layout)
    try:
        state = init(blank)
    except RuntimeError:
        return 0
    return sum(tensor.nbytes for tensor in state_tensors(check_state(state, blank)).values())


def _guard_copies(method: Method, layout: ParameterLayout) -> bool:
    """Return whether the update guard needs a vector of its own."""
    try:
        return needs_copy(method, method.init(_blank(layout)))
    except RuntimeError:  # the state depends on the parameters' values
        return True


def _blank(layout: ParameterLayout) -> Replica:
    """Return a replica without storage."""
    parameters = torch.empty(layout.numel, dtype=layout.dtype, device="meta")
    none = torch.empty(0, device="meta")
    return Replica(0, layout, parameters, buffers=none, counters=none, optimizer=None)


def moments_per_value(training: Training) -> int:
    """Return the number of values that the inner optimizer keeps per parameter, by a trial step."""
    side = 64
    layout = ParameterLayout((Slot("probe", (side, side), 0, torch.float32, decay=True),))
    parameters = torch.ones(side**2, device="cpu")
    gradient = torch.zeros(side**2, device="cpu")
    optimizer = InnerOptimizer(
        parameters, gradient, side**2, training, layout=layout, hidden=("probe",)
    )
    optimizer.step(training.learning_rate)
    kept = sum(tensor.numel() for tensor in optimizer.state_tensors().values())
    return kept // side**2


def activation_bytes(task: Task, training: Training) -> int | None:
    """Return the bytes that a training step saves for its backward pass.

    They are measured on the meta device; None if the model cannot run there.
    """
    storages: dict[int, tuple[Tensor, int]] = {}

    def keep(tensor: Tensor) -> Tensor:
        storage = tensor.untyped_storage()
        storages[storage._cdata] = tensor, storage.nbytes()
        return tensor

    meta = torch.device("meta")
    try:
        with meta:
            model: nn.Module = task.build()
        part: Any = cut(moved(task.train_batch(0, 0), meta), training.accumulate)[0][0]
        with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
            task.loss(model, part)
    except RuntimeError, TypeError, ValueError, ConfigError:  # the model reads values
        return None
    for parameter in model.parameters():
        storages.pop(parameter.untyped_storage()._cdata, None)
    total = sum(size for _, size in storages.values())
    return total // 2 if training.precision == "bf16" else total


def free_bytes(device: torch.device) -> dict[str, int | None]:
    """Return the bytes that are free in host memory and on a device; None where not known."""
    free = {"cpu": free_host_bytes()}
    if device.type != "cpu":
        is_known = hasattr(torch.get_device_module(device), "mem_get_info")
        free[device.type] = unused_bytes(device) if is_known else None
    return free


def free_host_bytes() -> int | None:
    """Return the free memory of the host, or of this process's job or container if that is less."""
    available_kib = read_number(Path("/proc/meminfo"), "MemAvailable:")
    available = None if available_kib is None else 1024 * available_kib
    free = [available, memory_left_bytes()]
    return min((size for size in free if size is not None), default=None)
