"""Finds what holds a run back: a straggler, slow links, or too little CPU time for its merges.

The simulator and a cluster's coordinator pass in the same measurements. A finding needs a symptom
(workers wait, work is discarded, merges fall behind) and a cause that is large enough to explain
it. It is reported when it has held in three periods in a row, so a pause or an outage is none.
"""

from collections.abc import Callable, Mapping
from statistics import fmean, median, median_low
from typing import NamedTuple

from gossamer.comm.slow_links.stragglers import SHARE_MIN
from gossamer.core.process.cores import THREADS_MAX
from gossamer.core.units import format_duration, format_megabits
from gossamer.methods.base import Method
from gossamer.printing import with_machine
from gossamer.runtime.performance import remedies
from gossamer.runtime.performance.causes import STRAGGLER, Facts, remedy_for
from gossamer.runtime.performance.costs import ArithmeticTime, ModelSize, RoundSums

PERIODS = 3
_PERIOD_SHARE = 0.1  # of the rounds so far: in a long run, chance would fill three short periods
_SLOW_LINK = 2.5  # the other links are this many times as fast
_WASTED = 0.15  # of a learner's work, or of its merges
# Of a process's time spent computing, from which it sets the pace of merges. Partial merges choose
# a rank that takes up to 0.9.
_BUSY = 0.91
_MERGE_S = 1.0  # a shorter merge waits for steps and messages, more than for arithmetic

Rates = Mapping[tuple[int, int], float]  # bytes/s while under way, by source and destination


class _Round(NamedTuple):
    """A worker's mean round in a period; see `RoundSums`."""

    train_s: float
    blocked_s: float
    hidden_s: float
    discarded_s: float
    sent_bytes: float
    pair_bytes: float
    merged_steps: float  # between two merges of a fragment; 0 if there was none

    @classmethod
    def between(cls, before: RoundSums, now: RoundSums) -> _Round:
        count = now.rounds - before.rounds
        summed = cls._fields[:-1]
        means = {name: (getattr(now, name) - getattr(before, name)) / count for name in summed}
        merges = now.merges[0] - before.merges[0]
        steps = now.merges[1] - before.merges[1]
        return cls(**means, merged_steps=steps / merges if merges else 0.0)

    @property
    def time_s(self) -> float:
        return self.train_s + self.blocked_s


Findings = dict[tuple[str, int | None], str]  # lines, by their topic and the worker that they name


