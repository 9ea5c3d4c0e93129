"""The pause at a round's end, of two DiLoCo workers on loopback: Gossamer, torchft, gloo by hand.

    python benchmarks/pause.py --millions 64 --runs 5 --torchft /path/to/venv/bin/python

A round has one inner step with a constant gradient. The pause lasts from the end of that step until
the next may begin. In each run all systems take their turn; a system's figure is the median over
the runs, of the median over both workers and all rounds but the first two and the last.

    gloo         subtraction, `all_reduce` and a Nesterov step: no checks and no fault tolerance
    torchft      its `DiLoCo` over gloo; only with --torchft, an interpreter that has torchft 0.2
    gossamer     `gm.join` with `diloco`
    a codec      the same with that codec, such as int8 or topk:0.01
    unguarded    the same as gossamer, with update_guard=false
    tls          the same as gossamer, with certificates
    checkpoint   the same as gossamer, with a checkpoint in each round. Rounds last --round-s, so
                 that the disk is done. Beside it is the time to copy the state once.
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
from torch import nn

SYSTEMS = ("gloo", "torchft", "gossamer", "int8", "int4", "topk:0.01", "checkpoint")
WORKERS = 2
TENSORS = 32
WARM_ROUNDS = 2
OUTER_RATE, OUTER_MOMENTUM = 0.7, 0.9
PATIENCE_S = 900.0
GOSSAMER = (sys.executable, "-m", "gossamer")
LIGHTHOUSE = """
import sys, threading
from torchft.coordination import LighthouseServer
server = LighthouseServer(bind=sys.argv[1], min_replicas=int(sys.argv[2]))
threading.Event().wait()
"""


@dataclass(frozen=True)
class Trial:
    """One run of one system."""

    system: str
    millions: float
    rounds: int
    round_s: float
    threads: int
    device: str
    address: str
    folder: str

    @property
    def codec(self) -> str:
        """Return the codec of a run with Gossamer."""
        is_plain = self.system in ("gossamer", "unguarded", "tls", "checkpoint")
        return "none" if is_plain else self.system

    @property
    def settings(self) -> dict[str, Any]:
        """Return the settings of Gossamer's method."""
        return {"inner_steps": 1, "codec": self.codec, "update_guard": self.system != "unguarded"}

    @property
    def certificates(self) -> str | None:
        """Return the folder with the run's certificates, if it has any."""
        return f"{self.folder}/certs" if self.system == "tls" else None


# ------------------------------------------------------------------------------------------ workers


class Loop:
    """A worker's model and inner optimizer, and the pauses after its steps."""

    def __init__(self, trial: Trial, worker: int) -> None:
        self.trial = trial
        size = int(trial.millions * 1e6) // TENSORS
        torch.manual_seed(0)
        self.model = nn.ParameterList(torch.randn(size).to(trial.device) for _ in range(TENSORS))
        torch.manual_seed(1 + worker)
        self._gradients = [torch.randn(size).to(trial.device) for _ in range(TENSORS)]
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1e-3)
        # The first hook: torchft does a round's end in a later one.
        self.optimizer.register_step_post_hook(self._note_step)
        self._stepped = self._clocks()
        self.pauses: list[dict[str, float]] = []

    def _clocks(self) -> tuple[float, float]:
        if self.trial.device.startswith("cuda"):
            torch.cuda.synchronize(self.trial.device)
        return time.perf_counter(), time.process_time()

    def _note_step(self, *_: object) -> None:
        self._stepped = self._clocks()

    def run(self, end_round: Callable[[], object]) -> None:
        """Do all rounds."""
        for _ in range(self.trial.rounds):
            if self.trial.system == "checkpoint":
                time.sleep(self.trial.round_s)
            for parameter, gradient in zip(self.model, self._gradients, strict=True):
                parameter.grad = gradient
            self.optimizer.step()
            end_round()
            wall_s, cpu_s = (b - a for a, b in zip(self._stepped, self._clocks(), strict=True))
            self.pauses.append({"pause_s": wall_s, "cpu_s": cpu_s})

    def copy_s(self) -> float:
        """Return the time to copy the state once: parameters and outer momentum, to new memory."""
        began_s, _ = self._clocks()
        copies = [tensor.detach().to("cpu", copy=True) for tensor in self.model]
        copies += [tensor.to("cpu", copy=True) for tensor in self._gradients]  # as large
        return self._clocks()[0] - began_s


