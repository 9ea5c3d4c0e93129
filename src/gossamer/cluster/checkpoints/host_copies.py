"""Copies of a worker's state in host memory, from which a checkpoint is written during training.

A copy from a GPU takes seconds, and far longer into fresh memory. So a GPU with room first *stages*
a copy of its own, which takes milliseconds, and that goes to the host beside the steps.
"""

import socket
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.host_memory import private, return_unused_memory
from gossamer.core.tensors.profiling import profiled
from gossamer.core.tensors.streams import finish_queued, new_stream, on_stream
from gossamer.core.tensors.values import as_one_call
from gossamer.runtime.host_budget import copies_fit
from gossamer.runtime.memory import free_host_bytes
from gossamer.training.devices import copy_across, spare_bytes
from gossamer.training.layout import new_like
from gossamer.training.sharding import LocalShard, ShardedTensor, ShardGroup, call, on_ranks

_STAGING_SHARE = 1 / 3  # of a device's spare memory; later steps may need more than earlier ones


class Shortage(NamedTuple):
    """The bytes that copies would take on a machine, and those that are free there without them."""

    needed: int
    free: int


class HostCopies:
    """Copies named tensors to host memory, which is used again for the next copies.

    A tensor that has several names is copied once. Each rank copies its own part of a sharded one.
    """

    def __init__(self) -> None:
        self._buffers: dict[str, Tensor] = {}
        self._staged: dict[str, Tensor] = {}  # on devices, until `finish`

    def shortage(self, tensors: Mapping[str, Tensor], workers_here: int) -> Shortage | None:
        """Return a shortage if the copies do not fit on one of the machines now (`copies_fit`)."""
        wanted = _distinct(tensors).values()
        group = next((t.group for t in wanted if isinstance(t, ShardedTensor)), None)
        rooms = [_room(None)] if group is None else group.call(_room)
        machines = [machine for machine, _ in rooms]
        needed = _bytes_by_machine(wanted, machines)
        held = _bytes_by_machine(self._buffers.values(), machines)
        for machine, free in rooms:
            if free is not None:
                room = Shortage(workers_here * needed[machine], free + workers_here * held[machine])
                if not copies_fit(*room):
                    return room
        return None

    @profiled("checkpoint_copy")
    def of(self, tensors: Mapping[str, Tensor], *, staging_workers: int = 0) -> dict[str, Tensor]:
        """Return copies of the tensors, which are overwritten by the next call.

        Args:
            staging_workers: those that may stage a copy on the same device. Unless it is 0, the
                copies are valid only after `finish`.
        """
        distinct = _distinct(tensors)
        staged = _staged_names(distinct, staging_workers) if staging_workers else set()
        try:
            self._staged = {name: distinct[name].detach().clone() for name in staged}
        except torch.OutOfMemoryError:  # spare memory may lie in pieces, or be another process's
            self._staged = {}
        self._buffers = {
            name: buffer
            for name, buffer in self._buffers.items()
            if name in distinct and _form(buffer) == _form(distinct[name])
        }
        sharded = []
        for name, tensor in distinct.items():
            if name not in self._buffers:
                self._buffers[name] = _new_buffer(tensor)
            if isinstance(tensor, ShardedTensor):
                sharded.append((tensor, self._buffers[name]))
            elif name not in self._staged:
                copy_across(tensor.detach(), self._buffers[name])
        for device in {tensor.device for tensor in self._staged.values()}:
            finish_queued(device)
        if sharded:
            sharded[0][0].group.start(_copy_shards, sharded).result()
        copies = {id(tensor): self._buffers[name] for name, tensor in distinct.items()}
        return {name: copies[id(tensor)] for name, tensor in tensors.items()}

    def finish(self) -> None:
        """Copy the staged tensors to the host, and free them one by one; in any thread."""
        for device in {tensor.device for tensor in self._staged.values()}:
            with on_stream(new_stream(device)):
                for name in [name for name, own in self._staged.items() if own.device == device]:
                    copy_across(self._staged.pop(name), self._buffers[name])

    def release(self) -> None:
        """Free the memory of the copies."""
        if self._buffers:
            self._buffers = {}
            return_unused_memory()


def _distinct(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return each tensor once, under its last name."""
    return dict({id(tensor): (name, tensor) for name, tensor in tensors.items()}.values())


def _bytes_by_machine(tensors: Collection[Tensor], machines: Sequence[str]) -> Counter[str]:
    """Return the bytes of these tensors on each machine, given the machine of each rank."""
    sizes = Counter[str]()
    for tensor in tensors:
        if isinstance(tensor, ShardedTensor):
            placement = tensor.placement
            for rank, machine in enumerate(machines):
                sizes[machine] += placement.local_numel(rank) * tensor.element_size()
        else:
            sizes[machines[0]] += tensor.nbytes
    return sizes


def _form(tensor: Tensor) -> tuple[object, ...]:
    placement = tensor.placement if isinstance(tensor, ShardedTensor) else None
    return tensor.shape, tensor.dtype, placement


@as_one_call
def _new_buffer(like: Tensor) -> Tensor:
    if isinstance(like, ShardedTensor):
        return call(like.group, _new_shard, like).view(like.shape)
    shaped = torch.empty((), dtype=like.dtype, device="cpu").expand(like.shape)
    return private(new_like(shaped))


def _staged_names(tensors: Mapping[str, Tensor], workers_here: int) -> set[str]:
    """Return the tensors whose devices have ample room for copies of them, beside the training."""
    by_device = defaultdict[torch.device, set[str]](set)
    for name, tensor in tensors.items():
        if not tensor.is_cpu and not isinstance(tensor, ShardedTensor):
            by_device[tensor.device].add(name)
    staged = set()
    for device, names in by_device.items():
        needed = workers_here * sum(tensors[name].nbytes for name in names)
        if needed <= _STAGING_SHARE * spare_bytes(device):
            staged |= names
    return staged


@on_ranks
def _room(group: ShardGroup | None) -> tuple[str, int | None]:
    """Return this process's machine, and the bytes that are free there."""
    return socket.gethostname(), free_host_bytes()


@on_ranks
def _new_shard(group: ShardGroup, like: LocalShard) -> LocalShard:
    return LocalShard(like.placement, torch.empty_like(like.local, device="cpu"))


@on_ranks
@profiled("checkpoint_copy")
def _copy_shards(group: ShardGroup, pairs: Sequence[tuple[LocalShard, LocalShard]]) -> None:
    for source, target in pairs:
        copy_across(source.local.detach(), target.local)
        beat()
