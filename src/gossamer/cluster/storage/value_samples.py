"""Compares tensors with stored ones by a few successive values, so that little is read.

A tensor's values are first rounded to the stored type. Bytes are compared, so a NaN equals itself.
"""

from collections.abc import Iterable, Mapping

import torch
from torch import Tensor

from gossamer.core.files.stored_tensors import StoredTensors
from gossamer.training.sharding import gathered

_SAMPLE_VALUES = 64
_END_VALUES = 8  # few, as a part's rows may be short


def has_values(file: StoredTensors, name: str, values: Tensor) -> bool:
    """Return whether a stored tensor has a sample of these values."""
    shape, dtype = file.form(name)
    is_alike = dtype.is_floating_point == values.dtype.is_floating_point
    if shape.numel() != values.numel() or not is_alike:
        return False
    places = range(values.numel())[values.numel() // 3 :][:_SAMPLE_VALUES]
    return _stored_bytes(file, name, places) == _own_bytes(values, places, dtype)


def split_into(
    parts: Iterable[tuple[StoredTensors, str]], tensors: Mapping[str, Tensor]
) -> set[str]:
    """Return the names of the tensors that begin as one stored part does, and end as one does."""
    dtypes = set()
    stored_ends = set()
    for file, name in parts:
        shape, dtype = file.form(name)
        dtypes.add(dtype)
        stored_ends |= {_stored_bytes(file, name, end) for end in _ends(shape.numel())}
    return {
        name
        for name, tensor in tensors.items()
        for dtype in dtypes
        if all(_own_bytes(tensor, end, dtype) in stored_ends for end in _ends(tensor.numel()))
    }


def _ends(num_values: int) -> tuple[range, range]:
    places = range(num_values)
    return places[:_END_VALUES], places[-_END_VALUES:]


def _stored_bytes(file: StoredTensors, name: str, places: range) -> bytes:
    _, dtype = file.form(name)
    with file.opened() as opened:
        opened.seek(file.offset(name) + places.start * dtype.itemsize)
        return opened.read(len(places) * dtype.itemsize)


def _own_bytes(values: Tensor, places: range, dtype: torch.dtype) -> bytes:
    sample = gathered(values.reshape(-1)[places.start : places.stop])
    rounded = torch.empty(len(places), dtype=dtype, device="cpu").copy_(sample.detach())
    return rounded.view(torch.uint8).numpy().tobytes()
