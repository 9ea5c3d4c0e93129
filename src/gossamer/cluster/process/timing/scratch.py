"""Keeps extra calls of a user's code, such as a trial's passes, from leaving any trace.

They change neither the model nor the random numbers of its training.
"""

import copy
import random
import weakref
from collections import OrderedDict, deque
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from gossamer.core.tensors.values import changed_arguments
from gossamer.training.devices import Generators

_COPIED_BYTES_MAX = 16 << 20  # of an attribute that is no buffer; a table may fill the memory
PLAIN_VALUES = (Tensor, bool, int, float, str, type(None))
_CONTAINERS = (list, dict, set, deque)
_HOOKS = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")
_SIDE_EFFECTS = "the model's passes change its state"


class NoTrial(Exception):  # an answer, and no error
    """A trial is not possible; the text says why, and continues "not measured, as"."""


@contextmanager
def scratch_state(model: nn.Module, *, keeps_hooks: bool = False) -> Iterator[None]:
    """Give a model's modules and their records copies of their attributes, for the block.

    The program's hooks are not called, unless `keeps_hooks`.
    """
    modules = list(model.modules())
    records = [value for module in modules for value in vars(module).values() if _is_record(value)]
    with ExitStack() as stack:
        for parameter in model.parameters():
            stack.callback(_give_back, parameter, parameter.data)
        for owner in {id(owner): owner for owner in (*modules, *records)}.values():
            stack.enter_context(scratch_attributes(owner, _HOOKS if keeps_hooks else ()))
        yield


@contextmanager
def scratch_attributes(owner: object, shared: Collection[str] = ()) -> Iterator[None]:
    """Give an object copies of its attributes, other than the `shared` ones, for the block."""
    attributes = vars(owner)
    earlier = dict(attributes)
    copied = (name for name in earlier if name not in shared)
    attributes |= {name: _scratch_copy(name, earlier[name]) for name in copied}
    try:
        yield
    finally:
        _restore(attributes, earlier)


def _restore(attributes: dict[str, Any], earlier: dict[str, Any]) -> None:
    for name in attributes.keys() - earlier.keys():
        del attributes[name]
    attributes |= earlier


def _is_record(value: object) -> bool:
    """Return whether an object only holds data, as a running mean or a schedule of a weight does.

    Any other, such as a Trainer, may be in use in another thread.
    """
    attributes = None if isinstance(value, Tensor) else getattr(value, "__dict__", None)
    if type(attributes) is not dict or not attributes:
        return False
    data = (*PLAIN_VALUES, *_CONTAINERS, tuple, np.ndarray, np.generic)
    return all(isinstance(attribute, data) for attribute in attributes.values())


def _give_back(parameter: nn.Parameter, values: Tensor) -> None:
    """Undo an assignment to `data`, which is no operation that `WriteGuard` sees."""
    if parameter.untyped_storage() is not values.untyped_storage():
        parameter.data = values


def _scratch_copy(name: str, value: Any) -> Any:
    if name == "_buffers":
        return {key: _copied_buffer(buffer) for key, buffer in value.items()}
    if name in _HOOKS:  # PyTorch's own compute weights, as for pruning
        return OrderedDict((key, hook) for key, hook in value.items() if _is_of_torch(hook))
    if isinstance(value, Tensor) and not value.requires_grad:
        return value.clone() if value.numel() * value.itemsize <= _COPIED_BYTES_MAX else value
    if type(value) is np.ndarray and value.nbytes <= _COPIED_BYTES_MAX:
        return value.copy()
    if isinstance(value, _CONTAINERS):
        return _copied_containers(value)
    if isinstance(value, random.Random | np.random.Generator | np.random.RandomState):
        return copy.deepcopy(value)
    return value


def _copied_buffer(buffer: Tensor | None) -> Tensor | None:
    return buffer if buffer is None or buffer.requires_grad else buffer.clone()


def _copied_containers(container: Any) -> Any:
    """Return a copy of a container and of those within it, with the same other values."""
    copied = copy.copy(container)
    if not isinstance(container, set):
        for key, part in container.items() if isinstance(container, dict) else enumerate(container):
            if isinstance(part, _CONTAINERS):
                copied[key] = _copied_containers(part)
    return copied


def _is_of_torch(hook: object) -> bool:
    return str(getattr(hook, "__module__", "")).startswith("torch.nn.utils.")


class WriteGuard(TorchDispatchMode):  # type: ignore[no-untyped-call]  # torch leaves it untyped
    """Raises `NoTrial` before an operation that would have an effect beyond the block.

    Args:
        has_all_ranks: all ranks make the same passes, which may therefore communicate.

    Attributes:
        peak_bytes: the most that the block's own tensors have taken at a time.
    """

    def __init__(self, *, has_all_ranks: bool = False) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._has_all_ranks = has_all_ranks
        self.peak_bytes = 0
        self._live_bytes = 0
        self._own: set[int] = set()  # ids of the storages that the block has made

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # nothing is compiled here, and PyTorch would take seconds to import Dynamo

    def __torch_dispatch__(
        self, function: Any, types: Any, positional: Any = (), named: Any = None
    ) -> Any:
        named = named or {}
        given = tree_leaves((positional, named))
        if "c10d" in function.namespace and not self._has_all_ranks:
            raise NoTrial("the model's passes communicate with other ranks")
        written = _storages_in(tree_leaves(changed_arguments(function, positional, named)))
        has_generator = any(isinstance(leaf, torch.Generator) for leaf in given)
        if has_generator or not written.keys() <= self._own:
            raise NoTrial(_SIDE_EFFECTS)
        is_constant = function is torch.ops.aten.lift_fresh.default  # as from `torch.tensor`
        older = {} if is_constant else _storages_in(given)
        result = function(*positional, **named)
        for key, storage in _storages_in(tree_leaves(result)).items():
            if key not in older and key not in self._own:
                self._add(storage)
        return result

    def protect(self, tensors: Sequence[Tensor]) -> None:
        """Treat tensors that the block has made as older ones."""
        self._own -= _storages_in(tensors).keys()

    def _add(self, storage: torch.UntypedStorage) -> None:
        self._own.add(id(storage))
        self._live_bytes += storage.nbytes()
        self.peak_bytes = max(self.peak_bytes, self._live_bytes)
        weakref.finalize(storage, self._remove, id(storage), storage.nbytes())

    def _remove(self, key: int, num_bytes: int) -> None:
        self._own.discard(key)
        self._live_bytes -= num_bytes


def _storages_in(values: Sequence[object]) -> dict[int, torch.UntypedStorage]:
    tensors = [each for each in values if isinstance(each, Tensor) and each.layout is torch.strided]
    return {id(storage): storage for storage in map(Tensor.untyped_storage, tensors)}


@contextmanager
def preserved_generators(*devices: torch.device) -> Iterator[None]:
    """Restore the global generators of Python, NumPy, the CPU and these devices after the block."""
    with ExitStack() as stack:
        for device in dict.fromkeys(devices or [torch.device("cpu")]):
            stack.enter_context(Generators(device).preserved())
        stack.callback(random.setstate, random.getstate())
        stack.callback(np.random.set_state, np.random.get_state(legacy=False))
        yield
