"""The rank that holds each element of a sharded tensor.

`move_values` copies a tensor to another placement, by gloo from rank to rank.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, wraps
from typing import Any, NamedTuple, cast
from weakref import WeakValueDictionary

import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray
from torch import Tensor

Numbers = NDArray[np.int64]

_ANSWERS_MAX = 4096  # that one placement remembers
_IN_USE: WeakValueDictionary[bytes, Placement] = WeakValueDictionary()  # by their runs
_SHORT_BYTES = 16 << 10  # of a piece that is cheaper to copy than to send alone


def rows_of_rank(shape: Sequence[int], rank: int, num_ranks: int) -> slice:
    """Return a rank's elements of a flattened tensor: its rows, as `fully_shard` cuts them."""
    rows = shape[0] if shape else 1
    each = -(-rows // num_ranks)
    width = math.prod(shape[1:])
    return slice(min(rank * each, rows) * width, min((rank + 1) * each, rows) * width)


def _remembered[F: Callable[..., Any]](method: F) -> F:
    """Decorator: a placement keeps the method's answers, as each round asks the same again."""

    @wraps(method)
    def remembering(self: Placement, *numbers: int) -> Any:
        answer = self._answers.get((method, numbers))
        if answer is None:
            if len(self._answers) >= _ANSWERS_MAX:
                self._answers.clear()
            answer = method(self, *numbers)
            if answer is not self:  # a cycle would outlive its last use
                self._answers[method, numbers] = answer
        return answer

    return cast(F, remembering)


@dataclass(frozen=True, eq=False)
class Placement:
    """Runs of consecutive elements, each with its rank; make one with `of`.

    A rank keeps its runs one behind the other in one local tensor. So each slice of the whole is a
    slice of each local tensor. Equal placements are usually one object.
    """

    lengths: Numbers
    ranks: Numbers
    _answers: dict[object, Any] = field(default_factory=dict, init=False, repr=False)

    @classmethod
    def of(cls, lengths: ArrayLike, ranks: ArrayLike) -> Placement:
        """Return these runs without empty ones, and with neighbours of one rank joined."""
        sizes = np.asarray(lengths, np.int64)
        owners = np.asarray(ranks, np.int64)
        known = _IN_USE.get(sizes.tobytes() + owners.tobytes())
        if known is not None:
            return known
        is_filled = sizes > 0
        sizes = sizes[is_filled]
        owners = owners[is_filled]
        firsts = np.flatnonzero(np.diff(owners, prepend=-1))
        sizes = np.add.reduceat(sizes, firsts) if len(sizes) else sizes
        runs = sizes.tobytes() + owners[firsts].tobytes()
        return _IN_USE.setdefault(runs, cls(*np.frombuffer(runs, np.int64).reshape(2, len(sizes))))

    @classmethod
    def by_rows(cls, shape: Sequence[int], num_ranks: int) -> Placement:
        """Return the placement of one tensor; see `rows_of_rank`."""
        parts = [rows_of_rank(shape, rank, num_ranks) for rank in range(num_ranks)]
        return cls.of([part.stop - part.start for part in parts], range(num_ranks))

    @classmethod
    def joined(cls, parts: Iterable[Placement]) -> Placement:
        """Return the placement of the concatenation of tensors."""
        runs = [(part.lengths, part.ranks) for part in parts]
        if not runs:
            return cls.of([], [])
        return cls.of(*map(np.concatenate, zip(*runs, strict=True)))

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

    @cached_property
    def numel(self) -> int:
        return int(self.edges[-1])

    @_remembered
    def local_numel(self, rank: int) -> int:
        """Return how many elements a rank has."""
        return int(self.lengths[self.ranks == rank].sum())

    @_remembered
    def local_range(self, rank: int, start: int, stop: int) -> slice:
        """Return where a rank's elements from `start` to `stop` lie in its local tensor."""
        own = self.ranks == rank
        firsts = self.edges[:-1][own]
        lengths = self.lengths[own]
        return slice(*(int((edge - firsts).clip(0, lengths).sum()) for edge in (start, stop)))

    @_remembered
    def shifted_runs(self, rank: int, period: int) -> list[tuple[int, slice]]:
        """Return the fewest slices of a rank's local tensor that keep positions modulo `period`.

        Each comes with the position of its first element in the whole.
        """
        found: list[tuple[int, slice]] = []
        for whole, own in self.runs(rank):
            start = whole.start
            first = own.start
            if found and (found[-1][0] - found[-1][1].start - start + first) % period == 0:
                start, before = found.pop()
                first = before.start
            found.append((start, slice(first, own.stop)))
        return found

    def runs(self, rank: int) -> Iterator[tuple[slice, slice]]:
        """Yield each run of a rank: where it lies in the whole, and in the local tensor."""
        own = self.ranks == rank
        local = 0
        for start, length in zip(
            *(v[own].tolist() for v in (self.edges[:-1], self.lengths)), strict=True
        ):
            yield slice(start, start + length), slice(local, local + length)
            local += length

    @_remembered
    def within(self, start: int, stop: int) -> Placement:
        """Return the placement of the elements from `start` to `stop`."""
        if (start, stop) == (0, self.numel):
            return self
        first = int(np.searchsorted(self.edges, start, side="right")) - 1
        last = max(first, int(np.searchsorted(self.edges, stop, side="left")))
        edges = self.edges[first : last + 1].clip(start, stop)
        return Placement.of(np.diff(edges), self.ranks[first:last])

    @_remembered
    def aligned(self, block: int) -> Placement:
        """Return the nearest placement in which no block of so many elements has two ranks."""
        edges = np.minimum(-(-self.edges // block) * block, self.numel)
        return Placement.of(np.diff(edges), self.ranks)

    @_remembered
    def for_ranks(self, num_ranks: int, wanted: int) -> Placement:
        """Return the corresponding placement in a site of `wanted` ranks, from one of `num_ranks`.

        The r-th of n ranks has about the r-th n-th of each tensor, whatever n is.
        """
        if wanted == num_ranks:
            return self
        if wanted < num_ranks:
            return Placement.of(self.lengths, self.ranks * wanted // num_ranks)
        pieces = -(-wanted // num_ranks)
        cuts = self.lengths[:, None] * np.arange(pieces + 1) // pieces
        ranks = (self.ranks[:, None] * pieces + np.arange(pieces)) * wanted // (num_ranks * pieces)
        return Placement.of(np.diff(cuts).ravel(), ranks.ravel())

    def pieces(self, target: Placement) -> tuple[Numbers, Numbers, Numbers]:
        """Return length, rank here and rank in `target` of each piece that is one run in both."""
        edges = np.union1d(self.edges, target.edges)
        sources, targets = (
            each.ranks[np.searchsorted(each.edges, edges[:-1], side="right") - 1]
            for each in (self, target)
        )
        return np.diff(edges), sources, targets

    def moves(self, target: Placement, rank: int) -> Iterator[tuple[int, int, int]]:
        """Yield those of the `pieces` that `rank` has in either placement."""
        lengths, sources, targets = self.pieces(target)
        own = (sources == rank) | (targets == rank)
        yield from zip(*(v[own].tolist() for v in (lengths, sources, targets)), strict=True)


class LocalShard(NamedTuple):
    """One rank's part of a sharded tensor: the placement of all elements, and its own, flat."""

    placement: Placement
    local: Tensor


def move_values(backend: Any, tag: int, source: LocalShard, target: LocalShard) -> None:
    """Send, receive and copy this rank's pieces; all ranks call it. Raises `RuntimeError`.

    Args:
        backend, tag: a gloo group, and a tag that nothing else uses in it.
    """
    rank = backend.rank()
    sent = defaultdict[int, list[Tensor]](list)
    received = defaultdict[int, list[Tensor]](list)
    read = written = 0
    for length, sender, receiver in source.placement.moves(target.placement, rank):
        if sender == rank:
            sent[receiver].append(source.local[read : read + length])
            read += length
        if receiver == rank:
            received[sender].append(target.local[written : written + length])
            written += length
    own = zip(sent.pop(rank, ()), received.pop(rank, ()), strict=True)
    transfers = []
    staged = list[tuple[Tensor, Tensor]]()
    for sender, rooms in _messages(received):
        host = rooms[0]
        lengths = [room.numel() for room in rooms]
        if len(rooms) > 1 or not host.is_cpu:
            host = torch.empty(sum(lengths), dtype=host.dtype, device="cpu")
            staged += zip(torch.split(host, lengths), rooms, strict=True)
        transfers.append(backend.recv([host.view(torch.uint8)], sender, tag))
    for receiver, pieces in _messages(sent):
        joined = torch.cat(pieces) if len(pieces) > 1 else pieces[0]
        transfers.append(backend.send([joined.cpu().view(torch.uint8)], receiver, tag))
    for values, room in own:
        room.copy_(values)
    for transfer in transfers:
        transfer.wait()
    for values, room in staged:
        room.copy_(values)


def _messages(by_rank: Mapping[int, list[Tensor]]) -> Iterator[tuple[int, list[Tensor]]]:
    """Yield the rank and the pieces of each message: one long piece, or all short ones."""
    for rank, pieces in by_rank.items():
        yield from ((rank, [piece]) for piece in pieces if piece.nbytes > _SHORT_BYTES)
        if short := [piece for piece in pieces if piece.nbytes <= _SHORT_BYTES]:
            yield rank, short
