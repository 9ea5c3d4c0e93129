"""Simulated runs with random fault plans, and the rules that must hold after each."""

import functools
import math
import re
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple
from unittest import mock

import torch
from torch import Tensor

from gossamer.errors import RunFailed, check
from gossamer.methods import DiLoCo, FactoredGossip, GASLoC, LocalSGD, Method
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.measure.settings import Measure
from gossamer.runtime.membership.settings import FoundingSettings
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import (
    BrokenPath,
    CoordinatorRestart,
    CrashAt,
    Faults,
    Hang,
    Outage,
    Partition,
    SlowPhase,
    StuckTraining,
    WildUpdate,
)
from gossamer.sim.listener import NullListener
from gossamer.sim.network.links import Network, PairLink, WorkerLink
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.training.settings import Training
from harnesses.damage import FAULTS, faulty_from
from harnesses.draws import Draw
from harnesses.toy_tasks import Quadratic

INNER_STEPS, STEP_S, SLOWEST = 2, 1.0, 3.0
DEADLINES_PER_FAULT = 4
"""What a fault may cost at most, in deadlines, while somebody can go on: up to two until the worker
to leave out is known, and one in each of the two rounds that were planned with it."""
FAULTY_DEADLINES = 6  # until the coordinator knows that a worker is mislabelling, and not slow
RETIRE_AFTER_S = 100.0  # longer than any fault that ends
LARGE = 4_000_000  # parameters that a case with slow links is charged with
WILD, SOUND_MAX = 1e6, 100.0  # the noise of a wild update; the largest parameter without one
MIX_DEADLINES = 4  # that a round of gossip may wait for a peer: two mixes, in two phases each

METHODS: tuple[Method, ...] = (
    DiLoCo(inner_steps=INNER_STEPS),
    LocalSGD(inner_steps=INNER_STEPS),
    FactoredGossip(inner_steps=INNER_STEPS, mix1="global", mix2="global"),
    FactoredGossip(inner_steps=INNER_STEPS, mix1="global", mix2="pair"),
    FactoredGossip(inner_steps=INNER_STEPS, mix1="pair", mix2="pair"),
    FactoredGossip(inner_steps=INNER_STEPS, mix1="none", mix2="pair"),
    GASLoC(inner_steps=INNER_STEPS),
)


class Steps(Quadratic):
    """A problem of four parameters that notes the steps of each worker in their order."""

    def __init__(self, workers: int) -> None:
        # With equal problems all workers would agree, whatever was mixed.
        super().__init__(num_workers=workers, num_parameters=4, heterogeneity=1.0)
        self.done: dict[int, list[int]] = {worker: [] for worker in range(workers)}

    def train_batch(self, worker: int, step: int) -> tuple[Tensor, Tensor]:
        """Return `Quadratic`'s batch, and note the step."""
        self.done.setdefault(worker, []).append(step)
        return super().train_batch(worker, step)


class FaultyPeer(NamedTuple):
    """A worker that has one of `FAULTS` in the rounds from `first` to `last`."""

    worker: int
    fault: str
    first: int
    last: float


class SlowLinks(NamedTuple):
    """A model of 16 MB, which takes `transfer_s` on the slowest of `links` (see `Network`)."""

    transfer_s: float
    links: dict[str, Any]


