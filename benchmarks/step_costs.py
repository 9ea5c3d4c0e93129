"""The time of a program's step under each system, between two processes on loopback.

    python benchmarks/step_costs.py --torchft /path/to/venv/bin/python

For half of a step the loop runs Python, as when it launches kernels; then it sleeps, as when it
waits for a GPU. The systems run in turn, and a figure is the median of the runs. The example's
steps take a few milliseconds.
"""

import argparse
import json
import os
import runpy
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import torch
from round_worker import with_torchft
from torch.optim.optimizer import register_optimizer_step_pre_hook

EXAMPLE = Path(__file__).parents[1] / "examples" / "own_loop.py"
SYSTEMS = ("diloco:inner_steps=30,codec=int8", "recommended", "torchft")
ROUND, WARM_STEPS, END_STEPS = 30, 45, 15  # the steps between these are whole rounds


class Case(NamedTuple):
    step_s: float
    parameters: int
    tensors: int
    steps: int


CASES = {
    "50ms": Case(0.05, 2_000_000, 200, 240),
    "200ms": Case(0.2, 20_000_000, 400, 150),
    "example": Case(0.0, 0, 0, 0),
}


class BusyLoop:
    def __init__(self, case: Case) -> None:
        torch.manual_seed(0)
        size = case.parameters // case.tensors
        self.model = torch.nn.ParameterList(torch.randn(size) for _ in range(case.tensors))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1e-3, foreach=True)
        torch.manual_seed(os.getpid())
        self._gradients = [torch.randn(size) for _ in self.model]
        self._case = case
        self.step()
        began_s = time.thread_time()
        self.step()
        # Measured now, as torchft works within the optimizer's step.
        self._python_s = case.step_s / 2 - (time.thread_time() - began_s)

    def step(self) -> None:
        for parameter, gradient in zip(self.model, self._gradients, strict=True):
            parameter.grad = gradient
        self.optimizer.step()

    def compute(self) -> None:
        until_s, value = time.thread_time() + self._python_s, torch.zeros(1)
        while time.thread_time() < until_s:
            value.neg_()
        time.sleep(self._case.step_s / 2)

    def run(self, worker: int, after_step: Callable[[], object]) -> None:
        for _ in range(self._case.steps):
            self.compute()
            self.step()


def work(name: str, folder: str, place: list[object]) -> None:
    """Train as one of the two processes, and write its mean step time."""
    case, times = CASES[name], list[float]()
    if name == "example":
        register_optimizer_step_pre_hook(lambda *_: times.append(time.perf_counter()))
        runpy.run_path(str(EXAMPLE))["main"]()
    else:
        loop = BusyLoop(case)
        loop.optimizer.register_step_pre_hook(lambda *_: times.append(time.perf_counter()))
        if place:
            with_torchft(loop, *place, inner_steps=ROUND, num_fragments=2)
        else:
            from gossamer import join

            run = join(model=loop.model, optimizer=loop.optimizer)
            for _ in run.steps(case.steps):
                loop.compute()
                loop.step()
                run.step(torch.rand(()))
    kept = times[WARM_STEPS : 1 - END_STEPS]
    Path(folder, f"{os.getpid()}.json").write_text(str((kept[-1] - kept[0]) / (len(kept) - 1)))


def step_ms(system: str, name: str, torchft: str) -> float:
    from round_costs import end_children, torchft_commands

    with tempfile.TemporaryDirectory() as folder, Path(folder, "log").open("w") as log:
        worker = [__file__, "--work", name, folder]
        launch = ["launch", "--workers", "2", "--method", system, "--out", f"{folder}/run"]
        commands = [[sys.executable, "-m", "gossamer", *launch, "--", sys.executable, *worker]]
        if system == "torchft":
            commands = torchft_commands(torchft, 2, worker)
        variables = os.environ | {"OMP_NUM_THREADS": "1", "TORCHFT_USE_OTEL": "false"}
        try:
            processes = [
                subprocess.Popen(
                    words, stdin=subprocess.PIPE, stdout=log, stderr=log, env=variables
                )
                for words in commands
            ]
            while len(list(Path(folder).glob("*.json"))) < 2:
                if any(process.poll() for process in processes):
                    sys.exit(Path(folder, "log").read_text()[-3000:])
                time.sleep(0.2)
            time.sleep(0.2)
        finally:
            end_children()
        return 1e3 * statistics.mean(float(p.read_text()) for p in Path(folder).glob("*.json"))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--torchft", metavar="PYTHON", help="an interpreter that has torchft 0.2")
    arguments = parser.parse_args()
    print("| case | system | step, ms | / diloco |\n|---|---|--:|--:|")
    for name in arguments.cases:
        systems = SYSTEMS if arguments.torchft and name != "example" else SYSTEMS[:-1]
        runs = [
            [step_ms(s, name, arguments.torchft) for s in systems] for _ in range(arguments.runs)
        ]
        medians = [statistics.median(column) for column in zip(*runs, strict=True)]
        for system, ms in zip(systems, medians, strict=True):
            print(f"| {name} | `{system}` | {ms:.2f} | {ms / medians[0]:.2f} |", flush=True)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--work"]:
        work(sys.argv[2], sys.argv[3], json.loads(sys.argv[4]) if sys.argv[4:] else [])
    else:
        main()
