"""A run's forecast of the epochs and the time that one machine's loss will take."""

from collections.abc import Sequence
from statistics import fmean

from gossamer.cluster.coordinator.time_forecast import Outlook
from gossamer.decoupled.merging.sizes import fitting_size
from gossamer.measure.alone import TimeAlone
from gossamer.measure.costs import Tally, Workload
from gossamer.measure.epoch_factor import FIT, KINDS, MergePattern, why_unknown
from gossamer.membership.protocol import Effort
from gossamer.methods.base import Method
from gossamer.notices import notify
from gossamer.utils.ranges import Range, format_durations, format_factors, format_span

_STEPS_LEAST = 50  # of each site; the first ones are slow, and their merges measure the links
_RUN_STEPS_LEAST = 75  # a shorter run is all but over by then
_BATCH_GROWTH_MAX = 1.5  # as when three sites divide an accumulation of four


class EpochForecast:
    """Tells the forecast once the links are measured, and again if the run gets more sites."""

    def __init__(self) -> None:
        self._efforts: dict[int, Effort | None] = {}
        self._told_sites = 1

    def note(self, worker: int, effort: Effort | None) -> None:
        """Keep a worker's newest figures."""
        self._efforts[worker] = effort

    def tell(self, method: Method, running: Sequence[int], outlook: Outlook) -> None:
        """Give the forecast if it is due; `method` has the run's rounds."""
        if len(running) <= self._told_sites or not method.merges_often(len(running)):
            return
        tallies = []
        for effort in map(self._efforts.get, running):
            if effort is None or effort.workload is None:
                return
            work = effort.workload
            if work.shared_steps < _RUN_STEPS_LEAST or not _is_measured(effort.tally, work):
                return
            tallies.append(effort.tally)
        self._told_sites = len(running)
        text = _forecast(work, tallies, method.inner_steps, outlook)
        notify("expected_epochs", text, severity="info")


def _is_measured(tally: Tally, work: Workload) -> bool:
    has_steps = tally.examples >= _STEPS_LEAST * work.step_examples
    return has_steps and tally.speed > 0 and tally.merges > 0


def _measured_pattern(tallies: Sequence[Tally], steps: float, inner_steps: int) -> MergePattern:
    """Return the merges that the sites have had so far."""
    total = sum(tallies, Tally())
    size = 1.0
    if total.shortfall_sum:
        size = fitting_size(total.sized_merges / total.shortfall_sum)
    interval = inner_steps * fmean(tally.merged_rounds / tally.merges for tally in tallies)
    return MergePattern(sites=len(tallies), steps=steps, interval=interval, size=size)


def _forecast(work: Workload, tallies: Sequence[Tally], inner_steps: int, outlook: Outlook) -> str:
    pattern = _measured_pattern(tallies, work.shared_steps, inner_steps)
    batch_growth = pattern.sites / work.batch_divisor
    reason = why_unknown(pattern)
    if batch_growth > _BATCH_GROWTH_MAX:
        reason = f"the sites together have {batch_growth:.2g} times the program's batch"
    if reason:
        return f"one machine's loss may take more epochs; how many is unknown, as {reason}"
    # At worst a larger batch gains nothing, and the run has to make up for its fewer steps.
    step_ratio = max(1.0, batch_growth / work.surplus)
    ranges = (FIT.factors(pattern, kind) for kind in KINDS)
    tuning, scratch = (Range(low, step_ratio * high) for low, high in ranges)
    last_merge_s = pattern.interval / pattern.size * outlook.total_s / pattern.steps
    unit = "epochs" if work.epochs else "steps"
    count = work.epochs or work.shared_steps

    def raised(factors: Range) -> str:
        times = factors.times(outlook.total_s).plus(last_merge_s)
        counts = format_span(*map(_format_count, factors.times(count)))
        return f"{counts} ({format_durations(times)}{_comparison(times, outlook.alone)})"

    return (
        f"forecast: to reach one machine's loss, these sites probably need "
        f"{format_factors(tuning)} times its {unit} if you fine-tune, and "
        f"{format_factors(scratch)} times from scratch. The run adds none. If the program's "
        f"{unit} ({_format_count(count)}) are those for one machine, set "
        f"{raised(tuning)}, or from scratch {raised(scratch)}"
    )


def _format_count(count: float) -> str:
    return f"{count:,.0f}" if count >= 10 else f"{count:.2g}"


def _comparison(times: Range, alone: TimeAlone) -> str:
    """Return a clause that says whether the sites pay if they take these times."""
    if alone.pays(times.high):
        return ", which still pays"
    return ", which does not pay" if alone.pays(times.low) is False else ", which may not pay"
