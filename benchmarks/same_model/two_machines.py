"""One DeepSpeed fine-tuning job: alone, across two machines on Ethernet, and as two sites.

    python benchmarks/same_model/two_machines.py runs/two-machines

A machine is a network namespace (so as root) with one core, and `zero_program.py` is the job.
The link carries the bf16 model in as many steps as that of the real case below. Finished runs
are kept in the folder's results.jsonl, and are not run again.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from launched import run_commands, site_commands

from gossamer.testing.namespaces import Hosts, missing, shaped_hosts
from tasks import TWO_MACHINES

# The real case: 7B parameters, two machines of 8 A100, and 10 Gbit/s.
PARAMETERS, GPU_FLOPS, GPU_TOKENS, LINK_BITS = 7e9, 150e12, 4 * 2048, 10e9
REAL_STEP_S = 6 * PARAMETERS * GPU_TOKENS / GPU_FLOPS
STEPS_FOR_MODEL = 16 * PARAMETERS / LINK_BITS / REAL_STEP_S

FAST_MBIT = 10_000
PROGRAM = [sys.executable, str(Path(__file__).resolve().with_name("zero_program.py"))]
Row = dict[str, Any]


def commands(case: Row, hosts: Hosts, folder: Path) -> list[tuple[int, list[str]]]:
    """Return a run's commands, each with its machine."""

    def program(machine: int) -> list[str]:
        return [*PROGRAM, json.dumps(case), str(machine)]

    if case["run"] != "sites":
        return [(machine, program(machine)) for machine in range(1 + (case["run"] == "across"))]
    return site_commands(hosts, [program(0), program(1)], folder)


def measure(case: Row, parent: Path) -> Row:
    """Run a case; its time lasts from the first step until each machine has the final model."""
    folder = Path(tempfile.mkdtemp(prefix=f"{case['run']}-", dir=parent))
    cores = sorted(os.sched_getaffinity(0))
    with shaped_hosts(2, mbit=case["mbit"], mtu=1500) as hosts:
        lines = commands(case, hosts, folder)
        pinned = [(n, ["taskset", "-c", str(cores[n]), *line]) for n, line in lines]
        began_s = time.monotonic()
        run_commands(hosts, pinned, folder)
        whole_s, sent = time.monotonic() - began_s, max(map(hosts.sent_bytes, range(2)))
    ends = [json.loads(path.read_bytes()) for path in sorted(folder.glob("machine-*.json"))]
    examples = sorted(number for end in ends for number in end["examples"])
    if examples != list(range(len(TWO_MACHINES.data().train))):
        sys.exit(f"the run did not train on each example once: see {folder}")
    if len({end["loss"] for end in ends}) > 1:
        sys.exit(f"the machines ended with different models: see {folder}")
    return case | {
        "time_s": round(max(e["ended_s"] for e in ends) - min(e["began_s"] for e in ends), 2),
        "with_start_s": round(whole_s, 1),
        "sent_mb": round(sent / 1e6, 1),
        "loss": ends[0]["loss"],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("folder", type=Path)
    parser.add_argument("--stage", type=int, choices=range(4), default=2)
    parser.add_argument("--seeds", type=int, default=3)
    options = parser.parse_args()
    if reason := "needs two cores" if len(os.sched_getaffinity(0)) < 2 else missing():
        sys.exit(f"nothing was run: {reason}")
    options.folder.mkdir(parents=True, exist_ok=True)
    results = options.folder / "results.jsonl"
    results.touch()

    def result(run: str, seed: int, mbit: float = FAST_MBIT, rate: int = 1) -> Row:
        case = {"run": run, "stage": options.stage, "seed": seed, "mbit": mbit, "rate": rate}
        stored = map(json.loads, results.read_text().splitlines())
        row = next((row for row in stored if case.items() <= row.items()), None)
        if row is None:
            row = measure(case, options.folder)
            with results.open("a") as file:
                print(json.dumps(row), file=file)
        print(json.dumps(row), flush=True)
        return row

    model = TWO_MACHINES.model(0)
    trained = sum(weight.numel() for weight in model.parameters() if weight.requires_grad)
    print(json.dumps({"run": "untrained", "parameters": trained, **TWO_MACHINES.score(model)}))
    step_s = result("alone", 0)["time_s"] / TWO_MACHINES.steps
    mbit = round(16 * trained / (STEPS_FOR_MODEL * step_s) / 1e6, 1)
    for seed in range(options.seeds):
        if seed:
            result("alone", seed)
        result("sites", seed, mbit)
        # One job's loss does not depend on its link, so only its first run waits for the slow one.
        result("across", seed, FAST_MBIT if seed else mbit)
    result("across", 0, rate=2)


if __name__ == "__main__":
    main()
