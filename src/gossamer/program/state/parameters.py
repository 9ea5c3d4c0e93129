"""Lets training methods work on any user's model, by copying it from and to flat vectors.

Training methods compute on one flat vector, while the user's model may be sharded, on any device,
and of lower precision. Each rank keeps its *share* (some rows) of every parameter in a local flat
vector. A *slot* is a parameter's entry in the vector's layout, and is named by its index.
"""

import itertools
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn

from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.host_memory import inherited, private
from gossamer.core.tensors.streams import queue_copy, used_here
from gossamer.core.tensors.values import as_one_call
from gossamer.errors import ConfigError
from gossamer.program.ranks.site import (
    Extent,
    Section,
    Shapes,
    Site,
    is_same_memory,
    local_part,
    named_parameters,
    share_of,
    whole_of,
)
from gossamer.program.state.state_device import (
    ANYWHERE,
    StatePlace,
    choose_state_device,
    measured_state_device,
)
from gossamer.program.state.wrappers import WithOutside, unwrapped
from gossamer.runtime.identity.description import describe, frozen_checksum
from gossamer.runtime.identity.weights import totals_of
from gossamer.training.devices import to_device
from gossamer.training.layout import (
    ParameterLayout,
    Slot,
    blocks_of,
    converted,
    merge,
    new_like,
    plain_name,
)
from gossamer.training.model.buffers import BufferLayout
from gossamer.training.tensor_kinds import overlapping
from gossamer.training.turn import BufferWrite

MasterWeights = Callable[[], Mapping[str, Tensor]]
Slots = Collection[int] | None
"""Some parameters, by their indices in `ParameterLayout.slots`; None: all."""
_Link = tuple[Any, str, object]  # a module's `_modules` or `_parameters`, a key, and its value

SAMPLED = 256  # values of each parameter that checks compare


class ParameterPart(NamedTuple):
    """A whole parameter, or the range of its elements that lies in given flat-vector slices.

    A parameter is split if it spans fragments, the parts of the model that are merged separately.
    """

    slot: int
    extent: Extent
    numel: int  # on all ranks together


def shapes_of(parts: Sequence[ParameterPart]) -> Shapes:
    """Return each part's shape, or its `Section` (element range), as `Site` methods take them."""
    return tuple([part.extent for part in parts])