def by_hand(loop: Loop, worker: int) -> None:
    """Run DiLoCo on one flat vector, with gloo's all-reduce."""
    address = f"tcp://{loop.trial.address}"
    torch.distributed.init_process_group("gloo", address, rank=worker, world_size=WORKERS)
    parameters = nn.utils.parameters_to_vector(loop.model.parameters()).detach()
    nn.utils.vector_to_parameters(parameters, loop.model.parameters())  # views of it from now on
    anchor = parameters.clone()
    velocity = torch.zeros_like(anchor)
    total = torch.empty_like(anchor)

    def end_round() -> None:
        torch.distributed.all_reduce(torch.sub(anchor, parameters, out=total))
        velocity.mul_(OUTER_MOMENTUM).add_(total, alpha=1 / WORKERS)
        anchor.sub_(total, alpha=OUTER_RATE / WORKERS)
        anchor.sub_(velocity, alpha=OUTER_RATE * OUTER_MOMENTUM)
        parameters.copy_(anchor)

    loop.run(end_round)
    torch.distributed.destroy_process_group()


def with_torchft(loop: Loop, worker: int) -> None:
    """Run torchft's DiLoCo, as one replica group of one rank."""
    import torchft
    from torchft.local_sgd import DiLoCo

    store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    manager = torchft.Manager(
        pg=torchft.ProcessGroupGloo(timeout=timedelta(seconds=PATIENCE_S)),
        state_dict=dict,
        load_state_dict=lambda state: None,
        min_replica_size=WORKERS,
        use_async_quorum=False,
        init_sync=False,
        replica_id=f"worker-{worker}",
        rank=0,
        world_size=1,
        hostname="127.0.0.1",
        store_addr="127.0.0.1",
        store_port=store.port,
        lighthouse_addr=f"http://{loop.trial.address}",
    )
    outer = torch.optim.SGD(
        loop.model.parameters(), lr=OUTER_RATE, momentum=OUTER_MOMENTUM, nesterov=True
    )
    with DiLoCo(manager, [loop.model], loop.optimizer, outer, sync_every=1):
        loop.run(lambda: None)
    if manager.current_step() != loop.trial.rounds:
        raise SystemExit(f"torchft has committed only {manager.current_step()} rounds")


def with_gossamer(loop: Loop, worker: int) -> None:
    """Run Gossamer's DiLoCo around the loop."""
    import gossamer as gm

    trial = loop.trial
    with gm.join(
        trial.address,
        method=gm.DiLoCo(**trial.settings),
        model=loop.model,
        optimizer=loop.optimizer,
        worker=worker,
        certificates=trial.certificates,
        folder=f"{trial.folder}/run" if trial.system == "checkpoint" else None,
    ) as run:
        loop.run(run.step)


def work(trial: Trial, worker: int) -> None:
    """Be one worker of a trial, and write its times to the trial's folder."""
    torch.set_num_threads(trial.threads)
    if trial.device == "toy":
        sys.path.append(str(Path(__file__).parents[1] / "tests"))
        import toy_device

        toy_device.register()
    loop = Loop(trial, worker)
    {"gloo": by_hand, "torchft": with_torchft}.get(trial.system, with_gossamer)(loop, worker)
    copy = {"copy_s": loop.copy_s()} if trial.system == "checkpoint" else {}
    rounds = [pause | copy for pause in loop.pauses[WARM_ROUNDS:-1]]
    Path(trial.folder, f"{worker}.json").write_text(json.dumps(rounds), encoding="utf-8")
    if trial.system == "torchft":  # its threads do not end
        os._exit(0)


# ------------------------------------------------------------------------------------------- trials


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


