"""Random faults among spread syncers with partial merges, whose tables of owners disagree."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from gossamer.runtime.context import WorkerContext
from gossamer.sim.clock import to_ns
from gossamer.sim.context import new_context
from gossamer.sim.coordinator import SimOwners
from gossamer.sim.faults.settings import CrashAt, Faults
from gossamer.sim.network.links import Network
from gossamer.sim.run_state import RunState
from harnesses.accounts import AccountedDiLoCo
from harnesses.decoupled_cases import FREQUENT_MERGES, ROUNDS, Case, random_case, random_faults
from harnesses.draws import Draw

DELAYS_S = (0.0, 0.05, 0.5, 2.0, 6.0)  # a step takes 1 s


@contextmanager
def delayed_owners(seed: int) -> Iterator[list[float]]:
    """Let each process hear of a new table at its own time, and not while it is cut off.

    Yields a list that gets the times at which a process has acted on an outdated table.
    """
    draw = Draw("owners", seed)
    tables: dict[int, tuple[int, ...]] = {}
    heard_ns: dict[int, int] = {}
    outdated_s: list[float] = []
    revise = SimOwners.revise

    def hear(run: RunState, peer: int, table: tuple[int, ...], process: object) -> None:
        if processes[peer] is process:  # a later one has joined with a newer table
            tables[peer] = table
            run.letters.boxes[peer].notify()

    def revising(owners: SimOwners) -> bool:
        run = owners._run
        has_moved = revise(owners)
        for peer in sorted(tables) if has_moved else ():
            due_ns = run.loop.time_ns() + to_ns(draw.choice(DELAYS_S))
            due_ns = max(run.plan.in_reach_at(peer, due_ns), heard_ns[peer] + 1)
            heard_ns[peer] = due_ns
            run.loop.call_at_ns(due_ns, hear, run, peer, run.owners, processes[peer])
        return has_moved

    def with_own_table(run: RunState, boundaries: Any, peer: int, **more: Any) -> WorkerContext:
        def table() -> tuple[int, ...]:
            if tables[peer] != run.owners:
                outdated_s.append(run.loop.time())
            return tables[peer]

        ctx = processes[peer] = new_context(run, boundaries, peer, **more)
        ctx.assigned_owners = table
        tables[peer] = run.owners
        heard_ns[peer] = 0
        return ctx

    processes: dict[int, WorkerContext] = {}
    with (
        patch.object(SimOwners, "revise", revising),
        patch("gossamer.sim.worker.new_context", with_own_table),
        patch("gossamer.sim.syncers.new_context", with_own_table),
    ):
        yield outdated_s


def _with_host_crashes(faults: Faults, draw: Draw, workers: int, until_s: float) -> Faults:
    """Return the faults with a syncer's restart, and with most workers' crashes hitting theirs."""
    restart = CrashAt(
        worker=workers + draw.randint(0, workers - 1),
        start=draw.uniform(1, until_s),
        return_after=draw.uniform(0.1, 8),
        loses_disk=draw.random() < 0.3,
    )
    of_hosts = [own for own in faults.crashes if own.worker < workers and draw.random() < 0.7]
    more = [own.model_copy(update={"worker": workers + own.worker}) for own in of_hosts]
    crashes = (*faults.crashes, *more, restart)
    return faults.model_copy(update={"crashes": crashes, "rejoin_moments": None})


def spread_case(seed: int) -> Case:
    """Return a case of the default method with a syncer at each site, on links that are slow."""
    draw = Draw("spread case", seed)
    workers = draw.choice([3, 3, 4])
    inner_steps = draw.choice([8, 12])
    method = AccountedDiLoCo(
        inner_steps=inner_steps,
        fragments=draw.choice([2, 3, 4]),
        syncers=workers,
        syncers_at="sites",
        codec="auto",
        codec_down="auto",
        merge="average",
        **FREQUENT_MERGES,
    )
    until_s = 0.6 * ROUNDS * inner_steps
    faults, end_s = random_faults(draw, workers, range(2 * workers), until_s)
    case = random_case(seed)
    speeds = tuple(draw.choice([1.0, 1.0, 0.8, 1.3]) for _ in range(workers))
    network = Network(
        bandwidth=draw.choice([1.5e5, 3e5]),  # a dense merge takes 10 to 25 s
        latency=draw.choice([0.01, 0.2]),
        deadline=draw.choice([10.0, 30.0]),
    )
    return replace(
        case,
        workers=workers,
        method=method,
        faults=_with_host_crashes(faults, draw, workers, until_s),
        network=network,
        timing=case.timing.model_copy(update={"parameters": 10**7, "speeds": speeds}),
        poisoned=None,
        quiet_after_s=max(end_s, until_s + 8) + max(DELAYS_S) + network.deadline + 30,
        checkpoint_every=draw.choice([None, ROUNDS]),
        width=96,
    )
