"""Starts the processes of a run on the nodes of a Ray cluster: the extra `ray`.

An actor starts each process on the node that Ray has chosen, and forwards its events. Each has
a node of its own where there are enough. An actor that is lost with its node looks like a process
that was killed, and is started again elsewhere.
"""

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from gossamer.cluster.outcome import Outcome
from gossamer.core.debug_log import LOG_VARIABLE
from gossamer.core.shell import needs_extra
from gossamer.errors import ConfigError
from gossamer.events import Started
from gossamer.launch.processes.child import Child, Emit, refusal_of
from gossamer.launch.processes.programs import Program
from gossamer.launch.processes.reaper import REFUSED
from gossamer.launch.processes.supervisor import StartedProcess
from gossamer.notices import NoticeRecord

PLACED_S = 10.0  # within which Ray places a process where there is room
News = tuple[list[tuple[str, dict[str, Any]]], int | None, str, Outcome | None]


class Host:
    """A Ray actor that runs one process on its node.

    Args:
        program: what it starts.
        address: where the process listens; None: at the node's own address.
        log_level: the launcher's, which a node's environment lacks.
    """

    def __init__(self, program: Program, address: str | None, log_level: str = "") -> None:
        if log_level:
            os.environ[LOG_VARIABLE] = log_level
        self._program = program
        self._address = address
        self._events: list[tuple[str, dict[str, Any]]] = []
        self._news = asyncio.Event()

    async def start(self) -> str:
        """Start the process, and return where it runs."""
        node = import_ray().util.get_node_ip_address()
        self._child = await Child.start(self._program.at(self._address or node), self._on_event)
        self._ending = asyncio.create_task(self._child.wait())
        self._ending.add_done_callback(lambda _: self._news.set())
        return f"{self._child.host} on {node}"

    def _on_event(self, kind: str, fields: dict[str, Any]) -> None:
        self._events.append((kind, fields))
        self._news.set()

    async def news(self) -> News:
        """Wait for events or the exit; return the events, exit code, last output and outcome."""
        await self._news.wait()
        self._news.clear()
        code = self._ending.result() if self._ending.done() else None
        events = self._events
        self._events = []
        return events, code, "" if code is None else self._child.last_words(), self._child.outcome

    async def stop(self) -> None:
        """Ask the process to end."""
        self._child.stop()


@contextlib.contextmanager
def without_cloud_requests() -> Iterator[None]:
    """Leave the dashboard's process out of a Ray that starts meanwhile.

    That process asks the clouds' metadata addresses where it runs, even with the dashboard and
    usage statistics switched off. Only a file in HOME prevents that, and the programs that Ray
    starts would inherit another HOME.
    """
    node = import_ray()._private.node.Node
    start = node.start_api_server
    node.start_api_server = lambda *_, **__: None
    try:
        yield
    finally:
        node.start_api_server = start


@contextlib.contextmanager
def ray_cluster() -> Iterator[Any]:
    """Connect to the Ray cluster that this machine belongs to; yields the module `ray`.

    Where there is none, Ray starts one on this machine. What was placed ends with the `with`.

    Raises `ConfigError` where Ray is not installed, or its cluster cannot be reached.
    """
    ray = import_ray()
    with contextlib.redirect_stdout(sys.stderr):  # Ray reports lost nodes there
        try:
            with without_cloud_requests():
                ray.init(log_to_driver=False, logging_level="warning")
        except (ConnectionError, ValueError, ray.exceptions.RayError) as error:
            raise ConfigError(f"cannot reach the Ray cluster: {error}") from None
        try:
            yield ray
        finally:
            ray.shutdown()


def address_among(ray: Any) -> str | None:
    """Return where other nodes reach this machine; None where all are on it."""
    nodes = {node["NodeManagerAddress"] for node in ray.nodes() if node["Alive"]}
    return None if len(nodes) < 2 else str(ray.util.get_node_ip_address())


