"""The degree of a site's tensor parallelism: how many of its ranks read the same batch."""

from __future__ import annotations

import math
import re
from typing import Any

from torch import nn

from gossamer.cluster.join.ranks.site import named_parameters

# Names of mesh dimensions in PyTorch, torchtitan, Accelerate and Lightning.
_SAME_BATCH = re.compile(r"tp|tensor", re.IGNORECASE)
_OWN_BATCH = re.compile(r"d?dp|e?fsdp|data|batch|cp|context|ep|expert", re.IGNORECASE)


def ranks_per_batch(model: nn.Module, site_size: int) -> int:
    """Return the number of ranks that train on each batch, as the parameters' meshes show it."""
    return _same_batch(model, site_size)[0]


def data_rank(model: object, rank: int, site_size: int) -> tuple[int, int]:
    """Return a rank's index among those that read different batches, and their number."""
    count, stride = _same_batch(model, site_size) if isinstance(model, nn.Module) else (1, 1)
    return rank // (stride * count) * stride + rank % stride, site_size // count


def _same_batch(model: nn.Module, site_size: int) -> tuple[int, int]:
    """Return the number of ranks that train on each batch, and how far apart they are."""
    sharded = [
        parameter
        for parameter in named_parameters(model).values()
        if hasattr(parameter, "device_mesh")
    ]
    wrapped = (module for module in model.modules() if hasattr(module, "reshard"))
    of_fsdp = {id(parameter) for module in wrapped for parameter in module.parameters()}
    degrees = [_degrees(parameter, has_fsdp=id(parameter) in of_fsdp) for parameter in sharded]
    data = max((degree[0] for degree in degrees), default=1)
    tensor, stride = max((degree[1:] for degree in degrees), default=(1, 1))
    # Experts may be cut over ranks that are data-parallel for all other parameters.
    return max(1, min(tensor, site_size // data)), stride


def _degrees(parameter: Any, *, has_fsdp: bool) -> tuple[int, int, int]:
    """Return a `DTensor`'s degrees of data and tensor parallelism, and the latter's stride."""
    mesh = parameter.device_mesh
    cuts = [not placement.is_replicate() for placement in parameter.placements]
    data, tensor, strides = [], [], []
    for index, name in enumerate(mesh.mesh_dim_names or [""] * mesh.ndim):
        is_of_fsdp = has_fsdp and not any(cuts[:index])  # its dimensions end with the first cut
        if _OWN_BATCH.match(name) or (is_of_fsdp and not _SAME_BATCH.match(name)):
            data.append(mesh.shape[index])
        elif cuts[index]:
            tensor.append(mesh.shape[index])
            strides += mesh.mesh.diff(dim=index).abs().flatten()[:1].tolist()
    return math.prod(data), math.prod(tensor), min(strides, default=1)
