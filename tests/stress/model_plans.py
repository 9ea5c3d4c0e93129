"""Fault plans that judge the model; their rules are in `tests/harnesses/model_plans.py`.

python tests/stress/model_plans.py marks --seeds 0-999
python tests/stress/model_plans.py marks --seeds 0-199 --method gasloc
python tests/stress/model_plans.py hosts --seeds 0-999   # the first host is lost with its disk
python tests/stress/model_plans.py pauses --seeds 0-299  # a syncer's last merges sleep at one site
python tests/stress/model_plans.py losses --seeds 0-29
python tests/stress/model_plans.py marks --seeds 17    # with its plan and its traceback

The plans of `ends` are numbered, not random; see `tests/harnesses/last_rounds.py`.

python tests/stress/model_plans.py ends
python tests/stress/model_plans.py ends --every 21     # a sample; odd, as two lengths alternate
"""

import argparse
import gc
import json
import logging
import sys
import time
from functools import partial
from pathlib import Path
from statistics import median

import torch

sys.path.insert(0, str(Path(__file__).parents[1]))

from gossamer.errors import GossamerError
from harnesses.last_rounds import FAULTS, check_end, faults_of
from harnesses.model_plans import (
    SYSTEMS,
    Findings,
    check_losses,
    check_marks,
    lost_host_plan,
    mixed_plan,
    paused_holder_plan,
    random_plan,
)

RULES = {
    "marks": (check_marks, mixed_plan),
    "hosts": (partial(check_marks, limits_repeats=False), lost_host_plan),
    "pauses": (partial(check_marks, limits_repeats=False), paused_holder_plan),
    "losses": (check_losses, partial(random_plan, rounds=14, inner_steps=30)),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("rule", choices=[*RULES, "ends"])
    parser.add_argument("--seeds", help="A-B or one seed; default: 0-29, or all plans of ends")
    parser.add_argument("--every", type=int, default=1, help="run only each Nth of them")
    parser.add_argument("--method", choices=SYSTEMS, default=SYSTEMS[0])
    given = parser.parse_args()
    if given.rule not in ("marks", "hosts") and given.method != SYSTEMS[0]:
        parser.error(f"{given.rule} is a rule for {SYSTEMS[0]}: leave out --method")
    torch.set_num_threads(1)
    gc.freeze()  # or each full collection would walk all of PyTorch
    if given.rule == "ends":
        faults = [fault for kind, target in FAULTS for fault in faults_of(kind, target)]
        rule, plan_of, count = check_end, faults.__getitem__, len(faults)
    else:
        (rule, draw_plan), count = RULES[given.rule], 30
        plan_of = partial(draw_plan, given.method)
    first, _, last = (given.seeds or f"0-{count - 1}").partition("-")
    if not last:
        plan = plan_of(int(first))
        print(plan, flush=True)
        print(rule(plan))
        return
    logging.getLogger("gossamer").addHandler(logging.NullHandler())
    total, failed, began_s = Findings(), [], time.process_time()
    for seed in range(int(first), int(last) + 1, given.every):
        try:
            found = rule(plan_of(seed))
        except (GossamerError, AssertionError) as error:
            failed.append(seed)
            about = f", {plan_of(seed)}" if given.rule == "ends" else ""
            print(f"seed {seed}{about}: {error!r:.300}", flush=True)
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
