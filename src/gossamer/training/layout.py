"""The offset of each tensor in a replica's flat vector."""

import fnmatch
import threading
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from itertools import accumulate, pairwise
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor, nn

from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.host_memory import returned_memory
from gossamer.core.tensors.values import as_one_call
from gossamer.errors import ConfigError, nearest
from gossamer.training.sharding import ShardedTensor, copy_all
from gossamer.training.tensor_kinds import unusual_kind

# A few blocks fit a core's cache. Smaller ones would pass the GIL around more often, and from 1 MiB
# on a block's new memory would be fresh pages (`return_freed_memory`).
_FEW_SLICES = 3

BLOCK_VALUES = 7 << 15
# Each operation on a sharded block is a message to all ranks, and should have work for all.
SHARDED_BLOCKS = 32
SHARDED_BLOCK_VALUES = 1 << 21
DEVICE_BLOCK_VALUES = 1 << 26
"""The values that one kernel takes at most, which bounds the scratch memory on a device."""
_HUGE_PAGE_BYTES = 2 << 20
WRAPPED = ("_orig_mod", "_checkpoint_wrapped_module")
"""Names of a module inside what `torch.compile` and activation checkpointing put around it."""


@dataclass(frozen=True, slots=True)
class Slot:
    """One trainable tensor: name (its first, where tied), shape, offset in the flat vector."""

    name: str
    shape: tuple[int, ...]
    offset: int
    dtype: torch.dtype
    decay: bool  # weight decay applies (matrices), or not (vectors, scalars)
    aliases: tuple[str, ...] = ()  # its further names, where tied
    is_embedding: bool = False  # the weight of a `torch.nn.Embedding`

    @property
    def numel(self) -> int:
        return torch.Size(self.shape).numel()

    @property
    def end(self) -> int:
        return self.offset + self.numel

    def matches(self, pattern: str) -> bool:
        """Return whether a glob matches one of its names, or a module that it is in."""
        return any(
            fnmatch.fnmatchcase(name, glob)
            for name in (self.name, *self.aliases)
            for glob in (pattern, pattern + ".*")
        )


@dataclass(frozen=True)
class ParameterLayout:
    """Name, shape and offset of each trainable tensor in the flat vector.

    Tied weights appear once, frozen ones not at all. Tensors with weight decay come first and those
    without follow, each in the model's own order, so that an optimizer group is one slice.
    """

    slots: tuple[Slot, ...]
    frozen_bytes: int = field(default=0, compare=False)  # of the model's other parameters

    @property
    def is_mostly_frozen(self) -> bool:
        """True if the model's other parameters take more memory than the trained ones."""
        return self.frozen_bytes > self.numel * self.dtype.itemsize

    @classmethod
    def of(cls, model: nn.Module) -> ParameterLayout:
        """The layout of a model's trainable parameters.

        Raises `ConfigError` for a model with nothing to train, with complex or sparse weights, or
        with lazy tensors, whose shapes are not known yet.
        """
        _check_shapes_known(model)
        named = [(n, p) for n, p in model.named_parameters() if p.requires_grad]
        names: dict[nn.Parameter, list[str]] = {parameter: [] for _, parameter in named}
        for name, parameter in model.named_parameters(remove_duplicate=False):
            if parameter in names:
                names[parameter].append(name)
        if not named:
            raise ConfigError("the model has no trainable parameters; nothing can be trained")
        embeddings = embeddings_of(model)
        slots: list[Slot] = []
        offset = 0
        for name, parameter in named:
            _check_parameter(name, parameter)
        for decay in (True, False):
            for name, parameter in named:
                if (parameter.ndim >= 2) is not decay:
                    continue
                slot = Slot(
                    name,
                    tuple(parameter.shape),
                    offset,
                    parameter.dtype,
                    decay,
                    aliases=tuple(names[parameter][1:]),
                    is_embedding=parameter in embeddings,
                )
                slots.append(slot)
                offset = slot.end
        if offset == 0:
            raise ConfigError(
                "the model's trainable parameters are all empty; nothing can be trained"
            )
        frozen = (p for p in model.parameters() if p not in names and not nn.parameter.is_lazy(p))
        return cls(tuple(slots), sum(p.numel() * p.element_size() for p in frozen))

    @cached_property
    def numel(self) -> int:
        """P, the number of trainable parameters."""
        return self.slots[-1].end

    @cached_property
    def names(self) -> tuple[str, ...]:
        return tuple(slot.name for slot in self.slots)

    @cached_property
    def dtype(self) -> torch.dtype:
        """The dtype of the flat vector: fp32, or fp64 where a tensor of the model is."""
        wide = any(slot.dtype is torch.float64 for slot in self.slots)
        return torch.float64 if wide else torch.float32

    @cached_property
    def num_decayed(self) -> int:
        """The number of leading elements of the flat vector that have weight decay."""
        return max((slot.end for slot in self.slots if slot.decay), default=0)

    def views(self, flat: Tensor) -> dict[str, Tensor]:
        """Return each tensor by name, as a view of `flat` [P]."""
        return {s.name: flat[s.offset : s.end].view(s.shape) for s in self.slots}

    def slots_in(self, slices: Sequence[slice]) -> list[int]:
        """Return the indices of the slots that overlap any of these slices of the flat vector."""
        found: set[int] = set()
        for part in slices:
            start, stop, _ = part.indices(self.numel)
            first = bisect_right(self.slots, start, key=lambda slot: slot.end)
            last = bisect_left(self.slots, stop, key=lambda slot: slot.offset)
            found.update(range(first, last) if start < stop else ())
        return sorted(found)

    def ranges_in(self, slices: Iterable[slice]) -> Iterator[tuple[int, slice]]:
        """Yield each slot's index in these slices, with the tensor's elements that they cover."""
        for part in slices:
            for index in self.slots_in([part]):
                slot = self.slots[index]
                yield index, overlap(part, slice(slot.offset, slot.end))

    def select(self, patterns: Sequence[str]) -> tuple[slice, ...]:
        """The slices of the flat vector whose names match any of the globs, neighbours merged.

        A pattern also matches everything below a module: "layers.0" selects "layers.0.w.weight".
        A tied tensor has all of its names. Raises `ConfigError` for a pattern that matches nothing.
        """
        chosen: set[str] = set()
        for pattern in patterns:
            hits = [s.name for s in self.slots if s.matches(pattern)]
            if not hits:
                hint = nearest(pattern, _modules(self.names))
                raise ConfigError(f"subset pattern {pattern!r} matches no tensor; {hint}")
            chosen.update(hits)
        return merge(slice(s.offset, s.end) for s in self.slots if s.name in chosen)

    def fingerprint(self) -> list[tuple[str, list[int], str]]:
        """Return the names, shapes and dtypes that replicas must share to exchange anything."""
        return [(s.name, list(s.shape), str(s.dtype)) for s in self.slots]


