"""A coordinator's choice of the fragments' owners, from its processes' reports; see `shares`."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence

from gossamer.membership.records import MemberRecord, workers_of
from gossamer.membership.shares import SLOW_BELOW, Candidate, reassigned, relative_rates, repeated
from gossamer.membership.spec import RunSpec

_SLOW_AFTER_S = 30.0  # for so long a measured rate remembers a disturbance
_RECOVERED_ABOVE = 0.7  # more than `SLOW_BELOW`, as a link without a share measures faster


def _running(records: Sequence[MemberRecord], role: str) -> list[MemberRecord]:
    return [record for record in records if (record.role, record.phase) == (role, "running")]


def watch_links(records: Sequence[MemberRecord], now_s: float) -> None:
    """Note in the syncers' records which of them are closed, or have a slow link."""
    rates: dict[tuple[str, str], float] = {}
    running = {record.worker: record for record in records if record.phase == "running"}
    for destination in running.values():
        for pair in (pair for pair in destination.pairs if pair.source in running):
            source = running[pair.source]
            if source.role == "syncer" and pair.path == "relayed":
                source.relayed_for |= {destination.worker}
            elif destination.worker in source.relayed_for:  # as when an SSH tunnel is back
                source.relayed_for -= {destination.worker}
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
        # By then the workers have found their paths to it.
        is_proven = any(now_s >= worker.first_step_s + plan.link_check_s for worker in workers)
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
        if syncers and syncers[0].worker == plan.num_workers:  # it runs beside the relay
            candidates[0] = candidates[0]._replace(is_closed=False)
    table = repeated(owners, _num_fragments(syncers) or len(owners))
    return reassigned(table, candidates, awaited)


def describe_moves(
    before: Sequence[int], after: Sequence[int], records: Sequence[MemberRecord], plan: RunSpec
) -> str:
    """Return a line with the new shares; empty if no fragment has moved."""
    if repeated(before, len(after)) == tuple(after):
        return ""
    shares = [
        f"{records[owner].machine or plan.name_of(owner)} {count / len(after):.0%}"
        for owner, count in sorted(Counter(after).items())
    ]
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
