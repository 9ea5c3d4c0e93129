"""Finds which ranks of a site read the same batch, so that data is divided and counted correctly.

Tensor-parallel ranks share a batch. Their number is inferred from the parameters' device meshes.
"""

import math
import re
from typing import Any

from torch import nn

from gossamer.program.ranks.site import named_parameters

# Names of mesh dimensions in PyTorch, torchtitan, Accelerate and Lightning.
_SAME_BATCH = re.compile(r"tp|tensor", re.IGNORECASE)
_OWN_BATCH = re.compile(r"d?dp|e?fsdp|data|batch|cp|context|ep|expert", re.IGNORECASE)


def ranks_per_batch(model: nn.Module, site_size: int) -> int:
    """Return the model's tensor-parallel degree: the number of ranks that train on each batch."""
    return _tensor_parallel_layout(model, site_size)[0]


def data_rank(model: object, rank: int, site_size: int) -> tuple[int, int]:
    """Return a rank's data-parallel index, and the site's number of data-parallel ranks."""
    if not isinstance(model, nn.Module):
        return rank, site_size
    count, stride = _tensor_parallel_layout(model, site_size)
    return rank // (stride * count) * stride + rank % stride, site_size // count


def _tensor_parallel_layout(model: nn.Module, site_size: int) -> tuple[int, int]:
    """Return the tensor-parallel degree, and the stride between ranks that share a batch."""
    parameters = named_parameters(model).values()
    sharded = [parameter for parameter in parameters if hasattr(parameter, "device_mesh")]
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
        is_of_fsdp = has_fsdp and not any(cuts[:index])  # FSDP's dimensions end at the first shard
        if _OWN_BATCH.match(name) or (is_of_fsdp and not _SAME_BATCH.match(name)):
            data.append(mesh.shape[index])
        elif cuts[index]:
            tensor.append(mesh.shape[index])
            strides += mesh.mesh.diff(dim=index).abs().flatten()[:1].tolist()
    return math.prod(data), math.prod(tensor), min(strides, default=1)
