"""The one thing that cost a run most, with its remedy.

The ideal run has all sites as fast as the fastest, always training, and only on the examples of the
program alone. Each cause is charged the sites' time by which it keeps the run from that.
"""

from typing import NamedTuple

from gossamer.runtime.measure.alone import (
    crowded_share,
    other_work_alone_s,
    seconds_at_fastest,
    whole_batch_share,
)
from gossamer.runtime.measure.costs import RunCosts, SiteCosts, Tally
from gossamer.runtime.measure.remedies import Facts, Kind, remedy_for

STRAGGLER = 1.3  # a slow site takes this many times as long as the others
_NOTABLE = 0.1  # of the sites' time
_SHORTFALL = 1.5  # links that are too slow by less than this factor change little


class Cause(NamedTuple):
    """A cost in seconds of the sites' time, in words, and with its measures among the `Facts`."""

    kind: Kind
    seconds: float
    text: str
    awaited_speed: float | None = None
    shortfall: float | None = None

    def remedy(self, run: RunCosts) -> str | None:
        """Return what would help this run, if that is known."""
        work = run.workload
        facts = Facts(work.setup, work.can_divide, self.awaited_speed, self.shortfall)
        return remedy_for(self.kind, facts) or None


def main_cause(run: RunCosts) -> Cause | None:
    """Return what has cost most; None for a healthy run."""
    total_s = run.span.machine_s
    slow_site, awaited_s = _slow_site(run)
    stalled_s = _stalled_by_weights_s(run, awaited_s)
    causes = [
        _undivided_batch(run),
        _fixed_step_time(run),
        _repeated_work(run),
        _shared_cores(run),
        slow_site,
        _absence(run),
        _lost_host(run),
        _weight_transfers(run, stalled_s),
        _waiting(run, awaited_s + stalled_s),
    ]
    largest = max(causes, key=lambda cause: cause.seconds)
    if largest.seconds <= _NOTABLE * total_s:
        return _thin_merges(run)
    share = min(1.0, largest.seconds / total_s)
    return largest._replace(text=f"{largest.text} ({share:.0%} of the machine time)")


def _with_speeds(run: RunCosts) -> list[tuple[SiteCosts, float]]:
    """Return the sites that have trained, each with its speed as a share of the fastest's."""
    fastest = run.top_speed
    return [(site, site.tally.speed / fastest) for site in run.sites if site.tally.speed]


def _undivided_batch(run: RunCosts) -> Cause:
    surplus = run.workload.surplus
    text = f"as many steps as alone, with {surplus:.3g} times the batch"
    return Cause("undivided_batch", seconds_at_fastest(run) * (1 - 1 / surplus), text)


def _fixed_step_time(run: RunCosts) -> Cause:
    share = whole_batch_share(run) or 1.0
    seconds = seconds_at_fastest(run) / run.workload.surplus * (1 - share)
    text = "the part of a step that does not shrink with its batch"
    return Cause("fixed_step_time", seconds, text)


def _repeated_work(run: RunCosts) -> Cause:
    beside_s = sum(site.tally.beside_steps_s for site in run.sites)
    text = "evaluations and other pauses that every site repeats"
    return Cause("repeated_work", beside_s - other_work_alone_s(run), text)


def _shared_cores(run: RunCosts) -> Cause:
    text = "waits for cores, which the steps share with merges or with other sites"
    return Cause("shared_cores", seconds_at_fastest(run) * crowded_share(run), text)


def _lost_host(run: RunCosts) -> Cause:
    """Return the time that only the launcher has counted, less the training in it."""
    counted_s = sum(site.time_s for site in run.sites)
    trained_s = sum(site.useful_s + site.tally.own_work_s for site in run.sites)
    untimed_s = trained_s / run.timed_share - trained_s
    seconds = run.span.machine_s - counted_s - untimed_s
    return Cause("lost_host", seconds, "a lost host, with the wait for it and the programs' starts")


def _present_s(site: SiteCosts) -> float:
    return max(site.time_s - site.away_s, site.tally.stepping_s, 1e-9)


def _idle_s(site: SiteCosts) -> float:
    return max(0.0, _present_s(site) - site.tally.stepping_s - site.tally.own_work_s)


