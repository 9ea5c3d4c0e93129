"""Factored Gossip DiLoCo: one average during training, and a smaller one that workers wait for.

Best for    runs without a syncer, on links on which diloco waits long: most of the communication
            overlaps with training. Its preset `GlobalM1` waits least, but learns less in a step,
            which matters in short runs.

Source:     C. Koneputugodage et al., "Factored Gossip DiLoCo: Reducing Blocking Communication in
            DiLoCo", ICML 2026, arXiv:2606.22768v1, main text and appendices A to C, as readers of
            the paper give them. The loop (inner steps start at z, Mix1 of z gives the base x of the
            next outer step) reproduces its published utilisation and consensus bound.

Update      handle = start Mix1(z_i)                     overlapped with the inner steps
            y      = z_i;  y <- InnerOpt(y)              H times, from z_i and not from x_i
            Delta  = z_i - y
            x      = wait(handle)                        blocks only if slower than training
            Delta  = Mix2(Delta)                         blocking
            v      <- mu v + Delta                       local to the worker
            z_i    <- x - lr (Delta + mu v)

Symbols     paper    here                  unit / shape     default  where the default comes from
            H        inner_steps           inner steps      100      the paper's headline setting
            z        state.point           fp32 [P]         -        -
            x        base                  fp32 [P]         -        -
            Delta    delta                 fp32 [P]         -        start minus end: subtracted
            v        state.momentum        fp32 [P]         0        -
            lr       outer_learning_rate   -                0.7      the paper, for every H
            mu       outer_momentum        -                0.9      the paper, for every H
            -        mix1_weight           -                1        1: all the way (the paper)
            -        mix2_subset           tensor names     all      paper: 43 % of its 1.5B Llama
            -        js_threshold          JS distance      none     not published

Departures  Matchings of Mix1 and Mix2 are independent by default, as the paper's consensus bound
            assumes; `matchings = "shared"` pairs the same workers in both. The trigger on the
            Jensen-Shannon distance is reconstructed: the group that is about to mix (the pair, or
            everybody) compares its predictions on a fixed probe batch, and mixes only above the
            threshold, or if the distance is unknown. That of large predictions is estimated from a
            sample. Buffers are averaged at the outer step, not in Mix1. `mix1_weight` below 1 is a
            lazy Mix1, as NoLoCo's; the paper has none. With `train.data_weights` each mix is
            weighted by the shares of its workers' data, and conserves the weighted mean.
            The preset has `merge_every` = "auto": on slow links, averages of slices replace both
            mixes (`comm.slow_links.link_fit`).

Reduces to  diloco     when mix2 = "global", whatever Mix1 is
            local_sgd  when mix1 = mix2 = "global", lr = 1 and mu = 0
            noloco     with alpha = 0, when mix1 = mix2 = "pair", matchings = "shared", mu = 0

Cost        sent per worker and round, in P values: Mix1 global 2 (M-1)/M overlapped, pair 1
            overlapped; Mix2 the same, blocking, times the subset's share; mix_momentum doubles
            Mix1; a trigger adds at most 32 KiB per peer of the group
            extra memory: 2 P (z, v), P for x while training, and P for a partner's vector in Mix2
            (Delta lies where the gradient was); with a codec P more (`gossamer.comm.common`)

Fails       a failed pair keeps its own values; a global mix averages the survivors and those whose
            links failed keep their own (both matrices stay doubly stochastic, so the mean is
            conserved). Nothing is retried. A non-finite outer gradient ends its worker.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import ClassVar, Literal

import torch
from pydantic import Field, model_validator
from torch import Tensor

from gossamer.comm.buffers import synchronise_buffers
from gossamer.comm.collectives import average_survivors
from gossamer.comm.common import average_points
from gossamer.comm.context import Context, MethodState, Round
from gossamer.comm.mixing.data_weights import shares_among
from gossamer.comm.mixing.fragments import select_subset
from gossamer.comm.mixing.matchings import partner_of, random_matching
from gossamer.comm.outer_step import outer_gradient, outer_step
from gossamer.comm.pairs import average_, average_pair, partners_values
from gossamer.comm.predictions import group_js_distance
from gossamer.comm.reuse import reusing_memory
from gossamer.comm.slow_links.slice_average import SliceState
from gossamer.comm.slow_links.slice_sizes import all_reduce_vectors
from gossamer.methods.base import Sends, outer_learning_rate, outer_momentum, state_of
from gossamer.methods.fitted_gossip import FittedGossip
from gossamer.training.layout import ParameterLayout, copy_of, gather, new_like, scatter
from gossamer.training.replica import Replica

Mix = Literal["none", "pair", "global"]


@dataclass(kw_only=True)
class FactoredGossipState(SliceState):
    """z [P], the parameters after the last outer step, and the local outer momentum v [P]."""

    equals_parameters: ClassVar[tuple[str, ...]] = ("point",)

    point: Tensor


def _vectors_in(mix: str, num_members: int) -> float:
    """Return the vectors that a worker sends in a mix of this kind."""
    return {"none": 0.0, "pair": 1.0, "global": all_reduce_vectors(num_members)}[mix]


class FactoredGossip(FittedGossip):
    """Factored Gossip DiLoCo (arXiv:2606.22768)."""

    name: ClassVar[str] = "factored_gossip"
    is_elastic: ClassVar[bool] = True

    mix1: Mix = Field(
        "global",
        description='average of the parameters during the inner steps: "none", "pair" (with one '
        'partner) or "global" (all workers)',
    )
    mix2: Mix = Field(
        "pair",
        description='blocking average of the outer gradients (pseudo-gradients): "none", "pair" '
        '(with one partner) or "global" (all workers)',
    )
    mix2_subset: tuple[str, ...] | None = Field(
        None,
        description="tensors that Mix2 averages, as patterns of their names; if unset: all",
        examples=[["embedding", "layers.0"]],
    )
    matchings: Literal["independent", "shared"] = Field(
        "independent",
        description='partners in Mix1 and Mix2: "shared": the same in both; "independent": drawn '
        "separately",
    )
    mix1_weight: float = Field(
        1.0,
        gt=0,
        le=1,
        description="weight of the average in Mix1: x = (1 - weight) z + weight Mix1(z)",
    )
    mix_momentum: bool = Field(
        False, description="Mix1 also averages the outer momentum (GlobalM1S in the paper)"
    )
    js_threshold: float | None = Field(
        None,
        ge=0,
        le=1,
        description="do Mix2 only where the JS distance between the workers' predictions exceeds "
        "this, or is unknown; if unset: in every round",
        examples=[0.1],
    )
    outer_learning_rate: float = outer_learning_rate()
    outer_momentum: float = outer_momentum()

    @model_validator(mode="after")
    def _no_setting_is_ignored(self) -> FactoredGossip:
        if self.mix2 == "none" and self.mix2_subset is not None:
            raise ValueError('mix2_subset needs mix2 = "pair" or "global", got mix2 = "none"')
        if self.mix2 == "none" and self.js_threshold is not None:
            raise ValueError('js_threshold needs mix2 = "pair" or "global", got mix2 = "none"')
        if self.mix1 == "none" and self.mix1_weight != 1:
            raise ValueError('mix1_weight needs mix1 = "pair" or "global", got mix1 = "none"')
        if self.mix1 == "none" and self.mix_momentum:
            raise ValueError('mix_momentum needs mix1 = "pair" or "global", got mix1 = "none"')
        if self.matchings == "shared" and (self.mix1, self.mix2) != ("pair", "pair"):
            raise ValueError('matchings = "shared" needs mix1 = mix2 = "pair"')
        if self.mix2_subset is not None and not self.mix2_subset:
            raise ValueError('mix2_subset is empty; use mix2 = "none" to mix nothing')
        return self

    def validate_for(self, layout: ParameterLayout, num_workers: int) -> None:
        if self.mix2_subset is not None:
            select_subset(layout, self.mix2_subset)

    def needs_numerics(self) -> str | None:
        if self.js_threshold is None:
            return None
        return "method.js_threshold decides from predictions"

    @property
    def weighs_by_batch(self) -> bool:
        return (self.mix1 if self.mix2 == "none" else self.mix2) == "global"

    @property
    def sends(self) -> Sends:
        return Sends(points=self.mix1 != "none", averages="global" in (self.mix1, self.mix2))

    @property
    def gossips_points(self) -> bool:
        return self.mix1 == "pair"

    @property
    def takes_data_weights(self) -> bool:
        return not self.has_own_loop

    def temporary_vectors(self, num_workers: int) -> float:
        return 2.25

    def sent_vectors(self, num_members: int) -> float:
        overlapped = _vectors_in(self.mix1, num_members) * (2 if self.mix_momentum else 1)
        return overlapped + self._blocking_vectors(num_members)

    def _blocking_vectors(self, num_members: int) -> float:
        return _vectors_in(self.mix2, num_members)

    def reaches_all(self, num_members: int) -> bool:
        return self.mix2 == "global" or num_members <= (2 if self.mix2 == "pair" else 1)

    def init(self, replica: Replica) -> FactoredGossipState:
        start = replica.parameters
        return FactoredGossipState(point=copy_of(start), momentum=new_like(start).zero_())

    async def run(self, ctx: Context, state: MethodState) -> None:
        state = state_of(FactoredGossipState, state)
        fit = self._link_fit(ctx, state)
        with self._reusing_memory(ctx):
            async for round_ in ctx.rounds(state):
                if not await fit.takes_round(round_, state.point):
                    await self._round(ctx, round_, state, has_trained=fit.has_trained)

    async def _round(
        self, ctx: Context, round_: Round, state: FactoredGossipState, *, has_trained: bool = False
    ) -> None:
        async with ctx.task_group() as tasks:
            mix1 = tasks.start(self._mix1(ctx, round_, state))
            if not has_trained:
                await ctx.train(self.inner_steps)
            delta = await outer_gradient(ctx, state.point, just_trained=True)
        state.point = mix1.result()  # x; the next round's x takes the memory of z
        await self._mix2(ctx, round_, delta)
        await outer_step(
            ctx,
            state.point,
            state.momentum,
            delta,
            learning_rate=self.outer_learning_rate,
            momentum=self.outer_momentum,
        )
        await synchronise_buffers(ctx, round_, self._buffer_group(ctx, round_))

    async def _mix1(self, ctx: Context, round_: Round, state: FactoredGossipState) -> Tensor:
        """Return x = Mix1(z), in new memory if it differs; z is kept during training."""
        base = await self._mixed(ctx, round_, state)
        if self.mix1_weight != 1 and base is not state.point:  # a lazy mix: part of the way
            await ctx.compute(torch.lerp, state.point, base, self.mix1_weight, out=base)
        if self.mix_momentum:
            await self._mix(ctx, round_, "mix1_momentum", self.mix1, state.momentum)
        return base

    async def _mixed(self, ctx: Context, round_: Round, state: FactoredGossipState) -> Tensor:
        """Return Mix1(z) with full weight; z itself if there is nobody to mix with."""
        point = state.point
        if self.mix1 == "global":
            return await average_points(ctx, round_, "mix1", point, state)
        partner = self._partner(ctx, round_, "mix1") if self.mix1 == "pair" else None
        if partner is None:
            return point
        theirs = await partners_values(
            ctx, round_, "mix1", point, partner, origin=ctx.encoding.origin
        )
        if theirs is None:
            return point
        shares = shares_among(ctx.data_weights, (partner, ctx.worker))
        await ctx.compute(average_, theirs, point, shares)
        return theirs

    async def _mix2(self, ctx: Context, round_: Round, delta: Tensor) -> None:
        """Delta <- Mix2(Delta), on the subset, where the trigger allows it."""
        if self.mix2 == "none" or not await self._triggered(ctx, round_):
            return
        if self.mix2_subset is None:
            await self._mix(ctx, round_, "mix2", self.mix2, delta)
            return
        slices = select_subset(ctx.replica.layout, self.mix2_subset)
        subset = await ctx.compute(gather, delta, slices)
        await self._mix(ctx, round_, "mix2", self.mix2, subset)
        await ctx.compute(scatter, delta, slices, subset)

    async def _mix(self, ctx: Context, round_: Round, kind: str, mix: Mix, values: Tensor) -> None:
        """Mix `values` in place with the members that `mix` names."""
        if mix == "global":
            # The momentum decays, and so does its encoding error.
            await average_survivors(ctx, round_, kind, values, feedback=kind == "mix2")
        elif mix == "pair":
            await average_pair(ctx, round_, kind, values, self._partner(ctx, round_, kind))

    def _partner(self, ctx: Context, round_: Round, kind: str) -> int | None:
        """Return this worker's peer in the round's random matching."""
        stream = "mix2" if kind == "mix2" and self.matchings == "independent" else "mix1"
        matching = random_matching(ctx.seed, round_.index, round_.members.workers, stream)
        return partner_of(ctx.worker, matching)

    async def _triggered(self, ctx: Context, round_: Round) -> bool:
        """Return whether the workers disagree enough for Mix2 to be worth its cost."""
        if self.js_threshold is None:
            return True
        if self.mix2 == "global":
            group = round_.members.workers
        else:
            partner = self._partner(ctx, round_, "mix2")
            group = tuple(sorted({ctx.worker, partner})) if partner is not None else (ctx.worker,)
        distance = await group_js_distance(ctx, round_, group)
        if math.isfinite(distance):  # else it is unknown, and the group mixes
            ctx.record("trigger_js_distance", distance)
        ctx.record("mix2_runs", float(distance > self.js_threshold))
        return distance > self.js_threshold

    def _buffer_group(self, ctx: Context, round_: Round) -> tuple[int, ...]:
        """Return the workers that average buffers: those of Mix2, or of Mix1 without a Mix2."""
        mix, kind = (self.mix2, "mix2") if self.mix2 != "none" else (self.mix1, "mix1")
        if mix == "global":
            return round_.members.workers
        partner = self._partner(ctx, round_, kind) if mix == "pair" else None
        return (ctx.worker,) if partner is None else tuple(sorted((ctx.worker, partner)))

    @contextmanager
    def _reusing_memory(self, ctx: Context) -> Iterator[None]:
        """Keep the memory of x, of Delta's subset and of partners' payloads between rounds."""
        numel = None
        if self.mix2_subset is not None:
            slices = select_subset(ctx.replica.layout, self.mix2_subset)
            numel = sum(piece.stop - piece.start for piece in slices)
        # Without a codec x is written over the partner's payload.
        has_payload = self.mix1 == "pair" and self.compresses
        with (
            reusing_memory(ctx, "mix1", peers=has_payload, vectors=self.mix1 != "none"),
            reusing_memory(
                ctx, "mix2", peers=self.mix2 == "pair", vectors=numel is not None, numel=numel
            ),
        ):
            yield
