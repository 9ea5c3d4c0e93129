"""The time that a run's program would take on the fastest site alone.

Its steps take as long as the site's, less what whole batches save (see `StepTimer`), and less the
waits for cores that the rest of the run has taken. Work between two epochs comes as often as at a
site. Other work, such as validation, is taken to follow the steps, of which the program may take
more alone.

A *trial* measures this time beside the run's own: it is a run that `gossamer plan` ends as soon as
its pace is known.
"""

from collections import defaultdict
from typing import NamedTuple

from pydantic import BaseModel

from gossamer.runtime.performance.costs import RunCosts, Tally
from gossamer.runtime.performance.pace import Pace

CLOSE = 1.3  # the middle of such a range is within 15 % of both ends
PAYS_FROM = 1.1  # a smaller speed-up is within the estimate's error
_TOO_FEW_STEPS = "no site has timed enough steps"
_SHARED_GPU = "sites share a GPU"
TRIAL_VARIABLE = "GOSSAMER_TRIAL"  # at all of a trial's processes: the coordinator's file for these


class TimeAlone(NamedTuple):
    """Seconds. The ends differ only for the reason given; `least_s` is 0 if that has no bound."""

    least_s: float
    most_s: float
    why_unknown: str | None = None

    @property
    def estimate_s(self) -> float:
        """The geometric mean of the ends."""
        return float((self.least_s * self.most_s) ** 0.5)

    @property
    def is_known(self) -> bool:
        """True if the estimate is close to both ends."""
        return self.most_s <= CLOSE * self.least_s

    def pays(self, time_s: float) -> bool | None:
        """Return whether sites that take this time are sooner; None if that is unknown."""
        if not self.least_s or not time_s:
            return None
        if self.is_known:
            return self.estimate_s >= PAYS_FROM * time_s
        if self.least_s >= PAYS_FROM * time_s:
            return True
        return False if self.most_s < PAYS_FROM * time_s else None

    def gain(self, time_s: float) -> str:
        """Return how sites that take this time compare, such as "2.4 times as fast"."""
        pays = self.pays(time_s)
        if pays is None:
            return "unknown"
        if not self.is_known:
            return f"at least {self.least_s / time_s:.1f} times as fast" if pays else "no faster"
        speedup = self.estimate_s / time_s
        if pays:
            return f"{speedup:.1f} times as fast"
        return "no faster" if speedup * PAYS_FROM > 1 else f"{1 / speedup:.1f} times as slow"


def seconds_at_fastest(run: RunCosts) -> float:
    """Return the time that the fastest site needs for the steps that have reached the model."""
    seconds = sum(site.useful_examples for site in run.sites) / run.top_speed
    return max(0.0, seconds - sum(syncer.discarded_s for syncer in run.syncers))


def whole_batch_share(run: RunCosts) -> float | None:
    """Return an example's time in whole batches, as a share of that at a site; None: not timed."""
    work = run.workload
    if work.batch_divisor == 1 or run.is_simulated or work.has_imitated_steps:
        return 1.0
    timed = [site.tally for site in run.sites if site.tally.timed_step_s]
    if not timed:
        return None
    fastest = max(timed, key=lambda tally: tally.speed)
    return fastest.timed_alone_s / fastest.timed_step_s


def crowded_share(run: RunCosts) -> float:
    """Return the share of the fastest site's time that the run's other work on its host takes."""
    fastest = max(run.sites, key=lambda site: site.tally.speed)
    working_s = fastest.tally.stepping_s + fastest.tally.own_work_s
    crowded_s = fastest.tally.crowded_s(working_s, fastest.machine_cpu_s)
    if run.workload.has_imitated_steps or crowded_s >= working_s:
        return 0.0
    return crowded_s / working_s


def other_work_alone_s(run: RunCosts) -> float:
    """Return the time of the program alone beside its steps, as for validation."""
    work = run.workload
    tallies = [site.tally for site in run.sites if site.tally.speed]
    examples = seconds_at_fastest(run) * run.top_speed / work.surplus
    step_ratio = max(1.0, examples / work.batch_divisor / max(each.examples for each in tallies))

    def at_fastest_s(tally: Tally) -> float:
        by_steps_s = max(0.0, tally.beside_steps_s - tally.epoch_work_s)
        return (tally.epoch_work_s + step_ratio * by_steps_s) * tally.speed / run.top_speed

    return max(map(at_fastest_s, tallies))


def _time_alone_with(run: RunCosts, steps_s: float, other_s: float) -> TimeAlone:
    """Return the time of the program alone, for steps that take the fastest site `steps_s`."""
    uncrowded = 1 - crowded_share(run)
    steps_s *= uncrowded
    other_s *= uncrowded
    if run.has_shared_gpu and not run.workload.has_imitated_steps:
        return TimeAlone(0.0, steps_s + other_s, _SHARED_GPU)  # no site sees its waits for the GPU
    share = whole_batch_share(run)
    if share is not None:
        return TimeAlone(share * steps_s + other_s, share * steps_s + other_s)
    # At best a whole batch takes as long as a site's part, as on a GPU that neither fills.
    least_s = steps_s / run.workload.batch_divisor + other_s
    return TimeAlone(least_s, steps_s + other_s, run.workload.why_untimed or _TOO_FEW_STEPS)


def time_alone(run: RunCosts) -> TimeAlone:
    """Return the time of the program alone, for its share of the examples that were trained."""
    steps_s = seconds_at_fastest(run) / run.workload.surplus
    return _time_alone_with(
        run, steps_s / run.timed_share, other_work_alone_s(run) / run.timed_share
    )


class AloneForecast:
    """Follows a run, and continues its `time_alone` to the end at the recent pace."""

    def __init__(self) -> None:
        self._steps: defaultdict[str, Pace] = defaultdict(Pace)  # by site
        self._other_work = Pace()

    def look(self, run: RunCosts) -> TimeAlone | None:
        """Return the time of the whole program alone; None until its pace is known."""
        planned = run.workload.planned + run.replanned
        for site in run.sites:
            if site.tally.speed:
                examples = site.tally.examples
                self._steps[site.name].note(examples / planned, examples / site.tally.speed)
        other_s = other_work_alone_s(run)
        self._other_work.note(run.trained / planned, other_s)
        all_steps_s = min(filter(None, map(Pace.whole_s, self._steps.values())), default=None)
        all_other_s = self._other_work.whole_s()
        if all_steps_s is None or all_other_s is None:
            return None
        steps_s = seconds_at_fastest(run)
        rest = max(0.0, 1 - steps_s * run.top_speed / planned)
        steps_s = (steps_s + rest * all_steps_s) / run.workload.surplus
        return _time_alone_with(run, steps_s, other_s + rest * all_other_s)


class Trial(BaseModel):
    """The size and pace of a run, as its coordinator has measured them.

    Args:
        parameters: the trained ones.
        steps: of each site, in the whole run.
        epochs: the program's, if it counts them; else 0.
        step_times_s: of each site, on its part of the batch.
        elapsed_s, time_s: from the first round until now, and until the run's last step.
        alone: the program's time on the fastest site; 0 if no site has all its data.
        is_relayed: some sites reach each other only through the coordinator.
        why_no_factor: why the epochs for one machine's loss are unknown, whatever the links.
    """

    parameters: int
    is_mostly_frozen: bool
    trains_on_cpu: bool
    steps: int
    epochs: float
    step_times_s: list[float]
    elapsed_s: float
    time_s: float
    alone: TimeAlone
    is_relayed: bool = False
    why_no_factor: str | None = None
