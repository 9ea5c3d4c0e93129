"""Turns the `state_dict` of any object into bytes and back, without pickle.

The bytes are a safetensors file. Its tensor "tree" is JSON, in which each value that JSON has no
type for is `{kind: content}`; tensors, arrays and bytes are named by their paths. Unlike
`training.optimizers.plain_values` this keeps a list in one piece: a loader's may have millions of
numbers.
"""

import json
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import safetensors.torch
import torch
from torch import Tensor

from gossamer.core.files.stored_tensors import DTYPE_NAMES

Convert = Callable[[str, Tensor], Tensor]
"""Returns the tensor to use in place of the one at a path."""

_TREE = "tree"
_SCALARS = frozenset((type(None), bool, int, float, str))
_COLLECTIONS = {kind.__name__: kind for kind in (tuple, set, frozenset, torch.Size)}
_MAPPINGS = {kind.__name__: kind for kind in (dict, OrderedDict, Counter)}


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