@lru_cache(maxsize=1 << 14)  # a learner looks up all parameters in each step
def plain_name(name: str) -> str:
    """Return a tensor's name in the model without `WRAPPED`."""
    return ".".join(part for part in name.split(".") if part not in WRAPPED)


def embeddings_of(model: nn.Module) -> set[Tensor]:
    """Return the weights of a model's embeddings, whatever their names."""
    return {module.weight for module in model.modules() if isinstance(module, nn.Embedding)}


def part_of(model: nn.Module, path: str) -> Any:
    """Return a model's module or tensor by name; TorchScript has no `get_submodule`."""
    return attrgetter(path)(model) if path else model


def _modules(names: Iterable[str]) -> list[str]:
    """Return the likely targets of a pattern: tensors and modules down to the second level."""
    paths = [name.split(".") for name in names]
    return sorted({".".join(path[:depth]) for path in paths for depth in (1, 2)})


def _check_shapes_known(model: nn.Module) -> None:
    for kind, named in (("parameter", model.named_parameters()), ("buffer", model.named_buffers())):
        if name := next((name for name, tensor in named if nn.parameter.is_lazy(tensor)), None):
            raise ConfigError(
                f"{kind} {name!r} has no shape yet: run one batch through the model in the task's "
                f"`build` or before `gm.join`, or use a module that is not lazy"
            )


def _check_parameter(name: str, parameter: nn.Parameter) -> None:
    if not parameter.is_floating_point():
        raise ConfigError(
            f"parameter {name!r} is {parameter.dtype}; floats expected: keep it as "
            f"`torch.view_as_real(...)`, and use `torch.view_as_complex` in `forward`"
        )
    # A subclass that wraps a dense tensor may allow copies; its user finds out.
    kind = unusual_kind(parameter)
    if kind and not hasattr(parameter, "__tensor_flatten__"):
        raise ConfigError(
            f"parameter {name!r} is {kind}, and trained parameters must be dense: train its values "
            f"as a dense parameter, and build the tensor from them in `forward`"
        )


