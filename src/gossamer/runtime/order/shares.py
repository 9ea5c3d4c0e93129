"""Sites that join beyond the planned number have no shard, so each round's data is split again.

A site's *share* of a round is computed from the division and the round's members, so shares need no
coordinator and are in no checkpoint. A planned site keeps the beginning of its shard, which its
loader may have prefetched. The ends of the shards, and the shards of absent sites, are
redistributed.
"""

from collections.abc import Mapping, Sequence
from functools import lru_cache

from gossamer.runtime.order.division import Batching, Division
from gossamer.runtime.order.ranges import NONE, Ranges


def sharers(batching: Batching, members: Sequence[int]) -> tuple[int, ...]:
    """Return the sites among which a round's data must be split again; empty if it need not be.

    These are all `members`, if any of them joined beyond the planned sites and so has no shard.
    """
    return tuple(sorted(members)) if max(members, default=0) >= len(batching.sizes) else ()


def share(division: Division, site: int, among: tuple[int, ...], start: int, stop: int) -> Ranges:
    """Return the data positions that a site trains on in the global steps `range(start, stop)`.

    The data is split among the sites `among` (see `sharers`). If that is empty, the site gets its
    planned shard.
    """
    if not among:
        return division.shard(site, start, stop) if site < len(division.batching.sizes) else NONE
    places = NONE
    while start < stop:
        end = min(stop, division.end_of(division.epoch_at(start)))
        places |= _shares_by_site(division, among, start, end).get(site, NONE)
        start = end
    return places


@lru_cache(32)  # the ledger needs the same ones for each site and claim
def _shares_by_site(
    division: Division, among: tuple[int, ...], start: int, stop: int
) -> Mapping[int, Ranges]:
    """Split the data of steps `range(start, stop)` of one epoch among the sites `among`."""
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
    """Split a number of examples among sites with these batch sizes, and return each site's count.

    The counts are whole batches as far as possible, unless there are too few examples for one batch
    at each site.
    """
    steps = examples // sum(sizes)
    counts = [steps * size or examples * size // sum(sizes) for size in sizes]
    left = examples - sum(counts)
    for index, size in enumerate(sizes):
        more = min(left, size if steps else 1)
        counts[index] += more
        left -= more
    return counts
