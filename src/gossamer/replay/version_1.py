"""Replaying tapes of version 1, on which the end of each `Context.compute` is an event.

Other events took effect between these, which version 2 cannot express. So each such event still
ends the oldest computation. But today's code has other numbers of them: an event too many only
moves the clock, and a computation too many ends when the tape cannot go on without it.

That is exact unless the end of a computation decided something: which letter was taken next, what
the clock read, or which of two tasks wrote first. The tape does not say whose computation it was,
so code of that kind keeps its number of calls; `tests/replay/test_version_1.py` checks it.
"""

from collections.abc import Awaitable

from gossamer.migrations.tapes import COMPUTE, MOVED_VIEWS
from gossamer.replay.replayer import TapeReplayer
from gossamer.replay.tapes import TapedEvent
from gossamer.runtime.interfaces import Key


class Version1Replayer(TapeReplayer):
    """Answers a method as a tape of version 1 says."""

    @property
    def is_computing(self) -> bool:
        return COMPUTE in self.asked

    def is_asked(self, event: TapedEvent) -> bool:
        return event.key == COMPUTE or super().is_asked(event)

    def is_ready(self, *, in_part: bool = False) -> bool:
        event = self._reader.next()
        if event is None or not self.is_asked(event):
            return self.is_computing
        return self.missing() is None or (in_part and self.is_computing)

    def release(self) -> None:
        event = self._reader.next()
        if event is None or not self.is_asked(event) or self.missing() is not None:
            self._wake(TapedEvent(COMPUTE, 0))
        elif event.key == COMPUTE and not self.is_computing:
            self._taken()
        else:
            self._wake(self._taken())

    async def compute[R](self, work: Awaitable[R]) -> R:
        return await self.record_work(COMPUTE, work)

    def _immediate(self, key: Key) -> TapedEvent | None:
        """Take the next event if it answers `key`: these tapes do not count earlier questions."""
        event = self._reader.next()
        return self._taken() if event and event.is_immediate and event.key == key else None

    def _taken(self) -> TapedEvent:
        event = super()._taken()
        while (view := self._reader.next()) is not None and view.key in MOVED_VIEWS:
            self._views[view.key] = self._reader.take().outcome
        return event
