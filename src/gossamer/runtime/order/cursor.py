"""A site that reads its own dataset, or a fixed part of a stream, must resume where it stopped.

A *cursor* records how many examples the site has read. It is encoded as a range of negative
positions of that length, inside the set of trained data positions (`done`). So it is saved, sent to
joining workers and rolled back with that set, and the other sites keep it in case this site loses
its disk.
"""

from dataclasses import dataclass

from gossamer.runtime.order.ranges import Ranges
from gossamer.runtime.order.stream_places import STREAM

_EXAMPLE_BITS = 48
_FIELD_BITS = 16  # for each field of a cursor


@dataclass(frozen=True)
class Cursor:
    """The key under which one site's count of examples read is stored, for data only it reads.

    Args:
        sites: the number of sites that split a stream; 0 for a site's own dataset.
        readers: the site's number of reading processes, if the order of examples depends on it.
    """

    site: int
    sites: int = 0
    readers: int = 0

    def advanced(self, done: Ranges, examples: int) -> Ranges:
        """Return the range that encodes this site's read count in `done`, raised by `examples`."""
        number = (self.site << _FIELD_BITS | self.sites) << _FIELD_BITS | self.readers
        start = ~number << _EXAMPLE_BITS
        return Ranges.between(start, start + _counts(done).get(self, 0) + examples)

    def position(self, done: Ranges) -> int:
        """Return how many examples this site has read, according to the counts encoded in `done`.

        Examples read while the stream was split among another number of sites are shared evenly.
        """
        return sum(
            count // self.sites if other.sites != self.sites else count
            for other, count in self._earlier(done).items()
        )

    def is_estimated(self, done: Ranges) -> bool:
        """Return whether the read position is only an estimate, as the data was split differently.

        That is the case if all earlier reading had another number of sites or reading processes.
        """
        earlier = self._earlier(done)
        return bool(earlier) and self not in earlier

    def _earlier(self, done: Ranges) -> dict[Cursor, int]:
        """Return the read counts that apply to this site: its own, and those of earlier splits."""
        return {
            other: count
            for other, count in _counts(done).items()
            if (other.site == self.site if other.sites == self.sites else other.sites * self.sites)
        }


def cursors_in(done: Ranges) -> Ranges:
    """Return the negative positions in `done`, which encode read counts or a stream's examples."""
    return Ranges(tuple(span for span in done.spans if span[0] < 0))


def has_cursors(done: Ranges) -> bool:
    """Return whether the trained positions `done` include any site's cursor (its read count)."""
    return bool(_counts(done))


def _counts(done: Ranges) -> dict[Cursor, int]:
    """Decode the cursors in `done`, and return the number of examples read for each."""
    counts = {}
    for start, stop in (done & Ranges.between(-STREAM, 0)).spans:
        rest, readers = divmod(~(start >> _EXAMPLE_BITS), 1 << _FIELD_BITS)
        site, sites = divmod(rest, 1 << _FIELD_BITS)
        counts[Cursor(site, sites, readers)] = stop - start
    return counts
