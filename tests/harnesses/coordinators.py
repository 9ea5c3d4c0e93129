"""A coordinator in the test's event loop, a manual clock, and stand-ins for its workers."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.coordinator.server import Coordinator
from gossamer.cluster.net.certs import Credentials
from gossamer.cluster.settings import CoordinatorSettings
from gossamer.errors import ConfigError, OutOfSync
from gossamer.runtime.membership.protocol import (
    JoinReply,
    ProgressReport,
    View,
)

RECIPE = {"seed": 0, "method": {"name": "diloco", "inner_steps": 10}}


class ManualClock:
    """Time that passes when the test says so."""

    def __init__(self) -> None:
        self._now = 100.0
        self._sleepers: list[tuple[float, asyncio.Future[None]]] = []

    def now(self) -> float:
        return self._now

    async def sleep(self, seconds: float) -> None:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._sleepers.append((self._now + seconds, future))
        await future

    async def advance(self, seconds: float) -> None:
        """Let time pass in small steps, each seen by whoever sleeps."""
        end = self._now + seconds
        while self._now < end:
            self._now = min(end, self._now + 0.25)
            for due, future in self._sleepers:
                if due <= self._now and not future.done():
                    future.set_result(None)
            self._sleepers = [s for s in self._sleepers if not s[1].done()]
            for _ in range(3):
                await asyncio.sleep(0)


class Worker:
    """A process as the coordinator sees it: a listening socket and a client."""

    def __init__(self, address: str, credentials: Credentials | None = None) -> None:
        self.client = Client(address, credentials=credentials)
        self.position = (-1, 0)
        self.progress = 0
        self.views: list[View] = []
        self.ending: BaseException | None = None
        self._news = asyncio.Condition()
        self._watching: asyncio.Task[None] | None = None
        self._socket: asyncio.Server | None = None
        self._open: set[asyncio.StreamWriter] = set()

    async def listen(self) -> str:
        async def accept(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.close()

        self._socket = await asyncio.start_server(accept, "127.0.0.1", 0)
        return f"127.0.0.1:{self._socket.sockets[0].getsockname()[1]}"

    async def join(self, **given: Any) -> JoinReply:
        address = await self.listen() if self._socket is None else self._address()
        given = {"address": address, "configuration": RECIPE, **given}
        reply = await self.client.join(**given)
        if self._watching is None:
            self.watch()
        return reply

    def watch(self) -> None:
        self._watching = asyncio.create_task(self._watch())

    async def stop_watching(self) -> None:
        if self._watching is not None:
            self._watching.cancel()
            await asyncio.wait([self._watching])

    def _address(self) -> str:
        assert self._socket is not None
        return f"127.0.0.1:{self._socket.sockets[0].getsockname()[1]}"

    async def _watch(self) -> None:
        try:
            async for view in self.client.watch(lambda: self.position):
                async with self._news:
                    self.views.append(view)
                    self._news.notify_all()
        except (OutOfSync, ConfigError) as error:
            async with self._news:
                self.ending = error
                self._news.notify_all()

    async def sees(self, what: Callable[[View], Any]) -> View:
        """Wait for a view of which `what` holds."""
        async with self._news:
            await self._news.wait_for(lambda: self.views and what(self.views[-1]))
            return self.views[-1]

    async def is_told_to_go(self) -> BaseException:
        async with self._news:
            await self._news.wait_for(lambda: self.ending is not None)
        assert self.ending is not None
        return self.ending

    async def report(self, started: int, completed: int, **given: Any) -> bool:
        self.position = (started, completed)
        self.progress += given.pop("advance", 1)
        position = {"round_started": started, "rounds_completed": completed}
        return await self.client.report(ProgressReport(**position, progress=self.progress, **given))

    async def die(self) -> None:
        """As `kill -9` leaves it: no goodbye, nobody listens."""
        if self._socket is not None:
            self._socket.close()
            await self._socket.wait_closed()
            self._socket = None
        await self.stop_watching()
        await self.client.close()


def settings(folder: Path, **given: Any) -> CoordinatorSettings:
    return CoordinatorSettings(
        **{
            "store": folder / "run.sqlite",
            "workers": 3,
            "rounds": 50,
            "deadline": 8.0,
            "configuration": RECIPE,
            **given,
        }
    )


@contextlib.asynccontextmanager
async def running(
    folder: Path, credentials: Credentials | None = None, clock: ManualClock | None = None,
    **given: Any,
) -> AsyncIterator[tuple[Coordinator, str]]:  # fmt: skip
    coordinator = Coordinator(settings(folder, **given), credentials=credentials, clock=clock)
    address = await coordinator.start()
    try:
        yield coordinator, address
    finally:
        await coordinator.close(0.1)
