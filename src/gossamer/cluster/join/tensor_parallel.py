"""The degree of a site's tensor parallelism: how many of its ranks read the same batch."""

from __future__ import annotations

import math
import re
from typing import Any

from torch import nn

from gossamer.cluster.join.site import named_parameters

# Names of mesh dimensions in PyTorch, torchtitan, Accelerate and Lightning.
_SAME_BATCH = re.compile(r"tp|tensor", re.IGNORECASE)
_OWN_BATCH = re.compile(r"d?dp|e?fsdp|data|batch|cp|context|ep|expert", re.IGNORECASE)


def ranks_per_batch(model: nn.Module, site_size: int) -> int:
    """Return the number of ranks that train on each batch, as the parameters' meshes show it."""
    sharded = [own for own in named_parameters(model).values() if hasattr(own, "device_mesh")]
    wrapped = (module for module in model.modules() if hasattr(module, "reshard"))
    of_fsdp = {id(own) for module in wrapped for own in module.parameters()}
    degrees = [_degrees(own, has_fsdp=id(own) in of_fsdp) for own in sharded]
    data = max((degree for degree, _ in degrees), default=1)
    tensor = max((degree for _, degree in degrees), default=1)
    # Experts may be cut over ranks that are data-parallel for all other parameters.
    return max(1, min(tensor, site_size // data))


def _degrees(parameter: Any, *, has_fsdp: bool) -> tuple[int, int]:
    """Return the degrees of data and of tensor parallelism of a `DTensor`."""
    mesh = parameter.device_mesh
    cuts = [not placement.is_replicate() for placement in parameter.placements]
    data, tensor = [], []
    for index, name in enumerate(mesh.mesh_dim_names or [""] * mesh.ndim):
        is_of_fsdp = has_fsdp and not any(cuts[:index])  # its dimensions end with the first cut
        if _OWN_BATCH.match(name) or (is_of_fsdp and not _SAME_BATCH.match(name)):
            data.append(mesh.shape[index])
        elif cuts[index]:
            tensor.append(mesh.shape[index])
    return math.prod(data), math.prod(tensor)