class UserParameters:
    """Copies a model's parameters and buffers from and to this rank's flat vectors.

    In a site of one process, parameters on the CPU become views of the flat vector if they have its
    dtype, are contiguous, and share no memory. The parameter objects stay, so optimizers keep
    working. The user may move or cast the model later, or replace its parameters: they are looked
    up each time.

    Each rank of a site has one, and calls the same methods in the same order. A *slot* is a
    parameter's index in the layout.

    Attributes:
        model, runnable: the module to read, write and save, and the one to call; usually the same.
        flat: this rank's shards of the parameters, concatenated.
        pieces, sizes: the view of `flat` for each slot, and its length.
        whole: the flat vector of all ranks together; see `Site.combine`.
        device, device_note: where the flat vectors are, and why; see `choose_state_device`.
        withheld: slots that `give` does not overwrite; see `CopyCheck`.
        masks: the names of the buffers that are masks, as of pruning. Their mean is no mask.
        own_buffers: the names of those that `OwnBufferSearch` has found.
        holds_own: merges leave both kinds alone, as from the first step until the final model.
        num_buffer_loads: counts the writes to the model's buffers.
    """

    _makes_views = True

    def __init__(
        self,
        model: nn.Module,
        master_weights: MasterWeights | None,
        site: Site,
        place: StatePlace = ANYWHERE,
    ) -> None:
        self.model = model if isinstance(model, WithOutside) else unwrapped(model, site)
        self.runnable = self.model
        self._master_weights = master_weights
        self._site = site
        self.withheld: set[int] = set()
        self.layout = _common_layout(self.model, site)
        self._buffers = BufferLayout.of(self.model)
        self.buffer_sizes = self._buffers.sizes
        self.names = frozenset((*self.layout.names, *self._buffers.names))
        _check_buffers(self._buffers)
        self.masks = self._buffers.masks([slot.shape for slot in self.layout.slots])
        self.own_buffers: set[str] = set()
        self.holds_own = False
        self.num_buffer_loads = 0
        sharing = _sharing_memory(self.model, self.layout.names, self._buffers.names)
        self._by_slot: dict[int, Tensor] = {}  # the parameters, as they were last looked up
        self._paths: list[_Link] = []  # from the model to them; see `tensors`
        self._is_users = True  # see `in_use`
        self._are_slots_current = False
        self.shapes = tuple(slot.shape for slot in self.layout.slots)
        shares = [share_of(site, shape) for shape in self.shapes]
        self.sizes = [share.stop - share.start for share in shares]
        self._offsets = list(itertools.accumulate(self.sizes, initial=0))
        numel = self._offsets[-1]
        dtype = self.layout.dtype
        self.device, self.device_note = choose_state_device(
            place, self._stepped(), numel * dtype.itemsize, site
        )
        self._place = place
        self.flat = new_like(torch.empty((), dtype=dtype, device=self.device).expand(numel))
        inherited(self.flat)  # the model may become a view of it
        self.pieces = self._split(self.flat)
        self.whole = site.combine(self.flat, self.shapes, sets_device=True)
        small = self.device if site.size == 1 else "cpu"  # as the method sees `whole`
        self.floats = torch.empty(self._buffers.num_floats, dtype=self._buffers.dtype, device=small)
        self.integers = self.floats.new_empty(self._buffers.num_integers, dtype=torch.int64)
        # Parameters are copied only in `read`: a Trainer may yet freeze them, and add an adapter.
        self.take_buffers()
        self._views = WeakValueDictionary[str, Any]()  # arrays, which live while a tensor uses them
        for slot, parameter in self._parameters().items():
            if hasattr(parameter, "device_mesh"):
                site.read(parameter)  # which refuses a sharding that does not fit the site
            name = self.layout.slots[slot].name
            if self._makes_views and site.size == 1 and name not in sharing:
                self._make_view(name, parameter, self.pieces[slot])

    def _make_view(self, name: str, parameter: Tensor, flat: Tensor) -> None:
        """Move a parameter's values into `flat`, its range of the flat vector, if they fit."""
        is_plain = isinstance(parameter, nn.Parameter) and type(parameter.data) is Tensor
        is_on_cpu = parameter.is_cpu and flat.is_cpu
        fits = is_on_cpu and parameter.dtype is flat.dtype
        if is_plain and fits and parameter.is_contiguous():
            flat.copy_(parameter.detach().view(-1))
            # Through NumPy, as libraries that save models treat a shared storage as tied.
            array = flat.numpy()
            self._views[name] = array
            parameter.data = torch.from_numpy(array).view(parameter.shape)

    def _stepped(self) -> list[Tensor]:
        """Return the tensors that the optimizer updates; the flat vector is best kept nearby."""
        return [weight for weight in self.model.parameters() if weight.requires_grad]

    @property
    def may_stream(self) -> bool:
        """True if the vectors are on the host only to leave room on the model's one device."""
        place = self._place
        is_wanted = place.state_on == "auto" and place.allowed != "nothing"
        if not is_wanted or not self.flat.is_cpu:
            return False
        tensors = *self.tensors().values(), *self.master_tensors().values()
        device, *others = {tensor.device for tensor in tensors}
        return device.type == "cuda" and not others

    @property
    def may_move(self) -> bool:
        """True if the vectors belong on the model's device, unless the steps need its memory."""
        return self._place.allowed == "state" and self.may_stream

    def move_if_room(self) -> bool:
        """Move the flat vectors to the model's device if all ranks have room; return whether so."""
        site = self._site
        wanted = self.tensors()[0].device if self.may_move else None
        self.device, self.device_note = measured_state_device(
            self._place, wanted, self.flat.nbytes, site
        )
        if self.device == self.flat.device:
            return False
        self.flat = to_device(self.flat, self.device)
        self.pieces = self._split(self.flat)
        self.whole = site.combine(self.flat, self.shapes, sets_device=True)
        if site.size == 1:
            self.floats = to_device(self.floats, self.device)
            self.integers = to_device(self.integers, self.device)
        return True

    def read(self) -> None:
        """Copy all of the model's parameters and buffers to the flat vectors, as at the start."""
        if not self._views:  # also if a Trainer has moved the model to its device since
            private(self.flat, surely=True)
        self.read_exactly()
        self.take_buffers()

    def read_exactly(self, slots: Slots = None) -> None:
        """Copy the selected parameters to the flat vector, which loses its extra digits there."""
        for slot, parameter in self._parameters(slots).items():
            self.pieces[slot].copy_(self._site.read(parameter))

    def _split(self, vector: Tensor) -> Sequence[Tensor]:
        """Return a view for each parameter of a vector that is laid out like `flat`."""
        return vector.tensor_split(self._offsets[1:-1])

    def is_view(self, tensor: Tensor, index: int) -> bool:
        """Return whether `tensor` is a view of the flat vector's range for parameter `index`.

        It must be cheap, as it may be called in each step.
        """
        flat = self.flat
        return (
            self._site.size == 1
            and type(tensor) is nn.Parameter
            and tensor.is_cpu
            and flat.is_cpu
            and tensor.dtype is flat.dtype
            and tensor.is_contiguous()
            and tensor.data_ptr() == flat.data_ptr() + self._offsets[index] * flat.itemsize
        )

    def _parameters(self, slots: Slots = None) -> dict[int, Tensor]:
        """Return the model's current parameters at `slots` (None: all), by layout index.

        Raises `ConfigError` if their names, shapes or ties have changed since `gm.join`.
        """
        chosen = range(len(self.shapes)) if slots is None else sorted(slots)
        if chosen and not self._are_slots_current:
            self._look_up()
        return {slot: self._by_slot[slot] for slot in chosen}

    @contextmanager
    def in_use(self, *, by_user: bool) -> Iterator[None]:
        """Declare whether user code, which may replace parameters, can run within the block.

        If it cannot, the model's parameters are looked up once and cached for the block.
        """
        was_users = self._is_users
        self._is_users = by_user
        self._are_slots_current = False
        try:
            yield
        finally:
            self._is_users = was_users
            self._are_slots_current = False

    @as_one_call
    def tensors(self) -> Mapping[int, Tensor]:
        """Return the model's parameters by layout index; cached until one is replaced."""
        replaced = [
            name
            for members, name, member in self._paths
            if name not in members or members[name] is not member
        ]
        if (
            replaced
            or not self._paths
            or tuple([tensor.shape for tensor in self._by_slot.values()]) != self.shapes
        ):
            self._look_up()
            self._paths = _paths_to(set(map(id, self._by_slot.values())), self.model, {})
        return self._by_slot

    def _look_up(self) -> None:
        """Find each parameter in the model again. Raises `ConfigError` if the layout differs."""
        named = named_parameters(self.model)
        for index, slot in enumerate(self.layout.slots):
            tensor = named.get(slot.name)
            for name in (slot.name, *slot.aliases):
                _check_parameter(name, named.pop(name, None), slot, tensor)
            assert tensor is not None
            self._by_slot[index] = tensor
        for name, parameter in named.items():
            if parameter.requires_grad:
                raise _changed(name, "was frozen and is trained now")
        self._are_slots_current = not self._is_users

    def _sources(self, slots: Slots) -> Iterator[tuple[int, Tensor, bool]]:
        """Yield `(index, tensor, is_master)` of the tensor that is optimized for each parameter.

        That tensor is the parameter's master weight if it has one, and else the parameter itself.
        Parameters that are views of the flat vector need no copy, and are left out.
        """
        wants_any = slots is None or slots
        masters = self.master_tensors() if wants_any else {}
        for slot, parameter in self._parameters(slots).items():
            if slot in masters or not self.is_view(parameter, slot):
                yield slot, masters.get(slot, parameter), slot in masters

    def parts_in(self, slices: Sequence[slice]) -> list[ParameterPart]:
        """Return the whole or partial parameters that lie in these slices of the flat vector."""
        parts = []
        for slot, elements in self.layout.ranges_in(slices):
            shape = self.shapes[slot]
            numel = elements.stop - elements.start
            is_whole = numel == self.layout.slots[slot].numel
            extent = shape if is_whole else Section(shape, elements.start, elements.stop)
            parts.append(ParameterPart(slot, extent, numel))
        return parts

    def update(
        self,
        slots: Sequence[int],
        shapes: Shapes,
        sources: Sequence[Tensor],
        shares: Tensor,
        *,
        replaces: bool,
    ) -> None:
        """Add `shares` to the `sources` in place, or with `replaces` overwrite them.

        Args:
            slots: the parameters' indices in the layout.
            shapes: each parameter's shape, or the range of its elements that is updated.
            sources: these parameters, or their master weights; the model gets the result too.
            shares: this rank's shards of the values, concatenated.
        """
        now = self._site.read_all(sources, shapes)
        for block, part in blocks_of(now, shares):
            (block.copy_ if replaces else block.add_)(queue_copy(part, block.device))
        self._site.write_all(sources, shapes, now)
        if sources[0] is not self._by_slot[slots[0]]:
            self._follow_masters(slots, shapes, now)

    def _follow_masters(self, slots: Sequence[int], shapes: Shapes, shares: Tensor) -> None:
        """Copy new master weights (this rank's concatenated shards) to the model's parameters."""
        self._site.write_all([self._by_slot[slot] for slot in slots], shapes, shares)

    def drop_stale_copies(self) -> None:
        """Discard cached copies of the weights after a write, so the next forward pass sees it.

        It does nothing here; the subclass for DeepSpeed overrides it.
        """

    def master_tensors(self) -> dict[int, Tensor]:
        """Return the master weights (the optimizer's copies of parameters), by layout index.

        Raises `ConfigError` for one that matches no trained parameter, or is not floating-point.
        """
        if self._master_weights is None:
            return {}
        found = {}
        known = {slot.name: (index, slot) for index, slot in enumerate(self.layout.slots)}
        for given, copy in self._master_weights().items():
            name = plain_name(given)
            is_known = name in known and known[name][1].numel == copy.numel()
            if not is_known or not copy.is_floating_point():
                raise ConfigError(
                    f"master_weights: {given!r}, {copy.numel()} values of {copy.dtype}, is no "
                    f"floating-point copy of a trained parameter; the names are those of "
                    f"`model.named_parameters()`"
                )
            found[known[name][0]] = copy
        return found

    def is_shared(self) -> bool:
        """Return whether all of the model's parameters are views of the flat vector."""
        return self._site.size == 1 and all(
            is_same_memory(tensor, self.pieces[slot].view(tensor.shape))
            for slot, tensor in self._parameters().items()
        )

    @as_one_call
    def frozen(self) -> list[int]:
        """Return the layout indices of the parameters that have been frozen since `gm.join`."""
        return [index for index, tensor in self._by_slot.items() if not tensor.requires_grad]

    def slices_of(self, slots: Sequence[int]) -> tuple[slice, ...]:
        """Return the flat vector's slices that hold the parameters at these ascending indices."""
        chosen = (self.layout.slots[index] for index in slots)
        return merge(slice(slot.offset, slot.end) for slot in chosen)

    @as_one_call
    def rounded(self) -> set[int]:
        """Return the indices of the parameters that have lower precision than the flat vector."""
        sizes = [tensor.dtype.itemsize for tensor in self.tensors().values()]
        return {index for index, size in enumerate(sizes) if size < self.layout.dtype.itemsize}

    @as_one_call
    def sample(self, slots: Slots, device: torch.device) -> Tensor:
        """Return one vector of values sampled from this rank's part of each selected parameter."""
        tensors = self._parameters(slots).values()
        samples = [sampled(tensor).to(device, self.flat.dtype) for tensor in tensors]
        return torch.cat([self.flat.new_empty(0, device=device), *samples])

    def copies(self, slots: Slots = None) -> dict[int, Tensor]:
        """Return the selected parameters that are replicated (not `DTensor`s), by layout index."""
        found = self._parameters(slots)
        return {slot: tensor for slot, tensor in found.items() if not hasattr(tensor, "to_local")}

    def state_dict(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Gather possibly sharded `tensors` into a CPU state dict on rank 0.

        All ranks must call it; the others get an empty dict.
        """
        named = {plain_name(name): whole_of(self._site, value) for name, value in tensors.items()}
        self._site.barrier()
        if not self._site.is_leader:
            return {}
        return {name: whole.cpu() for name, whole in named.items()}

    def about(self, tokenizer: object = None) -> dict[str, Any]:
        """Return, on rank 0, the description by which workers check that their models match."""
        return describe(
            self.model,
            self.layout,
            self._buffers,
            tokenizer=tokenizer,
            checksum_of=self._checksum,
            totals=self._totals,
        )

    def _totals(self, frozen: Tensor) -> list[float]:
        """Return the sums (`totals_of`) by which workers compare a frozen parameter's values.

        If the parameter is sharded, each rank reads its shard, and the sums are all-reduced.
        """
        if not hasattr(frozen, "to_local"):
            return totals_of(frozen.data)
        share = share_of(self._site, frozen.shape)
        return self._site.sum(totals_of(self._site.read(frozen), share.start))

    def _checksum(self, frozen: Tensor) -> int:
        """Return the checksum of a frozen parameter, on a site's rank 0."""
        values = whole_of(self._site, frozen)
        self._site.barrier()
        return frozen_checksum(frozen, values) if self._site.is_leader else 0

    @as_one_call
    def give(self, slots: Slots = None) -> None:
        """Copy the selected parameters (None: all) and all buffers from flat vectors to the model.

        Master weights are written too. Values are rounded if the model has lower precision.
        """
        if self.withheld:
            slots = set(range(len(self.shapes)) if slots is None else slots) - self.withheld
        for slot, source, is_master in self._sources(slots):
            self._site.write(source, self.pieces[slot], self.shapes[slot])
            if is_master:
                self._follow_masters([slot], (self.shapes[slot],), self.pieces[slot])
            beat()
        if slots is None or slots:
            self.drop_stale_copies()
        self._load_buffers(*self._broadcast_buffers([self.floats, self.integers]))

    def _load_buffers(self, floats: Tensor, integers: Tensor) -> None:
        """Copy flat vectors to the model's buffers. A mask never takes a mean's fractions."""
        own = self.masks
        if self.holds_own:
            own = own | self.own_buffers
        elif own:
            own = self._buffers.not_binary(own, floats, integers)
        self._buffers.load(self.model, floats, integers, but=own)
        self.num_buffer_loads += 1

    def integer_sums(self, names: Collection[str]) -> dict[str, Tensor]:
        """Return the sum of each of the named integer buffers, as the flat vector has them."""
        all_names = map(plain_name, self._buffers.integers)
        pieces = zip(
            all_names, torch.split(self.integers, list(self.buffer_sizes[1])), strict=False
        )
        return {name: piece.sum() for name, piece in pieces if name in names}

    def _broadcast_buffers(self, vectors: Sequence[Tensor]) -> list[Tensor]:
        """Return rank 0's flat vectors of buffers, on the device of the model's buffers."""
        self._buffers = self._buffers.moved_with(self.model)
        self._site.copy_each([(vector, 0) for vector in vectors])
        # In one piece, as each copy from the host would wait for the device.
        device = next(iter(self._buffers.floats.values()), self.floats).device
        return [queue_copy(vector, device) if vector.is_cpu else vector for vector in vectors]

    def share_of(self, whole: Tensor) -> Tensor:
        """Return this rank's part of rank 0's flat vector; all ranks must call this."""
        (share,) = self._site.divide([(whole, self.shapes)])
        return share

    @contextmanager
    def replaced_by(self, share: Tensor) -> Iterator[None]:
        """Within the block, load a result of `share_of` into the model's parameters.

        Their exact values are restored afterwards. This object's own flat vector, which other
        threads may read, and the master weights are not touched.
        """
        tensors = self._parameters()
        pieces = self._split(share)
        with self.set_aside():
            for index, tensor in tensors.items():
                self._site.write(tensor, pieces[index])
                beat()
            self.drop_stale_copies()
            yield

    @contextmanager
    def set_aside(self, slots: Slots = None) -> Iterator[None]:
        """Let the block overwrite the selected parameters, and restore their values afterwards."""
        with ExitStack() as restore:
            restore.callback(torch.clear_autocast_cache)
            restore.callback(self.drop_stale_copies)
            for index, tensor in self._parameters(slots).items():
                if self.is_view(tensor, index):
                    restore.callback(setattr, tensor, "data", tensor.data)
                    tensor.data = tensor.data.clone()
                else:
                    restore.callback(self._restorer(index))
                beat()
            restore.callback(named_parameters, self.model)  # `fully_shard` drops its whole copies
            torch.clear_autocast_cache()
            yield

    def _restorer(self, slot: int) -> Callable[[], object]:
        """Save a parameter's current values, and return a function that restores them."""
        weight = self._by_slot[slot]
        saved = local_part(weight).to("cpu", copy=True)
        return lambda: local_part(weight).copy_(saved)

    def part_from_model(self) -> None:
        """Clone the flat vector if parameters are views of it, so that training cannot change it.

        `give` can then undo steps that the loop takes after the end of the run.
        """
        self._joined_flat = self.flat
        first = self.flat.data_ptr()
        tensors = [local_part(tensor) for tensor in self._parameters().values()]
        # Only parameters on the CPU are ever views.
        on_cpu = [tensor for tensor in tensors if tensor.is_cpu and self.flat.is_cpu]
        if any(first <= tensor.data_ptr() < first + self.flat.nbytes for tensor in on_cpu):
            self.flat = self.flat.clone()
            self.pieces = self._split(self.flat)

    def copy_on_host(self) -> list[Tensor]:
        """Return CPU copies of the flat vectors of parameters and buffers, for `restore`."""
        return [vector.to("cpu", copy=True) for vector in (self.flat, self.floats, self.integers)]

    def restore(self, copies: list[Tensor]) -> None:
        """Load the copies that `copy_on_host` returned into the flat vectors and the model."""
        for vector, copy in zip((self.flat, self.floats, self.integers), copies, strict=True):
            vector.copy_(copy)
        self.give()

    def rejoin_model(self) -> None:
        """Switch back to the original flat vector, which `part_from_model` replaced by a clone."""
        self.flat = self._joined_flat
        self.pieces = self._split(self.flat)

    @as_one_call
    def take_parameters(self, slots: Slots = None) -> None:
        """Copy the selected parameters (None: all), or their master weights, to the flat vector.

        For a parameter of lower precision than the vector, only its change is added. The vector so
        keeps the digits that the parameter cannot hold, and small outer updates add up.
        """
        for slot, source, is_master in self._sources(slots):
            beat()
            now = self._site.read(source, self.shapes[slot])
            flat = self.pieces[slot]
            if is_same_memory(now, flat):
                continue
            if now.dtype.itemsize < flat.dtype.itemsize and not is_master:
                add_change_(flat, now.to(flat.device))
            else:
                flat.copy_(now)

    def check_buffers(self) -> None:
        """Raise `ConfigError` where the model has resized a buffer in place."""
        self._buffers.check_shapes()

    def take_buffers(self, names: Collection[str] | None = None) -> None:
        """Copy the model's buffers (None: all) to their flat vectors."""
        self._buffers = self._buffers.moved_with(self.model)
        self._buffers.store(self.model, self.floats, self.integers, only=names)

    def write_buffers(self, write: BufferWrite | None) -> None:
        """Apply rank 0's buffer update to each rank's model, without waiting for the device."""
        write = write or BufferWrite.blank(self.floats, self.integers)
        write = BufferWrite(*self._broadcast_buffers([used_here(vector) for vector in write]))
        floats, counters = map(torch.empty_like, write)
        self._buffers.store(self.model, floats, counters)
        write.apply(floats, counters)
        self._load_buffers(floats, counters)

    def queue_buffers(self, device: torch.device) -> Callable[[], object]:
        """Start copying the model's buffers to their flat vectors, without waiting for the device.

        Returns a function that completes the copy; call it when `device` has done its queued work.
        """
        if device.type != "cuda" or not self.floats.is_cpu:
            return self.take_buffers
        vectors = [self.floats, self.integers]
        joined = [torch.empty_like(vector, device=device) for vector in vectors]
        self._buffers = self._buffers.moved_with(self.model)
        self._buffers.store(self.model, *joined)
        copies = [queue_copy(vector, self.floats.device) for vector in joined]
        return lambda: torch._foreach_copy_(vectors, copies)


def _paths_to(wanted: Collection[int], module: nn.Module, seen: dict[int, bool]) -> list[_Link]:
    """Return the `(dict, key, value)` links from a module down to the parameters with these `id`s.

    Checking the links shows cheaply whether a submodule or parameter has been replaced.

    Args:
        seen: for the `id` of each visited module, whether it leads to a wanted parameter.
    """
    seen[id(module)] = False
    parameters = module._parameters
    links: list[_Link] = [
        (parameters, name, member) for name, member in parameters.items() if id(member) in wanted
    ]
    for name, part in module._modules.items():
        if part is not None and id(part) not in seen:
            links += _paths_to(wanted, part, seen)
        if seen.get(id(part)):
            links.append((module._modules, name, part))
    seen[id(module)] = bool(links)
    return links


def sampled(tensor: Tensor) -> Tensor:
    """Return at most `SAMPLED` values of this process's part of a tensor; perhaps a view."""
    flat = local_part(tensor).reshape(-1)
    return flat[:: 1 + flat.numel() // SAMPLED]


@as_one_call
def add_change_(flat: Tensor, now: Tensor) -> None:
    """Add `now - flat.to(now.dtype)` to `flat` in place.

    That is the training update of the low-precision weights `now`; `flat` keeps its extra digits.
    """
    for exact, trained in blocks_of(flat, now):
        given = converted(converted(exact, now.dtype), flat.dtype)
        exact.add_(converted(trained, flat.dtype, 1).sub_(given))


def _check_buffers(buffers: BufferLayout) -> None:
    for name, buffer in (buffers.floats | buffers.integers).items():
        if buffer.is_meta:
            raise ConfigError(
                f"buffer {name!r} is on the meta device and has no values: give it some before "
                f"`gm.join`"
            )


def _sharing_memory(
    model: nn.Module, trained: Collection[str], buffers: Collection[str]
) -> set[str]:
    """Return the names of the model's parameters and buffers that share memory with another.

    Raises `ConfigError` if an averaged buffer shares memory with a trained parameter.
    """
    named = {
        plain_name(n): tensor for n, tensor in (*model.named_parameters(), *model.named_buffers())
    }
    pairs = list(overlapping(named))
    for one, other in (*pairs, *map(reversed, pairs)):
        if one in buffers and other in trained:
            raise ConfigError(
                f"buffer {one!r} shares memory with parameter {other!r}, and its average would "
                f"undo the outer step: register a `.clone()`, or use `persistent=False`"
            )
    return {name for pair in pairs for name in pair}


def _common_layout(model: nn.Module, site: Site) -> ParameterLayout:
    """Return the model's flat-vector layout, after checking that all ranks have the same one.

    Raises `ConfigError` on all ranks if it differs, or if FSDP1 hides the parameters.
    """
    # FSDP1 is recognised by the parameters, as a Trainer passes the model without its wrapper.
    if any(hasattr(parameter, "_fsdp_flattened") for parameter in model.parameters()):
        raise ConfigError(
            "FullyShardedDataParallel (FSDP1) hides the model's parameters in flat ones; use "
            "`torch.distributed.fsdp.fully_shard` (FSDP2). Hugging Face's Trainer: "
            '`fsdp_config={"version": 2}`. Accelerate\'s file: `fsdp_version: 2`. Fabric: '
            "`strategy=ModelParallelStrategy(lambda model, mesh: fully_shard(model, "
            'mesh=mesh["data_parallel"]), data_parallel_size=RANKS, tensor_parallel_size=1)`'
        )
    wrapped = ParameterLayout.of(model)
    slots = (
        replace(slot, name=plain_name(slot.name), aliases=tuple(map(plain_name, slot.aliases)))
        for slot in wrapped.slots
    )
    layout = replace(wrapped, slots=tuple(slots))
    own_layout = repr(layout.fingerprint())
    first_layout = site.broadcast(lambda: {"layout": own_layout})["layout"]
    if site.sum([own_layout != first_layout])[0]:
        raise ConfigError(
            "the processes of this site have different parameters; each builds the whole model, "
            "which `fully_shard`, tensor parallelism or DistributedDataParallel may then spread "
            "(pipeline parallelism does not fit)"
        )
    return layout


def _check_parameter(
    name: str, parameter: nn.Parameter | None, slot: Slot, first: nn.Parameter | None
) -> None:
    """Raise `ConfigError` if a parameter is gone, reshaped, untied or on the meta device.

    Args:
        name: one of the names in `slot`, the parameter's entry in the flat vector's layout.
        first: the model's parameter under the slot's first name, to which this one must be tied.
    """
    if parameter is None or first is None:
        raise _changed(name, "is gone")
    if tuple(parameter.shape) != slot.shape:
        raise _changed(name, f"had shape {list(slot.shape)} and now has {list(parameter.shape)}")
    if parameter.is_meta:
        raise ConfigError(f"{name!r} is on the meta device and has no values to train")
    if parameter is not first and not is_same_memory(parameter, first.data):
        raise _changed(name, f"was tied to {slot.name!r} and is a tensor of its own")


def _changed(name: str, how: str) -> ConfigError:
    return ConfigError(
        f"the model has changed since `gm.join`: parameter {name!r} {how}. Later on, parameters "
        f"may be moved, cast, replaced and frozen; change names, shapes and ties before joining. "
        f"To train a parameter only later, freeze it after `gm.join`, not before"
    )
