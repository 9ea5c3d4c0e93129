"""The objects of `gm.join(state=...)` as bytes, and their file in a worker's checkpoint.

The `state_dict` of any object becomes bytes without pickle. These are a safetensors file. Its
tensor "tree" is JSON, in which each value that JSON has no type for is `{kind: content}`; tensors,
arrays and bytes are named by their paths. Unlike `training.optimizers.plain_values` this keeps a
list in one piece: a loader's may have millions of numbers.
"""

import json
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import safetensors.torch
import torch
from torch import Tensor

from gossamer.core.files.stored_tensors import DTYPE_NAMES, StoredTensors
from gossamer.notices import notify
from gossamer.runtime.membership.protocol import STATE_COPY_BYTES

USER_FILE = "user.safetensors"
# States that are no user's object.
GENERATORS = "gossamer.generators"
SHARDS = "gossamer.shards"
_CHEAP_BYTES = 16 << 20

RankStates = dict[str, list[Tensor]]
"""The encoded `state_dict` of each object, by its name and by rank."""
Convert = Callable[[str, Tensor], Tensor]
"""Returns the tensor to use in place of the one at a path."""

_TREE = "tree"
_SCALARS = frozenset((type(None), bool, int, float, str))
_COLLECTIONS = {kind.__name__: kind for kind in (tuple, set, frozenset, torch.Size)}
_MAPPINGS = {kind.__name__: kind for kind in (dict, OrderedDict, Counter)}


@dataclass(frozen=True)
class StateSource:
    """The source from which a worker's objects and generators continue.

    Args:
        checkpoint: the folder of one of its own.
        copy: a result of `small_copy`, if it is newer than the checkpoint.
        has_donor: the model is another worker's, and may have been trained beyond the checkpoint.
    """

    checkpoint: Path | None = None
    copy: bytes = b""
    has_donor: bool = False

    def read(self) -> tuple[RankStates, str | None]:
        """Return the states, and their origin for messages. Raises `CheckpointError`."""
        saved = {} if self.checkpoint is None else read_user_state(self.checkpoint)
        if self.copy:
            try:
                origin = f"the last round's copy (at most {STATE_COPY_BYTES >> 10} KiB)"
                return saved | _by_rank(safetensors.torch.load(self.copy)), origin
            except (safetensors.SafetensorError, ValueError) as error:
                notify("state_not_restored", f"the copy of `state=` is damaged: {error}")
        return saved, None if self.checkpoint is None else str(self.checkpoint)


def is_small(states: RankStates) -> bool:
    """Return whether taking these states in each round costs next to nothing."""
    return sum(len(own) for ranks in states.values() for own in ranks) <= _CHEAP_BYTES


def small_copy(states: RankStates) -> bytes:
    """Return the smallest objects that fit into `STATE_COPY_BYTES`; empty if there are none."""
    sizes = {name: sum(map(len, ranks)) for name, ranks in states.items() if name != GENERATORS}
    small = {}
    room = STATE_COPY_BYTES
    for name in sorted(sizes, key=sizes.__getitem__):
        room -= sizes[name] + len(name) * len(states[name])
        if room >= 0:
            small[name] = [own.clone() for own in states[name]]
    return safetensors.torch.save(user_tensors(small)) if sizes.keys() - {SHARDS} else b""


def user_tensors(states: RankStates) -> dict[str, Tensor]:
    """Return the tensors of the file."""
    return {f"{name}@{r}": own for name, ranks in states.items() for r, own in enumerate(ranks)}


def read_user_state(checkpoint: Path) -> RankStates:
    """Return the states in a checkpoint's folder, if it has any. Raises `CheckpointError`."""
    path = checkpoint / USER_FILE
    return _by_rank(StoredTensors(path)) if path.exists() else {}


def has_objects(checkpoint: Path) -> bool:
    """Return whether a checkpoint has states of `state=`. Raises `CheckpointError`."""
    path = checkpoint / USER_FILE
    keys = StoredTensors(path) if path.exists() else ()
    return any(not key.startswith((GENERATORS, SHARDS)) for key in keys)


def _by_rank(stored: Mapping[str, Tensor]) -> RankStates:
    states: RankStates = {}
    for key in sorted(stored, key=lambda key: int(key.rpartition("@")[2])):
        states.setdefault(key.rpartition("@")[0], []).append(stored[key])
    return states


def encode_state(state: object, convert: Convert = lambda _, tensor: tensor) -> Tensor:
    """Return a copy of a state as bytes. Raises `TypeError` with the path of an unknown value."""
    tensors: dict[str, Tensor] = {}

    def stored(path: str, tensor: Tensor) -> str:
        if tensor.dtype not in DTYPE_NAMES or tensor.layout is not torch.strided:
            raise TypeError(f"{path} is a tensor of {tensor.dtype} and {tensor.layout}")
        tensors[path] = tensor.detach().to("cpu", copy=True).contiguous()
        return path

    def tree(path: str, value: Any) -> Any:
        kind = type(value)
        if kind in _SCALARS or (kind is list and _SCALARS.issuperset(map(type, value))):
            return value
        if kind is list:
            return [tree(f"{path}[{index}]", part) for index, part in enumerate(value)]
        if kind in _COLLECTIONS.values():
            return {kind.__name__: tree(path, list(value))}
        if kind is deque:
            return {"deque": [tree(path, list(value)), value.maxlen]}
        if isinstance(value, Mapping):
            items = [
                [tree(f"key {key!r} of {path}", key), tree(f"{path}[{key!r}]", part)]
                for key, part in value.items()
            ]
            return {kind.__name__ if kind in _MAPPINGS.values() else "dict": items}
        if isinstance(value, Tensor):
            return {"tensor": stored(path, convert(path, value))}
        if kind is bytes:
            return {"bytes": stored(path, _tensor_of(value))}
        if isinstance(value, np.ndarray | np.generic) and value.dtype.kind not in "OV":
            shape = list(value.shape) if isinstance(value, np.ndarray) else None
            return {"array": [tree(path, value.tobytes()), value.dtype.str, shape]}
        raise TypeError(f"{path} is of type {kind.__name__}")

    tensors[_TREE] = _tensor_of(json.dumps(tree("state_dict()", state)).encode())
    return _tensor_of(safetensors.torch.save(tensors))


def decode_state(encoded: Tensor, convert: Convert = lambda _, tensor: tensor) -> Any:
    """Return the state that `encode_state` was given."""
    tensors = safetensors.torch.load(encoded.numpy().tobytes())
    builders: dict[str, Callable[[Any], Any]] = {
        **_COLLECTIONS,
        "deque": lambda parts: deque(*parts),
        "tensor": lambda path: convert(path, tensors[path]),
        "bytes": lambda path: tensors[path].numpy().tobytes(),
        "array": lambda parts: _array_of(*parts),
    }

    def build(node: dict[str, Any]) -> Any:
        ((kind, content),) = node.items()
        return _MAPPINGS[kind](dict(content)) if kind in _MAPPINGS else builders[kind](content)

    return json.loads(tensors[_TREE].numpy().tobytes(), object_hook=build)


def _tensor_of(data: bytes) -> Tensor:
    return torch.from_numpy(np.frombuffer(data, np.uint8).copy())


def _array_of(data: bytes, dtype: str, shape: list[int] | None) -> Any:
    flat = np.frombuffer(data, dtype)
    return flat[0] if shape is None else flat.reshape(shape).copy()
