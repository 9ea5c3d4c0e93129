"""A site's account of the data order: the places that it holds, and those that are done."""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Collection, Iterator
from dataclasses import asdict, replace
from itertools import chain
from typing import Any

from pydantic import TypeAdapter

from gossamer.order.cursor import cursors_in
from gossamer.order.division import Batching, Division
from gossamer.order.messages import Answer, Claim, DataRequest, Grant
from gossamer.order.ranges import NONE, Ranges
from gossamer.order.shares import share
from gossamer.order.stream_places import Dealer, StreamGrant, StreamRequest

division_from_json = TypeAdapter(Division).validate_python


def stored_order(saved: Any, batching: Batching, step: int) -> tuple[Division, Ranges]:
    """Return the division and the places that are done, from an `Account.state`.

    Without a state of this dataset, the order continues as if it had been used up to `step`.
    """
    if (
        saved
        and (old := division_from_json(saved["division"])).batching.examples == batching.examples
    ):
        return old, Ranges.of(saved["done"])
    new = Division.of(batching)
    new = replace(new, version=old.version) if saved else new
    done = new.due_by(step)
    new = new.again(batching, done, step, rescales=False)
    return new, done | cursors_in(Ranges.of(saved["done"] if saved else ()))


class Account:
    """The account of one worker, from its entry into the run on.

    The loop's thread may call `add_step` and `run_step`, while another calls the rest.

    Attributes:
        claim: what the coordinator is told; see `next_claim`.
        answer: the coordinator's newest.
        num_steps: that an asynchronous site has trained.
        has_run_out: the site has finished its share without the coordinator, which may have more.
    """

    def __init__(self, worker: int, claim: Claim) -> None:
        self._worker = worker
        self.claim = claim
        self.answer = Answer()
        self.has_run_out = False
        self.num_steps = self._num_settled = self._num_claimed = 0
        self._new: deque[Ranges] = deque()  # the places of each step that is not in `claim` yet
        self._unmerged: deque[Ranges] = deque()  # and of each in `claim.unmerged`
        self._count = claim.step, 0  # the run's step as last heard, and `num_steps` then
        self._due = 0  # of the coordinator's furthest grant
        self._lost = NONE  # given up since its last grant
        self._lane: Iterator[Grant] | None = None  # what is left to train without it
        self._unspread = NONE  # the last round's places, if only some sites have its update

    def state(self) -> dict[str, Any]:
        """Return what a checkpoint or a joiner needs, as JSON."""
        done = Ranges(self.claim.done) | self._unspread
        return {"division": asdict(self.claim.division), "done": done.spans}

    def next_claim(self, request: DataRequest | StreamRequest | None = None) -> Claim:
        """Return the claim to send now."""
        self._enter_steps()
        self._num_claimed = self._num_settled + len(self._unmerged)
        if isinstance(request, StreamRequest):
            return replace(self.claim, stream_wish=request)
        return replace(self.claim, wish=request)

    def take(self, answer: Answer) -> None:
        """Enter the coordinator's answer."""
        self.answer = answer
        claim, division = self.claim, answer.division
        if division is None:
            return
        done = Ranges.of(claim.done + answer.done) | division.due_by(division.first_step)
        self.claim = replace(
            claim,
            division=division,
            batching=division.batching,
            step=claim.step if division == claim.division else division.first_step,
            done=done.spans,
            merged=(Ranges.of(claim.merged + answer.merged) - done).spans,
            ahead=answer.ahead,
        ).holding(answer.grant)
        self.claim = self.claim.holding_stream(answer.stream_grant)
        if answer.has_all:
            self._count, self._lane = (answer.step, self._num_claimed), None
        if answer.grant.places:
            self._due, self._lost = max(self._due, answer.grant.due), NONE
            self.has_run_out = False

    def add_step(self, places: Ranges) -> None:
        """Count an asynchronous site's step, whose places stay held until they are settled."""
        self._new.append(places)
        self.num_steps += 1

    def run_step(self) -> int:
        """Return the run's step, as if all sites had kept this one's pace since the last answer."""
        (step, then), planned = self._count, len(self.claim.batching.sizes)
        return step + (self.num_steps - then) * (len(self.answer.sites) or planned) // planned

    def settle(self, num_steps: int, *, are_lost: bool = False) -> bool:
        """Count the first steps as merged, or free their places; return whether any is new."""
        self._enter_steps()
        if (count := min(num_steps - self._num_settled, len(self._unmerged))) <= 0:
            return False
        self._num_settled += count
        claim, places = self.claim, Ranges.union(self._unmerged.popleft() for _ in range(count))
        self._lost |= places - cursors_in(places) if are_lost else NONE
        self.claim = replace(
            claim,
            merged=claim.merged if are_lost else (Ranges(claim.merged) | places).spans,
            held=(Ranges(claim.held) - places).spans,
            unmerged=(Ranges(claim.unmerged) - places).spans,
        )
        return True

    def _enter_steps(self) -> None:
        if new := [self._new.popleft() for _ in range(len(self._new))]:
            self._unmerged += new
            unmerged = Ranges.union([Ranges(self.claim.unmerged), *new])
            self.claim = replace(self.claim, unmerged=unmerged.spans)

    def missed(self, absent: Collection[int]) -> int:
        """Return the places, lost here or due at absent sites, that are not known to be trained."""
        claim, division = self.claim, self.claim.division
        if claim.is_asynchronous:  # the shards of sites that were lost earlier are dealt out
            absent = {*absent} & {*self._sites()}
        due = Ranges.union(division.shard(site, 0, claim.step) for site in absent)
        return len((due - Ranges(self.answer.taken) | self._lost) - Ranges(claim.done))

    def complete_round(
        self, index: int, step: int, trained: Ranges, skipped: Ranges, *, is_spread: bool = True
    ) -> None:
        """Enter a boundary: what was `trained` is in the model, and what was `skipped` is free.

        Args:
            is_spread: all sites have the round's update. Otherwise its places stay held for one
                more round, as the site may be lost together with its partners.
        """
        done = Ranges.of(self.claim.done + self.claim.merged) | self._unspread
        done |= trained if is_spread else NONE
        self._unspread = trained - done
        held = (Ranges(self.claim.held) - done - skipped) | self._unspread
        self.claim = replace(
            self.claim,
            round=index,
            step=step,
            done=done.spans,
            merged=(),
            held=held.spans,
            is_behind=bool(skipped),
        )

    def grant_alone(self, request: DataRequest) -> Grant:
        """Return an asynchronous site's next places, as the coordinator does not answer."""
        claim, division = self.claim, self.claim.division
        if not claim.is_asynchronous:
            return Grant()
        self._lane = self._lane or self._own_lane(request)
        for epoch, places in division.by_epoch(self._lost):
            self._lost -= places
            if lost := places - division.dropped(epoch):
                grant = Grant(lost.spans, division.end_of(epoch))
                break
        else:
            grant = next(self._lane, Grant())
        self.claim, self.has_run_out = claim.holding(grant), not grant.places
        return grant

    def end_shards(self, beyond_ends: Ranges) -> None:
        """Count the places of a stream at which no examples were found as done."""
        done, held = Ranges(self.claim.done) | beyond_ends, Ranges(self.claim.held) - beyond_ends
        self.claim = replace(self.claim, done=done.spans, held=held.spans)

    def grant_stream_alone(self, request: StreamRequest) -> StreamGrant:
        """Return the site's next places of a stream, as the coordinator does not answer."""
        claim, among = self.claim, self._sites()
        taken = Ranges.of(claim.done + claim.merged + claim.held + self.answer.taken)
        grant = Dealer(request, taken, turn=(among.index(self._worker), len(among))).grant()
        self.claim = claim.holding_stream(grant)
        return grant

    def _sites(self) -> tuple[int, ...]:
        planned = range(len(self.claim.batching.sizes))
        return tuple(sorted({self._worker, *(self.answer.sites or planned)}))

    def _own_lane(self, request: DataRequest) -> Iterator[Grant]:
        """Yield the free places of the site's share of each round, among the sites last heard of.

        Those of the next round come last in their epoch: the others may have been granted them
        since, or may still reach the coordinator.
        """
        claim, division, among = self.claim, self.claim.division, self._sites()
        taken = Ranges.of(claim.done + claim.merged + claim.held + self.answer.taken)
        length = max(claim.inner_steps, len(among))
        ahead = max(self._due, claim.step) + max(length, 2 * (request.steps or 1))
        for epoch, places in division.by_epoch(division.due_by(request.until) - taken):
            end, free = min(request.until, division.end_of(epoch)), places - division.dropped(epoch)
            starts = range(division.end_of(epoch - 1), end, length)
            near = bisect_left(starts, ahead)
            for start in chain(starts[near:], reversed(starts[:near])):
                stop = min(end, start + length)
                if not free & division.due_by(stop) and start < ahead:
                    break
                lane = share(division, self._worker, among, start, stop) & free
                for part in lane.chunks((request.steps or 1) * request.size):
                    yield Grant(part.spans, stop)
