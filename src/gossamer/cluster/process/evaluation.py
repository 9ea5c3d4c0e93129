"""A run needs its held-out loss and its replicas' divergence, though no process has all replicas.

So each worker measures between rounds, and sends the coordinator its held-out sums and a *sketch*:
a small sample of its parameters and predictions. The coordinator combines those of all sites.

`Measurements` decides after which rounds a worker evaluates, and which weights. `Evaluator`
computes and sends the results.
"""

import asyncio
import math
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol, runtime_checkable

from torch import Tensor

from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.job import StepEngine
from gossamer.cluster.process.member import Member, ends_with_average
from gossamer.cluster.process.saving.checkpointer import Checkpointer
from gossamer.cluster.process.trainer import ProcessProgress
from gossamer.comm.context import MethodState
from gossamer.core.metrics import NAMES_MAX, is_name
from gossamer.core.tensors.values import is_finite
from gossamer.decoupled.anchored_average import Anchored
from gossamer.events import HeldOut
from gossamer.notices import notify
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.measure.consensus import POSITIONS, sketch_parameters, sketch_predictions
from gossamer.runtime.measure.pooled import Sums
from gossamer.runtime.membership.protocol import Entry, HeldOutLoss
from gossamer.training.engine import Engine
from gossamer.training.replica import EARLY_STEPS, Replica

EVALUATION_S = 3600.0  # how long peers wait for an evaluation; `Run.busy` can extend it
DELIVERY_S = 1.0  # how long training waits while an evaluation is sent to the coordinator
_LAST_POOLED_S = 10.0  # how long a finished site waits for the other sites' evaluations


class AtStep(NamedTuple):
    """The place in a run of a Trainer's evaluation; see `HeldOut`."""

    step: int
    within: float
    span: int


@runtime_checkable
class EvaluatingEngine(Protocol):
    """A training engine whose model is evaluated by functions that the user supplies."""

    def held_out(self) -> Sums | None:
        """Run the user's evaluation, and return (sum, count) by metric; None if there is none."""

    def probe(self, positions_max: int) -> Tensor | None:
        """Return the model's log-probabilities on a fixed batch, for comparing workers' models.

        None if the user has supplied no function for that.
        """


def report_held_out(
    emit: Callable[[str, dict[str, Any]], None],
    round_index: int,
    sums: Sums,
    *,
    is_own: bool,
    data_weights: Sequence[float] | None = None,
    at: AtStep | None = None,
) -> bool:
    """Emit a "held_out" event with a round's evaluation metrics, and return whether it was sent.

    Non-finite metrics are left out with a warning. If the loss is not finite, nothing is sent.

    Args:
        is_own: the evaluated model is this site's own replica, which differs from other sites'.
    """
    finite = {}
    for name, pair in sums.items():
        if math.isfinite(pair[0]):
            finite[name] = list(pair)
            continue
        notify("held_out_not_finite", f"the held-out {name} of round {round_index} is {pair[0]}")
        if name == "loss":
            return False
    loss_sum, count = finite.pop("loss", (0.0, 0.0))
    fields = HeldOut(round=round_index, loss_sum=loss_sum, count=count, replica=is_own)
    if finite:
        fields["metrics"] = finite
    if data_weights is not None:
        fields["data_weights"] = list(data_weights)
    emit("held_out", dict(fields) | ({} if at is None else at._asdict()))
    return True


