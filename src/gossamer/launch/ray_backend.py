"""Processes of a run that a Ray cluster places: the extra `ray`.

One actor a process starts it on the node that Ray has chosen, and hands on what it tells. Each has
a node of its own where there are enough. An actor that is lost with its node looks like a process
that was killed, and is started again elsewhere.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from gossamer.errors import ConfigError
from gossamer.launch.programs import Program
from gossamer.launch.reaper import REFUSED
from gossamer.launch.supervisor import Child, Programs, StartedProcess, Tell
from gossamer.utils.shell import needs_extra

PLACED_S = 10.0  # within which Ray places a process where there is room
News = tuple[list[tuple[str, dict[str, Any]]], int | None, str]


class Host:
    """An actor: one process on its node.

    Args:
        program: what it starts.
        address: where the process listens; None: at the node's own address.
    """

    def __init__(self, program: Program, address: str | None) -> None:
        self._program = program
        self._address = address
        self._told: list[tuple[str, dict[str, Any]]] = []
        self._news = asyncio.Event()

    async def start(self) -> str:
        """Start it, and return where it runs."""
        node = import_ray().util.get_node_ip_address()
        self._child = await Child.start(self._program, self._on_event, self._address or node)
        self._ending = asyncio.create_task(self._child.wait())
        self._ending.add_done_callback(lambda _: self._news.set())
        return f"{self._child.host} on {node}"

    def _on_event(self, kind: str, fields: dict[str, Any]) -> None:
        self._told.append((kind, fields))
        self._news.set()

    async def news(self) -> News:
        """Wait for something to tell: events, the exit code if it has ended, its last words."""
        await self._news.wait()
        self._news.clear()
        code = self._ending.result() if self._ending.done() else None
        told = self._told
        self._told = []
        return told, code, "" if code is None else self._child.last_words()

    async def stop(self) -> None:
        """Ask it to end."""
        self._child.stop()


@contextlib.contextmanager
def ray_cluster() -> Iterator[Any]:
    """Connect to the Ray cluster that this machine belongs to; yields the module `ray`.

    Where there is none, Ray starts one on this machine. What was placed ends with the `with`.

    Raises `ConfigError` where Ray is not installed, or its cluster cannot be reached.
    """
    ray = import_ray()
    with contextlib.redirect_stdout(sys.stderr):  # Ray tells of lost nodes there
        try:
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


def gpus_for(ray: Any, device: str, *, at_once: int) -> int:
    """Return how many GPUs Ray must reserve for a process with this `train.device`.

    "auto" asks for one if the cluster has enough for `at_once` processes, which would otherwise
    wait for ever. Ray numbers the GPUs of each process from 0, so "cuda:1" takes two.
    """
    if device == "auto":
        return int(ray.cluster_resources().get("GPU", 0) >= at_once)
    kind, _, index = device.partition(":")
    return int(index or 0) + 1 if kind == "cuda" else 0


class RayStarter:
    """Starts each process in an actor of its own.

    Args:
        ray: the module, connected to the cluster.
        programs: gives what is started at a place.
        needs: what Ray reserves for each place, such as {"CPU": 1}.
        address: where the processes listen; None: at their nodes' addresses.
    """

    def __init__(
        self,
        ray: Any,
        programs: Programs,
        *,
        needs: Sequence[Mapping[str, int]],
        address: str | None = None,
    ) -> None:
        self._ray = ray
        self._programs = programs
        self._address = address
        self._needs = [dict(each) for each in needs]
        self._group = ray.util.placement_group(self._needs, strategy="SPREAD")

    async def start(self, worker: int, tell: Tell) -> StartedProcess:
        """Start one."""
        host = self._ray.util.scheduling_strategies.PlacementGroupSchedulingStrategy(
            self._group, placement_group_bundle_index=worker
        )
        kind = self._ray.remote(
            num_cpus=self._needs[worker]["CPU"],
            num_gpus=self._needs[worker].get("GPU", 0),
            scheduling_strategy=host,
        )(Host)
        actor = kind.remote(self._programs(worker), self._address)
        return _RayProcess(
            self._ray, actor, partial(tell, worker), partial(self._no_room, self._needs[worker])
        )

    def _no_room(self, needs: Mapping[str, int]) -> str:
        """Return what there is to say where a process is not placed."""
        free, all_there = self._ray.available_resources(), self._ray.cluster_resources()
        found = [f"{free.get(kind, 0):g} of {all_there.get(kind, 0):g} {kind}" for kind in needs]
        return (
            f"Ray has not placed it yet: it needs {_listed(needs)}, as one of {len(self._needs)} "
            f"processes, and {' and '.join(found)} are free in the cluster; it starts when there "
            f"is room for all"
        )


class _RayProcess:
    """A process behind an actor."""

    host = "a Ray actor"

    def __init__(
        self,
        ray: Any,
        actor: Any,
        tell: Callable[[str, dict[str, Any]], None],
        no_room: Callable[[], str],
    ) -> None:
        self._ray = ray
        self._actor = actor
        self._tell = tell
        self._no_room = no_room
        self._words = ""
        self._is_there = False

    async def wait(self) -> int:
        """Pass its events on until it has ended; an actor that is lost counts as killed."""
        try:
            self._tell("placed", {"place": await self._placed()})
            while True:
                told, code, self._words = await self._actor.news.remote()
                for event in told:
                    self._tell(*event)
                if code is not None:
                    return int(code)
        except self._ray.exceptions.RayError as error:
            self._words, is_refused = _about(error)
            return REFUSED if is_refused else -signal.SIGKILL
        finally:
            self.kill()  # an actor outlives its process

    async def _placed(self) -> str:
        """Return where it runs, when it does; say so where that takes long."""
        starting = asyncio.ensure_future(self._actor.start.remote())
        done, _ = await asyncio.wait([starting], timeout=PLACED_S)
        if not done:
            self._tell("warning", {"message": self._no_room()})
        host = str(await starting)
        self._is_there = True
        return host

    def stop(self) -> None:
        if self._is_there:
            self._actor.stop.remote()
        else:
            self.kill()

    def kill(self) -> None:
        self._ray.kill(self._actor)

    def last_words(self) -> str:
        return self._words


def _listed(needs: Mapping[str, int]) -> str:
    return " and ".join(f"{number} {kind}" for kind, number in needs.items())


def _about(error: Exception) -> tuple[str, bool]:
    """Return what an actor's end is about, and whether it would end so again."""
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
