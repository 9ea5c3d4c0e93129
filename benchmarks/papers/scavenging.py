"""Learners that join a running Decoupled run and leave it: what it costs, and what it saves.

    python benchmarks/papers/scavenging.py times
    python benchmarks/papers/scavenging.py simulated
    python benchmarks/papers/scavenging.py real

`times` trains on the same tokens with 4 learners, and with 1, 2, 4 or 12 more that join for the
second half of them, and prints the time that the run takes beside the paper's (2604.21428, its
section on scavenging). `simulated` and `real` let five learners join a run of four and three of all
leave it, in the simulator and as processes on this machine. They print what became of every token,
and the longest time between two merges before somebody came and after. `real` uses the tests of the
repository.
"""

import argparse
import json
import sys
import tempfile
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch

sys.path.insert(0, str(Path(__file__).parents[2] / "tests"))

from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import Faults, JoinAt, LeaveAt
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.training.settings import Training
from harnesses.accounts import AccountedDiLoCo
from harnesses.toy_tasks import TinyMLP

LEARNERS = 4
PUBLISHED = {0: 1.0, 1: 0.90, 2: 0.83, 4: 0.75, 12: 0.62}  # by the number of those that join
NETWORK = Network(bandwidth="1Gbit/s", latency="10ms", deadline="60s")


def simulated_run(
    faults: Faults, *, inner_steps: int, rounds: int, tokens: int | None = None
) -> tuple[AccountedDiLoCo, SimulationResult]:
    """Run learners whose step takes a second, and hold the run to its accounts."""
    method = AccountedDiLoCo(inner_steps=inner_steps)
    result = simulate(
        method=method,
        task=TinyMLP(),
        workers=LEARNERS,
        training=Training(learning_rate=0.02, rounds=rounds, tokens=tokens),
        network=NETWORK,
        timing=Timing(step_time=1.0),
        faults=faults,
        measure=Measure(every=0),
    )
    method.accounts.check(result)
    return method, result


def times(rounds: int, inner_steps: int = 24) -> list[dict[str, Any]]:
    """Return a row for each number of learners that join for half of the tokens."""
    steps = rounds * inner_steps
    tokens = LEARNERS * steps * TinyMLP().batch_size
    rows: list[dict[str, Any]] = []
    for more, published in PUBLISHED.items():
        # They come just before a boundary, as they take the state that a learner has there.
        joins = (JoinAt(start=steps / 2 - 0.5, count=more),) if more else ()
        _, result = simulated_run(
            Faults(joins=joins), inner_steps=inner_steps, rounds=rounds, tokens=tokens
        )
        time_s = float(result.summary["time_s"])
        rows.append({
            "join": more,
            "time_s": round(time_s, 1),
            "relative": round(time_s / (rows[0]["time_s"] if rows else time_s), 3),
            "paper": published,
            "ideal": round(0.5 + 0.5 / (1 + more / LEARNERS), 3),
            "eval_loss": round(float(result.summary["eval_loss"]), 4),
            "tokens": result.summary["samples"],
        })  # fmt: skip
        print(json.dumps(rows[-1]), flush=True)
    return rows


def simulated() -> dict[str, Any]:
    """Let five join and three leave in the simulator."""
    first_s = 10.5
    joins = (JoinAt(start=first_s), JoinAt(start=20.5, count=2), JoinAt(start=30.5, count=2))
    leaves = tuple(LeaveAt(worker=w, start=s) for w, s in ((1, 42.5), (5, 50.5), (6, 58.5)))
    method, result = simulated_run(Faults(joins=joins, leaves=leaves), inner_steps=8, rounds=12)
    shares, accounts = method.accounts.shares, method.accounts
    merges = sorted({share.at_s for share in shares})
    pauses = [(after, after - before) for before, after in pairwise(merges)]
    records = result.summary["records"]

    def total(name: str) -> int:
        return round(records[f"{name}_tokens"]["count"] * records[f"{name}_tokens"]["mean"])

    return {
        "joined": sorted(e["worker"] for e in result.history if e["kind"] == "joined"),
        "left": sorted(e["worker"] for e in result.history if e["kind"] == "lost"),
        "merges": len(merges),
        "pause_s_max": [
            round(max(pause for at, pause in pauses if (at > first_s) == is_after), 3)
            for is_after in (False, True)
        ],
        "trained": result.summary["samples"] * len(accounts.lives[0].tokens),
        "merged": total("merged"),
        "discarded": total("discarded"),
        "left_over": total("pending") + total("lost"),
        "unheard": accounts.unheard_tokens(),
    }


def real() -> dict[str, Any]:
    """Let five join and three leave among processes on this machine."""
    from harnesses.processes import Cluster, forge_in
    from harnesses.scavenging_runs import RUN, come_and_go

    with tempfile.TemporaryDirectory() as folder, forge_in(Path(folder)) as forge:
        return come_and_go(Cluster(forge, Path(folder), **RUN))


def main() -> None:
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("command", choices=["times", "simulated", "real"])
    parser.add_argument("--rounds", type=int, default=20, help="rounds of 24 steps, for `times`")
    given = parser.parse_args()
    torch.set_num_threads(1)
    if given.command == "times":
        times(given.rounds)
        return
    seen = simulated() if given.command == "simulated" else real()
    print(json.dumps(seen, indent=1))
    over = seen["merged"] + seen["discarded"] + seen["left_over"] - seen["unheard"]
    print(f"{seen['trained']} trained, {over} accounted for")
    sys.exit(0 if over == seen["trained"] else 1)


if __name__ == "__main__":
    main()
