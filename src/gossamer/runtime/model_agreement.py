"""The final average: the one model that all workers hold after their last rounds.

With the default method it is the syncers' last global weights, plus any steps that no merge has
taken. With the others it is the mean of the workers' weights, without the spoilt ones.

This is the end of a run in both runtimes. It follows the last checkpoint, which keeps each worker's
own weights for a longer run, and it is on no tape.
"""

from collections.abc import Callable, Sequence

from gossamer.comm.context import MethodState
from gossamer.decoupled.learner import LearnerState
from gossamer.errors import Interrupted
from gossamer.methods.base import Method, state_of
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.membership.protocol import View
from gossamer.runtime.syncer_link import syncers_of
from gossamer.runtime.transfer.final_average import average_replicas
from gossamer.runtime.transfer.final_weights import FinalUpdates


async def agree_on_model(
    ctx: WorkerContext,
    method: Method,
    state: MethodState,
    *,
    view: Callable[[], View],
    still_training: Callable[[], Sequence[int]],
    is_spoilt: bool,
) -> tuple[int, ...]:
    """Give this worker the run's model, and return the workers whose work is all in it.

    Args:
        still_training: returns the learners to wait for; a change has to wake `ctx.mail`.
        is_spoilt: see `average_replicas`.

    Raises `Interrupted` if the worker is stopped or drained while it waits.
    """
    ctx.recorder = None
    layout, updates, seen = ctx.replica.layout, None, 0
    if method.starts_from_syncers(ctx.num_workers):
        fragments = method.lent_fragments(layout)
        updates = FinalUpdates(ctx, state_of(LearnerState, state), fragments, method.inner_steps)
    while ctx.syncers and still_training():
        if ctx.worker in view().leaving:
            raise Interrupted("shut down gracefully after its last round, before the final average")
        if updates is not None:
            await updates.apply_updates()
        with ctx.progress.waiting_for_letter():  # which holds nobody up, however long it takes
            seen = await ctx.mail(seen)
    began_s = ctx.now()
    if updates is not None:
        await updates.fetch_stale(syncers_of(ctx, method))
    ctx.end_method()
    last = ctx.planned_round(ctx.num_rounds)
    anchored = method.anchored(state, layout, ctx.num_workers)
    workers = await average_replicas(
        ctx, last, is_spoilt, ctx.spec.num_peers, anchored, state=state
    )
    ctx.record("final_model_s", ctx.now() - began_s)
    return workers