@dataclass(frozen=True)
class FaultCase:
    """One run: a method, a simulated world and its faults."""

    seed: int
    method: Method
    workers: int
    rounds: int
    deadline_s: float
    latency_s: float
    faults: Faults
    spans_s: tuple[float, ...] = field(repr=False)  # of all faults but slow phases
    faulty: FaultyPeer | None = None
    slow: SlowLinks | None = None
    founding: FoundingSettings = field(
        default=FoundingSettings(retire_after=RETIRE_AFTER_S), repr=False
    )

    @property
    def longest_s(self) -> float:
        """The virtual time within which the run has to end.

        All rounds, the length of slow phases, and what the other faults cost: no more than their
        length and a deadline. An all-reduce goes on after a few deadlines where a worker has no
        fault of its own, and the coordinator is there to say without whom; methods that go around a
        broken link wait for it in each round.
        """
        round_s = INNER_STEPS * STEP_S + 10 * self.latency_s
        faults = self.faults
        slow_s = sum(phase.duration for phase in faults.slow)
        alone_s = sum(restart.duration for restart in faults.coordinator_restarts)
        most_s = float("inf")
        if self._reduces_all and len(self._struck) < self.workers:
            most_s = DEADLINES_PER_FAULT * self.deadline_s
        costs_s = [min(span_s, most_s) + self.deadline_s for span_s in self.spans_s]
        costs_s += [self.deadline_s / 2] * len(faults.wild_updates)  # it waits for its peers
        stays_away = any(crash.return_after is None for crash in faults.crashes)
        if stays_away and len(self._struck) >= self.workers:  # a resume waits for its retirement
            costs_s.append(RETIRE_AFTER_S)
        if self.faulty is not None:  # it is left out twice, or waited for in each mix
            costs_s += [2 * FAULTY_DEADLINES * self.deadline_s] if self._reduces_all else []
            round_s += 0.0 if self._reduces_all else MIX_DEADLINES * self.deadline_s
        if self.slow is not None:
            # Two averages in a round, in unequal chunks. After a fault one is repeated, and a
            # state is sent.
            slow_s += 6 * (self.rounds + 3 * len(self.spans_s)) * self.slow.transfer_s
        return self.rounds * round_s + slow_s + alone_s + sum(costs_s)

    def run(self, task: Steps) -> SimulationResult:
        """Run it. Raises `RunFailed` where all workers are lost."""
        dispatch = WorkerContext.dispatch if self.faulty is None else faulty_from(*self.faulty)
        with mock.patch.object(WorkerContext, "dispatch", dispatch):
            return self._simulate(task)

    def _simulate(self, task: Steps) -> SimulationResult:
        links = {} if self.slow is None else self.slow.links
        size: dict[str, Any] = {"parameters": LARGE, "payload_dtype": "fp32"} if links else {}
        return simulate(
            method=self.method,
            task=task,
            workers=self.workers,
            rounds=self.rounds,
            seed=self.seed,
            training=Training(learning_rate=0.1, clip_norm=0),
            network=Network(latency=self.latency_s, deadline=self.deadline_s, **links),
            timing=Timing(step_time=STEP_S, **size),
            listener=NullListener(),
            faults=self.faults,
            measure=Measure(every=0),
            checkpoint_every=1 if self.faults.has_crashes else None,
            founding=self.founding,
        )

    def verify(self) -> str:
        """Run it and return how it ended. Raises `InvariantViolated` where a rule is broken."""
        task = Steps(self.workers)
        try:
            result = self.run(task)
        except RunFailed as error:
            crashed = {crash.worker for crash in self.faults.crashes}
            check("all workers are lost" in str(error) and bool(crashed), f"it failed: {error}")
            return "all workers lost"
        check(bool(result.workers), "it ended without anybody who did the last round")
        rows = result.parameters[list(result.workers)]
        check(bool(torch.isfinite(rows).all()), "values that are not finite")
        self._check_updates(result, rows)
        if self._reduces_all:
            check(all(torch.equal(rows[0], row) for row in rows), "workers that do not agree")
        took_s = result.summary["time_s"]
        check(took_s <= self.longest_s, f"took {took_s:.1f} s, at most {self.longest_s:.1f} due")
        newest = 0
        for event in result.history:
            if event["kind"] == "round":
                newest = max(newest, event["round"])
            elif event["kind"] == "resumed":
                index = event["round"]
                check(index >= newest - 1, f"went back from round {newest} to round {index}")
        losses = [event for event in result.history if event["kind"] == "lost"]
        lost = {loss["worker"] for loss in losses}
        if not (self.faults.partitions or self.faults.broken_paths):
            blamed = {loss["worker"] for loss in losses if not self._is_known_gap(loss, task)}
            innocent = blamed - self._struck
            if any(restart.loses_store for restart in self.faults.coordinator_restarts):
                innocent -= {
                    *result.workers
                }  # it may take who has finished for lost: both are gone
            check(not innocent, f"workers {innocent} were evicted without cause")
        crashed = {crash.worker for crash in self.faults.crashes}
        for worker in set(range(self.workers)) - lost - crashed:
            due = list(range(self.rounds * INNER_STEPS))
            check(task.done[worker] == due, f"worker {worker} did not do each step once")
        return "some were lost" if lost else "nobody was lost"

    def _check_updates(self, result: SimulationResult, rows: Tensor) -> None:
        """Check that wild updates, and no others, were dropped."""
        dropped = [event for event in result.history if event["kind"] == "update_rejected"]
        if self.faulty is None:  # what it sends may throw others off
            check(all(event["norm"] > SOUND_MAX for event in dropped), f"false alarm: {dropped}")
            check(float(rows.abs().max()) < SOUND_MAX, "a wild update has reached the model")

    @property
    def _struck(self) -> set[int]:
        """The workers that have a fault of their own."""
        faults = self.faults
        own = [*faults.crashes, *faults.hangs, *faults.stuck, *faults.outages]
        struck = {worker for fault in own for worker in fault.places()}
        return struck if self.faulty is None else struck | {self.faulty.worker}

    def _is_known_gap(self, loss: dict[str, Any], task: Steps) -> bool:
        """Return whether a faulty peer has caused a loss in a way that failures.md lists."""
        fault = "" if self.faulty is None else self.faulty.fault
        if not self._reduces_all:
            return False
        if fault == "other means":  # and no third worker to decide
            return re.search(r"that differ are: \d, \d\.", loss["reason"]) is not None
        if fault in ("the next round", "a later round"):  # while most workers are not heard
            return bool(self.spans_s) and loss["cause"] == "out_of_sync"
        is_last = self.rounds * INNER_STEPS - 1 in task.done[loss["worker"]]
        return fault.startswith("votes") and is_last and loss["cause"] == "out_of_sync"

    @property
    def _reduces_all(self) -> bool:
        """Return whether it repeats an average until all have it; others go around broken links."""
        return isinstance(self.method, DiLoCo | LocalSGD)


