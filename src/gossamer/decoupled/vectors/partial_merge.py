"""The passes of a partial merge (`gossamer.decoupled.merging.partial`) over a fragment's tiles.

A learner's three passes are those of `answers`. They run where the weights are, batch by batch
(`tile_batches`). Payloads are small, so they are kept, parsed and checked in host memory.

In a site no weights change their rank, but for a mask's sake; only an answer's change does
(`moved_to_owners`). That has the digits of bf16 in any process, which halves its bytes.
"""

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from itertools import accumulate, compress
from typing import Any

import torch
from torch import Tensor

from gossamer.comm.checks import checksum
from gossamer.comm.codec.kernels import Runs
from gossamer.comm.codec.partial.formats import (
    PartialCodec,
    PartialFormat,
    Tile,
    masks_in,
    tensor_of_masks,
    tiles_of,
)
from gossamer.comm.codec.partial.mask_search import answer_masks
from gossamer.comm.codec.partial.masks import NOTHING, Mask, needs_weights
from gossamer.comm.codec.partial.tile_values import (
    Bases,
    TileBatch,
    TileMasks,
    TileValues,
    advance_by,
    encode_batches,
    prepare_slices,
    short_difference,
)
from gossamer.comm.mixing.fragments import Fragment
from gossamer.core.process.cores import on_threads, thread_shares
from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.streams import queue_copy, read_back
from gossamer.core.tensors.values import as_one_call
from gossamer.decoupled.merging.outer_step import OuterState
from gossamer.decoupled.merging.partial import MergedTile, TileAnswer, TileState, merge_tile
from gossamer.decoupled.merging.plan import MergePlan
from gossamer.decoupled.merging.relearning import Overlap
from gossamer.decoupled.vectors.answers import memory_for_update, placement_of
from gossamer.decoupled.vectors.tile_batches import (
    Batch,
    Piece,
    ScatteredVector,
    groups_with_memory,
    held_pieces,
    held_sizes,
    moved_to_owners,
    owners_of,
    placements_by_tile,
    travelling_sizes,
    whole_pieces,
)
from gossamer.errors import EncodingError, PayloadCorrupt
from gossamer.training.device_room import OF_RANK, DeviceRoom, in_room, slices_on, views_on
from gossamer.training.layout import as_one_piece, in_one_piece, new_like, views_of
from gossamer.training.sharding import (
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
from gossamer.training.sharding.borrowing import split_runs
from gossamer.training.sharding.group import OnFirstRank

_MASKS = "masks."  # in `residuals`: those of a fragment's last partial answer


def tiles_in(part: Fragment) -> tuple[Tile, ...]:
    """Return a fragment's tiles."""
    return tiles_of(part.sections)


def checked_codec(part: Fragment, payload: Tensor) -> PartialCodec:
    """Return the codec of a peer's partial payload. Raises `PayloadCorrupt` if that is damaged."""
    payload = read_back(payload)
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
    by_tile = zip(tiles_in(part), _masks_of(part, payload), strict=True)
    masks = ((tile, Mask.read(mask, tile.rows, tile.columns)) for tile, mask in by_tile if mask)
    return sum(tile.numel for tile, mask in masks if not mask.has_only_lines)


def _masks_of(part: Fragment, payload: Tensor) -> list[bytes]:
    return PartialCodec.of_payload(tiles_in(part), payload).masks(payload)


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

    Raises `EncodingError` if a value is not finite, or too large.

    Args:
        residuals: the learner's, which keep the masks for the next answer.
    """
    codec = PartialCodec(tiles_in(part), form)
    if weights.is_meta:
        return weights.new_empty(codec.num_bytes, dtype=torch.uint8)
    name = f"{_MASKS}{part.index}"
    earlier = masks_in(gathered(residuals[name]), len(codec.tiles)) if name in residuals else None
    encode = _encode_in_site if isinstance(weights, ShardedTensor) else _encode_here
    with slices_on(weights.device, anchor, part.slices) as base:
        body, masks = encode(codec, base, weights, earlier)
    residuals[name] = tensor_of_masks(masks)
    return codec.payload(read_back(body), masks)


@as_one_call
def merged_weights(
    anchor: Tensor, part: Fragment, update: Tensor, room: DeviceRoom | None = None
) -> tuple[Tensor, int]:
    """Return a fragment's `anchor` less an update, and its checksum. Raises `PayloadCorrupt`."""
    if anchor.is_meta:
        return anchor[: part.numel], 0
    update = read_back(gathered(update))
    codec = checked_codec(part, update)
    merged = memory_for_update(anchor, part.slices, room)
    with slices_on(merged.device, anchor, part.slices) as base:
        _apply("subtract", codec, update, base, merged)
    return merged, checksum(merged)


@as_one_call
def advance_anchor(anchor: Tensor, part: Fragment, merged: Tensor, answer: Tensor) -> Tensor:
    """Store `merged` in the `anchor`, and overwrite it with its difference to the weights sent."""
    answer = read_back(gathered(answer))
    codec = PartialCodec.of_payload(tiles_in(part), answer)
    with slices_on(merged.device, anchor, part.slices, writes=True) as base:
        if isinstance(anchor, ShardedTensor):  # exact weights may have arrived at any rank
            merged = placed(anchor.group, merged, placement_of(base))
        _apply("advance", codec, answer, base, merged)
    return merged


def _encode_here(
    codec: PartialCodec, runs: Runs, weights: Tensor, earlier: list[bytes] | None
) -> tuple[Tensor, list[bytes]]:
    base = ScatteredVector(runs)

    def write_change(batch: Batch, memory: Tensor) -> None:
        for old, new, out in base.beside(batch, weights, memory):
            short_difference(old, new, out)

    edges = list(accumulate((tile.numel for tile in codec.tiles), initial=0))

    def read_base(index: int) -> Tensor:
        return base.read(slice(edges[index], edges[index + 1]))

    return _encode(codec, read_base, earlier, write_change, weights)


def _encode(
    codec: PartialCodec,
    read_base: Bases,
    earlier: list[bytes] | None,
    write_change: Callable[[Batch, Tensor], None],
    like: Tensor,
) -> tuple[Tensor, list[bytes]]:
    """Return the bytes of an answer's tiles, on the device of `like`, and their masks."""
    bodies = [like.new_empty(0, dtype=torch.uint8)] * max(1, len(codec.tiles))
    masks = [NOTHING] * len(codec.tiles)
    for group in groups_with_memory(codec.tiles, whole_pieces(codec.tiles), like):
        given = []
        for batch, change in group:
            write_change(batch, change)
            tile_codec = codec.of_tiles[batch.tile_indices[0]]
            bases = _among(read_base, batch.tile_indices)
            own_earlier = None if earlier is None else batch.of(earlier)
            own_masks = answer_masks(tile_codec, own_earlier, change, bases)
            batch.put(own_masks, masks)
            given.append(TileValues(tile_codec, change, TileMasks(tile_codec, own_masks), bases))
        for (batch, _), encoded in zip(group, encode_batches(given), strict=True):
            batch.put(encoded.body.unbind(), bodies)
        beat()
    return torch.cat(bodies), masks


def _among[T](read: Callable[[T], Tensor], keys: Sequence[T]) -> Bases:
    return lambda index: read(keys[index])


def _subtract(base: Tensor, merged: Tensor, step: Tensor) -> None:
    torch.sub(base, step, out=merged)


_PASSES = {"subtract": _subtract, "advance": advance_by}


def _apply(name: str, codec: PartialCodec, payload: Tensor, base: Runs, values: Tensor) -> None:
    """Do one of `_PASSES` with a payload's values, here or on a site's ranks."""
    if isinstance(values, ShardedTensor):
        values.group.call(_apply_on_ranks, name, codec.tiles, OnFirstRank(payload), base, values)
    else:
        _apply_here(name, codec, payload, whole_pieces(codec.tiles), base, values)


def _apply_here(  # noqa: PLR0917
    name: str,
    codec: PartialCodec,
    payload: Tensor,
    pieces: tuple[Piece, ...],
    runs: Runs,
    values: Tensor,
) -> None:
    """Do a pass on vectors that consist of these pieces of the tiles."""
    base = ScatteredVector(runs)
    bodies = codec.split(queue_copy(payload, values.device))
    masks = codec.masks(payload)

    def tiles_of_batch(batch: Batch) -> TileBatch:
        tile_codec = codec.of_tiles[batch.tile_indices[0]]
        body = torch.stack(batch.of(bodies))
        return TileBatch(tile_codec, body, TileMasks(tile_codec, batch.of(masks)))

    for group in groups_with_memory(codec.tiles, pieces, values):
        work = [(tiles_of_batch(batch), batch, decoded) for batch, decoded in group]
        prepare_slices([tiles for tiles, batch, _ in work if tiles.codec.dense_in(batch.span)])
        for tiles, batch, decoded in work:
            tiles.decode(batch.span, _among(base.read, batch.places), decoded)
            for views in base.beside(batch, values, decoded):
                _PASSES[name](*views)
        beat()


# ---------------------------------------------------------------------------------------- in a site


def _encode_in_site(
    codec: PartialCodec, base: Runs, weights: Tensor, earlier: list[bytes] | None
) -> tuple[Tensor, list[bytes]]:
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
    hex_masks = None if earlier is None else [mask.hex() for mask in earlier]
    by_rank = group.call(
        _encode_on_ranks, codec.tiles, codec.form, hex_masks, body, base, weights, change
    )
    return gathered(body), [bytes.fromhex(by_rank[rank].pop(0)) for rank in owners]


@on_ranks
def _change_on_ranks(
    group: ShardGroup, shapes: list[Any], base: list[LocalShard], weights: LocalShard
) -> LocalShard:
    """Return the change of the tiles that travel."""
    tiles = tuple(map(Tile._make, shapes))
    travelling = travelling_sizes(tiles, weights.placement, group.size)
    placement = Placement.joined(compress(placements_by_tile(tiles, weights.placement), travelling))
    change = new_like(weights.local[: placement.local_numel(group.rank)], torch.bfloat16)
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
    hex_masks: list[str] | None,
    body: LocalShard,
    base: list[LocalShard],
    weights: LocalShard,
    change: LocalShard,
) -> list[str]:
    tiles = tuple(map(Tile._make, shapes))
    held = weights.placement
    owners = owners_of(tiles, held, group.size)
    is_own = [owner == group.rank for owner in owners]
    codec = PartialCodec(tuple(compress(tiles, is_own)), PartialFormat(*form))
    earlier = None if hex_masks is None else list(map(bytes.fromhex, compress(hex_masks, is_own)))
    news = list(compress(torch.split(weights.local, held_sizes(tiles, held, group.rank)), is_own))
    travelling = travelling_sizes(tiles, held, group.size)
    arrived = torch.split(change.local, list(compress(travelling, is_own)))
    has_masks = [True] * len(tiles) if hex_masks is None else list(map(bool, hex_masks))
    target = moved_to_owners(tiles, held, owners, moves=has_masks)
    room: DeviceRoom | None = group.kept.get(OF_RANK)
    numel = sum(tile.numel for tile in codec.tiles)
    with (
        borrowed(group, [base], target) as (runs,),
        nullcontext() if room is None else room.lent(numel, torch.float32) as lent,
    ):
        like = weights.local if lent is None else lent  # the loan only reserves the batches' room
        olds = list(compress(split_runs(runs, held_sizes(tiles, target, group.rank)), is_own))

        def write_change(batch: Batch, memory: Tensor) -> None:
            for index, out in zip(batch.tile_indices, memory, strict=True):
                if len(arrived[index]):
                    out.copy_(arrived[index])
                else:
                    short_difference(read_base(index), news[index].to(like.device), out)

        def read_base(index: int) -> Tensor:
            return in_one_piece(olds[index]).to(like.device)

        encoded, masks = _encode(codec, read_base, earlier, write_change, like)
        body.local.copy_(encoded)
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
    payload = read_back(group.broadcast(source))
    codec = PartialCodec.of_payload(tuple(map(Tile._make, shapes)), payload)
    pieces = held_pieces(codec.tiles, values.placement, group.rank)
    advances = name == "advance"
    with (
        in_room(group.kept.get(OF_RANK), values.local, reads=advances) as own,
        views_on(own.device, [shard.local for shard in base], writes=advances) as runs,
    ):
        _apply_here(name, codec, payload, pieces, runs, own)


