"""The conformance suite's harness over gRPC between network namespaces (see `namespaces`).

    reason = missing()                  # of `gossamer.testing.namespaces`
    with namespaced(3, certs) as harness:
        check(harness)

Each transport lives in a process of its own inside its host; a killed one is killed indeed, and a
cut link loses packets. The scenario runs here, over proxies: payloads are copied to the process on
`send`, so that what a rule says of the payload's memory is not tested by this harness.
"""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import asdict
from multiprocessing.connection import Connection, Listener
from pathlib import Path
from typing import Any

from torch import Tensor

from gossamer import errors
from gossamer.cluster.transport.limits import Limits
from gossamer.comm.context import Outgoing
from gossamer.comm.traffic import CONTROL, Tag
from gossamer.runtime.messaging.transport import Transport
from gossamer.testing.namespaces import Hosts, shaped_hosts
from harnesses.conformance.agent import hear, say
from harnesses.conformance.harness import PATIENCE_S, SLACK_S

KEEPALIVE_S = 1.0
MBIT = 1000.0
_PORT = 7000
_SCENARIO_S = 60.0

Answer = Future[Tensor | None]


class RemoteTransfer:
    """A transfer of another process."""

    def __init__(self, end: RemoteEnd, number: int) -> None:
        self._end = end
        self._number = number

    async def delivered(self) -> None:
        await self._end.outcome("delivered", self._number)

    def cancel(self) -> None:
        self._end.ask("cancel", self._number)


class RemoteEnd(Transport):
    """A transport in another process; implements `Transport`.

    What a transport does at once has been done there when it returns here.
    """

    def __init__(self, line: Connection) -> None:
        self._connection = line
        self.pid, self.address = hear(line)
        self._number = 0
        self._begun: dict[int, Future[None]] = {}
        self._answers: dict[int, Answer] = {}
        self._gone = threading.Event()
        threading.Thread(target=self._listen, daemon=True).start()

    def _listen(self) -> None:
        with contextlib.suppress(EOFError, OSError):
            while True:
                number, how, result = hear(self._connection)
                if how == "begun":
                    self._begun.pop(number).set_result(None)
                    continue
                answer = self._answers.pop(number)
                if not answer.set_running_or_notify_cancel():
                    continue
                if how == "failed":
                    kind, text = result
                    answer.set_exception(getattr(errors, kind)(text))
                else:
                    answer.set_result(result)
        self._gone.set()
        self._connection.close()

    def ask(self, what: str, *given: Any, answer: Answer | None = None) -> int:
        """Send a command to the agent, and return the number of the request."""
        number = self._number = self._number + 1
        begun = self._begun[number] = Future()
        if answer is not None:
            self._answers[number] = answer
        say(self._connection, number, what, *given)
        begun.result(PATIENCE_S)
        return number

    async def outcome(self, what: str, *given: Any) -> Tensor | None:
        """Return the result of a call that waits."""
        answer: Answer = Future()
        number = self.ask(what, *given, answer=answer)
        try:
            # An answer that is here already would not let the scenario's new tasks start.
            await asyncio.sleep(0)
            return await asyncio.wrap_future(answer)
        except asyncio.CancelledError:
            self.ask("abandon", number)
            raise

    def set_peer(self, worker: int, address: str) -> None:
        """Give the agent the address at which a peer listens."""
        self.ask("set_peer", worker, address)

    def dispatch(self, message: Outgoing) -> RemoteTransfer:
        sent = (message.dst, tuple(message.tag), message.payload, message.traffic is CONTROL)
        return RemoteTransfer(self, self.ask("send", *sent))

    async def recv(self, src: int, tag: Tag, timeout_s: float) -> Tensor:
        payload = await self.outcome("recv", src, tuple(tag), timeout_s)
        assert payload is not None
        return payload

    def begin_round(self, round_index: int) -> None:
        self.ask("begin_round", round_index)

    def peer_lost(self, worker: int) -> None:
        self.ask("peer_lost", worker)

    def peer_back(self, worker: int) -> None:
        self.ask("peer_back", worker)

    def kill(self) -> None:
        """Kill the process without notifying its peers."""
        os.kill(self.pid, signal.SIGKILL)
        self._gone.wait(PATIENCE_S)

    async def close(self) -> None:
        """End the transport, then the process. Raises `CommError` where tasks are left over."""
        if not self._gone.is_set():
            await self.outcome("close")
            self.kill()


