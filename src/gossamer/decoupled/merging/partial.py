"""A partial merge of one *tile*: a matrix, a part of a large one, or some thin tensors.

With k the slice whose turn it is, a matrix x travels as

    C(x) = F(x) + ternary(slice k of x - F(x))

F is a low-rank product of ternary factors (`gossamer.codec.factor_fit`). Vectors, and matrices of
up to 64 rows or columns, are *thin*: they have no factors, and their slice is all of them.

A value that no site has changed does not change: F leaves out a *mask*. An answer's mask covers the
values that are unchanged now, and that the learner's previous answer has covered. An update's mask
covers those that all its answers do. So the masks of most matrices are soon empty.
"""

from collections.abc import Sequence
from dataclasses import replace
from itertools import compress
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.codec.kernels import Runs
from gossamer.codec.masks import NOTHING
from gossamer.codec.tile_passes import take_sent
from gossamer.codec.tile_values import TilePayload, add_products
from gossamer.codec.tiles import TileKind
from gossamer.decoupled.merging.outer_step import Coefficients
from gossamer.decoupled.merging.plan import MergePlan
from gossamer.decoupled.merging.relearning import Overlap
from gossamer.training.layout import as_one_piece, in_one_piece


class TileState(NamedTuple):
    """A syncer's Theta, v and e of one tile.

    Args:
        has_weights: false while `weights` are placeholders; no answer's mask then refers to them.
    """

    weights: Tensor
    momentum: Runs
    error: Tensor
    has_weights: bool = True


class MergedTile(NamedTuple):
    """The results of `merge_tile`: the update's mask, and the overlap if one is measured."""

    mask: bytes
    overlap: Overlap | None


def encode_tile(earlier: TilePayload, base: Runs, change: Tensor) -> bytes:
    """Write a site's answer C(`change`) to a payload, and return its mask.

    Args:
        earlier: the payload to write, with the mask of the previous answer.
        base: the global weights, which only a mask needs.
    """
    answer = earlier
    free = None
    if earlier.mask != NOTHING:
        weights = in_one_piece(base)
        answer = replace(earlier, mask=earlier.codec.mask_for([earlier.mask], weights, change))
        free = answer.free_values(weights)
    answer.encode(change, free)
    return answer.mask


def merge_tile(
    state: TileState,
    answers: Sequence[TilePayload],
    shares: Sequence[float],
    plan: MergePlan,
    *,
    body: Tensor,
    scratch: tuple[Tensor, Tensor],
) -> MergedTile:
    """Merge a tile's answers into the syncer's state, and write the update's bytes to `body`.

    With the means F of the answers' factors and S of their slices:

        e += F
        on the slice:  e += the outer step of S and v
        u = C(e);  e -= u;  Theta -= u

    Args:
        shares: the answers' weights, which sum to 1.
        scratch: two fp32 vectors of the tile's size.
    """
    codec = answers[0].codec
    outer = plan.step
    step, sent = scratch
    step.copy_(state.error)

    rates = [outer.plain_rate * share for share in shares]
    free_by_mask = _add_factors(step, answers, rates, state.weights)

    mean = _mean_of_slices(answers, shares)
    of_slice = outer.coefficients
    if codec.tile.kind == TileKind.THIN:  # it is in each merge, and so merged frequently
        of_slice = Coefficients(outer.plain_rate)
    _add_slice(step, codec.dense, mean, of_slice, state.momentum)

    overlap = Overlap.of(state.error[codec.dense], mean) if codec.rank else None

    update = TilePayload(codec, body, _common_mask(answers, state))
    if update.mask not in free_by_mask:
        free_by_mask[update.mask] = update.free_values(state.weights)
    free = free_by_mask[update.mask]
    update.encode(step, free)
    update.decode(slice(0, len(step)), free, sent)
    take_sent(state.weights, state.error, step, sent)
    return MergedTile(update.mask, overlap)


def _add_factors(
    step: Tensor, answers: Sequence[TilePayload], rates: Sequence[float], weights: Tensor
) -> dict[bytes, Tensor | None]:
    """Add the answers' products to a tile's step, and return the `free_values` used, by mask."""
    masks = [answer.mask if answer.masks_values else NOTHING for answer in answers]
    free = {}
    for mask in dict.fromkeys(masks):  # answers with the same mask take one pass
        is_alike = [own == mask for own in masks]
        alike = list(compress(answers, is_alike))
        free[mask] = alike[0].free_values(weights)
        add_products(alike, list(compress(rates, is_alike)), free[mask], step)
    return free


def _mean_of_slices(answers: Sequence[TilePayload], shares: Sequence[float]) -> Tensor:
    mean = torch.zeros_like(answers[0].dense_values)
    for answer, share in zip(answers, shares, strict=True):
        mean.add_(answer.dense_values, alpha=share)
    return mean


def _add_slice(
    step: Tensor, dense: slice, mean: Tensor, coefficients: Coefficients, momentum: Runs
) -> None:
    step[dense].add_(mean, alpha=coefficients.rate)
    if coefficients.uses_momentum:
        with as_one_piece(momentum) as values:
            values[dense].mul_(coefficients.decay).add_(mean, alpha=coefficients.intake)
            step[dense].add_(values[dense], alpha=coefficients.momentum_rate)


def _common_mask(answers: Sequence[TilePayload], state: TileState) -> bytes:
    """Return a mask of the values that no site has changed."""
    masks = [answer.mask for answer in answers]
    if not state.has_weights:  # any answer's mask covers at least those
        return min(masks, key=len)
    return answers[0].codec.mask_for(masks, state.weights)
