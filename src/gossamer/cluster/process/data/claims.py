"""A site needs data from the coordinator, but must keep training when that is slow or unreachable.

`DataClaims` sends the site's *claims* (reports of which data positions it holds and has trained,
with requests for more) from the network thread. If no grant comes in time, the site picks its next
positions locally; see `gossamer.runtime.order`.

Every rank of a site reads from a sharded stream, but only rank 0 talks to the coordinator. So it
gathers the ranks' requests for examples, asks for them, and broadcasts the grants (`StreamClaims`).
"""

import asyncio
import math
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import starmap
from typing import Any

from gossamer.cluster.coordinator.client import Client
from gossamer.runtime.membership.protocol import View
from gossamer.runtime.order.account import Account
from gossamer.runtime.order.messages import Answer, DataRequest, Grant
from gossamer.runtime.order.queue import SLACK_LEAST
from gossamer.runtime.order.ranges import NONE, Ranges
from gossamer.runtime.order.stream_places import (
    SLOT,
    RankReport,
    ReaderRequest,
    StreamGrant,
    StreamRequest,
    rest_of_slot,
)

REPEAT_S = 1.0  # between claims, from which a restarted coordinator rebuilds its ledger
PATIENCE_S = 5.0  # the wait for the other sites' claims, where training can go on without them
_POLL_S = 0.05
_PAUSE_S = 0.1  # the least time between a learner's claims; a grant should last twice as long
_SILENCE_S = 1.0  # after this wait, beyond the round trips, a learner picks its data locally
_ROUND_TRIPS = 3  # that an answer may take
Broadcast = Callable[[Callable[[], dict[str, Any]]], dict[str, Any]]
Gather = Callable[[Any], list[Any]]


