"""The arithmetic of a merge with partial payloads (`gossamer.codec.partial`), tile by tile.

A learner's three passes are those of `gossamer.comm.syncers.answers`. They need memory for one
tile, and the syncer's pass for two on each thread. In a site each tile is the work of one rank, so
payloads do not depend on the number of ranks.

A value that no site has changed does not change. An answer's masks cover the values that are
unchanged now, and that the learner's previous answer has covered. An update's masks cover those
that all its answers do. So the masks of most matrices are soon empty, and then cost nothing.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from itertools import compress
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from gossamer.codec.kernels import Runs
from gossamer.codec.masks import EVERYTHING, NOTHING, needs_weights
from gossamer.codec.partial import (
    PartialCodec,
    PartialFormat,
    TileCodec,
    masks_in,
    tensor_of_masks,
    with_masks,
)
from gossamer.codec.tiles import Tile, TileKind, tiles_of
from gossamer.comm.checks import checksum
from gossamer.comm.syncers.answers import memory_for_update, placement_of
from gossamer.comm.syncers.outer_step import Coefficients, OuterStep
from gossamer.comm.syncers.relearning import Relearning
from gossamer.errors import EncodingError, PayloadCorrupt
from gossamer.mixing.fragments import Fragment
from gossamer.sharding import (
    LocalShard,
    Placement,
    ShardedTensor,
    ShardGroup,
    borrowed,
    gathered,
    moves_values,
    on_ranks,
    placed,
)
from gossamer.sharding.borrowing import split_runs
from gossamer.training.layout import blocks_of, in_one_piece, new_like, views_of
from gossamer.utils.cores import on_threads, thread_shares
from gossamer.utils.heartbeat import beat
from gossamer.utils.tensors import as_one_call

_GOLDEN_RATIO = 0.618
_MASKS = "masks."  # in `residuals`: those of a fragment's last partial answer


def tiles_in(part: Fragment) -> tuple[Tile, ...]:
    """Return a fragment's tiles."""
    return tiles_of(part.sections)


def checked_codec(part: Fragment, payload: Tensor) -> PartialCodec:
    """Return the codec of a peer's partial payload. Raises `PayloadCorrupt` if that is damaged."""
    try:
        codec = PartialCodec.of_payload(tiles_in(part), payload)
        codec.check(payload)
    except EncodingError as error:
        raise PayloadCorrupt(str(error)) from None
    return codec


# ---------------------------------------------------------------------------------------- a learner


@as_one_call
def encode_answer(
    anchor: Tensor,
    part: Fragment,
    weights: Tensor,
    form: PartialFormat,
    residuals: dict[str, Tensor] | None,
) -> Tensor:
    """Encode a fragment's pseudo-gradient, its `anchor` less its `weights`.

    Args:
        residuals: the learner's, which keep the masks for the next answer. None for a run that
            began before 0.10.0, and so has no masks.
    """
    codec = PartialCodec(tiles_in(part), form)
    payload = codec.new_payload(weights.device)
    if weights.is_meta:
        return payload
    name = f"{_MASKS}{part.index}"
    if residuals is None:
        earlier = [NOTHING] * len(codec.tiles)
    elif name in residuals:
        earlier = masks_in(gathered(residuals[name]), len(codec.tiles))
    else:
        earlier = [EVERYTHING] * len(codec.tiles)
    masks = _pass_over(
        "encode", codec, payload, views_of(anchor, part.slices), weights, masks=earlier
    )
    if residuals is not None:
        residuals[name] = tensor_of_masks(masks).to(payload.device)
    return with_masks(payload, masks)


@as_one_call
def merged_weights(anchor: Tensor, part: Fragment, update: Tensor) -> tuple[Tensor, int]:
    """Return a fragment's `anchor` less an update, and its checksum. Raises `PayloadCorrupt`."""
    if anchor.is_meta:
        return anchor[: part.numel], 0
    update = gathered(update)
    base = views_of(anchor, part.slices)
    merged = memory_for_update(anchor, base)
    codec = checked_codec(part, update)
    _pass_over("subtract", codec, update, base, merged, masks=codec.masks(update))
    return merged, checksum(merged)


@as_one_call
def advance_anchor(anchor: Tensor, part: Fragment, merged: Tensor, answer: Tensor) -> Tensor:
    """Store `merged` in the `anchor`, and overwrite it with its difference to the weights sent."""
    answer = gathered(answer)
    base = views_of(anchor, part.slices)
    if isinstance(anchor, ShardedTensor):  # exact weights may have arrived at any rank
        merged = placed(anchor.group, merged, placement_of(base))
    codec = PartialCodec.of_payload(tiles_in(part), answer)
    _pass_over("advance", codec, answer, base, merged, masks=codec.masks(answer))
    return merged


class _TilePayload(NamedTuple):
    """A tile's part of a payload."""

    codec: TileCodec
    body: Tensor
    mask: bytes


