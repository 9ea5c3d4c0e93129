"""Tensors that are not dense and alone in their memory: sparse, quantised, wrapped, overlapping.

A `DTensor` is converted to and from the ordinary tensor that has all its values.
"""

from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor


def unusual_kind(tensor: Tensor) -> str | None:
    """Return why a tensor's values cannot be copied to a flat vector and back; None if they can."""
    if hasattr(tensor, "to_local"):  # sharded over a site
        return None
    if hasattr(tensor, "__tensor_flatten__"):
        return f"a {type(tensor).__name__}"
    if tensor.is_nested or tensor.is_quantized:
        return "nested" if tensor.is_nested else "quantised"
    if tensor.layout is not torch.strided:
        return f"of layout {tensor.layout}"
    steps = zip(tensor.shape, tensor.stride(), strict=True)
    is_expanded = tensor.numel() and any(size > 1 and not stride for size, stride in steps)
    return "expanded" if is_expanded else None


def dense_parts(tensor: Tensor) -> Iterator[Tensor]:
    """Yield ordinary tensors that together hold this process's values of any tensor."""
    if hasattr(tensor, "to_local"):
        yield from dense_parts(tensor.to_local())
    elif hasattr(tensor, "__tensor_flatten__"):
        for name in tensor.__tensor_flatten__()[0]:
            if isinstance(inner := getattr(tensor, name), Tensor):
                yield from dense_parts(inner)
    elif tensor.is_nested:
        yield from tensor.unbind()
    elif tensor.is_quantized:
        yield tensor.int_repr()
    elif tensor.is_mkldnn:
        yield tensor.to_dense()
    elif tensor.layout is not torch.strided:
        entries = tensor.detach().to_sparse(layout=torch.sparse_coo).coalesce()
        yield from (entries.indices(), entries.values())
    else:
        yield tensor.data.as_subclass(Tensor).resolve_conj().resolve_neg()


def gradient_views(gradient: Tensor) -> list[Tensor]:
    """Return ordinary tensors that share their memory with this process's part of a gradient."""
    if gradient.is_sparse:  # `dense_parts` would copy its values
        return [gradient._values()]
    return [part for part in dense_parts(gradient) if part.is_floating_point()]


def overlapping(named: Mapping[str, Tensor]) -> Iterator[tuple[str, str]]:
    """Yield the names of each two tensors that have an element in common."""
    spans = sorted(
        (str(tensor.device), *_span(tensor), name)
        for name, tensor in named.items()
        if tensor.numel() and not tensor.is_meta
        if not hasattr(tensor, "to_local") and unusual_kind(tensor) is None
    )
    for index, (device, _, stop, name) in enumerate(spans):
        for later in range(index + 1, len(spans)):
            other_device, start, _, other = spans[later]
            if other_device != device or start >= stop:
                break
            if _meet(named[name], named[other]):
                yield name, other


def _span(tensor: Tensor) -> tuple[int, int]:
    """Return the addresses of a tensor's first byte, and of the one after its last."""
    last = sum((size - 1) * step for size, step in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.data_ptr(), tensor.data_ptr() + (last + 1) * tensor.element_size()


def _meet(first: Tensor, second: Tensor) -> bool:
    """Return whether tensors with overlapping spans share an element; columns of one do not."""
    size = first.element_size()
    if second.element_size() != size:
        return True
    start, stop = _span(first)
    marks = torch.zeros(
        (max(stop, _span(second)[1]) - start) // size, dtype=torch.bool, device="cpu"
    )
    marks.as_strided(first.shape, first.stride()).fill_(True)
    offset = (second.data_ptr() - start) // size
    return bool(marks.as_strided(second.shape, second.stride(), offset).any())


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
