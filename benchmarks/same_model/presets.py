"""The all-reduce of slices that both gossip presets become on slow links, beside one machine.

    SAME_MODEL_DATA=FOLDER python benchmarks/same_model/presets.py [TASK ...]

The options and the *share* are those of `table.py`. The speed includes the final average, and the
planner's pauses for copies and arithmetic.
"""

from itertools import product

from runs import Run
from slow_links import LINKS
from table import OUTCOME, outcome, parse_options, print_head, print_row

from gossamer.lab.plan.estimate import estimate
from gossamer.lab.plan.question import build_question

PRESETS = ("factored_gossip-auto", "gasloc-auto")
_STEP_TOKENS = 2**16


def pauses_s(run: Run, steps: int) -> float:
    """Return the planner's time for a run's copies and arithmetic, which the simulator lacks."""
    job = run.job
    question = {
        "parameters": job.parameters,
        "sites": [{"gpus": f"{job.ranks}xH100"}] * run.sites,
        "network": f"{job.bits_per_s:.0f}bit/s",
        "step_time": job.step_s / run.sites,
        "step_tokens": _STEP_TOKENS,
        "tokens": steps * _STEP_TOKENS,
    }
    planned = estimate(build_question(question), run.method)
    return planned.num_rounds * planned.pause_s


def main() -> None:
    cells, names = parse_options(__doc__, ["bert_w128", "long_w128"])
    print_head("task", "link", "algorithm (preset)", *OUTCOME, "**share**")
    for name, link, preset in product(names, LINKS, PRESETS):
        run = Run(name, 4, preset, rate=cells.results.best_rate(name, cells.seeds[:1]), case=link)
        share = cells.text(cells.share, run)
        if share:
            steps = cells.value(cells.alone(run), "steps")
            speed = steps * run.job.step_s / (cells.value(run, "seconds") + pauses_s(run, steps))
            _, *losses = outcome(cells, run)
            algorithm = f"all-reduce of slices (`{preset}`)"
            print_row(name, LINKS[link], algorithm, f"{speed:.1f}", *losses, share)


if __name__ == "__main__":
    main()