def merge(slices: Iterable[slice]) -> tuple[slice, ...]:
    """Return ascending slices with adjacent ones joined."""
    merged: list[slice] = []
    for piece in slices:
        if merged and merged[-1].stop == piece.start:
            merged[-1] = slice(merged[-1].start, piece.stop)
        elif piece.stop > piece.start:
            merged.append(piece)
    return tuple(merged)


def length_of(slices: Iterable[slice]) -> int:
    """Return the number of values in slices that do not overlap."""
    return sum(part.stop - part.start for part in slices)


def overlap(part: slice, held: slice) -> slice:
    """Return the elements of `part` that lie in the range `held`, counted from its start."""
    ends = (min(max(end, held.start), held.stop) - held.start for end in (part.start, part.stop))
    return slice(*ends)


def cut_slices(slices: Sequence[slice], sizes: Iterable[int]) -> list[tuple[slice, ...]]:
    """Divide slices, in their order, into groups with at most these numbers of values."""
    left = list(reversed(slices))
    groups = []
    for size in sizes:
        group = []
        room = size
        while left and room:
            piece = left.pop()
            stop = min(piece.stop, piece.start + room)
            group.append(slice(piece.start, stop))
            room -= stop - piece.start
            if stop < piece.stop:
                left.append(slice(stop, piece.stop))
        groups.append(tuple(group))
    return groups


def new_like(values: Tensor, dtype: torch.dtype | None = None) -> Tensor:
    """Return `torch.empty_like(values)`; for a large one on the host, in `returned_memory`."""
    dtype = dtype or values.dtype
    num_bytes = values.numel() * dtype.itemsize
    if type(values) is not Tensor:
        return torch.empty_like(values, dtype=dtype)
    if num_bytes < _HUGE_PAGE_BYTES or not values.is_cpu:
        return values.new_empty(values.shape, dtype=dtype)  # without the strides of an expanded one
    return returned_memory(num_bytes).view(dtype).view(values.shape)


def copy_of(vector: Tensor) -> Tensor:
    """Return a copy of a vector, in the memory of `new_like`."""
    return new_like(vector).copy_(vector)


def views_of(flat: Tensor, slices: Sequence[slice]) -> Sequence[Tensor]:
    """Return `flat[piece]` for each slice; many ascending ones take one call of PyTorch."""
    if len(slices) > _FEW_SLICES and type(flat) is Tensor:
        ends = [0, *(end for piece in slices for end in (piece.start, piece.stop)), len(flat)]
        sizes = [stop - start for start, stop in pairwise(ends)]
        if min(sizes) >= 0:
            return flat.split_with_sizes(sizes)[1::2]
    return [flat[piece] for piece in slices]


def gather(flat: Tensor, slices: Sequence[slice], out: Tensor | None = None) -> Tensor:
    """The selected elements of `flat`, contiguous, in `out` or a tensor of their own."""
    if flat.is_meta:  # nothing to copy, and torch works out shapes at length
        return torch.empty(length_of(slices), dtype=flat.dtype, device="meta")
    parts = list(views_of(flat, slices))
    if out is not None:
        return torch.cat(parts, out=out)
    return concatenated(parts) if parts else flat.new_empty(0)


def concatenated(parts: Sequence[Tensor]) -> Tensor:
    """Return `torch.cat(parts)` of vectors of one type; a large one in `returned_memory`."""
    first = parts[0]
    num_bytes = sum(part.numel() for part in parts) * first.itemsize
    if type(first) is not Tensor or not first.is_cpu or num_bytes < _HUGE_PAGE_BYTES:
        return torch.cat(list(parts))
    return torch.cat(list(parts), out=returned_memory(num_bytes).view(first.dtype))


def in_one_piece(parts: Sequence[Tensor]) -> Tensor:
    """Return the values that `concatenated` gives, only to be read: a single part as it is."""
    return parts[0] if len(parts) == 1 else concatenated(parts)


@contextmanager
def as_one_piece(parts: Sequence[Tensor]) -> Iterator[Tensor]:
    """Yield `in_one_piece`, whose changes reach the parts."""
    values = in_one_piece(parts)
    yield values
    if len(parts) > 1:
        torch._foreach_copy_(list(parts), torch.split(values, [part.numel() for part in parts]))


