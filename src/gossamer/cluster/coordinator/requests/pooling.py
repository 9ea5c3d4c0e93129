"""The coordinator's answers where sites pool something: measurements, the data order, `state=`.

The disagreement between replicas comes from the sketches that workers send.

Each of the programs' evaluations is pooled over the sites, for their early stopping: `Run.held_out`
has at most one evaluation in a round, but a program's patience counts all of its own. No site waits
for another: each gets what has been pooled since its last evaluation. Nothing is stored, so
evaluations while the coordinator is away do not count.
"""

import asyncio
import math
from base64 import b64decode, b64encode
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from gossamer.cluster.checkpoints.state_copies import StateCopies
from gossamer.cluster.coordinator.hosted_run import HostedRun
from gossamer.cluster.coordinator.requests.callers import Callers
from gossamer.cluster.coordinator.requests.scheduler_metrics import (
    RunMetricSeries,
    SchedulerMetrics,
)
from gossamer.comm.divergence import js_distance
from gossamer.runtime.measure.consensus import l2_consensus
from gossamer.runtime.measure.pooled import pool
from gossamer.runtime.membership.protocol import (
    Accepted,
    DataAnswer,
    DataClaim,
    EarlyLosses,
    HeldOutLoss,
    MeanMetric,
    MetricSeriesPart,
    Reached,
    SchedulerMetric,
    SiteEvaluation,
    SiteMetrics,
    Sketch,
    StateContent,
    StateCopy,
)
from gossamer.runtime.membership.records import workers_of
from gossamer.runtime.membership.state_machine import Membership
from gossamer.runtime.order.ledger import DataLedger, Sites

SITES_MAX = 8  # that are compared: the work grows with their square
ROUNDS_MAX = 8  # that wait for a slower site
_KEPT = 64  # of a site's evaluations that wait for other sites', and of its unread results
_AWAITED_ROUNDS = 2  # for a site's first evaluation, as its program may have none


class Disagreement:
    """Collects the sketches of a round until all sites have sent theirs."""

    def __init__(self) -> None:
        self._rounds: dict[tuple[int, int], dict[int, Sketch]] = {}  # by generation and round
        self._compared = (0, 0)

    def add(self, sketch: Sketch, membership: Membership) -> Iterator[dict[str, Any]]:
        """Take a sketch, and yield the fields of the "disagreement" events that are due."""
        key = membership.generation, sketch.round
        if key <= self._compared:
            return
        self._rounds.setdefault(key, {})[sketch.worker] = sketch
        sites = sum(s.phase in ("running", "finished") for s in workers_of(membership.seats))
        if len(self._rounds[key]) >= min(sites, SITES_MAX):
            self._compared = key
        elif len(self._rounds) > ROUNDS_MAX:
            self._compared = min(self._rounds)
        for due in sorted(key for key in self._rounds if key <= self._compared):
            sketches = list(self._rounds.pop(due).values())
            is_alike = len({len(each.parameters) for each in sketches}) == 1
            if len(sketches) > 1 and is_alike and due[0] == membership.generation:
                rows = torch.tensor([each.parameters for each in sketches], device="cpu")
                yield {"round": due[1], "l2": l2_consensus(rows), "js": _js(sketches)}


def _js(sketches: Sequence[Sketch]) -> float | None:
    """Return the JS distance; None unless several sites have predictions, all of one shape."""
    given = [each.predictions for each in sketches if each.predictions]
    if len(given) < 2 or len({(len(rows), len(row)) for rows in given for row in rows}) != 1:
        return None
    distance = js_distance([torch.tensor(rows, device="cpu").log() for rows in given])
    return distance if math.isfinite(distance) else None


@dataclass
class _SiteQueues:
    """A site's evaluations that are not pooled yet, the last that was, and its unread results."""

    waiting: deque[SiteEvaluation] = field(default_factory=lambda: deque(maxlen=_KEPT))
    pooled: SiteEvaluation | None = None
    unread: deque[HeldOutLoss] = field(default_factory=lambda: deque(maxlen=_KEPT))

    def advance_to(self, step: int) -> None:
        """Take the waiting evaluation that is nearest to a step, and drop earlier ones."""
        nearest = min(self.waiting, key=lambda given: abs(given.step - step), default=self.pooled)
        while self.pooled is not nearest:
            self.pooled = self.waiting.popleft()


class EvaluationPool:
    """The sites' evaluations in one generation of a run, as a later one may repeat steps."""

    def __init__(self, generation: int = 0) -> None:
        self.generation = generation
        self._sites: dict[int, _SiteQueues] = {}

    def answer(
        self, given: SiteEvaluation, *, training: Collection[int], finished: Collection[int] = ()
    ) -> tuple[HeldOutLoss, ...]:
        """Take a site's evaluation, and return the pooled ones that are new to it.

        Args:
            training: the workers from each of which a result needs a new evaluation.
            finished: the workers whose last evaluation stands.
        """
        own = self._sites.setdefault(given.worker, _SiteQueues())
        own.waiting.append(given)
        awaited = [self._sites[w] for w in sorted({given.worker, *training}) if w in self._sites]
        standing = [self._sites[w] for w in finished if w in self._sites and w != given.worker]
        has_silent_site = any(worker not in self._sites for worker in training)
        while all(site.waiting for site in awaited):
            if has_silent_site and given.round < own.waiting[0].round + _AWAITED_ROUNDS:
                break
            step = max(site.waiting[0].step for site in awaited)
            result = _pool_at(step, [*awaited, *standing])
            for site in awaited:
                site.unread.append(result)
        new = tuple(own.unread)
        own.unread.clear()
        return new


