"""The passes of a partial merge (`gossamer.decoupled.merging.partial`) over a fragment's tiles.

A learner's three passes are those of `answers`. They need memory for one tile, and the syncer's
pass for two on each thread. In a site no weights change their rank, but for a mask's sake; only an
answer's change does (`tile_ranks`). That has the digits of bf16 in any process, so payloads do not
depend on the number of ranks.
"""

from collections.abc import Iterator, Sequence
from itertools import compress, repeat
from typing import Any

import torch
from torch import Tensor

from gossamer.codec.kernels import Runs
from gossamer.codec.masks import EVERYTHING, NOTHING, needs_weights
from gossamer.codec.partial import (
    PartialCodec,
    PartialFormat,
    masks_in,
    tensor_of_masks,
    with_masks,
)
from gossamer.codec.tile_passes import advance_by, short_difference
from gossamer.codec.tile_values import TilePayload
from gossamer.codec.tiles import Tile, tiles_of
from gossamer.comm.checks import checksum
from gossamer.decoupled.merging.outer_step import OuterState
from gossamer.decoupled.merging.partial import MergedTile, TileState, encode_tile, merge_tile
from gossamer.decoupled.merging.plan import MergePlan
from gossamer.decoupled.merging.relearning import Overlap
from gossamer.decoupled.vectors.answers import memory_for_update, placement_of
from gossamer.decoupled.vectors.tile_ranks import (
    held_sizes,
    held_spans,
    moved_to_owners,
    owners_of,
    placements_by_tile,
    travelling_sizes,
)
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
    new_sharded,
    on_ranks,
    placed,
    posted,
)
from gossamer.sharding.borrowing import split_runs
from gossamer.sharding.group import OnFirstRank
from gossamer.training.layout import as_one_piece, in_one_piece, new_like, views_of
from gossamer.utils.cores import on_threads, thread_shares
from gossamer.utils.heartbeat import beat
from gossamer.utils.tensors import as_one_call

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


def num_masked_values(part: Fragment, payload: Tensor) -> int:
    """Return the values of those tiles of a checked payload whose masks take further passes."""
    if payload.is_meta:
        return 0
    tiles = _by_tile(PartialCodec.of_payload(tiles_in(part), payload), payload)
    return sum(each.codec.tile.numel for each in tiles if each.masks_values)


# ---------------------------------------------------------------------------------------- a learner


@as_one_call
def encode_answer(
    anchor: Tensor,
    part: Fragment,
    weights: Tensor,
    form: PartialFormat,
    residuals: dict[str, Tensor],
) -> Tensor:
    """Encode a fragment's pseudo-gradient, its `anchor` less its `weights`.

    Args:
        residuals: the learner's, which keep the masks for the next answer.
    """
    codec = PartialCodec(tiles_in(part), form)
    payload = codec.new_payload(weights.device)
    if weights.is_meta:
        return payload
    name = f"{_MASKS}{part.index}"
    if name in residuals:
        earlier = masks_in(gathered(residuals[name]), len(codec.tiles))
    else:
        earlier = [EVERYTHING] * len(codec.tiles)
    base = views_of(anchor, part.slices)
    encode = _encode_in_site if isinstance(weights, ShardedTensor) else _encode_here
    masks = encode(codec, payload, base, weights, earlier)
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
    _apply("subtract", checked_codec(part, update), update, base, merged)
    return merged, checksum(merged)


@as_one_call
def advance_anchor(anchor: Tensor, part: Fragment, merged: Tensor, answer: Tensor) -> Tensor:
    """Store `merged` in the `anchor`, and overwrite it with its difference to the weights sent."""
    answer = gathered(answer)
    base = views_of(anchor, part.slices)
    if isinstance(anchor, ShardedTensor):  # exact weights may have arrived at any rank
        merged = placed(anchor.group, merged, placement_of(base))
    codec = PartialCodec.of_payload(tiles_in(part), answer)
    _apply("advance", codec, answer, base, merged)
    return merged


def _encode_here(
    codec: PartialCodec,
    payload: Tensor,
    base: Runs,
    weights: Tensor,
    earlier: list[bytes],
) -> list[bytes]:
    """Write a payload's body, and return its masks."""
    sizes = [tile.numel for tile in codec.tiles]
    scratch = _new_scratch(weights, sizes)
    answers = map(TilePayload, codec.of_tiles, codec.split(payload), earlier, strict=True)
    masks = []
    for answer, old, new in zip(
        answers, split_runs(base, sizes), torch.split(weights, sizes), strict=True
    ):
        change = short_difference(in_one_piece(old), new, scratch[: len(new)])
        masks.append(encode_tile(answer, old, change))
        beat()
    return masks


