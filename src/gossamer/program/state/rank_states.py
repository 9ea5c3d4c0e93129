"""Stores optimizer state that cannot be joined into whole tensors, as each rank's own bytes.

A distributed Muon has each parameter's moments on one rank, and torchao quantises each shard by
itself. Such a state fits only a site with as many ranks.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any

import torch
from torch import Tensor

from gossamer.cluster.checkpoints.user_state import decode_state, encode_state
from gossamer.program.ranks.site import Site, placed
from gossamer.training.optimizers.plain_values import flattened, nested
from gossamer.training.sharding import gathered

_PIECE_BYTES = 1 << 24  # a joining site takes no larger tensor beside a small model
_NAME = re.compile(r"rank (\d+)/(\d+)")
_SHARD = "shard"


def is_dtensor(value: object) -> bool:
    """Return whether a value is sharded or replicated over a device mesh."""
    return isinstance(value, Tensor) and hasattr(value, "device_mesh")


def shard_entries(value: Any, packages: Collection[str]) -> dict[str, Any]:
    """Return the tensors and plain values that this rank's shard of a `DTensor` consists of."""
    with torch.no_grad():
        return dict(flattened(_SHARD, value.to_local(), packages))


def collected(site: Site, named: Mapping[str, Any], packages: Collection[str]) -> dict[str, Tensor]:
    """Return, on rank 0, the state of all ranks as named bytes; a collective."""
    shards = {
        name: (
            shard_entries(value, packages),
            value.shape,
            value.stride(),
            all(placement.is_replicate() for placement in value.placements),
        )
        for name, value in named.items()
        if is_dtensor(value)
    }
    others = {name: value for name, value in named.items() if name not in shards}
    return {
        f"rank {rank}/{index}": piece.clone()
        for rank, encoded in enumerate(site.collect(encode_state((others, shards))))
        for index, piece in enumerate(torch.split(encoded, _PIECE_BYTES))
    }


def num_ranks_in(names: Iterable[str]) -> int:
    """Return of how many ranks `collected` has made these names; 0 for another kind of state."""
    return len({match[1] for match in map(_NAME.fullmatch, names) if match})


def handed_out(
    site: Site, tensors: Mapping[str, Tensor]
) -> tuple[dict[str, Any], dict[str, tuple[Any, ...]]]:
    """Return this rank's values and its shards, from rank 0's result of `collected`."""
    each = []
    for rank in range(site.size if site.is_leader else 0):
        count = sum(name.startswith(f"rank {rank}/") for name in tensors)
        pieces = (gathered(tensors[f"rank {rank}/{index}"]).cpu() for index in range(count))
        each.append(torch.cat(list(pieces)))
    others, shards = decode_state(site.hand_out(each))
    return others, shards


def rebuilt(shard: tuple[Any, ...], parameter: Any, packages: Collection[str]) -> Tensor:
    """Return the `DTensor` of an item of `handed_out`, on its parameter's mesh."""
    from torch.distributed.tensor import DTensor, Replicate  # a slow import

    entries, shape, stride, is_replicated = shard
    on_device = {
        name: value.to(parameter.device) if isinstance(value, Tensor) else value
        for name, value in entries.items()
    }
    placements = [Replicate() if is_replicated else own for own in parameter.placements]
    local = nested(on_device, packages)[_SHARD]
    return DTensor.from_local(
        local, parameter.device_mesh, placements, run_check=False, shape=shape, stride=stride
    ).to(parameter.device)  # back from the mesh's device, if the parameter is offloaded


def like_parameter(value: Any, parameter: Tensor | None) -> Any:
    """Give an ordinary tensor its ordinary parameter's order in memory."""
    is_plain = isinstance(value, Tensor) and not is_dtensor(parameter)
    return placed(value, parameter) if is_plain else value
