"""Conversions between a `DTensor` and the ordinary tensor that has all its values."""

from typing import Any

from torch import Tensor


def gathered(own: Tensor) -> Tensor:
    """Return all values of a tensor; for a `DTensor`, all ranks of its mesh have to call this."""
    if not hasattr(own, "full_tensor") or own.is_meta:
        return own
    whole: Tensor = own.full_tensor()
    return whole


def local_part(tensor: Tensor) -> Tensor:
    """Return this rank's values of a `DTensor`, or all of an ordinary tensor."""
    local: Tensor = tensor.to_local() if hasattr(tensor, "to_local") else tensor
    return local


def summed_over(mesh: Any, local: Tensor) -> Tensor:
    """Return the sum of an ordinary tensor over a `DeviceMesh`, all of whose ranks call this."""
    from torch.distributed.tensor import DTensor, Partial  # a slow import

    terms = DTensor.from_local(local, mesh, [Partial()] * mesh.ndim)
    return terms.full_tensor().to(local.device)


def distributed(whole: Tensor, like: Tensor) -> Tensor:
    """Return a tensor that all ranks have, sharded like the `DTensor` `like` and on its device.

    One of another shape is replicated. Nothing is sent.
    """
    from torch.distributed.tensor import DTensor, Replicate, distribute_tensor  # a slow import

    assert isinstance(like, DTensor)
    same = [Replicate() for _ in like.placements]
    placements = like.placements if whole.shape == like.shape else same
    # PyTorch moves it to the mesh's device, which with CPU offload is not that of `like`.
    on_mesh = distribute_tensor(whole, like.device_mesh, placements, src_data_rank=None)
    return on_mesh.to(like.device)
