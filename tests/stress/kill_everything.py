"""Kills all processes of a run at once, repeatedly, and checks what is lost and left over.

    python tests/stress/kill_everything.py --method diloco --kills 200 --json

A coordinator and its workers, and syncers where the method has them, train a tiny model with a
checkpoint each round. `kill -9` ends all of them at a moment drawn from the seed: shortly after the
last start, while a checkpoint is written or removed, while the coordinator writes, or anywhere.
Sometimes the coordinator's file or a worker's folder is deleted too. Then all are started again on
what is left. Checked each time: from which round the run goes on, that it gets further, and that no
file and no process stays which nobody needs.

It needs the tests of the repository, whose processes it uses.
"""

import argparse
import json
import statistics
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

from harnesses.kills import Death, Kills, draw_death
from harnesses.processes import Cluster, Forge, forge_in

LIVES_OF_A_RUN = 25  # then a new one begins: its first rounds are a case of their own


def job_of(options: argparse.Namespace) -> dict[str, Any]:
    """Return the options of `processes.Cluster`."""
    hyperparameters = {"inner_steps": options.inner_steps}
    if options.method == "decoupled_diloco":
        hyperparameters |= {"fragments": 2, "due_steps": 1}
    return {
        "method": options.method,
        "hyperparameters": hyperparameters,
        "workers": options.workers,
        "rounds": 1_000_000,
        "hidden": options.hidden,
        "step_time_s": options.step_time,
        "deadline_s": options.deadline,
        "keepalive_s": options.keepalive,
        "checkpoint_every": 1,
        "saves": True,
    }


def run_lives(
    options: argparse.Namespace, forge: Forge, folder: Path, first: int, kinds: Counter[str]
) -> Kills:
    """Return what was seen of one run, from its beginning to `LIVES_OF_A_RUN` kills later.

    Adds to `kinds` how often it was killed in which way. Ends the program where a check fails.
    """
    kills = Kills(Cluster(forge, folder, **job_of(options)))
    kills.run.coordinator.kill()
    num_peers = options.workers + kills.run.job.method.num_syncers
    round_s = options.inner_steps * options.step_time
    life, death = first, Death()
    try:
        for life in range(first, min(options.kills, first + LIVES_OF_A_RUN)):
            death = draw_death(options.seed, life, num_peers=num_peers, longest_delay_s=round_s)
            began_s = time.monotonic()
            kills.live(death)
            took_s = time.monotonic() - began_s
            print(f"{life}: {took_s:.1f} s, rounds {kills.newest}, {death}", file=sys.stderr)
            kinds.update(death.kinds)
            forge.end_all()
        kills.end()
    except AssertionError as error:
        explain(options, life, death, folder)
        raise SystemExit(str(error)) from None
    forge.end_all()
    return kills


def explain(options: argparse.Namespace, life: int, death: Death, folder: Path) -> None:
    """Say what has failed, and how to see it again."""
    first = life - life % LIVES_OF_A_RUN
    print(
        f"failed in or after life {life}: {death}\nfiles: {sorted(map(str, folder.rglob('*')))}\n"
        f"again: python tests/stress/kill_everything.py --method {options.method} "
        f"--hidden {options.hidden} "
        f"--workers {options.workers} --seed {options.seed} --first {first} --kills {life + 1}",
        file=sys.stderr,
    )


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("--kills", type=int, default=200)
    parser.add_argument("--first", type=int, default=0, help="the first kill, to repeat a failure")
    parser.add_argument("--method", default="diloco", help="a name or preset, as in recipes")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--workers", type=int, default=3)
    parser.add_argument("--inner-steps", type=int, default=4)
    parser.add_argument(
        "--hidden", type=int, default=16, help="from 100 on, checkpoints are written in training"
    )
    parser.add_argument("--step-time", type=float, default=0.01)
    parser.add_argument("--deadline", type=float, default=20.0)
    parser.add_argument("--keepalive", type=float, default=3.5)
    parser.add_argument("--json", action="store_true", help="the report as JSON")
    return parser.parse_args()


def main() -> None:
    options = parse()
    runs, kinds = list[Kills](), Counter[str]()
    with tempfile.TemporaryDirectory() as folder, forge_in(Path(folder)) as forge:
        for first in range(options.first, options.kills, LIVES_OF_A_RUN):
            place = Path(folder) / f"run-{first}"
            place.mkdir()
            runs.append(run_lives(options, forge, place, first, kinds))
    lost = sum((run.lost for run in runs), start=Counter[int]())
    back = [seconds for run in runs for seconds in run.back_after_s]
    report = {
        "method": options.method,
        "kills": sum(run.lives for run in runs),
        "kinds": dict(sorted(kinds.items())),
        "times_resumed": sum(lost.values()),
        "lost_rounds": dict(sorted(lost.items())),
        "rounds": [max(run.newest.values()) for run in runs],
        "back_after_s_median": statistics.median(back),
        "back_after_s_max": max(back),
    }
    if options.json:
        print(json.dumps(report, indent=1))
        return
    for name, value in report.items():
        print(f"{name}: {value}")


if __name__ == "__main__":
    main()
