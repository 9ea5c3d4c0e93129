"""Divides a model's fragments among spread syncers.

A fragment's *owner* is the syncer that merges it. A table of owners repeats: fragment p belongs to
`owners[p % len(owners)]`. A new owner takes the weights from the worker on its own machine, but the
fragment's rounding error crosses a link and its outer momentum is lost, so as few as possible move.

The rule (`reassigned`) holds in either runtime. A coordinator applies it to what its processes
report (`first_owners`, `revised_owners`).
"""

import math
from collections import Counter
from collections.abc import Container, Mapping, Sequence
from statistics import median_high
from typing import NamedTuple

from gossamer.runtime.membership.records import MemberRecord, workers_of
from gossamer.runtime.membership.spec import RunSpec

SLOW_BELOW = 0.6
"""A link's share of the median rate below which its own worker's messages are enough for it.

Somewhat faster links would gain too, but equal ones measure up to a quarter apart.
"""
_SLOW_AFTER_S = 30.0  # for so long a measured rate remembers a disturbance
_RECOVERED_ABOVE = 0.75  # more than `SLOW_BELOW`, as a link without a share measures faster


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


def _running(records: Sequence[MemberRecord], role: str) -> list[MemberRecord]:
    return [record for record in records if (record.role, record.phase) == (role, "running")]


def _knows_paths(worker: MemberRecord, plan: RunSpec, now_s: float) -> bool:
    """Return whether a worker has trained long enough for all paths to and from its site."""
    return now_s >= worker.first_step_s + plan.link_check_s


def watch_links(records: Sequence[MemberRecord], plan: RunSpec, now_s: float) -> None:
    """Note in the syncers' records which of them are closed, or have a slow link."""
    _watch_paths(records, plan, now_s)
    _watch_rates(records, now_s)


def _watch_paths(records: Sequence[MemberRecord], plan: RunSpec, now_s: float) -> None:
    """Update `relayed_for`. A worker's word outlasts its restart, or shares would go to and fro."""
    syncers = _running(records, "syncer")
    for worker in workers_of(records):
        is_running = worker.phase == "running"
        paths = {pair.source: pair.path for pair in worker.pairs} if is_running else {}
        # A report omits direct paths without payload, such as those to syncers without a share.
        omits_only_direct = (
            is_running and _knows_paths(worker, plan, now_s) and not worker.pairs_left_out
        )
        for syncer in syncers:
            if paths.get(syncer.worker) == "relayed":
                syncer.relayed_for |= {worker.worker}
            elif syncer.worker in paths or omits_only_direct or worker.retired:
                syncer.relayed_for -= {worker.worker}


def _watch_rates(records: Sequence[MemberRecord], now_s: float) -> None:
    rates: dict[tuple[str, str], float] = {}
    running = {record.worker: record for record in records if record.phase == "running"}
    for destination in running.values():
        for pair in (pair for pair in destination.pairs if pair.source in running):
            source = running[pair.source]
            if pair.bytes_per_s and source.network != destination.network:
                ends = source.network, destination.network
                rates[ends] = max(pair.bytes_per_s, rates.get(ends, 0))
    relative = relative_rates(rates)
    for syncer in _running(records, "syncer"):
        limit = _RECOVERED_ABOVE if now_s >= syncer.slow_from_s else SLOW_BELOW
        if relative.get(syncer.network, 1.0) < limit:
            syncer.slow_from_s = min(syncer.slow_from_s, now_s + _SLOW_AFTER_S)
        else:
            syncer.slow_from_s = math.inf


def _workers_beside(records: Sequence[MemberRecord], syncer: MemberRecord) -> list[MemberRecord]:
    return [worker for worker in workers_of(records) if worker.network == syncer.network]


def _num_fragments(syncers: Sequence[MemberRecord]) -> int:
    """Return the number of the model's fragments; 0 while no syncer knows the model."""
    return max((len(syncer.saving.held) for syncer in syncers), default=0)


def newest_holders(syncers: Sequence[MemberRecord]) -> list[MemberRecord | None]:
    """Return the syncer that has each fragment's newest weights, if any has them."""
    newest_first = sorted(syncers, key=lambda syncer: -syncer.saving.learner_round)
    return [
        next((syncer for syncer in newest_first if any(syncer.saving.held[p : p + 1])), None)
        for p in range(_num_fragments(syncers))
    ]


