"""The costs of a simulated run, from what its checkpoints keep, so that a resume changes none."""

from collections import Counter, defaultdict

from gossamer.runtime.performance.costs import RunCosts, SiteCosts, Tally
from gossamer.runtime.performance.remedies import setup_of
from gossamer.runtime.performance.workload import recipe_workload
from gossamer.runtime.progress import tally_of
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
