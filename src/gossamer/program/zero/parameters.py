"""Lets a method read and update the weights of a DeepSpeed engine, which keeps fp32 master copies.

An update to the model alone would be lost at the next step. So values are copied between the
method's flat vector and the partitioned master weights, and the model gets them rounded.

In ZeRO stage 3 the parameters are empty tensors, which DeepSpeed fills only during a forward or
backward pass. So the model is inspected and saved by an `_Outline`: a shallow copy whose parameters
have their true shapes, and are views of this rank's partitions.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from gossamer.core.private import set_private
from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.streams import queue_copy
from gossamer.core.tensors.values import as_one_call
from gossamer.program.ranks.partitioned import Partitioned
from gossamer.program.ranks.process_group import site_of
from gossamer.program.ranks.site import Section, Shapes, Site, elements_of, local_part, whole_of
from gossamer.program.state.parameters import Slots, UserParameters
from gossamer.program.state.state_device import StatePlace
from gossamer.program.state.wrappers import unwrapped
from gossamer.program.zero.partitions import Partition, even_partition
from gossamer.training.layout import plain_name

_BATCH_VALUES = 1 << 25  # that the ranks exchange between two heartbeats


def is_partitioned(model: nn.Module) -> bool:
    """Return True if DeepSpeed ZeRO stage 3 has partitioned the model's parameters."""
    return any(hasattr(weight, "ds_tensor") for weight in model.parameters())


class _Outline:
    """A shallow copy of a ZeRO stage 3 model, whose parameters view this rank's partitions.

    The parameters have their true shapes. They can be inspected, written and saved like those of
    `fully_shard`, but the copy cannot run a forward pass.
    """

    def __init__(self, model: nn.Module, site: Site) -> None:
        self._model, self._site = model, site
        self._modules: dict[nn.Module, nn.Module] = {}
        self._views: dict[Tensor, tuple[int, Tensor]] = {}  # each with its partition's address

    def updated(self) -> nn.Module:
        """Return an up-to-date shallow copy of a ZeRO stage 3 model, to inspect, write or save it.

        The copy is always the same object. Its parameters have their true shapes, whereas the
        model's are empty. A model that ZeRO stage 3 has not partitioned is returned itself.
        """
        return self._copy_of(self._model) if is_partitioned(self._model) else self._model

    def _copy_of(self, module: nn.Module) -> nn.Module:
        if module not in self._modules:
            self._modules[module] = object.__new__(type(module))
        weights = {name: self._view_of(weight) for name, weight in module._parameters.items()}
        parts = {n: m if m is None else self._copy_of(m) for n, m in module._modules.items()}
        copy = self._modules[module]
        vars(copy).update(vars(module))
        set_private(copy, "_parameters", weights)
        set_private(copy, "_modules", parts)
        return copy

    def _view_of(self, weight: Any) -> Any:
        if not hasattr(weight, "ds_tensor"):
            return weight
        address, view = self._views.get(weight, (None, weight))
        if address != weight.ds_tensor.data_ptr():
            view = even_partition(weight, weight.ds_tensor, 0, self._site).view()
            self._views[weight] = weight.ds_tensor.data_ptr(), view
        return view.requires_grad_(weight.requires_grad)


@contextmanager
def partitioned_state(
    model: Any, to_save: Callable[[nn.Module], dict[str, Tensor]]
) -> Iterator[dict[str, Tensor]]:
    """Yield the full tensors of a ZeRO stage 3 model on rank 0, to save them after training alone.

    All ranks must enter this context. The others supply their partitions, get an empty dict, and
    wait until rank 0 leaves it.
    """
    with closing(site_of(next(model.parameters()).ds_process_group)) as site:
        tensors = to_save(_Outline(model, site).updated())
        state = {name: whole_of(site, tensor) for name, tensor in tensors.items()}
        site.barrier()
        yield {name: whole.cpu() for name, whole in state.items() if site.is_leader}
        site.barrier()