def _pool_at(step: int, sites: Collection[_SiteQueues]) -> HeldOutLoss:
    for site in sites:
        site.advance_to(step)
    parts = [site.pooled for site in sites if site.pooled is not None]
    pooled = pool({part.worker: part.sums for part in parts}, parts[0].data_weights)
    return HeldOutLoss(
        round=max(part.round for part in parts),
        replica=any(part.replica for part in parts),
        loss=pooled["loss"],
        metrics=pooled["metrics"],
        missing=pooled["missing"],
    )


class PoolingRequests:
    """Combines what the sites send while they train; the membership decides none of it."""

    def __init__(self, run: HostedRun, callers: Callers) -> None:
        self._run = run
        self._callers = callers
        self._data = DataLedger()
        self._disagreement = Disagreement()
        self._scheduler_metrics = SchedulerMetrics()
        self._evaluations = EvaluationPool()
        self._metric_series = RunMetricSeries()

    async def sketch(self, request: Sketch, context: Any) -> Accepted:
        """Take a site's sketch, from which the replicas' disagreement follows."""
        run = self._run
        self._callers.certified(context, request.worker)
        run.membership.living(request)
        for fields in self._disagreement.add(request, run.membership):
            run.emit("disagreement", fields)
        return Accepted(revision=run.membership.revision)

    async def compare_losses(self, request: EarlyLosses, context: Any) -> Accepted:
        """Take a site's first losses, which reveal equal batches."""
        run = self._run
        self._callers.certified(context, request.worker)
        run.membership.living(request)
        run.adviser.compare(request)
        return Accepted(revision=run.membership.revision, advice=run.advice)

    async def average_metric(self, request: SchedulerMetric, context: Any) -> MeanMetric:
        """Return the sites' mean of a scheduler's metric."""
        self._callers.certified(context, request.worker)
        self._run.membership.living(request)
        return self._scheduler_metrics.answer(request, self._run.membership)

    async def pool_metrics(self, request: SiteMetrics, context: Any) -> MetricSeriesPart:
        """Take a site's metrics, and return the pooled ones."""
        self._callers.certified(context, request.worker)
        self._run.membership.living(request)
        return self._metric_series.answer(request, self._run.membership)

    async def pool_evaluation(self, request: SiteEvaluation, context: Any) -> Accepted:
        """Take a site's evaluation, and return the pooled ones."""
        self._callers.certified(context, request.worker)
        membership = self._run.membership
        membership.living(request)
        if self._evaluations.generation != membership.generation:
            self._evaluations = EvaluationPool(membership.generation)
        sites = [seat for seat in membership.seats if seat.role == "worker"]
        pooled = self._evaluations.answer(
            request,
            training=[seat.worker for seat in sites if seat.phase == "running"],
            finished=[seat.worker for seat in sites if seat.phase == "finished"],
        )
        return Accepted(revision=membership.revision, held_out=pooled)

    async def claim_data(self, request: DataClaim, context: Any) -> DataAnswer:
        """Give a site its part of a round's data."""
        self._callers.certified(context, request.worker)
        membership = self._run.membership
        membership.living(request)
        self._run.declarations.reached = Reached(
            generation=membership.generation,
            round=request.claim.round,
            step=request.claim.step,
            epoch_steps=request.claim.division.batching.epoch_steps,
        )
        # One that has finished keeps its claim, or its last round would seem to be lost.
        phases = ("joining", "running", "finished")
        seats = [seat for seat in membership.seats if seat.phase in phases]
        workers = [seat for seat in seats if seat.role == "worker"]
        sites = Sites(
            incarnations={own.worker: own.incarnation for own in workers},
            running=[own.worker for own in workers if own.phase == "running"],
            present=membership.log.present(request.claim.round).workers,
            members=lambda index: membership.log.of_round(index).workers,
            syncers=[(seat.worker, seat.incarnation) for seat in seats if seat.role == "syncer"],
        )
        return DataAnswer(answer=self._data.answer(request.worker, request.claim, sites))

    async def copy_state(self, request: StateCopy, context: Any) -> StateContent:
        """Keep a copy of a site's `state=`, or return one."""
        run = self._run
        self._callers.certified(context, request.worker)
        run.membership.living(request)
        copies = StateCopies.at_coordinator(run.store.path, run.membership, request.worker)
        if request.content:
            await asyncio.to_thread(copies.keep, request.round, b64decode(request.content))
            return StateContent()
        # A learner's donor may be rounds behind it.
        until = None if run.settings.syncers else request.round
        found = await asyncio.to_thread(copies.find, until, request.after)
        return StateContent(content=b64encode(found).decode())
