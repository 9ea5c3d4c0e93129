"""The waits of real sites for each other, around the exchanges of `ending`.

Under `gossamer.join` a learner stays a member after its last round, so peers would wait for it. It
therefore announces that it is done (`DoneLearners`). Then no merge waits for it, and all learners
know when to agree on the final model. Two learners that cannot reach each other get the news from
the coordinator, which then evicts one of them, as in every average.
"""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from gossamer.cluster.net.keepalive import grown
from gossamer.cluster.process.ending.late_sites import too_late
from gossamer.cluster.process.member import Member, finished_workers
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.comm.tasks import in_background
from gossamer.decoupled.messages import Done, HasBounds, HasConcluded, Message, read, send
from gossamer.errors import OutOfSync
from gossamer.notices import notify
from gossamer.printing import tensors_named
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.ending.best_model import (
    Bases,
    Best,
    BestHistory,
    SavedBest,
    find_lost_best,
    share_best,
    share_first,
    share_mean,
)
from gossamer.runtime.ending.held_zeros import Masks, lost_zeros, restore_zeros
from gossamer.runtime.measure.pooled import workers_named
from gossamer.runtime.membership.protocol import Status, View
from gossamer.runtime.transfer.fetch import REPEAT_S


class DoneLearners:
    """Tracks which workers have done their last round, and are waiting for the final average."""

    def __init__(self, transport: GrpcTransport) -> None:
        self._transport = transport
        self._incarnations: dict[int, int] = {}  # by learner: the incarnation that is done

    def announce(self, peers: Iterable[int], incarnation: int) -> None:
        """Tell the `peers` that this worker has done its last round."""
        for peer in peers:
            send(self._transport, peer, Done(step=incarnation))

    def note_status(self, status: Status) -> None:
        """Record which workers have done their last round, according to the coordinator's status.

        Their own announcements do not arrive over a broken link.
        """
        for row in status.workers:
            if row.phase == "running" and row.rounds_completed >= status.num_rounds:
                self._incarnations[row.worker] = row.incarnation

    def still_training(self, view: View, learners: Iterable[int]) -> tuple[int, ...]:
        """Return the `learners` whose current process is not known to have done its last round."""
        training = []
        for learner in learners:
            if (done := read(self._transport, Done, learner)) is not None:
                self._incarnations[learner] = done.step
            peer = view.peer(learner)
            if peer is None or self._incarnations.get(learner) != peer.incarnation:
                training.append(learner)
        return tuple(training)


