"""Gives a replayed method the answers on its tape, in the same order."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar, cast

from gossamer import errors
from gossamer.comm.syncers.letters import Letter
from gossamer.errors import CommError
from gossamer.replay.messages import MessageStore, PartId
from gossamer.replay.tapes import Reader, TapedEvent
from gossamer.runtime.interfaces import Key

R = TypeVar("R")


class TapeReplayer:
    """Answers a method as its tape says; implements `gossamer.runtime.interfaces.Recorder`.

    A task that asks for what came later waits until `release` is called.

    Args:
        reader: of the tape.
        began_us: initial time of the method's clock.
        passed: called at each boundary with the rounds completed, and whether the parameters equal
            those of the taped run.
    """

    def __init__(
        self,
        reader: Reader,
        store: MessageStore,
        receiver: PartId,
        *,
        began_us: int,
        passed: Callable[[int, bool], None],
    ) -> None:
        self._reader = reader
        self._store = store
        self._receiver = receiver
        self.time_us = began_us
        self._passed = passed
        self._asked: dict[Key, deque[asyncio.Future[TapedEvent]]] = {}
        self._views: dict[Key, Any] = {}
        self._process_ids: dict[int, str] = {}  # by sender of letters

    # --------------------------------------------------------------------------- for the conductor

    def is_asked(self, event: TapedEvent) -> bool:
        """Return whether a task waits for this event."""
        return bool(self._asked.get(event.key))

    @property
    def asked(self) -> list[Key]:
        """Return what tasks wait for."""
        return [key for key, waiting in self._asked.items() if waiting]

    def missing(self, *, begins: bool = False) -> Key | None:
        """Return what the next event needs that has not been sent yet; None where nothing is.

        The immediate events that follow it must be available too, as must those at the start of a
        method (`begins`).
        """
        event = self._reader.next()
        process_ids = dict(self._process_ids)
        first = () if begins or event is None else (event,)
        for needed in (*first, *self._reader.at_once(len(first))):
            key: Key = needed.key
            op, *rest = key
            if op == "recv" and needed.error is None:
                src, tag = rest
                if not self._store.has(self._receiver, src, tag):
                    return key
            elif op == "poll":
                step = _step_of(needed, process_ids)
                if not self._store.has_letter(self._letter_key(key, process_ids), step):
                    return (*key, step)
        return None

    def release(self) -> None:
        """Answer the task that waits for the next event."""
        event = self._taken()
        self._asked[event.key].popleft().set_result(event)

    # --------------------------------------------------------------------------------- for methods

    def now(self) -> float:
        return self.time_us / 1e6

    async def record_wait(self, key: Key, work: Awaitable[R]) -> R:
        event = await self._answer(key, work)
        if event.error is None and event.outcome is None:
            return await work
        _close(work)
        if event.error is not None:
            kind: type[CommError] = getattr(errors, event.error)
            raise kind("as in the run that is replayed")
        return cast(R, event.outcome)

    async def compute(self, key: Key, work: Awaitable[R]) -> R:
        await self._answer(key, work)
        return await work

    async def boundary(self, completed: int, work: Awaitable[int]) -> None:
        # The work comes first: what the process saved or donated counts, even if it was killed
        # right after.
        checksum = await work
        event = await self._answer(("boundary",))
        self._passed(completed, event.at in ((completed, checksum), (completed, None)))

    def record_value(self, key: Key, value: R) -> R:
        event = self._reader.next()
        if event is not None and event.is_immediate and event.key == key:
            self._views[key] = self._taken().outcome
        return cast(R, self._views.get(key, value))

    def poll(self, key: Key, take: Callable[[], Letter | None]) -> Letter | None:
        event = self._reader.next()
        if event is None or event.key != key:
            return None
        step = _step_of(self._taken(), self._process_ids)
        return self._store.open(self._letter_key(key, self._process_ids), step)

    def leave(self) -> None:
        """Do nothing: a replay writes no tape."""

    def _letter_key(self, key: Key, process_ids: dict[int, str]) -> tuple[int, int, str, int, str]:
        _, src, kind, part = key
        return self._receiver.peer_id, src, kind, part, process_ids[src]

    def _taken(self) -> TapedEvent:
        event = self._reader.take()
        self.time_us += max(0, event.passed_us)
        return event

    async def _answer(self, key: Key, work: Awaitable[Any] | None = None) -> TapedEvent:
        event = self._reader.next()
        if event is not None and event.is_immediate and event.key == key:
            return self._taken()
        answer: asyncio.Future[TapedEvent] = asyncio.get_running_loop().create_future()
        waiting = self._asked.setdefault(key, deque())
        waiting.append(answer)
        try:
            return await answer
        except asyncio.CancelledError:
            _close(work)
            raise
        finally:
            if answer in waiting:
                waiting.remove(answer)
            if not waiting:
                self._asked.pop(key, None)


def _step_of(event: TapedEvent, process_ids: dict[int, str]) -> int:
    """Return the step of a letter that was taken, and note its sender's process id."""
    if isinstance(event.outcome, list):
        step, process_ids[event.key[1]] = event.outcome
        return int(step)
    return int(event.outcome)


def _close(work: Awaitable[Any] | None) -> None:
    """Close a coroutine that will not be awaited."""
    if isinstance(work, Coroutine):
        work.close()
