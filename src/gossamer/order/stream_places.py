"""The places of a stream's examples, and the rule by which readers get them.

Each shard has a *slot* in each pass: more places than any shard has examples. The reader that finds
the shard's end declares the rest of the slot done. These places are negative, as cursors are, and
are held, merged, freed and rolled back together with the places that count the steps.

A reader gets a few batches at a time. Others keep away from its slot, as they would have to
download the shard too, unless the run would end before the reader is through.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from gossamer.order.ranges import NONE, Ranges, Spans

SLOT = 1 << 40  # places
STREAM = 1 << 100  # places; each number of shards has such a range, below all cursors
_SLOWDOWN = 8  # of the slowest reader against the run, up to which its last shard is finished


def first_place(shards: int) -> int:
    """Return the place at which the first pass over a stream begins."""
    return -(shards + 1) * STREAM


def shards_of(done: Ranges) -> int:
    """Return the number of shards into which these places divide a stream; 0 if they do not."""
    return max(0, -(done.spans[0][0] // STREAM) - 1) if done else 0


def slot_of(place: int) -> int:
    """Return the slot of a place: `pass * shards + n`."""
    return place % STREAM // SLOT


def rest_of_slot(place: int) -> Ranges:
    """Return a place, and those after it in its slot."""
    return Ranges.between(place, (place // SLOT + 1) * SLOT)


@dataclass(frozen=True)
class ReaderRequest:
    """A reader's request for `count` places, best from the place `after` its last grant on."""

    after: int | None
    count: int


@dataclass(frozen=True, kw_only=True)
class StreamRequest:
    """A site's request for places of a stream.

    Args:
        ranks: the wishes of each rank's readers.
        homes: the slots of a pass from which the site reads on, taking the one that lags most.
        shards_left: that the run's remaining steps will train; 0 if no shard's length is known.
    """

    shards: int
    ranks: tuple[tuple[ReaderRequest, ...], ...]
    homes: tuple[int, ...] = (0,)
    shards_left: int = 0


@dataclass(frozen=True)
class StreamGrant:
    """The places for each reader of each rank, and the slots that they are `reading` then."""

    ranks: tuple[tuple[Spans, ...], ...]
    reading: tuple[int, ...]

    @property
    def places(self) -> Ranges:
        """The places of all readers."""
        return Ranges.of(span for rank in self.ranks for spans in rank for span in spans)


class RankReport(NamedTuple):
    """A rank's news when the loop draws a batch.

    Args:
        batch: its places; none if the rank needs more for it.
        ends: the first place beyond each shard that has ended.
        wishes: the fields of each `ReaderRequest`, which wait until some rank `is_short` of places.
    """

    rank: int
    batch: Spans
    ends: list[int]
    wishes: list[tuple[int | None, int]]
    is_short: bool


class StreamSupply(Protocol):
    """A loader's source of places. All ranks of the site call it together."""

    def exchange(self, report: RankReport, examples_left: int) -> tuple[list[Ranges], bool]:
        """Return new places for the rank's readers, and whether all ranks have their batches."""

    def take_drawn(self) -> Ranges:
        """Return the places of all ranks' batches since the last call, on rank 0."""


class Dealer:
    """Grants one wish.

    Args:
        taken: the places that are done or held.
        reading: the slots that other sites read.
        turn: (index, count) of a site among those that go on without a coordinator. It opens only
            untouched slots with that remainder.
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
        """Return the places; each rank that wishes for some gets at least one."""
        ranks = []
        for wishes, after in zip(self._request.ranks, self._after, strict=True):
            granted = [NONE] * len(wishes)
            for asker, request in enumerate(wishes):
                if request.count:
                    reader, start = self._choose(after, asker)
                    places = self._free_from(start).part(0, request.count)
                    self._free -= places
                    granted[reader] |= places
                    after[reader] = places.spans[-1][1]
            ranks.append(tuple(places.spans for places in granted))
        return StreamGrant(tuple(ranks), tuple(sorted(self._reading())))

    def _choose(self, after: list[int | None], asker: int) -> tuple[int, int]:
        """Return the reader of a rank that takes the asker's places, and where they begin."""
        shards = self._request.shards
        going = {reader: at for reader, at in enumerate(after) if at and self._free_from(at)}
        if self._turn is not None:
            return asker, going.get(asker) or next(self._untouched(*self._turn))
        oldest = slot_of(self._free.spans[0][0]) // shards
        in_oldest = [reader for reader, at in going.items() if slot_of(at) // shards == oldest]
        if asker in in_oldest:
            return asker, going[asker]
        reading = self._others | self._reading()
        late = sum(slot // shards == oldest for slot in reading)
        is_ending = self._request.shards_left <= _SLOWDOWN * max(1, late)
        if asker in going and not is_ending:
            return asker, going[asker]
        unread = self._free - Ranges.union(self._slots(slot, slot + 1) for slot in reading)
        number = slot_of(unread.spans[0][0]) // shards
        if number == oldest or not is_ending:
            return asker, self._to_open(unread, number)
        # With fewer shards than readers, a rank has to mix as many of them as it would alone.
        if in_oldest and not len(in_oldest) < late == shards:
            reader = in_oldest[asker % len(in_oldest)]
            return reader, going[reader]
        free = self._free & self._slots(0, (oldest + 1) * shards)
        free -= Ranges.union(self._slots(slot_of(at), slot_of(at) + 1) for at in going.values())
        return asker, min((start for start, _ in free.spans), key=lambda start: start % SLOT)

    def _to_open(self, unread: Ranges, number: int) -> int:
        """Return the unread place of a pass that is nearest after a home, or else the first."""
        first, shards = number * self._request.shards, self._request.shards
        starts = [
            (start - home * SLOT, start)
            for home in self._request.homes
            for start, _ in (unread & self._slots(first + home, first + shards)).spans[:1]
        ]
        return min(starts)[1] if starts else unread.spans[0][0]

    def _untouched(self, index: int, count: int) -> Iterator[int]:
        for slot in itertools.count(slot_of(self._free.spans[0][0])):
            if slot % count == index and not self._slots(slot, slot + 1) - self._free:
                yield self._first + slot * SLOT

    def _reading(self) -> set[int]:
        return {slot_of(at) for rank in self._after for at in rank if at and self._free_from(at)}

    def _free_from(self, place: int) -> Ranges:
        return rest_of_slot(place) & self._free

    def _slots(self, start: int, stop: int) -> Ranges:
        return Ranges.between(self._first + start * SLOT, self._first + stop * SLOT)
