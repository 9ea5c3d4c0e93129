"""The rule that divides a model's fragments among spread syncers, in either runtime.

A fragment's *owner* is the syncer that merges it. A table of owners repeats: fragment p belongs to
`owners[p % len(owners)]`. A new owner takes the weights from the worker on its own machine, but the
fragment's rounding error crosses a link and its outer momentum is lost, so as few as possible move.
"""

import math
from collections import Counter
from collections.abc import Container, Mapping, Sequence
from statistics import median_high
from typing import NamedTuple

SLOW_BELOW = 0.6
"""A link's share of the median rate below which its own worker's messages are enough for it.

Somewhat faster links would gain too, but equal ones measure up to a quarter apart.
"""


class Candidate(NamedTuple):
    """A running syncer.

    Args:
        has_worker: a worker on its machine has the global weights.
        takes_more: it may relieve other running syncers.
        is_closed: some workers reach it only through the relay.
        room: the fragments that fit into its memory.
    """

    peer: int
    has_worker: bool = True
    takes_more: bool = True
    is_closed: bool = False
    is_slow: bool = False
    room: float = math.inf

    def burden(self, num_fragments: int) -> tuple[bool, bool, int]:
        """Return a key that orders syncers by how much so many fragments hold the run back."""
        return self.is_closed, self.is_slow, num_fragments


def repeated(owners: Sequence[int], num_fragments: int) -> tuple[int, ...]:
    """Return the owner of each fragment."""
    return tuple(owners[p % len(owners)] for p in range(num_fragments))


def relative_rates[Site](rates: Mapping[tuple[Site, Site], float]) -> dict[Site, float]:
    """Return each site's link as a share of the median one, from rates by source and destination.

    A pair has the rate of its slower end, so a link is judged by its best pair in each direction.
    """
    up: dict[Site, float] = {}
    down: dict[Site, float] = {}
    for (source, destination), rate in rates.items():
        up[source] = max(rate, up.get(source, 0))
        down[destination] = max(rate, down.get(destination, 0))
    links = {site: min(up[site], down[site]) for site in up if site in down}
    usual = median_high(links.values() or [1.0])
    return {site: rate / usual for site, rate in links.items()}


def with_one_open(candidates: Sequence[Candidate], first: int) -> list[Candidate]:
    """Return the candidates, of which the run's `first` syncer counts as open if all are closed.

    It usually runs beside the relay, whose link would carry the other syncers' messages twice.
    """
    if not all(syncer.is_closed for syncer in candidates):
        return list(candidates)
    return [syncer._replace(is_closed=syncer.peer != first) for syncer in candidates]


def reassigned(
    owners: Sequence[int], candidates: Sequence[Candidate], awaited: Container[int] = ()
) -> tuple[int, ...]:
    """Return the table with even shares for the best candidates.

    A fragment for which nobody has room stays where it is, as do those of `awaited` syncers.
    """
    table = list(owners)
    counts = Counter(table)

    def move(p: int, taker: Candidate) -> None:
        counts[table[p]] -= 1
        counts[taker.peer] += 1
        table[p] = taker.peer

    def burden(syncer: Candidate) -> tuple[bool, bool, int]:
        return syncer.burden(counts[syncer.peer])

    def with_room() -> list[Candidate]:
        return [syncer for syncer in candidates if counts[syncer.peer] < syncer.room]

    rooms = {syncer.peer: syncer.room for syncer in candidates}
    for p, owner in enumerate(owners):
        must_move = counts[owner] > rooms.get(owner, 0) and owner not in awaited
        if must_move and (takers := with_room()):
            move(p, min(takers, key=lambda syncer: (not syncer.has_worker, burden(syncer))))
    while True:
        taker = min((s for s in with_room() if s.takes_more), key=burden, default=None)
        giver = max((s for s in candidates if counts[s.peer]), key=burden, default=None)
        if taker is None or giver is None or taker.burden(counts[taker.peer] + 1) >= burden(giver):
            return tuple(table)
        # Fragments fall due in order, so owners that take turns keep all links busy.
        given = [p for p, owner in enumerate(table) if owner == giver.peer]
        in_turn = [p for p in given if candidates[p % len(candidates)] == taker]
        move((in_turn or given)[-1], taker)
