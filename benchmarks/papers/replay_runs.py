"""Real runs with kills, a return and a cut link, done again bit for bit from their event tapes.

    python benchmarks/papers/replay_runs.py --runs 3

Four workers on hosts of their own (network namespaces, so as root) carry out a recipe. Two of them
are killed, one comes back, and nothing gets through between two others for a while. Then `gossamer
replay` has to end with the `parameters_sha256` of each worker.
"""

import argparse
import ctypes
import json
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

import gossamer.cli
import gossamer.cluster.process.syncers.syncer
import gossamer.cluster.process.worker
import gossamer.lab.replay.conductor
from gossamer.cluster.job import Job
from gossamer.cluster.net.certs import issue
from gossamer.methods import DiLoCo
from gossamer.recipe.loading import load_recipe
from gossamer.testing.namespaces import HUB_ADDRESS, Hosts, enter_namespace, shaped_hosts
from gossamer.training.settings import Training

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests"))

from harnesses.toy_tasks import TinyMLP

PORT = 7000
PR_SET_PDEATHSIG = 1  # of linux/prctl.h
WORKERS = 4
METHODS = {
    "diloco": "",
    "factored_gossip": 'mix1 = "global"\nmix2 = "pair"',
    "gasloc": "",
    "decoupled_diloco": "fragments = 2\ndue_steps = 1",
}
RECIPE = """
seed = {seed}
[task]
name = "images"
model = "cnn"
data = "digits"
[train]
workers = 4
rounds = {rounds}
batch_size = 2
learning_rate = 1e-3
[method]
name = "{method}"
inner_steps = 2
{hyperparameters}
[network]
bandwidth = "100Mbit/s"
deadline = "6s"
keepalive = "2s"
[timing]
step_time = "100ms"
[run]
world = "cluster"
threads = 1
play = true
"""


def warm_up() -> None:
    """Import now what torch imports when it is first used, and not in each process."""
    engine = Job(DiLoCo(), TinyMLP(), Training(workers=1, rounds=1)).build_engine()
    engine.train(engine.new_replicas(1)[1][0], 1)


def fork() -> int:
    """Fork a process that ends with this one, whatever ends it; as `os.fork`."""
    sys.stdout.flush()
    pid = os.fork()
    if pid == 0:
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    return pid


def start(words: list[str], log: Path, namespace: str | None = None) -> int:
    """Start a `gossamer` command in a process of its own; its id."""
    if pid := fork():
        return pid
    code = 3
    try:
        if namespace is not None:
            enter_namespace(namespace)
        handle = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.dup2(handle, 1)
        os.dup2(handle, 2)
        code = gossamer.cli.run(words)
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code)


class Run:
    """One run, in a folder."""

    def __init__(self, folder: Path, hosts: Hosts, recipe: Path) -> None:
        self._folder, self._hosts, self._recipe = folder, hosts, recipe
        self._certs = folder / "certs"
        loaded = load_recipe(recipe)
        addresses = [HUB_ADDRESS, *(hosts.address(worker) for worker in range(WORKERS))]
        issue(self._certs, WORKERS, addresses, num_syncers=loaded.method.num_syncers)
        listen = f"{HUB_ADDRESS}:{PORT}"
        store = str(folder / "store.sqlite")
        words = ["coordinator", str(recipe), "--listen", listen, "--store", store]
        self._others = [self._start(words, "coordinator", hosts.hub_name)]
        for index in range(loaded.method.num_syncers):
            at = f"{HUB_ADDRESS}:{PORT + 1 + index}"
            words = ["syncer", *self._joining(at), "--index", str(index)]
            self._others.append(self._start(words, f"syncer-{index}", hosts.hub_name))
        self.workers = {worker: self.start_worker(worker) for worker in range(WORKERS)}

    def _joining(self, listen: str) -> list[str]:
        out = str(self._folder / "run")
        join = f"{HUB_ADDRESS}:{PORT}"
        return [str(self._recipe), "--join", join, "--listen", listen, "--out", out]

    def _start(self, words: list[str], name: str, namespace: str) -> int:
        words = [*words, "--certs", str(self._certs)]
        return start(words, self._folder / f"{name}.log", namespace)

    def start_worker(self, worker: int) -> int:
        listen = f"{self._hosts.address(worker)}:{PORT}"
        words = ["worker", *self._joining(listen), "--index", str(worker)]
        return self._start(words, f"worker-{worker}", self._hosts.name(worker))

    def rounds(self, worker: int) -> int:
        """How many rounds a worker has told of."""
        path = self._folder / "run" / f"worker-{worker:03d}" / "metrics.jsonl"
        lines = path.read_text().splitlines() if path.is_file() else []
        told = [json.loads(line).get("round", 0) for line in lines if '"kind": "round"' in line]
        return max(told, default=0)

    def wait(self, what: str, condition: Callable[[], bool], timeout_s: float = 120.0) -> None:
        until_s = time.monotonic() + timeout_s
        while not condition():
            if time.monotonic() > until_s:
                raise SystemExit(f"not within {timeout_s:g} s: {what}; see {self._folder}")
            time.sleep(0.05)

    def wait_rounds(self, worker: int, rounds: int) -> None:
        self.wait(f"worker {worker} in round {rounds}", lambda: self.rounds(worker) >= rounds)

    def kill(self, worker: int) -> None:
        os.kill(self.workers[worker], signal.SIGKILL)
        os.waitpid(self.workers.pop(worker), 0)

    def end(self) -> None:
        """Wait for those who are left, and end the rest."""
        for worker, pid in self.workers.items():
            if os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) != 0:
                raise SystemExit(f"worker {worker} has failed; see {self._folder}")
        for pid in self._others:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)