class ZeroParameters(UserParameters):
    """Copies a DeepSpeed engine's master weights from and to the method's flat vector.

    After each write, the model's weights are set to the master weights, rounded to their dtype.
    """

    _makes_views = False  # the weights are views of DeepSpeed's vectors

    def __init__(
        self, engine: Any, partitions: Mapping[str, Partition], site: Site, place: StatePlace
    ) -> None:
        module = unwrapped(engine, site)
        self._wrapper, self._outline = engine.optimizer, _Outline(module, site)
        self._is_partitioned = is_partitioned(module)
        self._flats = [*dict.fromkeys(partition.flat for partition in partitions.values())]
        super().__init__(self._outline.updated(), None, site, place)
        self.engine = engine
        self.runnable = module
        named: dict[str, Any] = {plain_name(n): weight for n, weight in module.named_parameters()}
        self._partitions = {
            slot: partitions[name]
            for slot, name in enumerate(self.layout.names)
            if name in partitions and not _holds(partitions[name].flat, named[name])
        }
        self._parts = [named[name].ds_tensor for name in self.layout.names if self._is_partitioned]
        self._addresses: list[int] = []
        self._master_views: dict[int, Tensor] = {}

    def _stepped(self) -> list[Tensor]:
        return self._flats  # on the host, with offload

    def _follow_moves(self) -> None:
        """Rebuild the weights' views if DeepSpeed has moved them, as `offload_states` does."""
        addresses = [tensor.data_ptr() for tensor in (*self._flats, *self._parts)]
        if addresses != self._addresses:
            self._addresses = addresses
            self._master_views = {
                slot: partition.view() for slot, partition in self._partitions.items()
            }
            self._look_up()

    def _look_up(self) -> None:
        if self._is_partitioned:
            self._outline.updated()
        super()._look_up()

    def tensors(self) -> Mapping[int, Tensor]:
        self._follow_moves()
        return super().tensors()

    def master_tensors(self) -> dict[int, Tensor]:
        self._follow_moves()
        return self._master_views

    def read(self) -> None:
        super().read()
        self.take_parameters(self._partitions)

    @as_one_call
    def take_parameters(self, slots: Slots = None) -> None:
        """Copy the selected master weights; those that change their rank arrive in place."""
        wanted = set(range(len(self.shapes)) if slots is None else slots)
        if not wanted:
            return
        masters = self.master_tensors()
        moved = [slot for slot in sorted(wanted & masters.keys()) if self._is_moved(masters[slot])]
        for batch in self._batches(moved):
            shapes = tuple(self.shapes[slot] for slot in batch)
            out = self.flat[self._offsets[batch[0]] : self._offsets[batch[-1] + 1]]
            if self._site.read_into([masters[slot] for slot in batch], shapes, out):
                wanted -= set(batch)
            beat()
        super().take_parameters(wanted)

    def _is_moved(self, master: Tensor) -> bool:
        """Return whether the flat vector gets a master weight from other ranks, unconverted."""
        is_alike = master.device == self.flat.device and master.dtype is self.flat.dtype
        return is_alike and self._site.moves_values(master)

    def _batches(self, slots: Sequence[int]) -> list[list[int]]:
        """Divide ascending slots into runs of neighbours, for each of which the ranks wait once."""
        batches: list[list[int]] = []
        end = 0
        for slot in slots:
            offset = self.layout.slots[slot].offset
            if offset >= end or slot != batches[-1][-1] + 1:
                batches.append([])
                end = offset + _BATCH_VALUES
            batches[-1].append(slot)
        return batches

    def rounded(self) -> set[int]:
        return super().rounded() - self._partitions.keys()

    def update(
        self,
        slots: Sequence[int],
        shapes: Shapes,
        sources: Sequence[Any],
        shares: Tensor,
        *,
        replaces: bool,
    ) -> None:
        """Add the ranks' shards `shares` to the weights `sources`, or overwrite those weights.

        In ZeRO stages 1 and 2 the values go straight to the ranks that own the master weights.
        Reading the weights first, as the base class does, would double the traffic.

        Args:
            slots: the parameters' indices in the layout.
            shapes: each parameter's shape, or the range of its elements that is updated.
            replaces: overwrite the weights instead of adding to them.
        """
        if self._is_partitioned or not isinstance(sources[0], Partitioned):  # mostly cut by rows
            super().update(slots, shapes, sources, shares, replaces=replaces)
            return
        targets = held = [
            source.within(elements_of(shapes[0]), self._site.rank) for source in sources
        ]
        if not replaces:
            targets = [Partitioned(torch.empty_like(s.local), s.shape, s.ranges) for s in held]
        self._site.write_all(targets, shapes, queue_copy(shares, sources[0].device))
        if not replaces:
            torch._foreach_add_([s.local for s in held], [t.local for t in targets])
        self._follow_masters(slots, shapes)

    def _follow_masters(
        self, slots: Sequence[int], shapes: Shapes, shares: Tensor | None = None
    ) -> None:
        """Set the parameters with the indices `slots` to their master weights, in their own dtype.

        Each rank rounds the partition that it owns, so `shares` need not be sent again.
        """
        rounded = []
        for slot, elements in zip(slots, map(elements_of, shapes), strict=True):
            master = self._master_views[slot]
            weight = local_part(self._by_slot[slot])
            if self._is_partitioned or not isinstance(master, Partitioned):
                if shares is not None and isinstance(shapes[0], Section):
                    super()._follow_masters(slots, shapes, shares)
                else:
                    weight.copy_(local_part(master))
                continue
            master = master.within(elements, self._site.rank)
            parts = [weight.view(-1)[part] for part in master.ranges]
            parts[self._site.rank].copy_(master.local)
            rounded += [(part, rank) for rank, part in enumerate(parts)]
        self._site.copy_each(rounded)

    def _restorer(self, slot: int) -> Callable[[], object]:
        if slot in self.master_tensors():
            return partial(self._follow_masters, [slot], (self.shapes[slot],))
        return super()._restorer(slot)

    def drop_stale_copies(self) -> None:
        """Release the weights that ZeRO stage 3 has gathered, and regather the persistent ones.

        The next forward pass then uses the values that have just been written.
        """
        if self._is_partitioned:
            with torch.inference_mode(False), torch.no_grad():  # training will use them
                self._wrapper.checkpoint_event_prologue()
                self._wrapper.checkpoint_event_epilogue()


def _holds(flat: Tensor, weight: Tensor) -> bool:
    """Return True if `weight` shares its storage with `flat`, and so has no separate master copy.

    That is the case in ZeRO stages 0 and 3 with fp32.
    """
    values = getattr(weight, "ds_tensor", weight)
    return flat.untyped_storage().data_ptr() == values.untyped_storage().data_ptr()
