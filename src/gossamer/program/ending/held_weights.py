"""Finds the values that a program has given its trained weights after its loop.

By then a program may have cast, quantised or freed its model, or merged its adapters. So each
tensor is held in several ways, and the newest of these that is still usable counts.

`ModuleWatch` tells whether the model still has the modules that its saved weights belong to.
A program that folds one layer into another changes weights and modules together. Its new weights in
the saved model's old modules would be a model that it never had.
"""

import weakref
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Size, Tensor, nn
from torch.nn.parameter import is_lazy

from gossamer.comm.checks import checksum
from gossamer.core.tensors.values import is_finite
from gossamer.program.projections.trace import is_plain, shard_of
from gossamer.program.ranks.site import named_parameters
from gossamer.program.state.parameters import sampled
from gossamer.training.layout import plain_name

_ATTRIBUTE = "_gossamer_watch"


class Reading(NamedTuple):
    """One rank's tensors after the loop.

    Attributes:
        shards: the values by name, in host memory and in the dtypes that they were trained in.
        required: the names among them that a saved model must have; the others are buffers.
        flaw: why the weights cannot be used.
    """

    shards: dict[str, Tensor]
    required: Collection[str] = ()
    flaw: str = ""


class _Digest:
    """Recognises a tensor's values, also after a cast, by a sample and a checksum."""

    def __init__(self, values: Tensor) -> None:
        self._sample = sampled(values).to("cpu", copy=True)
        self._checksum = checksum(values.contiguous().view(-1))

    def is_of(self, values: Tensor) -> bool:
        sample = sampled(values).cpu()
        if sample.dtype == self._sample.dtype and sample.equal(self._sample):
            return checksum(values.contiguous().view(-1)) == self._checksum
        return _is_cast_of(sample, self._sample)


class Fingerprint:
    """Recognises the trained weights that a rank's model has now, without a copy of them."""

    def __init__(self, model: nn.Module, trained: Collection[str]) -> None:
        weights = _weights_of(model, trained)
        self._digests = {name: _Digest(values) for name, values in weights.items()}

    def is_of(self, model: nn.Module) -> bool:
        """Return whether a model has these weights."""
        weights = _weights_of(model, self._digests)
        return bool(weights) and all(self._digests[name].is_of(weights[name]) for name in weights)


class _Entry:
    """A parameter or buffer, as its module has it now, and a sample of it from the loop's end."""

    def __init__(self, members: Any, key: str) -> None:
        self._members = members  # outlives the module, and its place in the model
        self._key = key
        tensor = members[key]
        self.placement = _placement_of(tensor)
        self.dtype = tensor.dtype
        self._shape = _unpadded_shard(tensor).shape
        self._sample = sampled(_unpadded_shard(tensor)).to("cpu", copy=True)

    @property
    def requires_grad(self) -> bool:
        """True if the module's present tensor is trained."""
        tensor = self._members[self._key] if self._key in self._members else None  # noqa: SIM401
        return tensor is not None and tensor.requires_grad

    def values(self) -> Tensor | None:
        """Return this rank's shard as it is now; None if it is freed, quantised or reshaped."""
        if self._key not in self._members:
            return None
        return self._usable(self._members[self._key])

    def has_changed(self, values: Tensor) -> bool:
        """Return whether `values` differ from those at the loop's end by more than a cast."""
        return not _is_cast_of(sampled(values).cpu(), self._sample)

    def _usable(self, tensor: Tensor | None) -> Tensor | None:
        if tensor is None or is_shard(tensor) != (self.placement is not None):
            return None  # `fully_shard` leaves whole copies in a module after a forward pass
        shard = _unpadded_shard(tensor)
        is_alike = is_plain(shard) and shard.is_floating_point() == self.dtype.is_floating_point
        if not is_alike or shard.shape != self._shape:
            return None
        return None if _is_freed(shard) else shard.data


class _LastingEntry(_Entry):
    """An `_Entry` whose values outlast a cast or a replacement."""

    def __init__(self, members: Any, key: str) -> None:
        super().__init__(members, key)
        self._original = members[key]
        shard = _unpadded_shard(self._original).data
        # A cast replaces this memory. On a GPU the program may need it back.
        self._memory = shard if shard.is_cpu else None

    def values(self) -> Tensor | None:
        now = super().values()
        if now is None:
            now = self._usable(self._original)
        if now is None:
            return self._memory
        if self._memory is not None and _is_cast_of(now.cpu(), self._memory):
            return self._memory
        return now


