"""The conformance suite's harness over the simulator's network."""

import asyncio
from collections.abc import Callable
from typing import Any

from gossamer.comm.traffic import Tag
from gossamer.decoupled.letters import Mail
from gossamer.runtime.messaging.transport import Transport
from gossamer.sim.clock import NS_PER_S, VirtualLoop, to_ns
from gossamer.sim.faults.schedule import FaultPlan
from gossamer.sim.faults.settings import Faults
from gossamer.sim.network.letters import SimLetters
from gossamer.sim.network.links import Network, SimNetwork
from gossamer.sim.network.messages import SimMessages
from gossamer.sim.network.transport import SimEndpoint

_LOOK_NS = 10_000_000  # how often the network looks whether a link was cut


class _CutLinks(FaultPlan):
    """A plan without faults, but for links that are cut by hand."""

    def __init__(self, num_workers: int) -> None:
        super().__init__(Faults(), num_workers, seed=0)
        self.down: set[frozenset[int]] = set()  # membership tests only
        self.has_link_faults = True

    # The plan's own answers are functions of the time; these change by hand.
    def link_up(self, src: int, dst: int, time_ns: int) -> bool:
        return frozenset((src, dst)) not in self.down

    def next_link_change(self, time_ns: int) -> int | None:
        return time_ns + _LOOK_NS


class _SimulatedEndpoints:
    """Implements `Endpoints`."""

    def __init__(self, loop: VirtualLoop, num_workers: int, network: Network) -> None:
        self.keepalive_s = network.keepalive
        self.slack_s = 0.0
        self._loop = loop
        self._links = _CutLinks(num_workers)
        sim_network = SimNetwork(loop, network, num_workers, self._links, seed=0)
        self._post = SimMessages(loop, sim_network, num_workers)
        self._letters = SimLetters(sim_network, num_workers, self._post.is_alive)
        self._endpoints = [SimEndpoint(self._post, self._letters, w) for w in range(num_workers)]

    def __getitem__(self, worker: int) -> Transport:
        return self._endpoints[worker]

    def letters(self, worker: int) -> Mail:
        return self._endpoints[worker]

    def _others(self, worker: int) -> list[SimEndpoint]:
        return [endpoint for peer_id, endpoint in enumerate(self._endpoints) if peer_id != worker]

    def now(self) -> float:
        return self._loop.time_ns() / NS_PER_S

    async def under_way(self, src: int, dst: int, tag: Tag) -> None:
        await asyncio.sleep(2 * _LOOK_NS / NS_PER_S)

    async def kill(self, worker: int) -> None:
        self._post.kill(worker)
        self._letters.gone(worker)
        for endpoint in self._others(worker):
            endpoint.peer_lost(worker)
            endpoint.notify()

    async def revive(self, worker: int) -> None:
        self._post.revive(worker)
        for endpoint in self._others(worker):
            endpoint.peer_back(worker)
            endpoint.notify()

    def cut(self, first: int, second: int) -> None:
        self._links.down.add(frozenset((first, second)))

    def restore(self, first: int, second: int) -> None:
        self._links.down.discard(frozenset((first, second)))


class SimHarness:
    """Implements `Harness` and `LetterHarness` in virtual time.

    Args:
        latency_s: one way.
    """

    def __init__(self, latency_s: float = 0.0) -> None:
        self._latency_s = latency_s

    def run(
        self,
        num_workers: int,
        scenario: Callable[[_SimulatedEndpoints], Any],
        *,
        rate: float | None = None,
    ) -> None:
        """See `RunsScenarios.run`."""
        loop = VirtualLoop(start_ns=to_ns(1.0))  # type: ignore[abstract]
        network = Network(bandwidth=rate or 1e9, latency=self._latency_s, keepalive=0.7)
        try:
            loop.run_until_complete(scenario(_SimulatedEndpoints(loop, num_workers, network)))
        finally:
            loop.close()
