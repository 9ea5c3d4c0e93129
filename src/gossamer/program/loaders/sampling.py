"""Makes all sites find the same dataset index at a position of the run's data order.

The order follows the user's sampler, also after a restart, but samplers are random and stateful. So
the libraries' own samplers are replaced by a seeded permutation, and any other is copied, seeded
and listed for each epoch.
"""

import itertools
import random
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence, Sized
from copy import deepcopy
from io import IOBase
from types import GeneratorType, ModuleType
from typing import Any

import numpy as np
import torch
from torch.utils.data import BatchSampler, IterableDataset, SubsetRandomSampler

from gossamer.cluster.process.timing.scratch import preserved_generators
from gossamer.errors import ConfigError
from gossamer.notices import notify_once
from gossamer.program.loaders.user_loader import UserLoader, shallow_copy
from gossamer.runtime.order.permutation import shuffled, strided

_GENERATORS = (torch.Generator, random.Random, np.random.RandomState, np.random.Generator)
_LIBRARIES = ("torch", "torchdata", "accelerate")
_SHUFFLING = ("RandomSampler", "SeedableRandomSampler", "SubsetRandomSampler")
_RANDOM = (*_SHUFFLING, "WeightedRandomSampler")
_DISTRIBUTED = ("DistributedSampler", "StatefulDistributedSampler")


def seeded(value: Any, seed: int) -> Any:
    """Seed the global CPU RNGs of Python, NumPy and PyTorch, and return `value` unchanged."""
    random.seed(seed)
    np.random.seed(seed)
    torch.default_generator.manual_seed(seed)
    return value


def stock_name(sampler: object) -> str | None:
    """Return the name of the library class that provides a sampler's `__iter__`.

    The libraries are PyTorch, torchdata and Accelerate. Returns None for a custom sampler.
    """
    kind = next((base for base in type(sampler).__mro__ if "__iter__" in vars(base)), object)
    package = kind.__module__.partition(".")[0]
    return kind.__name__ if package in _LIBRARIES else None


def has_plain_batches(user: UserLoader) -> bool:
    """Return whether a loader's batches are runs of examples, so that the run can resize them."""
    return stock_name(user.keys) == BatchSampler.__name__ and user.of_library is None


class _SamplerCopy:
    """A copy of a sampler with freshly seeded RNGs; it shares only its data with the original.

    Without a `seed`, its RNGs continue from the states of the original's.

    Attributes:
        layers: the copy's inner samplers at any depth, and last the copy itself.
    """

    def __init__(self, sampler: Any, seed: int | None) -> None:
        self._keeps_states = seed is None
        self.layers: list[Any] = []
        self._copies: dict[int, Any] = {}  # so that a shared generator stays shared
        self._seeds: dict[type, Iterator[int]] = defaultdict(lambda: itertools.count(seed or 0))
        self.sampler = self._copy_layer(sampler)

    def at(self, epoch: int, rank: int | None) -> Any:
        """Return the copied sampler, set to `epoch` and, unless that is None, to `rank`."""
        for layer in self.layers:
            if rank is not None and {"rank", "num_replicas"} <= _fields(layer).keys():
                layer.rank = rank
            if hasattr(layer, "set_epoch"):
                layer.set_epoch(epoch)
        return self.sampler

    def position(self) -> object:
        """Return a value that changes if iterating the sampler changes its internal state.

        A sampler that holds a live iterator always counts as changed.
        """
        if any(isinstance(part, Iterator) for part in self._copies.values()):
            return object()
        return [_position(part) for layer in self.layers for part in _fields(layer).values()]

    def _copy_layer(self, layer: Any) -> Any:
        is_generator = isinstance(layer, GeneratorType)  # which cannot be copied
        new = layer if is_generator else shallow_copy(layer)
        self._copies[id(layer)] = new
        for name in sorted(_fields(new).keys() - {"dataset", "data_source"}):
            copy = self._copy_layer if name == "sampler" else self._copy
            part = vars(new)[name]
            if id(part) in self._copies:
                vars(new)[name] = self._copies[id(part)]
            else:
                vars(new)[name] = copy(part)
        self.layers.append(new)
        return new

    def _copy(self, part: Any) -> Any:
        if id(part) in self._copies:
            return self._copies[id(part)]
        new = part
        if isinstance(part, _GENERATORS) and self._keeps_states:
            new = deepcopy(part)
        elif isinstance(part, torch.Generator):
            new = torch.Generator(part.device).manual_seed(next(self._seeds[type(part)]))
        elif isinstance(part, _GENERATORS):
            is_numpy_generator = type(part) is np.random.Generator
            make: Any = np.random.default_rng if is_numpy_generator else type(part)
            new = make(next(self._seeds[type(part)]))
        elif type(part) is tuple:
            new = tuple(map(self._copy, part))
        elif isinstance(part, list | dict | deque):
            new = shallow_copy(part)
            self._copies[id(part)] = new
            items = part.items() if isinstance(part, dict) else enumerate(part)
            for key, item in items:
                if not isinstance(item, (int, float, str, np.generic)):
                    new[key] = self._copy(item)
        elif type(part) in (set, np.ndarray):
            new = part.copy()
        elif _is_layer(part):
            new = self._copy_layer(part)
        self._copies[id(part)] = new
        return new


