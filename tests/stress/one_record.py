"""The record of a run whose worker dies and returns, and which is stopped and resumed.

    python tests/stress/one_record.py

The run is a launched recipe, a launched program, and programs started by hand, each with `diloco`
and `decoupled_diloco`. Its report must say "finished", show the return on one timeline, and agree
with the summary, the journals and the programs' own count of steps. Otherwise the exit status is 1.
"""

import argparse
import sys
import tempfile
from itertools import product
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from harnesses.recorded_run import WAYS, Scenario

METHODS = ("diloco", "decoupled_diloco")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=WAYS)
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=METHODS)
    options = parser.parse_args()
    for way, method in product(options.ways, options.methods):
        with tempfile.TemporaryDirectory() as home:
            scenario = Scenario(Path(home), way, method)
            scenario.play()
            scenario.check()
        print(f"{way}, {method}: ok", flush=True)


if __name__ == "__main__":
    main()
