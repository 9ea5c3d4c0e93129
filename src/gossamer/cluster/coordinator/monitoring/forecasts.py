"""What a run predicts: its time left, whether its sites pay, and one machine's epochs.

The coordinator alone estimates the time left. Consoles, the status, pages and Prometheus show its
figure, and both forecasts are made from it.

In a trial of `gossamer plan` it writes its first forecast to a file (`TrialFigures`). The planner
could ask for the status instead, but each question would take a core from the steps.
"""

import os
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from gossamer.core.files.atomic import write_atomically
from gossamer.core.units import (
    Range,
    format_duration,
    format_durations,
    format_factors,
    format_span,
)
from gossamer.decoupled.merging.sizes import fitting_size
from gossamer.methods.base import Method
from gossamer.notices import notify
from gossamer.runtime.membership.protocol import TransferState
from gossamer.runtime.membership.records import MemberRecord, workers_of
from gossamer.runtime.performance.alone import (
    TRIAL_VARIABLE,
    AloneForecast,
    TimeAlone,
    Trial,
    time_alone,
    whole_batch_share,
)
from gossamer.runtime.performance.causes import main_cause
from gossamer.runtime.performance.costs import ModelSize, RunCosts, Tally, Workload
from gossamer.runtime.performance.epoch_factor import FIT, KINDS, MergePattern, why_unknown
from gossamer.runtime.performance.goodput import Effort
from gossamer.runtime.performance.pace import Pace

_FIRST_STEPS = 3  # after each change of the sites; they are slow, and left out of the pace
_TOLD_AFTER_S = 5.0  # of training at full pace; a shorter run needs no forecast
_CHANGE_TOLD = 1.25  # a smaller change of the whole time is left to the progress lines
_WORTH_STOPPING_S = 300.0  # with less time left, a run that does not pay is no warning
_STEPS_LEAST = 50  # of each site, before the epochs are told; their merges measure the links
_RUN_STEPS_LEAST = 75  # a shorter run is all but over by then
_BATCH_GROWTH_MAX = 1.5  # as when three sites divide an accumulation of four
_OWN_DATA = "each site has data of its own"


class TimeLeft:
    """A run's one estimate of its time left. The pace is timed anew when the sites change.

    Attributes:
        seconds: the newest estimate; None until the pace of the present sites is known.
    """

    def __init__(self) -> None:
        self.seconds: float | None = None
        self._conditions: object = None  # under which the pace is timed
        self._pace = Pace()
        self._first_step = 0
        self._step = 0

    def look(self, records: Sequence[MemberRecord], run: RunCosts | None, now_s: float) -> None:
        """Renew the estimate from the processes' newest reports."""
        present = (each for each in workers_of(records) if each.phase in ("running", "finished"))
        sites = [site for site in present if site.figures.get("step")]
        step = min((site.figures["step"] for site in sites), default=0)
        processes = [(site.worker, site.incarnation) for site in sites]
        conditions = processes, run is not None and _has_timed_batches(run)
        if conditions != self._conditions:
            self._conditions = conditions
            self._pace = Pace()
            self._first_step = step
        share = _share_done(sites, run)
        # Between two steps of the slowest site, the share moves by leaps.
        if step != self._step and step >= self._first_step + _FIRST_STEPS:
            self._pace.note(share, now_s)
        self._step = step
        steps_s = 0.0 if share >= 1 else self._pace.left_s()
        self.seconds = None if steps_s is None else _with_transfers(steps_s, records)


def _has_timed_batches(run: RunCosts) -> bool:
    """Return whether the trial of whole batches is over, which holds up the first steps."""
    return whole_batch_share(run) is not None or bool(run.workload.why_untimed)


def _share_done(sites: Sequence[MemberRecord], run: RunCosts | None) -> float:
    """Return the run's position: the slowest site's, unless the others make up for that."""
    shares = [1.0 if site.phase == "finished" else site.figures["share_done"] for site in sites]
    if shares and run is not None and run.workload.is_shared:
        return fmean(shares)
    return min(shares, default=0.0)


