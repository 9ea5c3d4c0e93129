"""Distinguishes slow peers from dead, hung or cut-off ones, so that gossip waits for slow ones.

A worker that waits for a peer sends it a *query* four times in a deadline. The peer answers if it
has made progress since the last one, and each answer extends the wait. A peer that is itself
waiting for a third worker passes that one's answer on. An answer lists the workers that it has
passed and is never sent to one of them, so workers that wait for each other in a circle time out.

Gossip and `average_survivors` thus wait for a peer as long as it makes progress: the result does
not depend on the deadline, and the slowest worker sets the pace. A dead, frozen or cut-off peer
costs one deadline for each exchange until it is evicted, and one whose training hangs up to one and
a half.

The coordinator is not needed for this. Queries and answers depend on timing, and are in no ledger,
trace or tape.
"""

import asyncio
import itertools
import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.comm.context import Outgoing
from gossamer.comm.traffic import CONTROL, QUERY, Tag
from gossamer.runtime.messaging.mailbox import LOOKS
from gossamer.runtime.progress import Progress

_ASKS, _ANSWERS = 0, 1  # phases


class _Answer(NamedTuple):
    until_s: float
    path: tuple[int, ...]  # from its sender to the worker that makes progress


class _Seen(NamedTuple):
    at_s: float
    work: int


class Patience:
    """One worker's queries and answers; implements `gossamer.runtime.messaging.mailbox.Extender`.

    Args:
        send: starts the transfer of a message.
        is_working: returns whether work is under way that `progress` does not count.
        warn: takes a topic and a warning, and warns the user once for each topic.
    """

    def __init__(
        self,
        worker: int,
        deadline_s: float,
        progress: Progress,
        *,
        send: Callable[[Outgoing], object],
        is_working: Callable[[], bool],
        warn: Callable[[str, str], None],
    ) -> None:
        self._worker = worker
        self._deadline_s = deadline_s
        self._progress = progress
        self._send = send
        self._is_working = is_working
        self._warn = warn
        self._every_s = deadline_s / LOOKS
        self._parts = itertools.count()
        self._awaited: Counter[int] = Counter()  # open blocks, by peer
        self._answers: dict[int, _Answer] = {}  # the newest of each awaited peer
        self._seen: dict[int, _Seen] = {}  # by peer: this worker's progress at its last query
        self._answers_counted = 0  # as progress: they renew the lease, but are not work

    @contextmanager
    def waiting_for(self, peers: Sequence[int], round_index: int) -> Iterator[None]:
        """See `gossamer.comm.context.Context.waiting_for`."""
        if self._deadline_s == math.inf:
            yield
            return
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def ask() -> None:
            nonlocal timer
            timer = loop.call_later(self._every_s, ask)
            for peer in peers:
                self._send_query(peer, round_index, _ASKS, ())

        timer = loop.call_later(self._every_s, ask)
        for peer in peers:
            self._awaited[peer] += 1
        try:
            yield
        finally:
            timer.cancel()
            for peer in peers:
                self._awaited[peer] -= 1
                if not self._awaited[peer]:
                    self._answers.pop(peer, None)

    def is_awaited(self, peer: int) -> bool:
        """Return whether a block of `waiting_for` is open for a peer."""
        return self._awaited[peer] > 0

    def extend(self, src: int, after_s: float) -> float | None:
        answer = self._answers.get(src)
        if answer is None or answer.until_s <= after_s:
            return None
        slow = answer.path[-1]
        through = "" if slow == src else f", which is held up by worker {slow}"
        self._warn(
            "slow peer",
            f"worker {self._worker} has waited for more than the deadline of "
            f"{self._deadline_s:g} s for worker {src}{through}. Worker {slow} makes progress, so "
            f"it is waited for: its steps or links set the pace of the run",
        )
        return answer.until_s

    def on_query(self, src: int, tag: Tag, payload: Tensor) -> None:
        now_s = asyncio.get_running_loop().time()
        if tag.phase == _ASKS:
            if (path := self._path_for(src, now_s)) is not None:
                self._send_query(src, tag.round_index, _ANSWERS, (self._worker, *path))
        elif self.is_awaited(src) and payload.dtype is torch.int64 and payload.dim() == 1:
            # A step may take a deadline, and is noticed at the next query.
            until_s = now_s + self._deadline_s + self._every_s
            self._answers[src] = _Answer(until_s, (src, *payload.tolist()[1:]))
            self._progress.count()
            self._answers_counted += not self._progress.trainings

    def _path_for(self, asker: int, now_s: float) -> tuple[int, ...] | None:
        """Return the awaited workers up to one with progress; () if this one has; else None."""
        progress = self._progress
        is_working = self._is_working()
        before = self._seen.get(asker, _Seen(-math.inf, -1))
        now = self._seen[asker] = _Seen(now_s, progress.counter - self._answers_counted)
        # What it did before a wait of its own says nothing about that wait.
        is_recent = not progress.is_waiting or now_s - before.at_s <= 2 * self._every_s
        if is_working or (is_recent and now.work != before.work):
            return ()
        if progress.trainings:  # training without progress hangs
            return None
        paths = [a.path for a in self._answers.values() if a.until_s > now_s]
        return min((p for p in paths if asker not in p), key=len, default=None)

    def _send_query(self, peer: int, round_index: int, phase: int, path: tuple[int, ...]) -> None:
        # With the asker's round: a peer that has left that round behind refuses the query.
        tag = Tag(QUERY, round_index, phase=phase, part=next(self._parts))
        payload = torch.tensor(path, dtype=torch.int64, device="cpu")
        self._send(Outgoing(peer, tag, payload, CONTROL))