def gpus_for(ray: Any, device: str, *, at_once: int, ranks: int = 1) -> int:
    """Return how many GPUs Ray must reserve for a process with this `train.device`.

    "auto" asks for one for each of its `ranks` if the nodes have enough for `at_once` processes,
    which would otherwise wait for ever. Ray numbers the GPUs of each process from 0, so "cuda:1"
    takes two.
    """
    if device == "auto":
        counts = (node["Resources"].get("GPU", 0) for node in ray.nodes() if node["Alive"])
        return ranks if sum(count // ranks for count in counts) >= at_once else 0
    kind, _, index = device.partition(":")
    return int(index or 0) + 1 if kind == "cuda" else 0


class RayStarter:
    """Starts each process in an actor of its own.

    Args:
        ray: the module, connected to the cluster.
        needs: what Ray reserves for each process by name, such as {"CPU": 1}.
        address: where the processes listen; None: at their nodes' addresses.
    """

    def __init__(
        self,
        ray: Any,
        *,
        needs: Mapping[str, Mapping[str, int]],
        address: str | None = None,
    ) -> None:
        self._ray = ray
        self._names = list(needs)
        self._address = address
        self._needs = [dict(each) for each in needs.values()]
        self._group = ray.util.placement_group(self._needs, strategy="SPREAD")

    async def start(self, program: Program, emit: Emit) -> StartedProcess:
        """Start a program in a new actor."""
        index = self._names.index(program.name)
        host = self._ray.util.scheduling_strategies.PlacementGroupSchedulingStrategy(
            self._group, placement_group_bundle_index=index
        )
        kind = self._ray.remote(
            num_cpus=self._needs[index]["CPU"],
            num_gpus=self._needs[index].get("GPU", 0),
            scheduling_strategy=host,
        )(Host)
        actor = kind.remote(program, self._address, os.getenv(LOG_VARIABLE, ""))
        return _RayProcess(
            self._ray,
            actor,
            emit,
            partial(self._no_room_message, self._needs[index]),
        )

    def _no_room_message(self, needs: Mapping[str, int]) -> str:
        """Return the warning for a process that Ray has not placed yet."""
        free = self._ray.available_resources()
        all_there = self._ray.cluster_resources()
        found = [f"{free.get(kind, 0):g} of {all_there.get(kind, 0):g} {kind}" for kind in needs]
        return (
            f"Ray has not placed it yet: it needs {_listed(needs)}, as one of {len(self._needs)} "
            f"processes, and {' and '.join(found)} are free in the cluster; it starts when there "
            f"is room for all"
        )


@dataclass(eq=False)
class _RayProcess:
    """A process behind an actor."""

    ray: Any
    actor: Any
    emit: Callable[[str, dict[str, Any]], None]
    no_room_message: Callable[[], str]
    host: str = "a Ray actor"
    outcome: Outcome | None = None
    _words: str = ""
    _is_started: bool = False

    async def wait(self) -> int:
        """Forward events until the process ends; a lost actor counts as a killed process."""
        try:
            self.emit("placed", dict(Started(place=await self._placed())))
            while True:
                events, code, self._words, self.outcome = await self.actor.news.remote()
                for event in events:
                    self.emit(*event)
                if code is not None:
                    return int(code)
        except self.ray.exceptions.RayError as error:
            self._words, is_refused = _describe_failure(error)
            code = REFUSED if is_refused else -signal.SIGKILL
            self.outcome = refusal_of(code, self._words)
            return int(code)
        finally:
            self.kill()  # an actor outlives its process

    async def _placed(self) -> str:
        """Wait for the process to start, and return where it runs; warn if that takes long."""
        starting = asyncio.ensure_future(self.actor.start.remote())
        done, _ = await asyncio.wait([starting], timeout=PLACED_S)
        if not done:
            self.emit(*NoticeRecord("no_room", self.no_room_message()).event())
        host = str(await starting)
        self._is_started = True
        return host

    def stop(self) -> None:
        if self._is_started:
            self.actor.stop.remote()
        else:
            self.kill()

    def kill(self) -> None:
        self.ray.kill(self.actor)

    def last_words(self) -> str:
        return self._words


def _listed(needs: Mapping[str, int]) -> str:
    return " and ".join(f"{number} {kind}" for kind, number in needs.items())


def _describe_failure(error: Exception) -> tuple[str, bool]:
    """Return why an actor has failed, and whether it would fail again."""
    if cause := getattr(error, "cause", None):  # raised by `Host`, such as a missing folder
        return f"error: {cause}", True
    lines = [line for line in str(error).splitlines() if line.strip() and line[0] != "\t"]
    if getattr(error, "actor_init_failed", False):
        return f"error: Ray cannot start it: {lines[-1]}", True
    return " ".join(lines[1:] or lines), False


def import_ray() -> Any:
    """Return the `ray` module. Raises `ConfigError` where it is not installed."""
    with needs_extra("ray", "launching on Ray"):
        import ray
        import ray.util.scheduling_strategies
    return ray
