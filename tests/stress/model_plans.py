"""Fault plans that judge the model; their rules are in `tests/harnesses/model_plans.py`.

python tests/stress/model_plans.py marks --seeds 0-999
python tests/stress/model_plans.py marks --seeds 0-199 --method gasloc
python tests/stress/model_plans.py losses --seeds 0-29
python tests/stress/model_plans.py marks --seeds 17    # with its plan and its traceback
"""

from __future__ import annotations

import argparse
import json
import logging
import sys
import time
from pathlib import Path
from statistics import median

import torch

sys.path.insert(0, str(Path(__file__).parents[1]))

from gossamer.errors import GossamerError
from harnesses.model_plans import SYSTEMS, Findings, check_losses, check_marks, random_plan

RULES = {"marks": (check_marks, ()), "losses": (check_losses, (14, 30))}  # rounds, inner steps


def main() -> None:
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("rule", choices=RULES)
    parser.add_argument("--seeds", default="0-29", help="first and last seed, A-B, or one seed")
    parser.add_argument("--method", choices=SYSTEMS, default=SYSTEMS[0])
    given = parser.parse_args()
    if given.rule == "losses" and given.method != SYSTEMS[0]:
        parser.error(f"losses is a rule for {SYSTEMS[0]}: leave out --method")
    torch.set_num_threads(1)
    (rule, length), (first, _, last) = RULES[given.rule], given.seeds.partition("-")
    if not last:
        plan = random_plan(given.method, int(first), *length)
        print(plan, flush=True)
        print(rule(plan))
        return
    logging.getLogger("gossamer").addHandler(logging.NullHandler())
    total, failed, began_s = Findings(), [], time.process_time()
    for seed in range(int(first), int(last) + 1):
        try:
            found = rule(random_plan(given.method, seed, *length))
        except (GossamerError, AssertionError) as error:
            failed.append(seed)
            print(f"seed {seed}: {error!r:.300}", flush=True)
            continue
        total.counts.update(found.counts, passed=1)
        for name, ratios in found.ratios.items():
            total.ratios[name] += ratios
    figures = {
        name: {"count": len(own), "median": round(median(own), 3), "most": round(max(own), 3)}
        for name, own in total.ratios.items()
    }
    cpu_s = round(time.process_time() - began_s, 1)
    print(json.dumps({"failed": failed, **total.counts, **figures, "cpu_s": cpu_s}))
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
