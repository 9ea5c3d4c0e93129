"""When sites fail, join or differ in speed, someone must decide who trains the remaining data.

The coordinator's `DataLedger` does. Each site sends it a `Claim`, which lists the data positions
that the site holds and those that it knows to be trained (*done*). The ledger grants the positions
that are in nobody's claim.

A syncer that restarts keeps only the merges that a surviving site has received. So a site is told
that positions are done only once its own weights include their merge. After such a restart the
ledger trusts only the surviving sites, and frees the positions of lost merges. It also frees those
of merges that the run has continued without, because the sites that have them were paused or had
ended. A stop is no exception, as the run may resume without the syncers' checkpoints.

Positions whose steps a site's update guard has dropped go to another site if possible, as only that
tells broken examples from a broken site; see `Account.drop`.
"""

import math
from bisect import bisect_left
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import reduce
from itertools import zip_longest
from operator import gt, le

from gossamer.runtime.order.cursor import cursors_in
from gossamer.runtime.order.division import Division, share, sharers
from gossamer.runtime.order.messages import Answer, Claim, DataRequest, Grant
from gossamer.runtime.order.ranges import NONE, Ranges
from gossamer.runtime.order.stream_places import Dealer

_ROUNDS_KEPT = 3  # behind the slowest site, so a run that resumes there learns what was trained


@dataclass(frozen=True)
class Sites:
    """A snapshot of the run's workers and syncers, from which the coordinator assigns data.

    Args:
        incarnations: by worker, the number that identifies its current join; only for workers that
            have a training state or are receiving one.
        running: the workers that have a training state.
        present: the workers that take part in the round of the claim being answered.
        members: returns the workers that a round was planned with, failed ones included.
        syncers: the peer id and incarnation of each running syncer.
    """

    incarnations: Mapping[int, int]
    running: Collection[int]
    present: Collection[int]
    members: Callable[[int], Sequence[int]]
    syncers: Sequence[tuple[int, int]] = ()


@dataclass(frozen=True)
class _Done:
    """The trained data positions by round, and the fragment versions whose weights include them."""

    by_round: Mapping[int, Ranges]
    versions: tuple[int, ...] = ()

    def with_claim(self, claim: Claim) -> _Done:
        """Return a copy that includes the trained positions and fragment versions in a claim."""
        by_round = dict(self.by_round)
        for index, spans in (claim.round, claim.done), (claim.round + 1, claim.merged), claim.ahead:
            by_round[index] = by_round.get(index, NONE) | Ranges.of(spans)
        newest = map(max, zip_longest(self.versions, claim.versions, fillvalue=0))
        return _Done(by_round, tuple(newest))

    def is_received_by(self, claim: Claim) -> bool:
        """Return whether the claiming site's weights include all these merges."""
        pairs = zip_longest(self.versions, claim.versions, fillvalue=0)
        return all(needed <= received for needed, received in pairs)

    def until(self, last: float = math.inf) -> Ranges:
        """Return the data positions trained in all rounds up to and including `last`."""
        return Ranges.union(places for index, places in self.by_round.items() if index <= last)


