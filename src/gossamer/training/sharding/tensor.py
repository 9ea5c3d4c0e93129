"""The handle of a sharded tensor, and PyTorch's operations on it.

Views cost nothing. Pointwise operations, `cat` and reductions of all elements run on the ranks,
after operands with another placement were moved; rank 0 waits only for moves and reductions. Plain
tensors may be operands too. Any other operation gathers its operands in rank 0, with a warning if
they are large.
"""

import math
import weakref
from collections.abc import Callable, Sequence
from functools import cache, reduce
from typing import Any, Self

import numpy as np
import torch
from torch import Tensor
from torch._ops import OpOverload
from torch.utils._pytree import tree_leaves, tree_map_only

from gossamer.core.tensors.host_memory import HUGE_PAGE_BYTES, returned_memory
from gossamer.core.tensors.values import raw_bytes
from gossamer.errors import ConfigError
from gossamer.notices import notify
from gossamer.training.sharding.group import (
    Handle,
    OnFirstRank,
    ShardGroup,
    Stored,
    on_ranks,
    uses_device,
)
from gossamer.training.sharding.placement import LocalShard, Placement

FEW_VALUES = 2048  # a new tensor of fewer, such as flags or counters, is a plain one
_MANY_VALUES = 1 << 22  # gathering more is worth a warning

_POINTWISE = {"copy_", "zero_", "fill_", "_to_copy"} | {
    f"{kind}_like" for kind in ("zeros", "ones", "full")
}
_NEW = {"new_empty": None, "new_zeros": 0, "new_ones": 1, "new_full": None}  # with their values
# Reductions that give their result when they are applied to the ranks' results again.
_REPEATABLE = {"sum", "any", "all", "max", "min", "amax", "amin", "linalg_vector_norm"}
_OF_MEMORY = ("device", "layout", "pin_memory", "memory_format", "non_blocking")  # each rank's own
_HOST = torch.device("cpu")


class _Values:
    """Stored values, which the ranks drop with the last handle of them."""

    def __init__(self, group: ShardGroup, stored: Stored) -> None:
        self.group = group
        self.key = stored.key
        self.placement = stored.shard.placement
        self.dtype = stored.shard.local.dtype
        self.device = stored.shard.local.device
        weakref.finalize(self, group.release, stored.key).atexit = False


class ShardedTensor(Tensor, Handle):
    """A contiguous tensor whose values lie on the ranks of a site; only the first one has it.

    Its device is the CPU, wherever the ranks keep their values.
    """

    _values_of: _Values
    _first: int  # its first element in `_values_of`
    _end: int

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    def __new__(cls, values: _Values, first: int, shape: Sequence[int]) -> Self:
        handle = Tensor._make_wrapper_subclass(cls, shape, dtype=values.dtype, device=_HOST)
        handle._values_of = values
        handle._first = first
        handle._end = first + math.prod(shape)
        return handle

    @property
    def group(self) -> ShardGroup:
        return self._values_of.group

    @property
    def placement(self) -> Placement:
        return self._values_of.placement.within(self._first, self._end)

    @property
    def reference(self) -> tuple[int, int, int]:
        """See `ShardGroup.shard`."""
        return self._values_of.key, self._first, self._end

    @property
    def is_in_host_memory(self) -> bool:
        """True unless the ranks keep the values on their devices."""
        return self._values_of.device.type == "cpu"

    def lies_like(self, other: Tensor) -> bool:
        """Return whether each element of `other` is on the same rank and device as this one's."""
        return (
            isinstance(other, ShardedTensor)
            and other.placement == self.placement
            and other._values_of.device == self._values_of.device
        )

    def __getitem__(self, index: Any) -> Tensor:
        if type(index) is not slice or index.step is not None or self.dim() != 1:
            return super().__getitem__(index)
        # The commonest view, in a tenth of the time of PyTorch's way to `_view`.
        start, stop, _ = index.indices(self._end - self._first)
        return ShardedTensor(self._values_of, self._first + start, (max(stop - start, 0),))

    def tolist(self) -> Any:
        return gathered(self).tolist()

    def __repr__(self) -> str:  # type: ignore[override]
        return f"ShardedTensor({list(self.shape)}, {self.dtype}, on {self.group.size} ranks)"

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls,
        op: OpOverload,
        types: object,
        args: Sequence[Any] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        named = dict(zip(_argument_names(op), args, strict=False))
        named |= kwargs or {}
        name = op.overloadpacket.__name__
        result: Any = NotImplemented
        if op.is_view:
            result = _view(op, named)
        elif named.get("device") not in (None, _HOST):
            pass
        elif op is torch.ops.aten.empty_like.default:
            like = named["self"]
            empty = posted(like.group, _allocate_like, like, named.get("dtype") or like.dtype)
            result = _reshaped(empty, like.shape)
        elif name in _POINTWISE or (torch.Tag.pointwise in op.tags and name != "equal"):
            result = _pointwise(op, named)
        elif name in _NEW:
            result = _new(named, named.get("fill_value", _NEW[name]))
        elif op is torch.ops.aten.cat.default:
            result = _concatenated(named)
        elif op is torch.ops.aten.mean.default:
            result = _mean(named)
        else:
            result = _reduced(op, named)
        if result is NotImplemented:
            return _in_first_process(op, named)
        return result