def random_fault_case(seed: int) -> FaultCase:
    """Return the case of a seed."""
    draw = Draw("fault case", seed)
    method, workers, rounds = draw.choice(METHODS), draw.randint(2, 5), draw.randint(6, 12)
    deadline_s = draw.choice([4.0, 8.0])
    length_s = rounds * INNER_STEPS * STEP_S
    drawn: dict[str, list[Any]] = {}
    spans_s: list[float] = []
    worker, end_s = 0, 0.0
    for _ in range(draw.randint(1, 4)):
        kind = draw.choice(list(KINDS))
        span_s = round(draw.choice([1.0, 2.5, 10.0]) * draw.random() * deadline_s, 3) + 0.001
        from_s, until_s = draw.choice([(0.0, 1.5 * length_s), (0.8 * length_s, 1.1 * length_s)])
        start_s, follows = draw.uniform(from_s, until_s), draw.random() < 0.5 and bool(drawn)
        if follows:  # what has just come back is struck again, or another while it is on its way
            start_s = end_s + draw.uniform(0.001, 2 * INNER_STEPS * STEP_S)
        if not follows or draw.random() < 0.5:
            worker = draw.randint(0, workers - 1)
        start_s = round(start_s, 3)
        fault = KINDS[kind](draw, workers, _Hit(worker, start_s, span_s))
        drawn.setdefault(kind, []).append(fault)
        end_s = start_s + span_s
        if kind != "slow":
            spans_s.append(span_s)
    if draw.random() < 0.3:
        at_s = round(draw.uniform(0.001, 1.5 * length_s), 3)
        drawn["crashes"] = _all_crash(draw, workers, at_s, deadline_s, drawn.get("crashes", []))
        spans_s += [crash.return_after for crash in drawn["crashes"]]
    wild = Draw("wild update", seed)  # a stream of its own, so that a seed keeps its other faults
    if wild.random() < 0.5:
        worker, start_s = wild.randint(0, workers - 1), round(wild.uniform(0.0, length_s), 3)
        drawn["wild_updates"] = [WildUpdate(worker=worker, start=start_s, scale=WILD)]
    return FaultCase(
        seed, method, workers, rounds, deadline_s, draw.choice([0.0, 0.01, 0.3]),
        Faults(**drawn), tuple(spans_s),
    )  # fmt: skip