@contextmanager
def started(command: Sequence[str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a process until the end of the block."""
    with log.open("ab") as file, subprocess.Popen(command, stdout=file, stderr=file) as process:
        try:
            yield process
        finally:
            process.kill()


def server_of(trial: Trial, python: str) -> list[str] | None:
    """Return the command of the process at which a trial's workers meet, if there is one."""
    if trial.system == "gloo":
        return None
    if trial.system == "torchft":
        return [python, "-c", LIGHTHOUSE, trial.address, str(WORKERS)]
    settings = ",".join(f"{name}={value}".lower() for name, value in trial.settings.items())
    command = [*GOSSAMER, "coordinator", "--method", f"diloco:{settings}"]
    command += ["--workers", str(WORKERS), "--rounds", str(trial.rounds)]
    command += ["--listen", trial.address, "--store", f"{trial.folder}/store.sqlite"]
    if trial.certificates is not None:
        issue = [*GOSSAMER, "certs", "--out", trial.certificates, "--workers", str(WORKERS)]
        subprocess.run(issue, check=True, stdout=subprocess.DEVNULL)
        command += ["--certs", trial.certificates]
    return command


def wait_until_listening(server: subprocess.Popen[bytes], address: str) -> None:
    host, _, port = address.partition(":")
    while server.poll() is None:
        with socket.socket() as probe:
            if probe.connect_ex((host, int(port))) == 0:
                return
        time.sleep(0.1)


def measure(trial: Trial, python: str) -> dict[str, float]:
    """Run a trial, and return the medians of its times."""
    log = Path(trial.folder, "log.txt")
    with ExitStack() as stack:
        processes = []
        if (command := server_of(trial, python)) is not None:
            processes.append(stack.enter_context(started(command, log)))
            if trial.system == "torchft":  # its workers give up soon
                wait_until_listening(processes[0], trial.address)
        part = [python, __file__, "--trial", json.dumps(asdict(trial)), "--worker"]
        workers = [stack.enter_context(started([*part, str(w)], log)) for w in range(WORKERS)]
        until_s = time.monotonic() + PATIENCE_S
        while [worker.poll() for worker in workers] != [0] * WORKERS:
            if any(p.poll() for p in (*processes, *workers)) or time.monotonic() > until_s:
                raise SystemExit(f"{trial.system} has failed:\n{log.read_text('utf-8')[-3000:]}")
            time.sleep(0.2)
    files = [Path(trial.folder, f"{worker}.json") for worker in range(WORKERS)]
    return medians([row for file in files for row in json.loads(file.read_bytes())])


def medians(rows: Sequence[dict[str, float]]) -> dict[str, float]:
    return {name: statistics.median(row[name] for row in rows) for name in rows[0]}


def summary(runs: dict[str, list[dict[str, float]]]) -> dict[str, dict[str, Any]]:
    """Return each system's medians, the range of its pause, and its ratios to the others'."""
    results: dict[str, dict[str, Any]] = {system: medians(rows) for system, rows in runs.items()}
    for system, result in results.items():
        pauses = [row["pause_s"] for row in runs[system]]
        result["range_s"] = [min(pauses), max(pauses)]
        others = [other for other in ("gloo", "torchft", "gossamer") if other in results]
        result["ratios"] = {o: result["pause_s"] / results[o]["pause_s"] for o in others}
    return results


def show(results: dict[str, dict[str, Any]]) -> None:
    others = next(iter(results.values()))["ratios"]
    ratios = "".join(f"{'/ ' + other:>12}" for other in others)
    print(f"{'':12}{'pause, s':>9}{'range':>15}{'CPU, s':>9}{ratios}")
    for system, result in results.items():
        extremes = "{:.2f} to {:.2f}".format(*result["range_s"])
        ratios = "".join(f"{ratio:12.2f}" for ratio in result["ratios"].values())
        print(f"{system:12}{result['pause_s']:9.2f}{extremes:>15}{result['cpu_s']:9.2f}{ratios}")
    if {"checkpoint", "gossamer"} <= results.keys():
        added_s = results["checkpoint"]["pause_s"] - results["gossamer"]["pause_s"]
        copy_s = results["checkpoint"]["copy_s"]
        print(f"a checkpoint adds {added_s:.2f} s; copying the state takes {copy_s:.2f} s")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("systems", nargs="*", help=f"default: {' '.join(SYSTEMS)}")
    parser.add_argument("--millions", type=float, default=64, help="of fp32 parameters")
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=7, help="in each run")
    parser.add_argument("--round-s", type=float, default=4.0, help="of training, for checkpoint")
    parser.add_argument("--threads", type=int, default=1, help="of PyTorch, in each worker")
    parser.add_argument("--device", default="cpu", help="of the model: cpu, cuda or toy")
    parser.add_argument("--torchft", metavar="PYTHON", help="an interpreter that has torchft")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    parser.add_argument("--trial", type=json.loads, help=argparse.SUPPRESS)
    parser.add_argument("--worker", type=int, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if "torchft" in arguments.systems and arguments.torchft is None:
        parser.error("torchft needs --torchft, the path of an interpreter that has it")
    if arguments.rounds < WARM_ROUNDS + 2 or arguments.runs < 1:
        parser.error(f"--rounds is at least {WARM_ROUNDS + 2}, and --runs at least 1")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    if arguments.trial is not None:
        work(Trial(**arguments.trial), arguments.worker)
        return
    systems = arguments.systems or [s for s in SYSTEMS if s != "torchft" or arguments.torchft]
    names = ("millions", "rounds", "round_s", "threads", "device")
    sizes = {name: getattr(arguments, name) for name in names}
    runs: dict[str, list[dict[str, float]]] = {system: [] for system in systems}
    for run in range(arguments.runs):
        for system, rows in runs.items():
            with tempfile.TemporaryDirectory() as folder:
                trial = Trial(system, address=free_address(), folder=folder, **sizes)
                python = arguments.torchft if system == "torchft" else sys.executable
                rows.append(measure(trial, python))
            print(f"run {run + 1}, {system}: {rows[-1]['pause_s']:.2f} s", file=sys.stderr)
    if arguments.json:
        print(json.dumps(summary(runs), indent=1))
    else:
        show(summary(runs))


if __name__ == "__main__":
    main()
