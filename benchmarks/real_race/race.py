"""The real race to one machine's loss: real models, processes, links, disks and clock.

    python benchmarks/real_race/race.py --data BANKING77 --torchft /path/to/torchft/bin/python

It needs root, openssh-server, rsync and two quiet cores. Each run is stored when it ends, so the
same command continues a race. benchmarks/README.md has the method.
"""

import argparse
import math
import shutil
import signal
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests"))

import cpu_shares
from race_runs import (
    ALONE,
    DISTURBED,
    GOSSAMER,
    JOBS,
    RESULTS,
    STEADY,
    SYSTEMS,
    TORCHFT,
    Run,
    Stored,
)
from race_search import runs_of
from race_table import COLUMNS, COST_COLUMNS, cost_rows_of, link_line, markdown, plan_line, rows_of

HELD = "alone-held"
ENTRANTS = [*SYSTEMS, HELD]


def positive(text: str) -> float:
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError(f"a number above 0 expected; got {text}")
    return float(text)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--show", action="store_true", help="print the stored runs, and add none")
    add("--data", type=Path, default=Path(), help="has train.csv and test.csv of Banking77")
    add(
        "--torchft", metavar="PYTHON", help="an interpreter that has torchft, transformers and peft"
    )
    add("--jobs", nargs="+", choices=JOBS, default=list(JOBS))
    add("--conditions", nargs="+", choices=(STEADY, DISTURBED), default=[STEADY, DISTURBED])
    add("--systems", nargs="+", choices=ENTRANTS, default=ENTRANTS)
    add(
        "--seeds", type=int, nargs="+", help="by default 0, and 0 1 2 for Gossamer on steady minilm"
    )
    add("--epochs", type=positive, help="no search: run this multiple of one machine's epochs")
    add("--minutes", type=positive, default=math.inf, help="begin no run after this time")
    add("--length", type=positive, default=1, help="multiplies the jobs' epochs, for all systems")
    add("--mbit", type=positive, help="each host's link, each way; by default the job's")
    add("--plan", action="store_true", help="run the measuring plan before each run of Gossamer")
    add("--keep", action="store_true", help="keep each run's folder, with its logs")
    add("--results", type=Path, default=RESULTS)
    options = parser.parse_args()
    options.heats = [
        Run(job, condition=condition, length=options.length, mbit=options.mbit or JOBS[job].mbit)
        for condition in options.conditions
        for job in options.jobs
        if condition in JOBS[job].conditions
    ]
    if not options.heats:
        parser.error(f"only minilm has the condition {DISTURBED}")
    if not options.show and (problem := _problem(options)):
        parser.error(problem)
    return options


def _problem(options: argparse.Namespace) -> str | None:
    from harnesses import ssh_hosts

    has_data = all((options.data / name).exists() for name in ("train.csv", "test.csv"))
    if any(job.startswith("minilm") for job in options.jobs) and not has_data:
        return f"{options.data.resolve()} lacks train.csv or test.csv of Banking77; give --data"
    if options.epochs and not {ALONE, HELD, GOSSAMER}.issuperset(options.systems):
        return f"--epochs is only for --systems {GOSSAMER} {ALONE} {HELD}"
    if TORCHFT in options.systems and not shutil.which(options.torchft or ""):
        return f"give --torchft an interpreter that has it, or leave {TORCHFT} out of --systems"
    if not options.results.parent.is_dir():
        return f"--results: the folder {options.results.parent} does not exist"
    reason = ssh_hosts.missing() or cpu_shares.missing()
    return reason and f"a run {reason}"


def rows_to_run(stored: Stored, options: argparse.Namespace) -> Iterator[Iterator[Run]]:
    """Yield the runs of each row of the table, system by system."""
    for name in options.systems:
        for heat in options.heats:
            run = replace(heat, holds_peak=True) if name == HELD else replace(heat, system=name)
            if run.system == ALONE and run.condition != STEADY:
                continue
            if run.system not in (ALONE, GOSSAMER) and not JOBS[run.job].sizes:
                continue
            seeds = JOBS[run.job].seeds if (name, run.condition) == (GOSSAMER, STEADY) else [0]
            seeds = options.seeds or seeds
            if options.epochs:
                yield iter([replace(run, epochs=options.epochs, seed=seed) for seed in seeds])
            else:
                yield runs_of(stored, run, seeds)


def add_missing(stored: Stored, options: argparse.Namespace) -> int:
    """Make the runs that are not stored; return how many have failed."""
    from race_hosts import RunFailed
    from race_launches import Launcher

    torchft = options.torchft and Path(shutil.which(options.torchft) or "").absolute()
    launcher = Launcher(stored, options.heats, options.data, torchft, options.keep, options.plan)
    last_start_s = time.monotonic() + 60 * options.minutes
    failed = set()
    for row in rows_to_run(stored, options):
        for run in row:
            if run in stored.results:
                continue
            if run in failed:
                break
            if time.monotonic() > last_start_s:
                print("--minutes has passed; the same command goes on", file=sys.stderr)
                return len(failed)
            try:
                launcher.make(run)
            except RunFailed as failure:  # the other rows are still worth their time
                print(failure, file=sys.stderr)
                failed.add(run)
                break
    return len(failed)


def print_tables(stored: Stored, heats: list[Run]) -> None:
    rows = [row for heat in heats for row in rows_of(stored, heat)]
    cost_rows = [row for heat in heats for row in cost_rows_of(stored, heat)]
    if not rows and not cost_rows:
        print("No run is stored for these jobs, this --length and this --mbit.")
    for columns, cells in (COLUMNS, rows), (COST_COLUMNS, cost_rows):
        if cells:
            print(markdown(columns, cells), end="\n\n")
    for run in dict.fromkeys(heat.unchanged for heat in heats):
        if run in stored.results:
            print(link_line(run, stored.results[run]))
    for run, result in stored.results.items():
        if "measuring_plan_s" in result and replace(run, system=ALONE, epochs=1, seed=0) in heats:
            print(plan_line(run, result))


def main() -> None:
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the hosts are removed
    stored = Stored(options.results)
    failures = 0 if options.show else add_missing(stored, options)
    print_tables(stored, options.heats)
    if failures:
        sys.exit(f"{failures} runs have failed; the same command repeats them")


if __name__ == "__main__":
    main()