def _encode(answer: _TilePayload, base: Tensor, weights: Tensor, scratch: Tensor) -> bytes:
    change = torch.sub(base, weights, out=scratch)
    mask = answer.codec.mask_for([answer.mask], base, change)
    answer.codec.masked(mask, base).encode(change, answer.body)
    return mask


def _subtract(update: _TilePayload, base: Tensor, out: Tensor, scratch: Tensor) -> bytes:
    codec = update.codec.masked(update.mask, base)
    torch.sub(base, codec.decode(update.body, scratch), out=out)
    return update.mask


def _advance(answer: _TilePayload, base: Tensor, merged: Tensor, scratch: Tensor) -> bytes:
    codec = answer.codec.masked(answer.mask, base)
    for old, new in blocks_of(base, merged):
        change = torch.sub(new, old, out=scratch[: len(new)])
        old.copy_(new)
        new.copy_(change)
    codec.add_products([answer.body], [1.0], merged)
    merged[codec.dense].add_(codec.dense_values(answer.body))
    return answer.mask


_PASSES = {"encode": _encode, "subtract": _subtract, "advance": _advance}


def _pass_over(
    name: str,
    codec: PartialCodec,
    payload: Tensor,
    base: Runs,
    values: Tensor,
    *,
    masks: list[bytes],
) -> list[bytes]:
    """Do one of `_PASSES` on all tiles, here or on a site's ranks; return the masks used."""
    body = codec.body(payload)
    if not isinstance(values, ShardedTensor):
        return _pass_here(name, codec.of_tiles, body, base, [values], masks=masks)
    owners = _owners(codec.tiles, values.placement)
    sizes = [each.num_bytes for each in codec.of_tiles]
    shards = placed(values.group, body, Placement.of(sizes, owners))
    hex_masks = [mask.hex() for mask in masks]
    by_rank = values.group.call(
        _pass_on_ranks, name, codec.tiles, codec.form, hex_masks, shards, base, values
    )
    if name == "encode":
        body.copy_(gathered(shards))
    return [bytes.fromhex(by_rank[rank].pop(0)) for rank in owners]


def _pass_here(
    name: str,
    codecs: list[TileCodec],
    body: Tensor,
    base: Runs,
    values: Runs,
    *,
    masks: list[bytes],
) -> list[bytes]:
    sizes = [codec.tile.numel for codec in codecs]
    scratch = _new_scratch(values[0], sizes)
    on_device = body.to(scratch.device)
    bodies = torch.split(on_device, [codec.num_bytes for codec in codecs])
    payloads = map(_TilePayload, codecs, bodies, masks)
    by_tile = zip(payloads, split_runs(base, sizes), split_runs(values, sizes), strict=True)
    used = []
    for payload, base_runs, value_runs in by_tile:
        with _contiguous(base_runs) as tile_base, _contiguous(value_runs) as tile_values:
            used.append(_PASSES[name](payload, tile_base, tile_values, scratch[: len(tile_base)]))
        beat()
    if name == "encode":
        body.copy_(on_device)
    return used


def _new_scratch(like: Tensor, sizes: Sequence[int]) -> Tensor:
    """Return fp32 memory for the largest tile, whose pages the next pass can use again."""
    return new_like(like.new_empty(()).expand(max(sizes, default=0)), torch.float32)


@contextmanager
def _contiguous(runs: Runs) -> Iterator[Tensor]:
    """Yield a tile's values as one tensor, whose changes reach the runs."""
    values = in_one_piece(runs)
    yield values
    if len(runs) > 1:
        torch._foreach_copy_(list(runs), torch.split(values, [run.numel() for run in runs]))


@lru_cache(maxsize=1024)
def _owners(tiles: tuple[Tile, ...], placement: Placement) -> list[int]:
    """Return a rank for each tile: one that holds a part of it, and all equally often."""
    sizes = np.array([tile.numel for tile in tiles])
    within = (np.arange(len(tiles)) * _GOLDEN_RATIO + 0.5) % 1
    samples = np.cumsum(sizes) - sizes + within * sizes
    runs = np.searchsorted(placement.edges, samples, side="right") - 1
    return [int(rank) for rank in placement.ranks[runs]]


@on_ranks
@moves_values
def _pass_on_ranks(  # noqa: PLR0917
    group: ShardGroup,
    name: str,
    shapes: list[Any],
    form: list[int],
    hex_masks: list[str],
    body: LocalShard,
    base: list[LocalShard],
    values: LocalShard,
) -> list[str]:
    codec = PartialCodec(tuple(map(Tile._make, shapes)), PartialFormat(*form))
    owners = _owners(codec.tiles, values.placement)
    target = Placement.of([tile.numel for tile in codec.tiles], owners)
    own = [index for index, rank in enumerate(owners) if rank == group.rank]
    codecs = [codec.of_tiles[index] for index in own]
    masks = [bytes.fromhex(hex_masks[index]) for index in own]
    reads = name != "subtract"
    with (
        borrowed(group, [base], target, writes=name == "advance") as (base_runs,),
        borrowed(group, [[values]], target, reads=reads, writes=name != "encode") as (value_runs,),
    ):
        used = _pass_here(name, codecs, body.local, base_runs, value_runs, masks=masks)
    return [mask.hex() for mask in used]


