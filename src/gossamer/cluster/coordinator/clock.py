"""The coordinator's source of time; tests move it by hand."""

import asyncio
import time


class Clock:
    """The host's monotonic clock."""

    def now(self) -> float:
        """Return the seconds since some moment; they never go back."""
        return time.monotonic()

    async def sleep(self, seconds: float) -> None:
        """Wait for `seconds`."""
        await asyncio.sleep(seconds)