class _NamespacedEndpoints:
    """Implements `Endpoints`."""

    def __init__(self, forge: _Forge, num_workers: int, hosts: Hosts, options: dict[str, Any]):
        self.keepalive_s = float(options["limits"]["keepalive"])
        self.slack_s = SLACK_S
        self._forge = forge
        self._hosts = hosts
        self._options = options
        self._cut: list[tuple[int, int]] = []
        self._ends = [self._start(worker) for worker in range(num_workers)]
        for worker in range(num_workers):
            self._introduce(worker)

    def _start(self, worker: int) -> RemoteEnd:
        return self._forge.start(
            {
                **self._options,
                "worker": worker,
                "namespace": self._hosts.name(worker),
                "listen": f"{self._hosts.address(worker)}:{_PORT}",
            }
        )

    def _others(self, worker: int) -> list[int]:
        return [other for other in range(len(self._ends)) if other != worker]

    def _introduce(self, worker: int) -> None:
        for other in self._others(worker):
            self._ends[worker].set_peer(other, self._ends[other].address)

    def __getitem__(self, worker: int) -> RemoteEnd:
        return self._ends[worker]

    def now(self) -> float:
        return asyncio.get_running_loop().time()

    async def under_way(self, src: int, dst: int, tag: Tag) -> None:
        await self._ends[dst].outcome("under_way", src, tuple(tag))

    async def kill(self, worker: int) -> None:
        self._ends[worker].kill()
        for other in self._others(worker):
            self._ends[other].peer_lost(worker)

    async def revive(self, worker: int) -> None:
        self._ends[worker] = self._start(worker)  # at the address that it had
        self._introduce(worker)
        for other in self._others(worker):
            self._ends[other].peer_back(worker)

    def cut(self, first: int, second: int) -> None:
        self._hosts.part(first, second)
        self._cut.append((first, second))

    def restore(self, first: int, second: int) -> None:
        self._cut.remove((first, second))
        self._hosts.reunite(first, second)

    async def close(self) -> None:
        for pair in list(self._cut):
            self.restore(*pair)
        await asyncio.gather(*(end.close() for end in self._ends))


class _Forge:
    """Forks agents from one process that has imported everything."""

    def __init__(self, folder: Path) -> None:
        self._socket = str(folder / "agents.sock")
        self._listener = Listener(self._socket, "AF_UNIX", backlog=16)
        self._parent = subprocess.Popen(
            [sys.executable, "-m", "harnesses.conformance.agent"],
            stdin=subprocess.PIPE,
            text=True,
            cwd=Path(__file__).parents[2],  # which has the package `harnesses`
        )

    def start(self, options: dict[str, Any]) -> RemoteEnd:
        """Start an agent, and return its proxy."""
        assert self._parent.stdin is not None
        self._parent.stdin.write(json.dumps({**options, "socket": self._socket}) + "\n")
        self._parent.stdin.flush()
        return RemoteEnd(self._listener.accept())

    def close(self) -> None:
        assert self._parent.stdin is not None
        self._parent.stdin.close()
        self._parent.wait(PATIENCE_S)
        self._listener.close()


class NamespaceHarness:
    """Implements `Harness`; made by `namespaced`."""

    def __init__(self, forge: _Forge, hosts: Hosts, certs: Path, limits: Limits) -> None:
        self._forge = forge
        self._hosts = hosts
        self._certs = certs
        self._limits = limits

    def run(
        self,
        num_workers: int,
        scenario: Callable[[_NamespacedEndpoints], Any],
        *,
        rate: float | None = None,
    ) -> None:
        """See `RunsScenarios.run`. Raises `CommError` where tasks are left over at the end."""
        options = {
            "run_id": "conformance",
            "certs": str(self._certs),
            "limits": asdict(self._limits),
            "rate": rate,
        }
        ends = _NamespacedEndpoints(self._forge, num_workers, self._hosts, options)

        async def work() -> None:
            async with asyncio.timeout(_SCENARIO_S):
                try:
                    await scenario(ends)
                finally:
                    await ends.close()

        asyncio.run(work())


@contextmanager
def namespaced(
    num_hosts: int, certs: Path, limits: Limits | None = None
) -> Iterator[NamespaceHarness]:
    """Yield a harness on `num_hosts` hosts of this machine, with mutual TLS.

    Args:
        num_hosts: the most workers of a scenario.
        certs: folder of `gossamer certs`.
        limits: the transport limits of every worker.
    """
    limits = limits or Limits(keepalive=KEEPALIVE_S, untaken_max=500_000.0)
    with tempfile.TemporaryDirectory() as folder, shaped_hosts(num_hosts, mbit=MBIT) as hosts:
        forge = _Forge(Path(folder))
        try:
            yield NamespaceHarness(forge, hosts, certs, limits)
        finally:
            forge.close()
