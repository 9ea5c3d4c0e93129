"""A site's next steps with their places, and the run's step that follows from them.

All ranks of a site have equal queues, as `ask` gives them the same grants.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction

from gossamer.order.division import Division
from gossamer.order.messages import DataRequest, Grant
from gossamer.order.ranges import NONE, Ranges
from gossamer.order.shares import share, sharers
from gossamer.order.stream_places import StreamSupply

GRANT_STEPS_MAX = 16  # more would keep the others waiting for a slow site at the end
_PARTS_LEAST = 32  # into which grants that are raised for their time cut the rest of a run
SLACK_LEAST = 4  # steps by which a site may differ from the run's count


@dataclass(eq=False)
class QueuedStep:
    """The places of one of the site's steps, which is to be done by the run's step `due`."""

    places: Ranges
    epoch: int
    due: int
    is_granted: bool = False


@dataclass(frozen=True, kw_only=True)
class QueueSettings:
    """The site and the run that a queue is for.

    Args:
        size: examples in one of the site's steps.
        step: the run's step at a boundary, from which the queue begins.
        last_step: the run's step at its end.
        prefetched: steps that the site's loader prepares ahead.
        read: the position of the site's `Cursor`, if it `has_cursor`; with a stream of shards, the
            examples that a rollback has yet to skip.
        keeps_steps: the method needs each of a round's steps, so newcomers make batches smaller.
    """

    division: Division
    site: int
    size: int
    step: int
    last_step: int
    inner_steps: int
    prefetched: int = 0
    read: int = 0
    has_cursor: bool = False
    shards: int = 0  # of a stream that the run hands out
    keeps_steps: bool = False


class StepQueue:
    """The queue of a synchronous site: its shard, and in each round a share of what is overdue.

    The steps up to the end of a round or an epoch are a *stretch*. The run's step advances evenly
    over a stretch, by one for each of the site's steps unless places were added or dealt out.

    Attributes:
        step: the run's step, of which the site's next step is a part.
        num_drawn: the first queued steps, of which the loop has batches; they keep their order.
        read: the cursor's position after the counted steps; the loader advances it.
        trained, skipped: the places since the last `end_round`.
        done: the places of an interleaved order that are known to be in the model.
        sharers: of the present round; later rounds are queued as if they had the same.
        supply: of a stream's places, which the loader adds to `trained`.
    """

    supply: StreamSupply | None = None

    def __init__(self, settings: QueueSettings, ask: Callable[[DataRequest], Grant]) -> None:
        self.settings = settings
        self.step = self._queued_to = self._opened_to = min(settings.step, settings.last_step)
        self.num_drawn = 0
        self.read = settings.read
        self.trained = self.skipped = self.done = NONE
        self.sharers: tuple[int, ...] = ()
        self._ask = ask
        self._queued: list[QueuedStep] = []
        self._exact = Fraction(self.step)
        self._closed_epoch = -1
        self._grant_steps = max(2, min(GRANT_STEPS_MAX, settings.inner_steps // 4))

    @property
    def is_over(self) -> bool:
        """Return whether the site has done its last step."""
        return self.step >= self.settings.last_step

    @property
    def stride(self) -> float:
        """Return the run's steps for each of a synchronous site's, in the present stretch."""
        head = self.peek(0)
        return 1.0 if head is None else (head.due - float(self._exact)) / self._count_to(head.due)

    def peek(self, index: int) -> QueuedStep | None:
        """Return a queued step, without asking anybody; None if it is not known."""
        while index >= len(self._queued) and self._queue_shard():
            pass
        return self._queued[index] if index < len(self._queued) else None

    def begin_round(self, members: Sequence[int]) -> None:
        """Queue the site's share again, if the round's members change it."""
        among = sharers(self.settings.division.batching, members)
        if among == self.sharers:
            return
        drawn, end = self._queued[: self.num_drawn], self._queued_to
        granted = [queued for queued in self._queued[self.num_drawn :] if queued.is_granted]
        self.sharers, self._queued, self._queued_to = among, [], self.step
        while self._queued_to < end:
            self._queue_shard()
        kept = Ranges.union(
            queued.places for queued in drawn + granted if not self.settings.keeps_steps
        )
        new = [
            replace(queued, places=left)
            for queued in self._queued
            if (left := queued.places - kept)
        ]
        for queued in new if drawn else ():
            queued.epoch, queued.due = (
                max(queued.epoch, drawn[-1].epoch),
                max(queued.due, drawn[-1].due),
            )
        self._queued = drawn + sorted(new + granted, key=lambda queued: queued.due)

    def prepare(self) -> None:
        """Ask for places before a step, if it begins a stretch."""
        head = self.peek(0)
        if head is not None and head.due > self._opened_to:
            self._opened_to = head.due
            self._add(head, None)

    def top_up(self, index: int) -> None:
        """Ask for what is left of an epoch, if the queued step `index` would be its last."""
        queued, after = self._queued[index], self.peek(index + 1)
        is_last = (
            after is None or after.epoch > queued.epoch
        ) and queued.epoch > self._closed_epoch
        if is_last and not self._add(queued, self._grant_steps):
            self._closed_epoch = queued.epoch

    def advance(self) -> None:
        """Count the first queued step as trained."""
        self.top_up(0)
        due = self._queued[0].due
        self._exact += (due - self._exact) / self._count_to(due)
        self._pop()
        if self.sharers and self._count_to(due) == 1:  # programs act at a stretch's last step
            self._exact = max(self._exact, Fraction(due - 1))
        self.step = math.floor(self._exact)

    def skip_to(self, step: int) -> None:
        """Give up the steps before a boundary, as the method does for a straggler."""
        step = min(step, self.settings.last_step)
        if step <= self.step:
            return
        while self._queued_to <= step and self._queue_shard():
            pass
        drawn, count = self.num_drawn, self._count_to(step)
        self.skipped |= Ranges.union(queued.places for queued in self._queued[drawn:count])
        for queued in self._queued[:count]:
            queued.due = self._stretch_end(step)
        del self._queued[drawn:count]
        self.step, self._exact = step, Fraction(step)

    def end_round(self) -> tuple[Ranges, Ranges]:
        """Return the places that were trained and skipped in a round, and forget them."""
        places = self.trained, self.skipped
        self.trained = self.skipped = NONE
        return places

    def _pop(self) -> None:
        head = self._queued[0]
        self.trained |= head.places | self.settings.division.dropped(head.epoch)
        self.num_drawn = max(0, self.num_drawn - 1)
        del self._queued[0]

    def _count_to(self, due: int) -> int:
        return bisect_right(self._queued, due, key=lambda queued: queued.due)

    def _stretch_end(self, step: int) -> int:
        run, division = self.settings, self.settings.division
        round_end = step + run.inner_steps - (step - run.step) % run.inner_steps
        return min(round_end, division.end_of(division.epoch_at(step)), run.last_step)

    def _queue_shard(self) -> bool:
        """Queue the site's own places of one more stretch; return False after the last."""
        run, division, start = self.settings, self.settings.division, self._queued_to
        self._queued_to = due = self._stretch_end(start)
        epoch = division.epoch_at(start)
        for step, site_places in enumerate(self._own_steps(start, due), start):
            # As under DDP, a shard with fewer examples than steps repeats one.
            places = site_places or division.shard(0, step, step + 1)
            self._queued += [QueuedStep(part, epoch, due) for part in places.chunks(run.size)]
        return due > start

    def _own_steps(self, start: int, due: int) -> list[Ranges]:
        """Return the site's places of a stretch, in as many parts as it needs steps at least."""
        run, division = self.settings, self.settings.division
        if not self.sharers or start == due:
            site = run.site % len(division.batching.sizes)  # a newcomer's only count its steps
            return [division.shard(site, step, step + 1) for step in range(start, due)]
        places = share(division, run.site, self.sharers, start, due)
        count, parts = len(places), 1
        if run.keeps_steps:
            parts = max(due - start, -(-count // run.size))
        return [places.part(count * n // parts, count * (n + 1) // parts) for n in range(parts)]

    def _add(self, beside: QueuedStep, steps: int | None) -> bool:
        """Ask for overdue places, and queue them in the stretch of a step; return if any came."""
        size = self.settings.size
        parts = Ranges.of(self._ask(DataRequest(beside.due, size, steps)).places).chunks(size)
        at = max(self.num_drawn, self._count_to(beside.due))
        before = self._queued[at - 1]
        self._queued[at:at] = [replace(before, places=part, is_granted=True) for part in parts]
        return bool(parts)


class AsynchronousQueue(StepQueue):
    """The queue of a site that asks for all of its places, and keeps near the run's step.

    Its epoch rises by at most one in a step, from that of its state on.

    Attributes:
        run_step: see `Account.run_step`; it is counted on until it is set again.
    """

    def __init__(self, settings: QueueSettings, ask: Callable[[DataRequest], Grant]) -> None:
        super().__init__(settings, ask)
        self.run_step = self.step
        self._epoch = settings.division.epoch_at(self.step - 1) if self.step else -1
        self._slack = SLACK_LEAST
        self._has_more = True  # the newest grant was not empty

    def prepare(self) -> None:
        if not self.is_over:
            had_ended = not (self._queued or self._has_more)
            self._fill(self.num_drawn)
            if not self._queued:
                self.step = self.settings.last_step
            elif had_ended and self.step > self.run_step + self._slack:  # as after an outage
                self.step = self.run_step

    def top_up(self, index: int) -> None:
        if self._has_more and index + 1 == len(self._queued):
            self._fill(index + 1)

    def advance(self) -> None:
        self._pop()
        self.run_step += 1
        self._fill(self.num_drawn)
        # Programs act at certain steps, so none is left out or repeated for a mere jitter, and the
        # site's last step is the run's last.
        exact, slack, last = self.run_step, self._slack, self.settings.last_step
        near = min(max(self.step + 1, exact - slack), exact + slack, last - 2)
        self.step = max(self.step, near if self._queued[1:] else last - len(self._queued))

    def skip_to(self, step: int) -> None:
        """Go on to the run's step at an entry, or back from the end for places that were lost."""
        if step > self.step or self.is_over:
            self.step = min(step, self.settings.last_step)

    def _queue_shard(self) -> bool:
        return False

    def _fill(self, beyond: int) -> None:
        """Ask for places, until the loader has enough after the first `beyond` queued steps."""
        run = self.settings
        most = max(1, run.division.batching.epoch_steps // 3)  # so that sites share a short epoch
        steps, steps_max = (
            min(most, self._grant_steps),
            min(most, (run.last_step - self.step) // _PARTS_LEAST),
        )
        # Once nothing was left, only a lost site frees places: that is asked before the end.
        while len(self._queued) < beyond + (2 + run.prefetched if self._has_more else 1):
            grant = self._ask(DataRequest(run.last_step, run.size, steps, steps_max))
            self._has_more = bool(grant.places)
            if not grant.places:
                self._end_in_last_epoch()
                return
            parts = Ranges.of(grant.places).chunks(run.size)
            # The others' steps are known about as late as a grant lasts.
            self._slack = max(
                SLACK_LEAST, min(max(steps, len(parts)), run.last_step // _PARTS_LEAST)
            )
            epoch = run.division.epoch_at(grant.due - 1)
            for part in parts:
                self._epoch += self._epoch < epoch
                self._queued.append(QueuedStep(part, self._epoch, grant.due))

    def _end_in_last_epoch(self) -> None:
        """Count the site's last step to the run's last epoch, after which programs save."""
        last = self.settings.division.epoch_at(self.settings.last_step - 1)
        if self._epoch < last and len(self._queued) > self.num_drawn:
            self._epoch = last
            self._queued[-1] = replace(self._queued[-1], epoch=last)