class DataLedger:
    """The coordinator's record of which data each site holds or has trained; it grants the rest.

    It keeps each site's latest `Claim`, and is never saved, as the next claims rebuild it.
    """

    def __init__(self) -> None:
        self._division: Division | None = None
        self._claims: dict[int, Claim] = {}
        self._incarnations: dict[int, int] = {}
        self._served: dict[int, int] = {}  # by worker: the step up to which it has had its share
        self._backlogs: dict[int, int] = {}  # by due step: the free positions at its first request
        self._sent: dict[int, Ranges] = {}  # by worker: a grant that no claim has confirmed yet
        self._done = _Done({})
        self._untold: dict[int, _Done] = {}  # by worker: withheld until it has those merges
        self._syncers: Sequence[tuple[int, int]] = ()
        self._first: dict[int, Claim] = {}  # by worker: its first claim since the syncers changed
        self._suspects = set[int]()  # sites that may have merges which the current syncers lack
        self._lost = NONE  # the positions of lost merges, until they are granted again
        self._dropped = NONE  # it outlasts a restart, which would else drop them for ever anew
        self._rejected = NONE
        self._step = 0  # the global step; it stands still while lost positions are trained again

    def answer(self, worker: int, claim: Claim, sites: Sites) -> Answer:
        """Record a worker's report of its data (`claim`), and reply with the run's data progress.

        If the claim requests more data, the reply grants positions that no site holds or has
        trained.
        """
        if worker not in sites.incarnations:
            return Answer()
        self._forget_lost(sites)
        current = self._division if self._claims else None
        if current and current.batching.examples != claim.batching.examples:
            return Answer(division=current)  # the site refuses to train, with both sizes
        self._enter(worker, claim, sites)
        self._find_lost_merges()
        has_all = self._claims.keys() >= set(sites.running)
        self._division = division = self._division or self._division_for(claim, has_all=has_all)
        if division is None:
            return Answer()
        claims = self._claims.values()
        taken = (self._done.until() - self._lost) | division.due_by(division.first_step)
        if claim.is_asynchronous:
            trained = Ranges.union([taken, *(Ranges(other.unmerged) for other in claims)])
            self._step = max(self._step, division.step_after(len(trained - cursors_in(trained))))
        # A merge by a site that still trains makes the finished sites' unmerged steps stale.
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
            others = self._other_unfinished(worker, sites).values()
            reading = [slot for other in others for slot in other.reading]
            stream_grant = Dealer(claim.stream_wish, taken, reading).grant()
            self._claims[worker] = claim.holding_stream(stream_grant)
        self._lost -= Ranges.of(self._claims[worker].held)
        # A grant may never arrive, so others' unconfirmed grants are not reported as taken.
        self._sent[worker] = Ranges(grant.places) if claim.is_asynchronous else NONE
        unconfirmed = Ranges.union(
            self._sent.get(site, NONE) for site in self._claims if site != worker
        )
        known_done = self._tell(worker, claim)
        done = known_done.until(claim.round)
        merged = known_done.by_round[claim.round + 1] - done if claim.is_asynchronous else NONE
        ahead = known_done.until() - done - merged if claim.is_asynchronous else NONE
        will_be_asked_for = claim.is_asynchronous and self._other_unfinished(worker, sites)
        return Answer(
            division=division,
            done=done.spans,
            merged=merged.spans,
            ahead=(max(known_done.by_round), ahead.spans),
            dropped=self._dropped.spans,
            rejected=self._rejected.spans,
            taken=(taken - unconfirmed).spans,
            grant=grant,
            stream_grant=stream_grant,
            overdue=0 if will_be_asked_for else len(self._free(claim, claim.step, taken, sites)),
            step=self._step,
            sites=tuple(sorted(sites.running)),
            has_all=has_all,
            is_settled=has_all and all(other.round >= claim.round for other in claims),
            has_stragglers=self._has_stragglers(),
        )

    def _other_unfinished(self, worker: int, sites: Sites) -> dict[int, Claim]:
        """Return the claims of the other running sites that have not done their last step yet."""
        others = self._claims.keys() & {*sites.running} - {worker}
        claims = self._claims.items()
        return {site: claim for site, claim in claims if site in others and not claim.has_ended}

    def _tell(self, worker: int, claim: Claim) -> _Done:
        """Return the trained positions to report to a site: only those that its weights include."""
        for done in self._done, self._untold.setdefault(worker, self._done):
            if done.is_received_by(claim):
                self._untold[worker] = self._done
                return done.with_claim(claim)
        return _Done({}).with_claim(claim)

    def _forget_lost(self, sites: Sites) -> None:
        """Drop the claims of failed sites, and the merges that a failed syncer may have lost."""
        if may_lack_merges := sites.syncers != self._syncers:
            self._syncers = sites.syncers
            self._first, self._suspects = dict(self._claims), {*sites.running, *self._claims}
        for other, incarnation in list(self._incarnations.items()):
            if sites.incarnations.get(other) != incarnation:
                # Only a new version shows that the present syncer has that site's earlier merges.
                last, first = self._claims.pop(other).versions, self._first.pop(other).versions
                may_lack_merges |= any(map(le, last, first, strict=False))
                del self._incarnations[other]
                self._served.pop(other, None)
                self._suspects.discard(other)
        claims = self._claims.values()
        is_safe = not self._done.versions or any(map(self._done.is_received_by, claims))
        if may_lack_merges and not is_safe:
            self._done, self._untold = reduce(_Done.with_claim, claims, _Done({})), {}

    def _find_lost_merges(self) -> None:
        """Free the data positions of merges that the run has lost, so that they are trained again.

        A site's merges are lost if only sites that lacked them have merged since.
        """
        for site in sorted(self._suspects & self._claims.keys()):
            held = _Done({}).with_claim(self._first[site])
            ahead = [
                self._first[other]
                for other, claim in self._claims.items()
                if claim.versions and all(map(gt, claim.versions, held.versions, strict=False))
            ]
            is_kept = self._claims[site].versions != held.versions  # it takes part in merges
            if is_kept or any(map(held.is_received_by, ahead)):
                self._suspects.remove(site)
            elif ahead:
                self._lost |= held.until() - reduce(_Done.with_claim, ahead, _Done({})).until()
                self._suspects.remove(site)

    def _has_missed_merges(self, claim: Claim) -> bool:
        """Return whether a site has been paused, and missed most merges that this ledger has seen.

        `claim` is the site's first. A site that is merely late to reach a new coordinator has
        received those merges meanwhile.
        """
        oldest = min((sum(first.versions) for first in self._first.values()), default=math.inf)
        return oldest < sum(claim.versions) < (oldest + sum(self._done.versions)) / 2

    def _enter(self, worker: int, claim: Claim, sites: Sites) -> None:
        """Store a worker's claim, and add its trained positions to the record by round."""
        if not self._claims:  # the run restarts: forget what was trained after this claim's state
            last = claim.round if claim.division == self._division else -1
            kept = {index: done for index, done in self._done.by_round.items() if index <= last}
            self._done = _Done(kept, self._done.versions if last >= 0 else ())
            self._untold, self._division, self._step, self._lost = {}, None, 0, NONE
            self._backlogs, self._rejected = {}, NONE
        self._dropped |= Ranges.of(claim.dropped)
        self._rejected |= Ranges.of(claim.rejected)
        if worker not in self._claims and not self._has_missed_merges(claim):
            self._suspects.discard(worker)
        self._claims[worker] = claim
        self._incarnations[worker] = sites.incarnations[worker]
        if not self._first.setdefault(worker, claim).versions:
            self._first[worker] = claim
        done = self._done.with_claim(claim)
        oldest = min(other.round for other in self._claims.values()) - _ROUNDS_KEPT
        recent = {index: places for index, places in done.by_round.items() if index > oldest}
        self._done = replace(done, by_round=recent | {oldest: done.until(oldest)})

    def _division_for(self, claim: Claim, *, has_all: bool) -> Division | None:
        """Return the division of the data among the sites for a run that starts or resumes.

        Changed batch sizes or skipped data need a new division. The result is then None until all
        sites have sent a claim (`has_all`).
        """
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
        """Return the data positions due by step `until` that are neither taken nor reserved.

        A synchronous site's own share of each round is reserved for it.
        """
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
        """Choose the free data positions with which to answer a worker's request for data."""
        claim, division = self._claims[worker], self._division
        assert division is not None

        free = self._free(claim, request.until, taken, sites)
        if claim.dropped and self._other_unfinished(worker, sites):
            rest = free - Ranges.of(claim.dropped)
            free = rest if rest or request.until < claim.last_step else free
        if request.steps is None:
            self._served[worker] = request.until
            takers = 1 + sum(self._served.get(site, 0) < request.until for site in self._claims)
            steps = -(-len(free) // (request.size * takers))
            if self._has_stragglers():
                steps = self._steps_for_equal_time(claim, request.until, len(free))
            return Grant(free.part(0, steps * request.size).spans, request.until)
        if self._has_stragglers() and request.until < claim.last_step:
            return Grant()  # stragglers skip an epoch's end, so the fastest site would get all
        # Programs act in given epochs, so each site that counts epochs keeps a step of every one.
        counts_epochs = claim.is_asynchronous and claim.rescales
        others = self._other_unfinished(worker, sites) if counts_epochs else {}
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
                return _grant_earliest(division, epoch, left, steps * request.size)
        return Grant()

    def _has_stragglers(self) -> bool:
        return any(claim.speed < 1 for claim in self._claims.values())

    def _steps_for_equal_time(self, claim: Claim, until: int, num_free: int) -> int:
        """Return a site's steps of overdue data, such that sites of unequal speeds end together.

        A straggler trains a fixed share of the steps that it has, so all sites get equally many.
        In the last round nobody skips steps, so they go by speed.
        """
        # Sites free their skipped data as they ask, so those that ask later would get more.
        backlog = self._backlogs.setdefault(until, num_free)
        slowest_step = min(other.step for other in self._claims.values())
        self._backlogs = {due: size for due, size in self._backlogs.items() if due > slowest_step}
        sizes = {site: claim.batching.size_of(site) for site in self._claims}
        if until < claim.last_step:
            return backlog // sum(sizes.values())
        own_steps = until - claim.step
        work = backlog + own_steps * sum(sizes.values())
        throughput = sum(other.speed * sizes[site] for site, other in self._claims.items())
        return max(0, math.floor(claim.speed * work / throughput) - own_steps)


def _grant_earliest(division: Division, epoch: int, free: Ranges, count: int) -> Grant:
    """Grant the `count` free positions of an epoch that are due first, so shards advance evenly."""
    due = bisect_left(
        range(division.end_of(epoch)),
        min(count, len(free)),
        lo=division.end_of(epoch - 1),
        key=lambda step: len(free & division.due_by(step)),
    )
    earlier = free & division.due_by(due - 1)
    last = (free & division.due_by(due)) - earlier
    return Grant((earlier | last.part(0, count - len(earlier))).spans, due)
