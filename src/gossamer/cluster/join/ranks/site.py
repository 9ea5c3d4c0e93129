"""A site: the processes that together are one worker; a single one, or a process group.

Inside a site PyTorch trains the model, in any way that the user has chosen. Rank 0 of a
site is connected to the coordinator and runs the method; it is the *leader*.

Each process has a *share* of every tensor: some of its rows, as `fully_shard` cuts them. It keeps
the outer state of these, and exchanges them with other sites; see `gossamer.sharding`.
Unless `fully_shard` spans the site, the ranks gather one tensor at a time on their devices, and
keep their rows of it.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, Protocol

import torch
from torch import Tensor, nn

import gossamer.errors
from gossamer.errors import ConfigError, GossamerError, RunFailed
from gossamer.migrations.site_names import ReleasedSiteNames
from gossamer.notices import notify
from gossamer.sharding.channels import Channel
from gossamer.sharding.tensor import FEW_VALUES
from gossamer.training.dtensors import distributed
from gossamer.training.layout import overlap, plain_name
from gossamer.utils.streams import finish_queued


@dataclass(frozen=True)
class Section:
    """The elements from `start` to `stop` of a flattened tensor that is split over fragments.

    A process's share of a section is the overlap with its share of the tensor; perhaps nothing.
    """

    shape: tuple[int, ...]
    start: int
    stop: int


Extent = tuple[int, ...] | Section
Shapes = tuple[Extent, ...]
"""The shapes of the tensors in a flat vector, or sections of them."""


class Site(Protocol):
    """The operations that the processes of a site do together.

    All of them call the same methods in the same order.
    """

    rank: int
    is_leader: bool
    """Whether this process is rank 0 of the site."""

    size: int
    """Processes in the site."""

    sign_every_s: float | None
    """How often rank 0 has to send the others a keepalive; None: never."""

    heartbeat_channels: Mapping[int, Channel]
    """By rank; see `gossamer.cluster.join.watchdog.heartbeats`."""

    def share(self, numel: int, width: int = 1) -> slice:
        """Return this process's elements of a tensor whose rows have `width` elements."""

    def read(self, tensor: Tensor, part: slice, shape: Sequence[int] | None = None) -> Tensor:
        """Return this process's share of a tensor that the site holds, flat; perhaps a view.

        Args:
            tensor: of this process: a `DTensor`, or an ordinary one with the same values on all
                processes.
            part: the `share_of` a tensor of `shape`.
            shape: by default that of `tensor`.
        """

    def write(
        self, tensor: Tensor, part: slice, values: Tensor, shape: Sequence[int] | None = None
    ) -> None:
        """Write each process's share to a tensor that the site holds; see `read`."""

    def read_all(self, tensors: Sequence[Tensor], shapes: Shapes) -> Tensor:
        """Return what `read` does for tensors of one type and device, joined; perhaps a view.

        A `Section` has a call of its own, here and in `write_all`.
        """

    def write_all(self, tensors: Sequence[Tensor], shapes: Shapes, values: Tensor) -> None:
        """Write joined shares to their tensors; see `read_all`."""

    def hold(self, values: Tensor, shape: torch.Size, like: Tensor | None) -> Tensor:
        """Return a new tensor of the site, sharded like the parameter `like`.

        Args:
            values: this process's share of it.
        """

    def combine(self, shares: Tensor, shapes: Shapes, *, sets_device: bool = False) -> Tensor:
        """Return the flat vector that consists of all processes' `shares`, without a copy.

        Only rank 0 gets it, and may use it after the next `barrier`. Vectors that are
        made from it lie on the device of the first `shares`, or of the last with `sets_device`.
        """

    def divide(self, wholes: Sequence[tuple[Tensor, Shapes]]) -> list[Tensor]:
        """Return this process's shares, flat, of the tensors that rank 0 passes."""

    def finish_arithmetic(self, device: torch.device) -> None:
        """Wait for this thread's work on the vectors on `device`; only rank 0 calls it."""

    def collect(self, tensor: Tensor) -> list[Tensor]:
        """Return the bytes of each process, of any lengths, on rank 0."""

    def hand_out(self, each: Sequence[Tensor]) -> Tensor:
        """Return this process's bytes, of those that rank 0 passes."""

    def copy_first(self, vector: Tensor, rank: int = 0) -> None:
        """Overwrite a vector with that of rank 0, or of another one."""

    def barrier(self) -> None:
        """Wait until all processes have called this."""

    def broadcast(self, work: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Return on all processes what `work` returns on rank 0, as JSON.

        An error that `work` raises there is raised on all processes.
        """

    def gather(self, value: Any) -> list[Any]:
        """Return each process's value on rank 0, as JSON."""

    def announce(self, flag: bool) -> None:
        """Send a flag from rank 0 without waiting; other calls may come before `announced`."""

    def announced(self) -> bool:
        """Return rank 0's next flag, on another process."""

    def leave_to_leader(self, work: Callable[[], float]) -> Callable[[], float]:
        """Return a function for any thread of rank 0: it runs each process's `work`, and sums."""

    def sum(self, values: Sequence[float]) -> list[float]:
        """Return the sums over all processes."""

    def close(self) -> None:
        """Leave the site; the other processes do not wait for this one any more."""


def notify_of_site(site: Site, code: str, text: str) -> None:
    """Tell the user of a problem that all ranks find, on rank 0 only."""
    if site.is_leader:
        notify(code, text)


class LoneProcess(ReleasedSiteNames):
    """A site of one process."""

    rank = 0
    is_leader = True
    size = 1
    sign_every_s: float | None = None
    heartbeat_channels: Mapping[int, Channel] = MappingProxyType({})

    def share(self, numel: int, width: int = 1) -> slice:
        return slice(0, numel)

    def read(self, tensor: Tensor, part: slice, shape: Sequence[int] | None = None) -> Tensor:
        return _whole(tensor).reshape(-1)[part]

    def write(
        self, tensor: Tensor, part: slice, values: Tensor, shape: Sequence[int] | None = None
    ) -> None:
        target = _whole(tensor)
        if not is_same_memory(target, values.view(target.shape)):
            target.copy_(values.view(target.shape))

    def read_all(self, tensors: Sequence[Tensor], shapes: Shapes) -> Tensor:
        values = joined([local_part(tensor) for tensor in tensors])
        return values[elements_of(shapes[0])]

    def write_all(self, tensors: Sequence[Tensor], shapes: Shapes, values: Tensor) -> None:
        if isinstance(shapes[0], Section):
            write_through_share(self, tensors, shapes[0], values)
        else:
            write_joined([local_part(tensor) for tensor in tensors], values)

    def hold(self, values: Tensor, shape: torch.Size, like: Tensor | None) -> Tensor:
        return placed(values.view(shape), like)

    def combine(self, shares: Tensor, shapes: Shapes, *, sets_device: bool = False) -> Tensor:
        return shares

    def divide(self, wholes: Sequence[tuple[Tensor, Shapes]]) -> list[Tensor]:
        return [whole.reshape(-1) for whole, _ in wholes]

    def finish_arithmetic(self, device: torch.device) -> None:
        finish_queued(device)

    def collect(self, tensor: Tensor) -> list[Tensor]:
        return [tensor]

    def hand_out(self, each: Sequence[Tensor]) -> Tensor:
        return each[0]

    def copy_first(self, vector: Tensor, rank: int = 0) -> None:
        return

    def barrier(self) -> None:
        return

    def broadcast(self, work: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        return work()

    def gather(self, value: Any) -> list[Any]:
        return [value]

    def announce(self, flag: bool) -> None:
        return

    def announced(self) -> bool:
        return False

    def leave_to_leader(self, work: Callable[[], float]) -> Callable[[], float]:
        return work

    def sum(self, values: Sequence[float]) -> list[float]:
        return list(values)

    def close(self) -> None:
        return


ALONE: Site = LoneProcess()


def share_of(site: Site, shape: Sequence[int]) -> slice:
    """Return this process's elements of a tensor of this shape."""
    return site.share(math.prod(shape), math.prod(shape[1:]))


def elements_of(extent: Extent) -> slice:
    """Return a section's elements of its flattened tensor; for a shape, all."""
    return slice(extent.start, extent.stop) if isinstance(extent, Section) else slice(None)


def within_share(site: Site, section: Section) -> slice:
    """Return a section's elements in this process's share of its tensor."""
    return overlap(elements_of(section), share_of(site, section.shape))


def write_through_share(
    site: Site, tensors: Sequence[Tensor], section: Section, values: Tensor
) -> None:
    """Write a section into its tensor's share; if the share is a view, nothing else is copied."""
    share = site.read_all(tensors, (section.shape,))
    share[within_share(site, section)].copy_(values)
    site.write_all(tensors, (section.shape,), share)


def whole_of(site: Site, tensor: Tensor) -> Tensor:
    """Return a tensor that the site holds, for rank 0; see `Site.combine`."""
    is_ordinary = (
        type(tensor.data) is Tensor and tensor.layout is torch.strided and not tensor.is_quantized
    )
    if not hasattr(tensor, "to_local") and (tensor.numel() < FEW_VALUES or not is_ordinary):
        return tensor.data
    whole = site.combine(site.read(tensor, share_of(site, tensor.shape)), (tuple(tensor.shape),))
    return whole.view(tensor.shape) if site.is_leader else whole


def local_part(tensor: Tensor) -> Tensor:
    """Return this process's part of a tensor, as an ordinary tensor without a graph.

    `fully_shard` makes a `DTensor` of each parameter.
    """
    local: Tensor = tensor.to_local() if hasattr(tensor, "to_local") else tensor
    return local.data


def joined(tensors: Sequence[Tensor]) -> Tensor:
    """Return the elements of tensors in one vector; of a single one perhaps a view."""
    if _are_wrappers(tensors):
        plain = [
            torch.empty(tensor.numel(), dtype=tensor.dtype, device=tensor.device)
            for tensor in tensors
        ]
        tensors = [
            out.copy_(tensor.reshape(-1)) for out, tensor in zip(plain, tensors, strict=True)
        ]
    vector: Tensor = torch._C._nn.flatten_dense_tensors(list(tensors))
    return vector


def write_joined(tensors: Sequence[Tensor], values: Tensor) -> None:
    """Copy a vector like `joined(tensors)` to the tensors."""
    filled = [tensor for tensor in tensors if tensor.numel()]
    pieces = torch._C._nn.unflatten_dense_tensors(values, filled)
    if len(filled) > 1 and not _are_wrappers(filled):
        torch._foreach_copy_(filled, pieces)
        return
    for tensor, piece in zip(filled, pieces, strict=True):
        tensor.copy_(piece)


def _are_wrappers(tensors: Sequence[Tensor]) -> bool:
    """Return whether any is of a class that wraps other tensors, and may allow only copies."""
    return any(hasattr(kind, "__tensor_flatten__") for kind in set(map(type, tensors)))


def named_parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    """Return a model's parameters, the objects that its optimizer has, by each of their names."""
    for module in model.modules():
        reshard = getattr(module, "reshard", None)
        if callable(reshard):  # `fully_shard` leaves some parameters whole after evaluation
            reshard()
    named = model.named_parameters(remove_duplicate=False)
    return {plain_name(name): parameter for name, parameter in named}


def placed(whole: Tensor, like: Tensor | None) -> Tensor:
    """Return a tensor that all processes have, sharded like `like`; counters stay whole."""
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
    """Return a tensor as an ordinary one. Raises `ConfigError` if this process has only a part."""
    local = local_part(tensor)
    if local.shape != tensor.shape:
        raise ConfigError(
            "the model is sharded over several processes: call `gm.join(..., site=GROUP)` on each "
            "of them, with the process group that trains it"
        )
    return local


def is_same_memory(tensor: Tensor, view: Tensor) -> bool:
    """Return whether two tensors share memory, shape, type and device."""
    one, other = local_part(tensor), local_part(view)
    alike = one.device == other.device and one.dtype is other.dtype and one.shape == other.shape
    return alike and one.stride() == other.stride() and one.data_ptr() == other.data_ptr()


def described(error: BaseException) -> dict[str, Any]:
    """Return an error as JSON."""
    kinds = [kind.__name__ for kind in type(error).__mro__]
    plain = {name: value for name, value in vars(error).items() if isinstance(value, int | float)}
    return {"kinds": kinds, "text": str(error) or kinds[0], "about": json.loads(json.dumps(plain))}


def raisable(description: dict[str, Any] | None) -> GossamerError | None:
    """Return the error in a result of `described`, with the nearest type in `gossamer.errors`."""
    if description is None:
        return None
    for name in description["kinds"]:
        kind = getattr(gossamer.errors, name, None)
        if isinstance(kind, type) and issubclass(kind, GossamerError):
            error = kind.__new__(
                kind, description["text"]
            )  # some types make their text of other things
            vars(error).update(description["about"])
            return error
    return RunFailed(f"rank 0 of this site has ended: {description['text']}")