def first_owners(records: Sequence[MemberRecord]) -> tuple[int, ...]:
    """Return the table with which a run begins or resumes: weights stay where they are.

    A first syncer with a machine of its own begins with all fragments. The sites may turn out to be
    closed, and it could not take fragments later without a whole transfer.
    """
    syncers = _running(records, "syncer")
    at_sites = [s for s in syncers if _running(_workers_beside(records, s), "worker")]
    holders = newest_holders(syncers)
    begins_apart = not any(holders) and not _workers_beside(records, syncers[0])
    in_turn = [s.worker for s in (syncers[:1] if begins_apart or not at_sites else at_sites)]
    if not holders:
        return tuple(in_turn)
    spares = repeated(in_turn, len(holders))
    return tuple(own.worker if own else spare for own, spare in zip(holders, spares, strict=True))


def revised_owners(
    owners: Sequence[int],
    records: Sequence[MemberRecord],
    plan: RunSpec,
    now_s: float,
    *,
    is_ending: bool,
) -> tuple[int, ...]:
    """Return the table for the syncers that run now.

    Args:
        is_ending: last merges may be under way, which a move would repeat.
    """

    def candidate(syncer: MemberRecord) -> Candidate:
        running = _running(_workers_beside(records, syncer), "worker")
        workers = [worker for worker in running if worker.rounds_completed < plan.num_rounds]
        is_proven = any(_knows_paths(worker, plan, now_s) for worker in workers)
        return Candidate(
            syncer.worker,
            has_worker=bool(workers),
            takes_more=is_proven and syncer.saving.room is not None and not is_ending,
            is_closed=bool(syncer.relayed_for),
            is_slow=now_s >= syncer.slow_from_s,
            room=math.inf if syncer.saving.room is None else syncer.saving.room,
        )

    syncers = _running(records, "syncer")
    candidates = list(map(candidate, syncers))
    awaited = []
    if all(syncer.is_closed for syncer in candidates):  # they could never hand the fragments back
        awaited = [owner for owner in set(owners) if not _workers_beside(records, records[owner])]
    table = repeated(owners, _num_fragments(syncers) or len(owners))
    return reassigned(table, with_one_open(candidates, plan.num_workers), awaited)


def _handicap(syncer: MemberRecord, num_fragments: int, now_s: float) -> str:
    """Return what keeps a syncer with so many fragments from getting more; empty if nothing."""
    if syncer.relayed_for:
        return "reached through the relay"
    if now_s >= syncer.slow_from_s:
        return "slow link"
    if syncer.saving.room is not None and syncer.saving.room <= num_fragments:
        return "little memory"
    return ""


def describe_moves(
    before: Sequence[int],
    after: Sequence[int],
    records: Sequence[MemberRecord],
    plan: RunSpec,
    now_s: float,
) -> str:
    """Return a line with the new shares, and why some are small; empty if no fragment has moved."""
    if repeated(before, len(after)) == tuple(after):
        return ""
    counts = Counter(after)
    shares = []
    for syncer in records[plan.num_workers : plan.num_planned]:
        count = counts[syncer.worker]
        share = f"{syncer.machine or plan.name_of(syncer.worker)} {count / len(after):.0%}"
        handicap = _handicap(syncer, count, now_s)
        if handicap and syncer.phase == "running" and count < max(counts.values()):
            shares.append(f"{share} ({handicap})")
        elif count:
            shares.append(share)
    return f"the merging is now shared as follows: {', '.join(shares)}"


def describe_shortage(owners: Sequence[int], records: Sequence[MemberRecord]) -> str:
    """Return a warning if the running syncers' memory is too small for the model; else empty."""
    rooms = [syncer.saving.room for syncer in _running(records, "syncer")]
    room = sum(filter(None, rooms))
    if not rooms or None in rooms or room >= len(owners):
        return ""
    return (
        f"the syncers' machines have memory for {room} of the model's {len(owners)} fragments, so "
        f"the rest is not merged or exhausts a machine: add a site, or free host memory and resume"
    )
