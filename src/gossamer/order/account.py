"""A site's account of the data order: the places that it holds, and those that are done."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from dataclasses import asdict, replace
from typing import Any

from pydantic import TypeAdapter

from gossamer.order.cursor import cursors_in
from gossamer.order.division import Batching, Division
from gossamer.order.messages import Answer, Claim, Grant, Wish
from gossamer.order.ranges import NONE, Ranges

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
    done = new.due_by(step)
    new = new.again(batching, done, step, rescales=False)
    return new, done | cursors_in(Ranges.of(saved["done"] if saved else ()))


class Account:
    """The account of one worker, from its entry into the run on.

    Attributes:
        claim: what the coordinator is told, without a wish.
        answer: the coordinator's newest.
    """

    def __init__(self, worker: int, claim: Claim) -> None:
        self._worker = worker
        self.claim = claim
        self.answer = Answer()
        self._due = 0  # of the newest grant
        self._unmerged: deque[tuple[int, Ranges]] = deque()  # rounds, with the steps they need
        self._unspread = NONE  # the last round's places, if only some sites have its update

    def state(self) -> dict[str, Any]:
        """Return what a checkpoint or a joiner needs, as JSON."""
        done = Ranges(self.claim.done) | self._unspread
        return {"division": asdict(self.claim.division), "done": done.spans}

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
        )
        self._hold(answer.grant)

    def merged(self, trained: Ranges, needed_steps: int, merged_steps: int) -> Ranges:
        """Add an asynchronous site's round, and return those that its syncer has merged.

        The others stay held, so that they are granted again if the site is lost.

        Args:
            needed_steps: the `merged_steps` from which the round counts, in the site's own steps.
        """
        self._unmerged.append((needed_steps, trained))
        count = sum(needed <= merged_steps for needed, _ in self._unmerged)
        return Ranges.union(self._unmerged.popleft()[1] for _ in range(count))

    def give_up_unmerged(self) -> Ranges:
        """Return the places of the rounds that wait for a merge, and wait for it no more."""
        rounds, self._unmerged = self._unmerged, deque()
        return Ranges.union(places for _, places in rounds)

    def missed(self, absent: Collection[int]) -> int:
        """Return the places of absent sites that were due and are not known to be trained."""
        claim, division = self.claim, self.claim.division
        due = Ranges.union(division.shard(site, 0, claim.step) for site in absent)
        return len(due - Ranges.of(claim.done + self.answer.taken))

    def complete_round(
        self, index: int, step: int, trained: Ranges, skipped: Ranges, *, is_spread: bool = True
    ) -> None:
        """Enter a boundary: what was `trained` is in the model, and what was `skipped` is free.

        Args:
            is_spread: all sites have the round's update. Otherwise its places stay held for one
                more round, as the site may be lost together with its partners.
        """
        done = Ranges(self.claim.done) | self._unspread | (trained if is_spread else NONE)
        self._unspread = trained - done
        held = (Ranges(self.claim.held) - done - skipped) | self._unspread
        self.claim = replace(
            self.claim,
            round=index,
            step=step,
            done=done.spans,
            held=held.spans,
            is_behind=bool(skipped),
        )

    def grant_alone(self, wish: Wish) -> Grant:
        """Return the next places of an asynchronous site's shard, as the coordinator is away."""
        claim, division = self.claim, self.claim.division
        if not claim.is_asynchronous:
            return Grant()
        taken = Ranges.of(claim.done + claim.held + self.answer.taken)
        site, places = self._worker % len(division.batching.sizes), NONE
        due = max(self._due - 1, division.first_step) if self._due else claim.step
        while not places and due < wish.until:
            start, epoch = due, division.epoch_at(due)
            due = min(wish.until, due + (wish.steps or 1), division.end_of(epoch))
            places = division.shard(site, min(start, division.end_of(epoch - 1)), due) - taken
        grant = Grant(places.spans, due)
        self._hold(grant)
        return grant

    def _hold(self, grant: Grant) -> None:
        if grant.places:
            self._due = grant.due
            self.claim = replace(self.claim, held=Ranges.of(self.claim.held + grant.places).spans)