def _with_transfers(steps_s: float, records: Sequence[MemberRecord]) -> float:
    """Return the time of the steps and of the transfers of weights that the run must wait for."""
    ends_s = [steps_s]
    for record in records:
        transfer: TransferState | None = record.figures.get("transfer")
        if transfer is not None and transfer.left_s and record.phase == "running":
            delays_steps = transfer.blocks and record.role == "worker"
            ends_s.append(transfer.left_s + steps_s if delays_steps else transfer.left_s)
    return max(ends_s)


class Outlook(NamedTuple):
    """The times of a whole run at its pace so far."""

    total_s: float
    left_s: float
    alone: TimeAlone


class TimeForecast:
    """Tells the time left and one machine's time, and again if the answer or the sites change.

    Attributes:
        outlook: the newest; None while the time left is unknown.
    """

    def __init__(self) -> None:
        self.outlook: Outlook | None = None
        self._num_sites = 0
        self._alone = AloneForecast()
        self._since_s: float | None = None  # the run's time when these sites had settled
        self._told: tuple[int, bool | None] | None = None  # the sites, and whether they pay
        self._told_total_s = 0.0
        self._told_pace_s = 0.0  # for how long the pace had been measured then

    def look(self, run: RunCosts, num_running: int, left_s: float | None) -> None:
        """Renew the outlook from a run's costs so far and its `TimeLeft`; tell it if it is news."""
        self.outlook = None
        if num_running != self._num_sites:
            self._num_sites = num_running
            self._since_s = None
            self._told_pace_s = 0.0
        if num_running < 2 or not _has_settled(run):
            return
        if self._since_s is None or run.time_s < self._since_s:
            self._since_s = run.time_s
        pace_s = run.time_s - self._since_s
        alone = self._alone.look(run)
        if not left_s or alone is None or pace_s < _TOLD_AFTER_S:
            return
        total_s = _past_s(run, left_s) + left_s
        self.outlook = Outlook(total_s, left_s, alone)
        answer = num_running, alone.pays(total_s)
        is_close = self._told_total_s / _CHANGE_TOLD < total_s < self._told_total_s * _CHANGE_TOLD
        is_news = answer != self._told or not is_close
        if is_news and pace_s >= 2 * self._told_pace_s:
            self._told = answer
            self._told_total_s = total_s
            self._told_pace_s = pace_s
            _tell(run, self.outlook, num_running)


def _has_settled(run: RunCosts) -> bool:
    """Return whether the first steps are over, and with them the timing of whole batches."""
    work = run.workload
    examples = sum(site.tally.examples for site in run.sites)
    has_steps = run.top_speed > 0 and examples >= _FIRST_STEPS * len(run.sites) * work.step_examples
    return has_steps and work.planned + run.replanned > 0 and _has_timed_batches(run)


def _past_s(run: RunCosts, left_s: float) -> float:
    """Return the run's time so far. After a lost store, it follows from the present pace."""
    untrained = run.workload.planned + run.replanned - run.trained
    return run.time_s if run.is_whole or untrained <= 0 else left_s * run.trained / untrained


def _tell(run: RunCosts, outlook: Outlook, num_sites: int) -> None:
    total_s, left_s, alone = outlook
    text = (
        f"forecast: at the pace so far the run ends in about {format_duration(left_s)}, after "
        f"{format_duration(total_s)} in all. "
    )
    if alone.is_known:
        text += f"The fastest site alone would take about {format_duration(alone.estimate_s)}"
    else:
        text += f"The time of one site alone is not measured, as {alone.why_unknown}"
    pays = alone.pays(total_s)
    if pays is not None:
        verb = "pay" if pays else "will not pay"
        text += f". The {num_sites} sites {verb}: they are {alone.gain(total_s)}"
    cause = main_cause(run) if pays is False else None
    if cause is not None:
        text += ". ".join(filter(None, [f". Largest cost: {cause.text}", cause.remedy(run)]))
    is_worth_stopping = pays is False and left_s >= _WORTH_STOPPING_S
    notify("expected_time", text, severity="warning" if is_worth_stopping else "info")