def _fields(value: object) -> dict[str, Any]:
    return getattr(value, "__dict__", {})


def _is_layer(part: object) -> bool:
    """Return whether a sampler's attribute is an inner sampler or RNG holder, and not data."""
    if hasattr(type(part), "__getitem__") or isinstance(part, IOBase | ModuleType | type):
        return False
    fields = _fields(part).values()
    return any(isinstance(part, Iterable) or isinstance(field, _GENERATORS) for field in fields)


def _position(part: Any) -> int:
    """Return an order-independent hash of the numbers in a sampler's attribute."""
    if isinstance(part, list | dict | deque | set):
        members = part.values() if isinstance(part, dict) else part
        return len(part) + sum(map(_position, members))
    if type(part) is np.ndarray and part.dtype.kind in "biu":
        return int(part.sum())
    return hash((part,)) if isinstance(part, (int, float, np.number)) else 0


def replicas_of(sampler: Any) -> int:
    """Return the number of ranks over which a sampler divides its dataset by itself."""
    divided = [layer for layer in _SamplerCopy(sampler, 0).layers if hasattr(layer, "rank")]
    return max((getattr(layer, "num_replicas", 1) for layer in divided), default=1)


def draws_share(user: UserLoader, ranks: int) -> bool:
    """Return whether a random sampler draws just `len(dataset) / ranks` examples an epoch.

    Each rank then has its own random share, which comparing the ranks under one seed would hide.
    """
    sampler = getattr(user.loader.batch_sampler, "sampler", None)
    if stock_name(sampler) not in _RANDOM or not isinstance(user.dataset, Sized):
        return False
    draws: int = getattr(sampler, "num_samples", 0)
    return abs(draws * ranks - len(user.dataset)) < ranks


def spare_copy(source: Any) -> Any:
    """Return a copy of a stream, sampler or loader that can be read without advancing `source`.

    Raises `ConfigError` if `source` reads from an open file, or from a similar object.
    """
    spare = shallow_copy(source)
    for name, part in _fields(source).items():
        if isinstance(part, Iterator) and not hasattr(part, "__dict__"):
            vars(source)[name], vars(spare)[name] = ((x for x in it) for it in itertools.tee(part))
        elif isinstance(part, IterableDataset | list) or name in ("keys", "sampler"):
            vars(spare)[name] = spare_copy(part)
        elif isinstance(part, _GENERATORS):
            vars(spare)[name] = deepcopy(part)
        elif isinstance(part, Iterator) and isinstance(source, IterableDataset):
            raise ConfigError(f"the stream's `{name}` can be read only once")
    return spare


def sampler_at(sampler: Any, epoch: int, seed: int | None, rank: int | None = None) -> Any:
    """Return a copy of a sampler, set to `epoch` and, if these are given, to `seed` and `rank`."""
    return _SamplerCopy(sampler, seed).at(epoch, rank)


class EndlessSampler(ConfigError):
    """Raised for a sampler that has a `__len__` but never stops yielding."""


def _one_pass(sampler: Any) -> list[Any]:
    """Return a list of a sampler's items. Raises `EndlessSampler` if it does not stop."""
    limit = 4 * len(sampler) + 100_000  # a length may be an estimate, or that of one rank
    if limit < 1 << 31:  # a greater length stands for no end
        items = list(itertools.islice(sampler, limit))
        if len(items) < limit:
            return items
    raise EndlessSampler(f"run.prepare: the loader's {type(sampler).__name__} does not end")


