"""The interval of the default method's merges between real processes, and what one merge costs.

    python benchmarks/merge_costs.py 30 300
    python benchmarks/merge_costs.py 100 --partial
    python benchmarks/merge_costs.py 100 --workers 4 --syncers 4
    python benchmarks/merge_costs.py 100 --torchft /path/to/venv/bin/python

For each size, in millions of parameters, two workers of `round_costs.py` run on loopback with one
thread each, and without checkpoints. Steps sleep for a time in proportion to the size. The run is
planned for 100 rounds of 24 steps, so the default sends three levels. Costs are the CPU time of a
whole process, less the loop's own work, for each value and merge. A *copy* is `Tensor.copy_` of
fp32 values in main memory. With another release first in PYTHONPATH, the script measures that.
Beside the measured interval stand those of the simulator and of `gossamer plan`, for loops on CPUs.
"""

import argparse
import os
import statistics
import tempfile
import time
import timeit
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import torch
from round_costs import System, rounds_of, warm_rounds
from round_worker import INNER_STEPS

import gossamer as gm
from gossamer.core.metrics import EFFECTIVE_STEPS
from gossamer.lab.plan.estimate import estimate
from gossamer.lab.plan.model import planned_model
from gossamer.lab.plan.question import build_question

WORKERS, RUN_ROUNDS = 2, 100
DEFAULT = "recommended:merge_every=auto"  # `inner_steps` alone would end the frequent merges
PARTIAL = "partial"
SIMULATED_ROUNDS = 6
LOOPBACK = "10Gbit/s"
COPIED_VALUES = 100_000_000
# No setting fixes the rank: a slow link's would follow this machine's speed.
FIXED_FORMAT = """\
import sys
if "syncer" in sys.orig_argv:
    from gossamer.decoupled.default.message_size import MessageSizes, PartialFormat
    MessageSizes._fitting = lambda *_: PartialFormat(rank=32, num_slices=40)
"""
HEADER = """\
| system | millions | step, s | steps between merges | simulated | planned | a worker, ns \
| of these blocked | the syncers, ns | all together, ns | a copy, ns \
| a worker's peak, GB | the syncers' peak, GB |
|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|"""


@contextmanager
def partial_merges() -> Iterator[None]:
    """Let the syncers that start meanwhile use `FIXED_FORMAT`."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "sitecustomize.py").write_text(FIXED_FORMAT, "utf-8")
        paths = filter(None, [folder, os.environ.get("PYTHONPATH")])
        with patch.dict(os.environ, PYTHONPATH=os.pathsep.join(paths)):
            yield


def copy_ns() -> float:
    target, source = torch.ones(2, COPIED_VALUES)
    times = timeit.repeat(lambda: target.copy_(source), timer=time.thread_time, number=1, repeat=5)
    return statistics.median(times) * 1e9 / COPIED_VALUES


def simulated_interval(parameters: int, step_s: float) -> float:
    settings = {"inner_steps": INNER_STEPS, "merge_every": "auto"}
    result = gm.simulate(
        method=gm.build_method("recommended", settings),
        task=planned_model(parameters),
        workers=WORKERS,
        rounds=SIMULATED_ROUNDS,
        network=gm.Network(bandwidth=LOOPBACK),
        timing=gm.Timing(step_time=step_s, syncer_cores=1, trains_on_cpu=True),
        measure=gm.Measure(every=0),
        numerics="none",
    )
    return result.summary["records"][EFFECTIVE_STEPS]["mean"]


def planned_interval(parameters: int, step_s: float) -> float:
    step_tokens = 2**20
    question = {
        "parameters": parameters,
        "sites": [{"gpus": "1xCPU", "flops": "100GFLOPS", "memory": "16GB"}] * WORKERS,
        "network": LOOPBACK,
        "syncer_cores": 1,
        "step_time": step_s,
        "step_tokens": step_tokens,
        "tokens": RUN_ROUNDS * INNER_STEPS * step_tokens,
    }
    return estimate(build_question(question), "recommended").effective_steps


def modelled_cells(method: str, system: System, step_s: float) -> list[str]:
    is_modelled = method == system.method == DEFAULT and system.workers == WORKERS
    if not is_modelled:
        return ["", ""]
    parameters = system.parameters
    return [f"{model(parameters, step_s):.2f}" for model in (simulated_interval, planned_interval)]


def row_of(method: str, millions: float, given: argparse.Namespace) -> str:
    launched = DEFAULT if method == PARTIAL else method
    if launched == DEFAULT and given.syncers > 1:
        launched += f",syncers={given.syncers},syncers_at=sites"
    system = System(launched, given.workers, round(millions * 1e6), RUN_ROUNDS)
    step_s = given.step_ms * millions / 1e3
    options = argparse.Namespace(**vars(given), step_s=step_s, minutes=0)
    rounds = rounds_of(system, options)[warm_rounds(system) :]
    merges = sum(figures["merges"] for figures in rounds)

    def ns(name: str) -> float:
        return 1e9 * sum(figures[name] for figures in rounds) / merges / system.parameters

    interval = INNER_STEPS * len(rounds) / merges
    all_ns = system.workers * ns("cpu_s") + ns("syncer_cpu_s")
    costs = ns("cpu_s"), ns("blocked_s"), ns("syncer_cpu_s"), all_ns, copy_ns()
    peaks = rounds[-1]["worker_gb"], rounds[-1]["syncer_gb"]
    cells = [f"{step_s * system.workers / WORKERS:.2f}", f"{interval:.2f}"]
    cells += modelled_cells(method, system, step_s)
    cells += [f"{figure:.2f}" for figure in (*costs, *peaks)]
    return f"| `{method}` | {millions:g} | {' | '.join(cells)} |"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("millions", type=float, nargs="+")
    parser.add_argument("--rounds", type=int, default=2, help="measured, after warming up")
    parser.add_argument("--step-ms", type=float, default=5, help="for each million parameters")
    parser.add_argument("--workers", type=int, default=WORKERS, help="more have longer steps")
    parser.add_argument("--syncers", type=int, default=1, help="several are spread over the sites")
    parser.add_argument("--torchft", metavar="PYTHON", help="an interpreter that has torchft 0.2")
    parser.add_argument("--partial", action="store_true", help="also partial merges of rank 32")
    given = parser.parse_args()
    torch.set_num_threads(1)
    methods = [DEFAULT, "torchft"] if given.torchft else [DEFAULT]
    print(HEADER)
    for millions in given.millions:
        for method in methods:
            print(row_of(method, millions, given), flush=True)
        if given.partial:
            with partial_merges():
                print(row_of(PARTIAL, millions, given), flush=True)


if __name__ == "__main__":
    main()