@dataclass(eq=False)
class DataClaims:
    """A site's client for reporting its data progress to the coordinator and requesting more data.

    It sends one report (`Claim`) at a time, and updates `account` from each reply.

    Args:
        view: returns the coordinator's latest snapshot of the membership.
        members: returns the workers that a round is planned with.
        on_wait: called while waiting for other sites, so that this site does not seem to hang.
    """

    account: Account
    client: Client
    view: Callable[[], View]
    members: Callable[[int], Sequence[int]]
    on_wait: Callable[[], None]
    has_news: asyncio.Event = field(default_factory=asyncio.Event)
    is_closed: bool = False  # the worker has left; when it rejoins it gets a new account
    _loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)
    _turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    _answered_s: float = -math.inf
    _asked_s: float = -math.inf
    _round_trip_s: float = 0.0  # a decaying maximum
    _repeat_s: float = REPEAT_S
    _steps: int = 0  # asked for in the latest request
    _is_alone: bool = False  # a request timed out, and the coordinator cannot grant again yet

    def is_calm(self, sharers: Sequence[int]) -> bool:
        """Return whether all expected sites are running, none straggles, and no data is overdue.

        There is then no leftover data, so asking the coordinator for some would only cost time.
        """
        planned = sharers or range(len(self.account.claim.batching.sizes))
        answer = self.account.answer
        has_leftovers = answer.overdue or answer.has_stragglers
        return not has_leftovers and {*planned} <= {*self.view().running_workers()}

    async def count_skipped(self, sharers: Sequence[int]) -> int:
        """Return the number of examples that should have been trained by now, but that no site has.

        If the coordinator does not answer, the result is a local lower bound.
        """
        answer = await self.send(until=lambda answer: answer.has_all)
        if answer is not None:
            return answer.overdue
        if sharers:  # they have trained the absent sites' shards too
            return max(self.account.answer.overdue, self.account.missed(()))
        present = {
            peer.worker for peer in self.view().peers if peer.phase in ("running", "finished")
        }
        return self.account.missed({*range(len(self.account.claim.batching.sizes))} - present)

    async def enter(self) -> None:
        """On joining, fetch the run's division of the data among the sites from the coordinator.

        This keeps waiting for the coordinator only if the saved division has to change.
        """
        claim = self.account.claim
        old = claim.division
        changes = (old.batching, old.skipped_steps) != (claim.batching, claim.skipped_steps)
        while not await self.send(until=lambda answer: answer.division is not None) and changes:
            self.client.check_reach()
            await asyncio.sleep(_POLL_S)

    async def repeat(self) -> None:
        """Report the site's data progress to the coordinator on each change and periodically.

        Runs until cancelled.
        """
        while True:
            timer = self._loop.call_later(self._repeat_s, self.has_news.set)
            await self.has_news.wait()
            timer.cancel()
            if self.account.claim.is_asynchronous:
                await asyncio.sleep(max(0.0, self._answered_s + _PAUSE_S - self._loop.time()))
            self.has_news.clear()
            await self.send()

    def ask_soon(self, request: DataRequest) -> Future[Grant]:
        """Request more data from the coordinator without blocking the user's training thread."""
        return self._begin(self._ask(request))

    def result_of(self, asked: Future[Grant]) -> Grant:
        """Block until a request for data is answered, and return the granted positions.

        If the network thread ends first, the grant is empty; the training step reports that error.
        """
        return self._wait(asked) or Grant()

    def ask_for_stream(self, request: StreamRequest, beyond_ends: Ranges) -> StreamGrant:
        """Request more examples of a sharded stream, and block the training thread until granted.

        `beyond_ends` are the positions past the ends of shards, as found by the site's readers.
        They are marked as done first.
        """
        if grant := self._wait(self._begin(self._ask_for_stream(request, beyond_ends))):
            return grant
        self.account.end_shards(beyond_ends)  # the loop needs a batch to get to its step
        return self.account.grant_stream_alone(request)

    def _begin[T](self, asking: Coroutine[Any, Any, T]) -> Future[T]:
        try:
            return asyncio.run_coroutine_threadsafe(asking, self._loop)
        except RuntimeError:  # the network thread has ended
            asking.close()
            return Future()

    def _wait[T](self, asked: Future[T]) -> T | None:
        while not self._loop.is_closed() and not asked.cancelled():
            with suppress(TimeoutError, CancelledError):
                return asked.result(_POLL_S)
        return None

    async def _ask_for_stream(self, request: StreamRequest, beyond_ends: Ranges) -> StreamGrant:
        self.account.end_shards(beyond_ends)
        answer = None
        with suppress(TimeoutError):  # the next claim frees a grant that comes too late
            async with asyncio.timeout(PATIENCE_S):
                if not self._is_alone:
                    answer = await self.send(request, until=lambda answer: answer.has_all)
        if answer is not None and answer.stream_grant is not None:
            return answer.stream_grant
        self._is_alone = True
        return self.account.grant_stream_alone(request)

    async def _ask(self, request: DataRequest) -> Grant:
        """Request data positions from the coordinator; pick them locally if it does not answer."""
        account = self.account
        if account.claim.is_asynchronous and account.num_steps:
            request = self._enlarged(request)
            with suppress(TimeoutError):  # the next claim frees a grant that comes too late
                async with asyncio.timeout(_SILENCE_S + _ROUND_TRIPS * self._round_trip_s):
                    if not self._is_alone:
                        return await self._await_grant(request)
            self._is_alone = True
            grant = account.grant_alone(request)
            if grant.places:
                return grant
        return await self._await_grant(request)

    async def _await_grant(self, request: DataRequest) -> Grant:
        answer = await self.send(request, until=lambda answer: answer.has_all)
        return self.account.grant_alone(request) if answer is None else answer.grant

    def _enlarged(self, request: DataRequest) -> DataRequest:
        """Return `request`, enlarged so that its data lasts until the next grant arrives."""
        lasted_s = self._loop.time() - self._asked_s
        self._asked_s = self._loop.time()
        wanted_s = 2 * _PAUSE_S + _ROUND_TRIPS * self._round_trip_s
        steps = round(self._steps * wanted_s / max(lasted_s, wanted_s / 2))
        self._steps = max(request.steps or 1, min(steps, request.steps_max))
        return replace(request, steps=self._steps)

    def _take(self, answer: Answer, sent_s: float) -> None:
        """Apply the coordinator's reply to the account, and update the round-trip estimate.

        An asynchronous site that has misjudged the global step sends its next report sooner.
        """
        now_s = self._loop.time()
        expected = self.account.run_step()
        self.account.take(answer)
        if self.account.claim.is_asynchronous:
            error = max(1, abs(self.account.run_step() - expected)) / max(SLACK_LEAST, self._steps)
            self._repeat_s = min(REPEAT_S, max(_PAUSE_S, (now_s - self._answered_s) / error))
        # An answer that was held up by an outage says nothing of the link.
        self._round_trip_s = max(0.8 * self._round_trip_s, min(now_s - sent_s, _SILENCE_S))
        self._answered_s = now_s
        if answer.has_all:
            self._is_alone = False

    async def send(
        self,
        request: DataRequest | StreamRequest | None = None,
        *,
        until: Callable[[Answer], bool] = lambda _: True,
    ) -> Answer | None:
        """Send the site's data report to the coordinator until a reply satisfies `until`.

        Returns that reply, or None if the coordinator is unreachable or none comes in time.
        """
        until_s = self._loop.time() + PATIENCE_S
        while self.client.connected and not self.is_closed:
            async with self._turn:
                sent_s = self._loop.time()
                answer = await self.client.claim_data(self.account.next_claim(request))
                if answer is None:
                    break
                self._take(answer, sent_s)
            if until(answer):
                return answer
            if self._loop.time() > until_s:
                break
            self.on_wait()
            await asyncio.sleep(_POLL_S)
        return None