class BottleneckWatch:
    """Watches a run's rounds, and has one line at most for each of stragglers, links and cores.

    Args:
        period_least_s: shorter periods are not judged, as a busy machine distorts them.

    Attributes:
        method: the run's, with its present length of a round.
        arithmetic: the newest report of each worker and syncer, by peer id.
    """

    def __init__(self, method: Method, num_workers: int, *, period_least_s: float = 0.0) -> None:
        self.method = method
        self._num_workers = num_workers
        self._syncers = range(num_workers, num_workers + method.num_syncers)
        self._period_least_s = period_least_s
        self._before: Mapping[int, RoundSums] = {}
        self.arithmetic: dict[int, ArithmeticTime] = {}
        self._arithmetic_before: dict[int, ArithmeticTime] = {}
        self._streaks: dict[tuple[str, int | None], int] = {}
        self._said = set[str]()
        self.machines: Mapping[int, str] = {}  # names by peer id, in a run between machines

    def look(
        self, sums: Mapping[int, RoundSums], rates: Callable[[], Rates], size: ModelSize
    ) -> list[str]:
        """Return the lines that are due now, given the sums of the workers that take part."""
        rounds = self._end_period(sums)
        if not rounds:
            return []
        facts = self._facts(size)
        found = self._stragglers(rounds, facts)
        short_of_cores = self._busy_process(rounds, facts)
        found |= short_of_cores
        # A process without CPU time also sends and receives slowly.
        blames_links = not short_of_cores and "links" not in self._said
        # Such merges shrink to fit a link, and are late only until they have. The verdict names it.
        if any(own.sizes_merges for own in sums.values()):
            blames_links = False
        known = rates() if blames_links else {}
        if known:
            if remedies.merges_fragments(self.method):
                found |= self._late_merges(rounds, known, size)
            else:
                found |= self._slow_exchanges(rounds, known, size)
        self._streaks = {key: self._streaks.get(key, 0) + 1 for key in found}
        lines = []
        for key, line in found.items():
            topic, _ = key
            if self._streaks[key] >= PERIODS and topic not in self._said:
                self._said.add(topic)
                lines.append(line)
        return lines

    def _facts(self, size: ModelSize, fitting: str = "") -> Facts:
        return Facts(remedies.setup_of(self.method, size), cores=THREADS_MAX, fitting=fitting)

    def _end_period(self, sums: Mapping[int, RoundSums]) -> dict[int, _Round]:
        """Return each worker's mean round since the last period; nothing if it is too early."""
        rounds = {}
        for worker, now in sums.items():
            before = self._before.get(worker)
            if before is None or before.rounds > now.rounds:  # a new process
                before = RoundSums(rounds=0)
            count = now.rounds - before.rounds
            if count < max(1, int(_PERIOD_SHARE * before.rounds)):
                return {}
            own = _Round.between(before, now)
            if count * own.time_s < self._period_least_s or own.train_s <= 0:
                return {}
            rounds[worker] = own
        self._before = sums
        return rounds

    def _stragglers(self, rounds: Mapping[int, _Round], facts: Facts) -> Findings:
        """Return the workers whose steps the others wait for, the slowest first."""
        order = sorted(rounds, key=lambda worker: -rounds[worker].train_s)
        middle_s = rounds[order[len(order) // 2]].train_s
        fast = [own for own in rounds.values() if own.train_s < STRAGGLER * middle_s]
        usual = _Round(*map(fmean, zip(*fast, strict=True)))  # in gossip they wait by turns
        found: Findings = {}
        for worker in order:
            own = rounds[worker]
            more_s = own.train_s - usual.train_s
            is_awaited = usual.blocked_s - own.blocked_s >= more_s / 4
            lengthens_rounds = own.time_s >= STRAGGLER * (own.time_s - more_s)
            if is_awaited and lengthens_rounds:
                speed = usual.train_s / own.train_s
                found["speed", worker] = (
                    f"{self._name(worker)} is a straggler, and the others wait for it: its steps "
                    f"of a round take {format_duration(own.train_s)}, the other workers' steps "
                    f"{format_duration(usual.train_s)}. "
                    + remedy_for("slow_site", facts._replace(awaited_speed=speed))
                )
        return found

    def _busy_process(self, rounds: Mapping[int, _Round], facts: Facts) -> Findings:
        """Return the syncer or worker whose arithmetic sets the pace of the merges, if any."""
        shares = self._arithmetic_shares({*rounds, *self._syncers})
        if not shares or not remedies.merges_fragments(self.method):
            return {}
        peer_id = max(shares, key=shares.__getitem__)
        slowest = max(rounds.values(), key=lambda own: own.merged_steps)
        merge_s = slowest.merged_steps / self.method.inner_steps * slowest.time_s
        is_quick = 0 < merge_s < _MERGE_S
        if shares[peer_id] < _BUSY or is_quick:
            return {}
        pace = f", and merges come only every {format_duration(merge_s)}" if merge_s else ""
        line = (
            f"{self._name(peer_id)} lacks CPU time: it spends {min(1.0, shares[peer_id]):.0%} of "
            f"its time computing for merges{pace}. "
            + remedy_for("busy_syncer" if peer_id in self._syncers else "busy_worker", facts)
        )
        return {("cores", peer_id): line}

    def _arithmetic_shares(self, peer_ids: set[int]) -> dict[int, float]:
        """Return the share of the period that each of these processes has spent computing."""
        shares = {}
        for peer_id in sorted(peer_ids & self._arithmetic_before.keys()):
            before = self._arithmetic_before[peer_id]
            now = self.arithmetic[peer_id]
            if now.at_s > before.at_s:
                busy_s = max(now.total_s - before.total_s, now.cpu_s - before.cpu_s)
                shares[peer_id] = busy_s / (now.at_s - before.at_s)
        self._arithmetic_before = dict(self.arithmetic)
        return shares

    def _slow_exchanges(
        self, rounds: Mapping[int, _Round], rates: Rates, size: ModelSize
    ) -> Findings:
        """Return the finding that workers wait for one link, or for all longer than they train."""
        train_s = max(own.train_s for own in rounds.values())
        blocked_s = fmean(own.time_s for own in rounds.values()) - train_s
        present = {*rounds, *self._syncers}
        rates = {pair: rate for pair, rate in rates.items() if present.issuperset(pair)}
        if not rates or blocked_s < (STRAGGLER - 1) * train_s:
            return {}
        rate = min(rates.values())
        slow = None
        if self._syncers:
            rate = median(rates.values())
        elif getattr(self.method, "local_steps", "") == "by_time":
            rate = min(median_low(rates.values()), rate / SHARE_MIN)  # a slow link carries a slice
        else:
            slow = _slow_link(rates)
        pair_bytes = median(own.pair_bytes for own in rounds.values())
        transfer_s = pair_bytes / rate
        explains_wait = transfer_s >= blocked_s / 2
        is_serious = slow is not None or blocked_s > train_s
        if not (explains_wait and is_serious):
            return {}
        hidden_s = fmean(own.hidden_s for own in rounds.values())
        exchange = remedies.RoundSeconds(train_s, blocked_s, hidden_s, transfer_s)
        fitting = remedies.for_exchanges(self.method, size, exchange)
        remedy = remedy_for("slow_link", self._facts(size, fitting))
        times = (
            f"a round trains for {format_duration(train_s)} and waits for "
            f"{format_duration(blocked_s)}"
        )
        if slow is None:
            return {("links", None): f"the links cannot carry this run: {times}. {remedy}"}
        worker, usual = slow
        line = (
            f"{self._name(worker)} is a straggler by its link, and the others wait for it: "
            f"{times}, at {format_megabits(rate)} Mbit/s with worker {worker} and "
            f"{format_megabits(usual)} among the others. "
            f"{remedies.for_slow_link(self.method, exchange)}. {remedy}"
        )
        return {("links", worker): line}

    def _late_merges(self, rounds: Mapping[int, _Round], rates: Rates, size: ModelSize) -> Findings:
        """Return the finding that a syncer's merges fall behind, or discard much of the work.

        Frequent merges may fill any link. They too are behind only if a round has less than one.
        """
        method = self.method
        round_s = min(own.train_s for own in rounds.values())  # the fastest sets the merges' pace
        up, down, across = remedies.cycle_bytes(method, size, self._num_workers)
        present = {*rounds, *self._syncers}
        needs = {(False, True): up, (True, False): down, (True, True): across, (False, False): 0.0}
        loads = {
            (src, dst): needs[src in self._syncers, dst in self._syncers] / rate / round_s
            for (src, dst), rate in rates.items()
            if src in present and dst in present
        }
        if not loads:
            return {}
        pair = max(loads, key=loads.__getitem__)
        due_bytes = up if across else up * remedies.syncers_in_use(method, self._num_workers)
        symptom = self._symptom_of_load(loads[pair], rounds, due_bytes)
        if symptom is None:
            return {}
        unmeasured = 0.0 if across else loads[pair] * down / up  # no merge has come back yet
        load = remedies.Load(
            up=max((x for (_, dst), x in loads.items() if dst in self._syncers), default=0.0),
            down=max((x for (_, dst), x in loads.items() if dst in rounds), default=unmeasured),
            is_even=loads[pair] < _SLOW_LINK * median(loads.values()),
        )
        fitting = remedies.for_merges(method, size, load, self._num_workers)
        line = (
            f"the links cannot carry this run: {symptom}. A round trains for "
            f"{format_duration(round_s)}, and its values need "
            f"{format_duration(loads[pair] * round_s)} from {self._name(pair[0])} to "
            f"{self._name(pair[1])}, at {format_megabits(rates[pair])} Mbit/s. "
            + remedy_for("slow_link", self._facts(size, fitting))
        )
        return {("links", None): line}

    def _symptom_of_load(
        self, load: float, rounds: Mapping[int, _Round], due_bytes: float
    ) -> str | None:
        """Return the harm that a path explains which is busy for the share `load` of a round.

        Args:
            due_bytes: what a learner sends in a round if no merge is late.
        """
        method = self.method
        are_frequent = all(0 < own.merged_steps <= method.inner_steps for own in rounds.values())
        if method.has_partial_merges and are_frequent:  # smaller messages have made up for the link
            return None
        answered = min(own.sent_bytes for own in rounds.values()) / due_bytes
        if load > 1 - _WASTED and answered < 1 - _WASTED:
            return "merges fall behind"
        useful = fmean((own.train_s - own.discarded_s) / own.time_s for own in rounds.values())
        discarded = fmean(own.discarded_s / own.train_s for own in rounds.values())
        waits = getattr(method, "waits", None) or getattr(method, "quorum", 1) > 1
        wasted = 1 - useful if waits else discarded  # other pauses are not the links'
        if load > 0.5 and wasted > _WASTED:
            return f"{min(1.0, wasted):.0%} of the recent rounds' time is wasted"
        if load > 0.1 and discarded > _WASTED and remedies.has_fixed_overlap(method):
            return f"{min(1.0, discarded):.0%} of the work is discarded"
        return None

    def _name(self, peer_id: int) -> str:
        is_syncer = peer_id in self._syncers
        name = f"syncer {peer_id - self._num_workers}" if is_syncer else f"worker {peer_id}"
        return with_machine(name, self.machines.get(peer_id))


def _slow_link(rates: Rates) -> tuple[int, float] | None:
    """Return the worker whose upload or download is far slower than the rest, and their rate."""
    slowest = min(rates, key=rates.__getitem__)
    for end, worker in enumerate(slowest):
        own = [rate for pair, rate in rates.items() if pair[end] == worker]
        others = [rate for pair, rate in rates.items() if worker not in pair]
        if len(own) > 1 and others and _SLOW_LINK * max(own) <= median(others):
            return worker, median(others)
    return None
