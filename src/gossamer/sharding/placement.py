"""The rank that holds each element of a sharded tensor."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
from numpy.typing import ArrayLike, NDArray

Numbers = NDArray[np.int64]


def rows_of_rank(shape: Sequence[int], rank: int, num_ranks: int) -> slice:
    """Return a rank's elements of a flattened tensor: its rows, as `fully_shard` cuts them."""
    rows = shape[0] if shape else 1
    each, width = -(-rows // num_ranks), math.prod(shape[1:])
    return slice(min(rank * each, rows) * width, min((rank + 1) * each, rows) * width)


@dataclass(frozen=True, eq=False)
class Placement:
    """Runs of consecutive elements, each with its rank; make one with `of`.

    A rank keeps its runs one behind the other in one local tensor. So each slice of the whole is a
    slice of each local tensor.
    """

    lengths: Numbers
    ranks: Numbers

    @classmethod
    def of(cls, lengths: ArrayLike, ranks: ArrayLike) -> Placement:
        """Return these runs without empty ones, and with neighbours of one rank joined."""
        sizes, owners = np.asarray(lengths, np.int64), np.asarray(ranks, np.int64)
        sizes, owners = sizes[sizes > 0], owners[sizes > 0]
        firsts = np.flatnonzero(np.diff(owners, prepend=-1))
        return cls(np.add.reduceat(sizes, firsts) if len(sizes) else sizes, owners[firsts])

    @classmethod
    def by_rows(cls, shape: Sequence[int], num_ranks: int) -> Placement:
        """Return the placement of one tensor; see `rows_of_rank`."""
        parts = [rows_of_rank(shape, rank, num_ranks) for rank in range(num_ranks)]
        return cls.of([part.stop - part.start for part in parts], range(num_ranks))

    @classmethod
    def joined(cls, parts: Iterable[Placement]) -> Placement:
        """Return the placement of the concatenation of tensors."""
        runs = [(part.lengths, part.ranks) for part in parts]
        return cls.of(*map(np.concatenate, zip(*runs, strict=True))) if runs else cls.of([], [])

    def __eq__(self, other: object) -> bool:
        return self is other or (
            isinstance(other, Placement)
            and np.array_equal(self.lengths, other.lengths)
            and np.array_equal(self.ranks, other.ranks)
        )

    def __hash__(self) -> int:
        return hash((self.lengths.tobytes(), self.ranks.tobytes()))

    @cached_property
    def edges(self) -> Numbers:
        """The first element of each run, and the end of the last."""
        return np.concatenate([[0], np.cumsum(self.lengths)]).astype(np.int64)

    @property
    def numel(self) -> int:
        return int(self.edges[-1])

    def local_numel(self, rank: int) -> int:
        """Return how many elements a rank has."""
        return int(self.lengths[self.ranks == rank].sum())

    def runs(self, rank: int) -> Iterator[tuple[slice, slice]]:
        """Yield each run of a rank: where it lies in the whole, and in the local tensor."""
        own, local = self.ranks == rank, 0
        for start, length in zip(
            *(v[own].tolist() for v in (self.edges[:-1], self.lengths)), strict=True
        ):
            yield slice(start, start + length), slice(local, local + length)
            local += length

    def within(self, start: int, stop: int) -> Placement:
        """Return the placement of the elements from `start` to `stop`."""
        if (start, stop) == (0, self.numel):
            return self
        first = int(np.searchsorted(self.edges, start, side="right")) - 1
        last = max(first, int(np.searchsorted(self.edges, stop, side="left")))
        edges = self.edges[first : last + 1].clip(start, stop)
        return Placement.of(np.diff(edges), self.ranks[first:last])

    def aligned(self, block: int) -> Placement:
        """Return the nearest placement in which no block of so many elements has two ranks."""
        edges = np.minimum(-(-self.edges // block) * block, self.numel)
        return Placement.of(np.diff(edges), self.ranks)

    def for_ranks(self, num_ranks: int, wanted: int) -> Placement:
        """Return the corresponding placement in a site of `wanted` ranks, from one of `num_ranks`.

        The r-th of n ranks has about the r-th n-th of each tensor, whatever n is.
        """
        if wanted <= num_ranks:
            return Placement.of(self.lengths, self.ranks * wanted // num_ranks)
        pieces = -(-wanted // num_ranks)
        cuts = self.lengths[:, None] * np.arange(pieces + 1) // pieces
        ranks = (self.ranks[:, None] * pieces + np.arange(pieces)) * wanted // (num_ranks * pieces)
        return Placement.of(np.diff(cuts).ravel(), ranks.ravel())

    def moves(self, target: Placement, rank: int) -> Iterator[tuple[int, int, int]]:
        """Yield length, rank here and rank in `target` of each piece that `rank` has in either."""
        edges = np.union1d(self.edges, target.edges)
        sources, targets = (
            each.ranks[np.searchsorted(each.edges, edges[:-1], side="right") - 1]
            for each in (self, target)
        )
        own = (sources == rank) | (targets == rank)
        yield from zip(*(v[own].tolist() for v in (np.diff(edges), sources, targets)), strict=True)
