"""The simulated network: links that concurrent transfers share by max-min fairness.

Every worker has a full-duplex link: an upload and a download capacity. A pair of workers can have
a narrower path, latency, and a relay between them (`paths`). Whenever a transfer starts or ends, or
a link goes down or comes back, all rates are planned anew, once per instant of virtual time.

All arithmetic is in integers: time in nanoseconds, rates in millionths of a byte per second, and
what is left of a transfer in units of rate times time. So results are exact, do not depend on the
order in which flows are listed, and planning again without a cause changes nothing. That is why
a snapshot can be taken at any instant without disturbing the run.

There are no queues: a transfer fails when it has not moved for one keepalive. `RateMeter` gives the
rate that payload achieves on each path while it is under way, as a real receiver sees it.

The shares are found by progressive filling.
Source: D. Bertsekas and R. Gallager, "Data Networks", 2nd ed., 1992, section 6.5.2.
"""

import heapq
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from gossamer.errors import CommError, InvariantViolated, LinkFailed, PayloadCorrupt, check
from gossamer.sim.clock import VirtualLoop, to_ns
from gossamer.sim.faults.schedule import FaultPlan, happens
from gossamer.sim.network.flow import WORK_PER_BYTE, Flow, FlowState
from gossamer.sim.network.paths import SimPaths
from gossamer.sim.network.settings import FailureUnit, Network, PairLink, WorkerLink

_VECTORISE_ABOVE = 32  # distinct paths; below, plain Python is faster than numpy
__all__ = ["FailureUnit", "Flow", "Network", "PairLink", "SimNetwork", "WorkerLink"]


def max_min_rates(links: Sequence[tuple[int, ...]], capacity: Sequence[int]) -> list[int]:
    """Max-min fair integer rates by progressive filling.

    Args:
        links: per flow, the indices of the links that it uses (at least one).
        capacity: per link.

    All rates rise together until a link is full; its flows keep what they have, the others rise
    further. Shares are rounded down, so a link can keep up to (number of its flows - 1) units
    unused.
    """
    if len(links) <= 1:
        return [min(capacity[link] for link in used) for used in links]
    if len(set(links)) > _VECTORISE_ABOVE:
        return _max_min_rates_vectorised(links, capacity)
    return _max_min_rates_scalar(links, capacity)


