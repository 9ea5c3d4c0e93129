"""Goodput: the share of the sites' time whose work reaches the model.

    goodput = (training time - time whose work was discarded or lost) / the sites' time

A site's time runs from the run's first round to its end, even while the site is dead, rejoins, or
has finished early. It includes a wait for the first weights. A site that joins later counts from
then on, and a retired one does not count while it is away. Methods record what they discard. A
crash or an eviction loses the training since the last boundary or interim checkpoint, and a run
that goes back to a checkpoint loses the rounds since.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import fmean
from typing import Any

from pydantic import TypeAdapter

from gossamer.runtime.message_base import Counter, Message, Role, Seconds, Short
from gossamer.runtime.performance.costs import RunCosts, SiteCosts, Tally, Workload

DISCARDED = "discarded_s"  # the metric by which a method reports training that it throws away


class Effort(Message):
    """The times of one process since its first round; see `runtime.performance.goodput`."""

    process: Short  # tells it from the others that have had its peer id
    time_s: Seconds
    useful_s: float  # of training whose work was not discarded or lost; a syncer only discards
    settled_s: float  # the same at its last boundary: a crash loses the rest
    rounds: Counter  # completed at that boundary
    round_s: float  # useful time of the round before it
    tally: Tally = Tally()
    workload: Workload | None = None  # of a worker
    first_step: Counter = 0  # the run's, when this process began
    step: Counter = 0
    gpu_id: Short = ""  # of a worker's first rank


class SiteTime(Message):
    """The time of one site or several, and the part of it whose work reaches the model."""

    useful_s: float = 0.0
    time_s: Seconds = 0.0

    def __add__(self, other: SiteTime) -> SiteTime:
        return SiteTime(useful_s=self.useful_s + other.useful_s, time_s=self.time_s + other.time_s)

    @property
    def goodput(self) -> float | None:
        """Return the useful share of the time; None if no time has passed."""
        return min(1.0, max(0.0, self.useful_s / self.time_s)) if self.time_s else None


@dataclass
class _Account:
    """The work of all processes of one peer id. Times are on the run's clock."""

    effort: Effort  # of its newest process
    began_s: float  # when that process began
    since_s: float  # when the site's time began, plus the time for which it was drained
    earlier_s: float = 0.0  # useful time of the processes before, less rounds that were undone
    state: str = "running"  # or "finished", "lost", "drained"
    first_round: int = 0  # that the site has trained
    earlier: Tally = field(default_factory=Tally)  # of the processes before
    unheard: float = 0.0  # see `SiteCosts`
    replanned: float = 0.0  # see `RunCosts`
    has_first_step: bool = False  # its tallies reach back to the run's beginning
    untallied: SiteTime = field(default_factory=SiteTime)  # the part of its times before these
    is_former_syncer: bool = False  # see `Accounts.load`
    former_worker: int | None = None  # likewise

    @property
    def tally(self) -> Tally:
        return self.earlier + self.effort.tally

    def continue_tally(self, former: _Account | None, *, is_founder: bool) -> None:
        """Take over the sums of the site's former processes, whose last reports may have lagged."""
        effort = self.effort
        heard_step = 0
        if former is not None:
            self.earlier = former.tally
            self.unheard = former.unheard
            self.has_first_step = former.has_first_step
            self.untallied = former.untallied
            self.replanned = former.replanned
            heard_step = former.effort.step
            if former.effort.workload is None:  # its stored account has no sums
                time_s = max(0.0, self.began_s - self.since_s)
                self.untallied = SiteTime(useful_s=self.earlier_s, time_s=time_s)
            elif effort.workload is not None:
                fewer = former.effort.workload.planned_per_step - effort.workload.planned_per_step
                self.replanned += effort.first_step * fewer
        if effort.workload is not None and is_founder:
            self.unheard += max(0, effort.first_step - heard_step) * effort.workload.step_examples
            self.has_first_step |= effort.first_step == 0

    @property
    def useful_s(self) -> float:
        effort = self.effort
        kept_s = min(effort.useful_s, effort.settled_s) if self.state == "lost" else effort.useful_s
        return self.earlier_s + kept_s

    @property
    def heard_s(self) -> float:
        return self.began_s + self.effort.time_s


_STORED = TypeAdapter(_Account)


