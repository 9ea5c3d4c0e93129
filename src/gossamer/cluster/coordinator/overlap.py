"""Tells copies of one dataset, with another split or order, from data that each site has alone.

Sites whose data differ send *marks* of randomly drawn examples (`program.loaders.comparison`). If
each of two sites draws n of N examples, and they have all in common, about n² / N marks are equal.
"""

import math
from collections import Counter
from collections.abc import Sequence
from itertools import combinations
from typing import NamedTuple

from gossamer.runtime.membership.protocol import MARK_DIGITS, DataMarks, Declaration
from gossamer.runtime.membership.spec import EventRefused

_SHARE_OF_COPIES = 1 / 3  # two random splits have as much in common as each keeps for training
_MATCHES_LEAST = 16  # that equal datasets must be expected to have, for a measurement by samples
_DEVIATIONS = 3  # of the matches by chance, that the share of copies must exceed
_DISTINCT_LEAST = 0.25  # of the examples; fewer are told apart if only their labels have marks


class Drawn(NamedTuple):
    """The counts of the marks in a sample from a dataset of `size` examples."""

    counts: Counter[str]
    size: int

    @classmethod
    def of(cls, marks: DataMarks, partner: str) -> Drawn:
        """Return the marks for a partner. A stream counts as if it ended with them."""
        text = marks.by_partner[partner]
        counts = Counter(text[at : at + MARK_DIGITS] for at in range(0, len(text), MARK_DIGITS))
        return cls(counts, max(marks.size or 0, counts.total(), 1))

    @property
    def share(self) -> float:
        """The share of the dataset that was drawn."""
        return self.counts.total() / self.size

    def drawn(self, times: int) -> set[str]:
        """Return the marks that were drawn just so often."""
        return {mark for mark, count in self.counts.items() if count == times}


def common_share(ours: Drawn, theirs: Drawn) -> float | None:
    """Return about what share of the larger dataset the other has too; None if that is unknown."""
    pair = ours, theirs
    if all(len(own.drawn(1)) <= _DISTINCT_LEAST * own.counts.total() for own in pair):
        common = ours.counts.keys() & theirs.counts.keys()
        return 0.0 if 2 * len(common) < max(len(own.counts) for own in pair) else None
    expected = ours.share * theirs.share * max(ours.size, theirs.size)
    # Frequent examples, such as "Thanks!", meet between two samples as readily as within one.
    within = len(ours.drawn(2) - theirs.counts.keys()) * len(theirs.drawn(2) - ours.counts.keys())
    by_chance = 2 * math.sqrt(within)
    least = max(_MATCHES_LEAST, _DEVIATIONS * math.sqrt(2 * by_chance) / _SHARE_OF_COPIES)
    if ours.share * theirs.share < 1 and expected < least:
        return None
    return (len(ours.drawn(1) & theirs.drawn(1)) - by_chance) / expected


def check_overlap(sites: Sequence[Declaration]) -> None:
    """Raise `EventRefused` if two sites' data are copies that would give a wrong result."""
    for one, other in combinations(sites, 2):
        if found := _sign_of_copies(one, other):
            text = (
                f"the training data of workers {one.worker} and {other.worker} differ, but "
                f"{found}. Copies of one dataset would be trained once at each site, and on each "
                f"other's test rows: sort lists of files and sets, and give each shuffle and split "
                f"one seed at all sites. If each site has data of its own, add "
                f"`--set train.data_weights=size`, or give the callback `shard=False`"
            )
            raise EventRefused("length", text, permanent=True)


def _sign_of_copies(one: Declaration, other: Declaration) -> str | None:
    if one.marks is None or other.marks is None:
        return None
    if other.key not in one.marks.by_partner or one.key not in other.marks.by_partner:
        return None
    ours = Drawn.of(one.marks, other.key)
    theirs = Drawn.of(other.marks, one.key)
    is_reordered = ours == theirs and ours.share == 1
    if is_reordered and not (one.marks.counts_epochs or other.marks.counts_epochs):
        return None  # no site trains on what another holds out, and steps count as they should
    share = common_share(ours, theirs)
    if share is None:
        is_alike = one.marks.size is not None and one.marks.size == other.marks.size
        return "have the same size, and their overlap cannot be measured" if is_alike else None
    if share < _SHARE_OF_COPIES:
        return None
    return f"have about {min(share, 1):.0%} of their examples in common"