def call(
    group: ShardGroup, function: Callable[..., LocalShard | None], *args: Any
) -> ShardedTensor:
    """Return a flat handle of the shards that an `on_ranks` function returns on the ranks."""
    return _handle(group, group.call(function, *args))


def posted(
    group: ShardGroup, function: Callable[..., LocalShard | None], *args: Any
) -> ShardedTensor:
    """Return a handle as `call` does, without waiting for the ranks; see `ShardGroup.post`."""
    stored = group.post(function, *args)
    assert stored is not None
    return _handle(group, stored)


def _handle(group: ShardGroup, stored: Stored) -> ShardedTensor:
    return ShardedTensor(_Values(group, stored), 0, (stored.shard.placement.numel,))


def adopted(group: ShardGroup, shard: LocalShard) -> Tensor:
    """Return a flat handle of the ranks' own tensors on rank 0, and its own on the others.

    All ranks call it, as `ShardGroup.store` says.
    """
    stored = group.store(shard)
    return shard.local if group.rank else _handle(group, stored)


def new_sharded(group: ShardGroup, placement: Placement, dtype: torch.dtype) -> ShardedTensor:
    """Return a flat tensor without values yet, on each rank's `ShardGroup.device`."""
    return posted(group, _allocate, placement, dtype, None)


def placed(group: ShardGroup, values: Tensor, placement: Placement) -> ShardedTensor:
    """Return plain or sharded `values` with this placement: themselves, or a copy."""
    if isinstance(values, ShardedTensor) and values.placement == placement:
        return values
    target = new_sharded(group, placement, values.dtype)
    group.transfer([(_argument(values), target)])
    return _reshaped(target, values.shape)


def gathered(values: Tensor) -> Tensor:
    """Return a sharded tensor's values as a plain one in host memory; any other as it is."""
    if not isinstance(values, ShardedTensor):
        return values
    whole = torch.empty(values.shape, dtype=values.dtype, device="cpu")
    if whole.numel() > FEW_VALUES:
        values.group.transfer([(values, _argument(whole))])
    elif whole.numel():  # few fit into the replies
        placement = values.placement
        owners = np.repeat(placement.ranks, placement.lengths * whole.element_size())
        by_rank = bytes.fromhex("".join(values.group.call(_own_bytes, values)))
        raw_bytes(whole).numpy()[owners.argsort(kind="stable")] = np.frombuffer(by_rank, np.uint8)
    return whole


def copy_all(pairs: Sequence[tuple[Tensor, Tensor]]) -> None:
    """Copy each source to its target of the same shape; to sharded ones in one command."""
    sharded: list[tuple[Tensor, ShardedTensor]] = []
    for source, target in pairs:
        if isinstance(target, ShardedTensor) and _form(source) == _form(target):
            sharded.append((source, target))
        else:
            target.copy_(source)
    if not sharded:
        return
    group = sharded[0][1].group
    if all(target.lies_like(source) for source, target in sharded):
        group.post(_copy, sharded)
    else:
        group.transfer([(_argument(source), target) for source, target in sharded])


def _form(values: Tensor) -> tuple[torch.Size, torch.dtype]:
    return values.shape, values.dtype


def _reshaped(values: ShardedTensor, shape: Sequence[int]) -> ShardedTensor:
    return ShardedTensor(values._values_of, values._first, shape)


def _argument(values: Tensor) -> ShardedTensor | OnFirstRank:
    """Return a tensor as the argument of a call; a contiguous one is not copied."""
    if isinstance(values, ShardedTensor):
        return values
    return OnFirstRank(values.detach().contiguous().view(-1))


# ---------------------------------------------------------------------------------- operations