class Accounts:
    """The coordinator's sums of useful time, over all processes that a run has had.

    The run's clock follows the workers' reports. So it covers an outage of the coordinator, and
    stands still from a stop to the resume.

    Args:
        syncers: their peer ids. What they discard counts, and their time does not.
    """

    def __init__(self, syncers: range) -> None:
        self._planned_workers = range(syncers.start)
        self._syncers = set(syncers)
        self._accounts: dict[int, _Account] = {}
        self._without_past: set[int] = set()  # peers of which only one process is known
        self._time_s = 0.0
        self._loaded_s = 0.0  # the run's time when these accounts took over
        self._heard_at_s: float | None = None  # the coordinator's time at `_time_s`

    def note(self, peer_id: int, effort: Effort, now_s: float, *, is_founder: bool) -> None:
        """Take a process's newest figures; a founder's time counts from the run's beginning."""
        account = self._accounts.get(peer_id)
        if account is None or account.effort.process != effort.process:
            passed_s = effort.time_s if self._heard_at_s is None else now_s - self._heard_at_s
            began_s = max(0.0, self._time_s + (passed_s - effort.time_s))
            waited_s = effort.tally.first_weights_s
            if is_founder and peer_id not in self._syncers:
                began_s += self._make_room(waited_s, began_s)
            fresh = _Account(effort, began_s, 0.0 if is_founder else max(0.0, began_s - waited_s))
            fresh.first_round = 0 if is_founder else effort.rounds
            if account is None:
                self._without_past.add(peer_id)
            else:
                self._without_past.discard(peer_id)
                fresh.first_round = account.first_round
                away_s = began_s - waited_s - account.heard_s if account.state == "drained" else 0.0
                fresh.since_s = account.since_s + away_s
                fresh.earlier_s = account.useful_s
            fresh.continue_tally(account, is_founder=is_founder)
            account = self._accounts[peer_id] = fresh
        account.effort = effort
        account.state = "running"
        if peer_id not in self._syncers and account.heard_s >= self._time_s:
            self._time_s, self._heard_at_s = account.heard_s, now_s

    def _make_room(self, waited_s: float, until_s: float) -> float:
        """Add the part of a wait in which the run's clock still stood; return that part."""
        missed_s = max(0.0, waited_s - max(0.0, until_s - self._loaded_s))
        self._time_s += missed_s
        for account in self._accounts.values():
            if account.heard_s > self._loaded_s and account.state == "running":
                account.began_s += missed_s
        return missed_s

    def restore(self, peer_id: int, earlier: SiteTime) -> None:
        """Add a site's own record of its earlier processes, if these accounts lack them."""
        if peer_id in self._without_past:
            self._without_past.remove(peer_id)
            self._accounts[peer_id].earlier_s += earlier.useful_s
            self._accounts[peer_id].since_s -= earlier.time_s
            self._accounts[peer_id].untallied = earlier

    def end(self, peer_id: int, cause: str) -> None:
        """Note that a process has left, or is lost."""
        if (account := self._accounts.get(peer_id)) is not None and account.state == "running":
            account.state = cause if cause in ("finished", "drained") else "lost"

    def retire(self, peer_id: int) -> None:
        """Count a site that has left as drained, from its last report on."""
        if (account := self._accounts.get(peer_id)) is not None and account.state != "running":
            useful_s = account.useful_s
            account.state = "drained"
            account.earlier_s += useful_s - account.useful_s  # its last steps stay lost

    def go_back(self, round_index: int) -> None:
        """Count the rounds after `round_index` as lost, as the run begins again from there.

        Only a site's last round has a known time; its earlier ones count alike. The syncers'
        discards shrink in proportion, or those of the lost rounds would count twice.
        """
        sites = [own for peer_id, own in self._accounts.items() if peer_id not in self._syncers]
        before_s = sum(account.useful_s for account in sites)
        for account in sites:
            effort = account.effort
            if effort.rounds > round_index:
                first = account.first_round = min(account.first_round, round_index)
                rest_s = max(0.0, account.useful_s - effort.round_s)
                round_s = rest_s / max(1, effort.rounds - 1 - first)
                account.earlier_s += (round_index - first) * round_s - account.useful_s
                kept = {"rounds": round_index, "round_s": round_s}
                account.effort = effort.model_copy(update=kept)
        share = sum(account.useful_s for account in sites) / before_s if before_s > 0 else 1.0
        for syncer in filter(None, map(self._accounts.get, self._syncers)):
            syncer.earlier_s -= (1 - share) * syncer.useful_s

    def of(self, peer_id: int) -> SiteTime:
        """Return a site's times; those of one that runs end at its newest report."""
        account = self._accounts.get(peer_id)
        if account is None:
            return SiteTime()
        until_s = account.heard_s if account.state in ("running", "drained") else self._time_s
        time_s = 0.0 if peer_id in self._syncers else max(0.0, until_s - account.since_s)
        return SiteTime(useful_s=account.useful_s, time_s=time_s)

    def before(self, peer_id: int) -> SiteTime:
        """Return a site's times before its newest process began."""
        account = self._accounts.get(peer_id)
        if account is None:
            return SiteTime()
        time_s = max(0.0, account.began_s - account.since_s)
        return SiteTime(useful_s=account.earlier_s, time_s=time_s)

    def total(self) -> SiteTime:
        """Return the sums over all sites."""
        return sum(map(self.of, self._accounts), SiteTime())

    def costs(
        self,
        name: Callable[[int], str],
        *,
        is_finished: bool,
        machines: Mapping[int, str] | None = None,
    ) -> RunCosts | None:
        """Return what the run's verdict is made from; None if no worker has reported that.

        Args:
            machines: by peer id, a text that is equal for the processes of one machine.
        """
        accounts = dict(sorted(self._accounts.items()))
        workloads = {w: own.effort.workload for w, own in accounts.items() if own.effort.workload}
        if not workloads:
            return None
        # A site that has left may know of an earlier plan, or of rounds that were undone since.
        finished = [w for w in workloads if is_finished and accounts[w].state == "finished"]
        newest = max(finished or workloads, key=lambda worker: accounts[worker].heard_s)
        cpu_s = self._cpu_s_of_machines(machines or {})
        sites = [
            self._site_costs(w, name(w) if w >= 0 else "a former site", cpu_s[w]) for w in workloads
        ]
        workload = workloads[newest]
        # Each site knows only its own position, which may be many steps from another's.
        shares = [own.share_done for w, own in workloads.items() if accounts[w].state == "running"]
        if shares and not is_finished:
            workload = workload.model_copy(update={"share_done": fmean(shares)})
        first = min(finished or workloads, key=abs)
        is_whole = any(account.has_first_step for account in accounts.values())
        return RunCosts(
            workload,
            sites,
            [own.tally for peer_id, own in accounts.items() if peer_id in self._syncers],
            time_s=self._time_s if is_whole else max(site.time_s for site in sites),
            goodput=self.total().goodput,
            is_finished=is_finished,
            is_whole=is_whole,
            replanned=accounts[first].replanned,
            has_shared_gpu=self._has_shared_gpu(),
        )

    def _has_shared_gpu(self) -> bool:
        """Return whether two sites have trained on one GPU at the same time."""
        on_gpus = [account for account in self._accounts.values() if account.effort.gpu_id]
        on_gpus.sort(key=lambda account: (account.effort.gpu_id, account.began_s))
        return any(
            first.effort.gpu_id == second.effort.gpu_id and second.began_s < first.heard_s
            for first, second in pairwise(on_gpus)
        )

    def _cpu_s_of_machines(self, machines: Mapping[int, str]) -> dict[int, float]:
        """Return for each peer the CPU time of all that are known to share its machine."""
        machine_of = {peer_id: machines.get(peer_id) or peer_id for peer_id in self._accounts}
        sums: defaultdict[str | int, float] = defaultdict(float)
        for peer_id, account in self._accounts.items():
            sums[machine_of[peer_id]] += account.earlier.cpu_s + account.effort.tally.cpu_s
        return {peer_id: sums[machine] for peer_id, machine in machine_of.items()}

    def _site_costs(self, worker: int, name: str, machine_cpu_s: float) -> SiteCosts:
        account = self._accounts[worker]
        tally = account.tally
        time_s = max(0.0, self.of(worker).time_s - account.untallied.time_s)
        useful_s = max(0.0, account.useful_s - account.untallied.useful_s)
        finished_s = self._time_s - account.heard_s if account.state == "finished" else 0.0
        away_s = max(0.0, time_s - tally.alive_s - finished_s)
        return SiteCosts(name, time_s, useful_s, away_s, tally, account.unheard, machine_cpu_s)

    def dump(self) -> list[Any]:
        """Return the accounts as JSON."""
        return [
            [peer_id, _STORED.dump_python(account)] for peer_id, account in self._accounts.items()
        ]

    def load(self, saved: list[Any], moved: Mapping[int, Role] | None = None) -> None:
        """Restore what `dump` returned.

        Args:
            moved: the former roles of peer ids that other processes have now. Their accounts are
                closed, and get negative ids. A worker's is continued once its id is planned again.
        """
        moved = moved or {}
        free_ids = set(self._planned_workers) - (dict(saved).keys() - moved.keys())
        lowest_id = min([0, *dict(saved)])
        for stored_id, values in saved:
            account = _STORED.validate_python(values)
            peer_id = stored_id
            if stored_id in moved:
                peer_id = lowest_id = lowest_id - 1
                account.is_former_syncer = moved[stored_id] == "syncer"
                account.former_worker = None if account.is_former_syncer else stored_id
            if account.former_worker is not None and account.former_worker in free_ids:
                peer_id = account.former_worker
                free_ids.remove(peer_id)
            self._accounts[peer_id] = account
            if account.is_former_syncer:
                self._syncers.add(peer_id)
            if peer_id < 0:
                self.end(peer_id, "lost")
                self.retire(peer_id)
            if peer_id not in self._syncers:
                self._time_s = max(self._time_s, account.heard_s)
        self._loaded_s = self._time_s
