"""Gives all sites one site's model, such as the best checkpoint that a Trainer has chosen."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from math import inf, isclose
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.comm.context import Round
from gossamer.decoupled.letters import LetterContext
from gossamer.runtime.ending.final_group import FinalGroup, MemberLost
from gossamer.runtime.ending.final_tensors import FEW_VALUES, FinalTensor, share_tensors
from gossamer.training.layout import new_like
from gossamer.training.replica import Replica

# The steps in tags must rise: the final average, `share_first`, `held_zeros`, `share_mean`,
# `share_best`, `find_lost_best`, and `share_mean` again.
_STEPS_OF_FIRST = 1 << 16
_STEPS_OF_MEAN = 1 << 19
_STEPS_OF_BEST = 1 << 20
_STEPS_OF_LOST = _STEPS_OF_BEST + (1 << 18)

Bases = Mapping[str, Callable[[], Tensor]]
"""By a parameter's name, what reads its values in the final model. The others are sent exactly."""


class Best(NamedTuple):
    """The workers whose checkpoints make up the model, and their mean score."""

    workers: list[int]
    score: float


class SavedBest(NamedTuple):
    """A best checkpoint that a site has saved at a step of the run."""

    score: float
    step: int


class BestHistory(NamedTuple):
    """The record of a site's best checkpoints, which outlasts their files.

    Attributes:
        since: the step from which it has compared its checkpoints.
        best: the best of them, if any.
    """

    since: int = 0
    best: SavedBest | None = None


async def share_best(
    ctx: LetterContext, round_: Round, score: float | None, bases: Bases, *, averages: bool = False
) -> Best | None:
    """Give all members the replica with the lowest score; return None if none has a score.

    With data weights each score is of other data, so they get the weighted mean of the replicas.

    Args:
        averages: without data weights too, take the mean of the replicas that have a score.
    """
    group = FinalGroup(ctx, round_, count(_STEPS_OF_BEST))
    choose = partial(_shares, data_weights=ctx.data_weights, averages=averages)
    return await _share(group, score, choose, bases, "last weights" if averages else "best model")


async def find_lost_best(
    ctx: LetterContext, round_: Round, score: float | None, history: BestHistory, model: Best | None
) -> SavedBest | None:
    """Return a checkpoint that was better than the `model`, and for which no offer stands in.

    Sites score slightly different weights. So a checkpoint is not missed if a site that has lost
    nothing took part at its step: that site's offer was compared with the same evaluation.

    Args:
        score, model: as given to `share_best`, and its result.
    """
    own = history.best
    if (
        own
        and score is not None
        and (score <= own.score or isclose(score, own.score, rel_tol=1e-6))
    ):
        own = None
    row = [score is not None, history.since, own is not None, *(own or (0, 0))]
    group = FinalGroup(ctx, round_, count(_STEPS_OF_LOST))
    await group.meet()
    while True:
        with suppress(MemberLost):
            rows = (await group.gather(row)).values()
            break
    whole = [round(since) for offers, since, has_lost, *_ in rows if offers and not has_lost]
    lost = [SavedBest(value, round(step)) for *_, has_lost, value, step in rows if has_lost]
    if model is not None and len(model.workers) == 1:  # a mean's scores are of different data
        lost = [saved for saved in lost if saved.score < model.score]
    return min((saved for saved in lost if saved.step <= min(whole, default=inf)), default=None)


async def share_first(ctx: LetterContext, round_: Round, *, offers: bool) -> None:
    """Give all members the exact replica of the first one that `offers` it, if any does."""
    group = FinalGroup(ctx, round_, count(_STEPS_OF_FIRST))
    score = float(ctx.worker) if offers else None
    await _share(group, score, _shares, {}, "projected weights")


async def share_mean(ctx: LetterContext, round_: Round, *, offers: bool, after_best: bool) -> None:
    """Give all members the mean of the replicas that are offered, as with new running statistics.

    Only the tensors that differ are sent.
    """
    group = FinalGroup(ctx, round_, count(_STEPS_OF_MEAN + after_best * _STEPS_OF_BEST))
    choose = partial(_shares, data_weights=ctx.data_weights, averages=True)
    await _share(group, 0.0 if offers else None, choose, {}, "running statistics")


def _shares(
    scores: Mapping[int, float],
    *,
    data_weights: Sequence[float] | None = None,
    averages: bool = False,
) -> dict[int, float]:
    """Return the weight of each worker whose replica counts."""
    sizes = {w: size for w, size in enumerate(data_weights or ()) if size and w in scores}
    if not sizes:
        chosen = list(scores) if averages else [min(scores, key=scores.__getitem__)]
        sizes = dict.fromkeys(chosen, 1.0)
    return {worker: size / sum(sizes.values()) for worker, size in sizes.items()}


async def _share(
    group: FinalGroup,
    score: float | None,
    choose: Callable[[Mapping[int, float]], dict[int, float]],
    bases: Bases,
    name: str,
) -> Best | None:
    ctx = group.ctx
    await group.meet()
    while True:
        with suppress(MemberLost):
            offers = await group.gather([score is not None, score or 0.0])
            scores = {worker: value for worker, (is_given, value) in offers.items() if is_given}
            if not scores:
                return None
            shares = choose(scores)
            changes = _Changes()
            await share_tensors(group, list(changes.of(ctx.replica, bases)), shares, name)
            await ctx.compute(changes.apply)
            return Best(list(shares), sum(scores[w] * share for w, share in shares.items()))


class _Changes:
    """New values for a replica, which keeps its own until `apply`, in case a source is lost."""

    def __init__(self) -> None:
        self._pairs: list[tuple[Tensor, Tensor]] = []

    def of(self, replica: Replica, bases: Bases) -> Iterator[FinalTensor]:
        """Yield the replica's parameters, and its buffers in pieces, as most are constant."""
        for slot in replica.layout.slots:
            own = replica.parameters[slot.offset : slot.end]
            take = partial(self._note, own)
            yield FinalTensor(slot.shape, own.dtype, own, take, bases.get(slot.name))
        for vector in (replica.buffers, replica.counters):
            dtype = vector.dtype if vector.is_floating_point() else torch.float64
            for start in range(0, len(vector), FEW_VALUES):
                own = vector[start : start + FEW_VALUES]
                yield FinalTensor((len(own),), dtype, own, partial(self._note, own), is_buffer=True)

    def _note(self, own: Tensor, values: Tensor) -> None:
        if not own.is_floating_point():
            values = values.round()
        self._pairs.append((own, new_like(own).copy_(values.to(own.dtype))))

    def apply(self) -> None:
        """Write the new values to the replica."""
        for own, values in self._pairs:
            own.copy_(values)
