"""A site's loader must know its next batches, though its share of the data changes during a run.

A queue holds the data positions of the site's next steps, and derives the run's global step from
them. All ranks of a site have equal queues, as the `ask` callback gives them the same grants.
"""

import math
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction

from gossamer.runtime.order.division import Division, share, sharers
from gossamer.runtime.order.messages import DataRequest, Grant
from gossamer.runtime.order.ranges import NONE, Ranges
from gossamer.runtime.order.stream_places import StreamSupply

GRANT_STEPS_MAX = 16  # more would keep the others waiting for a slow site at the end
_GRANTS_LEFT_LEAST = 8  # grants shrink towards the run's end, so that the sites end together
_PARTS_LEAST = 32  # an enlarged grant is at most 1/32 of the run's remaining steps
SLACK_LEAST = 4  # steps by which a site's count may always differ from the global step


@dataclass(eq=False)
class QueuedStep:
    """The data positions for one training step of a site, to be done by the global step `due`."""

    places: Ranges
    epoch: int
    due: int
    is_granted: bool = False


@dataclass(frozen=True, kw_only=True)
class QueueSettings:
    """The settings of a site's queue of training steps: its data, batch size and range of steps.

    Args:
        size: examples in one of the site's steps.
        step: the global step at which the queue begins, between two rounds.
        last_step: the global step at the run's end.
        prefetched: the number of steps that the site's loader prepares ahead.
        read: the examples that the site has read, if it `has_cursor` (reads data of its own); with
            a sharded stream, the examples that a rollback has yet to skip.
        keeps_steps: the method needs all of a round's steps, so added sites make the batches
            smaller instead of the steps fewer.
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
    shards: int = 0  # the number of shards, if the coordinator distributes a stream
    keeps_steps: bool = False


class StepQueue:
    """A synchronous site's next training steps, each with the positions of its data.

    The queue holds the site's own shard, and in each round a share of the overdue data that other
    sites have left. The steps up to the end of a round or an epoch are a *stretch*. The run's
    global step advances evenly over a stretch: by one per local step, unless data was added or
    given away.

    Attributes:
        step: the global step to which the site's next step belongs.
        num_drawn: how many queued steps the training loop has fetched batches for; these are never
            reordered.
        read: the examples of the site's own data read in the counted steps; the loader advances it.
        trained, skipped: the positions trained and skipped since the last `end_round`.
        done: with an interleaved order, the positions known to be in the model.
        sharers: the sites that split the current round's data, if some were added; later rounds are
            queued as if they had the same.
        supply: the source of a stream's positions, which the loader adds to `trained`.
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
        """Return how many global steps one step of this synchronous site currently counts for."""
        head = self.peek(0)
        return 1.0 if head is None else (head.due - float(self._exact)) / self._count_to(head.due)

    def peek(self, index: int) -> QueuedStep | None:
        """Return the step `index` entries ahead in the queue (0: the next), without removing it.

        A synchronous site first extends its queue from its own share of the data. Return None if
        the queue is still too short; the coordinator is not asked for more.
        """
        while index >= len(self._queued) and self._queue_shard():
            pass
        return self._queued[index] if index < len(self._queued) else None

    def begin_round(self, members: Sequence[int]) -> None:
        """Rebuild the queue if the new round's `members` change this site's share of the data."""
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
            queued.epoch = max(queued.epoch, drawn[-1].epoch)
            queued.due = max(queued.due, drawn[-1].due)
        self._queued = drawn + sorted(new + granted, key=lambda queued: queued.due)

    def prepare(self) -> None:
        """Ask the coordinator for overdue data, if the next step begins a round or epoch."""
        head = self.peek(0)
        if head is not None and head.due > self._opened_to:
            self._opened_to = head.due
            self._add(head, None)

    def top_up(self, index: int) -> None:
        """Request an epoch's leftover data, if queued step `index` would be the epoch's last."""
        queued, after = self._queued[index], self.peek(index + 1)
        is_last = after is None or after.epoch > queued.epoch
        is_open = queued.epoch > self._closed_epoch
        if is_last and is_open and not self._add(queued, self._grant_steps):
            self._closed_epoch = queued.epoch

    def advance(self) -> None:
        """Mark the first queued step as trained, remove it, and advance the global step."""
        self.top_up(0)
        due = self._queued[0].due
        self._exact += (due - self._exact) / self._count_to(due)
        self._pop()
        if self.sharers and self._count_to(due) == 1:  # programs act at a stretch's last step
            self._exact = max(self._exact, Fraction(due - 1))
        self.step = math.floor(self._exact)

    def skip_to(self, step: int) -> None:
        """Jump to the global step `step`, and record the data of the steps before it as skipped.

        A method does this to let a straggler end its round early. Batches that the training loop
        has already fetched stay queued.
        """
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
        """Return the data positions trained and skipped since the last call, and reset them."""
        places = self.trained, self.skipped
        self.trained = self.skipped = NONE
        return places

    def _pop(self) -> None:
        head = self._queued[0]
        self.trained |= head.places | self.settings.division.dropped(head.epoch)
        self.num_drawn = max(0, self.num_drawn - 1)
        del self._queued[0]

    def _count_to(self, due: int) -> int:
        """Return the number of queued steps that are due by the global step `due`."""
        return bisect_right(self._queued, due, key=lambda queued: queued.due)

    def _stretch_end(self, step: int) -> int:
        """Return the global step of the first end of a round, epoch or the run after `step`."""
        run, division = self.settings, self.settings.division
        round_end = step + run.inner_steps - (step - run.step) % run.inner_steps
        return min(round_end, division.end_of(division.epoch_at(step)), run.last_step)

    def _queue_shard(self) -> bool:
        """Queue the site's own data up to the next round or epoch end; False at the run's end."""
        run, division, start = self.settings, self.settings.division, self._queued_to
        self._queued_to = due = self._stretch_end(start)
        epoch = division.epoch_at(start)
        for step, site_places in enumerate(self._own_steps(start, due), start):
            # As under DDP, a shard with fewer examples than steps repeats one.
            places = site_places or division.shard(0, step, step + 1)
            self._queued += [QueuedStep(part, epoch, due) for part in places.chunks(run.size)]
        return due > start

    def _own_steps(self, start: int, due: int) -> list[Ranges]:
        """Return the site's data positions for the global steps `range(start, due)`, in parts.

        Each part takes at least one step. The caller splits parts that exceed the batch size.
        """
        run, division = self.settings, self.settings.division
        if not self.sharers or start == due:
            site = run.site % len(division.batching.sizes)  # for an added site, only to count steps
            return [division.shard(site, step, step + 1) for step in range(start, due)]
        places = share(division, run.site, self.sharers, start, due)
        count, parts = len(places), 1
        if run.keeps_steps:
            parts = max(due - start, -(-count // run.size))
        return [places.part(count * n // parts, count * (n + 1) // parts) for n in range(parts)]

    def _add(self, beside: QueuedStep, steps: int | None) -> bool:
        """Ask the coordinator for overdue data, and queue it with the same due step as `beside`.

        Returns whether any data was granted.
        """
        size = self.settings.size
        parts = Ranges.of(self._ask(DataRequest(beside.due, size, steps)).places).chunks(size)
        at = max(self.num_drawn, self._count_to(beside.due))
        before = self._queued[at - 1]
        self._queued[at:at] = [replace(before, places=part, is_granted=True) for part in parts]
        return bool(parts)


class AsynchronousQueue(StepQueue):
    """An asynchronous site's next training steps, whose data all comes from the coordinator.

    The site's step count stays near the run's global step. Its epoch starts from that of the loaded
    state, and rises by at most one per step.

    Attributes:
        run_step: the estimated global step (`Account.run_step`); each local step adds one until it
            is set again.
    """

    def __init__(self, settings: QueueSettings, ask: Callable[[DataRequest], Grant]) -> None:
        super().__init__(settings, ask)
        self.run_step = self.step
        self._epoch = settings.division.epoch_at(self.step - 1) if self.step else -1
        self._slack = SLACK_LEAST
        # The newest grant was not empty. A site that resumes at its end has had an empty one.
        self._has_more = self.step < settings.last_step - 1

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
        # Programs act at given steps, so jitter must not skip or repeat a step number, and the
        # site's last step must be the run's last.
        exact, slack, last = self.run_step, self._slack, self.settings.last_step
        near = min(max(self.step + 1, exact - slack), exact + slack, last - 2)
        self.step = max(self.step, near if self._queued[1:] else last - len(self._queued))

    def skip_to(self, step: int) -> None:
        """Move forward to global step `step`; a finished site may go back, to redo lost data."""
        if step > self.step or self.is_over:
            self.step = min(step, self.settings.last_step)

    def _queue_shard(self) -> bool:
        return False

    def _fill(self, beyond: int) -> None:
        """Request data until the loader can prefetch past the first `beyond` queued steps."""
        run = self.settings
        most = max(1, run.division.batching.epoch_steps // 3)  # so that sites share a short epoch
        steps_left = run.last_step - self.step
        steps = min(most, self._grant_steps, max(1, steps_left // _GRANTS_LEFT_LEAST))
        steps_max = min(most, max(self._grant_steps, steps_left // _PARTS_LEAST))
        # After an empty grant only a site's failure frees data, so ask again just before the end.
        while len(self._queued) < beyond + (2 + run.prefetched if self._has_more else 1):
            grant = self._ask(DataRequest(run.last_step, run.size, steps, steps_max))
            self._has_more = bool(grant.places)
            if not grant.places:
                self._end_in_last_epoch()
                return
            parts = Ranges.of(grant.places).chunks(run.size)
            # News of the other sites' steps lags by about the length of one grant.
            self._slack = max(
                SLACK_LEAST, min(max(steps, len(parts)), run.last_step // _PARTS_LEAST)
            )
            epoch = run.division.epoch_at(grant.due - 1)
            for part in parts:
                self._epoch += self._epoch < epoch
                self._queued.append(QueuedStep(part, self._epoch, grant.due))

    def _end_in_last_epoch(self) -> None:
        """Assign the site's last queued step to the run's last epoch, after which programs save."""
        last = self.settings.division.epoch_at(self.settings.last_step - 1)
        if self._epoch < last and len(self._queued) > self.num_drawn:
            self._epoch = last
            self._queued[-1] = replace(self._queued[-1], epoch=last)