class _TrainedEntry(_LastingEntry):
    """A `_LastingEntry` that also notices a change outside its sample."""

    def __init__(self, members: Any, key: str) -> None:
        super().__init__(members, key)
        self._digest = _Digest(_unpadded_shard(self._original).data)

    def has_changed(self, values: Tensor) -> bool:
        return not self._digest.is_of(values)

    def is_reset(self, values: Tensor) -> bool:
        """Return whether the program has set the whole tensor to zero."""
        return bool(self._sample.any()) and not values.to(self.dtype).any()


class HeldWeights:
    """A model's tensors from the end of its loop on, without a reference to the model itself.

    Args:
        trained: the names of the parameters that were trained.
    """

    def __init__(self, model: nn.Module, trained: Collection[str]) -> None:
        named_parameters(model)  # which makes `fully_shard` drop its whole copies
        self._trained: dict[str, _TrainedEntry] = {}
        self._frozen: dict[str, _Entry] = {}
        self._buffers: dict[str, _Entry] = {}
        for name, members, key in _members(model, "_parameters"):
            if name in trained:
                self._trained[name] = _TrainedEntry(members, key)
            else:
                self._frozen[name] = _Entry(members, key)
        for name, members, key in _members(model, "_buffers"):
            self._buffers[name] = _LastingEntry(members, key)
        entries = {**self._trained, **self._frozen, **self._buffers}
        self.placements = {
            name: entry.placement for name, entry in entries.items() if entry.placement is not None
        }
        """Where this rank's shards lie in the sharded tensors, by name."""

    def has_changed(self) -> bool:
        """Return whether a trained weight or a buffer differs by more than a cast."""
        return bool(_changed_of(self._trained) or _changed_of(self._buffers))

    def changes(self) -> dict[str, Tensor]:
        """Return the changed trained weights by name, and the frozen ones that go with them."""
        changed = _changed_of(self._trained)
        if not changed:
            return {}
        frozen = _changed_of(self._frozen)
        # Merging an adapter changes frozen matrices, and it would count twice, unless it is reset.
        is_merged = any(values.dim() > 1 for values in frozen.values())
        is_reset = any(self._trained[name].is_reset(values) for name, values in changed.items())
        if is_merged and not is_reset:
            return changed
        return changed | frozen

    def all_changes(self) -> dict[str, Tensor]:
        """Return all changed parameters by name, whether the loop has trained them or not.

        Those that were unfrozen since count in any case, as a sample would miss a few new rows.
        """
        unfrozen = {name: entry for name, entry in self._frozen.items() if entry.requires_grad}
        return _changed_of(self._trained | self._frozen) | _values_of(unfrozen)

    def read(self, changes: Mapping[str, Tensor]) -> Reading:
        """Return the `changes` together with all trained weights and the buffers."""
        weights = {**_values_of(self._trained), **changes}
        if gone := sorted(self._trained.keys() - weights.keys()):
            return Reading({}, flaw=f"{gone[0]!r} is freed, quantised or reshaped")
        entries = {**self._trained, **self._frozen, **self._buffers}
        shards = {
            name: values.to("cpu", entries[name].dtype)
            for name, values in (weights | _values_of(self._buffers)).items()
        }
        if broken := [name for name in changes if not is_finite(shards[name])]:
            return Reading({}, flaw=f"{broken[0]!r} is not finite")
        return Reading(shards, list(weights))


class Placement(NamedTuple):
    """The shape of a sharded tensor, and the index in it at which a rank's shard begins.

    ZeRO stage 3 shards the flattened tensor, so its index is a single number.
    """

    shape: torch.Size
    offsets: torch.Size


def is_shard(tensor: Tensor) -> bool:
    """Return whether a rank has only a part of a tensor, as by `fully_shard` or ZeRO stage 3."""
    return shard_of(tensor) is not tensor or getattr(tensor, "ds_tensor", None) is not None


