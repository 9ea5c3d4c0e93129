"""Finds a model's tensors in the files that its library has written.

A library may rename tensors, spread them over subfolders, split or join them, or leave some out.
So each stored tensor is traced to the one that it is a copy of: by its name and a sample of
its values, or else by all its values. Those that remain are *parts* of split or joined tensors.

A sample is a few successive values, so that little is read. They are first rounded to the stored
type. Bytes are compared, so a NaN equals itself.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.comm.checks import checksum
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


def _split_into(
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


class ReadBack(NamedTuple):
    """The comparison of a saved folder with the tensors that were to be saved.

    Attributes:
        missing: the required tensors that it lacks, or has with other values.
        renamed: see `Loading`.
    """

    missing: list[str]
    renamed: dict[str, dict[str, str]]


def tensor_files(folder: Path) -> dict[str, StoredTensors]:
    """Return the safetensors files in a folder and below, by their relative paths."""
    paths = sorted(folder.rglob("*.safetensors"))
    return {path.relative_to(folder).as_posix(): StoredTensors(path) for path in paths}


def read_back(folder: Path, given: Mapping[str, Tensor], required: Collection[str]) -> ReadBack:
    """Compare a folder with the tensors that were `given` to its writer, one tensor at a time."""
    files = tensor_files(folder)
    if not files and _has_room_for(folder, given.values()):
        return ReadBack([], {})  # in a format that only unpickling could read, as of `torch.save`
    unfound = dict(given)
    untraced: list[tuple[str, str]] = []
    for path, file in files.items():
        for name in file:
            is_named = _has_namesake(file, name, unfound)
            if is_named and (name not in required or has_values(file, name, given[name])):
                del unfound[name]
            else:
                untraced.append((path, name))
    shapes = {files[path].form(name)[0] for path, name in untraced}
    by_values = defaultdict(list)
    for name, tensor in unfound.items():
        if tensor.shape in shapes:
            by_values[_identity(gathered(tensor))].append(name)
    unfound_shapes = {tensor.shape for tensor in unfound.values()}
    renamed: dict[str, dict[str, str]] = {}
    parts: list[tuple[StoredTensors, str]] = []
    for path, stored in untraced:
        shape, _ = files[path].form(stored)
        equals = by_values[_identity(files[path][stored])] if shape in unfound_shapes else []
        if not equals:
            if not _has_namesake(files[path], stored, given):  # which would be a stale copy
                parts.append((files[path], stored))
            continue
        name = max(equals, key=lambda name: (_likeness(name, stored), name in required))
        equals.remove(name)
        del unfound[name]
        renamed.setdefault(path, {})[stored] = name
    return ReadBack(_missing_from(parts, unfound, required), renamed)


def _has_namesake(file: StoredTensors, name: str, tensors: Mapping[str, Tensor]) -> bool:
    """Return whether one of the tensors has a stored one's name and shape."""
    return name in tensors and file.form(name)[0] == tensors[name].shape


def _missing_from(
    parts: Sequence[tuple[StoredTensors, str]],
    unfound: Mapping[str, Tensor],
    required: Collection[str],
) -> list[str]:
    """Return the required tensors that the parts do not account for; in doubt, all of them."""
    num_stored = sum(file.form(name)[0].numel() for file, name in parts)
    if num_stored == sum(tensor.numel() for tensor in unfound.values()):
        return []
    wanted = {name: tensor for name, tensor in unfound.items() if name in required}
    split = _split_into(parts, wanted)
    if sum(wanted[name].numel() for name in split) > num_stored:  # a middle part is left out
        return list(wanted)
    return [name for name in wanted if name not in split]


def _has_room_for(folder: Path, tensors: Collection[Tensor]) -> bool:
    """Return whether a folder's files are as large as the tensors."""
    sizes = [path.stat().st_size for path in folder.rglob("*") if path.is_file()]
    return sum(sizes) >= sum(tensor.nbytes for tensor in tensors)


def _identity(tensor: Tensor) -> tuple[object, ...]:
    return tuple(tensor.shape), tensor.dtype, checksum(tensor.detach().contiguous().view(-1))


def _likeness(name: str, other: str) -> int:
    """Return how many successive words two names share; it decides among equal tensors."""
    return len(set(pairwise(name.split("."))) & set(pairwise(other.split("."))))