def _slow_site(run: RunCosts) -> tuple[Cause, float]:
    """Return the cost of slow sites, and the part of it in which the others have waited."""
    slow = [(site, speed) for site, speed in _with_speeds(run) if STRAGGLER * speed <= 1]
    if not slow:
        return Cause("slow_site", 0.0, ""), 0.0
    slowest, speed = min(slow, key=lambda pair: pair[1])
    common_idling = _idle_s(slowest) / _present_s(slowest)
    awaited_s = sum(
        max(0.0, _idle_s(site) - common_idling * _present_s(site)) for site in run.sites
    )
    awaited_s = min(awaited_s, (len(run.sites) - 1) * (1 - speed) * slowest.tally.stepping_s)
    slower_s = sum(site.useful_s * (1 - share) for site, share in slow)
    text = f"a slow site, as {slowest.name} has {speed:.0%} of the fastest's speed"
    cause = Cause("slow_site", slower_s + awaited_s, text)
    if awaited_s > slower_s / 2:
        cause = cause._replace(text=f"{text}, and the others wait for it", awaited_speed=speed)
    return cause, awaited_s


def _stalled_by_weights_s(run: RunCosts, awaited_s: float) -> float:
    """Return the idle time after the sites' first steps that transfers of weights explain."""
    own_s = sum(site.tally.weights_wait_s - site.tally.first_weights_s for site in run.sites)
    of_syncer_s = max((syncer.weights_wait_s for syncer in run.syncers), default=0.0)
    idle_s = sum(map(_idle_s, run.sites)) - awaited_s
    return min(idle_s, own_s + len(run.sites) * of_syncer_s)


def _starting_s(run: RunCosts, site: SiteCosts) -> float:
    """Return the part of a site's time away in which it has fetched weights, or given them."""
    return min(site.away_s, max(each.tally.first_weights_s for each in run.sites))


def _weight_transfers(run: RunCosts, stalled_s: float) -> Cause:
    starting_s = sum(_starting_s(run, site) for site in run.sites)
    cost_s = starting_s + stalled_s
    if stalled_s > starting_s:
        return Cause("later_transfers", cost_s, "waits for weights, such as a best model or an EMA")
    return Cause("weight_transfers", cost_s, "waits for the weights with which sites start")


def _absence(run: RunCosts) -> Cause:
    undone_s = sum(
        max(0.0, site.tally.stepping_s - site.tally.discarded_s - site.useful_s)
        for site in run.sites
    )
    away_s = sum(site.away_s - _starting_s(run, site) for site in run.sites)
    longest = max(run.sites, key=lambda site: site.away_s)
    text = f"the absence of {longest.name}"
    if undone_s > away_s:
        text = "steps that a stop, crash or rollback has undone"
    elif longest.away_s < 2 / 3 * away_s:
        text = "the absence of several sites"
    return Cause("absence", away_s + undone_s, text)


def _tallies(run: RunCosts) -> list[Tally]:
    return [*(site.tally for site in run.sites), *run.syncers]


def _transfer_s(run: RunCosts) -> float:
    return max(tally.transfer_s for tally in _tallies(run))


def _waiting(run: RunCosts, explained_s: float) -> Cause:
    """Return the time without useful steps, which is the links' if they explain half of it."""
    idle_s = sum(map(_idle_s, run.sites)) - explained_s
    discarded_s = sum(tally.discarded_s for tally in _tallies(run))
    seconds = idle_s + discarded_s
    if _transfer_s(run) >= seconds / len(run.sites) / 2 or _thin_merges(run):
        return Cause("slow_link", seconds, "slow links")
    if discarded_s > idle_s:
        return Cause("waiting", seconds, "steps that the method has discarded")
    return Cause("waiting", seconds, "pauses between steps, as for exchanges and checkpoints")


def _thin_merges(run: RunCosts) -> Cause | None:
    """Return the slow links of a run that merges less because of them, and does not wait."""
    total = sum((site.tally for site in run.sites), Tally())
    shortfall = total.shortfall_sum / max(1, total.sized_merges)
    rounds = total.merged_rounds / max(1, total.merges)
    if shortfall >= _SHORTFALL:
        text = "slow links, on which merges were partial"
        return Cause("slow_link", 0.0, text, shortfall=shortfall)
    if rounds >= _SHORTFALL and _transfer_s(run) >= run.time_s / 3:
        text = f"slow links, on which merges came only every {rounds:.1f} rounds"
        return Cause("slow_link", 0.0, text)
    return None
