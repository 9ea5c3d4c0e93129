"""Finds what holds a run back in the processes' reports, and keeps the advice for all sites.

Most of it comes from `runtime.performance.bottlenecks`. `RateComparison` finds sites that train
with different learning rates at the same point of the run.

`SameBatches` finds two workers that train on the same batches, by the losses of their first steps.
A loss jumps from batch to batch. On different batches two workers' losses are about as far apart as
these jumps, whatever the batch size. On the same batches only rounding separates them.
"""

import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

import torch

from gossamer.cluster.coordinator.monitoring.forecasts import EpochForecast, Outlook, TimeForecast
from gossamer.cluster.coordinator.monitoring.history import Row
from gossamer.methods.base import Method
from gossamer.notices import notify
from gossamer.runtime.measure.data_balance import BalanceWatch
from gossamer.runtime.measure.site_shares import SiteWork
from gossamer.runtime.membership.protocol import (
    RATES_APART,
    Agreement,
    EarlyLosses,
    Report,
    UsedRate,
    View,
)
from gossamer.runtime.membership.records import MemberRecord, workers_of
from gossamer.runtime.performance.bottlenecks import BottleneckWatch, Rates
from gossamer.runtime.performance.costs import ModelSize, RoundSums, RunCosts
from gossamer.runtime.performance.remedies import traffic_line

_KEPT = 1024  # points; a site that is further behind is not compared
_RECENT = 64  # points of each site
_SPAN = 3  # points, between which another site's are compared
_TOLERANCE = 0.01
WORKERS_MAX = 64  # that each one is compared with
_OF_JUMP, _OF_LOSS = 0.05, 0.01  # the largest gap between two losses that are alike
_ALIKE = 0.7  # share of the steps; by chance about one in 16 is
PERIOD_LEAST_S = 2.0
_MERGES_MEASURED = 3


class _Point(NamedTuple):
    """The learning rate of one site's parameter group at a point of the run."""

    worker: int
    step: float
    epoch: int
    rate: float


class RateComparison:
    """Compares the sites' learning rates, in each parameter group of all their optimizers."""

    def __init__(self, generation: int = 0) -> None:
        self.generation = generation  # programs may change between two
        self._groups: dict[tuple[int, int], _GroupComparison] = defaultdict(_GroupComparison)
        self._reported: dict[int, tuple[UsedRate, ...]] = {}  # by worker, as reports repeat them
        self._has_warned = False

    def warning(self, worker: int, rates: Iterable[UsedRate]) -> str | None:
        """Take a worker's rates, and return a warning for the first difference."""
        if self._has_warned:
            return None
        known = self._reported.get(worker, ())
        self._reported[worker] = tuple(rates)
        for used in self._reported[worker]:
            if used in known:
                continue
            if text := self._difference(worker, used):
                self._has_warned = True
                return text
        return None

    def _difference(self, worker: int, used: UsedRate) -> str | None:
        for index, rate in enumerate(used.rates):
            # Libraries group one model differently, so unlike sites share only the first group.
            num_groups = len(used.rates) if index else 0
            own = _Point(worker, used.step, used.epoch or 0, rate)
            other = self._groups[index, num_groups].differing(own, is_exact=used.is_exact)
            if other is None:
                continue
            where = f" in parameter group {index} of its optimizers" if index else ""
            return (
                f"at step {int(used.step)} worker {worker} trains with a learning rate of "
                f"{rate:g}{where}, and worker {other.worker} with {other.rate:g}. Give all sites "
                f"the same schedule: give it to `run.prepare`, or compute it from the run's step; "
                f"one that follows a metric needs the same values on all sites, as from "
                f"`run.held_out`"
            )
        return None