def _placement_of(tensor: Any) -> Placement | None:
    if not is_shard(tensor):
        return None
    if hasattr(tensor, "ds_tensor"):
        start = dist.get_rank(tensor.ds_process_group) * tensor.ds_tensor.ds_numel
        return Placement(torch.Size(tensor.ds_shape), torch.Size([start]))
    return Placement(tensor.shape, tensor.__create_chunk_list__()[0].offsets)


def _unpadded_shard(tensor: Any) -> Tensor:
    if getattr(tensor, "ds_tensor", None) is None:
        return shard_of(tensor)
    placement = _placement_of(tensor)
    assert placement is not None
    shape, (start,) = placement
    unpadded: Tensor = tensor.ds_tensor[: max(0, shape.numel() - start)]
    return unpadded


def _is_freed(shard: Tensor) -> bool:
    return shard.numel() > 0 and shard.untyped_storage().nbytes() == 0


def _members(model: nn.Module, kind: str) -> Iterator[tuple[str, Any, str]]:
    """Yield the name, and the module's dict and key, of each ordinary parameter or buffer, once."""
    seen: set[int] = set()  # membership tests only
    for prefix, module in model.named_modules():
        members = getattr(module, kind)
        unsaved = getattr(module, "_non_persistent_buffers_set", ())
        for key, tensor in members.items():
            if tensor is None or id(tensor) in seen or key in unsaved:
                continue
            seen.add(id(tensor))
            if is_plain(shard_of(tensor)):
                yield plain_name(f"{prefix}.{key}".removeprefix(".")), members, key


def _weights_of(model: nn.Module, names: Collection[str]) -> dict[str, Tensor]:
    """Return this rank's shards of those named parameters that the model has."""
    named_parameters(model)  # which makes `fully_shard` drop its whole copies
    found = _members(model, "_parameters")
    shards = {name: _unpadded_shard(members[key]) for name, members, key in found if name in names}
    return {name: shard.data for name, shard in shards.items() if not _is_freed(shard)}


def _changed_of(entries: Mapping[str, _Entry]) -> dict[str, Tensor]:
    found = _values_of(entries)
    return {name: values for name, values in found.items() if entries[name].has_changed(values)}


def _values_of(entries: Mapping[str, _Entry]) -> dict[str, Tensor]:
    found = {name: entry.values() for name, entry in entries.items()}
    return {name: values for name, values in found.items() if values is not None}


def _is_cast_of(now: Tensor, before: Tensor) -> bool:
    """Return whether `now` is `before` in another dtype, perhaps by way of a 16-bit one."""
    if not now.is_floating_point():
        return now.equal(before.to(now.dtype))
    casts = (before.to(dtype).to(now.dtype) for dtype in (now.dtype, torch.half, torch.bfloat16))
    common = before.dtype if before.element_size() > 1 else torch.half  # float8 has no `equal`
    return any(cast.to(common).equal(now.to(common)) for cast in casts)


class ModuleChange(NamedTuple):
    """A module that was added, removed or replaced, or that has other parameters.

    Attributes:
        keeps_weights: it was quantised, or its adapter was merged. Neither writes a trained weight.
    """

    name: str
    keeps_weights: bool = False


class _Outline:
    """A module's submodules and parameters as they were, without a reference to any module."""

    def __init__(self, module: nn.Module) -> None:
        self._parameters = module._parameters  # this dict also identifies the module
        self._shapes = _shapes_of(module._parameters)
        children = _children_of(module._modules)
        self._children = {key: _Outline(child) for key, child in children.items()}
        parameters = [tensor for tensor in module.parameters() if not is_lazy(tensor)]
        has_base = any(tensor.dim() > 1 and not tensor.requires_grad for tensor in parameters)
        self._has_adapter = has_base and any(tensor.requires_grad for tensor in parameters)

    def changes(self, modules: Any, name: str) -> Iterator[ModuleChange]:
        """Yield the changes in and below this module, whose `_modules` are now `modules`."""
        if self._has_other_parameters():
            yield ModuleChange(name)
        children = _children_of(modules)
        for key in sorted({*self._children, *children}):
            path = f"{name}.{key}".removeprefix(".")
            before = self._children.get(key)
            now = children.get(key)
            if before is None or now is None:
                yield ModuleChange(path)
            elif before._is_of(now):
                yield from before.changes(now._modules, path)
            else:
                yield ModuleChange(path, _is_quantised(now) or before._is_merged_into(now))

    def _is_of(self, module: nn.Module) -> bool:
        return module._parameters is self._parameters

    def _contains(self, module: nn.Module) -> bool:
        return self._is_of(module) or any(c._contains(module) for c in self._children.values())

    def _is_merged_into(self, module: nn.Module) -> bool:
        """Return whether this was an adapter's layer, and `module` is its base or a new layer."""
        is_one_layer = bool(module._parameters) and not module._modules
        return self._has_adapter and (is_one_layer or self._contains(module))

    def _has_other_parameters(self) -> bool:
        shapes = _shapes_of(self._parameters)
        if shapes.keys() != self._shapes.keys():
            return True
        pairs = [(self._shapes[key], shapes[key]) for key in shapes]
        return any(before != now for before, now in pairs if before and now)


