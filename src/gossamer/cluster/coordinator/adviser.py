"""Passes the processes' reports to `runtime.performance.bottlenecks`, and keeps its lines for all sites."""

from collections.abc import Callable, Mapping, Sequence

from gossamer.cluster.coordinator.forecasts import EpochForecast, Outlook, TimeForecast
from gossamer.cluster.coordinator.history import Row
from gossamer.cluster.coordinator.learning_rates import RateComparison
from gossamer.cluster.coordinator.same_batches import SameBatches
from gossamer.methods.base import Method
from gossamer.notices import notify
from gossamer.runtime.measure.data_balance import BalanceWatch
from gossamer.runtime.measure.site_shares import SiteWork
from gossamer.runtime.membership.protocol import Agreement, EarlyLosses, Report, View
from gossamer.runtime.membership.records import MemberRecord, workers_of
from gossamer.runtime.performance.bottlenecks import BottleneckWatch, Rates
from gossamer.runtime.performance.costs import ModelSize, RoundSums, RunCosts
from gossamer.runtime.performance.remedies import traffic_line

PERIOD_LEAST_S = 2.0
_MERGES_MEASURED = 3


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
