"""Chooses the pairs whose rates a report or a status carries, as their number is bounded."""

import math
from collections.abc import Iterable

from gossamer.runtime.membership.protocol import PairRate


def most_telling(pairs: Iterable[PairRate], most: int) -> tuple[PairRate, ...]:
    """Return at most `most` pairs: for half of them the slowest, then relayed ones, then slow ones.

    They are sorted by source and destination.
    """
    by_rate = sorted(pairs, key=lambda p: math.inf if p.bytes_per_s is None else p.bytes_per_s)
    num_slowest = sum(pair.bytes_per_s is not None for pair in by_rate[: most // 2])
    others = sorted(by_rate[num_slowest:], key=lambda pair: pair.path != "relayed")
    chosen = [*by_rate[:num_slowest], *others][:most]
    return tuple(sorted(chosen, key=lambda pair: (pair.source, pair.destination)))