class _LastLook:
    """An attribute of a model that outlasts it for a moment, with its submodules.

    A weak reference reports a freed model too late for that. Holding the submodules from outside
    would keep a model in memory if they refer to it, as under `fully_shard`.
    """

    def __init__(self, modules: Any, look: Callable[[Any], None]) -> None:
        self.modules = modules
        self.look: Callable[[Any], None] | None = look

    def __del__(self) -> None:
        if self.look is not None:
            self.look(self.modules)

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, ()  # copies of the model are not watched, and need no Gossamer


class ModuleWatch:
    """Compares a model's modules with those that it has now, until it is freed.

    Args:
        name: of the model, among several.
        on_freed: called when the model is freed.
    """

    def __init__(self, model: nn.Module, name: str, on_freed: Callable[[], None]) -> None:
        self._name = name
        self._on_freed = on_freed
        self._outline = _Outline(model)
        self._last_changes: list[ModuleChange] = []
        last_look = _LastLook(model._modules, self._note_freed)
        vars(model)[_ATTRIBUTE] = last_look
        self._last_look = weakref.ref(last_look)

    def changes(self) -> list[ModuleChange]:
        """Return how the model's modules differ by now, or did when it was freed."""
        last_look = self._last_look()
        if last_look is None:
            return self._last_changes
        return list(self._outline.changes(last_look.modules, self._name))

    def close(self) -> None:
        """Stop watching."""
        last_look = self._last_look()
        if last_look is not None:
            last_look.look = None

    def _note_freed(self, modules: Any) -> None:
        with _untraced():  # the garbage collector may call this while another model is traced
            self._last_changes = list(self._outline.changes(modules, self._name))
        self._on_freed()


@contextmanager
def _untraced() -> Iterator[None]:
    """Suspend this thread's `torch.jit.trace`, which would record each look at a shape."""
    native: Any = torch._C  # its stubs lack the setter
    state = native._get_tracing_state()
    if state is None:
        yield
        return
    native._set_tracing_state(None)
    try:
        yield
    finally:
        native._set_tracing_state(state)


def _children_of(modules: Any) -> dict[str, nn.Module]:
    """Return a module's submodules by key, without the wrappers of `torch.compile`."""
    present = {key: child for key, child in modules.items() if child is not None}
    return {key: getattr(child, "_orig_mod", child) for key, child in present.items()}


def _shapes_of(parameters: Any) -> dict[str, Size | None]:
    """Return the shapes of a module's parameters by key; None of a freed or quantised one."""
    shapes: dict[str, Size | None] = {}
    for key, tensor in parameters.items():
        if tensor is not None and not is_lazy(tensor):
            has_values = tensor.is_floating_point() and tensor.numel() > 0
            shapes[key] = tensor.shape if has_values else None
    return shapes


def _is_quantised(module: nn.Module) -> bool:
    if type(module).__module__.startswith("torch.ao.nn.quantized"):  # which hide their weights
        return True
    tensors = [*module.parameters(recurse=False), *module.buffers(recurse=False)]
    matrices = [tensor for tensor in tensors if tensor.dim() > 1]
    return any(not matrix.is_floating_point() or matrix.element_size() == 1 for matrix in matrices)
