"""Decoupled DiLoCo under fault plans by the thousand, and its memory over ten thousand steps.

    python tests/stress/decoupled_soak.py plans --seeds 1000
    python tests/stress/decoupled_soak.py logs --seeds 1000
    python tests/stress/decoupled_soak.py memory

`plans` draws settings, speeds, links and faults from each seed, and checks that every token is
accounted for and merged at most once, that no merge has made NaN, and that the run ends. It prints
the seeds that fail and what else was seen, and exits with 1 where one has failed. Every second seed
has a syncer at each site and partial merges, and its recovered weights must have a syncer's bits.
Each process hears of the fragments' new owners at its own time.

`logs` does the same for the default method with faulty update logs, and checks that all recovered
weights have a syncer's bits.

`memory` kills a learner or a syncer every 50 s of virtual time, and prints resident memory,
objects of Python, letters and tasks, tenth by tenth.
"""

import argparse
import asyncio
import gc
import json
import sys
import time
from collections import Counter
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch

sys.path.insert(0, str(Path(__file__).parents[1]))

from gossamer.core.metrics import LINK_SHORTFALL
from gossamer.decoupled.updates.recovery import FETCHED_SNAPSHOTS, REPLAYED_UPDATES
from gossamer.errors import GossamerError
from gossamer.methods.decoupled_diloco import DecoupledDiLoCo
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults
from gossamer.sim.listener import NullListener
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import simulate
from gossamer.training.settings import Training
from harnesses.decoupled_cases import (
    Case,
    Poisoned,
    random_case,
    with_default_rule,
    with_frequent_merges,
    with_rare_checkpoints,
)
from harnesses.decoupled_runs import total
from harnesses.log_cases import checking_bits, run_log_case
from harnesses.spread_cases import delayed_owners, spread_case

LEARNERS, INNER_STEPS = 4, 24


def central_case(seed: int) -> Case:
    """Return a case whose syncers have machines of their own."""
    case = with_default_rule(random_case(seed)) if seed % 4 < 2 else random_case(seed)
    case = with_frequent_merges(case) if seed % 8 in (4, 5) else case
    return with_rare_checkpoints(case) if seed % 3 == 0 else case


def plans(first: int, count: int) -> dict[str, Any]:
    """Run the cases of some seeds; what was seen of them."""
    seen: Counter[str] = Counter()
    failed: dict[int, str] = {}
    began = time.process_time()
    for seed in range(first, first + count):
        is_spread = seed % 2 == 1
        case = spread_case(seed // 2) if is_spread else central_case(seed // 2)
        try:
            with delayed_owners(seed) as outdated, checking_bits() if is_spread else nullcontext():
                result = case.run()
        except (GossamerError, AssertionError) as error:
            failed[seed] = f"{type(error).__name__}: {error}"
            print(seed, failed[seed], flush=True)
            continue
        if result is None:
            seen["runs that lost all learners"] += 1
            continue
        accounts = case.method.accounts
        seen["runs with outdated tables"] += bool(outdated)
        seen["runs with partial merges"] += (
            result.summary["records"].get(LINK_SHORTFALL, {}).get("mean", 0) > 1
        )
        seen["shares merged"] += len(accounts.shares)
        seen["learners' lives"] += len(accounts.lives)
        seen["lives cut short"] += sum(not life.has_finished for life in accounts.lives)
        seen["runs with unheard merges"] += accounts.unheard_tokens() > 0
        seen["learners that diverged"] += sum(
            lost["cause"] == "non_finite" for lost in result.summary["lost"]
        )
    cpu_s = round(time.process_time() - began, 1)
    return {"first": first, "seeds": count, "failed": failed, "seen": dict(seen), "cpu_s": cpu_s}


def logs(first: int, count: int) -> dict[str, Any]:
    """Run the cases with update logs of some seeds, and count how weights were recovered."""
    seen: Counter[str] = Counter()
    failed: dict[int, str] = {}
    for seed in range(first, first + count):
        try:
            with delayed_owners(seed):
                result = run_log_case(seed)
        except (GossamerError, AssertionError) as error:
            failed[seed] = f"{type(error).__name__}: {error}"
            print(seed, failed[seed], flush=True)
            continue
        for name in (REPLAYED_UPDATES, FETCHED_SNAPSHOTS) if result else ():
            seen[name] += round(total(result, name))
    return {"first": first, "seeds": count, "failed": failed, "seen": dict(seen)}


class Tenths(NullListener):
    """Looks at this process each time that a tenth of all steps is done."""

    def __init__(self, total: int) -> None:
        self.looks: list[dict[str, float]] = []
        self._every, self._done = total // 10, 0

    def on_steps(self, num_steps: int) -> None:
        before = self._done // self._every
        self._done += num_steps
        if self._done // self._every > before:
            gc.collect()
            pages = int(Path("/proc/self/statm").read_text().split()[1])
            self.looks.append({
                "rss_mb": round(pages * 4096 / 1e6, 1),
                "objects": len(gc.get_objects()),
                "tasks": len(asyncio.all_tasks()),
            })  # fmt: skip


def memory(steps: int) -> dict[str, Any]:
    """One long run in which somebody dies every 50 s."""
    rounds = -(-steps // INNER_STEPS)
    crashes = tuple(
        CrashAt(worker=k % (LEARNERS + 1), start=50.0 * (k + 1) + 0.5, return_after=20.0)
        for k in range(steps // 50)
    )
    tenths = Tenths(LEARNERS * steps * 9 // 10)
    result = simulate(
        method=DecoupledDiLoCo(inner_steps=INNER_STEPS),  # accounts would grow with the run
        task=Poisoned(None, 0),
        workers=LEARNERS,
        rounds=rounds,
        training=Training(learning_rate=0.02, clip_norm=0),
        network=Network(bandwidth="1Mbit/s", latency="50ms", deadline="10s"),
        timing=Timing(step_time=1.0, jitter=0.1),
        faults=Faults(crashes=crashes),
        measure=Measure(every=0),
        listener=tenths,
    )
    return {
        "steps": rounds * INNER_STEPS,
        "crashes": len(crashes),
        "crashed": len(result.summary["lost"]),
        "tenths": tenths.looks,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("command", choices=["plans", "logs", "memory"])
    parser.add_argument("--seeds", type=int, default=1000, help="how many plans")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--steps", type=int, default=10_000, help="virtual steps of each learner")
    parser.add_argument("--out", type=Path, help="JSON-lines file that the result is appended to")
    given = parser.parse_args()
    torch.set_num_threads(1)
    by_seeds = {"plans": plans, "logs": logs}.get(given.command)
    found = by_seeds(given.first, given.seeds) if by_seeds else memory(given.steps)
    text = json.dumps({"command": given.command, **found})
    print(text)
    if given.out:
        with given.out.open("a", encoding="utf-8") as file:
            file.write(text + "\n")
    sys.exit(1 if found.get("failed") else 0)


if __name__ == "__main__":
    main()