@dataclass(eq=False)
class Evaluator:
    """Evaluates one worker's model between rounds, and sends the results to the coordinator.

    The work runs in the training thread, and the other workers are told to wait for it.

    Attributes:
        pooled: the results of `pool` so far; replaced whole, as a program's thread reads it.
    """

    engine: StepEngine
    replica: Replica
    thread: Executor
    progress: ProcessProgress
    client: Client
    emit: Callable[[str, dict[str, Any]], None]
    data_weights: Sequence[float] | None = None
    pooled: tuple[HeldOutLoss, ...] = ()
    _awaited: tuple[int, bool] | None = None
    _sending: set[asyncio.Task[None]] = field(default_factory=set)
    _evaluated: tuple[int, bool, bool] | None = None
    _of_shared: tuple[int, Sums] | None = None  # the newest result, if it is of a shared model
    _sketched: int | None = None
    _has_sent_losses: bool = False

    async def evaluate(
        self, round_index: int, *, is_own: bool, shared: Tensor | None = None
    ) -> None:
        """Compute and report the held-out loss, at most once per round and model.

        Args:
            is_own: other sites evaluate a different model.
            shared: parameters to evaluate instead of the replica's.
        """
        if self._evaluated == (round_index, is_own, shared is None):
            return
        self._evaluated = round_index, is_own, shared is None
        if sums := await self._announced(lambda: self._held_out(shared)):
            self._of_shared = None if shared is None else (round_index, sums)
            await self.report(round_index, sums, is_own=is_own)
            if not isinstance(self.engine, Engine):  # a recipe has no early stopping
                await self.pool(round_index, self.replica.steps_completed, sums, is_own=is_own)

    async def precede_final(self, round_index: int) -> None:
        """Keep a result of this round from passing for the final model's, as the run ends early."""
        if self._of_shared is not None and self._of_shared[0] == round_index:
            await self.report(*self._of_shared, is_own=True)

    async def pool(self, round_index: int, step: int, sums: Sums, *, is_own: bool) -> None:
        """Have an evaluation pooled for early stopping, and wait briefly for the answer."""
        finite = {
            name: (float(total), float(count))
            for name, (total, count) in sums.items()
            if math.isfinite(total)
        }
        fields: dict[str, Any] = {
            "round": round_index,
            "step": step,
            "sums": finite,
            "replica": is_own,
        }
        if self.data_weights is not None:
            fields["data_weights"] = list(self.data_weights)

        async def send() -> None:
            new = await self.client.pool_evaluation(fields)
            self.pooled += new

        if self.client.connected:
            task = asyncio.create_task(send())
            self._sending.add(task)
            task.add_done_callback(self._sending.discard)
            await asyncio.wait([task], timeout=DELIVERY_S)

    async def report(
        self, round_index: int, sums: Sums, *, is_own: bool, at: AtStep | None = None
    ) -> None:
        """Send evaluation results to the coordinator at once, instead of with the next events.

        The last site to send its results thus gets the result pooled over all sites in the reply.
        """
        is_sent = report_held_out(
            self.emit, round_index, sums, is_own=is_own, data_weights=self.data_weights, at=at
        )
        self.progress.count()
        await self.client.send_events(DELIVERY_S)
        self._awaited = (round_index, is_own) if is_sent and at is None else None

    async def await_pooled(self) -> None:
        """Wait briefly until the coordinator has combined all sites' latest evaluations.

        The user's program may read the combined result afterwards.
        """
        client = self.client
        with suppress(TimeoutError):
            async with asyncio.timeout(_LAST_POOLED_S):
                while self._awaited is not None and client.connected:
                    index, is_own = self._awaited
                    if any(e.round >= index and e.replica <= is_own for e in client.held_out):
                        return
                    self.progress.count()
                    await asyncio.sleep(0.05)
                    await client.send_events(DELIVERY_S, always=True)

    async def sketch(self, round_index: int) -> None:
        """Send the coordinator a small sample of the parameters and predictions, once per round.

        The coordinator compares the workers' samples. Sending happens in the background, as the
        coordinator may be unreachable.
        """
        if self._sketched == round_index:
            return
        self._sketched = round_index
        parameters, probs = await self._announced(self._sketches)
        if is_finite(parameters) and self.client.connected:
            rows = probs.tolist() if probs is not None and is_finite(probs) else []
            task = asyncio.create_task(self.client.sketch(round_index, parameters.tolist(), rows))
            self._sending.add(task)
            task.add_done_callback(self._sending.discard)

    def compare_losses(self, advise: Callable[[Sequence[str]], None]) -> None:
        """Send the first steps' training losses to the coordinator, to compare with other sites'.

        This happens once, in the background. `advise` is called with the lines of the reply.
        """
        early = self.replica.early_losses
        if self._has_sent_losses or len(early) < EARLY_STEPS or not self.client.connected:
            return
        self._has_sent_losses = True
        losses = [float(loss) for loss in early]

        async def send() -> None:
            advise(await self.client.compare_losses(losses))

        if all(map(math.isfinite, losses)):
            task = asyncio.create_task(send())
            self._sending.add(task)
            task.add_done_callback(self._sending.discard)

    async def finish(self) -> None:
        """Wait until the background sends to the coordinator (model samples, losses) end."""
        await asyncio.gather(*self._sending)

    async def _announced[R](self, work: Callable[[], R]) -> R:
        """Run `work` in the training thread, and tell the other workers to wait for it."""
        with self.progress.busy("evaluation", EVALUATION_S):
            result = await asyncio.get_running_loop().run_in_executor(self.thread, work)
            self.progress.count()
        return result

    def _held_out(self, shared: Tensor | None) -> Sums | None:
        engine, replica = self.engine, self.replica
        if isinstance(engine, Engine):  # without data weights all sites have the same batches
            parameters = replica.parameters if shared is None else shared
            vectors = engine.renewed(parameters, replica.buffers, replica.counters, replica.worker)
            report = engine.evaluate(*vectors, replica.worker)
            named = [item for item in report.metrics.items() if is_name(item[0])][:NAMES_MAX]
            return {name: (value, 1) for name, value in (*named, ("loss", report.loss))}
        return engine.held_out() if isinstance(engine, EvaluatingEngine) else None

    def _sketches(self) -> tuple[Tensor, Tensor | None]:
        engine, replica = self.engine, self.replica
        log_probs = engine.probe(POSITIONS) if isinstance(engine, EvaluatingEngine) else None
        if isinstance(engine, Engine) and engine.predicts:
            log_probs = engine.predict(
                replica.parameters, replica.buffers, replica.counters, POSITIONS
            )
        probs = None if log_probs is None else sketch_predictions(log_probs)
        return sketch_parameters(replica.parameters), probs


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
