"""The shares of a round's members, once sites beyond the planned ones take part.

Shares are a function of the division and the round's members, so they need no coordinator and are
in no checkpoint. A planned site keeps the beginning of its shard, which its loader may have read
ahead. The ends of the shards, and the shards of absent sites, are dealt out.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache

from gossamer.order.division import Batching, Division
from gossamer.order.ranges import NONE, Ranges


def sharers(batching: Batching, members: Sequence[int]) -> tuple[int, ...]:
    """Return a round's members if one of them has no shard; otherwise none."""
    return tuple(sorted(members)) if max(members, default=0) >= len(batching.sizes) else ()


def share(division: Division, site: int, among: tuple[int, ...], start: int, stop: int) -> Ranges:
    """Return a site's places for the steps of a round; `among` are the round's `sharers`."""
    if not among:
        return division.shard(site, start, stop) if site < len(division.batching.sizes) else NONE
    places = NONE
    while start < stop:
        end = min(stop, division.end_of(division.epoch_at(start)))
        places |= _dealt(division, among, start, end).get(site, NONE)
        start = end
    return places


@lru_cache(32)  # the ledger needs the same ones for each site and claim
def _dealt(
    division: Division, among: tuple[int, ...], start: int, stop: int
) -> Mapping[int, Ranges]:
    """Return each site's places for some steps of one epoch."""
    batching = division.batching
    shards = {site: division.shard(site, start, stop) for site in range(len(batching.sizes))}
    whole = Ranges.union(shards.values())
    counts = dict(zip(among, _counts(len(whole), [*map(batching.size_of, among)]), strict=True))
    shares = {site: shards.get(site, NONE).part(0, count) for site, count in counts.items()}
    rest, first = whole - Ranges.union(shares.values()), 0
    for site, count in counts.items():
        end = first + count - len(shares[site])
        shares[site] |= rest.part(first, end)
        first = end
    return shares


def _counts(examples: int, sizes: Sequence[int]) -> list[int]:
    """Return each site's examples: whole batches, unless there are too few for one at each site."""
    steps = examples // sum(sizes)
    counts = [steps * size or examples * size // sum(sizes) for size in sizes]
    left = examples - sum(counts)
    for index, size in enumerate(sizes):
        more = min(left, size if steps else 1)
        counts[index] += more
        left -= more
    return counts
