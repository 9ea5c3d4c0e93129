"""Finds a model's tensors in the files that its library has written.

A library may rename tensors, spread them over subfolders, split or join them, or leave some out.
So each stored tensor is traced to the one that it is a copy of: by its name and a sample of
its values, or else by all its values. Those that remain are *parts* of split or joined tensors.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from torch import Tensor

from gossamer.cluster.storage.value_samples import has_values, split_into
from gossamer.comm.checks import checksum
from gossamer.core.files.stored_tensors import StoredTensors
from gossamer.training.sharding import gathered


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
    split = split_into(parts, wanted)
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
