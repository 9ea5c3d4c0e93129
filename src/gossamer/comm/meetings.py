"""Meetings: random pairs of workers at random times in a round, computed alike by all workers.

In asynchronous gossip the two ends of an edge average at the times of a Poisson process. Here these
times are drawn from the run's seed, so that all workers agree on the pairs and on one order of all
meetings. Each holds its own in that order, so workers cannot wait for each other in a cycle.

A worker's meetings of a round are held by a task that runs concurrently with its steps.
"""

import asyncio
import functools
import math
from typing import NamedTuple

import numpy as np
from torch import Tensor

from gossamer.comm.context import Context, Round
from gossamer.comm.mixing.graphs import Edge
from gossamer.comm.mixing.topologies import Topology
from gossamer.comm.neighbours import exchange
from gossamer.comm.shown import PeerView
from gossamer.core.seeding import stream as named_stream
from gossamer.errors import ConfigError


class Meeting(NamedTuple):
    """Two workers, and when they meet.

    Args:
        serial: position in the round's total order, 0-based.
        time: inner steps since the round's start.
        first, second: the two workers, first < second.
    """

    serial: int
    time: float
    first: int
    second: int

    def partner_of(self, worker: int) -> int:
        """Return the worker that `worker` meets."""
        return self.second if worker == self.first else self.first


def check_topology_of_meetings(topology: Topology, num_workers: int) -> None:
    """Raise `ConfigError` where meetings cannot be drawn on a topology's edges."""
    topology.validate_for(num_workers)
    if topology.changes != "never":
        raise ConfigError(
            f"method.topology: meetings are drawn on a fixed graph, and {topology.name!r} is "
            f'another one in each round; "complete" lets any two meet'
        )


@functools.lru_cache(maxsize=32)
def meetings_of_round(
    edges: tuple[Edge, ...],
    *,
    seed: int,
    round_index: int,
    num_workers: int,
    num_steps: int,
    rate: float,
) -> tuple[Meeting, ...]:
    """Return the meetings of a round in order of time: a Poisson process on random edges.

    Args:
        edges: pairs of workers that may meet; equally likely.
        seed: the run's seed, the same on every worker.
        round_index: 0-based.
        num_workers: M, workers in the round.
        num_steps: inner steps in the round, the unit of time.
        rate: meetings that a worker takes part in per step, on average over the workers.
    """
    if not edges:
        return ()
    ends = [worker for edge in edges for worker in edge]
    rng = named_stream("meetings", seed, round_index, num_workers, num_steps, *ends)
    count = int(rng.poisson(rate * num_workers / 2 * num_steps))
    times = np.sort(rng.random(count)) * num_steps
    chosen = rng.integers(len(edges), size=count)
    return tuple(
        Meeting(serial, float(time), *edges[edge])
        for serial, (time, edge) in enumerate(zip(times, chosen, strict=True))
    )


@functools.lru_cache(maxsize=32)
def chi_of_meetings(edges: tuple[Edge, ...], num_workers: int, rate: float) -> tuple[float, float]:
    """Return (chi1, chi2) of meetings on a graph, which A2CiD2 takes its constants from.

    Each edge meets `lambda = rate M / (2 |E|)` times a step; with Lambda the Laplacian with these
    weights, chi1 = 1 / (its least positive eigenvalue), and chi2 = half the largest effective
    resistance of an edge, (e_i - e_j)^T Lambda^+ (e_i - e_j) / 2, which is never larger. (A. Nabli
    et al., 2023, arXiv:2306.08289; a graph that has come apart counts by its parts.)

    Args:
        edges: pairs of workers that may meet; equally likely.
        num_workers: M, those without an edge included.
        rate: meetings that a worker takes part in per step, on average over the workers.

    Raises `ConfigError` where there is no edge or no meeting.
    """
    if not edges or rate <= 0:
        raise ConfigError("chi is defined for a graph with edges, and meetings on them")
    row = {worker: k for k, worker in enumerate(sorted({w for edge in edges for w in edge}))}
    laplacian = np.zeros((len(row), len(row)))
    for i, j in edges:
        a, b = row[i], row[j]
        laplacian[[a, b], [a, b]] += 1.0
        laplacian[[a, b], [b, a]] -= 1.0
    laplacian *= rate * num_workers / (2 * len(edges))
    values = np.linalg.eigvalsh(laplacian)
    least = float(values[values > 1e-9 * values[-1]][0])
    inverse = np.linalg.pinv(laplacian, rcond=1e-9, hermitian=True)
    ends = [(row[i], row[j]) for i, j in edges]
    largest = max(inverse[a, a] + inverse[b, b] - 2 * inverse[a, b] for a, b in ends)
    return 1.0 / least, float(largest) / 2


