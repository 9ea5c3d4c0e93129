"""The causes that hold runs back, what helps against each, and the one that cost a run most.

The table of causes and remedies serves the warnings during a run, and its verdict.

The ideal run has all sites as fast as the fastest, always training, and only on the examples of the
program alone. Each cause is charged the sites' time by which it keeps the run from that.
"""

from collections.abc import Callable
from typing import Literal, NamedTuple

from gossamer.runtime.performance.alone import (
    crowded_share,
    other_work_alone_s,
    seconds_at_fastest,
    whole_batch_share,
)
from gossamer.runtime.performance.costs import RunCosts, Setup, SiteCosts, Tally

Kind = Literal[
    "undivided_batch",
    "fixed_step_time",
    "repeated_work",
    "shared_cores",
    "slow_site",
    "slow_link",
    "weight_transfers",
    "later_transfers",
    "busy_syncer",
    "busy_worker",
    "absence",
    "lost_host",
    "waiting",
]
STRAGGLER = 1.3  # a slow site takes this many times as long as the others
_NOTABLE = 0.1  # of the sites' time
_SHORTFALL = 1.5  # links that are too slow by less than this factor change little


class Facts(NamedTuple):
    """The facts about a cause that decide which remedies apply.

    Args:
        can_divide: see `Workload`.
        awaited_speed: of a slow site that the others wait for, as a share of theirs.
        shortfall: the factor by which the links are too slow for dense merges.
        cores: the most that a syncer can use.
        fitting: a sentence with the settings that `runtime.performance.remedies` has computed for
            the links.
    """

    setup: Setup
    can_divide: bool = False
    awaited_speed: float | None = None
    shortfall: float | None = None
    cores: int = 1
    fitting: str = ""


class _Remedy(NamedTuple):
    text: str  # with fields of `Facts`
    applies: Callable[[Facts], object] = lambda _: True


_FEWER_PARAMETERS = _Remedy(
    "train fewer parameters, as with LoRA", lambda facts: not facts.setup.is_mostly_frozen
)
_REMEDIES: dict[Kind, tuple[_Remedy, ...]] = {
    "undivided_batch": (
        _Remedy("set train.global_batch=keep", lambda facts: facts.can_divide),
        _Remedy("shorten the program's loop", lambda facts: not facts.can_divide),
    ),
    "fixed_step_time": (_Remedy("give the program a larger batch"), _Remedy("use fewer sites")),
    "repeated_work": (_Remedy("evaluate and save less often"),),
    "shared_cores": (_Remedy("give each site more cores of its own"),),
    "slow_site": (
        _Remedy(
            "set {setup.without_waits}",
            lambda facts: facts.awaited_speed and facts.setup.without_waits,
        ),
        _Remedy(
            "give it {awaited_speed:.2g} times its batch (train.batch_sizes)",
            lambda facts: facts.awaited_speed,
        ),
        _Remedy(
            "use the preset `recommended`",
            lambda facts: facts.awaited_speed and not facts.setup.merges_fragments,
        ),
        _Remedy("replace it by a faster machine"),
    ),
    "slow_link": (
        _Remedy("use faster links", lambda facts: not facts.shortfall),
        _Remedy(
            "for dense merges use links about {shortfall:.0f} times as fast",
            lambda facts: facts.shortfall,
        ),
        _Remedy(
            "use the preset `recommended`, which trains while it sends",
            lambda facts: not facts.setup.merges_fragments,
        ),
        _FEWER_PARAMETERS,
    ),
    "weight_transfers": (
        _Remedy("give all sites the same seed if their first weights differ"),
        _Remedy("use faster links"),
        _FEWER_PARAMETERS,
    ),
    "later_transfers": (_Remedy("use faster links"), _FEWER_PARAMETERS),
    "busy_syncer": (
        _Remedy("give it up to {cores} free cores"),
        _Remedy("share the merging among more sites (with two: a new run with --spread-syncers)"),
    ),
    "busy_worker": (
        _Remedy("leave its ranks free cores, as with fewer workers in its loaders"),
        _Remedy("leave its GPUs room to merge there (cluster.state_on)"),
    ),
    "absence": (),
    "lost_host": (_Remedy("put the most reliable host first in --hosts"),),
    "waiting": (),
}


def remedy_for(kind: Kind, facts: Facts) -> str:
    """Return the remedies for a cause that the run does not use yet, as a sentence; or ""."""
    applying = [remedy for remedy in _REMEDIES[kind] if remedy.applies(facts)]
    choices = ", or ".join(remedy.text.format_map(facts._asdict()) for remedy in applying)
    sentence = choices[:1].upper() + choices[1:]
    return ". ".join(filter(None, (sentence, facts.fitting)))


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
