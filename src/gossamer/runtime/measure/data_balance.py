"""The warning that a site's own data counts too little or too much, for both runtimes.

Unequal weights do no harm to shards of one dataset, so the warning also needs a sign that the data
differs. The sites' training losses are compared over periods in which each has completed a round,
as their rounds may be of different lengths.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from statistics import fmean, stdev
from typing import NamedTuple

from gossamer.methods.base import Method
from gossamer.runtime.measure.site_shares import SiteWork, fractions
from gossamer.training.engine import Engine
from gossamer.training.replica import Replica
from gossamer.training.task import examples_of

CODE = "data_balance"
_PERIODS = 5  # over which a sign must last
_STEPS_LEAST = 8  # of each site in a period
_LITTLE = 0.7  # of a fair share
_GAP = 0.1  # of the first round's loss
_LEARNT = 0.3  # of the same; below it shards differ too, as the heaviest is memorised first
_NOISE = 4.0  # standard deviations of a period's loss
_SIZES, _REPEATS = 2.0, 3.0  # ratios of two sites' examples, and of their epochs


class DatasetSize(NamedTuple):
    """The examples in a site's dataset, and the steps of a pass over them; None: unknown."""

    examples: int | None = None
    epoch_steps: float | None = None

    @classmethod
    def of_task(cls, engine: Engine, replica: Replica) -> DatasetSize:
        """Return the size that a task gives for a worker's data."""
        examples = None
        if engine.real and replica.worker < engine.training.workers:
            # A user's task may use the name `num_examples` in another way.
            with suppress(AttributeError, LookupError, TypeError):
                examples = examples_of(engine.task, replica.worker, is_needed=False)
        if examples is None or engine.unit == "batches":
            return cls(examples)
        return cls(examples, examples / engine.units_of(replica))


class BalanceWatch:
    """Follows the work of the planned sites, and warns once. It has no clock."""

    def __init__(self, method: Method | None, num_workers: int) -> None:
        self._is_over = method is None or not method.takes_data_weights
        self._num_workers = num_workers
        self._totals: dict[int, SiteWork] = {}  # at the end of the last period
        self._periods: deque[dict[int, SiteWork]] = deque(maxlen=_PERIODS)

    def look(self, totals: Mapping[int, SiteWork]) -> str | None:
        """Take the work so far of the sites that are running, and return the warning if due."""
        totals = {w: own for w, own in totals.items() if w < self._num_workers}
        is_stated = any(own.data_weight is not None for own in totals.values())
        if self._is_over or is_stated or len(totals) < 2:
            return None
        period = {w: own - self._totals.get(w, SiteWork()) for w, own in totals.items()}
        if self._totals and totals.keys() != self._totals.keys():  # they cover different times
            self._periods.clear()
            self._totals = dict(totals)
            return None
        # Periods grow, so that a long run has few chances of a false alarm.
        for worker, own in period.items():
            if own.steps < max(_STEPS_LEAST, totals[worker].steps / 20) or own.seconds <= 0:
                return None
        self._totals = dict(totals)
        self._periods.append(period)
        if (finding := self._finding()) is None:
            return None
        self._is_over = True
        return (
            f"the sites' data seems to differ: {finding}. If each site has its own data, set "
            f'train.data_weights to "size", "equal" or a list of shares (a recipe needs a new run)'
        )

    def _finding(self) -> str | None:
        recent = {w: sum((p[w] for p in self._periods), SiteWork()) for w in self._totals}
        weights = fractions({w: own.influence / own.seconds for w, own in recent.items()})
        samples = fractions({w: own.samples / own.seconds for w, own in recent.items()})
        if weights and (finding := self._repeats(recent, weights)):
            return finding
        for worker in weights if len(self._periods) == _PERIODS else ():
            if weights[worker] < _LITTLE * max(1 / len(weights), samples.get(worker, 0.0)):
                other = max((w for w in weights if w != worker), key=weights.__getitem__)
                if sign := self._loss_sign(worker, other):
                    part = f" with {samples[worker]:.0%} of the samples" if samples else ""
                    weight = f"a weight of about {weights[worker]:.0%}{part}"
                    return f"worker {worker} has {weight}, and its training loss {sign}"
        return None

    def _repeats(self, recent: Mapping[int, SiteWork], weights: Mapping[int, float]) -> str | None:
        """Return the words for a small dataset that is read far more often than the largest."""
        sizes = {w: own.examples for w, own in recent.items() if own.examples}
        if not sizes:
            return None
        # Without epochs, the sites' samples are taken to be in one unit.
        has_epochs = all(recent[w].epochs for w in sizes)
        pace = {
            w: (own.epochs if has_epochs else own.samples / sizes[w]) / own.seconds
            for w, own in recent.items()
            if w in sizes
        }
        large = max(sizes, key=sizes.__getitem__)
        for w, size in sizes.items():
            if sizes[large] > _SIZES * size and pace[w] > _REPEATS * pace[large] > 0:
                return (
                    f"worker {w} repeats its {size:,.0f} examples {pace[w] / pace[large]:.0f} "
                    f"times as often as worker {large} its {sizes[large]:,.0f}, and has a weight "
                    f"of about {weights[w]:.0%}"
                )
        return None

    def _loss_sign(self, worker: int, other: int) -> str | None:
        """Return the words for a loss that shards of one dataset would not have."""
        own, theirs = ([_loss(period[w]) for period in self._periods] for w in (worker, other))
        one, another = self._totals[worker], self._totals[other]
        if one.first_loss is None or another.first_loss is None:
            return None
        first, highest = max(one.first_loss, another.first_loss), max(fmean(own), fmean(theirs))
        if 0 <= highest < _LEARNT * first:
            return None
        least = _GAP * max(abs(first), abs(highest))
        # A loss may be a sum over the batch.
        factor = (another.samples / another.steps or 1) / (one.samples / one.steps or 1)
        if all(_are_apart([f * loss for loss in own], theirs, least) for f in (1, factor)):
            return f"stays near {fmean(own):.3g}, against {fmean(theirs):.3g} at worker {other}"
        # Two sites that pull the model apart with equal force end at the same loss.
        noise = max(abs(b - a) for losses in (own, theirs) for a, b in pairwise(losses))
        if min(own) > one.first_loss + least + _NOISE * noise and max(theirs) < another.first_loss:
            return f"has risen to {fmean(own):.3g}, while that of worker {other} has fallen"
        return None


def _loss(work: SiteWork) -> float:
    return work.loss_sum / work.steps


def _are_apart(one: Sequence[float], other: Sequence[float], least: float) -> bool:
    """Return whether two series differ by more than noise, and more than by a lag in time."""
    gaps = [a - b for a, b in zip(one, other, strict=True)]
    between = max(min(one) - max(other), min(other) - max(one))
    return between > least and abs(fmean(gaps)) > _NOISE * stdev(gaps)
