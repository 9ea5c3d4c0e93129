"""One plan of the faults of a simulated run, fixed by its seed.

Faults come by schedule (this worker, at this time) or by rate (so many per worker and hour). The
latter are Poisson arrivals with exponential durations. Each draw is a pure function of (seed,
kind, worker, index), so what a plan answers does not depend on what it was asked before.
"""

import itertools
import math
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from gossamer.core.units import format_duration
from gossamer.errors import ConfigError
from gossamer.sim.clock import to_ns
from gossamer.sim.faults.chaos import Stops
from gossamer.sim.faults.settings import Faults, Lasting, OfWorker, Partition, SlowPhase
from gossamer.sim.faults.timeline import SPAN, Timeline, Window, draw, exponential_ns


def happens(probability: float, seed: int, *key: int | str) -> bool:
    """A draw that is true with `probability`; the same for the same seed and key."""
    return probability > 0.0 and draw(seed, *key) < int(probability * SPAN)


@dataclass(frozen=True, slots=True, order=True)
class Crash:
    """A worker dies at `at_ns` and returns at `return_ns` (None: never)."""

    at_ns: int
    return_ns: int | None
    loses_disk: bool = False


class _Drawn(Timeline):
    """Scheduled windows of one kind and worker, and random ones."""

    def __init__(
        self,
        scheduled: Iterable[Window] = (),
        *,
        rate: float = 0.0,
        mean_s: float = 0.0,
        factor: float = 1.0,
        key: tuple[int, str, int] = (0, "", 0),
    ) -> None:
        super().__init__()
        self._rate = rate
        self._mean_s = mean_s
        self._factor = factor
        self._key = key
        self._scheduled = deque(sorted(scheduled))  # those not laid out yet
        self._num_drawn = 0
        self._drawn: Window | None = None  # the next one
        if rate > 0:
            self._draw(0)
        self.is_empty = not self._scheduled and self._drawn is None

    def _upcoming(self) -> Window | None:
        if not self._scheduled:
            return self._drawn
        first = self._scheduled[0]
        return first if self._drawn is None else min(first, self._drawn)

    def _pass(self, window: Window) -> None:
        if window is self._drawn:
            self._draw(window.start_ns)
        else:
            self._scheduled.popleft()

    def _draw(self, after_ns: int) -> None:
        """Draw the next window: an exponential gap after the last start, and such a length."""
        index = self._num_drawn
        start_ns = after_ns + exponential_ns(3600.0 / self._rate, *self._key, index, "gap")
        length_ns = exponential_ns(self._mean_s, *self._key, index, "length")
        self._drawn = Window(start_ns, start_ns + length_ns, self._factor)
        self._num_drawn += 1


