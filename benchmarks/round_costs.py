"""The costs of a round for each system, as `gossamer launch` runs it with default settings.

    python benchmarks/round_costs.py --torchft /path/to/venv/bin/python
    python benchmarks/round_costs.py decoupled_diloco@4 decoupled_diloco@2@10
    python benchmarks/round_costs.py diloco --minutes 10

A system is a method or "torchft" (its streaming DiLoCo), optionally followed by @WORKERS and
@MILLIONS of parameters. Rounds have 24 steps, which sleep. The systems run in turn, and a figure is
the median of the runs' median rounds. These short runs stand for the rounds between checkpoints,
and save none, as the first would fill them. With --minutes each system runs once, with the default
checkpoints, and the table shows what they add. "Sent" counts
all traffic on loopback, to show that no system has skipped an exchange. Needs Linux.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from dataclasses import asdict
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import bare_syncer
import contender_worker
import psutil
import round_worker
from contenders import Figures, free_port
from pause import medians

SYSTEMS = (
    "diloco",
    "gasloc",
    "factored_gossip",
    "GlobalM1",
    "GlobalM1:codec=int8",
    "decoupled_diloco",
    "decoupled_diloco:codec=int8,codec_down=int8",
    "recommended",
    "decoupled_diloco@4",
    "decoupled_diloco@2@10",
    "torchft",
    "local_mixvr",
)
COLUMNS = {
    "blocked_s": "blocked, s",
    "pauses": "/ diloco",
    "cpu_s": "worker's CPU, s",
    "sent_p": "sent, copies",
    "syncer_cpu_s": "syncer's CPU, s",
    "bare_syncers": "/ bare syncer",
    "syncer_gb": "syncer's peak, GB",
    "rounds": "rounds",
    "saving_rounds": "with writes",
    "added_percent": "checkpoints add, %",
}


class System(NamedTuple):
    method: str
    workers: int
    parameters: int
    run_rounds: int = 10_000  # the planned length, which decides the default's codec and interval

    @classmethod
    def named(cls, name: str, millions: float) -> System:
        method, workers, size = f"{name}@@".split("@")[:3]
        return cls(method, int(workers or 2), round(float(size or millions) * 1e6))


def warm_rounds(system: System) -> int:
    """Return the rounds that open connections and fill new memory; a syncer then catches up."""
    return 1 + system.method.startswith(("decoupled", "recommended"))


def torchft_commands(python: str, workers: int, worker: list[str]) -> list[list[str]]:
    server = f"127.0.0.1:{free_port()}"
    setup = contender_worker.Setup("torchft", 0, workers)
    parts = (json.dumps(asdict(x)) for x in (setup, contender_worker.Place(server, "")))
    places = (json.dumps([server, index, workers]) for index in range(workers))
    lighthouse = [python, contender_worker.__file__, *parts]
    return [lighthouse, *([python, *worker, place] for place in places)]


def commands(system: System, folder: Path, arguments: argparse.Namespace) -> list[list[str]]:
    step_s = arguments.step_s * system.workers / 2  # all workers share this machine's cores
    worker = [round_worker.__file__, json.dumps([system.parameters, step_s, str(folder)])]
    if system.method == "torchft":
        return torchft_commands(arguments.torchft, system.workers, worker)
    steps = f"{',' if ':' in system.method else ':'}inner_steps={round_worker.INNER_STEPS}"
    launch = ["-m", "gossamer", "launch", "--method", system.method + steps]
    launch += ["--rounds", str(system.run_rounds)]
    launch += ["--workers", str(system.workers), "--out", str(folder / "run")]
    if not arguments.minutes:
        launch += ["--set", "cluster.checkpoint_every=0"]
    return [[sys.executable, *launch, "--", sys.executable, *worker]]


def syncers() -> list[psutil.Process]:
    return [p for p in psutil.Process().children(recursive=True) if "syncer" in p.cmdline()]


def machine_totals(system: System) -> Figures:
    """Return the counters that no worker has, with bytes for each worker."""
    unit = 4 * system.parameters * system.workers
    processes = psutil.Process().children(recursive=True)
    return {
        "sent_p": psutil.net_io_counters(pernic=True)["lo"].bytes_sent / unit,
        "written_p": sum(process.io_counters().write_bytes for process in processes) / unit,
        "syncer_cpu_s": sum(sum(process.cpu_times()[:2]) for process in syncers()),
    }


def peak_gb(process: psutil.Process) -> float:
    status = Path(f"/proc/{process.pid}/status").read_text("utf-8")
    return int(status.partition("VmHWM:")[2].split()[0]) * 1024 / 1e9


def end_children() -> None:
    children = psutil.Process().children(recursive=True)
    for child in children:
        with suppress(psutil.NoSuchProcess):
            child.kill()
    psutil.wait_procs(children, timeout=1)


def rounds_of(system: System, arguments: argparse.Namespace) -> list[Figures]:
    """Run a system, and return each round's figures, as means over the workers."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        log = stack.enter_context((folder / "log.txt").open("wb"))
        stack.callback(end_children)
        variables = os.environ | {"OMP_NUM_THREADS": "1", "TORCHFT_USE_OTEL": "false"}
        processes = [
            subprocess.Popen(words, stdin=subprocess.PIPE, stdout=log, stderr=log, env=variables)
            for words in commands(system, folder, arguments)
        ]
        totals: list[Figures] = []
        while (
            len(totals) < warm_rounds(system) + arguments.rounds + 1
            or totals[-1]["round_s"] - totals[0]["round_s"] < 60 * arguments.minutes
        ):
            if any(process.poll() is not None for process in processes):
                sys.exit(f"{(folder / 'log.txt').read_text('utf-8')[-3000:]}\n{system} has ended")
            time.sleep(0.02)
            lines = [path.read_text("utf-8").splitlines() for path in folder.glob("*.jsonl")]
            rows = [json.loads(own[len(totals)]) for own in lines if own[len(totals) :]]
            if len(rows) == system.workers:
                means = {name: statistics.mean(row[name] for row in rows) for name in rows[0]}
                totals.append(means | machine_totals(system))
        others = set(psutil.Process().children(recursive=True)).difference(syncers())
        peak = {"syncer_gb": sum(map(peak_gb, syncers())), "worker_gb": max(map(peak_gb, others))}
    return [{name: b[name] - a[name] for name in a} | peak for a, b in pairwise(totals)]


