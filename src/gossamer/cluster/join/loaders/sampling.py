"""The keys of a map-style dataset at the places of the data order, by the user's sampler."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from torch.utils.data import BatchSampler, DistributedSampler, SubsetRandomSampler

from gossamer.cluster.join.loaders.user_loader import UserLoader, shallow_copy
from gossamer.errors import ConfigError
from gossamer.notices import notify_once
from gossamer.order.permutation import shuffled, strided

_LIBRARIES = ("torch", "torchdata", "accelerate")
_SHUFFLING = ("RandomSampler", "SeedableRandomSampler", "SubsetRandomSampler")
_DISTRIBUTED = ("DistributedSampler", "StatefulDistributedSampler")


def seeded(value: Any, seed: int) -> Any:
    """Seed the global generators of the CPU, and return `value`."""
    random.seed(seed)
    np.random.seed(seed)
    torch.default_generator.manual_seed(seed)
    return value


@contextmanager
def generators_kept() -> Iterator[None]:
    """Put the global generators of the CPU back afterwards."""
    of_python, of_numpy = random.getstate(), np.random.get_state()
    with torch.random.fork_rng(devices=[]):
        yield
    random.setstate(of_python)
    np.random.set_state(of_numpy)


def stock_name(sampler: object) -> str | None:
    """Return the library's class by which a sampler iterates; None for a custom sampler."""
    kind = next((own for own in type(sampler).__mro__ if "__iter__" in vars(own)), object)
    return kind.__name__ if kind.__module__.partition(".")[0] in _LIBRARIES else None


def _layers(sampler: Any) -> list[Any]:
    """Return a sampler, and those that it reads."""
    inner = getattr(sampler, "sampler", None)
    return [sampler, *([] if inner is None else _layers(inner))]


def replicas_of(sampler: Any) -> int:
    """Return the number of ranks over which a sampler divides its dataset by itself."""
    divided = [own for own in _layers(sampler) if hasattr(own, "rank")]
    return max((getattr(own, "num_replicas", 1) for own in divided), default=1)


def sampler_at(sampler: Any, epoch: int, seed: int, rank: int | None = None) -> Any:
    """Return a copy of a sampler that is seeded for an epoch, and perhaps for another rank."""
    own = shallow_copy(sampler)
    fields = getattr(own, "__dict__", {})
    if fields.get("sampler") is not None:
        own.sampler = sampler_at(own.sampler, epoch, seed, rank)
    for name, value in fields.items():
        if isinstance(value, torch.Generator):
            fields[name] = torch.Generator(value.device).manual_seed(seed)
        elif isinstance(value, random.Random | np.random.RandomState):
            fields[name] = type(value)(seed)
        elif isinstance(value, np.random.Generator):
            fields[name] = np.random.default_rng(seed)
        elif isinstance(value, list | np.ndarray):  # which it may shuffle in place
            fields[name] = value.copy()
    if rank is not None and {"rank", "num_replicas"} <= fields.keys():
        own.rank = rank
    if hasattr(own, "set_epoch"):
        own.set_epoch(epoch)
    return own


class Sampling:
    """An epoch's *items*: indices, or whole batches if the loader does not form them as usual.

    Stock samplers are replaced by a permutation that needs no memory. Any other is listed for each
    epoch, with the same seed at all sites.

    Attributes:
        batch: items in a rank's batch.
        caveat: what cannot be guaranteed.
    """

    def __init__(self, user: UserLoader, seed: int) -> None:
        self._seed = seed
        self._is_batched = stock_name(user.keys) == BatchSampler.__name__
        self.is_of_batches = not self._is_batched
        self.batch = user.batch if self._is_batched else 1
        self.drops_last: bool = self._is_batched and user.keys.drop_last
        sampler = self._sampler = user.keys.sampler if self._is_batched else user.keys
        self._listed = lru_cache(2)(self._list)  # a lost site's items may be of the epoch before
        self._items: Sequence[Any] | None = None
        self.caveat: str | None = None
        name = stock_name(sampler)
        self._shuffles = name in _SHUFFLING or (name in _DISTRIBUTED and sampler.shuffle)
        if name in _DISTRIBUTED and isinstance(sampler, DistributedSampler):
            self._items = range(len(sampler.dataset))  # type: ignore[arg-type]
        elif name == SubsetRandomSampler.__name__:
            self._items = sampler.indices
        elif isinstance(sampler, Sequence):
            self._items = sampler
        elif name in (*_SHUFFLING, "SequentialSampler") and not _resamples(sampler):
            self._items = range(len(sampler))
        else:
            self._shuffles = False
            self.caveat = (
                f"the loader's {type(sampler).__name__} is kept: each site lists its epoch in "
                f"memory, with the run's seed, and trains a part of that list. Examples are "
                f"skipped and repeated if its order depends on anything but the epoch and seeds"
            )
        self.length = len(self._listed(0) if self._items is None else self._items)
        if not self.length:
            raise ConfigError("run.prepare: the loader has no examples; give it at least one")

    def key(self, places: Sequence[int], stride: int, block: int) -> Any:
        """Return what the dataset is asked for in the batch of these places; see `strided`."""
        items = []
        for place in places:
            if self._shuffles:
                number = shuffled(place, self.length, self._seed)
            else:
                number = strided(place, self.length, stride, block if self.caveat else 1)
            listed = self._listed(place // self.length) if self._items is None else self._items
            if len(listed) != self.length:
                notify_once(
                    "sampler_length_varies",
                    f"the loader's sampler gave {self.length} items in its first epoch, and so "
                    f"each epoch has as many: a longer one is cut, and a shorter one repeats some",
                )
            items.append(listed[number % len(listed)])
        return items if self._is_batched else items[0]

    def _list(self, epoch: int) -> Sequence[Any]:
        """Return an epoch's items; those of all ranks in turn, if the sampler divides them."""
        seed = shuffled(epoch, 1 << 32, self._seed)
        with generators_kept():
            parts = [
                list(sampler_at(seeded(self._sampler, seed), epoch, seed, rank))
                for rank in range(replicas_of(self._sampler))
            ]
        starts = range(0, max(map(len, parts)), self.batch)
        batches = (part[start : start + self.batch] for start in starts for part in parts)
        return list(itertools.chain.from_iterable(batches))


def _resamples(sampler: Any) -> bool:
    """Return whether a stock sampler's epoch is anything but each example once."""
    return getattr(sampler, "replacement", False) or len(sampler) != len(sampler.data_source)
