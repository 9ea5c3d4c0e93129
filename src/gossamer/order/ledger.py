"""The coordinator's side of the data order: it grants the places that no site has.

A syncer that restarts keeps only the merges that a remaining site has received. So a site is told
that places are done only once its own weights have their merge. After such a restart the ledger
believes the remaining sites alone, and the places of lost merges are free again. So are those of
merges that the run has gone on without, because the sites that have them were paused or had ended.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import reduce
from itertools import zip_longest
from operator import gt, le

from gossamer.order.cursor import cursors_in
from gossamer.order.division import Division
from gossamer.order.messages import Answer, Claim, DataRequest, Grant
from gossamer.order.ranges import NONE, Ranges
from gossamer.order.shares import share, sharers
from gossamer.order.stream_places import Dealer

_ROUNDS_KEPT = 3  # behind the slowest site; a run that resumes there still learns what was done


@dataclass(frozen=True)
class Sites:
    """The membership, as far as the ledger needs it.

    Args:
        incarnations: of the workers that have a state or are receiving one.
        running: those of them that have one.
        present: those that take part in the claim's round.
        members: returns the workers that a round was planned with, lost ones included.
        syncers: peer id and incarnation of those that are up.
    """

    incarnations: Mapping[int, int]
    running: Collection[int]
    present: Collection[int]
    members: Callable[[int], Sequence[int]]
    syncers: Sequence[tuple[int, int]] = ()


@dataclass(frozen=True)
class _Done:
    """The places that are done, by round, and the `Claim.versions` that have all of them."""

    by_round: Mapping[int, Ranges]
    versions: tuple[int, ...] = ()

    def with_claim(self, claim: Claim) -> _Done:
        by_round = dict(self.by_round)
        for index, spans in (claim.round, claim.done), (claim.round + 1, claim.merged), claim.ahead:
            by_round[index] = by_round.get(index, NONE) | Ranges.of(spans)
        newest = map(max, zip_longest(self.versions, claim.versions, fillvalue=0))
        return _Done(by_round, tuple(newest))

    def is_received_by(self, claim: Claim) -> bool:
        pairs = zip_longest(self.versions, claim.versions, fillvalue=0)
        return claim.stops or all(needed <= received for needed, received in pairs)

    def until(self, last: float = math.inf) -> Ranges:
        return Ranges.union(places for index, places in self.by_round.items() if index <= last)


class DataLedger:
    """The sites' newest claims. It is not stored, as the next claims rebuild it."""

    def __init__(self) -> None:
        self._division: Division | None = None
        self._claims: dict[int, Claim] = {}
        self._incarnations: dict[int, int] = {}
        self._served: dict[int, int] = {}  # by worker: the step up to which it has had its share
        self._sent: dict[int, Ranges] = {}  # by worker: a grant that no claim has confirmed yet
        self._done = _Done({})
        self._untold: dict[int, _Done] = {}  # by worker: held back until it has those merges
        self._syncers: Sequence[tuple[int, int]] = ()
        self._first: dict[int, Claim] = {}  # by worker: its first claim under these syncers
        self._suspects = set[int]()  # the sites that may have merges which these syncers lack
        self._lost = NONE  # the places of lost merges, until they are granted again
        self._step = 0  # the run's; it stands still while lost places are trained again

    def answer(self, worker: int, claim: Claim, sites: Sites) -> Answer:
        """Enter a worker's claim, and grant its wish as far as places are free."""
        if worker not in sites.incarnations:
            return Answer()
        self._forget_lost(sites)
        if (
            self._claims
            and self._division
            and self._division.batching.examples != claim.batching.examples
        ):
            return Answer(division=self._division)  # the site refuses to train, with both sizes
        self._enter(worker, claim, sites)
        self._find_lost_merges()
        has_all = self._claims.keys() >= set(sites.running)
        self._division = division = self._division or self._divided(claim, has_all=has_all)
        if division is None:
            return Answer()
        claims = self._claims.values()
        taken = (self._done.until() - self._lost) | division.due_by(division.first_step)
        if claim.is_asynchronous:
            trained = Ranges.union([taken, *(Ranges(other.unmerged) for other in claims)])
            self._step = max(self._step, division.step_after(len(trained - cursors_in(trained))))
        # The merges of a site that trains on outdate the unmerged steps of those that have ended.
        outdates = bool(claim.merged and (claim.wish or claim.stream_wish))
        holders = [
            other for other in claims if not (outdates and other.has_ended) or other is claim
        ]
        taken |= Ranges.union(Ranges.of(holder.held) for holder in holders)
        grant = Grant()
        if has_all and claim.wish is not None:
            grant = self._grant(worker, claim.wish, taken, sites)
            self._claims[worker] = claim.holding(grant)
            taken |= Ranges(grant.places)
        stream_grant = None
        if has_all and claim.stream_wish is not None:
            others = self._other_askers(worker, sites).values()
            reading = [slot for other in others for slot in other.reading]
            stream_grant = Dealer(claim.stream_wish, taken, reading).grant()
            self._claims[worker] = claim.holding_stream(stream_grant)
        self._lost -= Ranges.of(self._claims[worker].held)
        # A grant may never arrive, so a site that goes on alone must not count on the others'.
        self._sent[worker] = Ranges(grant.places) if claim.is_asynchronous else NONE
        unsure = Ranges.union(self._sent.get(site, NONE) for site in self._claims if site != worker)
        told = self._tell(worker, claim)
        done = told.until(claim.round)
        merged = told.by_round[claim.round + 1] - done if claim.is_asynchronous else NONE
        ahead = told.until() - done - merged if claim.is_asynchronous else NONE
        will_be_asked_for = claim.is_asynchronous and self._other_askers(worker, sites)
        return Answer(
            division=division,
            done=done.spans,
            merged=merged.spans,
            ahead=(max(told.by_round), ahead.spans),
            taken=(taken - unsure).spans,
            grant=grant,
            stream_grant=stream_grant,
            overdue=0 if will_be_asked_for else len(self._free(claim, claim.step, taken, sites)),
            step=self._step,
            sites=tuple(sorted(sites.running)),
            has_all=has_all,
            is_settled=has_all and all(other.round >= claim.round for other in claims),
        )

    def _other_askers(self, worker: int, sites: Sites) -> dict[int, Claim]:
        """Return the claims of the other sites that have yet to reach the run's end."""
        others = self._claims.keys() & {*sites.running} - {worker}
        each = self._claims.items()
        return {site: claim for site, claim in each if site in others and not claim.has_ended}

    def _tell(self, worker: int, claim: Claim) -> _Done:
        """Return the places that are done, as far as a site's weights are known to have them."""
        for done in self._done, self._untold.setdefault(worker, self._done):
            if done.is_received_by(claim):
                self._untold[worker] = self._done
                return done.with_claim(claim)
        return _Done({}).with_claim(claim)

    def _forget_lost(self, sites: Sites) -> None:
        """Forget the claims of lost sites, and the merges that may be lost with a syncer."""
        if may_lack_merges := sites.syncers != self._syncers:
            self._syncers = sites.syncers
            self._first, self._suspects = dict(self._claims), {*sites.running, *self._claims}
        for other, incarnation in list(self._incarnations.items()):
            if sites.incarnations.get(other) != incarnation:
                # Only a new version shows that the present syncer has that site's earlier merges.
                last, first = self._claims.pop(other).versions, self._first.pop(other).versions
                may_lack_merges |= any(map(le, last, first))
                del self._incarnations[other]
                self._served.pop(other, None)
                self._suspects.discard(other)
        claims = self._claims.values()
        is_safe = not self._done.versions or any(map(self._done.is_received_by, claims))
        if may_lack_merges and not is_safe:
            self._done, self._untold = reduce(_Done.with_claim, claims, _Done({})), {}

    def _find_lost_merges(self) -> None:
        """Free the places of a site's merges if only sites that lacked them have merged since."""
        for site in sorted(self._suspects & self._claims.keys()):
            held = _Done({}).with_claim(self._first[site])
            ahead = [
                self._first[other]
                for other, claim in self._claims.items()
                if claim.versions and all(map(gt, claim.versions, held.versions))
            ]
            is_kept = self._claims[site].versions != held.versions  # it takes part in merges
            if is_kept or any(map(held.is_received_by, ahead)):
                self._suspects.remove(site)
            elif ahead:
                self._lost |= held.until() - reduce(_Done.with_claim, ahead, _Done({})).until()
                self._suspects.remove(site)

    def _has_slept(self, claim: Claim) -> bool:
        """Return whether a site's first claim lacks most of the merges that this ledger has seen.

        A site that only reaches a new coordinator late has received those merges meanwhile.
        """
        oldest = min((sum(first.versions) for first in self._first.values()), default=math.inf)
        return oldest < sum(claim.versions) < (oldest + sum(self._done.versions)) / 2

    def _enter(self, worker: int, claim: Claim, sites: Sites) -> None:
        if not self._claims:  # the run begins again, without what was trained after this state
            last = claim.round if claim.division == self._division else -1
            kept = {index: done for index, done in self._done.by_round.items() if index <= last}
            self._done = _Done(kept, self._done.versions if last >= 0 else ())
            self._untold, self._division, self._step, self._lost = {}, None, 0, NONE
        if worker not in self._claims and not self._has_slept(claim):
            self._suspects.discard(worker)
        self._claims[worker] = claim
        self._incarnations[worker] = sites.incarnations[worker]
        if not self._first.setdefault(worker, claim).versions:
            self._first[worker] = claim
        done = self._done.with_claim(claim)
        oldest = min(other.round for other in self._claims.values()) - _ROUNDS_KEPT
        recent = {index: places for index, places in done.by_round.items() if index > oldest}
        self._done = replace(done, by_round=recent | {oldest: done.until(oldest)})

    def _divided(self, claim: Claim, *, has_all: bool) -> Division | None:
        """Return the run's division; None if it changes, and some sites' accounts are missing."""
        old = claim.division
        skipped = claim.skipped_steps - old.skipped_steps
        if old.batching == claim.batching and not skipped:
            return old
        if not has_all:
            return None
        step = min(other.step for other in self._claims.values())
        done = self._done.until()
        if skipped > 0:
            done |= old.due_by(step + skipped)
        new = old.again(claim.batching, done, step, rescales=claim.rescales and not skipped)
        return replace(new, skipped_steps=claim.skipped_steps)

    def _free(self, claim: Claim, until: int, taken: Ranges, sites: Sites) -> Ranges:
        """Return the places that are due by a step, and that no site has or will train."""
        division = self._division
        assert division is not None
        free = division.due_by(until) - taken - division.dropped(division.epoch_at(until - 1) - 1)
        for site in () if claim.is_asynchronous else {*self._claims, *sites.present}:
            site_claim = self._claims.get(site, claim)
            step = site_claim.step if site_claim.division == division else division.first_step
            starts = range(step, until, claim.inner_steps or until or 1)
            for index, start in enumerate(starts, site_claim.round):
                among = sharers(division.batching, sites.members(min(index, claim.round)))
                stop = min(start + starts.step, claim.last_step or until)
                free -= share(division, site, among, start, stop)
        return free

    def _grant(self, worker: int, request: DataRequest, taken: Ranges, sites: Sites) -> Grant:
        claim, division = self._claims[worker], self._division
        assert division is not None

        free = self._free(claim, request.until, taken, sites)
        if request.steps is None:
            self._served[worker] = request.until
            claims = self._claims.items()
            able = [site for site, other in claims if not other.is_behind] or [*self._claims]
            takers = 1 + sum(self._served.get(site, 0) < request.until for site in able)
            steps = -(-len(free) // (request.size * takers)) if worker in able else 0
            return Grant(free.part(0, steps * request.size).spans, request.until)
        # Programs act in certain epochs, so a step of each is kept for every site that counts them.
        others = (
            self._other_askers(worker, sites) if claim.is_asynchronous and claim.rescales else {}
        )
        for epoch, places in division.by_epoch(free):
            left = places - division.dropped(epoch)
            kept = sum(
                other.batching.size_of(site)
                for site, other in others.items()
                if other.epoch < epoch
            )
            spare = (len(left) - kept) // request.size if kept else request.steps
            steps = min(request.steps, max(spare, int(claim.epoch < epoch)))
            if left and steps:
                return _earliest(division, epoch, left, steps * request.size)
        return Grant()


def _earliest(division: Division, epoch: int, free: Ranges, count: int) -> Grant:
    """Return so many of an epoch's free places, in a way that all shards advance together."""
    due = bisect_left(
        range(division.end_of(epoch)),
        min(count, len(free)),
        lo=division.end_of(epoch - 1),
        key=lambda step: len(free & division.due_by(step)),
    )
    earlier = free & division.due_by(due - 1)
    last = (free & division.due_by(due)) - earlier
    return Grant((earlier | last.part(0, count - len(earlier))).spans, due)