class _GroupComparison:
    """Compares one parameter group's learning rates, which sites may report at different steps."""

    def __init__(self) -> None:
        self._first: dict[tuple[float, int], _Point] = {}  # by step and epoch
        self._constant: dict[int, tuple[_Point, _Point]] = {}  # by worker: from and to
        self._recent: dict[int, deque[_Point]] = defaultdict(lambda: deque(maxlen=_RECENT))

    def differing(self, own: _Point, *, is_exact: bool) -> _Point | None:
        """Take a site's next point, and return another site's that contradicts it."""
        far_apart = self._far_apart(own)
        if not is_exact:
            return far_apart
        at_same_step = self._at_same_step(own)
        return self._constant_beside(own) or at_same_step or far_apart

    def _at_same_step(self, own: _Point) -> _Point | None:
        """Return the first point of this step and epoch, if it has another rate."""
        first = self._first.setdefault((own.step, own.epoch), own)
        if len(self._first) > _KEPT:
            del self._first[next(iter(self._first))]
        return first if _differ(first, own) else None

    def _constant_beside(self, own: _Point) -> _Point | None:
        """Return the point of a site that has kept another rate while this one has kept its own."""
        since, last = self._constant.get(own.worker, (own, own))
        if own.step < last.step:  # the site has gone back to a checkpoint
            return None
        if own.rate != since.rate:
            since = own
        self._constant[own.worker] = since, own
        for start, end in self._constant.values():
            shares_steps = max(since.step, start.step) < min(own.step, end.step)
            shares_epoch = since.epoch <= end.epoch and start.epoch <= own.epoch
            if shares_steps and shares_epoch and _differ(end, own):
                return end
        return None

    def _far_apart(self, own: _Point) -> _Point | None:
        """Return the point of a site that stays far above or below this one's last few rates."""
        self._recent[own.worker].append(own)
        span = list(self._recent[own.worker])[-_SPAN:]
        if len(span) < _SPAN:
            return None
        lowest = min(point.rate for point in span)
        highest = max(point.rate for point in span)
        for points in self._recent.values():
            within = [point for point in points if _is_between(span[0], point, own)]
            is_above = all(point.rate > RATES_APART * highest for point in within)
            is_below = all(RATES_APART * point.rate < lowest for point in within)
            if len(within) > 1 and (is_above or is_below):
                return within[-1]
        return None


def _differ(one: _Point, other: _Point) -> bool:
    is_close = math.isclose(one.rate, other.rate, rel_tol=_TOLERANCE)
    return one.worker != other.worker and not is_close


def _is_between(first: _Point, point: _Point, last: _Point) -> bool:
    return first.step <= point.step <= last.step and first.epoch <= point.epoch <= last.epoch


class SameBatches:
    """Compares each worker's first losses with those that came before."""

    def __init__(self) -> None:
        self._losses: dict[int, Sequence[float]] = {}
        self._has_warned = False

    def warning(self, worker: int, losses: Sequence[float]) -> str | None:
        """Take a worker's losses, and return a warning for the run's first equal pair."""
        self._losses.pop(worker, None)
        twin = next((w for w, known in self._losses.items() if are_alike(known, losses)), None)
        if len(self._losses) < WORKERS_MAX:
            self._losses[worker] = losses
        if twin is None or self._has_warned:
            return None
        self._has_warned = True
        return (
            f"workers {min(twin, worker)} and {max(twin, worker)} have the same losses step by "
            f"step: they train on the same batches, and one of them adds nothing. Give each its "
            f"own part of the data, by its index (with `gm.join`: `run.worker` of "
            f"`run.num_workers`, known before `with`), or let `run.prepare` divide the loader"
        )


def are_alike(one: Sequence[float], other: Sequence[float]) -> bool:
    """Return whether two series of losses come from the same batches."""
    if len(one) != len(other):
        return False
    both = torch.tensor([one, other], dtype=torch.float64, device="cpu")
    # Losses of few digits are often equal by chance.
    kinds = (k for k in (torch.bfloat16, torch.float16) if both.to(k).double().equal(both))
    spacing = torch.finfo(next(kinds, torch.float32)).eps
    # Healthy workers have the trend in common too, which differences of a high order remove.
    jumps = both.diff(n=4).abs().amin(0) / 3
    sizes, gaps = both[0, 2:-2].abs(), (both[0] - both[1])[2:-2].abs()
    alike = (gaps < _OF_JUMP * jumps) & (gaps < _OF_LOSS * sizes) & (jumps > 4 * spacing * sizes)
    turns = both[0].diff(n=4).sign().diff().count_nonzero()  # a smooth curve has few
    return bool(alike.double().mean() >= _ALIKE and 3 * turns >= len(alike))


def _running(records: Sequence[MemberRecord]) -> list[int]:
    return [record.worker for record in workers_of(records) if record.phase == "running"]


def _merge_size(report: Report) -> float:
    """Return the usual bytes of a worker's merges, as a share of a dense one's."""
    if report.effort is None or not report.effort.tally.shortfall_sum:
        return 1.0
    return report.effort.tally.sized_merges / report.effort.tally.shortfall_sum


def _own_steps_per_counted(first: Report, last: Report) -> float:
    """Return a site's steps for each that the run counts: of shared data, a fast one takes more."""
    own = (last.steps_here or 0) - (first.steps_here or 0)
    counted = last.step - first.step
    if own <= 0 or counted <= 0:
        return 1
    return own / counted


