"""The scaled race to one machine's loss: tiny models, on the clock of a job of 8B parameters.

    SAME_MODEL_DATA=FOLDER python benchmarks/race/race.py --torchft /path/to/torchft/bin/python

Each run is stored when it ends, so the same command continues a race. `--only` chooses its parts:

    losses       tunes the rivals and finds their epochs, in one process
    simulations  finds Gossamer's epochs in the simulator
    times        times each tuned rival in a short real run; after `losses`

The first two do not depend on the machine's load. The last needs root and a quiet machine.
"""

import argparse
import os
import shutil
import signal
import sys
from contextlib import suppress
from itertools import product
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "same_model"))

import results
from entrants import Field
from heats import CONDITIONS, PROGRAMS
from measurements import Measurements
from rival_training import use_one_core
from rivals import DILOCO
from standings import COLUMNS, SUMMARY_COLUMNS, SYSTEMS, row_of, summary_of
from store import PARTS, RESULTS, TIMES, Missing, Store
from table import print_head, print_row
from tuning import heat_of

from gossamer.testing.namespaces import missing


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--jobs", nargs="+", choices=PROGRAMS, default=list(PROGRAMS))
    add("--conditions", nargs="+", choices=CONDITIONS, default=list(CONDITIONS))
    add("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    add("--seeds", type=int, nargs="+", default=results.SEEDS)
    add("--length", type=float, default=1, help="one machine's 20 minutes times this")
    add("--torchft", metavar="PYTHON", help="an interpreter that has torchft and this project")
    add("--results", type=Path, default=RESULTS)
    add("--same-model", type=Path, default=results.RESULTS, help="one machine's and simulated runs")
    parts = parser.add_mutually_exclusive_group()
    parts.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parts.add_argument("--show", action="store_true", help="print the stored runs, and add none")
    options = parser.parse_args()
    if options.show:
        options.only = ()
    if not options.length >= 0.05:
        parser.error(f"--length must be at least 0.05, not {options.length:g}")
    options.heats = [
        (job, condition)
        for job, condition in product(options.jobs, options.conditions)
        if condition in PROGRAMS[job].conditions
    ]
    if not options.heats:
        parser.error(f"{', '.join(options.jobs)} can run only with --conditions 1Gbit/s")
    needs_torchft = TIMES in options.only and DILOCO in options.systems
    if needs_torchft and not shutil.which(options.torchft or ""):
        parser.error("give --torchft an interpreter that has it, or leave diloco out of --systems")
    if TIMES in options.only and (reason := missing()):
        parser.error(f"a real run {reason}; the rest runs with --only losses simulations")
    return options


def print_table(measured: Measurements, options: argparse.Namespace) -> None:
    print_head("job", "condition", *COLUMNS)
    incomplete = 0
    for (job, condition), system in product(options.heats, options.systems):
        try:
            field = Field(measured, heat_of(measured, job, condition, options.length))
            print_row(job, condition, *row_of(field, system, options.seeds))
        except Missing:
            incomplete += 1
    if incomplete:
        print(f"\nRows are left out for {incomplete} entrants whose runs are not stored.")


def print_summary(measured: Measurements, options: argparse.Namespace) -> None:
    print_head("job", "condition", *SUMMARY_COLUMNS)
    for job, condition in options.heats:
        with suppress(Missing):  # the first table has said so
            field = Field(measured, heat_of(measured, job, condition, options.length))
            print_row(job, condition, *summary_of(field, options.seeds))


def main() -> None:
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that namespaces are removed
    paths = [str(Path(results.__file__).parent), os.environ.get("PYTHONPATH")]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))  # for the sites' programs
    use_one_core()
    store = Store(options.results, options.only)
    measured = Measurements(store, options.same_model, options.torchft)
    print_table(measured, options)
    if set(options.systems) == set(SYSTEMS):
        print_summary(measured, options)
    if store.failed:
        sys.exit(f"{len(store.failed)} real runs have failed; the same command repeats them")


if __name__ == "__main__":
    main()
