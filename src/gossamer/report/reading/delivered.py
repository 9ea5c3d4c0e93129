"""The evaluation of a run's model, if that is not the one from the end of its training.

A Trainer's best checkpoint was evaluated by the site that saved it, and its score identifies that
evaluation. Nobody has pooled one for a mean of checkpoints, or for weights that were set later.
"""

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from gossamer.cluster.model.results import read_summary
from gossamer.core.files.run_files import BEST, CHANGED_BY_HOOKS, DELIVERED, REVISED, WORKER_GLOB

Figures = Mapping[str, Any]


def replacement_in(
    folder: Path, run_id: str | None, rounds: int, elsewhere: Sequence[Path] = ()
) -> Figures | None:
    """Return the summary of a worker whose model has replaced the one after `rounds`, if any.

    Args:
        elsewhere: workers' folders, which may be outside the run's `folder`.
    """
    workers = (*elsewhere, *folder.glob(WORKER_GLOB), *(folder / DELIVERED).glob(WORKER_GLOB))
    summaries = [own for own in map(read_summary, sorted(workers)) if own.get("run_id") == run_id]
    last = max([rounds, *(own.get("rounds_completed", 0) for own in summaries)])
    finals = [own for own in summaries if own.get("rounds_completed") == last]
    latest_first = REVISED, BEST, CHANGED_BY_HOOKS
    return next((own for mark in latest_first for own in finals if own.get(mark)), None)


def with_evaluation_of(
    replacement: Figures | None, row: Figures, measures: Sequence[Figures]
) -> dict[str, Any]:
    """Return a run's row, in which a `replacement_in` has its own evaluation or none."""
    if replacement is None:
        return dict(row)
    unknown = dict.fromkeys(key for key in row if key.startswith("eval_"))
    others = {key: value for key, value in row.items() if key not in ("sites", "replica")}
    return others | unknown | _evaluation_of(replacement, measures)


def _evaluation_of(summary: Figures, measures: Sequence[Figures]) -> dict[str, float]:
    """Return the values that all evaluations with the best checkpoint's score have in common."""
    best = summary.get(BEST)
    if not best or summary.get(REVISED) or summary.get("data_weights") or len(best["workers"]) > 1:
        return {}
    evaluations = (
        {"loss": site["loss"], **site["metrics"]}
        for measure in measures
        for site in measure.get("sites", ())
        if site["worker"] in best["workers"]
    )
    scores = best["score"], -best["score"]  # a maximised metric is negated
    matching = [
        own
        for own in evaluations
        if any(_are_equal(value, score) for value in own.values() for score in scores)
    ]
    return {
        f"eval_{name}": value
        for name, value in (matching[0] if matching else {}).items()
        if all(_are_equal(own.get(name), value) for own in matching)
    }


def _are_equal(one: float | None, other: float | None) -> bool:
    return one is not None and other is not None and math.isclose(one, other, rel_tol=1e-6)
