"""Moving and splitting batches: tensors nested in tuples, lists, dicts or dataclasses."""

import copy
import dataclasses
import itertools
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from typing import Any

import torch
from torch import Tensor

from gossamer.errors import ConfigError


def _parts_of(batch: Any) -> Mapping[Any, Any] | None:
    """Return what a container holds, by key or index; None for anything else."""
    if isinstance(batch, Mapping):
        return batch
    if isinstance(batch, list | tuple):
        return dict(enumerate(batch))
    if dataclasses.is_dataclass(batch) and not isinstance(batch, type):
        return {f.name: getattr(batch, f.name) for f in dataclasses.fields(batch) if f.init}
    return None


def _with_parts(batch: Any, parts: Mapping[Any, Any]) -> Any:
    """Return a container of the same kind with other parts."""
    if isinstance(batch, MutableMapping):
        changed = copy.copy(batch)
        changed.update(parts)
        return changed
    if isinstance(batch, Mapping):
        return dict(parts)
    if isinstance(batch, list | tuple):
        is_named = hasattr(batch, "_fields")
        return type(batch)(*parts.values()) if is_named else type(batch)(parts.values())
    return dataclasses.replace(batch, **parts)


def each_leaf(batch: Any) -> Iterator[Any]:
    """Yield all that a batch holds, other than containers."""
    parts = None if isinstance(batch, Tensor) else _parts_of(batch)
    if parts is None:
        yield batch
    else:
        for part in parts.values():
            yield from each_leaf(part)


def each_tensor(batch: Any) -> Iterator[Tensor]:
    """Yield all tensors of a batch."""
    return (leaf for leaf in each_leaf(batch) if isinstance(leaf, Tensor))


def moved(batch: Any, device: torch.device) -> Any:
    """Return a batch with all its tensors on `device`, and whatever has a method `to`."""
    if isinstance(batch, Tensor):
        if device.type == "cuda" and batch.device.type == "cpu":
            # From other memory a copy waits for all that the GPU has been asked to do before.
            return batch.pin_memory().to(device, non_blocking=True)
        return batch.to(device)
    to = getattr(batch, "to", None)
    if callable(to):
        return to(device)
    parts = _parts_of(batch)
    if parts is None:
        return batch
    return _with_parts(batch, {key: moved(part, device) for key, part in parts.items()})


def cut(batch: Any, count: int) -> list[tuple[Any, float]]:
    """Return `count` parts of a batch along the first dimension, each with its share of the whole.

    Raises `ConfigError` where it cannot be split that way.
    """
    if count == 1:
        return [(batch, 1.0)]
    lengths = _lengths(batch)
    if len(lengths) != 1 or lengths[0] < count:
        raise ConfigError(
            f"train.accumulate: the task's batch cannot be cut into {count} parts: that needs "
            f"tensors of one length, {count} or more, in their first dimension; got "
            f"{', '.join(map(str, lengths)) or 'none'}"
        )
    (size,) = lengths
    bounds = [size * index // count for index in range(count + 1)]
    return [
        (mapped(batch, _slicing(start, stop)), (stop - start) / size)
        for start, stop in itertools.pairwise(bounds)
    ]


def cut_to(batch: Any, size: int | None) -> list[tuple[Any, float]]:
    """Return the fewest parts of at most `size` samples, as `cut` does; one if it has no length."""
    length = size and length_of(batch)
    num_parts = -(-length // size) if size and length else 1
    return cut(batch, num_parts)


def length_of(batch: Any) -> int | None:
    """Return the length of a batch's tensors in their first dimension; None unless it is one."""
    lengths = _lengths(batch)
    return lengths[0] if len(lengths) == 1 else None


def part_of(batch: Any, index: int, count: int) -> Any:
    """Return one of `count` equal parts of a batch. Raises `ConfigError` if it has no such."""
    if count == 1:
        return batch
    size = _slice_length(batch, count, 'train.global_batch = "keep"')
    return mapped(batch, _slicing(index * size, (index + 1) * size))


def shrunk(batch: Any, present: int, slices: int) -> Any:
    """Return the first `present` of `slices` equal slices of a batch.

    Raises `ConfigError` where the batch cannot be divided among them.
    """
    if present == slices:
        return batch
    size = _slice_length(batch, slices, "train.batch_sizes or faults.chaos.slices")
    return mapped(batch, _slicing(0, size * present))


def _slice_length(batch: Any, slices: int, setting: str) -> int:
    """Return the length of a batch's equal slices. Raises `ConfigError` if it has no such."""
    lengths = _lengths(batch)
    if len(lengths) != 1 or lengths[0] % slices:
        raise ConfigError(
            f"{setting}: the task's batch cannot be divided into {slices} equal slices: that needs "
            f"tensors of one length, a multiple of {slices}, in their first dimension; got "
            f"{', '.join(map(str, lengths)) or 'none'}"
        )
    return lengths[0] // slices


def _lengths(batch: Any) -> list[int]:
    """Return the different lengths of a batch's tensors in their first dimension, ascending."""
    return sorted({len(tensor) for tensor in each_tensor(batch) if tensor.ndim})


def _slicing(start: int, stop: int) -> Callable[[Tensor], Tensor]:
    return lambda tensor: tensor[start:stop] if tensor.ndim else tensor


def mapped(batch: Any, change: Callable[[Tensor], Tensor]) -> Any:
    """Return a batch with each of its tensors changed."""
    if isinstance(batch, Tensor):
        return change(batch)
    parts = _parts_of(batch)
    if parts is None:
        return batch
    return _with_parts(batch, {key: mapped(part, change) for key, part in parts.items()})
