"""Copies of a call's arguments in host memory, with which the call can be repeated later."""

from collections.abc import Callable, Iterable
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils import _pytree as pytree

from gossamer.core.streams import queue_copy
from gossamer.training.tensor_kinds import unusual_kind

_HOST = torch.device("cpu")


class NotCopyable(Exception):
    """The arguments are too large, or hold something that cannot be copied."""


class ArgumentCopy:
    """A call's arguments as they are now. They may be any objects, such as a batch of graphs.

    Args:
        shared: objects that the arguments may refer to, and that are not copied.

    Raises `NotCopyable`, also if the tensors have more than `bytes_max`.
    """

    def __init__(self, arguments: Any, shared: Iterable[object], bytes_max: int) -> None:
        self.num_bytes = 0
        self._shared = {id(each): each for each in shared}
        # Each tensor's device, and whether a pass may take derivatives by it; in a copy's order.
        self._places: list[tuple[torch.device, bool]] = []

        def to_host(tensor: Tensor) -> Tensor:
            self.num_bytes += _bytes_of(tensor)
            if self.num_bytes > bytes_max or hasattr(tensor, "to_local"):
                raise NotCopyable
            self._places.append((tensor.device, tensor.requires_grad))
            return _copy(tensor, _HOST)

        try:
            self._arguments = self._copied(arguments, to_host)
        except (AttributeError, RuntimeError, TypeError, ValueError) as error:  # as for a lock
            raise NotCopyable from error

    def restored(self) -> Any:
        """Return the arguments on their devices, as copies that a call may overwrite."""
        places = iter(self._places)

        def restore(tensor: Tensor) -> Tensor:
            device, requires_grad = next(places)
            return _copy(tensor, device).requires_grad_(requires_grad and torch.is_grad_enabled())

        return self._copied(self._arguments, restore)

    def _copied(self, arguments: Any, copy: Callable[[Tensor], Tensor]) -> Any:
        def of_leaf(leaf: Any) -> Any:
            if id(leaf) in self._shared or isinstance(leaf, nn.Module):
                return leaf
            if isinstance(leaf, Tensor):
                return copy(leaf)
            with _TensorCopies(copy):
                return deepcopy(leaf, memo)

        memo = dict(self._shared)
        return pytree.tree_map(of_leaf, arguments)


class _TensorCopies(TorchFunctionMode):
    """Lets a function copy the tensors that `deepcopy` finds; a `Parameter` has itself cloned."""

    def __init__(self, copy: Callable[[Tensor], Tensor]) -> None:
        self._copy = copy

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in (Tensor.__deepcopy__, Tensor.clone):
            return self._copy(args[0])
        return func(*args, **(kwargs or {}))


def _bytes_of(tensor: Tensor) -> int:
    """Return a tensor's size; of a sparse one, as if each value had two indices."""
    if tensor.layout is torch.strided:
        return tensor.nbytes
    return tensor._nnz() * (tensor.itemsize + 2 * torch.int64.itemsize)


def _copy(tensor: Tensor, device: torch.device) -> Tensor:
    tensor = tensor.detach()
    if tensor.device == device:
        return tensor.clone()
    is_dense = unusual_kind(tensor) in (None, "expanded")
    return queue_copy(tensor, device) if is_dense else tensor.to(device)
