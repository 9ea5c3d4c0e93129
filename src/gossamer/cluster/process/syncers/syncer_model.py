"""A syncer merges only its share of the parameters, and should not need memory for a whole model.

This module has the placeholders for the model that a syncer lacks, copies the share out of a model,
and checks that the share fits in memory.
"""

from bisect import bisect
from typing import NoReturn

import torch
from torch import Tensor, nn

from gossamer.comm.codec.payloads import block_codec_of, precise_codec
from gossamer.comm.state import state_tensors
from gossamer.core.units import format_bytes, format_count
from gossamer.decoupled.storage.share import SyncerShare
from gossamer.errors import ConfigError
from gossamer.methods import WITHOUT_SYNCER
from gossamer.methods.base import Method
from gossamer.runtime.memory import PROCESS_BYTES, syncer_peak_bytes
from gossamer.training.layout import ParameterLayout, Slot
from gossamer.training.replica import Replica

_UNKNOWN = ParameterLayout((Slot("unknown", (1,), 0, torch.float32, decay=False),))


class NoModel:
    """A placeholder training engine for a syncer without a model; it cannot train or predict."""

    def new_replicas(self, count: int, /) -> tuple[None, list[Replica]]:
        """Return `count` placeholder replicas that hold no real parameters."""
        return None, [blank_replica(_UNKNOWN, 1) for _ in range(count)]

    def _refuse(self, *args: object, **kwargs: object) -> NoReturn:
        raise ConfigError(
            "this method's syncer needs the model itself; run it from a recipe, and without a "
            "`syncer_share`"
        )

    scratch = train = predict = _refuse


def replica_of(layout: ParameterLayout, values: Tensor) -> Replica:
    """Wrap the flat parameter vector `values` in a `Replica` without buffers or optimizer."""
    counters = values.new_empty(0, dtype=torch.int64)
    return Replica(0, layout, values, values.new_empty(0), counters, optimizer=None)


def blank_replica(layout: ParameterLayout, numel: int) -> Replica:
    """Return a replica whose parameters are `numel` zeros that take no memory."""
    return replica_of(layout, torch.zeros(1, dtype=layout.dtype, device="cpu").expand(numel))


def copy_share(model: nn.Module, layout: ParameterLayout, share: SyncerShare, to: Tensor) -> None:
    """Copy the model's parameters that belong to a syncer's `share` into the flat vector `to`."""
    parameters = dict(model.named_parameters())
    offset = 0
    for slot, elements in layout.ranges_in(share.slices):
        values = parameters[layout.names[slot]].detach().reshape(-1)[elements]
        to[offset : offset + len(values)].copy_(values)
        offset += len(values)


def _needed_bytes(
    method: Method, layout: ParameterLayout, share: SyncerShare, num_workers: int
) -> float:
    """Return the memory with which a syncer's process can merge a share of the model."""
    # Not expanded: to clone that, PyTorch imports SymPy, while the learners train without merges.
    values = torch.empty(share.numel, dtype=layout.dtype, device="meta")
    state = method.init_syncer(replica_of(layout, values), num_workers)
    parts = filter(share.holds, method.syncer_parts(state, layout).values())
    largest = max((sum(s.stop - s.start for s in part) for part in parts), default=share.numel)
    encoding = method.encoding(state)
    fragment = largest * layout.dtype.itemsize
    widest = precise_codec(encoding.codec, largest) if encoding.keeps_error else encoding.codec
    codec = block_codec_of(widest)  # other answers are decoded whole
    held = sum(tensor.nbytes for tensor in state_tensors(state).values())
    return syncer_peak_bytes(
        held + encoding.syncer_error_bytes(values.itemsize) * share.numel,
        share=values.nbytes,
        fragment=fragment,
        encoded=codec.num_bytes(largest) / fragment if codec and fragment else 1.0,
        num_workers=num_workers,
    )


def room_for_fragments(
    method: Method, layout: ParameterLayout, num_workers: int, free: int | None
) -> int:
    """Return how many of the largest fragments a syncer can merge in `free` bytes of memory."""
    fragments = sorted(method.lent_fragments(layout), key=lambda part: -part.numel)
    if free is None:
        return len(fragments)

    def need(count: int) -> float:
        share = SyncerShare((s for part in fragments[:count] for s in part.slices), layout.numel)
        return _needed_bytes(method, layout, share, num_workers)

    return bisect(range(1, len(fragments) + 1), free + PROCESS_BYTES, key=need)


def check_room(
    method: Method, layout: ParameterLayout, index: int, num_workers: int, free: int | None
) -> None:
    """Raise `ConfigError` if syncer `index` cannot do a merge in `free` bytes of memory."""
    share = method.syncer_share(layout, index)
    if free is None or share is None:
        return
    need = _needed_bytes(method, layout, share, num_workers)
    if need > (room := free + PROCESS_BYTES):  # the process's base memory is already allocated
        raise ConfigError(
            f"syncer {index} needs at least {format_bytes(need)} for {format_count(share.numel)} "
            f"of the model's {format_count(layout.numel)} parameters, and its host has "
            f"{format_bytes(room)} for it; begin a new run without a syncer, by --method "
            f"{WITHOUT_SYNCER} (in a recipe: [method]), or with more `syncers` on other machines "
            f"(`gossamer prepare --spread-syncers`)"
        )
