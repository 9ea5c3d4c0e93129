"""Two transports on this machine that know each other."""

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from gossamer.cluster.net.certs import Credentials
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.cluster.transport.limits import Limits

RUN = "run"


@asynccontextmanager
async def connected(
    limits: Limits | None = None, *, certs: Path | None = None, grace_s: float = 1.0, **line: Any
) -> AsyncIterator[tuple[GrpcTransport, GrpcTransport]]:
    """Workers 0 and 1; `line`: their rate and delay."""
    ends = [
        GrpcTransport(
            worker, RUN, listen="127.0.0.1:0", limits=limits, **line,
            credentials=None if certs is None else Credentials.load(certs, f"worker-{worker}"),
        )
        for worker in range(2)
    ]  # fmt: skip
    addresses = [await end.start() for end in ends]
    for worker, end in enumerate(ends):
        end.set_peer(1 - worker, addresses[1 - worker])
    try:
        yield ends[0], ends[1]
    finally:
        await asyncio.gather(*(end.close(grace_s) for end in ends))


def run(work: Coroutine[Any, Any, None]) -> None:
    asyncio.run(asyncio.wait_for(work, 60.0))
