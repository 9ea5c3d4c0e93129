"""The coordinator's source of time; tests move it by hand."""

from __future__ import annotations

import asyncio
import time


class Clock:
    """The machine's own time."""

    def now(self) -> float:
        """Return the seconds since some moment; they never go back."""
        return time.monotonic()

    async def sleep(self, seconds: float) -> None:
        """Wait."""
        await asyncio.sleep(seconds)
