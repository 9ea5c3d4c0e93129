"""Gives access by index to the items of an iterable that can only be read in order.

A site skips the other sites' items, but may have to train those of a lost site later, and a
generator cannot go back. So it caches copies of items until their training has reached the model.
The indices continue from one pass over the data to the next.
"""

import copy
import sys
from collections import OrderedDict, UserDict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, fields, is_dataclass
from typing import Any

import numpy as np
import torch

from gossamer.runtime.order.ranges import NONE, Ranges

KEPT_BYTES_MAX = 1 << 30
SPARE_BYTES = 4 << 20  # a cache up to this size keeps trained items too, for a short rollback
_OVERHEAD_BYTES = 256  # of an entry, or of a tensor


def map_leaves(change: Callable[[Any], Any], item: Any) -> Any:
    """Return a copy of a nested batch with `change` applied to each leaf.

    Dicts, lists, tuples and dataclasses are containers, but a list of numbers is one leaf.
    """
    if isinstance(item, dict | UserDict):
        mapping = copy.copy(item)
        for name, value in item.items():
            mapping[name] = map_leaves(change, value)
        return mapping
    if type(item) is list and set(map(type, item)) <= {int, float}:
        return change(item.copy())
    if type(item) in (list, tuple) or (isinstance(item, tuple) and hasattr(item, "_make")):
        return getattr(item, "_make", type(item))(map_leaves(change, part) for part in item)
    if is_dataclass(item) and not isinstance(item, type | _HostTensor):
        record = copy.copy(item)
        for name in (field.name for field in fields(item) if hasattr(item, field.name)):
            object.__setattr__(record, name, map_leaves(change, getattr(item, name)))
        return record
    return change(item)


@dataclass
class _HostTensor:
    values: torch.Tensor
    device: torch.device


class _Copy:
    """A CPU copy of an item, which stays valid if the iterable reuses its buffers."""

    def __init__(self, item: Any) -> None:
        self.num_bytes = _OVERHEAD_BYTES
        self._item = map_leaves(self._store, item)

    def item(self) -> Any:
        return map_leaves(self._restore, self._item)

    def _store(self, leaf: Any) -> Any:
        if isinstance(leaf, torch.Tensor) and not leaf.is_meta:
            self.num_bytes += leaf.numel() * leaf.element_size() + _OVERHEAD_BYTES
            values = leaf.detach().to("cpu", copy=True, non_blocking=leaf.is_cuda)
            return _HostTensor(values, leaf.device)
        leaf = np.array(leaf) if isinstance(leaf, np.ndarray) else leaf
        self.num_bytes += sys.getsizeof(leaf) + (32 * len(leaf) if type(leaf) is list else 0)
        return leaf

    @staticmethod
    def _restore(leaf: Any) -> Any:
        if isinstance(leaf, _HostTensor):
            return leaf.values.to(leaf.device, copy=True)
        return leaf.copy() if isinstance(leaf, np.ndarray) else leaf


class NumberedItems:
    """Access by index to a sequential iterable, with a cache of the items that were read.

    An item comes from the cache, or by reading forward, or else by reading from the start again.

    Args:
        read: returns a new, endless iterator over the items from the first on.
    """

    def __init__(self, read: Callable[[], Iterator[Any]]) -> None:
        self._read = read
        self._items: Iterator[Any] | None = None
        self._next = 0  # the number of the item that `_items` yields next
        self._copies: OrderedDict[int, _Copy] = OrderedDict()
        self._num_bytes = 0
        self._done = NONE

    def distance_to(self, number: int) -> int:
        """Return how many items must be read and skipped to reach item `number`; 0 if cached."""
        if number in self._copies:
            return 0
        return number if self._items is None or number < self._next else number - self._next

    def get(self, number: int) -> Any:
        """Return item `number`, from the cache or by reading the iterable up to it."""
        if number in self._copies:
            return self._copies[number].item()
        items, self._items = self._items, None  # after an error, reading begins again
        if items is None or number < self._next:
            self.close()
            items, self._next = self._read(), 0
        for passed in range(self._next, number + 1):
            item = next(items)
            if passed == number or not self._is_done(passed):
                self._keep(passed, item)
        self._items, self._next = items, number + 1
        return item

    def release(self, done: Ranges) -> None:
        """Mark items that no site will train again, and evict them if the cache is large."""
        newly, self._done = done - self._done, done
        for number in list(self._copies) if newly and self._num_bytes > SPARE_BYTES else ():
            if self._num_bytes <= SPARE_BYTES // 2:
                break
            if self._is_done(number):
                self._num_bytes -= self._copies.pop(number).num_bytes

    def close(self) -> None:
        """Clear the cache and drop the running iterator, which ends its loader workers."""
        self._items, self._num_bytes = None, 0
        self._copies.clear()

    def _is_done(self, number: int) -> bool:
        return any(start <= number < stop for start, stop in self._done.spans)

    def _keep(self, number: int, item: Any) -> None:
        self._copies[number] = kept = _Copy(item)
        self._num_bytes += kept.num_bytes
        while self._num_bytes > KEPT_BYTES_MAX:
            self._num_bytes -= self._copies.popitem(last=False)[1].num_bytes