def disturbed_run(folder: Path, recipe: Path, *, cut_s: float) -> None:
    """Two kills, one return, one cut link."""
    with shaped_hosts(WORKERS, mbit=100) as hosts:
        run = Run(folder, hosts, recipe)
        run.wait_rounds(0, 3)
        run.kill(2)
        run.wait_rounds(0, 6)
        run.kill(3)
        run.wait_rounds(0, 8)
        run.workers[2] = run.start_worker(2)
        since = run.rounds(2)
        run.wait("the return of worker 2", lambda: run.rounds(2) > max(since, 8))
        hosts.part(0, 1)
        time.sleep(cut_s)
        hosts.reunite(0, 1)
        if run.rounds(0) >= load_recipe(recipe).train.rounds:
            raise SystemExit("the run was over too soon: give it more --rounds")
        run.end()


def replayed(folder: Path, recipe: Path) -> dict[str, Any]:
    """Return what `gossamer replay` says, with the time that it took."""
    log, began_s = folder / "replay.log", time.monotonic()
    pid = start(["replay", str(folder / "run"), str(recipe), "--json"], log)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    text = log.read_text()
    begin = f"\n{text}".find("\n{")  # the log has stderr's notes too
    if code not in (0, 3) or begin < 0:
        raise SystemExit(text)
    told, _ = json.JSONDecoder().raw_decode(text, begin)
    return {**told, "seconds": time.monotonic() - began_s}


def one(method: str, seed: int, folder: Path, options: argparse.Namespace) -> bool:
    """Run, replay, and print a line; whether all workers end with the run's parameters."""
    recipe = folder / "recipe.toml"
    recipe.write_text(RECIPE.format(
        seed=seed, rounds=options.rounds, method=method, hyperparameters=METHODS[method]
    ))  # fmt: skip
    began_s = time.monotonic()
    disturbed_run(folder, recipe, cut_s=options.cut)
    run_s = time.monotonic() - began_s
    told = replayed(folder, recipe)
    workers = [w for w in told["workers"] if w["in_run"] is not None]
    equal = sum(w["parameters_sha256"] == w["in_run"] for w in workers)
    tapes = sum(path.stat().st_size for path in (folder / "run").glob("*/tape.jsonl"))
    lines = [
        f"{method} run {seed + 1}: {equal} of {len(workers)} workers equal; run {run_s:.0f} s, "
        f"replay {told['seconds']:.0f} s, tapes {tapes / options.rounds / WORKERS:.0f} bytes per "
        f"worker and round",
        *(f"    {fault}" for fault in told["faults"]),
    ]
    print("\n".join(lines), flush=True)
    return bool(told["equal"])


def all_at_once(method: str, folder: Path, options: argparse.Namespace) -> list[bool]:
    """Return for each run of a method, all of which go on side by side, whether it was equal."""
    pids = []
    for seed in range(options.runs):
        own = folder / f"{method}-{seed}"
        own.mkdir(parents=True)
        pid = fork()
        if pid == 0:
            code = 1
            try:
                code = 0 if one(method, seed, own, options) else 1
            except SystemExit as error:
                print(f"{method} run {seed + 1}: {error}")
            finally:
                sys.stdout.flush()
                os._exit(code)
        pids.append(pid)
    return [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0 for pid in pids]


def main() -> None:
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("--method", action="append", choices=METHODS, help="default: all")
    parser.add_argument("--runs", type=int, default=3, help="runs of each method")
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--cut", type=float, default=4.0, help="seconds without the link")
    parser.add_argument("--keep", type=Path, help="a folder for the runs; default: none is kept")
    options = parser.parse_args()
    torch.set_num_threads(1)
    results = list[bool]()
    warm_up()
    with tempfile.TemporaryDirectory() as scratch:
        for method in options.method or METHODS:
            results += all_at_once(method, options.keep or Path(scratch), options)
    print(f"{sum(results)} of {len(results)} replays equal the run in every worker")
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
