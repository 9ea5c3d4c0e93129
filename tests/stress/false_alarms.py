"""The demo and the shipped recipes, simulated: the update guard must raise no alarm.

    python tests/stress/false_alarms.py                     # the demo's rows, and all recipes
    python tests/stress/false_alarms.py digits --systems    # one recipe, with each system
    python tests/stress/false_alarms.py --rounds 8          # at most so many rounds of each

"growth" is the largest ratio of an update to its worker's usual one; suspicion begins at 10. A
recipe that cannot run here, as its data is missing for example, is named and skipped.
"""

import argparse
import sys
from collections.abc import Iterator
from unittest import mock

from gossamer.errors import ConfigError
from gossamer.lab.experiments.demo import demo_runs
from gossamer.lab.experiments.single import simulate_prepared
from gossamer.recipe.loading import Recipe, load_recipe, shipped_recipes, variant, with_changes
from gossamer.recipe.validation import prepare
from gossamer.report.comparison import ALONE
from gossamer.runtime.guard.alarms import GUARD_EVENTS
from gossamer.runtime.guard.judge import Judge
from gossamer.sim.listener import NullListener, StopFlag

SYSTEMS = ("diloco", "factored_gossip", "gasloc", "decoupled_diloco", "local_mixvr")


def rows_of(name: str, base: Recipe, *, systems: bool) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield the method, empty for the recipe's own, and the changes of each run."""
    if name.startswith("demo"):
        yield from ((run.written, run.changes) for run in demo_runs(base) if run.label != ALONE)
    else:
        yield from ((method, ()) for method in (SYSTEMS if systems else ("",)))


def alarms_of(recipe: Recipe) -> tuple[list[object], float]:
    """Run a recipe; return the guard's events, and the largest growth of an update."""
    growths, accept = [0.0], Judge.accept

    def noted(judge: Judge, norm: float) -> None:
        growths.append(norm / judge.history.usual if judge.history.usual else 0.0)
        accept(judge, norm)

    with mock.patch.object(Judge, "accept", noted):
        result = simulate_prepared(prepare(recipe), listener=NullListener(), stop=StopFlag())
    return [event for event in result.history if event["kind"] in GUARD_EVENTS], max(growths)


def main() -> None:
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("recipes", nargs="*", help=f"default: {' '.join(shipped_recipes())}")
    parser.add_argument("--systems", action="store_true", help="run each recipe with each system")
    parser.add_argument("--rounds", type=int, default=sys.maxsize, help="at most, in each run")
    given = parser.parse_args()
    num_runs = num_alarms = 0
    for name in given.recipes or shipped_recipes():
        base = load_recipe(shipped_recipes()[name], ["run.world=sim", "run.checkpoint_every=0"])
        rounds = f"train.rounds={min(given.rounds, base.train.rounds)}"
        for method, changes in rows_of(name, base, systems=given.systems):
            try:
                recipe = variant(base, method) if method else base
                alarms, growth = alarms_of(with_changes(recipe, [*changes, rounds]))
            except ConfigError as error:
                print(f"{name} {method}: skipped: {error}", flush=True)
                continue
            print(f"{name} {method}: growth {growth:.1f}, {alarms or 'no alarm'}", flush=True)
            num_runs += 1
            num_alarms += len(alarms)
    print(f"{num_alarms} alarms in {num_runs} runs")
    sys.exit(1 if num_alarms or not num_runs else 0)


if __name__ == "__main__":
    main()
