"""Two epochs of a user's program between real processes, through failures.

    python tests/stress/data_order.py

In "failures" and "resumed" one site has two ranks under FSDP2. The scenarios are in
`tests/harnesses/order_scenarios.py`. The exit status is 1 if one fails.
"""

import argparse
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from harnesses import order_scenarios as scenarios
from harnesses import warm_python
from harnesses.order_scenarios import SYSTEMS

GOSSIP, DECOUPLED = SYSTEMS[0], SYSTEMS[-1]
CASES: list[tuple[str, Callable[[Path, str], str], tuple[str, ...]]] = [
    ("failures", partial(scenarios.failures, ranks=2), SYSTEMS),
    ("short-steps", partial(scenarios.failures, ranks=2, is_paced=False), (DECOUPLED,)),
    ("resumed", partial(scenarios.resumed, ranks=2), SYSTEMS),
    ("elastic", scenarios.elastic, ("diloco", *SYSTEMS[:-1])),
    ("grown-outage", scenarios.elastic_resumed, ("diloco", *SYSTEMS[:-1])),
    ("rollback", partial(scenarios.rollback, skips=False), (GOSSIP,)),
    ("skip-data", partial(scenarios.rollback, skips=True), (GOSSIP,)),
    ("other-batch", scenarios.other_batch, (GOSSIP,)),
    ("straggler", scenarios.straggler, ("gasloc:local_steps=by_time", DECOUPLED)),
    ("coordinator-away", scenarios.coordinator_away, (GOSSIP, DECOUPLED)),
    ("syncer-away", scenarios.syncer_away, (DECOUPLED,)),
    ("skips-fail", scenarios.lost_unnoticed, (GOSSIP,)),
    ("own-data", scenarios.cursors, (GOSSIP, DECOUPLED)),
    ("stream", partial(scenarios.failures, ranks=2, data="stream"), (GOSSIP, DECOUPLED)),
]


def run_cases(names: list[str], keep: Path | None) -> bool:
    """Run the cases whose names contain one of these; return whether any has failed."""
    has_failed = False
    for kind, scenario, methods in CASES:
        for method in methods:
            name = f"{kind}-{method.partition(':')[0]}"
            if not any(part in name for part in names):
                continue
            with tempfile.TemporaryDirectory() as folder:
                try:
                    line = scenario((keep or Path(folder)).absolute() / name, method)
                except AssertionError as error:
                    line, has_failed = f"FAILED: {error}", True
            print(f"{name}: {line}", flush=True)
    return has_failed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", default=[""])
    parser.add_argument("--keep", type=Path, help="a new folder for the runs")
    options = parser.parse_args()
    with warm_python.also_importing("torch.distributed.fsdp") as python:
        sys.executable = python
        return run_cases(options.names, options.keep)


if __name__ == "__main__":
    sys.exit(main())
