"""Measures whether the links can carry a method's exchanges; all members get the same answer."""

from gossamer.comm.collectives import average_survivors, gather_numbers
from gossamer.comm.context import Context, Round
from gossamer.comm.mixing.slice_sizes import NOISE_S, Exchanges, all_reduce_vectors, is_too_slow
from gossamer.comm.slow_links import slices_of
from gossamer.training.layout import gather

_PROBE_SHARES = (1 / 256, 1 / 64, 1 / 16, 1 / 4, 1.0)  # of the model


async def probe_links(
    ctx: Context, round_: Round, *, exchanges: Exchanges, training_s: float
) -> float | None:
    """Return the seconds of an average of the whole model, if the links are too slow; else None.

    Ever larger parts of the model are averaged, until one shows that the links are fast enough, or
    takes clearly longer than the one before. That difference is free of latencies.

    Args:
        training_s: the time of this worker's steps in a round.
    """
    vectors_of_average = all_reduce_vectors(len(round_.members.workers))
    before_s = 0.0
    for step, share in enumerate(_PROBE_SHARES):
        own_s = await _time_average(ctx, round_, share, step)
        round_, (probes_s, trainings_s) = await gather_numbers(
            ctx, round_, "probe_times", (own_s, training_s), step=step
        )
        probe_s = min(probes_s)  # the others have also waited for that worker
        model_s = probe_s / share
        is_clear = step > 0 and probe_s - before_s > NOISE_S
        if is_clear:
            model_s = min(model_s, (probe_s - before_s) / (share - _PROBE_SHARES[step - 1]))
        if not is_too_slow(exchanges, model_s / vectors_of_average, max(trainings_s)):
            return None
        if is_clear:
            break
        before_s = probe_s
    return model_s


async def _time_average(ctx: Context, round_: Round, share: float, step: int) -> float:
    """Return the seconds of an average of a share of the model; 0 if a link has failed.

    Links that fail thus count as fast, and keep their gossip, which tolerates that.
    """
    parameters = ctx.replica.parameters
    values = await ctx.compute(gather, parameters, slices_of(0.0, share, parameters.numel()))
    begun_s = ctx.now()
    survivors = await average_survivors(ctx, round_, "probe", values, step=step, feedback=False)
    return ctx.now() - begun_s if survivors == round_.members.workers else 0.0