def _new_scratch(like: Tensor, sizes: Sequence[int]) -> Tensor:
    """Return fp32 memory for the largest tile, whose pages the next pass can use again."""
    return new_like(like.new_empty(()).expand(max(sizes, default=0)), torch.float32)


# ----------------------------------------------------------------------------------------- a syncer


def refers_to_weights(part: Fragment, answer: Tensor) -> bool:
    """Return whether a checked answer's masks can be read only with the global weights."""
    return not answer.is_meta and any(map(needs_weights, _masks_of(part, answer)))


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
    sizes = [tile.numel for tile in codec.tiles]
    weights = split_runs(views_of(outer.weights, part.slices), sizes)
    momentum = split_runs(views_of(outer.momentum, part.slices), sizes)
    errors = torch.split(error, sizes)
    by_answer = [
        list(map(TileAnswer, codec.split(each.to(error.device)), codec.masks(each), strict=True))
        for each in answers
    ]
    outer.prepare(plan.step, part.slices)
    by_index: dict[int, MergedTile] = {}

    def merge_tiles(indices: slice) -> None:
        first = _new_scratch(error, sizes)
        second = _new_scratch(error, sizes)
        for i in range(len(sizes))[indices]:
            given = [of_answer[i] for of_answer in by_answer]
            scratch = first[: sizes[i]], second[: sizes[i]]
            with as_one_piece(weights[i]) as base:
                state = TileState(codec.of_tiles[i], base, momentum[i], errors[i], has_weights)
                by_index[i] = merge_tile(state, given, shares, plan, scratch)
            beat()

    on_threads(merge_tiles, thread_shares(len(sizes)))
    merged = [by_index[i] for i in range(len(sizes))]
    body = read_back(torch.cat([tile.body for tile in merged]))
    overlaps = [tile.overlap for tile in merged if tile.overlap is not None]
    return codec.payload(body, [tile.mask for tile in merged]), overlaps
