"""The position of a site in data that only it reads: its own dataset, or its part of a stream.

A cursor is a range of negative places, as long as the number of examples read. So it is saved, sent
to joiners and rolled back with the places that are done, and the other sites keep it for an empty
disk.
"""

from __future__ import annotations

from dataclasses import dataclass

from gossamer.order.ranges import Ranges
from gossamer.order.stream_places import STREAM

_EXAMPLE_BITS = 48
_FIELD_BITS = 16  # for each field of a cursor


@dataclass(frozen=True)
class Cursor:
    """The name of one site's cursor.

    Args:
        sites: those that divide a stream; 0 for a site's own data.
        readers: the site's processes, if the order of its examples depends on their number.
    """

    site: int
    sites: int = 0
    readers: int = 0

    def advanced(self, done: Ranges, examples: int) -> Ranges:
        """Return the places which say that so many more examples were read than `done` says."""
        number = (self.site << _FIELD_BITS | self.sites) << _FIELD_BITS | self.readers
        start = ~number << _EXAMPLE_BITS
        return Ranges.between(start, start + _counts(done).get(self, 0) + examples)

    def position(self, done: Ranges) -> int:
        """Return the examples read, with an even share of what other numbers of sites have read."""
        return sum(
            count // self.sites if other.sites != self.sites else count
            for other, count in self._earlier(done).items()
        )

    def is_estimated(self, done: Ranges) -> bool:
        """Return whether the data was so far divided in another way."""
        earlier = self._earlier(done)
        return bool(earlier) and self not in earlier

    def _earlier(self, done: Ranges) -> dict[Cursor, int]:
        return {
            other: count
            for other, count in _counts(done).items()
            if (other.site == self.site if other.sites == self.sites else other.sites * self.sites)
        }


def cursors_in(done: Ranges) -> Ranges:
    """Return the places that stand for cursors, or for a stream's examples."""
    return Ranges(tuple(span for span in done.spans if span[0] < 0))


def has_cursors(done: Ranges) -> bool:
    """Return whether any site has read by a cursor."""
    return bool(_counts(done))


def _counts(done: Ranges) -> dict[Cursor, int]:
    counts = {}
    for start, stop in (done & Ranges.between(-STREAM, 0)).spans:
        rest, readers = divmod(~(start >> _EXAMPLE_BITS), 1 << _FIELD_BITS)
        site, sites = divmod(rest, 1 << _FIELD_BITS)
        counts[Cursor(site, sites, readers)] = stop - start
    return counts
