"""Rounds that fit the links: `merge_every = "auto"` of Factored Gossip and GASLoC.

The first rounds train, and then probe the links; all members get the same answer. If the method's
own exchanges reach a loss sooner on these, it does them, with the same results as without the
probe. Otherwise every further round averages a slice of the model during its training
(`slice_average`). The slices cycle through the model, and their size follows the time that the last
one took.

Later rounds are not probed: that needs all workers, which gossip must not wait for.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple, Protocol

from torch import Tensor

from gossamer.comm.buffers import synchronise_buffers
from gossamer.comm.codec import PLAIN, codec_of
from gossamer.comm.coding import AS_IS
from gossamer.comm.collectives import all_reduce_until_complete, average_survivors, gather_numbers
from gossamer.comm.context import Context, Round
from gossamer.comm.slow_links.slice_average import SliceAverage, SliceState
from gossamer.comm.slow_links.slice_sizes import (
    NOISE_S,
    SLICE_CODEC,
    Exchanges,
    all_reduce_vectors,
    fitting_share,
    is_too_slow,
)
from gossamer.comm.slow_links.stragglers import slices_of
from gossamer.core.metrics import EFFECTIVE_STEPS, SLICE_TIMES
from gossamer.notices import notify
from gossamer.outer.rule import OuterValues
from gossamer.training.layout import copy_of, gather

_PROBE_SHARES = (1 / 256, 1 / 64, 1 / 16, 1 / 4, 1.0)  # of the model
PROBED_ROUNDS = 2  # the first one's training may be slow, as when it compiles the model
_GROWTH_MAX = 1.5  # of a slice over the last: one long round, as with an evaluation, says little


async def _probe_links(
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


class SliceRule(Protocol):
    """The outer optimizer of slices, by the steps between two averages of a value."""

    def outer_values(self, steps: float) -> OuterValues:
        """Return the outer learning rate and momentum."""

    def inner_share(self, steps: float) -> float:
        """Return the factor of the inner learning rate."""


class SliceRecord(NamedTuple):
    """A worker's record of the last slice; for the times see `fitting_share`.

    Args:
        end, share: where it ended, and its size, as fractions of the model; equal on all workers.
    """

    end: float
    share: float
    model_s: float
    training_s: float
    latency_s: float


class LinkFit:
    """Does a worker's rounds in place of its method, if the links are too slow for that.

    Args:
        exchanges: returns the method's own in a round of so many members; None: the
            method does all its rounds itself.
        rule: returns the outer optimizer for the run's present size.

    Attributes:
        has_trained: the inner steps of the round that `takes_round` has left are done already.
    """

    def __init__(
        self,
        ctx: Context,
        state: SliceState,
        inner_steps: int,
        exchanges: Callable[[int], Exchanges] | None,
        *,
        rule: Callable[[], SliceRule],
    ) -> None:
        self._ctx = ctx
        self._state = state
        self._inner_steps = inner_steps
        self._exchanges = exchanges
        self._rule = rule
        self.has_trained = False

    async def takes_round(self, round_: Round, point: Tensor) -> bool:
        """Do a round and return True, or leave it to the method.

        Args:
            point: equals the parameters at every boundary.
        """
        state = self._state
        self.has_trained = False
        if self._exchanges is None:
            if state.global_weights is not None:  # the run was resumed with other settings
                await self._switch_to(None)
            return False
        num_members = len(round_.members.workers)
        if state.global_weights is not None:
            await self._slice_round(round_, point)
        elif state.probed_rounds < PROBED_ROUNDS and num_members > 1:
            await self._probed_round(round_, point, self._exchanges(num_members))
        if state.global_weights is None:
            return False
        await self._ctx.compute(point.copy_, self._ctx.replica.parameters)
        return True

    async def _train(self, point: Tensor) -> float:
        """Do the inner steps, and return their seconds."""
        begun_s = self._ctx.now()
        await self._ctx.train(self._inner_steps, base=point)
        self.has_trained = True
        return self._ctx.now() - begun_s

    async def _probed_round(self, round_: Round, point: Tensor, exchanges: Exchanges) -> None:
        ctx = self._ctx
        training_s = await self._train(point)
        average_s = await _probe_links(ctx, round_, exchanges=exchanges, training_s=training_s)
        self._state.probed_rounds += 1
        if average_s is None:
            return
        weights = await ctx.compute(copy_of, point)
        if round_.index:  # the workers have moved apart
            again = partial(weights.copy_, point)
            await all_reduce_until_complete(
                ctx, round_, "global_weights", weights, coding=AS_IS, again=again
            )
        await self._switch_to(weights)
        model_s = average_s * _num_bytes(SLICE_CODEC, point) / _num_bytes(ctx.encoding.codec, point)
        self._state.last_slice = [*SliceRecord(0.0, 1.0, model_s, training_s, 0.0)]
        if ctx.worker == round_.members.workers[0]:
            self._announce(fitting_share(model_s=model_s, training_s=training_s))

    async def _switch_to(self, global_weights: Tensor | None) -> None:
        """Begin or end the slices; neither kind of round can use what the other has kept."""
        state = self._state
        state.global_weights = global_weights
        state.residuals.clear()
        await self._ctx.compute(state.momentum.zero_)

    def _announce(self, share: float) -> None:
        notify(
            "slice_averages",
            f"the links are too slow for this method's exchanges every {self._inner_steps} steps. "
            f"An all-reduce of slices replaces them, during training and as {SLICE_CODEC}: it "
            f"averages each weight about every {self._inner_steps / share:.0f} steps. With "
            f'merge_every = "round" the workers would wait for the method\'s own exchanges',
        )

    async def _slice_round(self, round_: Round, point: Tensor) -> None:
        ctx = self._ctx
        last = SliceRecord(*self._state.last_slice)
        rule = self._rule()
        ctx.replica.inner_share = rule.inner_share(self._inner_steps / last.share)
        async with ctx.task_group() as tasks:
            exchange = tasks.start(self._exchange(round_, point, last))
            training_s = await self._train(point)
        round_, average, record = exchange.result()
        interval = self._inner_steps / record.share
        await ctx.compute(average.apply, rule.outer_values(interval))
        ctx.record(EFFECTIVE_STEPS, interval)
        self._state.last_slice = [*record._replace(training_s=training_s)]
        await synchronise_buffers(ctx, round_, round_.members.workers)

    async def _exchange(
        self, round_: Round, point: Tensor, last: SliceRecord
    ) -> tuple[Round, SliceAverage, SliceRecord]:
        """Agree on the next slice, and average it; return the round with the members left."""
        ctx = self._ctx
        begun_s = ctx.now()
        times = last.model_s, last.training_s, last.latency_s
        round_, (models_s, trainings_s, latencies_s) = await gather_numbers(
            ctx, round_, SLICE_TIMES, times
        )
        agreed_s = ctx.now()
        # All wait for the slowest worker, whose own latency alone has no such wait in it.
        fitting = fitting_share(
            model_s=max(models_s), training_s=max(trainings_s), latency_s=min(latencies_s)
        )
        share = min(fitting, _GROWTH_MAX * last.share)
        average = SliceAverage(ctx, self._state, slices_of(last.end, share, point.numel()))
        round_ = await average.exchange(round_, point)
        record = last._replace(
            end=(last.end + share) % 1,
            share=share,
            model_s=(ctx.now() - agreed_s) / share,
            latency_s=agreed_s - begun_s,
        )
        return round_, average, record


def _num_bytes(codec: str, vector: Tensor) -> int:
    if codec == PLAIN:
        return vector.numel() * vector.dtype.itemsize
    return codec_of(codec).num_bytes(vector.numel())