@dataclass(eq=False)
class StreamClaims:
    """Gets stream positions for all ranks of a site from the coordinator, through rank 0.

    Implements `StreamSupply`, until the worker next rejoins. `claims` is None on the other ranks.
    """

    claims: DataClaims | None
    gather: Gather
    broadcast: Broadcast
    request: StreamRequest
    _drawn: Ranges = NONE
    _longest: int = 0  # examples in the longest shard found so far

    def exchange(self, report: RankReport, examples_left: int) -> tuple[list[Ranges], bool]:
        """Gather all ranks' reports on rank 0, and broadcast more stream positions to read.

        Returns the new positions for each of this rank's readers, and whether all ranks have a
        batch.
        """
        reply = self.broadcast(partial(self._answer, self.gather(report), examples_left))
        granted = reply["ranks"][report.rank] if reply["ranks"] else ()
        return [Ranges.of(spans) for spans in granted], reply["all_have_batches"]

    def take_drawn(self) -> Ranges:
        """Return the stream positions in all ranks' batches since the last call; on rank 0 only."""
        drawn, self._drawn = self._drawn, NONE
        return drawn

    def _answer(self, gathered: list[Any], examples_left: int) -> dict[str, Any]:
        """Build rank 0's reply to the ranks' reports, asking the coordinator for more if needed."""
        assert self.claims is not None
        # Tensor-parallel ranks read the same batches, and so give the same report.
        by_rank = {fields[0]: RankReport(*fields) for fields in gathered}
        reports = [by_rank[rank] for rank in sorted(by_rank)]
        self._drawn |= Ranges.of(span for report in reports for span in report.batch)
        ends = [end for report in reports for end in report.ends]
        self._longest = max([self._longest, *(end % SLOT for end in ends)])
        reply = {"ranks": (), "all_have_batches": all(report.batch for report in reports)}
        if not ends and not any(report.is_short for report in reports):
            return reply
        request = replace(
            self.request,
            ranks=tuple(tuple(starmap(ReaderRequest, report.wishes)) for report in reports),
            shards_left=self._longest and examples_left // self._longest,
        )
        beyond_ends = Ranges.union(map(rest_of_slot, ends))
        return reply | {"ranks": self.claims.ask_for_stream(request, beyond_ends).ranks}