@as_one_call
def scatter(flat: Tensor, slices: Sequence[slice], values: Tensor) -> None:
    """Write `values`, as `gather` gave them, back to their slices of `flat`."""
    if flat.is_meta:
        return
    if isinstance(flat, ShardedTensor):
        copy_all([(part, own) for own, part in paired(flat, slices, values)])
        return
    has_many_small_slices = len(slices) > _FEW_SLICES and values.numel() <= BLOCK_VALUES
    if has_many_small_slices and type(values) is Tensor:
        # One call, as each takes the interpreter's lock; it is too short to need heartbeats.
        parts = [part for _, part in pieces_in(slices, values)]
        torch._foreach_copy_(list(views_of(flat, slices)), parts)
        return
    for own, part in paired(flat, slices, values):
        own.copy_(part)


@as_one_call
def subtract_from_(flat: Tensor, slices: Sequence[slice], values: Tensor) -> Tensor:
    """Overwrite `values` with `gather(flat, slices) - values`, and return them."""
    if not has_blocks(values):  # few operations count for more than a copy
        return torch.sub(gather(flat, slices), values, out=values)
    for own, part in paired(flat, slices, values):
        torch.sub(own, part, out=part)
    return values


@as_one_call
def add_to_(flat: Tensor, slices: Sequence[slice], values: Tensor) -> None:
    """Add `values`, as `gather` gave them, to their slices of `flat`."""
    if isinstance(flat, ShardedTensor):  # few operations count for more than a copy
        scatter(flat, slices, gather(flat, slices).add_(values))
        return
    for own, part in paired(flat, slices, values):
        own.add_(part)


def has_blocks(vector: Tensor) -> bool:
    """Return whether a vector is in this process's host memory, and too long for the cache."""
    return vector.numel() > BLOCK_VALUES and type(vector) is Tensor and vector.is_cpu


def blocks_of(*vectors: Tensor) -> Iterator[tuple[Tensor, ...]]:
    """Yield matching views of vectors of equal length, block by block.

    Arithmetic in several passes then reads each block from memory once, and its temporaries have
    the size of a block. On large models that halves the time. Each block is a heartbeat.
    """
    size = BLOCK_VALUES
    is_sharded = any(isinstance(vector, ShardedTensor) for vector in vectors)
    if not is_sharded and not any(vector.is_cpu for vector in vectors):
        size = DEVICE_BLOCK_VALUES
    elif is_sharded or not vectors[0].is_cpu:  # a full device must have room for the host's blocks
        size = max(SHARDED_BLOCK_VALUES, -(-vectors[0].numel() // SHARDED_BLOCKS))
    if vectors[0].numel() <= size:
        yield vectors
        return
    for blocks in zip(*(torch.split(vector, size) for vector in vectors), strict=True):
        yield blocks
        beat()


def temporary(block: Tensor, number: int = 0, dtype: torch.dtype | None = None) -> Tensor | None:
    """Return memory like a block, for `out=`; None where PyTorch should allocate it.

    It is this thread's same memory for each `number` and type, so use it before other code does.
    glibc would give each block other memory, which is not in the cache and fragments the heap.
    """
    is_long = BLOCK_VALUES // 4 < block.numel() <= BLOCK_VALUES
    if not is_long or type(block) is not Tensor or not block.is_cpu:
        return None
    memory = _temporary(threading.get_ident(), number, dtype or block.dtype, BLOCK_VALUES)
    return memory if block.shape == memory.shape else memory[: block.numel()].view(block.shape)


def converted(block: Tensor, dtype: torch.dtype, number: int = 0) -> Tensor:
    """Return a copy of a block in this type, in the memory of `temporary`."""
    memory = temporary(block, number, dtype)
    return block.to(dtype, copy=True) if memory is None else memory.copy_(block)


@lru_cache(maxsize=8)
def _temporary(thread: int, number: int, dtype: torch.dtype, numel: int) -> Tensor:
    with torch.inference_mode(False):  # or it could not be written to outside of a user's block
        return torch.empty(numel, dtype=dtype, device="cpu")


def paired(
    flat: Tensor, slices: Sequence[slice], gathered: Tensor
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield each slice's view of `flat` and of `gathered`; each is a heartbeat."""
    for own, (_, part) in zip(views_of(flat, slices), pieces_in(slices, gathered), strict=True):
        yield own, part
        beat()


def pieces_in(slices: Sequence[slice], gathered: Tensor) -> Iterator[tuple[slice, Tensor]]:
    """Yield each slice with its view of a vector that `gather` has made of them."""
    ends = list(accumulate(piece.stop - piece.start for piece in slices))
    if len(slices) > _FEW_SLICES and type(gathered) is Tensor:
        return zip(slices, gathered.tensor_split(ends)[:-1], strict=True)
    return zip(slices, (gathered[start:stop] for start, stop in pairwise([0, *ends])), strict=True)
