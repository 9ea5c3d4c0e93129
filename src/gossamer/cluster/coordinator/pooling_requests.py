"""The coordinator's answers where sites pool something: measurements, the data order, `state=`."""

import asyncio
from base64 import b64decode, b64encode
from typing import Any

from gossamer.cluster.checkpoints.state_copies import StateCopies
from gossamer.cluster.coordinator.callers import Callers
from gossamer.cluster.coordinator.disagreement import Disagreement
from gossamer.cluster.coordinator.evaluation_pool import EvaluationPool
from gossamer.cluster.coordinator.hosted_run import HostedRun
from gossamer.cluster.coordinator.metric_series import RunMetricSeries
from gossamer.cluster.coordinator.scheduler_metrics import SchedulerMetrics
from gossamer.runtime.membership.protocol import (
    Accepted,
    DataAnswer,
    DataClaim,
    EarlyLosses,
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
from gossamer.runtime.order.ledger import DataLedger, Sites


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
