"""The rows of `gossamer demo`: one worker alone, and four methods with their learning rates."""

from collections.abc import Mapping, Sequence
from contextlib import suppress

from gossamer.errors import ConfigError
from gossamer.recipe.loading import Recipe
from gossamer.report.comparison import ALONE, ComparedRun, key_of
from gossamer.training.stacked import refuse_unbatched

RATE_KEYS = ("train.learning_rate", "method.outer_learning_rate", "method.outer_momentum")
# Of each row the values of `RATE_KEYS` that it has; `benchmarks/demo.py` finds them.
RATES: dict[str, tuple[float, ...]] = {
    ALONE: (2e-3,),
    "diloco": (5.92e-3, 0.7, 0.9),
    "decoupled_diloco": (3.5e-3, 0.7, 0.9),  # the slowest to simulate, so it is not begun last
    "GlobalM1LocalM2": (4.55e-3, 0.7, 0.9),
    "gasloc": (5.92e-3, 0.7, 0.9),
}
# With equally many steps, the worker alone would set a target that is easy to reach.
ALONE_LONGER = 3


def demo_runs(
    base: Recipe, given: Sequence[str] = (), rates: Mapping[str, Sequence[float]] = RATES
) -> list[ComparedRun]:
    """Return a run for each row.

    Args:
        base: the demo's recipe, with the user's changes.
        given: those changes, as KEY=VALUE. They take the place of a row's own values.
        rates: see `RATES`.
    """
    by_key = {key_of(change): change for change in given}
    runs = []
    for label, values in rates.items():
        own = zip(RATE_KEYS, values, strict=False)
        changes = [by_key.get(key, f"{key}={value}") for key, value in own]
        written = label
        if label == ALONE:
            changes.append(f"train.rounds={ALONE_LONGER * base.train.rounds}")
        elif "run.batched" not in by_key and _can_batch(base):
            changes.append("run.batched=true")
        if label == "decoupled_diloco":  # as in its paper: a single syncer's link would be too slow
            written += f":syncers={base.train.workers},syncers_divide=learners"
        runs.append(ComparedRun(label, label, written, tuple(changes)))
    return runs


def _can_batch(base: Recipe) -> bool:
    """Return whether all workers can take their steps in one pass, which is faster."""
    with suppress(ConfigError):
        refuse_unbatched(base.train)
        return base.run.numerics == "real" and base.task.name == "text"
    return False
