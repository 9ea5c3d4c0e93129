"""A worker's evaluations: after which rounds they are made, and of which weights.

`evaluation` computes and sends them.
"""

from collections.abc import Callable, Iterator
from contextlib import (
    contextmanager,
)

from torch import Tensor

from gossamer.cluster.process.checkpointer import Checkpointer
from gossamer.cluster.process.ending import ends_with_average
from gossamer.cluster.process.evaluation import AtStep, Evaluator
from gossamer.cluster.process.member import Member
from gossamer.comm.context import MethodState
from gossamer.comm.mixing.anchored_average import Anchored
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.measure.pooled import Sums
from gossamer.runtime.membership.protocol import (
    Entry,
)


class Measurements:
    """Decides what one worker evaluates, and passes on the evaluations of its Trainer.

    Args:
        evaluates: False if a launcher evaluates the checkpoints instead.
    """

    evaluator: Evaluator  # of the method's present run

    def __init__(
        self, member: Callable[[], Member], checkpointer: Checkpointer, *, evaluates: bool
    ) -> None:
        self._member = member
        self._checkpointer = checkpointer
        self._evaluates = evaluates
        self.every = 0  # rounds between evaluations, as the coordinator says
        self._running: tuple[WorkerContext, MethodState] | None = None
        self._first_round = 0  # at which the worker has entered the run
        self._recorded_round: int | None = None  # of a Trainer's newest evaluations
        self._evaluated_step: int | None = None
        self._merged: Tensor | None = None  # the weights of the `evaluate=` that is under way

    @contextmanager
    def following(self, ctx: WorkerContext, state: MethodState, entry: Entry) -> Iterator[None]:
        """Return the context in which the method runs with this state."""
        self._running = ctx, state
        self._first_round = entry.round
        try:
            yield
        finally:
            self._running = None

    async def pass_boundary(self, ctx: WorkerContext, index: int) -> None:
        """Evaluate the model after round `index` if that is due, and tell the coordinator.

        Nothing is evaluated if a launcher does that, or if this process has not trained yet.
        """
        member = self._member()
        view = member.view()
        is_end = index >= ctx.num_rounds
        if not (is_end or self._checkpointer.schedule.is_evaluated(view, index, self.every)):
            return
        if not self._evaluates and view.evaluated_every:
            self._checkpointer.hold(ctx, index, 0.0)  # the launcher evaluates the oldest first
        if not self._evaluates or index == self._first_round:
            return
        await ctx.complete_boundary()
        if member.has_own_replica:
            await self.evaluator.sketch(index)
        if is_end and ends_with_average(member.job, ctx.replica):
            await self.evaluator.precede_final(index)
            return  # the final average is evaluated instead
        anchored = self.global_weights()
        if anchored is not None and self._checkpointer.evaluates_anchor(anchored):
            self._merged = anchored.anchor
        try:
            is_own = self.evaluates_own_model(is_at_boundary=True)
            shared = self.shared_model(is_at_boundary=True)
            await self.evaluator.evaluate(index, is_own=is_own, shared=shared)
        finally:
            self._merged = None

    def shared_model(self, is_at_boundary: bool) -> Tensor | None:
        """Return the last synchronised weights, if they should be evaluated instead of the replica.

        That applies if sites have their own datasets (data weights), as a replica then fits its
        site's data far better than the run's model does, and during an `evaluate=` of recently
        merged weights. Otherwise the result is None.
        """
        if (merged := self._merged) is not None:
            return merged
        running = self._running  # once, as a program's thread calls this
        if running is None:
            return None
        ctx, state = running
        member = self._member()
        if member.view().data_weights is None or not member.has_peers:
            return None
        if is_at_boundary and not state.update_base:
            return None
        name = state.update_base or next(iter(state.equals_parameters), "")
        return getattr(state, name) if name else ctx.base

    def global_weights(self) -> Anchored | None:
        """Return the weights that a learner with peers has last had from the syncers."""
        running = self._running
        member = self._member()
        if running is None or not member.has_peers:
            return None
        ctx, state = running
        return member.job.method.anchored(state, ctx.replica.layout, ctx.num_workers)

    def evaluates_own_model(self, is_at_boundary: bool) -> bool:
        """Return whether an evaluation now would use weights that differ from the other sites'."""
        member = self._member()
        if self.shared_model(is_at_boundary) is None:
            return member.has_own_replica or (member.has_peers and not is_at_boundary)
        return member.has_own_replica and not member.job.method.num_syncers

    async def report_evaluation(self, rounds: int, step: int, sums: Sums, *, is_own: bool) -> None:
        """Record and pool a Trainer's evaluation, once in a step."""
        if self._evaluated_step == step:
            return
        inner_steps = self._member().job.method.inner_steps
        within = min(1.0, max(0.0, step / inner_steps - rounds))
        at = AtStep(step, within, span=abs(step - (self._evaluated_step or 0)))
        self._recorded_round, self._evaluated_step = rounds, step
        await self.evaluator.report(rounds, sums, is_own=is_own, at=at)
        await self.evaluator.pool(rounds, step, sums, is_own=is_own)

    async def report_last_evaluation(self, rounds: int, sums: Sums) -> None:
        """Record a Trainer's first evaluation of the run's final model."""
        if self._recorded_round != rounds:
            self._recorded_round = rounds
            await self.evaluator.report(self._member().last_round, sums, is_own=False)
