"""The pause at a round's end, of DiLoCo workers on loopback: Gossamer, torchft, PCCL, gloo by hand.

    python benchmarks/pause.py --torchft /path/to/venv/bin/python --pccl /path/to/other/bin/python
    python benchmarks/pause.py gloo gossamer --workers 3
    python benchmarks/pause.py gossamer --millions 16 160

A round has one inner step. The pause begins on all workers at once, after that step, and lasts
until the slowest may take the next. In each run all systems take their turn; a system's figure is
the median of its runs' medians. Two rounds before the first run do not count. All systems are in
memory together, each worker with about five times its model. The systems:

    torchft      its `DiLoCo` over gloo, in the interpreter --torchft, which has torchft 0.2"""

import argparse
import json
import statistics
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

from contender_worker import Setup
from contenders import NAMES, Contender, Figures, named

SYSTEMS = ("gloo", "torchft", "pccl:1", "gossamer", "int4", "before")
OWN_INTERPRETERS = ("torchft", "pccl", "before")
WARM_ROUNDS = 2


def medians(rows: Sequence[Figures]) -> Figures:
    return {name: statistics.median(row[name] for row in rows) for name in rows[0]}


def turn(contender: Contender, num_rounds: int, writing_s: float) -> Figures:
    """Return the medians of some rounds, with `writing_s` after each checkpoint."""
    rows = []
    for _ in range(num_rounds):
        rows.append(contender.round())
        time.sleep(writing_s if contender.setup.has_checkpoints else 0.0)
    return medians(rows) | {"idle_cores": rows[0]["idle_cores"]}


def measure(
    setups: dict[str, tuple[Setup, str]], arguments: argparse.Namespace
) -> dict[str, list[Figures]]:
    """Return the figures of each system's runs."""
    runs: dict[str, list[Figures]] = {name: [] for name in setups}
    with ExitStack() as stack:
        contenders = {name: Contender(stack, *setup) for name, setup in setups.items()}
        for contender in contenders.values():
            contender.wait_until_ready()
            turn(contender, WARM_ROUNDS, arguments.round_s)
        for run in range(arguments.runs):
            for name, contender in contenders.items():
                runs[name].append(turn(contender, arguments.rounds, arguments.round_s))
            pauses = ", ".join(f"{name} {rows[-1]['pause_s']:.3f} s" for name, rows in runs.items())
            print(f"run {run + 1}: {pauses}", file=sys.stderr)
    return runs


def summary(runs: dict[str, list[Figures]]) -> dict[str, dict[str, Any]]:
    """Return each system's medians, the range of its pause, and its ratios to the others'."""
    results: dict[str, dict[str, Any]] = {system: medians(rows) for system, rows in runs.items()}
    others = [other for other in ("gloo", "torchft", "gossamer") if other in runs] or [*runs][:1]
    for system, result in results.items():
        pauses = [row["pause_s"] for row in runs[system]]
        result["range_s"] = [min(pauses), max(pauses)]
        result["memory_p"] = runs[system][-1].get("memory_p", 0.0)
        result["ratios"] = {o: result["pause_s"] / results[o]["pause_s"] for o in others}
    return results


def show(results: dict[str, dict[str, Any]]) -> None:
    ratios = "".join(f"{'/ ' + other:>16}" for other in next(iter(results.values()))["ratios"])
    print(f"{'':15}{'pause, s':>9}{'range':>15}{'CPU, s':>9}{'added memory':>14}{ratios}")
    for system, result in results.items():
        extremes = "{:.2f} to {:.2f}".format(*result["range_s"])
        costs = f"{result['cpu_s']:9.3f}{result['memory_p']:7.1f} copies"
        ratios = "".join(f"{ratio:16.2f}" for ratio in result["ratios"].values())
        print(f"{system:15}{result['pause_s']:9.3f}{extremes:>15}{costs}{ratios}")
    if len(results) > 1:
        cores, system = max((result["idle_cores"], system) for system, result in results.items())
        print(f"between its turns a worker took at most {cores:.1%} of a core ({system})")
    if {"checkpoint", "gossamer"} <= results.keys():
        added_s = results["checkpoint"]["pause_s"] - results["gossamer"]["pause_s"]
        copy_s = results["checkpoint"]["copy_s"]
        print(f"a checkpoint adds {added_s:.2f} s; copying the state takes {copy_s:.2f} s")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__ + NAMES, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("systems", nargs="*", help=f"default, if given: {' '.join(SYSTEMS)}")
    parser.add_argument(
        "--millions", type=float, nargs="+", default=[64], help="millions of parameters"
    )
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=3, help="in each run")
    parser.add_argument("--round-s", type=float, default=4.0, help="for writing a checkpoint")
    parser.add_argument("--threads", type=int, default=1, help="threads of PyTorch, in each worker")
    parser.add_argument("--device", default="cpu", help="the model's device: cpu, cuda or toy")
    for system in OWN_INTERPRETERS:
        parser.add_argument(f"--{system}", metavar="PYTHON", help="that system's interpreter")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    arguments = parser.parse_args()
    if min(arguments.rounds, arguments.runs) < 1 or arguments.workers < 2:
        parser.error("--rounds and --runs are at least 1, and --workers at least 2")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    pythons = {system: getattr(arguments, system) for system in OWN_INTERPRETERS}
    systems = arguments.systems or [s for s in SYSTEMS if pythons.get(s.partition(":")[0], True)]
    shared = {name: getattr(arguments, name) for name in ("workers", "threads", "device")}
    setups = {}
    for millions in arguments.millions:
        base = Setup("gossamer", round(millions * 1e6), **shared)
        size = f" {millions:g}M" if len(arguments.millions) > 1 else ""
        setups |= {system + size: named(system, base, pythons) for system in systems}
    results = summary(measure(setups, arguments))
    if arguments.json:
        print(json.dumps(results, indent=1))
    else:
        show(results)


if __name__ == "__main__":
    main()
