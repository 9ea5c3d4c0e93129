"""A run's early forecast of its end, of one machine's, and of whether the sites pay."""

from typing import NamedTuple

from gossamer.measure.alone import TimeAlone, other_work_alone_s, time_alone_with, whole_batch_share
from gossamer.measure.causes import main_cause
from gossamer.measure.costs import RunCosts
from gossamer.notices import notify
from gossamer.utils.units import format_duration

_FIRST_STEPS = 3  # of each site; they are slow, and left out of the pace
_STEPS_LEAST = 5
_PACE_S = 20.0  # for which the pace is measured, or else for this share of a short run:
_PACE_SHARE = 0.1
_PACE_LEAST_S = 5.0
_CHANGE_TOLD = 1.25  # a smaller change of the whole time is left to the progress lines
_WORTH_STOPPING_S = 300.0  # with less time left, a run that does not pay is no warning


class Outlook(NamedTuple):
    """The times of a whole run at its pace so far."""

    total_s: float
    left_s: float
    alone: TimeAlone


class _Sums(NamedTuple):
    """A run's sums at one time."""

    time_s: float
    trained: float
    other_work_s: float  # of the program alone

    @classmethod
    def of(cls, run: RunCosts) -> _Sums:
        return cls(run.time_s, run.trained, other_work_alone_s(run))


class TimeForecast:
    """Tells the forecast once the pace is known, and again if it or the sites change.

    Attributes:
        outlook: the newest; None until the pace of the present sites is known.
    """

    def __init__(self) -> None:
        self.outlook: Outlook | None = None
        self._num_sites = 0
        self._trained = 0.0  # at the last look
        self._first: _Sums | None = None
        self._told: tuple[int, bool | None] | None = None  # the sites, and whether they pay
        self._told_total_s = 0.0
        self._told_pace_s = 0.0  # for how long the pace had been measured then

    def look(self, run: RunCosts, num_running: int) -> None:
        """Renew the outlook from a run's costs so far, and tell it if it is news."""
        if num_running != self._num_sites or run.trained < self._trained:
            self._num_sites = num_running
            self._first = None
            self._told_pace_s = 0.0
            self.outlook = None
        has_advanced = run.trained > self._trained  # so that a pace has only whole steps
        self._trained = run.trained
        if num_running < 2 or not has_advanced or not _has_settled(run):
            return
        now = _Sums.of(run)
        self._first = self._first or now
        self.outlook = _outlook(run, self._first, now, num_running)
        if self.outlook is None or not self.outlook.left_s:
            return
        total_s = self.outlook.total_s
        answer = num_running, self.outlook.alone.pays(total_s)
        is_close = self._told_total_s / _CHANGE_TOLD < total_s < self._told_total_s * _CHANGE_TOLD
        is_news = answer != self._told or not is_close
        pace_s = now.time_s - self._first.time_s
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
    return has_steps and (whole_batch_share(run) is not None or bool(work.why_untimed))


def _outlook(run: RunCosts, first: _Sums, now: _Sums, num_sites: int) -> Outlook | None:
    work = run.workload
    planned = work.planned + run.replanned
    seconds = now.time_s - first.time_s
    examples = now.trained - first.trained
    is_long_enough = seconds >= _PACE_S or examples >= _PACE_SHARE * planned
    has_steps = examples >= _STEPS_LEAST * num_sites * work.step_examples
    if not (is_long_enough and has_steps and seconds >= _PACE_LEAST_S):
        return None
    spans_left = max(0.0, planned - now.trained) / examples
    left_s = spans_left * seconds
    other_s = now.other_work_s + spans_left * max(0.0, now.other_work_s - first.other_work_s)
    steps_s = planned / work.surplus / run.top_speed
    # After a lost store, the time before the resume is unknown.
    past_s = now.time_s if run.is_whole else now.trained / examples * seconds
    return Outlook(past_s + left_s, left_s, time_alone_with(run, steps_s, other_s))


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
