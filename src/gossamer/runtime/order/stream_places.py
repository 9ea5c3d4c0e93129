"""Sites must share a sharded stream without repeats, though the shards' lengths are unknown.

So each shard gets a *slot* in each pass over the stream: a range with more positions than any shard
has examples. The reader (loader process) that finds the shard's end marks the rest of the slot as
done. These positions are negative, as cursors are, and are held, merged, freed and rolled back
together with the positions that count the steps.

A reader is granted a few batches at a time. Other readers avoid its slot, as they would have to
download the shard too, unless the run would end before the reader has finished the shard.
"""

import itertools
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from gossamer.runtime.order.ranges import NONE, Ranges, Spans

SLOT = 1 << 40  # positions for one shard in one pass
STREAM = 1 << 100  # positions; each shard count has its own such range, below all cursors
_SLOWDOWN = 8  # a reader up to this many times slower than the run still finishes its last shard


def first_place(shards: int) -> int:
    """Return the (negative) position of the first example of a stream with this many shards."""
    return -(shards + 1) * STREAM


def slot_of(place: int) -> int:
    """Return a stream position's slot (its shard, counted over passes): `pass * shards + n`."""
    return place % STREAM // SLOT


def rest_of_slot(place: int) -> Ranges:
    """Return the stream positions from `place` to the end of the range reserved for its shard."""
    return Ranges.between(place, (place // SLOT + 1) * SLOT)


@dataclass(frozen=True)
class ReaderRequest:
    """One stream reader's request for `count` more examples.

    Args:
        after: the position at which the reader's last grant ended, where it prefers to continue.
    """

    after: int | None
    count: int


@dataclass(frozen=True, kw_only=True)
class StreamRequest:
    """A site's request to the coordinator for more examples of a sharded stream.

    Args:
        ranks: for each rank, the requests of its readers.
        homes: the shard numbers within a pass from which the site prefers to read onwards. A new
            shard is opened after the home that has advanced least.
        shards_left: how many shards the run's remaining steps will consume; 0 if no shard's length
            is known yet.
    """

    shards: int
    ranks: tuple[tuple[ReaderRequest, ...], ...]
    homes: tuple[int, ...] = (0,)
    shards_left: int = 0


@dataclass(frozen=True)
class StreamGrant:
    """The stream positions granted to each reader of each rank of a site.

    Args:
        reading: the slots (shards, numbered over all passes) that the readers then have open.
    """

    ranks: tuple[tuple[Spans, ...], ...]
    reading: tuple[int, ...]

    @property
    def places(self) -> Ranges:
        """The stream positions granted to all readers together."""
        return Ranges.of(span for rank in self.ranks for spans in rank for span in spans)


class RankReport(NamedTuple):
    """One rank's report to rank 0 on its stream readers, whenever the training loop takes a batch.

    Args:
        batch: the positions of the batch's examples; empty if the rank needs more to fill it.
        ends: for each shard whose end was found, the first position past that end.
        wishes: the fields of each reader's `ReaderRequest`. They are held back until some rank
            `is_short` of positions.
    """

    rank: int
    batch: Spans
    ends: list[int]
    wishes: list[tuple[int | None, int]]
    is_short: bool


class StreamSupply(Protocol):
    """The interface through which a loader learns which examples of a sharded stream to read.

    All ranks of the site call it together, like a collective.
    """

    def exchange(self, report: RankReport, examples_left: int) -> tuple[list[Ranges], bool]:
        """Send this rank's report to rank 0, and receive more stream positions to read.

        Returns the new positions for each of the rank's readers, and whether all ranks have a
        batch.
        """

    def take_drawn(self) -> Ranges:
        """Return the stream positions in all ranks' batches since the last call; on rank 0 only."""


class Dealer:
    """Chooses which unread examples of a sharded stream to grant for one site's request.

    Args:
        taken: the positions that are trained, or assigned to a site.
        reading: the slots (shards, numbered over all passes) that other sites have open.
        turn: (index, count) of this site among the sites, if the coordinator is unreachable. The
            site then opens only untouched slots with `slot % count == index`.
    """

    def __init__(
        self,
        request: StreamRequest,
        taken: Ranges,
        reading: Collection[int] = (),
        turn: tuple[int, int] | None = None,
    ) -> None:
        self._request, self._turn, self._first = request, turn, first_place(request.shards)
        self._free = Ranges.between(self._first, self._first + STREAM) - taken
        self._others = {*reading}
        self._after = [[reader.after for reader in rank] for rank in request.ranks]

    def grant(self) -> StreamGrant:
        """Assign free stream positions to the readers; each rank that asks gets at least one."""
        ranks = []
        for requests, after in zip(self._request.ranks, self._after, strict=True):
            granted = [NONE] * len(requests)
            for asker, request in enumerate(requests):
                if request.count:
                    reader, start = self._choose(after, asker)
                    places = self._free_from(start).part(0, request.count)
                    self._free -= places
                    granted[reader] |= places
                    after[reader] = places.spans[-1][1]
            ranks.append(tuple(places.spans for places in granted))
        return StreamGrant(tuple(ranks), tuple(sorted(self._reading())))

    def _choose(self, after: list[int | None], asker: int) -> tuple[int, int]:
        """Decide how to serve the reader `asker`: return (receiving reader, first stream position).

        Near the run's end another reader of the same rank may receive the positions, to finish a
        shard that it has open. `after` holds the position at which each reader's last grant ended.
        """
        shards = self._request.shards
        continuing = {reader: at for reader, at in enumerate(after) if at and self._free_from(at)}
        if self._turn is not None:
            return asker, continuing.get(asker) or next(self._untouched(*self._turn))
        oldest_pass = slot_of(self._free.spans[0][0]) // shards
        in_oldest = [
            reader for reader, at in continuing.items() if slot_of(at) // shards == oldest_pass
        ]
        if asker in in_oldest:
            return asker, continuing[asker]
        reading = self._others | self._reading()
        num_open_in_oldest = sum(slot // shards == oldest_pass for slot in reading)
        is_ending = self._request.shards_left <= _SLOWDOWN * max(1, num_open_in_oldest)
        if asker in continuing and not is_ending:
            return asker, continuing[asker]
        unread = self._free - Ranges.union(self._slots(slot, slot + 1) for slot in reading)
        unread_pass = slot_of(unread.spans[0][0]) // shards
        if unread_pass == oldest_pass or not is_ending:
            return asker, self._to_open(unread, unread_pass)
        # With fewer shards than readers, a rank has to mix as many of them as it would alone.
        if in_oldest and not len(in_oldest) < num_open_in_oldest == shards:
            reader = in_oldest[asker % len(in_oldest)]
            return reader, continuing[reader]
        free = self._free & self._slots(0, (oldest_pass + 1) * shards)
        free -= Ranges.union(
            self._slots(slot_of(at), slot_of(at) + 1) for at in continuing.values()
        )
        return asker, min((start for start, _ in free.spans), key=lambda start: start % SLOT)

    def _to_open(self, unread: Ranges, number: int) -> int:
        """Return the stream position at which a reader opens a new shard, in the pass `number`.

        It is the unread position nearest after one of the request's `homes` (preferred starting
        shards), or else the first unread one.
        """
        first, shards = number * self._request.shards, self._request.shards
        starts = [
            (start - home * SLOT, start)
            for home in self._request.homes
            for start, _ in (unread & self._slots(first + home, first + shards)).spans[:1]
        ]
        return min(starts)[1] if starts else unread.spans[0][0]

    def _untouched(self, index: int, count: int) -> Iterator[int]:
        """Yield the first position of each wholly free slot with `slot % count == index`."""
        for slot in itertools.count(slot_of(self._free.spans[0][0])):
            if slot % count == index and not self._slots(slot, slot + 1) - self._free:
                yield self._first + slot * SLOT

    def _reading(self) -> set[int]:
        return {slot_of(at) for rank in self._after for at in rank if at and self._free_from(at)}

    def _free_from(self, place: int) -> Ranges:
        return rest_of_slot(place) & self._free

    def _slots(self, start: int, stop: int) -> Ranges:
        return Ranges.between(self._first + start * SLOT, self._first + stop * SLOT)
