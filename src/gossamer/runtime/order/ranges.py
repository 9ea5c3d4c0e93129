"""Sets of data positions can be as large as a dataset, and travel in messages and checkpoints.

`Ranges` stores a set of integers as sorted intervals, so its size depends only on the gaps.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

Spans = tuple[tuple[int, int], ...]


@dataclass(frozen=True)
class Ranges:
    """An immutable set of integers, stored as sorted, separate half-open (start, stop) `spans`."""

    spans: Spans = ()

    @classmethod
    def of(cls, spans: Iterable[Sequence[int]]) -> Ranges:
        """Return the set covered by (start, stop) intervals, which may overlap or be unsorted."""
        merged: list[tuple[int, int]] = []
        for start, stop in sorted((start, stop) for start, stop in spans if start < stop):
            if merged and start <= merged[-1][1]:
                merged[-1] = merged[-1][0], max(stop, merged[-1][1])
            else:
                merged.append((start, stop))
        return cls(tuple(merged))

    @classmethod
    def between(cls, start: int, stop: int) -> Ranges:
        """Return the integers of `range(start, stop)`."""
        return cls.of([(start, stop)])

    @classmethod
    def union(cls, parts: Iterable[Ranges]) -> Ranges:
        """Return the integers that are in any part."""
        return cls.of(span for part in parts for span in part.spans)

    def __len__(self) -> int:
        return sum(stop - start for start, stop in self.spans)

    def __bool__(self) -> bool:
        return bool(self.spans)  # `len` overflows with a stream's positions

    def __iter__(self) -> Iterator[int]:
        return itertools.chain.from_iterable(itertools.starmap(range, self.spans))

    def __or__(self, other: Ranges) -> Ranges:
        return Ranges.of(self.spans + other.spans)

    def __sub__(self, other: Ranges) -> Ranges:
        kept, index, cuts = [], 0, other.spans
        for first, stop in self.spans:
            start = first
            while index < len(cuts) and cuts[index][0] < stop:
                kept.append((start, cuts[index][0]))
                start = max(start, cuts[index][1])
                if start >= stop:
                    break
                index += 1
            kept.append((start, stop))
        return Ranges.of(kept)

    def __and__(self, other: Ranges) -> Ranges:
        return self - (self - other)

    def part(self, first: int, end: int) -> Ranges:
        """Return the subset `sorted(self)[first:end]`."""
        kept, passed = [], 0
        for start, stop in self.spans:
            kept.append((start + max(0, first - passed), min(stop, start + end - passed)))
            passed += stop - start
        return Ranges.of(kept)

    def chunks(self, size: int) -> list[Ranges]:
        """Split the set, in ascending order, into subsets of `size`; the last may be smaller."""
        return [self.part(first, first + size) for first in range(0, len(self), size)]


NONE = Ranges()
