"""Each site must know which examples it is to train on, and which are already in the model.

Its `Account` tracks both as ranges of positions in the run's data order. The site sends the account
to the coordinator as a `Claim`, updates it from each `Answer`, and saves it in checkpoints. While
the coordinator is unreachable, the account picks the site's next positions by itself.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Collection, Iterator
from dataclasses import asdict, replace
from itertools import chain
from typing import Any

from pydantic import TypeAdapter

from gossamer.runtime.order.cursor import cursors_in
from gossamer.runtime.order.division import Batching, Division, share
from gossamer.runtime.order.messages import Answer, Claim, DataRequest, Grant
from gossamer.runtime.order.ranges import NONE, Ranges
from gossamer.runtime.order.stream_places import Dealer, StreamGrant, StreamRequest

division_from_json = TypeAdapter(Division).validate_python


def stored_order(saved: Any, batching: Batching, step: int) -> tuple[Division, Ranges]:
    """Return the data's division among the sites, and the trained positions, from a checkpoint.

    `saved` is a result of `Account.state`. If it is missing, or is for a dataset of another size, a
    new division is made in which all data up to the global step `step` counts as trained.
    """
    old = division_from_json(saved["division"]) if saved else None
    if old and old.batching.examples == batching.examples:
        return old, Ranges.of(saved["done"])
    new = Division.of(batching)
    done = new.due_by(step)
    new = new.again(batching, done, step, rescales=False)
    return new, done | cursors_in(Ranges.of(saved["done"] if saved else ()))


def undone_in(saved: Any, step: int) -> Ranges:
    """Return the positions due by `step` that an `Account.state` does not have as done."""
    division = division_from_json(saved["division"])
    return division.due_by(step) - Ranges.of(saved["done"])


class Account:
    """One worker's record of which data positions are assigned to it, and which have been trained.

    Each time the worker joins the run it gets a new account. The training loop's thread may call
    `add_step` and `run_step` while another thread calls the other methods.

    Attributes:
        claim: the record in the form that is sent to the coordinator; see `next_claim`.
        answer: the coordinator's latest reply.
        num_steps: the steps that this site has trained, if it is asynchronous.
        has_run_out: the site has used up the data that it may take without the coordinator, which
            may have more.
    """

    def __init__(self, worker: int, claim: Claim) -> None:
        self._worker = worker
        self.claim = claim
        self.answer = Answer()
        self.has_run_out = False
        self.num_steps = self._num_settled = self._num_claimed = 0
        self._new: deque[Ranges] = deque()  # positions of each step not yet in `claim`
        self._unmerged: deque[Ranges] = deque()  # positions of each step in `claim.unmerged`
        self._count = claim.step, 0  # the global step last received, and `num_steps` then
        self._due = 0  # the latest due step of any grant from the coordinator
        self._lost = NONE  # positions of steps discarded since the coordinator's last grant
        self._lane: Iterator[Grant] | None = None  # remaining grants without the coordinator
        self._unspread = NONE  # the last round's positions, if only some sites have its update

    def state(self, *, with_merged: bool = False) -> dict[str, Any]:
        """Return the data's division and trained positions as JSON, for a checkpoint or joiner.

        Args:
            with_merged: the state is from the middle of a round, and has that round's merges.
        """
        done = Ranges(self.claim.done) | self._unspread
        if with_merged:
            self._enter_steps()
            done |= Ranges(self.claim.merged)
        state: dict[str, Any] = {"division": asdict(self.claim.division), "done": done.spans}
        if self.claim.unmerged:
            state["unmerged"] = self.claim.unmerged
        if self.claim.rejected:
            state["rejected"] = self.claim.rejected
        return state

    def resume_unmerged(self, places: Ranges) -> None:
        """Hold the positions of a checkpoint's unmerged steps, which this site's weights include.

        They count as one step before the first, so `settle(0)` marks them.
        """
        if places:
            self._unmerged.append(places)
            self._num_settled = -1
            self.claim = replace(self.claim, held=places.spans, unmerged=places.spans)

    def next_claim(self, request: DataRequest | StreamRequest | None = None) -> Claim:
        """Return the up-to-date account to send to the coordinator, with any request for data."""
        self._enter_steps()
        self._num_claimed = self._num_settled + len(self._unmerged)
        if isinstance(request, StreamRequest):
            return replace(self.claim, stream_wish=request)
        return replace(self.claim, wish=request)

    def take(self, answer: Answer) -> None:
        """Update the account from the coordinator's reply: division, trained data and grants."""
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
            rejected=Ranges.of(claim.rejected + answer.rejected).spans,
        ).holding(answer.grant)
        self.claim = self.claim.holding_stream(answer.stream_grant)
        if answer.has_all:
            self._count, self._lane = (answer.step, self._num_claimed), None
        if answer.grant.places:
            self._due, self._lost = max(self._due, answer.grant.due), NONE
            self.has_run_out = False

    def add_step(self, places: Ranges) -> None:
        """Record one training step of an asynchronous site, on the data positions `places`.

        The positions stay assigned to this site until `settle` marks the step as merged or lost.
        """
        self._new.append(places)
        self.num_steps += 1

    def run_step(self) -> int:
        """Estimate the run's global step, assuming that all sites train as fast as this one.

        The estimate extrapolates from the step in the coordinator's last reply.
        """
        (step, local_steps_then), planned = self._count, len(self.claim.batching.sizes)
        num_sites = len(self.answer.sites) or planned
        return step + (self.num_steps - local_steps_then) * num_sites // planned

    def settle(self, num_steps: int, *, are_lost: bool = False) -> bool:
        """Mark this site's first `num_steps` steps as merged into the global weights.

        With `are_lost`, those not yet merged count as discarded instead, and their data positions
        are freed to be trained again. Returns whether any step was newly marked.
        """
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

    def drop(self, places: Ranges, *, may_repeat: bool) -> Ranges:
        """Free the positions of steps that the update guard has dropped, and return those.

        Broken examples would be dropped without end. So positions that were dropped before are
        *rejected* instead: they become done with their round, but do not count as trained.

        Args:
            may_repeat: false if the data cannot be read again, so that all are rejected.
        """
        claim, division = self.claim, self.claim.division
        counted = places - cursors_in(places)
        unused = Ranges.union(division.dropped(epoch) for epoch, _ in division.by_epoch(counted))
        places = (places if may_repeat else counted) - unused
        freed = places - Ranges.of(claim.dropped + self.answer.dropped) if may_repeat else NONE
        self._lost |= freed - cursors_in(freed)
        self.claim = replace(
            claim,
            held=(Ranges(claim.held) - freed).spans,
            unmerged=(Ranges(claim.unmerged) - freed).spans,
            dropped=(Ranges(claim.dropped) | freed).spans,
            rejected=(Ranges(claim.rejected) | (places - freed)).spans,
        )
        return freed

    def drop_unmerged(self, *, may_repeat: bool) -> bool:
        """Do `drop` for all of an asynchronous site's unmerged steps; return if any is freed."""
        self._enter_steps()
        freed = self.drop(Ranges.union(self._unmerged), may_repeat=may_repeat)
        self._unmerged = deque(places - freed for places in self._unmerged)
        self.settle(self.num_steps)
        return bool(freed)

    @property
    def num_rejected(self) -> int:
        """The number of examples that `drop` has rejected, at any site."""
        rejected = Ranges(self.claim.rejected)
        of_stream = cursors_in(rejected)  # beside which the other positions only count steps
        return len(of_stream or rejected)

    def _enter_steps(self) -> None:
        """Move the steps that the training thread has recorded into `claim.unmerged`."""
        if new := [self._new.popleft() for _ in range(len(self._new))]:
            self._unmerged += new
            unmerged = Ranges.union([Ranges(self.claim.unmerged), *new])
            self.claim = replace(self.claim, unmerged=unmerged.spans)

    def missed(self, absent: Collection[int]) -> int:
        """Return the number of data positions that should have been trained, but may not have been.

        These belong to this site's discarded steps, or are in the `absent` sites' shards so far.
        """
        claim, division = self.claim, self.claim.division
        if claim.is_asynchronous:  # the shards of sites lost earlier have been redistributed
            absent = {*absent} & {*self._sites()}
        due = Ranges.union(division.shard(site, 0, claim.step) for site in absent)
        return len((due - Ranges(self.answer.taken) | self._lost) - Ranges(claim.done))

    def complete_round(
        self, index: int, step: int, trained: Ranges, skipped: Ranges, *, is_spread: bool = True
    ) -> None:
        """Record a round's end: the `trained` data positions are done, the `skipped` ones freed.

        Args:
            index, step: the completed rounds and the global step at that point.
            is_spread: all sites have the round's update. Otherwise its positions stay assigned to
                this site for one more round, or until the final average, as it may fail together
                with its gossip partners.
        """
        done = Ranges.of(self.claim.done + self.claim.merged) | self._unspread
        done |= trained if is_spread else NONE
        self._unspread = trained - done
        held = (Ranges(self.claim.held) - done - skipped) | self._unspread
        num_trained = max(1, len(trained - cursors_in(trained)))
        self.claim = replace(
            self.claim,
            round=index,
            step=step,
            done=done.spans,
            merged=(),
            held=held.spans,
            speed=num_trained / (num_trained + len(skipped)),
        )

    def settle_last_round(self, *, is_lost: bool) -> None:
        """Record whether the final average has spread the last round's update to all sites."""
        places, self._unspread = self._unspread, NONE
        done = Ranges(self.claim.done) | (NONE if is_lost else places)
        held = Ranges(self.claim.held) - places
        self.claim = replace(self.claim, done=done.spans, held=held.spans)

    def grant_alone(self, request: DataRequest) -> Grant:
        """Choose the site's next data positions locally, while the coordinator is unreachable.

        Positions of discarded steps come first. A synchronous site gets an empty grant.
        """
        claim, division = self.claim, self.claim.division
        if not claim.is_asynchronous:
            return Grant()
        self._lane = self._lane or self._fallback_grants(request)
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
        """Mark the positions past the ends of a stream's shards as done: they hold no examples."""
        done, held = Ranges(self.claim.done) | beyond_ends, Ranges(self.claim.held) - beyond_ends
        self.claim = replace(self.claim, done=done.spans, held=held.spans)

    def grant_stream_alone(self, request: StreamRequest) -> StreamGrant:
        """Choose the site's next positions in a stream locally, without the coordinator."""
        claim, among = self.claim, self._sites()
        taken = Ranges.of(claim.done + claim.merged + claim.held + self.answer.taken)
        grant = Dealer(request, taken, turn=(among.index(self._worker), len(among))).grant()
        self.claim = claim.holding_stream(grant)
        return grant

    def _sites(self) -> tuple[int, ...]:
        """Return the sites last known to be training, or else the planned ones, and this site."""
        planned = range(len(self.claim.batching.sizes))
        return tuple(sorted({self._worker, *(self.answer.sites or planned)}))

    def _fallback_grants(self, request: DataRequest) -> Iterator[Grant]:
        """Yield grants from this site's fixed share of each round, for use without the coordinator.

        Shares are computed among the sites last known to be training, and omit positions that are
        taken. The next round's positions come last in their epoch: other sites may have been
        granted them since, or may still reach the coordinator.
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
                free_share = share(division, self._worker, among, start, stop) & free
                for part in free_share.chunks((request.steps or 1) * request.size):
                    yield Grant(part.spans, stop)
