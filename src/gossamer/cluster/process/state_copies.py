"""The coordinator's copies of a program's `state=`, for a site that returns."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.job import StatefulEngine, StepEngine
from gossamer.cluster.storage.user_state import RankStates, is_small, small_copy


class StateCopySender:
    """Takes a program's `state=`, and sends the newest small copy in the background."""

    def __init__(self, engine: StepEngine, client: Callable[[], Client]) -> None:
        self._engine = engine
        self._client = client
        self._unsent: tuple[int, bytes] | None = None  # with its round
        self._sending: asyncio.Task[None] | None = None
        self.is_small = True  # as far as is known: its objects are cheap to take

    def take(self, completed: int) -> RankStates:
        """Return the state after so many rounds, and keep a copy to send."""
        states = self._engine.take_user_state() if isinstance(self._engine, StatefulEngine) else {}
        if copy := small_copy(states):
            self._unsent = completed, copy
        self.is_small = bool(copy) and is_small(states)
        return states

    def start_sending(self) -> asyncio.Task[None]:
        """Return the task that sends the copy."""
        if self._sending is None or self._sending.done():
            self._sending = asyncio.create_task(self._send())
        return self._sending

    async def _send(self) -> None:
        while self._unsent is not None and self._client().connected:
            copy, self._unsent = self._unsent, None
            await self._client().copy_state(*copy)