class Adviser:
    """The coordinator's watch for bottlenecks, equal batches, and unequal rates or data.

    Args:
        present_method: returns the run's method, whose rounds grow when programs divide their
            batch; None: it is unknown, and there is no advice.

    Attributes:
        lines: all that it has said.
    """

    def __init__(self, present_method: Callable[[], Method | None], num_workers: int) -> None:
        self._present_method = present_method
        method = present_method()
        self._watch: BottleneckWatch | None = None
        if method is not None:
            self._watch = BottleneckWatch(method, num_workers, period_least_s=PERIOD_LEAST_S)
        self._balance = BalanceWatch(method, num_workers)
        self._is_traffic_due = getattr(method, "merge_every", None) == "auto"
        self._first_reports: dict[tuple[int, int], Report] = {}
        self._times = TimeForecast()
        self._epochs = EpochForecast()
        self._same_batches = SameBatches()
        self._learning_rates = RateComparison()
        self._sums: dict[int, RoundSums] = {}
        self._size: ModelSize | None = None
        self.lines: tuple[str, ...] = ()

    @property
    def measured(self) -> tuple[ModelSize | None, Outlook | None]:
        """The model's size and the run's outlook, if they are known."""
        return self._size, self._times.outlook

    def warn(self, line: str) -> None:
        """Give a warning once, here and at all sites."""
        if line not in self.lines:
            self.lines += (line,)
            notify("advice", line)

    def note(self, report: Report, generation: int = 0) -> None:
        """Keep the measurements of a report, and compare its learning rates."""
        self._sums[report.worker] = report.sums
        self._epochs.note(report.worker, report.effort)
        if self._watch is not None:
            self._watch.arithmetic[report.worker] = report.arithmetic
        self._size = report.size or self._size
        if generation != self._learning_rates.generation:
            self._learning_rates = RateComparison(generation)
        line = self._learning_rates.warning(report.worker, report.learning_rates)
        if line:
            self.warn(line)

    def tell_traffic(self, report: Report, view: Callable[[], View], num_rounds: int) -> None:
        """Say once what a run that chooses its merge interval will send, when that is measured."""
        if not self._is_traffic_due:
            return
        method = self._present_method()
        size = report.size
        num_merges, merged_steps = report.sums.merges
        if not (method and method.num_syncers and size and num_merges):
            return
        process = report.worker, report.incarnation  # a restarted one counts its steps anew
        first = self._first_reports.setdefault(process, report)  # the first merges come late
        merges_before, steps_before = first.sums.merges
        merges = num_merges - merges_before
        steps = merged_steps - steps_before
        if merges < _MERGES_MEASURED or steps <= 0:
            return
        self._is_traffic_due = False
        num_workers = max(1, len(view().running_workers()))
        start = 0 if view().has_one_start else size.num_bytes
        rounds = num_rounds * _own_steps_per_counted(first, report)
        line = traffic_line(
            method,
            size,
            num_workers,
            rounds,
            steps / merges,
            start_bytes=start,
            merge_size=_merge_size(report),
        )
        notify("expected_traffic", line, severity="info")

    def forecast(
        self, records: Sequence[MemberRecord], costs: RunCosts, left_s: float | None
    ) -> None:
        """Say whether the run pays, and what one machine's loss takes, when that is measured."""
        running = _running(records)
        self._times.look(costs, len(running), left_s)
        method = self._present_method()
        if method is not None and self._times.outlook is not None:
            self._epochs.tell(method, running, self._times.outlook)

    def compare(self, early: EarlyLosses) -> None:
        """Warn if a worker's first losses are those of another."""
        line = self._same_batches.warning(early.worker, early.losses)
        if line:
            self.warn(line)

    def compare_data(
        self, records: Sequence[MemberRecord], latest: Mapping[int, Row], agreed: Agreement | None
    ) -> None:
        """Warn if a site's own data is out of balance, by each site's newest round."""
        if agreed and agreed.sites and all(site.is_shared for site in agreed.sites):
            return
        work = {worker: SiteWork.of(latest.get(worker, {})) for worker in _running(records)}
        line = self._balance.look(work)
        if line:
            self.warn(line)

    def look(self, records: Sequence[MemberRecord]) -> None:
        """Warn of the bottlenecks that have become certain."""
        method = self._present_method()
        if method is None or self._watch is None or self._size is None:
            return

        def rates() -> Rates:
            pairs = (pair for record in records for pair in record.pairs)
            return {(p.source, p.destination): p.bytes_per_s for p in pairs if p.bytes_per_s}

        sums = {worker: self._sums[worker] for worker in _running(records) if worker in self._sums}
        self._watch.method = method
        self._watch.machines = {record.worker: record.machine for record in records}
        for line in self._watch.look(sums, rates, self._size):
            self.warn(line)
