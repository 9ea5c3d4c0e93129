"""A restarted site's checkpoint may be old or lost, and its loader would then repeat data.

So the worker sends the coordinator a copy of the small objects in `gm.join(state=...)`, such as a
loader's state. A site that rejoins loads that copy if it is newer than its checkpoint.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.job import StatefulEngine, StepEngine
from gossamer.cluster.storage.user_state import RankStates, is_small, small_copy


class StateCopySender:
    """Backs up the small objects of a user's `gm.join(state=...)` to the coordinator.

    Only the latest copy is sent, in the background.
    """

    def __init__(self, engine: StepEngine, client: Callable[[], Client]) -> None:
        self._engine = engine
        self._client = client
        self._unsent: tuple[int, bytes] | None = None  # (round, copy)
        self._sending: asyncio.Task[None] | None = None
        self.is_small = True  # the objects were cheap to capture last time

    def take(self, completed: int) -> RankStates:
        """Capture and return the user's `state=` objects after `completed` rounds.

        A copy of the small ones is kept for `start_sending`.
        """
        states = self._engine.take_user_state() if isinstance(self._engine, StatefulEngine) else {}
        if copy := small_copy(states):
            self._unsent = completed, copy
        self.is_small = bool(copy) and is_small(states)
        return states

    def start_sending(self) -> asyncio.Task[None]:
        """Start sending the latest copy of the user's state to the coordinator; return the task."""
        if self._sending is None or self._sending.done():
            self._sending = asyncio.create_task(self._send())
        return self._sending

    async def _send(self) -> None:
        while self._unsent is not None and self._client().connected:
            copy, self._unsent = self._unsent, None
            await self._client().copy_state(*copy)