class Sampling:
    """Maps positions in the run's data order to the items that the user's sampler would yield.

    An *item* is a dataset index, or a whole batch of them with a custom batch sampler. Stock
    samplers are replaced by a permutation that needs no memory. Any other is listed for each epoch,
    with the same seed at all sites. A stateful one first goes through all earlier epochs, so that a
    restarted site has the same list.

    Args:
        part: identifies this rank's own part of the data, and varies the seed. With None, a known
            division over ranks, such as a DistributedSampler's, is undone.

    Attributes:
        batch: the number of items in a rank's batch.
    """

    def __init__(self, user: UserLoader, seed: int, part: int | None = None) -> None:
        self._is_whole = part is None
        keys = user.keys if self._is_whole else getattr(user.loader, user.keys_name)
        self.is_batched = stock_name(keys) == BatchSampler.__name__
        self.batch = user.batch if self.is_batched else 1
        self.drops_last: bool = self.is_batched and keys.drop_last
        sampler = keys.sampler if self.is_batched else keys
        self._sampler = sampler
        self._lists: dict[int, Sequence[Any]] = {}  # by epoch
        self._moved: list[Any] = []  # each rank's stateful sampler, before `_next_epoch`
        self._next_epoch = 0
        self._items: Sequence[Any] | None = None
        name = stock_name(sampler)
        self._seed = seed
        # Other samplers need one seed, as their ranks may take slices of one permutation.
        if name in _RANDOM:
            self._seed += (part or 0) << 48
        self._shuffles = name in _SHUFFLING or (name in _DISTRIBUTED and sampler.shuffle)
        if name in _DISTRIBUTED and self._is_whole:
            self._items = range(len(sampler.dataset))
        elif name == SubsetRandomSampler.__name__:
            self._items = sampler.indices
        elif isinstance(sampler, Sequence):
            self._items = sampler
        elif name in (*_SHUFFLING, "SequentialSampler") and not _resamples(sampler):
            self._items = range(len(sampler))
        else:
            self._shuffles = False
        items = self._listed(0) if self._items is None else self._items
        self.length = len(items)
        if not self.length:
            raise ConfigError("run.prepare: the loader has no examples; give it at least one")

    def examples_per_item(self) -> float:
        """Return the mean number of examples in the sampler's first items; 0 if unknown.

        The epoch's last item is left out, as it may be a short batch.
        """
        keys = [self.key([place], 1, 1) for place in range(min(100, self.length - 1) or 1)]
        return sum(len(key) for key in keys if isinstance(key, list)) / len(keys)

    def key(self, places: Sequence[int], stride: int, block: int) -> Any:
        """Return the dataset indices of the batch at these positions in the data order.

        Without automatic batching the result is a single item. `stride` and `block` interleave the
        sites' shards unless the order is a computed shuffle; see `strided`.
        """
        items = []
        for place in places:
            if self._shuffles:
                number = shuffled(place, self.length, self._seed)
            else:
                number = strided(place, self.length, stride, block)
            listed = self._items
            if listed is None:
                listed = self._listed(place // self.length)
            if len(listed) != self.length:
                notify_once(
                    "sampler_length_varies",
                    f"the loader's sampler gave {self.length} items in its first epoch, and so "
                    f"each epoch has as many: a longer one is cut, and a shorter one repeats some",
                )
            items.append(listed[number % len(listed)])
        return items if self.is_batched else items[0]

    def _listed(self, epoch: int) -> Sequence[Any]:
        """Return an epoch's items from a cache, first replaying a stateful sampler up to it."""
        while epoch not in self._lists:
            number = epoch
            if self._moved:
                number = self._next_epoch if self._next_epoch <= epoch else 0
            # A lost site's items may be of the epoch before.
            self._lists = dict([*self._lists.items()][-1:]) | {number: self._list(number)}
        return self._lists[epoch]

    def _list(self, epoch: int) -> Sequence[Any]:
        """Run copies of the sampler for one epoch, and return their items.

        If the sampler divides the data over ranks, the batches of all ranks are interleaved.
        """
        seed = shuffled(epoch, 1 << 32, self._seed)
        ranks = replicas_of(self._sampler) if self._is_whole else 1
        samplers = [self._sampler] * ranks
        if epoch and self._moved:
            samplers = self._moved
        copies = [_SamplerCopy(sampler, seed) for sampler in samplers]
        parts = []
        with preserved_generators():
            for rank, copy in enumerate(copies):
                sampler = seeded(copy, seed).at(epoch, rank if self._is_whole else None)
                before = None if epoch else copy.position()
                parts.append(_one_pass(sampler))
                if self._moved or (not epoch and copy.position() != before):
                    self._moved = [moved.sampler for moved in copies]
                    self._next_epoch = epoch + 1
        starts = range(0, max(map(len, parts)), self.batch)
        batches = (part[start : start + self.batch] for start in starts for part in parts)
        return list(itertools.chain.from_iterable(batches))


def _resamples(sampler: Any) -> bool:
    """Return whether a stock sampler's epoch is anything but each example once."""
    return getattr(sampler, "replacement", False) or len(sampler) != len(sampler.data_source)