def _subtract(update: TilePayload, span: slice, base: Tensor, out: Tensor, scratch: Tensor) -> None:
    if out.dtype is scratch.dtype:  # one array less has to pass the cache
        scratch = out
    step = update.decode(span, update.free_values(base, span.start), scratch)
    torch.sub(base, step, out=out)


def _advance(
    answer: TilePayload, span: slice, base: Tensor, merged: Tensor, scratch: Tensor
) -> None:
    product = answer.product(span, answer.free_values(base, span.start), scratch)
    advance_by(base, merged, product)
    answer.add_dense(span, merged)


_PASSES = {"subtract": _subtract, "advance": _advance}


def _apply(name: str, codec: PartialCodec, payload: Tensor, base: Runs, values: Tensor) -> None:
    """Do one of `_PASSES` on all values, here or on a site's ranks."""
    if isinstance(values, ShardedTensor):
        values.group.call(_apply_on_ranks, name, codec.tiles, OnFirstRank(payload), base, values)
        return
    spans = [[slice(0, tile.numel)] for tile in codec.tiles]
    _apply_here(name, _by_tile(codec, payload.to(values.device)), spans, base, values)


def _by_tile(codec: PartialCodec, payload: Tensor) -> Iterator[TilePayload]:
    return map(TilePayload, codec.of_tiles, codec.split(payload), codec.masks(payload), strict=True)


def _apply_here(
    name: str, payloads: Iterator[TilePayload], spans: list[list[slice]], base: Runs, values: Tensor
) -> None:
    """Do a pass on vectors that consist of these spans of each tile."""
    sizes = [span.stop - span.start for of_tile in spans for span in of_tile]
    scratch = _new_scratch(values, sizes)
    pieces = zip(split_runs(base, sizes), torch.split(values, sizes), strict=True)
    for payload, of_tile in zip(payloads, spans, strict=True):
        for span in of_tile:
            base_runs, own = next(pieces)
            with as_one_piece(base_runs) as own_base:
                _PASSES[name](payload, span, own_base, own, scratch[: len(own)])
        beat()


def _new_scratch(like: Tensor, sizes: Sequence[int]) -> Tensor:
    """Return fp32 memory for the largest tile, whose pages the next pass can use again."""
    return new_like(like.new_empty(()).expand(max(sizes, default=0)), torch.float32)


# ---------------------------------------------------------------------------------------- in a site


def _encode_in_site(
    codec: PartialCodec,
    payload: Tensor,
    base: Runs,
    weights: Tensor,
    earlier: list[bytes],
) -> list[bytes]:
    """Do `_encode_here`, with each tile at its owner."""
    assert isinstance(weights, ShardedTensor)
    group = weights.group
    held = placement_of(base)
    owners = owners_of(codec.tiles, held, group.size)
    weights = placed(group, weights, held)
    travelling = travelling_sizes(codec.tiles, held, group.size)
    change = posted(group, _change_on_ranks, codec.tiles, base, weights)
    change = placed(group, change, Placement.of(travelling, owners))
    sizes = [each.num_bytes for each in codec.of_tiles]
    body = new_sharded(group, Placement.of(sizes, owners), torch.uint8)
    hex_masks = [mask.hex() for mask in earlier]
    by_rank = group.call(
        _encode_on_ranks, codec.tiles, codec.form, hex_masks, body, base, weights, change
    )
    codec.body(payload).copy_(gathered(body))
    return [bytes.fromhex(by_rank[rank].pop(0)) for rank in owners]


@on_ranks
def _change_on_ranks(
    group: ShardGroup, shapes: list[Any], base: list[LocalShard], weights: LocalShard
) -> LocalShard:
    """Return the change of the tiles that travel."""
    tiles = tuple(map(Tile._make, shapes))
    travelling = travelling_sizes(tiles, weights.placement, group.size)
    placement = Placement.joined(compress(placements_by_tile(tiles, weights.placement), travelling))
    like = weights.local[: placement.local_numel(group.rank)]
    change = new_like(like, torch.bfloat16)
    sizes = held_sizes(tiles, weights.placement, group.rank)
    scratch = _new_scratch(change, sizes)
    olds = compress(split_runs([shard.local for shard in base], sizes), travelling)
    news = compress(torch.split(weights.local, sizes), travelling)
    outs = torch.split(change, list(compress(sizes, travelling)))
    for old, new, out in zip(olds, news, outs, strict=True):
        if old:
            out.copy_(short_difference(in_one_piece(old), new, scratch[: len(new)]))
        beat()
    return LocalShard(placement, change)