def with_faulty_peer(case: FaultCase) -> FaultCase:
    """Return a case with a faulty worker beside its other faults."""
    draw = Draw("faulty peer", case.seed)
    worker, first = draw.randint(0, case.workers - 1), draw.randint(0, case.rounds - 1)
    peer = FaultyPeer(worker, draw.choice(list(FAULTS)), first, draw.choice([first, math.inf]))
    return replace(case, faulty=peer)


def with_slow_links(case: FaultCase) -> FaultCase:
    """Return a case whose transfers take up to several deadlines, on equal or unequal links."""
    draw = Draw("slow links", case.seed)
    transfer_s = case.deadline_s * draw.choice([0.1, 1.0, 3.0, 10.0])
    rate = 4 * LARGE / transfer_s
    slowest = draw.choice([
        {"bandwidth": rate},
        {"workers": [WorkerLink(worker=0, upload=rate)]},
        {"workers": [WorkerLink(worker=1, download=rate)]},
        {"pairs": [PairLink(source=0, destination=1, bandwidth=rate)]},
    ])  # fmt: skip
    return replace(case, slow=SlowLinks(transfer_s, {"bandwidth": 5 * rate, **slowest}))


class _Hit(NamedTuple):
    """The place, time and length of a fault."""

    worker: int
    start: float
    duration: float


def _one(kind: Any, draw: Draw, workers: int, hit: _Hit) -> Any:
    """Return a fault of one worker."""
    more = {"factor": SLOWEST} if kind is SlowPhase else {}
    return kind(**hit._asdict(), **more)


def _crash(draw: Draw, workers: int, hit: _Hit) -> CrashAt:
    back = draw.choice([hit.duration, hit.duration, None])
    return CrashAt(worker=hit.worker, start=hit.start, return_after=back)


def _all_crash(
    draw: Draw, workers: int, at_s: float, deadline_s: float, earlier: list[CrashAt]
) -> list[CrashAt]:
    """Return crashes of all workers, one soon after the other; each returns.

    So do those that crashed before: a run that is started again has all its workers.
    """
    last_s = at_s + workers * draw.choice([0.0, 0.1, 3.0])
    crashes = []
    for crash in earlier:
        away_s = crash.return_after
        if away_s is None and crash.start < last_s:
            away_s = round(last_s - crash.start + draw.uniform(0.1, deadline_s), 3)
        crashes.append(CrashAt(worker=crash.worker, start=crash.start, return_after=away_s or 1.0))
    for worker in range(workers):
        start_s = round(draw.uniform(at_s, last_s), 3)
        away_s = round(last_s - start_s + draw.uniform(0.1, deadline_s), 3)
        crashes.append(CrashAt(worker=worker, start=start_s, return_after=away_s))
    return crashes


def _path(draw: Draw, workers: int, hit: _Hit) -> BrokenPath:
    worker, start, duration = hit
    other = (worker + draw.randint(1, workers - 1)) % workers
    ways = {"source": worker, "destination": other, "both_ways": draw.choice([False, True])}
    return BrokenPath(**ways, start=start, duration=duration)


def _partition(draw: Draw, workers: int, hit: _Hit) -> Partition:
    group = tuple(worker for worker in range(workers) if draw.random() < 0.5) or (0,)
    return Partition(groups=(group,), start=hit.start, duration=hit.duration)


def _restart(draw: Draw, workers: int, hit: _Hit) -> CoordinatorRestart:
    loses_store = draw.choice([False, True])
    return CoordinatorRestart(start=hit.start, duration=hit.duration, loses_store=loses_store)


KINDS: dict[str, Any] = {
    "crashes": _crash,
    "hangs": functools.partial(_one, Hang),
    "stuck": functools.partial(_one, StuckTraining),
    "outages": functools.partial(_one, Outage),
    "slow": functools.partial(_one, SlowPhase),
    "broken_paths": _path,
    "partitions": _partition,
    "coordinator_restarts": _restart,
}
"""By setting of `Faults`: what draws one."""