class FaultPlan:
    """All faults of a run, as a pure function of (`faults`, `num_workers`, `seed`).

    Here "worker" is any peer id, syncers included; chips are those of the first `num_training`
    only.

    Attributes:
        outages, hangs, stuck, slow: the fault intervals of each worker.

    Raises `ConfigError` where a fault names a worker that the run does not have.
    """

    def __init__(
        self, faults: Faults, num_workers: int, seed: int, *, num_training: int | None = None
    ) -> None:
        _check_workers(faults, num_workers)
        self.faults = faults
        self.num_workers = num_workers
        self.seed = seed
        self._num_training = num_training = num_workers if num_training is None else num_training
        self.outages = self._timelines(
            "outage", faults.outages, faults.outage_rate, faults.mean_outage
        )
        self.hangs = self._timelines("hang", faults.hangs, faults.hang_rate, faults.mean_hang)
        self.stuck = self._timelines("stuck", faults.stuck)
        self.slow = self._timelines(
            "slow", faults.slow, faults.slow_rate, faults.mean_slow, faults.slow_factor
        )
        self._crashes = self._timelines("crash", (), faults.crash_rate, faults.mean_downtime)
        self._stops: list[Timeline] = self._timelines("stop", ())
        if faults.chaos is not None:
            stops = [Stops(faults.chaos, num_training, seed, w) for w in range(num_training)]
            self._stops[:num_training] = stops
        self._partitions = [_as_partition(p, num_workers) for p in faults.partitions]
        self._paths = [(_as_window(path), path.directions()) for path in faults.broken_paths]
        self.coordinator = _Drawn([_as_window(r) for r in faults.coordinator_restarts])
        """The windows in which the coordinator is down."""
        self._change_cache: tuple[int, int | None] | None = None
        self.has_link_faults = bool(self._partitions or self._paths) or not all(
            outages.is_empty for outages in self.outages
        )
        """Whether a link can ever be down."""

    def _timelines(
        self,
        kind: str,
        scheduled: Sequence[OfWorker],
        rate: float = 0.0,
        mean_s: float = 0.0,
        slow_factor: float = 1.0,
    ) -> list[Timeline]:
        return [
            _Drawn(
                [_as_window(fault) for fault in scheduled if fault.worker == worker],
                rate=rate,
                mean_s=mean_s,
                factor=slow_factor,
                key=(self.seed, kind, worker),
            )
            for worker in range(self.num_workers)
        ]

    def loses_store_at(self, at_ns: int) -> bool:
        """Return whether the coordinator dies at `at_ns` and loses its store."""
        restarts = self.faults.coordinator_restarts
        return any(restart.loses_store and to_ns(restart.start) == at_ns for restart in restarts)

    def next_crash(self, worker: int, after_ns: int) -> Crash | None:
        """The first crash of `worker` later than `after_ns` (whether or not it is away then)."""
        found = []
        drawn = self._crashes[worker].next_start(after_ns)
        if drawn is not None:
            found.append(Crash(drawn.start_ns, drawn.end_ns))
        for fault in self.faults.crashes:
            at_ns = to_ns(fault.start)
            if fault.worker == worker and at_ns > after_ns:
                away = fault.return_after
                return_ns = None if away is None else at_ns + max(1, to_ns(away))
                found.append(Crash(at_ns, return_ns, fault.loses_disk))
        # Of two at the same instant the longer absence counts.
        return min(found, default=None, key=lambda crash: (crash.at_ns, -_forever(crash.return_ns)))

    def in_reach_at(self, worker: int, at_ns: int) -> int:
        """Return when `worker` is neither frozen nor cut off, from `at_ns` on."""
        return _all_over([self.hangs[worker], self.outages[worker]], at_ns)

    def next_quiet(self, worker: int, after_ns: int) -> int | None:
        """Return when `worker` is next frozen or cut off, later than `after_ns`."""
        timelines = (self.hangs[worker], self.outages[worker])
        starts = [t.next_start(after_ns) for t in timelines if not t.is_empty]
        return min((window.start_ns for window in starts if window is not None), default=None)

    def _halts(self, worker: int) -> list[Timeline]:
        """Return hangs, stuck training and chip failures."""
        return [self.hangs[worker], self.stuck[worker], self._stops[worker]]

    def stopped_until(self, worker: int, at_ns: int) -> int:
        """Return when `worker` computes again, after hangs, stuck training and chip failures."""
        return _all_over(self._halts(worker), at_ns)

    def stopped_ns(self, worker: int, start_ns: int, end_ns: int) -> int:
        """Return the time in [start_ns, end_ns) without computing, for the same reasons."""
        stops = [w for t in self._halts(worker) for w in t.overlapping(start_ns, end_ns)]
        return sum(w.end_ns - w.start_ns for w in _disjoint(stops, start_ns, end_ns))

    def slow_factor(self, worker: int, at_ns: int) -> float:
        """Return how many times longer work takes on `worker` at `at_ns` (1.0: full speed)."""
        covering = self.slow[worker].overlapping(at_ns, at_ns + 1)
        return max((window.factor for window in covering), default=1.0)

    def next_compute_change(self, worker: int, after_ns: int) -> int | None:
        """Return when a hang, a slow phase or a stop of `worker` next begins or ends."""
        timelines = [*self._halts(worker), self.slow[worker]]
        changes = [timeline.next_boundary(after_ns) for timeline in timelines]
        return min((change for change in changes if change is not None), default=None)

    def link_up(self, src: int, dst: int, at_ns: int) -> bool:
        """Return whether bytes can move from `src` to `dst` at `at_ns`."""
        if not self.has_link_faults:
            return True
        if any(self.outages[worker].overlapping(at_ns, at_ns + 1) for worker in (src, dst)):
            return False
        parted = any(
            window.covers(at_ns) and group_of[src] != group_of[dst]
            for window, group_of in self._partitions
        )
        return not parted and not any(
            window.covers(at_ns) and (src, dst) in directions for window, directions in self._paths
        )

    def next_link_change(self, after_ns: int) -> int | None:
        """Return when an outage, partition or broken path next begins or ends; None: never."""
        if not self.has_link_faults:
            return None
        if self._change_cache is not None:
            cached_from, cached = self._change_cache
            if cached_from <= after_ns and (cached is None or after_ns < cached):
                return cached
        changes = [timeline.next_boundary(after_ns) for timeline in self.outages]
        for window, _ in [*self._partitions, *self._paths]:
            changes += [ns for ns in (window.start_ns, window.end_ns) if ns > after_ns]
        change = min((ns for ns in changes if ns is not None), default=None)
        self._change_cache = (after_ns, change)
        return change

    def slices_at(self, worker: int, at_ns: int) -> tuple[int, int]:
        """Return how many slices a worker has for a step that begins now, and of how many."""
        stops = self._stops[worker]
        return stops.slices_at(at_ns) if isinstance(stops, Stops) else (1, 1)

    def describe(self) -> list[str]:
        """Return one line per scheduled fault, in order of time, and one per rate, for reports."""
        faults = self.faults
        timed = [(fault.start, what) for _, fault in faults.scheduled() for what in fault.told()]
        lines = [f"at {format_duration(start)}: {what}" for start, what in sorted(timed)]
        slower = f", {faults.slow_factor:g} times slower"
        rates = (
            ("outages", faults.outage_rate, faults.mean_outage, ""),
            ("hangs", faults.hang_rate, faults.mean_hang, ""),
            ("slow phases", faults.slow_rate, faults.mean_slow, slower),
            ("crashes", faults.crash_rate, faults.mean_downtime, ""),
        )
        lines += [
            f"{what}: {rate:g} per worker and hour, mean {format_duration(mean)}{more} "
            f"(seed {self.seed})"
            for what, rate, mean, more in rates
            if rate > 0
        ]
        if faults.chaos is not None:
            rate = faults.chaos.rate(self._num_training)
            lines.append(f"chips: {3600 * rate:g} failures per worker and hour (seed {self.seed})")
        return lines


