"""A sweep of 24 runs on a local Ray of three nodes, one of which is killed, beside the serial runs.

    python tests/stress/sweep_on_ray.py

It runs `gossamer compare` twice, here in turn and on the cluster, and compares the summaries of all
runs, with the digests of their parameters and of the order of their events.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

SWEEP = [
    "compare", "digits", "--method", "local_mixvr", "--method", "diloco", "--method", "local_sgd",
    "--sweep", "train.learning_rate=0.01,0.02", "--seeds", "4", "--set", "method.inner_steps=2",
    "--set", "measure.every=0",
]  # fmt: skip
NUM_RUNS = 24
PATIENCE_S = 900.0


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--rounds", type=int, default=2, help="rounds of each run")
    given = parser.parse_args()
    from gossamer.report.comparison import Comparison
    from harnesses.ray_nodes import HOSTS, kill_node, three_nodes

    command = [sys.executable, "-m", "gossamer", *SWEEP, "--set", f"train.rounds={given.rounds}"]
    with tempfile.TemporaryDirectory() as place:
        folder = Path(place)
        begun = time.monotonic()
        subprocess.run([*command, "--out", "here"], cwd=folder, check=True, env=os.environ)
        print(f"in turn: {time.monotonic() - begun:.0f} s")
        with three_nodes((1, 1, 1)) as environment, (folder / "log").open("w") as log:
            begun = time.monotonic()
            spread = subprocess.Popen(
                [*command, "--on", "ray", "--out", "spread"],
                cwd=folder,
                env=environment,
                stderr=log,
            )
            while "[3/" not in (folder / "log").read_text() and spread.poll() is None:
                time.sleep(0.05)
            lost = kill_node(HOSTS[-1], environment["RAY_ADDRESS"])
            print(f"killed node {HOSTS[-1]}, which had {lost} runs")
            code = spread.wait(PATIENCE_S)
            print((folder / "log").read_text())
            if code:
                sys.exit("the sweep has not ended")
            print(f"on the cluster: {time.monotonic() - begun:.0f} s")
        here, there = (Comparison.reopen(folder / name) for name in ("here", "spread"))
        pairs = [
            (here.folder_of(a), there.folder_of(b))
            for a, b in zip(here.entries, there.entries, strict=True)
        ]
        equal = sum(one.summary() == other.summary() for one, other in pairs)
        print(f"{equal} of {len(pairs)} runs are equal bit for bit")
        sys.exit(equal != NUM_RUNS)


if __name__ == "__main__":
    main()
