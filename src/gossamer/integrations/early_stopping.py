"""Gives a Trainer's evaluations to the run, and the pooled results to its early stopping."""

import math
import re
from collections.abc import Iterable, Mapping
from itertools import islice
from numbers import Real
from typing import Any

from torch import Tensor

from gossamer.core.metrics import NAMES_MAX, is_name
from gossamer.notices import notify
from gossamer.program.trainer_run import TrainerRun
from gossamer.runtime.measure.pooled import workers_named

_HELD_OUT = ("val", "eval", "loss/val")
_TIMINGS = ("_runtime", "_per_second", "_preparation_time")
_OF_REPLICAS = (
    "sees each site's own model, as gossip has no common one. If the sites mix slowly, the run's "
    "model may be far worse; evaluate the exported model at each site"
)


def _run_name(key: str, metrics: Mapping[str, Any]) -> str:
    """Return the run's name for a Trainer's metric; the shortest held-out loss is "loss"."""
    losses = [name for name in metrics if name.startswith(_HELD_OUT) and "loss" in name]
    if key == min(losses, key=len, default=None):
        return "loss"
    if not key.startswith(_HELD_OUT):
        return "train_loss" if key == "loss" else key
    short = re.sub(r"^e?val[_/]", "", key)
    return key if short in (*metrics, "loss") else short


def report_metrics(
    part: TrainerRun, metrics: Mapping[str, Any], count: float, monitors: Iterable[str]
) -> None:
    """Report the held-out and the monitored means of `count` examples; called on all ranks."""
    keys = [key for key in metrics if key.startswith(_HELD_OUT) and not key.endswith(_TIMINGS)]
    means = {}
    for key in (*monitors, *sorted(keys, key=lambda key: "loss" not in key)):
        value, name = metrics.get(key), _run_name(key, metrics)
        is_number = isinstance(value, Real) or (isinstance(value, Tensor) and value.numel() == 1)
        if is_number and is_name(name):
            means[name] = float(metrics[key])
    part.report(dict(islice(means.items(), NAMES_MAX)), count)


class PooledMonitor:
    """Hands out each pooled value of a monitored metric once.

    Between merges, sites evaluate their own weights, which score otherwise than merged ones. So a
    value that beats all of its kind, but not the other kind's, is left out: it shows no stagnation.
    """

    def __init__(self, part: TrainerRun, key: str, *, is_maximised: bool) -> None:
        self._part, self._key = part, key
        self._sign = -1 if is_maximised else 1
        self._lowest = {False: math.inf, True: math.inf}  # score, by `HeldOutLoss.replica`
        self._num_taken = 0
        self._told: set[str] = set()

    def take(self, metrics: Mapping[str, Any]) -> list[float] | None:
        """Return the new values that have all sites; None if this site has to judge by its own."""
        run, name = self._part.run, _run_name(self._key, metrics)
        if run.num_workers == 1 or self._key not in metrics:
            return None
        results = self._part.evaluations
        if results and results[-1].value(name) is None:
            self._tell(f"follows this site alone, as the run's evaluations have no {name!r}")
            return None
        values = []
        for result in results[self._num_taken :]:
            value = result.value(name)
            if result.missing:
                self._tell(f"skips evaluations that lack {workers_named(result.missing)}")
            elif value is not None and self._counts(self._sign * value, is_own=result.replica):
                values.append(value)
                if result.replica and self._part.data.is_per_site:
                    self._tell(_OF_REPLICAS)
        self._num_taken = len(results)
        return values

    def _counts(self, score: float, *, is_own: bool) -> bool:
        is_outdone = self._lowest[not is_own] <= score < self._lowest[is_own]
        self._lowest[is_own] = min(self._lowest[is_own], score)
        return not is_outdone

    def _tell(self, text: str) -> None:
        if text not in self._told and self._part.is_leader:
            self._told.add(text)
            notify("early_stopping", f"early stopping by {self._key} {text}")