def _all_over(timelines: Sequence[Timeline], at_ns: int) -> int:
    """Return when no window of any of them covers the time, from `at_ns` on."""
    while (until := max(timeline.covered_until(at_ns) for timeline in timelines)) > at_ns:
        at_ns = until
    return at_ns


def _as_window(fault: Lasting) -> Window:
    start_ns = to_ns(fault.start)
    factor = fault.factor if isinstance(fault, SlowPhase) else 1.0
    return Window(start_ns, start_ns + max(1, to_ns(fault.duration)), factor)


def _as_partition(fault: Partition, num_workers: int) -> tuple[Window, list[int]]:
    """Return a partition's window, and each worker's group; workers not named are group -1."""
    group_of = [-1] * num_workers
    for index, group in enumerate(fault.groups):
        for worker in group:
            group_of[worker] = index
    return _as_window(fault), group_of


def _disjoint(windows: Sequence[Window], start_ns: int, end_ns: int) -> list[Window]:
    """Clip to [start_ns, end_ns) and resolve overlaps; neighbours of equal factor are joined."""
    clipped = [Window(max(w.start_ns, start_ns), min(w.end_ns, end_ns), w.factor) for w in windows]
    boundaries = sorted({ns for w in clipped for ns in (w.start_ns, w.end_ns)})
    pieces: list[Window] = []
    for left, right in itertools.pairwise(boundaries):
        factors = [w.factor for w in clipped if w.start_ns <= left < w.end_ns]
        if not factors:
            continue
        factor = max(factors)
        if pieces and pieces[-1].end_ns == left and pieces[-1].factor == factor:
            pieces[-1] = Window(pieces[-1].start_ns, right, factor)
        else:
            pieces.append(Window(left, right, factor))
    return pieces


def _check_workers(faults: Faults, num_workers: int) -> None:
    named = [(section, w) for section, fault in faults.scheduled() for w in fault.places()]
    for section, worker in named:
        if worker >= num_workers:
            raise ConfigError(
                f"faults.{section}: worker {worker} is not in this run, which has "
                f"{num_workers} workers (0 to {num_workers - 1})"
            )


def _forever(ns: int | None) -> float:
    return math.inf if ns is None else ns
