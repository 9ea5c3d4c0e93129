"""Hides from the rest of a worker whether it is one process or a whole process group (a *site*).

Inside a site PyTorch trains the model, in any way that the user has chosen. Rank 0, the *leader*,
is connected to the coordinator and runs the method.

Each rank has a *share*, or shard, of every tensor: the rows that `fully_shard` would give it. The
rank keeps the method's state for those rows, and exchanges them with other sites; see
`gossamer.training.sharding`. Unless `fully_shard` spans the site, the ranks gather one tensor at a
time on their devices, and keep their rows of it.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

import torch
from torch import Tensor, nn

import gossamer.errors
from gossamer.core.tensors.streams import finish_queued
from gossamer.errors import ConfigError, GossamerError, RunFailed
from gossamer.notices import notify
from gossamer.training.layout import overlap, plain_name
from gossamer.training.sharding.channels import Channel
from gossamer.training.sharding.placement import rows_of_rank
from gossamer.training.sharding.tensor import FEW_VALUES
from gossamer.training.tensor_kinds import distributed


@dataclass(frozen=True)
class Section:
    """A range of a flattened tensor's elements, for a tensor that is exchanged in several parts.

    A rank's shard of a section is the section's overlap with its shard of the tensor, and may be
    empty.
    """

    shape: tuple[int, ...]
    start: int
    stop: int


Extent = tuple[int, ...] | Section
Shapes = tuple[Extent, ...]
"""The shapes of the tensors in a flat vector, or sections of them."""


class Site:
    """The collective operations of a site: the processes that together are one worker.

    All ranks must call the same methods in the same order. This class serves a single process,
    which needs no communication; `GroupSite` overrides every method for a process group.
    """

    rank = 0
    is_leader = True
    """True on rank 0 of the site."""

    size = 1
    """The number of ranks in the site."""

    sign_every_s: float | None = None
    """The seconds between rank 0's keepalives to the other ranks; None: none are needed."""

    heartbeat_channels: Mapping[int, Channel] = MappingProxyType({})
    """The connections for heartbeats, by the peer's rank; see `watchdog.hangs`."""

    def read(self, tensor: Tensor, shape: tuple[int, ...] = ()) -> Tensor:
        """Return this rank's shard of a tensor, flattened; the result may be a view.

        Args:
            tensor: a `DTensor`, or an ordinary tensor with the same values on all ranks.
            shape: the shape by whose rows the tensor is sharded; by default that of `tensor`.
        """
        return _whole(tensor).reshape(-1)

    def write(self, tensor: Tensor, values: Tensor, shape: tuple[int, ...] = ()) -> None:
        """Overwrite a sharded or replicated tensor from each rank's flat shard `values`.

        `shape` is the shape by whose rows the tensor is sharded; by default that of `tensor`.
        """
        target = _whole(tensor)
        if not is_same_memory(target, values.view(target.shape)):
            target.copy_(values.view(target.shape))

    def read_all(self, tensors: Sequence[Tensor], shapes: Shapes) -> Tensor:
        """Return this rank's shards of tensors of one dtype and device, flat and concatenated.

        The result may be a view. A `Section` must be the only item of its call, here and in
        `write_all`.
        """
        values = joined([local_part(tensor) for tensor in tensors])
        return values[elements_of(shapes[0])]

    def moves_values(self, tensor: Tensor) -> bool:
        """Return whether the tensor is partitioned otherwise than by rows, as in ZeRO stage 2."""
        return False

    def read_into(self, tensors: Sequence[Tensor], shapes: Shapes, out: Tensor) -> bool:
        """Receive what `read_all` returns in `out`, if that saves a copy; return whether it did."""
        return False

    def write_all(self, tensors: Sequence[Tensor], shapes: Shapes, values: Tensor) -> None:
        """Overwrite tensors from each rank's concatenated shards; the inverse of `read_all`."""
        if isinstance(shapes[0], Section):
            write_through_share(self, tensors, shapes[0], values)
        else:
            write_joined([local_part(tensor) for tensor in tensors], values)

    def hold(self, values: Tensor, shape: torch.Size, like: Tensor | None) -> Tensor:
        """Build a tensor of `shape` from the ranks' shards, distributed like the parameter `like`.

        Args:
            values: this rank's shard of the new tensor.
            like: with None, and for a scalar counter, each rank gets the whole, plain tensor.
        """
        return placed(values.view(shape), like)

    def combine(self, shares: Tensor, shapes: Shapes, *, sets_device: bool = False) -> Tensor:
        """Return a handle to the flat vector that all ranks' shards form together, without a copy.

        Only rank 0 gets the handle, and may use it after the next `barrier`. Vectors derived from
        it are on the device of the first call's `shares`, or of the latest call with `sets_device`.
        """
        return shares

    def keep_for_shards(self, key: str, value: object) -> None:
        """Put a value into this rank's `ShardGroup.kept`, if the site's vectors are sharded."""

    def divide(self, wholes: Sequence[tuple[Tensor, Shapes]]) -> list[Tensor]:
        """Scatter rank 0's full tensors, and return this rank's flat shard of each."""
        return [whole.reshape(-1) for whole, _ in wholes]

    def finish_arithmetic(self, device: torch.device) -> None:
        """Wait for this thread's queued operations on the flat vectors; only rank 0 calls this."""
        finish_queued(device)

    def collect(self, tensor: Tensor) -> list[Tensor]:
        """Gather each rank's byte tensor on rank 0; the lengths may differ."""
        return [tensor]

    def hand_out(self, each: Sequence[Tensor]) -> Tensor:
        """Scatter rank 0's byte tensors, one for each rank, and return this rank's."""
        return each[0]

    def copy_each(self, vectors: Sequence[tuple[Tensor, int]]) -> None:
        """Broadcast each vector in place from its rank, all at the same time."""

    def barrier(self) -> None:
        """Wait until all processes have called this."""

    def broadcast(self, work: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Call `work` on rank 0 only, and return its JSON result on all ranks.

        A `GossamerError` that `work` raises is raised on all ranks.
        """
        return work()

    def publish(self, work: Callable[[], float]) -> float:
        """Call `work` on rank 0 only, and return its result on each rank that calls this.

        Unlike `broadcast` it does no harm if the other ranks never call it.
        """
        return work()

    def gather(self, value: Any) -> list[Any]:
        """Gather each rank's JSON value on rank 0; the other ranks get an empty list."""
        return [value]

    def announce(self, flag: bool) -> None:
        """Send a flag from rank 0 to the other ranks, without waiting for them.

        They read it with `announced`, and may make other collective calls before that.
        """

    def announced(self) -> bool:
        """Receive the next flag that rank 0 has sent with `announce`; called on the other ranks."""
        return False

    def leave_to_leader(self, work: Callable[[], float]) -> Callable[[], float]:
        """Register each rank's `work`, and return a function with which rank 0 runs it later.

        Any thread of rank 0 may call that function. It returns the sum of the ranks' results.
        """
        return work

    def sum(self, values: Sequence[float]) -> list[float]:
        """All-reduce a list of numbers: return their element-wise sums over all ranks."""
        return list(values)

    def close(self) -> None:
        """Close this rank's connections in the site, so that other ranks stop waiting for it."""


def notify_of_site(site: Site, code: str, text: str) -> None:
    """Warn the user on rank 0 only, so that a problem that all ranks find is shown once."""
    if site.is_leader:
        notify(code, text)


ALONE = Site()


def share_of(site: Site, shape: Sequence[int]) -> slice:
    """Return the range of a flattened tensor of this shape that is this rank's shard."""
    return rows_of_rank(shape, site.rank, site.size)


def elements_of(extent: Extent) -> slice:
    """Return the slice of the flattened tensor that a `Section` covers; for a shape, all of it."""
    return slice(extent.start, extent.stop) if isinstance(extent, Section) else slice(None)


def within_share(site: Site, section: Section) -> slice:
    """Return the slice of this rank's shard of a tensor that lies within `section`."""
    return overlap(elements_of(section), share_of(site, section.shape))


def write_through_share(
    site: Site, tensors: Sequence[Tensor], section: Section, values: Tensor
) -> None:
    """Overwrite a section of a tensor by reading this rank's shard, editing it and writing it back.

    If the shard is a view, only `values` is copied.
    """
    share = site.read_all(tensors, (section.shape,))
    share[within_share(site, section)].copy_(values)
    site.write_all(tensors, (section.shape,), share)


def whole_of(site: Site, tensor: Tensor) -> Tensor:
    """Return the full value of a possibly sharded tensor for rank 0; all ranks must call this.

    The result may be a handle to the ranks' shards, usable after a barrier; see `Site.combine`.
    """
    is_ordinary = (
        type(tensor.data) is Tensor and tensor.layout is torch.strided and not tensor.is_quantized
    )
    is_sharded = hasattr(tensor, "to_local")
    if not is_sharded and (tensor.numel() < FEW_VALUES or not is_ordinary):
        return tensor.data
    whole = site.combine(site.read(tensor), (tuple(tensor.shape),))
    return whole.view(tensor.shape) if site.is_leader else whole


def local_part(tensor: Tensor) -> Tensor:
    """Return a `DTensor`'s local shard, or an ordinary tensor itself, detached from autograd.

    `fully_shard` makes a `DTensor` of each parameter.
    """
    local: Tensor = tensor.to_local() if hasattr(tensor, "to_local") else tensor
    return local.data


def joined(tensors: Sequence[Tensor]) -> Tensor:
    """Flatten and concatenate tensors into one vector; for a single tensor it may be a view."""
    if _are_wrappers(tensors):
        tensors = [
            torch.empty(part.numel(), dtype=part.dtype, device=part.device).copy_(part.reshape(-1))
            for part in tensors
        ]
    vector: Tensor = torch._C._nn.flatten_dense_tensors(list(tensors))
    return vector


def write_joined(tensors: Sequence[Tensor], values: Tensor) -> None:
    """Copy consecutive slices of the vector `values` into the tensors; the inverse of `joined`."""
    filled = [tensor for tensor in tensors if tensor.numel()]
    pieces = torch._C._nn.unflatten_dense_tensors(values, filled)
    if len(filled) > 1 and not _are_wrappers(filled):
        torch._foreach_copy_(filled, pieces)
        return
    for tensor, piece in zip(filled, pieces, strict=True):
        tensor.copy_(piece)


def _are_wrappers(tensors: Sequence[Tensor]) -> bool:
    """Return True if any tensor is of a wrapper subclass, which may support nothing but copies."""
    return any(hasattr(kind, "__tensor_flatten__") for kind in set(map(type, tensors)))


def named_parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    """Reshard any FSDP modules, and return the model's parameters by name, with tied duplicates.

    Resharding ensures that these are the objects that the optimizer holds. The names lack the
    prefixes of wrappers such as `torch.compile`.
    """
    for module in model.modules():
        reshard = getattr(module, "reshard", None)
        if callable(reshard):  # `fully_shard` leaves some parameters whole after evaluation
            reshard()
    named = model.named_parameters(remove_duplicate=False)
    return {plain_name(name): parameter for name, parameter in named}


def placed(whole: Tensor, like: Tensor | None) -> Tensor:
    """Give a tensor that all ranks hold whole the sharding and memory layout of `like`.

    It is returned unchanged if `like` is None, or if it is a counter such as an optimizer's step.
    """
    is_counter = like is not None and whole.numel() == 1 and whole.shape != like.shape
    if like is None or is_counter:
        return whole
    if not hasattr(like, "to_local"):
        if whole.shape != like.shape or like.layout is not torch.strided or like.is_contiguous():
            return whole
        # Fused optimizers assume that a moment has its parameter's order in memory.
        return torch.empty_like(like.data, dtype=whole.dtype, device=whole.device).copy_(whole)
    return distributed(whole, like)


def _whole(tensor: Tensor) -> Tensor:
    """Return a tensor's full data as an ordinary tensor. Raises `ConfigError` if it is sharded."""
    local = local_part(tensor)
    if local.shape != tensor.shape:
        raise ConfigError(
            "the model is sharded over several processes: call `gm.join(..., site=GROUP)` on each "
            "of them, with the process group that trains it"
        )
    return local


def is_same_memory(tensor: Tensor, view: Tensor) -> bool:
    """Return True if two tensors have the same address, shape, strides, dtype and device."""
    one, other = local_part(tensor), local_part(view)
    alike = one.device == other.device and one.dtype is other.dtype and one.shape == other.shape
    return alike and one.stride() == other.stride() and one.data_ptr() == other.data_ptr()


def described(error: BaseException) -> dict[str, Any]:
    """Serialise an exception as JSON, so that `raisable` can rebuild it on another rank."""
    kinds = [kind.__name__ for kind in type(error).__mro__]
    plain = {name: value for name, value in vars(error).items() if isinstance(value, int | float)}
    return {"kinds": kinds, "text": str(error) or kinds[0], "about": json.loads(json.dumps(plain))}


def raisable(description: dict[str, Any] | None) -> GossamerError | None:
    """Rebuild an exception that `described` has serialised; None gives None.

    Its type is the original's nearest base class in `gossamer.errors`, or else `RunFailed`.
    """
    if description is None:
        return None
    for name in description["kinds"]:
        kind = getattr(gossamer.errors, name, None)
        if isinstance(kind, type) and issubclass(kind, GossamerError):
            # Skip `__init__`, as some types build their message from other arguments.
            error = kind.__new__(kind, description["text"])
            vars(error).update(description["about"])
            return error
    return RunFailed(f"rank 0 of this site has ended: {description['text']}")