def _view(op: OpOverload, named: dict[str, Any]) -> Any:
    """Return a view, whose shape and offset PyTorch works out on a tensor without storage."""
    base, *others = named.values()
    name = op.overloadpacket.__name__

    def handle(view: Tensor) -> ShardedTensor:
        if not view.is_contiguous() or view.dtype is not base.dtype:
            raise ConfigError(
                f"the method takes a view ({name}) with gaps or of another type, of a vector that "
                f"is divided over this site's ranks; only slices and reshaping are possible there"
            )
        offset = view.storage_offset() if view.numel() else 0
        return ShardedTensor(base._values_of, base._first + offset, view.shape)

    views = op(torch.empty(base.shape, dtype=base.dtype, device="meta"), *others)
    if isinstance(views, Tensor):
        return handle(views)
    return [handle(view) for view in views]


@cache
def _argument_names(op: OpOverload) -> list[str]:
    return [argument.name for argument in op._schema.arguments]


@cache
def _written_names(op: OpOverload) -> list[str]:
    return [a.name for a in op._schema.arguments if a.alias_info and a.alias_info.is_write]


def _written(op: OpOverload, named: dict[str, Any]) -> list[Any]:
    """Return the arguments that an operation writes to."""
    values = [named[name] for name in _written_names(op)]
    if all(isinstance(value, Tensor) for value in values):
        return values
    return tree_leaves(values)


