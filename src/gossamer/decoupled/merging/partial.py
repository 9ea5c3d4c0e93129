"""A partial merge of one *tile*: a matrix, a part of a large one, or some thin tensors.

With k the slice whose turn it is, a matrix x travels as

    C(x) = F(x) + ternary(slice k of x - F(x))

F is a low-rank product of ternary factors (`gossamer.comm.codec.partial.factors`). Vectors, and
matrices of up to 64 rows or columns, are *thin*: they have no factors, and their slice is all of
them.

A value that no site has changed does not change: F leaves out a *mask*. An answer's mask covers the
values that are unchanged now, and that the learner's previous answer has covered. An update's mask
covers those that all its answers do. So the masks of most matrices are soon empty.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.comm.codec.kernels import Runs
from gossamer.comm.codec.partial.formats import TileCodec, TileKind
from gossamer.comm.codec.partial.mask_search import common_mask
from gossamer.comm.codec.partial.masks import NOTHING
from gossamer.comm.codec.partial.tile_values import (
    TileBatch,
    TileMasks,
    TileValues,
    add_products,
    encode_batches,
    prepare_slices,
    take_sent,
)
from gossamer.decoupled.merging.outer_step import Coefficients
from gossamer.decoupled.merging.plan import MergePlan
from gossamer.decoupled.merging.relearning import Overlap
from gossamer.training.layout import as_one_piece


class TileState(NamedTuple):
    """A syncer's Theta, v and e of one tile, and its codec in this merge.

    Args:
        has_weights: false while `weights` are placeholders; no answer's mask then refers to them.
    """

    codec: TileCodec
    weights: Tensor
    momentum: Runs
    error: Tensor
    has_weights: bool = True

    def base(self, index: int) -> Tensor:
        """Return the weights, as the `Bases` of a batch of this one tile."""
        return self.weights


class TileAnswer(NamedTuple):
    """A tile's bytes and mask in a site's answer."""

    body: Tensor
    mask: bytes


class MergedTile(NamedTuple):
    """The results of `merge_tile`: the update's bytes and mask, and the overlap of a matrix."""

    body: Tensor
    mask: bytes
    overlap: Overlap | None


def merge_tile(
    state: TileState,
    answers: Sequence[TileAnswer],
    shares: Sequence[float],
    plan: MergePlan,
    scratch: tuple[Tensor, Tensor],
) -> MergedTile:
    """Merge a tile's answers into the syncer's state, and return its part of the update.

    With the means F of the answers' factors and S of their slices:

        e += F
        on the slice:  e += the outer step of S and v
        u = C(e);  e -= u;  Theta -= u

    Args:
        shares: the answers' weights, which sum to 1.
        scratch: two fp32 vectors of the tile's size.
    """
    codec = state.codec
    outer = plan.step
    masks = [answer.mask for answer in answers]
    decoded = {mask: TileMasks(codec, [mask]) for mask in dict.fromkeys(masks)}
    given = [TileBatch(codec, body.unsqueeze(0), decoded[mask]) for body, mask in answers]
    step, sent = scratch
    step.copy_(state.error)

    if codec.rank:
        _add_factors(state, given, masks, [outer.plain_rate * share for share in shares], scratch)

    mean = _mean_of_slices(given, shares)
    of_slice = outer.coefficients
    if codec.tile.kind == TileKind.THIN:  # it is in each merge, and so merged frequently
        of_slice = Coefficients(outer.plain_rate)
    _add_slice(step, codec.dense, mean, of_slice, state.momentum)
    overlap = Overlap.of(state.error[codec.dense], mean) if codec.rank else None

    # Without weights any answer's mask serves: it covers at least what no site has changed.
    mask = common_mask(codec, masks, state.weights) if state.has_weights else min(masks, key=len)
    own_masks = decoded.get(mask) or TileMasks(codec, [mask])
    (update,) = encode_batches([TileValues(codec, step.unsqueeze(0), own_masks, state.base)])
    update.decode(slice(0, len(step)), state.base, sent.unsqueeze(0))
    take_sent(state.weights, state.error, step, sent)
    return MergedTile(update.body[0], mask, overlap)


def _add_factors(
    state: TileState,
    answers: Sequence[TileBatch],
    masks: Sequence[bytes],
    rates: Sequence[float],
    scratch: tuple[Tensor, Tensor],
) -> None:
    """Add the answers' products to the first scratch vector; one pass for all with equal masks."""
    alike = defaultdict[bytes, list[tuple[TileBatch, float]]](list)
    for answer, mask, rate in zip(answers, masks, rates, strict=True):
        alike[NOTHING if answer.masks.has_only_lines else mask].append((answer, rate))
    step, room = (vector.unsqueeze(0) for vector in scratch)
    for group in alike.values():
        batches, own_rates = zip(*group, strict=True)
        add_products(batches, own_rates, state.base, step, room)


def _mean_of_slices(answers: Sequence[TileBatch], shares: Sequence[float]) -> Tensor:
    prepare_slices(answers)
    mean = torch.zeros_like(answers[0].dense_values[0])
    for answer, share in zip(answers, shares, strict=True):
        mean.add_(answer.dense_values[0], alpha=share)
    return mean


def _add_slice(
    step: Tensor, dense: slice, mean: Tensor, coefficients: Coefficients, momentum: Runs
) -> None:
    step[dense].add_(mean, alpha=coefficients.rate)
    if coefficients.uses_momentum:
        with as_one_piece(momentum) as values:
            values[dense].mul_(coefficients.decay).add_(mean, alpha=coefficients.intake)
            step[dense].add_(values[dense], alpha=coefficients.momentum_rate)