class FinalExchanges:
    """One worker's side of the exchanges after training, which other sites may leave or miss."""

    def __init__(self, member: Member, ctx: WorkerContext, root: Path | None) -> None:
        self._member = member
        self._ctx = ctx
        self._root = root
        self._done = DoneLearners(member.transport)

    @asynccontextmanager
    async def after_last_round(self) -> AsyncIterator[None]:
        """Tell the other sites in this block that this worker is ready for the final average.

        Raises `TooLate` if they have finished without it.
        """
        member = self._member
        ctx = self._ctx
        eviction = member.eviction()
        if eviction is not None:
            raise eviction
        self._check_none_finished()
        if ctx.num_rounds != member.last_round:  # a slower learner of a run that has ended early
            ctx.num_rounds = member.last_round
            member.transport.begin_round(ctx.num_rounds)
        try:
            with in_background(self._announce_end()):
                yield
        except OutOfSync:
            self._check_none_finished()  # if one has, there is no run left to join again
            raise

    def warn_of_missing(self, workers: Sequence[int]) -> None:
        """Tell the user if the final average of these workers lacks an expected one."""
        member = self._member
        ctx = self._ctx
        retired = {peer.worker for peer in member.view().peers if peer.retired}
        expected = {
            *range(ctx.num_workers),
            *ctx.planned_round(ctx.num_rounds).members.workers,
        } - retired
        missing = [str(worker) for worker in sorted(expected) if worker not in workers]
        if missing:
            notify(
                "final_average_incomplete",
                f"the final average of the models is without worker {', '.join(missing)}",
            )

    def _others(self) -> list[int]:
        view = self._member.view()
        return sorted({*view.running_workers(), *view.joining_workers()} - {self._member.worker})

    def still_training(self) -> tuple[int, ...]:
        """Return the workers that have yet to end their last round. May raise `TooLate`."""
        if awaited := self._done.still_training(self._member.view(), self._others()):
            self._check_none_finished()
        return awaited

    async def _announce_end(self) -> None:
        """Keep telling the other workers and the syncers that this worker has done its last round.

        Also ask the coordinator who else has, and warn once if the wait for the rest is long.
        """
        member = self._member
        ctx = self._ctx
        began_s = time.monotonic()
        while ctx.syncers:
            self._done.announce([*self._others(), *ctx.present_syncers()], member.incarnation)
            await asyncio.sleep(member.report_every_s)
            with suppress(TimeoutError):  # the coordinator is away
                async with asyncio.timeout(grown(member.report_every_s)):
                    self._done.note_status(await member.client.status())
            member.transport.notify()
            awaited = self._done.still_training(member.view(), self._others())
            if awaited and time.monotonic() - began_s > ctx.deadline:
                ctx.warn_once(
                    "final average",
                    f"this worker has done its rounds, and waits for worker "
                    f"{', '.join(map(str, awaited))} to average the models",
                )

    def _check_none_finished(self) -> None:
        """Raise `TooLate` if another worker has already exited with the run's final model."""
        if finished_workers(self._member.view()):
            raise too_late(self._member.view(), self._member.job, "worker", self._root)

    async def keep_bounds(
        self,
        projected: Sequence[str],
        project: Callable[[], Awaitable[None]],
        masks: Masks | None,
        *,
        has_statistics: bool = False,
    ) -> bool:
        """Bring the final model back within the bounds that the sites' loops enforce.

        All sites get the result of the first site's projections. Then the weights that all sites'
        `masks` prune are set to zero, which covers pruning that could not be recorded.

        Returns whether that was done. It is not if some site has no bound to restore, or does not
        take part.

        Args:
            projected, project: the parameters that this site's loop projects, and what does that.
            masks: None at a site that has taken no step, which follows the others.
            has_statistics: the model has running statistics, for which the sites meet in any case.
        """
        ctx = self._ctx
        renews = has_statistics and masks is not None
        has_bounds = bool(renews or projected or await self._lost_zeros(masks))
        if masks is not None and not has_bounds:
            return False
        if not await self._meet(HasBounds, math.inf if has_bounds else ctx.deadline):
            if projected:
                notify(
                    "bound_not_kept",
                    f"the final model may leave this loop's bounds on {tensors_named(projected)}, "
                    f"as another site does not enforce them; enforce them after the loop too",
                )
            return False
        ctx.end_method()
        if projected:
            await project()
        await share_first(ctx, ctx.planned_round(ctx.num_rounds), offers=bool(projected))
        await restore_zeros(ctx, ctx.planned_round(ctx.num_rounds), await self._lost_zeros(masks))
        return True

    async def average_statistics(self, *, has_renewed: bool, after_best: bool) -> None:
        """Give all sites the mean of the renewed running statistics, after they have met."""
        last = self._ctx.planned_round(self._ctx.num_rounds)
        await share_mean(self._ctx, last, offers=has_renewed, after_best=after_best)

    async def _lost_zeros(self, masks: Masks | None) -> Masks | None:
        return masks and await self._ctx.compute(lost_zeros, self._ctx.replica, masks)

    async def choose_best(
        self,
        score: float,
        history: BestHistory,
        bases: Bases,
        settle: Callable[[], Awaitable[None]],
        *,
        averages: bool,
    ) -> tuple[Best | None, SavedBest | None]:
        """Compare all sites' `score`s, and load the best (lowest) site's weights into this model.

        Returns the choice, and a better checkpoint if one was lost. The choice is None if no site
        has a score, or a site has finished without taking part.

        Args:
            settle: waits until all outgoing messages have been sent.
            averages: take the mean of the models that have a score, instead of the best one.
        """
        ctx = self._ctx
        if not await self._meet(HasConcluded):
            text = "another site has kept its last weights, not its best, so this site does too"
            notify("best_not_shared", f"{text}; give all sites the same settings")
            return None, None
        ctx.end_method()
        offer = score if math.isfinite(score) else None
        best = await share_best(
            ctx, ctx.planned_round(ctx.num_rounds), offer, bases, averages=averages
        )
        lost = await find_lost_best(ctx, ctx.planned_round(ctx.num_rounds), offer, history, best)
        await settle()
        if best is None or averages:
            return best, lost
        mean = "the weighted mean of " if len(best.workers) > 1 else ""
        text = f"the run's model is {mean}the best checkpoint of {workers_named(best.workers)}"
        notify("best_model", text, severity="info")
        return best, lost

    async def _meet(self, message: type[Message], timeout_s: float = math.inf) -> bool:
        """Act as a barrier: send `message` to all other sites, and wait until each has sent it too.

        Returns False at the timeout, or if a site has finished or moved on without sending it.
        """
        member = self._member
        until_s = time.monotonic() + timeout_s
        transport = member.transport
        ready = {member.worker}
        seen = 0
        sent_at_s: dict[int, float] = {}  # by worker
        while not finished_workers(member.view()) and time.monotonic() < until_s:
            others = {*member.view().running_workers()} - {member.worker}
            for worker in others:
                if time.monotonic() >= sent_at_s.get(worker, -math.inf) + REPEAT_S:
                    sent_at_s[worker] = time.monotonic()
                    send(transport, worker, message(step=time.monotonic_ns()))
                has_concluded = (worker, HasConcluded.kind, 0) in transport.arrived()
                if read(transport, message, worker):
                    ready.add(worker)
                elif has_concluded:  # that site already waits at a later barrier
                    return False
            if others <= ready:
                return True
            member.progress.count()  # waiting for others must not look like a hang
            seen = await transport.mail(seen, REPEAT_S)
        return False
