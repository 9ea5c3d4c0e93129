"""The order in which a taped method's tasks run, such that a replay can repeat it.

An event wakes a task, which may wake others. Their *turn* lasts until all of them wait for further
events, and includes their calls of `Context.compute`, which return in the order of the calls. Only
then does the next event take effect. So timing decides the order of events and nothing within a
turn, as in the simulator. Transfers and training go on meanwhile.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable
from dataclasses import dataclass

from gossamer.comm.tasks import uninterrupted

HOPS = 16  # iterations of a busy event loop, in which all tasks that were woken have run


@dataclass(eq=False)
class _Computation:
    may_return: asyncio.Future[None]
    has_ended: bool = False


class Turns:
    """Lets the events of a process take effect one after the other.

    Args:
        is_enforced: false if there will be no replay; then nothing is held back.

    Attributes:
        has_computed: whether the present turn has begun a computation.
    """

    def __init__(self, *, is_enforced: bool) -> None:
        self._is_enforced = is_enforced
        self._hops_left = 0
        self._events = deque[asyncio.Future[None]]()
        self._computations = deque[_Computation]()
        self.has_computed = False

    async def next(self) -> None:
        """Wait until the present turn is over, and begin another."""
        if self._hops_left or self._computations:
            self._events.append(turn := asyncio.get_running_loop().create_future())
            await turn
        self.has_computed = False
        self.note_activity()

    async def compute[R](self, work: Awaitable[R]) -> R:
        """Return the result of a computation within the present turn."""
        if not self._is_enforced:
            return await work
        self._computations.append(own := _Computation(asyncio.get_running_loop().create_future()))
        self.has_computed = True
        self.note_activity()
        try:
            return await work
        finally:
            own.has_ended = True
            if not self._hops_left:
                self._let_next_run()
            await uninterrupted(own.may_return)

    def note_activity(self) -> None:
        """Note that a task runs now, and may have woken others."""
        if self._is_enforced:
            if not self._hops_left:
                asyncio.get_running_loop().call_soon(self._hop)
            self._hops_left = HOPS

    def _hop(self) -> None:
        # asyncio's loops show when nothing is left to run. With any other, all hops are made.
        is_busy = getattr(asyncio.get_running_loop(), "_ready", True)
        self._hops_left = self._hops_left - 1 if is_busy else 0
        if self._hops_left:
            asyncio.get_running_loop().call_soon(self._hop)
        else:
            self._let_next_run()

    def _let_next_run(self) -> None:
        while self._events and self._events[0].done():  # its task was cancelled
            self._events.popleft()
        if self._computations and self._computations[0].has_ended:
            self._computations.popleft().may_return.set_result(None)
            self.note_activity()
        elif self._events and not self._computations:
            self._events.popleft().set_result(None)
            self.note_activity()


class Request:
    """One wait of a task, as a context manager.

    Attributes:
        waited: whether its answer begins a turn, and was not there at once.
    """

    def __init__(self, turns: Turns) -> None:
        self._turns = turns
        # What has come during a computation may be a reply to a message of this very turn.
        self.waited = turns.has_computed

    def __enter__(self) -> Request:
        self._mark = asyncio.get_running_loop().call_soon(self._has_waited)
        self._turns.note_activity()
        return self

    def __exit__(self, *error: object) -> None:
        self._mark.cancel()

    def _has_waited(self) -> None:
        self.waited = True

    async def turn(self) -> None:
        """Wait until the answer may take effect."""
        self._mark.cancel()
        if self.waited:
            await self._turns.next()
