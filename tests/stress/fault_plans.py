"""Random fault plans by the thousand: what must hold after each is in `tests/harnesses`.

    python tests/stress/fault_plans.py --seeds 0-4999 --out plans.jsonl
    python tests/stress/fault_plans.py --seeds 17-17        # the same run again, with its plan
    python tests/stress/fault_plans.py --seeds 0-999 --defect hung-workers-join-again
    python tests/stress/fault_plans.py --seeds 0-999 --faulty   # and a worker that sends nonsense
    python tests/stress/fault_plans.py --seeds 0-999 --slow     # transfers outlast the deadline
    python tests/stress/fault_plans.py --seeds 0-999 --progress # Mix1, syncers and lost disks

Each seed draws a method, two to five simulated workers, and crashes, hangs, outages, partitions and
restarts of the coordinator. Each worker has a different optimum, so that they agree only if they
mix. The run must end within a computed time with finite values; workers of `diloco` and `local_sgd`
must be bit-identical; a resume may go back by one round; a worker that was never lost must take
each step once; and while all paths work, no healthy worker may be evicted. Half of the plans have
an outlier update: it must not reach the model, and no other update may be dropped.

Without options each plan runs a second time with a rollback: all workers are killed, and none may
later load an abandoned checkpoint. Half of these runs have an unplanned worker, if their method
takes one.

`--progress` draws plans of its own for the four systems and four variants of DiLoCo. Sites are
unequally far apart, workers and syncers crash during their exchanges, and half of them lose their
disks. A crash must cost the others no deadline. Four rounds after the last fault, no exchange may
fail, rounds must take their usual time, and each learner's work on each fragment must be merged in
at least two of three rounds. Each plan runs a second time with workers that join, and planned ones
that are drained or retired; half of the runs that grow then resume, often with newcomers alone.

`--defect` puts an old defect back, and stops at the first seed that finds it. Each seed that fails
is printed with the command that repeats it, and with `--out` written at once.
"""

import argparse
import json
import sys
import time
from collections import Counter
from contextlib import nullcontext
from pathlib import Path

import torch

sys.path.insert(0, str(Path(__file__).parents[1]))

from harnesses.fault_cases import FaultCase, random_fault_case, with_faulty_peer, with_slow_links
from harnesses.old_defects import DEFECTS
from harnesses.progress_cases import ProgressCase, random_progress_case, with_turnover
from harnesses.rollback_cases import RollbackCase


def failure_of(case: FaultCase | ProgressCase | RollbackCase) -> tuple[str, str | None]:
    """Return how a case ended, and what was wrong with that."""
    try:
        return case.verify(), None
    except Exception as error:  # noqa: BLE001  # whatever it is, it is what is looked for
        return "failed", f"{type(error).__name__}: {str(error).splitlines()[0][:300]}"


def main() -> None:
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("--seeds", default="0-999", help="first and last seed: A-B")
    parser.add_argument("--defect", choices=sorted(DEFECTS), help="an old defect to put back")
    parser.add_argument("--faulty", action="store_true", help="add a faulty worker to each plan")
    parser.add_argument("--slow", action="store_true", help="with a large model on slow links")
    parser.add_argument("--progress", action="store_true", help="plans for the rules of progress")
    parser.add_argument("--out", type=Path, help="JSON-lines file that failures are appended to")
    given = parser.parse_args()
    if given.progress and (given.faulty or given.slow):
        parser.error("--progress has plans of its own: leave out --faulty and --slow")
    options = [f" --{name}" for name in ("faulty", "slow", "progress") if getattr(given, name)]
    torch.set_num_threads(1)
    first, _, last = given.seeds.partition("-")
    ends: Counter[str] = Counter()
    began_s = time.process_time()
    with DEFECTS[given.defect]() if given.defect else nullcontext():
        for seed in range(int(first), int(last or first) + 1):
            case = random_fault_case(seed)
            case = with_faulty_peer(case) if given.faulty else case
            case = with_slow_links(case) if given.slow else case
            chosen = random_progress_case(seed) if given.progress else case
            if first == last:
                print(chosen, flush=True)
            end, wrong = failure_of(chosen)
            if wrong is None and not (options or given.defect):
                ends[end] += 1
                end, wrong = failure_of(RollbackCase(case))
                end = f"with a rollback: {end}" if wrong is None else end
            elif wrong is None and isinstance(chosen, ProgressCase):
                ends[end] += 1
                end, wrong = failure_of(with_turnover(chosen))
                end = f"with turnover: {end}" if wrong is None else end
            ends[end] += 1
            if wrong is not None:
                again = f"python tests/stress/fault_plans.py --seeds {seed}-{seed}"
                again += f" --defect {given.defect}" if given.defect else ""
                again += "".join(options)
                print(f"{wrong}\n    {again}", flush=True)
                if given.out:
                    with given.out.open("a", encoding="utf-8") as file:
                        file.write(json.dumps({"seed": seed, "wrong": wrong}) + "\n")
                if given.defect:
                    break
            if seed % 100 == 99:
                print(f"{seed}: {dict(ends)}", file=sys.stderr, flush=True)
    print(json.dumps({**ends, "cpu_s": round(time.process_time() - began_s, 1)}))
    sys.exit(1 if ends["failed"] else 0)


if __name__ == "__main__":
    main()