def _with_tensors(change: Callable[[Tensor], Tensor], named: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of an operation that takes no lists, with each tensor changed."""
    return {name: change(v) if isinstance(v, Tensor) else v for name, v in named.items()}


def _pointwise(op: OpOverload, named: dict[str, Any]) -> Any:
    written = _written(op, named)
    tensors = [value for value in named.values() if isinstance(value, Tensor)]
    sharded = (t for t in tensors if isinstance(t, ShardedTensor) and t.numel() > 1)
    like = written[0] if written else next(sharded, None)
    if not isinstance(like, ShardedTensor) or len(op._schema.returns) != 1:
        return NotImplemented
    broadcast = (t for t in tensors if t.shape != like.shape)
    if any(t.numel() != 1 or t.dim() > like.dim() for t in broadcast):
        return NotImplemented
    group = like.group
    placement = like.placement

    def operand(value: Tensor) -> Tensor:
        if value.shape == like.shape:
            return placed(group, value, placement)
        return gathered(value).reshape(value.shape[:1])

    if op is torch.ops.aten.copy_.default and named["src"].shape == like.shape:
        source = named["src"]
        if source.dtype is like.dtype and getattr(source, "placement", None) != placement:
            group.transfer([(_argument(source), like)])  # without a copy between
            return like
    operands = _with_tensors(operand, _for_ranks(named))
    if written:
        group.post(_apply, str(op), operands, None)
        return like
    return _reshaped(posted(group, _apply, str(op), operands, like), like.shape)


def _for_ranks(named: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in named.items() if name not in _OF_MEMORY}


def _new(named: dict[str, Any], value: float | None) -> Tensor:
    """Return a new tensor: placed like one or several of `self`, or else by its rows."""
    like = named["self"]
    shape = named["size"]
    dtype = named.get("dtype") or like.dtype
    numel = math.prod(shape)
    is_multiple = like.numel() and numel and numel % like.numel() == 0
    if len(shape) == 1 and is_multiple:
        placement = Placement.joined([like.placement] * (numel // like.numel()))
    elif numel < FEW_VALUES:
        return torch.full(shape, value or 0, dtype=dtype, device="cpu")
    else:
        placement = Placement.by_rows(shape, like.group.size)
    return _reshaped(posted(like.group, _allocate, placement, dtype, value), shape)


def _concatenated(named: dict[str, Any]) -> Any:
    tensors = named["tensors"]
    if any(tensor.dim() != 1 for tensor in tensors):
        return NotImplemented
    group = next(tensor.group for tensor in tensors if isinstance(tensor, ShardedTensor))
    return posted(group, _concatenate, [_argument(tensor) for tensor in tensors])


def _mean(named: dict[str, Any]) -> Any:
    values = named["self"]
    dtype = named.get("dtype") or values.dtype
    if not dtype.is_floating_point:
        return NotImplemented
    total = values.sum(dtype=torch.promote_types(dtype, torch.float32))  # fp16 would overflow
    return total.div(values.numel()).to(dtype)


def _reduced(op: OpOverload, named: dict[str, Any]) -> Any:
    """Return a reduction of all elements, from one number of each rank."""
    name = op.overloadpacket.__name__
    values = named.get("self")
    is_pair = name in ("dot", "equal")
    is_repeatable = name in _REPEATABLE and named.get("ord") != 0
    is_known = is_pair or name == "aminmax" or is_repeatable
    is_whole = named.get("dim") in (None, []) and not named.get("keepdim")
    if not is_known or not is_whole:
        return NotImplemented
    if not isinstance(values, ShardedTensor) or not values.numel():
        return NotImplemented
    others = [v for key, v in named.items() if key != "self" and isinstance(v, Tensor)]
    num_others = 1 if is_pair else 0
    if len(others) != num_others or any(other.shape != values.shape for other in others):
        return NotImplemented
    group = values.group
    operands = _with_tensors(lambda t: placed(group, t, values.placement), named)
    results = [r for r in group.call(_reduce, str(op), operands) if r is not None]
    if name == "equal":
        return all(results)
    each = torch.stack(tree_leaves(results))
    return each.sum() if name == "dot" else op(**{**named, "self": each})


def _in_first_process(op: OpOverload, named: dict[str, Any]) -> Any:
    """Do an operation on gathered operands, and write back what it has changed."""
    handles = {id(v): v for v in tree_leaves(named) if isinstance(v, ShardedTensor)}
    if op is not torch.ops.aten.copy_.default and any(
        handle.numel() > _MANY_VALUES for handle in handles.values()
    ):
        _warn_of_gathering(op.overloadpacket.__name__)
    whole = {key: gathered(handle) for key, handle in handles.items()}
    result = op(**tree_map_only(ShardedTensor, lambda handle: whole[id(handle)], named))
    changed = {id(whole[id(v)]): v for v in _written(op, named) if id(v) in handles}
    for handle in changed.values():
        handle.group.transfer([(_argument(whole[id(handle)]), handle)])
    return tree_map_only(Tensor, lambda tensor: changed.get(id(tensor), tensor), result)


@cache
def _warn_of_gathering(name: str) -> None:
    notify(
        "operation_gathers",
        f"the method uses the operation {name!r}, which the ranks of a site cannot do each on its"
        f" own range; rank 0 gathers the whole vector for it, and needs that memory",
    )


# -------------------------------------------------------------------------------- on the ranks


def _empty(numel: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return a flat tensor without values; a large one on the host in `returned_memory`."""
    if device.type == "cpu" and numel * dtype.itemsize >= HUGE_PAGE_BYTES:
        return returned_memory(numel * dtype.itemsize).view(dtype)
    return torch.empty(numel, dtype=dtype, device=device)


@on_ranks
def _allocate_like(group: ShardGroup, like: LocalShard, dtype: torch.dtype) -> LocalShard:
    return LocalShard(like.placement, _empty(like.local.numel(), dtype, like.local.device))


@on_ranks
@uses_device
def _allocate(
    group: ShardGroup, placement: Placement, dtype: torch.dtype, value: float | None
) -> LocalShard:
    local = _empty(placement.local_numel(group.rank), dtype, group.device)
    if value is not None:
        local.fill_(value)
    return LocalShard(placement, local)


@on_ranks
def _copy(group: ShardGroup, pairs: Sequence[tuple[LocalShard, LocalShard]]) -> None:
    for source, target in pairs:
        target.local.copy_(source.local)


@on_ranks
def _own_bytes(group: ShardGroup, values: LocalShard) -> str:
    if not values.local.numel():
        return ""
    return raw_bytes(values.local.cpu()).numpy().tobytes().hex()


@on_ranks
@uses_device
def _concatenate(group: ShardGroup, shards: list[LocalShard]) -> LocalShard:
    parts = [shard.local.to(group.device) for shard in shards]
    dtype = reduce(torch.promote_types, {part.dtype for part in parts})
    local = torch.cat(parts, out=_empty(sum(part.numel() for part in parts), dtype, group.device))
    return LocalShard(Placement.joined(shard.placement for shard in shards), local)


def _run(name: str, named: dict[str, Any]) -> Any:
    """Run an operation, such as "aten.add.Tensor", on this rank's part of its arguments."""
    space, packet, overload = name.split(".")
    op: OpOverload = getattr(getattr(getattr(torch.ops, space), packet), overload)
    local = {key: v.local if isinstance(v, LocalShard) else v for key, v in named.items()}
    if packet != "copy_":  # a payload may still be in host memory
        tensors = [value for value in local.values() if isinstance(value, Tensor)]
        off_host = [tensor for tensor in tensors if not tensor.is_cpu]
        deciding = _written(op, local) or off_host or tensors
        device = deciding[0].device
        local = _with_tensors(lambda tensor: tensor.to(device), local)
    return op(**local)


@on_ranks
def _apply(
    group: ShardGroup, name: str, named: dict[str, Any], like: LocalShard | None
) -> LocalShard | None:
    result = _run(name, named)
    return None if like is None else LocalShard(like.placement, result)


@on_ranks
def _reduce(group: ShardGroup, name: str, named: dict[str, Any]) -> Any:
    if not named["self"].local.numel():
        return None
    return tree_map_only(Tensor, Tensor.cpu, _run(name, named))
