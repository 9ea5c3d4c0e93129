"""Stores nested values as named tensors, and their numbers and texts as JSON in one more.

An optimizer's own objects, such as GaLore's projectors and torchao's quantised moments, are stored
as their class's name and their contents. Unlike unpickling, that imports nothing, and builds only
classes of the `packages` that the caller names.
"""

import json
import sys
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from operator import attrgetter
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from gossamer.errors import ConfigError

_PLAIN = "plain"  # name of that tensor
_INSIDE = "/"  # between the keys of nested values
_KIND = "#"  # key of a container's name in `_BUILDERS`; its parts have numbers as keys
_OBJECT = "object"  # in place of that name

_BUILDERS: dict[str, Callable[[list[Any]], Any]] = {
    "list": list,
    "tuple": tuple,
    "size": torch.Size,
    "dict": dict,
    "deque": lambda parts: deque(parts[1:], parts[0]),
    "dtype": lambda parts: getattr(torch, parts[0]),
    "sparse": lambda parts: torch.sparse_coo_tensor(
        *parts, device=parts[1].device, check_invariants=True
    ).coalesce(),
}


def flattened(
    name: str, value: Any, packages: Collection[str] = (), enclosing: tuple[int, ...] = ()
) -> Iterator[tuple[str, Any]]:
    """Yield the dense tensors and plain values in a value, with names such as "outer/inner".

    A value of an unknown type is yielded as it is.

    Args:
        enclosing: the ids of the objects that hold the value, which it must not hold in turn.
    """
    parts: list[Any]
    if isinstance(value, Mapping) and value and all(map(_is_name, value)):
        for key, part in value.items():
            yield from flattened(f"{name}{_INSIDE}{key}", part, packages, enclosing)
        return
    if isinstance(value, Mapping) and all(map(is_plain, value)):
        kind, parts = "dict", list(value.items())
    elif isinstance(value, Tensor) and value.is_sparse:
        whole = value.coalesce()
        kind, parts = "sparse", [whole.indices(), whole.values(), whole.shape]
    elif isinstance(value, deque):
        kind, parts = "deque", [value.maxlen, *value]
    elif isinstance(value, torch.dtype):
        kind, parts = "dtype", [str(value).removeprefix("torch.")]
    elif type(value) in (list, tuple, torch.Size):
        kind, parts = type(value).__name__.lower(), list(value)
    elif package_of(type(value)) in packages and id(value) not in enclosing and _is_whole(value):
        kind, parts = _OBJECT, [type(value).__module__, type(value).__qualname__, _contents(value)]
        enclosing = (*enclosing, id(value))
    else:
        yield name, value.item() if isinstance(value, np.generic) else value
        return
    yield f"{name}{_INSIDE}{_KIND}", kind
    for index, part in enumerate(parts):
        yield from flattened(f"{name}{_INSIDE}{index}", part, packages, enclosing)


def nested(entries: Mapping[str, Any], packages: Collection[str] = ()) -> dict[str, Any]:
    """Return the values that `flattened` has taken apart, by their names.

    Raises `ConfigError` for an object whose class is not in `packages`.
    """
    found: dict[str, Any] = {}
    inside: dict[str, dict[str, Any]] = {}
    for name, value in entries.items():
        key, is_nested, rest = name.partition(_INSIDE)
        if is_nested:
            inside.setdefault(key, {})[rest] = value
        else:
            found[key] = value
    for key, own in inside.items():
        found[key] = parts = nested(own, packages)
        if (kind := parts.pop(_KIND, None)) is not None:
            listed = [parts[str(index)] for index in range(len(parts))]
            found[key] = (
                _object_of(listed, packages) if kind == _OBJECT else _BUILDERS[kind](listed)
            )
    return found


def package_of(kind: type) -> str:
    """Return the top-level package or module of a class."""
    return kind.__module__.partition(".")[0]


def _is_whole(value: Any) -> bool:
    """Return whether `_contents` has all of an object, and nothing that others hold too."""
    if isinstance(value, Tensor):
        return hasattr(value, "__tensor_unflatten__")
    if "<locals>" in type(value).__qualname__ or not hasattr(value, "__dict__") or callable(value):
        return False
    holds_weights = any(isinstance(own, torch.nn.Parameter) for own in vars(value).values())
    has_only_attributes = type(value).__new__ is cast(object, object.__new__)
    return has_only_attributes and not holds_weights


def _contents(value: Any) -> Any:
    """Return an object's attributes, or the arguments of a tensor's `__tensor_unflatten__`."""
    if not hasattr(value, "__tensor_flatten__"):
        return vars(value)
    names, context = value.__tensor_flatten__()
    return {name: getattr(value, name) for name in names}, context, value.shape, value.stride()


def _object_of(parts: list[Any], packages: Collection[str]) -> object:
    module, name, contents = parts
    try:
        kind = attrgetter(name)(sys.modules[module])
    except KeyError, AttributeError:
        kind = None
    if not isinstance(kind, type) or package_of(kind) not in packages:
        raise ConfigError(
            f"the state to restore has a {module}.{name}, which is no class of this optimizer's "
            f"package; give all workers the same optimizer"
        )
    if issubclass(kind, Tensor):
        return kind.__tensor_unflatten__(*contents)  # type: ignore[attr-defined]
    built: object = object.__new__(kind)
    vars(built).update(contents)
    return built


def _is_name(key: object) -> bool:
    return isinstance(key, str) and set(key).isdisjoint((".", _INSIDE, _KIND))


def is_plain(value: Any) -> bool:
    """Return whether JSON can hold a value."""
    try:
        json.dumps(value)
    except TypeError, ValueError:
        return False
    return True


def with_plain_values(named: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return the tensors of `named`, and the rest in one of their own where there is any.

    Raises `ConfigError` for what is neither a tensor nor a plain value.
    """
    tensors = {name: value for name, value in named.items() if isinstance(value, Tensor)}
    plain = {name: value for name, value in named.items() if not isinstance(value, Tensor)}
    for name, value in plain.items():
        if not is_plain(value):
            raise ConfigError(
                f"the optimizer keeps {name.rpartition('.')[2]!r} as {type(value).__name__}, which "
                f"is neither a tensor nor a plain value, and cannot be saved or handed to a joiner"
            )
    if plain:
        text = bytearray(json.dumps(plain, sort_keys=True).encode())
        tensors[_PLAIN] = torch.frombuffer(text, dtype=torch.uint8)
    return tensors


def without_plain_values(tensors: Mapping[str, Tensor]) -> dict[str, Any]:
    """Return what `with_plain_values` was given."""
    named: dict[str, Any] = dict(tensors)
    if _PLAIN in named:
        named |= json.loads(bytes(named.pop(_PLAIN).tolist()))
    return named