@on_ranks
@moves_values
def _encode_on_ranks(  # noqa: PLR0917
    group: ShardGroup,
    shapes: list[Any],
    form: list[int],
    hex_masks: list[str],
    body: LocalShard,
    base: list[LocalShard],
    weights: LocalShard,
    change: LocalShard,
) -> list[str]:
    tiles = tuple(map(Tile._make, shapes))
    held = weights.placement
    owners = owners_of(tiles, held, group.size)
    is_own = [owner == group.rank for owner in owners]
    codecs = list(compress(PartialCodec(tiles, PartialFormat(*form)).of_tiles, is_own))
    bodies = torch.split(body.local, [codec.num_bytes for codec in codecs])
    answers = map(
        TilePayload, codecs, bodies, map(bytes.fromhex, compress(hex_masks, is_own)), strict=True
    )
    news = compress(torch.split(weights.local, held_sizes(tiles, held, group.rank)), is_own)
    travelling = travelling_sizes(tiles, held, group.size)
    arrived = torch.split(change.local, list(compress(travelling, is_own)))
    target = moved_to_owners(tiles, held, owners, moves=list(map(bool, hex_masks)))
    masks = []
    with borrowed(group, [base], target) as (base_runs,):
        olds = compress(split_runs(base_runs, held_sizes(tiles, target, group.rank)), is_own)
        scratch = _new_scratch(weights.local, [codec.tile.numel for codec in codecs])
        for answer, old, new, received in zip(answers, olds, news, arrived, strict=True):
            values = scratch[: answer.codec.tile.numel]
            if len(received):
                values.copy_(received)
            else:
                short_difference(in_one_piece(old), new, values)
            masks.append(encode_tile(answer, old, values))
            beat()
    return [mask.hex() for mask in masks]


@on_ranks
@moves_values
def _apply_on_ranks(  # noqa: PLR0917
    group: ShardGroup,
    name: str,
    shapes: list[Any],
    source: LocalShard,
    base: list[LocalShard],
    values: LocalShard,
) -> None:
    payload = group.broadcast(source)
    codec = PartialCodec.of_payload(tuple(map(Tile._make, shapes)), payload)
    payloads = _by_tile(codec, payload.to(values.local.device))
    spans = held_spans(codec.tiles, values.placement, group.rank)
    _apply_here(name, payloads, spans, [shard.local for shard in base], values.local)


# ----------------------------------------------------------------------------------------- a syncer


def refers_to_weights(part: Fragment, answer: Tensor) -> bool:
    """Return whether a checked answer's masks can be read only with the global weights."""
    if answer.is_meta:
        return False
    return any(map(needs_weights, PartialCodec.of_payload(tiles_in(part), answer).masks(answer)))


@as_one_call
def merge_answers(  # noqa: PLR0917
    part: Fragment,
    answers: Sequence[Tensor],
    shares: Sequence[float],
    plan: MergePlan,
    outer: OuterState,
    error: Tensor,
    *,
    has_weights: bool = True,
) -> tuple[Tensor, list[Overlap]]:
    """Do `merge_tile` on all tiles of a fragment; return the update's payload, and the overlaps.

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
    bodies = codec.split(update)
    answer_bodies = list(zip(*map(codec.split, answers), strict=True))
    answer_masks = list(zip(*map(codec.masks, answers), strict=True))
    merged = [MergedTile(NOTHING, None)] * len(sizes)
    outer.prepare(plan.step, part.slices)

    def merge_tiles(indices: slice) -> None:
        first = _new_scratch(error, sizes)
        second = _new_scratch(error, sizes)
        for i in range(len(sizes))[indices]:
            # Made here, so that a tile's decoded factors are freed before the next tile's.
            given = list(
                map(TilePayload, repeat(codec.of_tiles[i]), answer_bodies[i], answer_masks[i])
            )
            scratch = first[: sizes[i]], second[: sizes[i]]
            with as_one_piece(weights[i]) as base:
                state = TileState(base, momentum[i], errors[i], has_weights)
                merged[i] = merge_tile(state, given, shares, plan, body=bodies[i], scratch=scratch)
            beat()

    on_threads(merge_tiles, thread_shares(len(sizes)))
    overlaps = [tile.overlap for tile in merged if tile.overlap is not None]
    return with_masks(update, [tile.mask for tile in merged]), overlaps
