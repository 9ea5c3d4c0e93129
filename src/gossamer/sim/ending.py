"""The end of a simulated run: after its last round, or where it is stopped.

The costs for its verdict come from what its checkpoints keep, so that a resume changes none.
"""

import asyncio
from collections import Counter, defaultdict

from gossamer.errors import Interrupted
from gossamer.runtime.performance.costs import RunCosts, SiteCosts, Tally
from gossamer.runtime.performance.remedies import setup_of
from gossamer.runtime.performance.verdict import verdict_of
from gossamer.runtime.performance.workload import recipe_workload
from gossamer.runtime.progress import tally_of
from gossamer.sim.listener import StopFlag
from gossamer.sim.run_state import RunState


def costs_of(run: RunState, until_s: float, rounds_done: int) -> RunCosts:
    """Return the costs of a run that has ended or stopped at this time."""
    tallies = _tallies(run, until_s)
    sites = []
    for worker, time_s in run.site_times(until_s).items():
        stats = run.stats[worker]
        tally = tallies[worker]
        away_s = max(0.0, time_s - tally.alive_s)
        sites.append(SiteCosts(f"worker {worker}", time_s, stats.useful_s(), away_s, tally))
    workload = recipe_workload(run.engine, min(1.0, rounds_done / run.num_rounds))
    return RunCosts(
        workload.with_setup(setup_of(run.method, run.model_size())),
        sites,
        [tallies[syncer] for syncer in run.syncers],
        time_s=until_s,
        goodput=run.goodput(until_s),
        is_finished=rounds_done >= run.num_rounds,
        is_simulated=True,
    )


def _tallies(run: RunState, until_s: float) -> list[Tally]:
    """Return each peer's tally; a worker that has finished counts as alive until the end."""
    sent = defaultdict[int, Counter[int]](Counter)
    for entry in run.ledger.entries():
        sent[entry.sender][entry.receiver] += entry.num_bytes
    tallies = []
    for peer_id, stats in enumerate(run.stats):
        alive_s = stats.alive_ns / 1e9
        if stats.alive_since_ns is not None:
            alive_s += max(0.0, until_s - stats.alive_since_ns / 1e9)
        transfer_ns = sum(
            run.network.moving_ns(peer_id, receiver, num_bytes)
            for receiver, num_bytes in sent[peer_id].items()
            if receiver != peer_id
        )
        tally = tally_of(
            stats,
            run.method.inner_steps,
            alive_s=alive_s,
            bytes_sent=sent[peer_id].total(),
            transfer_s=transfer_ns / 1e9,
        )
        tallies.append(tally)
    return tallies


class Ending:
    """Decides when checkpoints begin and when the run ends.

    Args:
        newest_round: for a resumed run, the newest round that a worker had reached.

    Attributes:
        over: done when the run is; its error is what ended it before the last round.
    """

    def __init__(self, run: RunState, stop: StopFlag, newest_round: int = -1) -> None:
        self._run = run
        self._stop = stop
        self._newest_round = newest_round
        self._stop_round: int | None = None
        self.over: asyncio.Future[None] = run.loop.create_future()

    @property
    def _saves(self) -> bool:
        return self._run.settings.checkpoint_dir is not None and self._run.engine.real

    def reach(self, index: int) -> bool:
        """Note that a worker has reached the boundary before round `index`.

        Returns whether a checkpoint begins there. It begins with the first worker at a boundary; in
        a run with syncers, where each worker has its own rounds, with any worker once the run is to
        stop.
        """
        if self._stop.requested and self._stop_round is None:
            self._stop_round = max(index, min(self._newest_round + 1, self._run.num_rounds))
        is_first = index > self._newest_round
        self._newest_round = max(self._newest_round, index)
        if not self._saves or index == 0:
            return False
        if self._run.syncers and self._stop_round is not None:
            return True
        every = self._run.settings.checkpoint_every
        planned = bool(every and index % every == 0) or index == self._stop_round
        if every is None and not self._run.syncers:  # so that it can be resumed for more rounds
            planned = planned or index == self._run.num_rounds
        return is_first and planned

    def complete(self, index: int, *, written: bool) -> None:
        """End the run if a stop was requested and this boundary is where it stops.

        Args:
            index: all workers have passed the boundary before this round, or a checkpoint that
                began there is complete.
            written: there is a checkpoint.
        """
        if self.over.done() or not self._stop.requested:
            return
        if self._run.syncers and self._saves:
            ends_here = written
        else:
            ends_here = self._stop_round is not None and index >= self._stop_round
        if not ends_here:
            return
        if self._saves and not written and index < self._run.num_rounds:
            self._stop_round = index + 1  # a boundary that cannot be saved exactly
            return
        saved = " and saved" if written else ""
        total = self._run.num_rounds
        stop = Interrupted(f"stopped{saved} after round {index} of {total}")
        if verdict := verdict_of(costs_of(self._run, self._run.loop.time(), index)):
            stop.verdict_lines = tuple(verdict.lines())
        self.over.set_exception(stop)

    def end_if_all_done(self) -> None:
        """End the run when its membership has ended, and every process with it."""
        has_ended = self._run.membership.phase == "ended" and not self._run.finishing
        if has_ended and not self._run.processes and not self.over.done():
            self.over.set_result(None)

    def fail(self, error: BaseException) -> None:
        """End the run with an error."""
        if not self.over.done():
            self.over.set_exception(error)
