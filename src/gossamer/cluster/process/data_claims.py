"""Sends a site's claims on the data order to the coordinator, in the network thread."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from dataclasses import replace

from gossamer.cluster.coordinator.client import Client
from gossamer.membership.protocol import View
from gossamer.order.account import Account
from gossamer.order.messages import Answer, Grant, Wish

REPEAT_S = 1.0  # between claims, from which a restarted coordinator rebuilds its ledger
PATIENCE_S = 5.0  # for the other sites' claims, where training can go on without them
_POLL_S = 0.05


class DataClaims:
    """The exchange between an account and the coordinator's ledger, one claim at a time.

    Args:
        view: returns the newest.
        members: returns the workers that a round is planned with.
        on_wait: called while it waits for other sites, which is no hang of this one.
    """

    def __init__(
        self,
        account: Account,
        client: Client,
        view: Callable[[], View],
        members: Callable[[int], Sequence[int]],
        on_wait: Callable[[], None],
    ) -> None:
        self.account = account
        self.members = members
        self._loop = asyncio.get_running_loop()
        self.has_news = asyncio.Event()
        self.is_closed = False  # the worker has left, and its next entry has another account
        self._client = client
        self._view = view
        self._on_wait = on_wait
        self._turn = asyncio.Lock()

    def is_calm(self, sharers: Sequence[int]) -> bool:
        """Return whether each site trains its shard or share, so asking would only cost time."""
        planned = sharers or range(len(self.account.claim.batching.sizes))
        return not self.account.answer.overdue and {*planned} <= {*self._view().running_workers()}

    async def count_skipped(self, sharers: Sequence[int]) -> int:
        """Return the places that are due and that nobody has; a lower bound without an answer."""
        if (answer := await self.send(until=lambda answer: answer.has_all)) is not None:
            return answer.overdue
        if sharers:  # they have trained the absent sites' shards too
            return self.account.answer.overdue
        there = {own.worker for own in self._view().peers if own.phase in ("running", "finished")}
        return self.account.missed({*range(len(self.account.claim.batching.sizes))} - there)

    async def enter(self) -> None:
        """Learn the run's division. Only one that changes needs the coordinator."""
        claim = self.account.claim
        old = claim.division
        changes = (old.batching, old.skipped_steps) != (claim.batching, claim.skipped_steps)
        while not await self.send(until=lambda answer: answer.division is not None) and changes:
            self._client.check_reach()
            await asyncio.sleep(_POLL_S)

    async def repeat(self) -> None:
        """Send the account whenever it has news, and regularly; until cancelled."""
        while True:
            timer = self._loop.call_later(REPEAT_S, self.has_news.set)
            await self.has_news.wait()
            timer.cancel()
            self.has_news.clear()
            await self.send()

    def ask_soon(self, wish: Wish) -> Future[Grant]:
        """Begin to ask for places, from the user's thread."""
        asking = self._ask(wish)
        try:
            return asyncio.run_coroutine_threadsafe(asking, self._loop)
        except RuntimeError:  # the network thread has ended
            asking.close()
            return Future()

    def result_of(self, asked: Future[Grant]) -> Grant:
        """Wait for a grant; it is empty if the network thread ends, which the step reports."""
        while not self._loop.is_closed() and not asked.cancelled():
            with suppress(TimeoutError, CancelledError):
                return asked.result(_POLL_S)
        return Grant()

    async def _ask(self, wish: Wish) -> Grant:
        """Return places from the coordinator, or what the site may train without it."""
        answer = await self.send(wish, until=lambda answer: answer.has_all)
        return self.account.grant_alone(wish) if answer is None else answer.grant

    async def send(
        self, wish: Wish | None = None, *, until: Callable[[Answer], bool] = lambda _: True
    ) -> Answer | None:
        """Send the account until an answer suffices; return None if none does in time."""
        until_s = time.monotonic() + PATIENCE_S
        while self._client.connected and not self.is_closed:
            async with self._turn:
                answer = await self._client.claim_data(replace(self.account.claim, wish=wish))
                if answer is None:
                    break
                self.account.take(answer)
            if until(answer):
                return answer
            if time.monotonic() > until_s:
                break
            self._on_wait()
            await asyncio.sleep(_POLL_S)
        return None
