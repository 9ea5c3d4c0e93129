"""A worker's transport in a process of its own, which another process drives.

`python -m harnesses.conformance.agent` imports everything once and then forks an agent for each
line of JSON that it reads. An agent enters a network namespace before it opens anything, starts a
`GrpcTransport` there and runs the commands that it receives over a Unix socket.
"""

import asyncio
import io
import json
import os
import signal
import sys
import threading
from collections.abc import Sequence
from multiprocessing.connection import Client, Connection
from typing import Any

import torch
from torch import Tensor

from gossamer import errors
from gossamer.cluster.net.certs import Credentials, worker_name
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.cluster.transport.limits import Limits
from gossamer.comm.context import Transfer
from gossamer.comm.traffic import CONTROL, PAYLOAD, Tag
from gossamer.errors import CommError
from gossamer.testing.namespaces import enter_namespace
from harnesses.conformance.harness import left_over

# -------------------------------------------------------------------------------- what is said


def say(line: Connection, *message: Any) -> None:
    """Send a message of tensors, texts, numbers and lists."""
    data = io.BytesIO()
    torch.save(message, data)
    line.send_bytes(data.getbuffer())


def hear(line: Connection) -> Any:
    """Return the next message. Raises `EOFError` where the other end is gone."""
    return torch.load(io.BytesIO(line.recv_bytes()), weights_only=True)


# ------------------------------------------------------------------------------------ the agent


class _Agent:
    """One transport, and the commands that are under way."""

    def __init__(self, connection: Connection, transport: GrpcTransport) -> None:
        self._connection = connection
        self._transport = transport
        self._transfers: dict[int, Transfer] = {}
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._loop = asyncio.get_running_loop()

    def listen(self) -> None:
        """Take commands, in a thread of its own."""
        try:
            while True:
                self._loop.call_soon_threadsafe(self._do, *hear(self._connection))
        except EOFError, OSError:
            os._exit(1)  # whoever drives this is gone

    def _do(self, number: int, what: str, *given: Any) -> None:
        """Run a command that returns at once, or start a task for one that waits."""
        if what == "send":
            dst, tag, payload, is_control = given
            traffic = CONTROL if is_control else PAYLOAD
            self._transfers[number] = self._transport.send(dst, Tag(*tag), payload, traffic)
        elif what == "cancel":
            self._transfers[given[0]].cancel()
        elif what == "abandon":
            if given[0] in self._tasks:  # else its answer is on the way
                self._tasks[given[0]].cancel()
        elif what in ("set_peer", "peer_lost", "peer_back", "begin_round"):
            getattr(self._transport, what)(*given)
        else:
            work = getattr(self, f"_{what}")(*given)
            self._tasks[number] = self._loop.create_task(self._finish(number, work))
        # After the first step of a task that has just been made: it waits by then.
        self._loop.call_soon(say, self._connection, number, "begun", None)

    async def _finish(self, number: int, work: Any) -> None:
        how, result = "done", None
        try:
            result = await work
        except CommError as error:
            how, result = "failed", (errors.kind_of(error), str(error))
        except asyncio.CancelledError:
            how, result = "failed", ("CommError", "the driver waits for it no longer")
        del self._tasks[number]
        say(self._connection, number, how, result)

    async def _recv(self, src: int, tag: Sequence[Any], timeout_s: float) -> Tensor:
        return await self._transport.recv(src, Tag(*tag), timeout_s)

    async def _delivered(self, transfer: int) -> None:
        await self._transfers[transfer].delivered()

    async def _under_way(self, src: int, tag: Sequence[Any]) -> None:
        while not self._transport.inbox.knows_of(src, Tag(*tag)):
            await asyncio.sleep(0.005)

    async def _close(self) -> None:
        """Close the transport; raise an error if it leaves tasks behind."""
        await self._transport.close(0.0)
        agents = {task for task in asyncio.all_tasks() if task.get_name() == "agent"}
        left = await left_over({asyncio.current_task(), *self._tasks.values(), *agents})
        if left:
            raise CommError(f"tasks left over: {left}")


async def _serve(connection: Connection, options: dict[str, Any]) -> None:
    current = asyncio.current_task()
    assert current is not None
    current.set_name("agent")
    worker = options["worker"]
    transport = GrpcTransport(
        worker,
        options["run_id"],
        listen=options["listen"],
        rate=options["rate"],
        credentials=Credentials.load(options["certs"], worker_name(worker)),
        limits=Limits(**options["limits"]),
    )
    address = await transport.start()
    agent = _Agent(connection, transport)
    say(connection, os.getpid(), address)
    threading.Thread(target=agent.listen, daemon=True).start()
    await asyncio.Event().wait()  # it ends when its driver says so, or is gone


def _be_agent(options: dict[str, Any]) -> None:
    enter_namespace(options["namespace"])
    connection: Connection = Client(options["socket"], "AF_UNIX")
    asyncio.run(_serve(connection, options))


def main() -> None:
    """Fork an agent for each line of stdin."""
    torch.set_num_threads(1)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody asks how they ended
    for text in sys.stdin:
        if os.fork() == 0:
            try:
                _be_agent(json.loads(text))
            except BaseException:  # the child must never return to the parent's loop
                sys.excepthook(*sys.exc_info())
                raise
            finally:
                sys.stderr.flush()
                os._exit(1)


if __name__ == "__main__":
    main()