# ----------------------------------------------------------------------------------------- a syncer


def refers_to_weights(part: Fragment, answer: Tensor) -> bool:
    """Return whether a checked answer's masks can be read only with the global weights."""
    if answer.is_meta:
        return False
    return any(map(needs_weights, PartialCodec.of_payload(tiles_in(part), answer).masks(answer)))


@as_one_call
def merge_answers(
    part: Fragment,
    answers: Sequence[Tensor],
    shares: Sequence[float],
    outer: OuterStep,
    error: Tensor,
    *,
    has_weights: bool = True,
    relearning: Relearning | None = None,
) -> Tensor:
    """Take the outer step with the mean of answers of one format, as that format rounds the step.

    Returns the update's payload. Only the slices, which come rarely, get the outer momentum.

    Args:
        error: the part of the fragment's earlier steps that no update has had; it is updated.
        has_weights: False if `outer` has only placeholders; no answer then `refers_to_weights`.
    """
    codec = PartialCodec.of_payload(tiles_in(part), answers[0])
    update = codec.new_payload(error.device)
    sizes = [tile.numel for tile in codec.tiles]
    weights = split_runs(views_of(outer.weights, part.slices), sizes)
    momentum = split_runs(views_of(outer.momentum, part.slices), sizes)
    errors = torch.split(error, sizes)
    updates = codec.split(update)
    answers_by_tile = list(zip(*map(codec.split, answers), strict=True))
    masks_by_tile = list(zip(*map(codec.masks, answers), strict=True))
    update_masks = [NOTHING] * len(sizes)
    no_momentum = Coefficients(outer.values.outer_learning_rate)
    with_momentum = outer.coefficients()
    rates = [no_momentum.rate * share for share in shares]
    outer.clear_if_stale(part.slices)

    def merge_tile(index: int, base: Tensor, step: Tensor, sent: Tensor) -> None:
        tile_codec = codec.of_tiles[index]
        given = answers_by_tile[index]
        masks = masks_by_tile[index]
        step.copy_(errors[index])
        for mask in dict.fromkeys(masks):  # answers with the same mask take one pass
            alike = [own == mask for own in masks]
            bodies = list(compress(given, alike))
            tile_codec.masked(mask, base).add_products(bodies, list(compress(rates, alike)), step)
        mean = _dense_mean(tile_codec, given, shares)
        rule = no_momentum if tile_codec.tile.kind == TileKind.THIN else with_momentum
        if relearning is not None and tile_codec.rank:
            relearning.compare(index, errors[index][tile_codec.dense], mean)
        _add_dense_step(step, tile_codec.dense, mean, rule, momentum[index])
        if has_weights:
            update_masks[index] = tile_codec.mask_for(masks, base)
        else:  # any answer's mask covers the values that no site has changed
            update_masks[index] = min(masks, key=len)
        update_codec = tile_codec.masked(update_masks[index], base)
        update_codec.encode(step, updates[index])
        update_codec.decode(updates[index], sent)
        _take_sent(base, errors[index], step, sent)

    def merge_tiles(indices: slice) -> None:
        scratches = _new_scratch(error, sizes), _new_scratch(error, sizes)
        for index in range(len(sizes))[indices]:
            step, sent = (scratch[: sizes[index]] for scratch in scratches)
            with _contiguous(weights[index]) as base:
                merge_tile(index, base, step, sent)
            beat()

    on_threads(merge_tiles, thread_shares(len(sizes)))
    return with_masks(update, update_masks)


def _take_sent(weights: Tensor, error: Tensor, step: Tensor, sent: Tensor) -> None:
    """Subtract `sent` from the weights, and keep the rest of the step as the error."""
    for values, kept, wanted, taken in blocks_of(weights, error, step, sent):
        values.sub_(taken)
        kept.copy_(wanted.sub_(taken))


def _dense_mean(codec: TileCodec, answers: Sequence[Tensor], shares: Sequence[float]) -> Tensor:
    mean = answers[0].new_zeros(codec.num_dense, dtype=torch.float32)
    for answer, share in zip(answers, shares, strict=True):
        mean.add_(codec.dense_values(answer), alpha=share)
    return mean


def _add_dense_step(
    step: Tensor, dense: slice, mean: Tensor, rule: Coefficients, momentum: Runs
) -> None:
    step[dense].add_(mean, alpha=rule.rate)
    if rule.uses_momentum:
        with _contiguous(momentum) as values:
            values[dense].mul_(rule.decay).add_(mean, alpha=rule.intake)
            step[dense].add_(values[dense], alpha=rule.momentum_rate)