def _max_min_rates_scalar(links: Sequence[tuple[int, ...]], capacity: Sequence[int]) -> list[int]:
    rising = Counter(links)  # flows on the same path get the same rate
    count: dict[int, int] = {}
    for path, flows in rising.items():
        for link in path:
            count[link] = count.get(link, 0) + flows
    left = {link: capacity[link] for link in count}
    rates = {}
    while rising:
        shares = {link: left[link] // flows for link, flows in count.items() if flows}
        level = min(shares.values())
        full = {link for link, share in shares.items() if share == level}
        for path in [path for path in rising if not full.isdisjoint(path)]:
            flows = rising.pop(path)
            rates[path] = level
            for link in path:
                left[link] -= level * flows
                count[link] -= flows
    return [rates[path] for path in links]


def _max_min_rates_vectorised(
    links: Sequence[tuple[int, ...]], capacity: Sequence[int]
) -> list[int]:
    num_links, width = len(capacity), max(map(len, links))
    nowhere = num_links  # pads the flows that use fewer links
    padded = [used + (nowhere,) * (width - len(used)) for used in links]
    links_FK = np.array(padded, dtype=np.int64)  # flows x links of a flow
    left = np.array([*capacity, 0], dtype=np.int64)
    rates = np.zeros(len(links), dtype=np.int64)
    rising = np.arange(len(links))
    while rising.size:
        count = np.bincount(links_FK[rising].ravel(), minlength=num_links + 1)
        count[nowhere] = 0
        shares = np.where(count > 0, left // np.maximum(count, 1), np.iinfo(np.int64).max)
        level = shares.min()
        full = (shares == level)[links_FK[rising]].any(axis=1)
        settled = rising[full]
        rates[settled] = level
        left -= level * np.bincount(links_FK[settled].ravel(), minlength=num_links + 1)
        rising = rising[~full]
    result: list[int] = rates.tolist()
    return result


@dataclass(slots=True)
class _Path:
    flows: int = 0  # under way; their common time counts once
    counted_ns: int = 0
    num_bytes: float = 0.0
    busy_ns: float = 0.0


class RateMeter:
    """Sums the bytes and the busy time of each path."""

    def __init__(self) -> None:
        self._paths: defaultdict[tuple[int, int], _Path] = defaultdict(_Path)
        self._counted: dict[Flow, int] = {}  # bytes of the flows under way

    def begin(self, flow: Flow) -> None:
        """Note that a flow is under way."""
        if flow.traffic.is_scaled:
            path = self._paths[flow.src, flow.dst]
            if not path.flows:
                path.counted_ns = flow.started_ns
            path.flows += 1
            self._counted[flow] = 0

    def end(self, flow: Flow, now_ns: int) -> None:
        """Note that a flow has ended."""
        if flow in self._counted:
            self._count(flow, now_ns)
            self._paths[flow.src, flow.dst].flows -= 1
            del self._counted[flow]

    def _count(self, flow: Flow, now_ns: int) -> None:
        path, moved = self._paths[flow.src, flow.dst], flow.bytes_moved(now_ns)
        if flow.stalled_ns < 0:  # a link that is down is not a slow one
            path.num_bytes += moved - self._counted[flow]
            path.busy_ns += now_ns - path.counted_ns
        self._counted[flow] = moved
        path.counted_ns = now_ns

    def take(self, now_ns: int) -> dict[tuple[int, int], float]:
        """Return the bytes per second of each path; from now on, their past counts half."""
        for flow in self._counted:
            self._count(flow, now_ns)
        rates = {}
        for pair, path in self._paths.items():
            if path.busy_ns and path.num_bytes:
                rates[pair] = 1e9 * path.num_bytes / path.busy_ns
            path.num_bytes /= 2
            path.busy_ns /= 2
        return rates


class SimNetwork:
    """All transfers of a run, on one virtual loop.

    Args:
        loop: the clock.
        settings: rates, latency, failures.
        num_workers: workers are 0 .. num_workers - 1.
        faults: outages and partitions.
        seed: the random seed of the failure draws, which are pure functions of it and of what a
            flow is.
        colocated: pairs on one host: what passes between them is on no link, and is not lost. A
            path that `settings` give such a pair is taken instead.
        hosts: for each peer without a link of its own, the one whose link and outages it shares.
        num_rounds: transfers after so many rounds agree on the final model. They are never lost or
            damaged by chance, as an all-reduce among many workers would then never succeed.

    Raises `ConfigError` where `settings` do not fit `num_workers`.
    """

    def __init__(
        self,
        loop: VirtualLoop,
        settings: Network,
        num_workers: int,
        faults: FaultPlan,
        seed: int,
        *,
        colocated: Iterable[tuple[int, int]] = (),
        hosts: Mapping[int, int] | None = None,
        num_rounds: float = math.inf,
    ) -> None:
        settings.validate_for(num_workers, hosts or ())
        self.settings = settings
        self._loop = loop
        self._faults = faults
        self._seed, self._num_rounds = seed, num_rounds
        self._keepalive_ns = max(1, to_ns(settings.keepalive))
        self._is_lossy = settings.failure_probability > 0 or settings.corruption_probability > 0
        self._paths = SimPaths(settings, num_workers, colocated, hosts)
        self._on_path: dict[tuple[int, int], set[Flow]] = {}  # payloads, where paths have a startup
        self._active: dict[Flow, None] = {}
        self._arrivals: dict[int, list[Flow]] = {}  # by time
        self._arrival_times: list[int] = []  # a heap
        self._next_due_ns: int | None = None
        self._timer_ns: int | None = None
        self._cancel_timer: Callable[[], None] | None = None
        self._plan_requested = False
        self._links_change_ns: int | None = -1  # until when `_link_up` holds; None: for ever
        self._link_up: dict[tuple[int, int], bool] = {}
        self._received_bytes = [0] * num_workers  # of ended flows, by peer id
        self._sent_bytes = [0] * num_workers  # likewise
        self.rates = RateMeter()
        self.bytes_delivered = 0
        """Bytes of all flows that arrived undamaged."""

    # --------------------------------------------------------------------------------- questions

    def latency_ns(self, src: int, dst: int) -> int:
        """One-way latency from `src` to `dst`."""
        return self._paths[src, dst].latency_ns

    def estimate_ns(self, src: int, dst: int, num_bytes: int) -> int:
        """Time of a transfer that shares its links with nobody, latency included."""
        path = self._paths[src, dst]
        moving_ns = self.moving_ns(src, dst, num_bytes)
        return path.wait_ns(num_bytes, after_pause=True) + moving_ns + path.latency_ns

    def moving_ns(self, src: int, dst: int, num_bytes: int) -> int:
        """Time for which so many bytes fill a path."""
        return -(-num_bytes * WORK_PER_BYTE // self._paths[src, dst].rate)

    def is_up(self, first: int, second: int) -> bool:
        """Return whether bytes can move between two workers now, both ways."""
        now_ns = self._loop.time_ns()
        return self._path_is_up(first, second, now_ns) and self._path_is_up(second, first, now_ns)

    def bytes_moved(self, peer_id: int) -> int:
        """Return the bytes that have moved to or from a peer."""
        return sum(self.link_bytes(peer_id))

    def link_bytes(self, peer_id: int) -> tuple[int, int]:
        """Return the bytes that have moved to a peer, and those from it."""
        now_ns = self._loop.time_ns()
        received = self._received_bytes[peer_id]
        sent = self._sent_bytes[peer_id]
        for flow in self._active:
            if flow.dst == peer_id:
                received += flow.bytes_moved(now_ns)
            elif flow.src == peer_id:
                sent += flow.bytes_moved(now_ns)
        return received, sent

    def active_flows(self) -> list[Flow]:
        """Flows whose `on_done` is still to come, in an order of their content."""
        through = (flow for flows in self._arrivals.values() for flow in flows)
        arriving = [flow for flow in through if flow.state is FlowState.ARRIVING]
        return sorted([*self._active, *arriving], key=Flow.order)

    # ----------------------------------------------------------------------------------- actions

    def start(self, flow: Flow) -> None:
        """Begin a transfer; `flow.on_done` is called from the loop, never from within `start`."""
        if flow.state is not FlowState.NEW or flow.src == flow.dst or flow.num_bytes < 0:
            raise InvariantViolated(f"not a new flow of 0 or more bytes to another worker: {flow}")
        flow.state = FlowState.ACTIVE
        flow.started_ns = flow.updated_ns = self._loop.time_ns()
        flow.remaining = flow.num_bytes * WORK_PER_BYTE
        self._hold_back(flow)
        self._join(flow)
        self._request_plan()

    def cancel(self, flow: Flow) -> None:
        """Cancel a flow without calling `on_done`; no effect once it is done."""
        if flow.state is FlowState.ACTIVE:
            self._leave(flow)
            self._request_plan()
        flow.state = FlowState.DONE

    def restore(self, flows: Iterable[tuple[Flow, dict[str, int | str]]]) -> None:
        """Restore flows from their snapshots; the clock must show the time of those."""
        for flow, snapshot in flows:
            check(flow.state is FlowState.NEW, "only a new flow can be restored")
            flow.load(snapshot)
            if flow.state is FlowState.ACTIVE:
                self._join(flow)
            else:
                check(flow.state is FlowState.ARRIVING, "a flow that is done cannot be restored")
                self._push_arrival(flow)
        self._next_due_ns = min((f.due_ns for f in self._active if f.due_ns >= 0), default=None)
        self._arm()
        # Where nothing changed at that instant this finds the rates that the flows have already.
        self._request_plan()

    # ---------------------------------------------------------------------------------- planning

    def _join(self, flow: Flow) -> None:
        path = self._paths[flow.src, flow.dst]
        flow.links = path.links
        self._active[flow] = None
        self.rates.begin(flow)
        if path.startup_ns and not flow.traffic.goes_first:
            self._on_path.setdefault((flow.src, flow.dst), set()).add(flow)

    def _leave(self, flow: Flow) -> None:
        del self._active[flow]
        if self._on_path:
            self._on_path.get((flow.src, flow.dst), set()).discard(flow)
        moved = flow.bytes_moved(self._loop.time_ns())
        self.rates.end(flow, self._loop.time_ns())
        self._sent_bytes[flow.src] += moved
        self._received_bytes[flow.dst] += moved

    def _hold_back(self, flow: Flow) -> None:
        """Let a new flow wait for the startup of its path.

        A path has not paused while other payloads are on it, nor between the phases and segments
        of a collective. So no state is needed beside the flows, which snapshots hold.
        """
        path = self._paths[flow.src, flow.dst]
        if not path.startup_ns or flow.traffic.goes_first:
            return
        others = self._on_path.get((flow.src, flow.dst), set())
        follows = bool(others) or flow.tag.phase > 0 or flow.tag.segment > 0
        own_ns = flow.started_ns + path.wait_ns(flow.num_bytes, after_pause=not follows)
        begins_ns = max([own_ns, *(other.due_ns for other in others if other.is_held_back)])
        if begins_ns > flow.started_ns:
            flow.due_ns = begins_ns

    def _request_plan(self) -> None:
        """Plan once at the end of this instant, whatever else happens in it."""
        if not self._plan_requested:
            self._plan_requested = True
            self._loop.call_at_end_of_instant(self._plan)

    def _plan(self) -> None:
        self._plan_requested = False
        now_ns = self._loop.time_ns()
        self._refresh_links(now_ns)
        moving: list[Flow] = []
        may_be_down = self._faults.has_link_faults
        for flow in list(self._active):
            if flow.is_held_back:
                continue
            if may_be_down and not self._is_up(flow, now_ns):
                self._set_rate(flow, 0, now_ns)
            elif flow.remaining == 0:
                self._end(flow, None)
            else:
                moving.append(flow)
        rates = max_min_rates([flow.links for flow in moving], self._paths.capacity)
        for flow, rate in zip(moving, rates, strict=True):
            if flow.rate != rate or flow.due_ns < 0:
                self._set_rate(flow, rate, now_ns)
        self._next_due_ns = min((flow.due_ns for flow in self._active), default=None)
        self._arm()

    def _set_rate(self, flow: Flow, rate: int, now_ns: int) -> None:
        flow.remaining -= flow.rate * (now_ns - flow.updated_ns)
        flow.updated_ns = now_ns
        flow.rate = rate
        if rate > 0:
            check(flow.remaining > 0, "a flow that is through was planned again")
            flow.stalled_ns = -1
            flow.due_ns = now_ns - (-flow.remaining // rate)
        else:
            if flow.stalled_ns < 0:
                flow.stalled_ns = now_ns
            flow.due_ns = flow.stalled_ns + self._keepalive_ns

    def _refresh_links(self, now_ns: int) -> None:
        if self._links_change_ns is not None and now_ns >= self._links_change_ns:
            self._link_up.clear()
            self._links_change_ns = self._faults.next_link_change(now_ns)

    def _is_up(self, flow: Flow, now_ns: int) -> bool:
        pair = (flow.src, flow.dst)
        if pair not in self._link_up:
            self._link_up[pair] = self._path_is_up(*pair, now_ns)
        return self._link_up[pair]

    def _path_is_up(self, src: int, dst: int, now_ns: int) -> bool:
        up = self._faults.link_up
        via = self._paths[src, dst].via
        if (sites := self._paths.sites_of((src, dst))) != (src, dst):
            is_local = sites[0] == sites[1]
            return is_local or (self._path_is_up(*sites, now_ns) and up(src, dst, now_ns))
        legs_are_up = via is None or (up(src, via, now_ns) and up(via, dst, now_ns))
        return legs_are_up and up(src, dst, now_ns)

    def _arm(self) -> None:
        """Set the one timer to whatever comes next: an end, an arrival, a link's change."""
        events = [self._next_due_ns]
        if self._active:  # otherwise nobody cares, and an idle network must let the clock rest
            events.append(self._links_change_ns)
        events += self._arrival_times[:1]
        next_ns = min((event for event in events if event is not None), default=None)
        if next_ns == self._timer_ns:
            return
        if self._cancel_timer is not None:
            self._cancel_timer()
        self._timer_ns = next_ns
        self._cancel_timer = None
        if next_ns is not None:
            self._cancel_timer = self._loop.call_at_ns(next_ns, self._tick).cancel

    # ------------------------------------------------------------------------------------ events

    def _tick(self) -> None:
        self._timer_ns = self._cancel_timer = None
        now_ns = self._loop.time_ns()
        if self._next_due_ns is not None and now_ns >= self._next_due_ns:
            for flow in [flow for flow in self._active if 0 <= flow.due_ns <= now_ns]:
                if flow.is_held_back:
                    flow.due_ns = -1
                else:
                    self._end(flow, self._stall_error(flow))
            self._request_plan()
        if self._links_change_ns is not None and now_ns >= self._links_change_ns:
            self._request_plan()
        while self._arrival_times and self._arrival_times[0] <= now_ns:
            arrived = self._arrivals.pop(heapq.heappop(self._arrival_times))
            for flow in sorted(arrived, key=Flow.order):
                if flow.state is FlowState.ARRIVING:
                    flow.state = FlowState.DONE
                    self.bytes_delivered += flow.num_bytes if flow.error is None else 0
                    flow.on_done(flow, flow.error)
        if not self._plan_requested:
            self._arm()

    def _stall_error(self, flow: Flow) -> CommError | None:
        if flow.rate > 0:
            return None
        return LinkFailed(
            f"nothing moved from worker {flow.src} to worker {flow.dst} for "
            f"{self.settings.keepalive:g} s: the link between them is down"
        )

    def _end(self, flow: Flow, error: CommError | None) -> None:
        """Take a flow off its links; the receiver learns the outcome after the latency."""
        self._leave(flow)
        now_ns = self._loop.time_ns()
        flow.error = self._draw_error(flow) if error is None and self._is_lossy else error
        flow.remaining = 0
        flow.rate = 0
        flow.updated_ns = now_ns
        flow.state = FlowState.ARRIVING
        flow.arrives_ns = now_ns + self.latency_ns(flow.src, flow.dst)
        self._push_arrival(flow)

    def _push_arrival(self, flow: Flow) -> None:
        flows = self._arrivals.get(flow.arrives_ns)
        if flows is None:
            flows = self._arrivals[flow.arrives_ns] = []
            heapq.heappush(self._arrival_times, flow.arrives_ns)
        flows.append(flow)

    def _draw_error(self, flow: Flow) -> CommError | None:
        if self._paths[flow.src, flow.dst].is_local or flow.tag.round_index >= self._num_rounds:
            return None
        settings = self.settings
        tag = flow.tag
        seed = self._seed
        unit = settings.failure_unit
        if flow.traffic.may_fail or unit == "worker":
            for key in _failure_keys(unit, flow):
                if happens(settings.failure_probability, seed, "failure", *key):
                    return LinkFailed(
                        f"the transfer {tag} from worker {flow.src} to worker {flow.dst} was lost"
                    )
        transfer = _failure_keys("transfer", flow)[0]
        if flow.traffic.may_fail and happens(
            settings.corruption_probability, seed, "corruption", *transfer
        ):
            return PayloadCorrupt(
                f"the transfer {tag} from worker {flow.src} to worker {flow.dst} arrived damaged: "
                f"its checksum differs"
            )
        return None


def _failure_keys(unit: FailureUnit, flow: Flow) -> list[tuple[int | str, ...]]:
    """Keys of the draws that decide about a flow: it fails where any of them does."""
    tag = flow.tag
    collective = (tag.kind, tag.round_index, tag.step, tag.attempt)
    if unit == "worker":
        return [(flow.src, *collective), (flow.dst, *collective)]
    if unit == "step":
        return [(*collective, tag.phase, tag.part)]
    if unit == "collective":
        return [collective]
    return [(flow.src, flow.dst, *collective, tag.phase, tag.part, tag.epoch)]