def checkpoint_costs(rounds: list[Figures]) -> Figures:
    """Return the run's time beyond that of as many rounds without writes to the disk."""
    plain = [row["round_s"] for row in rounds if row["written_p"] < 0.01]
    if not plain:
        sys.exit("every round has a checkpoint, so none shows the time without; raise --millions")
    added = statistics.mean(row["round_s"] for row in rounds) / statistics.mean(plain) - 1
    counts = {"rounds": len(rounds), "saving_rounds": len(rounds) - len(plain)}
    return {**counts, "added_percent": 100 * added}


def measure(system: System, arguments: argparse.Namespace) -> Figures:
    rounds = rounds_of(system, arguments)
    figures = medians(rounds[warm_rounds(system) :])
    if figures["syncer_cpu_s"]:
        bare_s = bare_syncer.round_cpu_s(system.parameters, system.workers)
        figures["bare_syncers"] = figures["syncer_cpu_s"] / bare_s
    return figures | (checkpoint_costs(rounds) if arguments.minutes else {})


def show(results: dict[str, Figures]) -> None:
    for figures in results.values() if "diloco" in results else ():
        figures["pauses"] = figures["blocked_s"] / results["diloco"]["blocked_s"]
    names = [name for name in COLUMNS if any(row.get(name) for row in results.values())]
    print(f"| system | {' | '.join(COLUMNS[name] for name in names)} |\n|---|{'--:|' * len(names)}")
    for system, row in results.items():
        cells = (f"{round(row[name], 2):g}" if row.get(name) else "" for name in names)
        print(f"| `{system}` | {' | '.join(cells)} |")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("systems", nargs="*", help=f"default: {' '.join(SYSTEMS)}")
    parser.add_argument("--millions", type=float, default=100, help="millions of parameters")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=3, help="in each run, after warming up")
    parser.add_argument("--minutes", type=float, default=0, help="of one long run")
    parser.add_argument("--step-s", type=float, default=0.25, help="with two workers")
    parser.add_argument("--torchft", metavar="PYTHON", help="an interpreter that has torchft 0.2")
    arguments = parser.parse_args()
    names = arguments.systems or [s for s in SYSTEMS if s != "torchft" or arguments.torchft]
    if not arguments.torchft and any(name.startswith("torchft") for name in names):
        parser.error("torchft needs --torchft, the path of an interpreter that has it")
    runs: dict[str, list[Figures]] = {name: [] for name in names}
    for _ in range(1 if arguments.minutes else arguments.runs):
        for name, rows in runs.items():
            rows.append(measure(System.named(name, arguments.millions), arguments))
            print(name, {key: round(value, 3) for key, value in rows[-1].items()}, file=sys.stderr)
    show({name: medians(rows) for name, rows in runs.items()})


if __name__ == "__main__":
    main()
