"""The owners of a simulated run's fragments, by the rule of `gossamer.runtime.membership.ownership`.

A real coordinator measures the links, and takes seconds to notice a crash. Here both are known.
"""

from collections.abc import Container
from itertools import permutations

from gossamer.runtime.membership.ownership import (
    SLOW_BELOW,
    Candidate,
    reassigned,
    relative_rates,
    repeated,
    with_one_open,
)
from gossamer.runtime.membership.records import workers_of
from gossamer.sim.run_state import RunState

_TIMED_BYTES = 1 << 30


class SimOwners:
    """Keeps a run's `owners` up to date, if its fragments move."""

    def __init__(self, run: RunState) -> None:
        self._run = run
        self._sites = run.syncer_sites if run.method.moves_fragments else {}
        pairs = permutations(self._sites.values(), 2)
        self._rates = relative_rates(
            {p: 1 / run.network.moving_ns(*p, _TIMED_BYTES) for p in pairs}
        )
        self._relayed = run.settings.network.relayed_pairs()
        if self._sites and not run.owners:
            founders = [s for s, site in self._sites.items() if site < run.num_workers]
            num_fragments = len(run.method.lent_fragments(run.engine.layout))
            closed = self._closed_sites(range(run.num_workers))
            candidates = [self._with_link(syncer, closed) for syncer in founders]
            candidates = with_one_open(candidates, run.num_workers)
            run.owners = reassigned(repeated(founders, num_fragments), candidates)
            run.membership.owners = run.owners

    def _closed_sites(self, workers: Container[int]) -> set[int]:
        """Return the sites that need the relay for another of these workers."""
        pairs = (pair for pair in self._relayed if all(site in workers for site in pair))
        return {site for pair in pairs for site in pair}

    def _with_link(self, syncer: int, closed: Container[int]) -> Candidate:
        site = self._sites[syncer]
        is_slow = self._rates.get(site, 1.0) < SLOW_BELOW
        return Candidate(syncer, is_closed=site in closed, is_slow=is_slow)

    def _candidates(self) -> list[Candidate]:
        run = self._run
        now_ns = run.loop.time_ns()
        phases = {record.worker: record.phase for record in run.membership.seats}
        is_ending = run.membership.log.newest_started + 1 >= run.num_rounds
        workers = workers_of(run.membership.seats)
        closed = self._closed_sites({record.worker for record in workers if not record.retired})
        candidates = []
        for syncer, site in self._sites.items():
            has_worker = phases.get(site) == "running"
            is_evicted = not has_worker and run.plan.in_reach_at(site, now_ns) > now_ns
            if site in phases and not is_evicted and syncer not in run.syncer_absences:
                takes_more = has_worker and not is_ending
                link = self._with_link(syncer, closed)
                candidates.append(link._replace(has_worker=has_worker, takes_more=takes_more))
        return with_one_open(candidates, run.num_workers)

    def revise(self) -> bool:
        """Move fragments if a syncer or a site has come or gone; return whether any has moved."""
        run = self._run
        before = run.owners
        if not before:
            return False
        run.owners = reassigned(before, self._candidates())
        run.membership.owners = run.owners  # which stores them, and chooses the joiners' lender
        if run.owners == before:
            return False
        for box in run.letters.boxes:
            box.notify()
        return True