class WaitableCounter:
    """A counter of one task's progress, which other tasks of the worker can wait for."""

    def __init__(self) -> None:
        self.value = 0
        self._waiting: list[tuple[int, asyncio.Future[None]]] = []

    def advance(self) -> None:
        """Increase the counter by one, and wake the tasks that wait for its value."""
        self.value += 1
        waiting = self._waiting
        self._waiting = []
        for target, waiter in waiting:
            if target > self.value:
                self._waiting.append((target, waiter))
            elif not waiter.done():
                waiter.set_result(None)

    async def reach(self, value: int) -> None:
        """Wait until the counter has reached `value`."""
        if self.value >= value:
            return
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((value, waiter))
        await waiter


class Meetings:
    """Orders one worker's steps and meetings in time; each of the two runs in a task of its own.

        for meeting in meetings.mine:                     for step in range(num_steps):
            await meetings.due(meeting)                       gradient = await ctx.gradient()
            theirs = await meetings.swap(meeting, mine)       await meetings.settled(step)
            ...                                               ...
            meetings.held()                                   meetings.stepped()

    The time between step h and step h + 1, both counted from 1, is [h, h + 1).

    Args:
        kind: what the bytes are for, in the ledger.
        topology: who may meet; a fixed graph.
        rate: meetings of a worker per step, on average.
        num_steps: the inner steps of the round.
    """

    def __init__(
        self,
        ctx: Context,
        round_: Round,
        kind: str,
        *,
        topology: Topology,
        rate: float,
        num_steps: int,
    ) -> None:
        self._ctx = ctx
        self._round = round_
        self._kind = kind
        members = round_.members.workers
        meetings = meetings_of_round(
            topology.edges(ctx.seed, round_.index, members),
            seed=ctx.seed,
            round_index=round_.index,
            num_workers=len(members),
            num_steps=num_steps,
            rate=rate,
        )
        self.mine = tuple(m for m in meetings if ctx.worker in (m.first, m.second))
        # A time may be rounded up to the round's end.
        self._after = [min(math.floor(m.time), num_steps - 1) for m in self.mine]
        self._steps = WaitableCounter()
        self._held = WaitableCounter()
        self._present = round_.members

    async def due(self, meeting: Meeting) -> None:
        """Wait until the steps before this meeting's time are done. In the order of `mine`."""
        await self._steps.reach(self._after[self._held.value])

    async def swap(
        self, meeting: Meeting, values: Tensor, origin: Tensor | None = None
    ) -> Tensor | None:
        """Exchange vectors with the partner and return its vector; None if the exchange failed.

        It fails for both ends or for neither. For the result with a codec see `PeerView.of_peer`.

        Args:
            values: mine, contiguous; not written to meanwhile.
            origin: see `PeerView`.

        Raises `NonFiniteError` where `values` are not finite; nothing was sent.
        """
        mine = await self._ctx.compute(PeerView, self._ctx, self._kind, values, origin=origin)
        partner = meeting.partner_of(self._ctx.worker)
        if partner not in self._present:
            self._ctx.record("skipped_meetings", 1.0)
            return None
        tag = self._round.tag(self._kind, step=meeting.serial)
        received = await exchange(self._ctx, tag, mine, [partner])
        if partner not in received:  # a peer that has left is not waited for again
            self._present = self._ctx.refresh_members(self._round).members
        return received.get(partner)

    def held(self) -> None:
        """Note that this worker's next meeting is over."""
        self._held.advance()

    def stepped(self) -> None:
        """Note that this worker has done another step."""
        self._steps.advance()

    async def settled(self, step: int) -> None:
        """Wait until all meetings are over whose time is before the end of this step (0-based)."""
        await self._held.reach(sum(after <= step for after in self._after))
