"""The exchanges after a program's last round, which leave all sites with one model."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

from gossamer.cluster.job import spec_of
from gossamer.cluster.process import late_sites, lending
from gossamer.cluster.process.member import Member
from gossamer.cluster.process.position import Position
from gossamer.cluster.process.run_end import finished_workers, too_late
from gossamer.cluster.process.user_learners import REPEAT_S, DoneLearners
from gossamer.comm.best_model import Best, share_best
from gossamer.comm.context import MethodState
from gossamer.comm.final_average import average_replicas
from gossamer.comm.syncers.letters import NOTHING
from gossamer.comm.traffic import CONTROL
from gossamer.errors import Interrupted, OutOfSync
from gossamer.measure.pooled import workers_named
from gossamer.mixing.final_model import Anchored
from gossamer.notices import notify
from gossamer.runtime.context import WorkerContext

_HAS_CONCLUDED = "has_concluded"


class FinalModel:
    """One worker's part in the final average, the choice of the best, and serving late sites."""

    def __init__(self, member: Member, ctx: WorkerContext, root: Path | None) -> None:
        self._member = member
        self._ctx = ctx
        self._root = root

    async def average(
        self,
        anchored: Callable[[], Anchored | None],
        position: Position | None,
        *,
        has_drifted: bool,
    ) -> None:
        """Replace this worker's model by the run's, as its user's program continues with it.

        The checkpoints keep the worker's own values, from which a longer run continues.
        Raises `TooLate` if the others have finished without this worker.
        """
        member, ctx = self._member, self._ctx
        if (eviction := member.eviction()) is not None:
            raise eviction
        self._check_none_finished()
        ctx.end_method()
        if ctx.num_rounds != member.last_round:  # a slower learner of a run that has ended early
            ctx.num_rounds = member.last_round
            member.transport.begin_round(ctx.num_rounds)
        if ctx.syncers:
            await self._wait_for_learners(ctx)
        last = ctx.planned_round(ctx.num_rounds)
        try:
            workers = await average_replicas(
                ctx, last, has_drifted, spec_of(member.job).num_peers, anchored()
            )
        except OutOfSync:
            self._check_none_finished()  # if one has, there is no run left to join again
            raise
        if position is not None and member.worker not in workers:
            position.lose_unmerged()
        retired = {peer.worker for peer in member.view().peers if peer.retired}
        expected = {*range(ctx.num_workers), *last.members.workers} - retired
        if missing := [str(w) for w in sorted(expected) if w not in workers]:
            notify(
                "final_average_incomplete",
                f"the final average of the models is without worker {', '.join(missing)}",
            )

    async def _wait_for_learners(self, ctx: WorkerContext) -> None:
        """Wait until the other learners have done their rounds, which may take many deadlines.

        Raises `Interrupted` on a stop or drain, and `TooLate` as `_check_none_finished` does.
        """
        member = self._member
        done = DoneLearners(member.transport)
        announce_at_s = began_s = time.monotonic()
        ask_at_s = began_s + member.report_every_s
        seen = 0
        while True:
            if time.monotonic() >= ask_at_s:
                with suppress(TimeoutError):  # the coordinator is away
                    async with asyncio.timeout(member.report_every_s):
                        done.note_status(await member.client.status())
                ask_at_s = time.monotonic() + member.report_every_s
            view = member.view()
            others = {*view.running_workers(), *view.joining_workers()} - {member.worker}
            awaited = done.still_training(view, sorted(others))
            if not awaited or time.monotonic() >= announce_at_s:
                announce_at_s = time.monotonic() + REPEAT_S
                done.announce([*others, *view.running_syncers()], member.incarnation)
            if not awaited:
                return
            if member.worker in view.leaving:
                raise Interrupted(
                    "shut down gracefully after its last round, before the final average"
                )
            self._check_none_finished()
            if time.monotonic() - began_s > ctx.deadline:
                ctx.warn_once(
                    "final average",
                    f"this worker has done its rounds, and waits for worker "
                    f"{', '.join(map(str, awaited))} to average the models",
                )
            seen = await ctx.mail(seen, REPEAT_S)

    def _check_none_finished(self) -> None:
        """Raise `TooLate` if another worker has ended with the run's model."""
        if finished_workers(self._member.view()):
            raise too_late(self._member.view(), self._member.job, "worker", self._root)

    async def choose_best(
        self, score: float, settle: Callable[[], Awaitable[None]], *, averages: bool
    ) -> Best | None:
        """Give the replica the sites' best checkpoint; `settle` waits until all has been sent."""
        ctx = self._ctx
        if not await self._await_conclusions():
            text = "another site has finished with the last model, so this one keeps no best either"
            notify("best_not_shared", f"{text}; give all sites the same settings")
            return None
        ctx.end_method()
        offer = score if math.isfinite(score) else None
        best = await share_best(ctx, ctx.planned_round(ctx.num_rounds), offer, averages=averages)
        await settle()
        if best is None or averages:
            return best
        mean = "the weighted mean of " * (len(best.workers) > 1)
        text = f"the run's model is {mean}the best checkpoint of {workers_named(best.workers)}"
        notify("best_model", text, severity="info")
        return best

    async def _await_conclusions(self) -> bool:
        """Wait until all others offer a best model; return False if one finishes without."""
        member = self._member
        transport, ready = member.transport, {member.worker}
        while not finished_workers(member.view()):
            for worker in (others := {*member.view().running_workers()} - {member.worker}):
                step = time.monotonic_ns()
                transport.post(worker, _HAS_CONCLUDED, NOTHING, step=step, traffic=CONTROL)
                if transport.poll(worker, _HAS_CONCLUDED) is not None:
                    ready.add(worker)
            if others <= ready:
                return True
            member.progress.count()  # it is not this worker that holds the run up
            await asyncio.sleep(REPEAT_S)
        return False

    async def serve_late_sites(self) -> None:
        """Send the model to the sites that wait, if this is the first worker that has it."""
        member = self._member

        def waiting() -> set[int]:
            member.progress.count()  # it is not this worker that holds the run up
            return late_sites.waiting_in(member.view())

        ending = [
            *member.view().running_workers(),
            *(p.worker for p in finished_workers(member.view())),
        ]
        is_first = min(ending, default=None) == member.worker
        if is_first and waiting():
            replica, deadline_s = self._ctx.replica, member.job.settings.deadline_s
            rest = await member.in_thread(
                "copying buffers", lending.remainder_of, replica, MethodState()
            )
            await late_sites.hand_out(
                member.transport, replica.parameters, rest, waiting, deadline_s
            )
