"""The mean of the sites' EMAs, with which a program's run ends."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial

import torch
from torch import Tensor

from gossamer.comm.mixing.data_weights import shares_among
from gossamer.core.files.run_files import EMA_STEPS
from gossamer.runtime.ending.final_group import FinalGroup, MemberLost
from gossamer.runtime.ending.final_tensors import FinalTensor, share_tensors
from gossamer.training.layout import Slot
from gossamer.training.replica import Replica
from gossamer.training.sharding import gathered

_STEPS_SHARE = 0.9  # of the most updates; an EMA with fewer remembers older, worse weights
_SAMPLE_VALUES = 256
_NO_SLOT = -1


async def average_ema(group: FinalGroup) -> None:
    """Give all members, which have the final model, the mean of the EMAs with the most updates."""
    replica = group.ctx.replica
    while True:
        with suppress(MemberLost):
            replica.kept = replica.kept | await _mean(group)
            return


async def _mean(group: FinalGroup) -> dict[str, Tensor]:
    ctx = group.ctx
    replica = ctx.replica
    rows = await group.gather(await ctx.compute(_description, replica))
    shares = _shares(group, {worker: row[0] for worker, row in rows.items()})
    if not shares:
        return {}
    means: dict[str, Tensor] = {}

    def take(name: str, mean: Tensor) -> None:
        shape = replica.ema_shapes[name]
        dtype = replica.kept.get(name, mean).dtype
        if not dtype.is_floating_point:
            mean = mean.round()
        means[name] = replica.parameters.new_empty(shape, dtype=dtype).copy_(mean.view(shape))

    tensors = []
    _, *slots = rows[min(shares)]
    for (name, shape), slot in zip(replica.ema_shapes.items(), map(round, slots), strict=True):
        base: Callable[[], Tensor] | None = None
        if slot != _NO_SLOT:
            base = partial(_weights, replica, replica.layout.slots[slot])
        own = replica.kept.get(name)
        tensors.append(FinalTensor(shape, replica.parameters.dtype, own, partial(take, name), base))
    await share_tensors(group, tensors, shares, "EMA")
    return means


def _shares(group: FinalGroup, updates: Mapping[int, float]) -> dict[int, float]:
    """Return the weights of the members whose EMAs count."""
    members = group.members
    sizes = shares_among(group.ctx.data_weights, members) or [1.0] * len(members)
    counted = {w: size for w, size in zip(members, sizes, strict=True) if size and updates[w]}
    most = max((updates[worker] for worker in counted), default=0.0)
    chosen = {w: size for w, size in counted.items() if updates[w] >= _STEPS_SHARE * most}
    return {worker: size / sum(chosen.values()) for worker, size in chosen.items()}


def _description(replica: Replica) -> list[int]:
    """Return the EMA's number of updates, and then the nearest parameter to each of its tensors.

    Values decide, as the names in an EMA's state need not be those of the model.
    """
    if EMA_STEPS not in replica.kept:
        return [0] + [_NO_SLOT] * len(replica.ema_shapes)
    slots = replica.layout.slots
    by_size: dict[int, list[int]] = {}
    for index, slot in enumerate(slots):
        by_size.setdefault(slot.numel, []).append(index)
    samples = {
        size: torch.stack([_sample(_weights(replica, slots[index])) for index in indices])
        for size, indices in by_size.items()
    }

    def nearest(tensor: Tensor) -> int:
        size = tensor.numel()
        if size not in by_size or not tensor.is_floating_point():
            return _NO_SLOT
        distances = (samples[size] - _sample(tensor)).norm(dim=1)
        return by_size[size][int(distances.argmin())]

    updates = int(gathered(replica.kept[EMA_STEPS]))
    return [updates, *(nearest(replica.kept[name]) for name in replica.ema_shapes)]


def _weights(replica: Replica, slot: Slot) -> Tensor:
    return replica.parameters[slot.offset : slot.end]


def _sample(tensor: Tensor) -> Tensor:
    middle = tensor.numel() // 2  # an embedding's first row may be padding
    return gathered(tensor.reshape(-1)[middle : middle + _SAMPLE_VALUES]).to("cpu", torch.float32)