class EpochForecast:
    """Tells the epochs for one machine's loss once the links are measured, and with more sites."""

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
        text = _epochs_line(work, tallies, method.inner_steps, outlook)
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


def _why_incomparable(work: Workload, num_sites: int) -> str | None:
    """Return why the factor on the epochs does not hold for a run's batch; None if it does."""
    batch_growth = num_sites / work.batch_divisor
    if batch_growth > _BATCH_GROWTH_MAX:
        return f"the sites together have {batch_growth:.2g} times the program's batch"
    return None


def _epochs_line(
    work: Workload, tallies: Sequence[Tally], inner_steps: int, outlook: Outlook
) -> str:
    pattern = _measured_pattern(tallies, work.shared_steps, inner_steps)
    batch_growth = pattern.sites / work.batch_divisor
    reason = _why_incomparable(work, pattern.sites) or why_unknown(pattern)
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
        return f"{counts} {unit} ({format_durations(times)}{_comparison(times, outlook.alone)})"

    return (
        f"forecast: to reach one machine's loss, these sites probably need "
        f"{format_factors(tuning)} times its {unit} if you fine-tune, and "
        f"{format_factors(scratch)} times from scratch. The run adds none. If the program's "
        f"{unit} ({_format_count(count)}) are those for one machine, train for "
        f"{raised(tuning)}, or from scratch {raised(scratch)}"
    )


def _format_count(count: float) -> str:
    return f"{count:,.0f}" if count >= 10 else f"{count:.2g}"


def _comparison(times: Range, alone: TimeAlone) -> str:
    """Return a clause that says whether the sites pay if they take these times."""
    if alone.pays(times.high):
        return ", which still pays"
    return ", which does not pay" if alone.pays(times.low) is False else ", which may not pay"


class TrialFigures:
    """Writes a trial's figures once; in any other run it does nothing."""

    def __init__(self) -> None:
        self._file = os.environ.get(TRIAL_VARIABLE)

    def look(
        self,
        run: RunCosts,
        records: list[MemberRecord],
        size: ModelSize | None,
        outlook: Outlook | None,
        left_s: float | None,
        *,
        has_own_data: bool,
    ) -> None:
        """Write them if the run has an outlook, or was too short for one."""
        if not self._file or size is None or not run.top_speed:
            return
        if run.is_finished:
            outlook = Outlook(run.time_s, 0.0, time_alone(run))
        elif has_own_data and left_s:  # such a run makes no outlook
            outlook = Outlook(run.time_s + left_s, left_s, time_alone(run))
        if outlook is None:
            return
        work = run.workload
        num_sites = len(run.sites)
        speeds = [site.tally.speed or run.top_speed for site in run.sites]
        trial = Trial(
            parameters=size.numel,
            is_mostly_frozen=size.is_mostly_frozen,
            trains_on_cpu=any(record.figures.get("gpus") == "none" for record in records),
            steps=max(1, round(work.shared_steps or work.planned / work.step_examples / num_sites)),
            epochs=work.epochs,
            step_times_s=[work.step_examples / speed for speed in speeds],
            elapsed_s=run.time_s,
            time_s=outlook.total_s,
            alone=TimeAlone(0.0, 0.0, _OWN_DATA) if has_own_data else outlook.alone,
            is_relayed=any(pair.path == "relayed" for record in records for pair in record.pairs),
            why_no_factor=_OWN_DATA if has_own_data else _why_incomparable(work, num_sites),
        )
        write_atomically(Path(self._file), trial.model_dump_json())
        self._file = None
