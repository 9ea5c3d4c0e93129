"""The arithmetic of a merge with partial payloads (`gossamer.codec.partial`), tile by tile.

A learner's three passes are those of `gossamer.comm.syncers.answers`. They need memory for one
tile, and the syncer's pass for two on each thread. In a site each tile is the work of one rank, so
payloads do not depend on the number of ranks.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from torch import Tensor

from gossamer.codec.kernels import Runs
from gossamer.codec.partial import PartialCodec, PartialFormat, TileCodec
from gossamer.codec.tiles import Tile, TileKind, tiles_of
from gossamer.comm.checks import checksum
from gossamer.comm.syncers.answers import memory_for_update, placement_of
from gossamer.comm.syncers.outer_step import Coefficients, OuterStep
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


def tiles_in(part: Fragment) -> tuple[Tile, ...]:
    """Return a fragment's tiles."""
    return tiles_of(part.sections)


def checked_codec(part: Fragment, payload: Tensor) -> PartialCodec:
    """Return the codec of a peer's partial payload. Raises `PayloadCorrupt` if that is damaged."""
    try:
        codec = PartialCodec.of_payload(tiles_in(part), payload)
        codec.check_finite(payload)
    except EncodingError as error:
        raise PayloadCorrupt(str(error)) from None
    return codec


# ---------------------------------------------------------------------------------------- a learner


@as_one_call
def encode_answer(anchor: Tensor, part: Fragment, weights: Tensor, form: PartialFormat) -> Tensor:
    """Encode a fragment's pseudo-gradient, its `anchor` less its `weights`."""
    codec = PartialCodec(tiles_in(part), form)
    payload = codec.new_payload(weights.device)
    if not weights.is_meta:
        _pass_over("encode", codec, payload, views_of(anchor, part.slices), weights)
    return payload


@as_one_call
def merged_weights(anchor: Tensor, part: Fragment, update: Tensor) -> tuple[Tensor, int]:
    """Return a fragment's `anchor` less an update, and its checksum. Raises `PayloadCorrupt`."""
    if anchor.is_meta:
        return anchor[: part.numel], 0
    update = gathered(update)
    base = views_of(anchor, part.slices)
    merged = memory_for_update(anchor, base)
    _pass_over("subtract", checked_codec(part, update), update, base, merged)
    return merged, checksum(merged)


@as_one_call
def advance_anchor(anchor: Tensor, part: Fragment, merged: Tensor, answer: Tensor) -> Tensor:
    """Store `merged` in the `anchor`, and overwrite it with its difference to the weights sent."""
    answer = gathered(answer)
    base = views_of(anchor, part.slices)
    if isinstance(anchor, ShardedTensor):  # exact weights may have arrived at any rank
        merged = placed(anchor.group, merged, placement_of(base))
    _pass_over("advance", PartialCodec.of_payload(tiles_in(part), answer), answer, base, merged)
    return merged


def _encode(codec: TileCodec, payload: Tensor, base: Tensor, weights: Tensor, room: Tensor) -> None:
    codec.encode(torch.sub(base, weights, out=room), payload)


def _subtract(codec: TileCodec, update: Tensor, base: Tensor, out: Tensor, room: Tensor) -> None:
    torch.sub(base, codec.decode(update, room), out=out)


def _advance(codec: TileCodec, answer: Tensor, base: Tensor, merged: Tensor, room: Tensor) -> None:
    for old, new in blocks_of(base, merged):
        change = torch.sub(new, old, out=room[: len(new)])
        old.copy_(new)
        new.copy_(change)
    codec.add_products([answer], [1.0], merged)
    merged[codec.dense].add_(codec.dense_values(answer))


_PASSES = {"encode": _encode, "subtract": _subtract, "advance": _advance}


def _pass_over(name: str, codec: PartialCodec, payload: Tensor, base: Runs, values: Tensor) -> None:
    """Do one of `_PASSES` on all tiles, here or on a site's ranks."""
    body = codec.body(payload)
    if not isinstance(values, ShardedTensor):
        _pass_here(name, codec.of_tiles, body, base, [values])
        return
    owners = _owners(codec.tiles, values.placement)
    sizes = [each.num_bytes for each in codec.of_tiles]
    shards = placed(values.group, body, Placement.of(sizes, owners))
    values.group.call(_pass_on_ranks, name, codec.tiles, codec.form, shards, base, values)
    if name == "encode":
        body.copy_(gathered(shards))


def _pass_here(name: str, codecs: list[TileCodec], body: Tensor, base: Runs, values: Runs) -> None:
    sizes = [codec.tile.numel for codec in codecs]
    room = _new_room(values[0], sizes)
    on_device = body.to(room.device)
    payloads = torch.split(on_device, [codec.num_bytes for codec in codecs])
    by_tile = zip(codecs, payloads, split_runs(base, sizes), split_runs(values, sizes), strict=True)
    for codec, payload, base_runs, value_runs in by_tile:
        with _contiguous(base_runs) as tile_base, _contiguous(value_runs) as tile_values:
            _PASSES[name](codec, payload, tile_base, tile_values, room[: codec.tile.numel])
        beat()
    if name == "encode":
        body.copy_(on_device)


def _new_room(like: Tensor, sizes: Sequence[int]) -> Tensor:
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
    body: LocalShard,
    base: list[LocalShard],
    values: LocalShard,
) -> None:
    codec = PartialCodec(tuple(map(Tile._make, shapes)), PartialFormat(*form))
    owners = _owners(codec.tiles, values.placement)
    target = Placement.of([tile.numel for tile in codec.tiles], owners)
    own = [each for each, rank in zip(codec.of_tiles, owners, strict=True) if rank == group.rank]
    reads = name != "subtract"
    with (
        borrowed(group, [base], target, writes=name == "advance") as (base_runs,),
        borrowed(group, [[values]], target, reads=reads, writes=name != "encode") as (value_runs,),
    ):
        _pass_here(name, own, body.local, base_runs, value_runs)


# ----------------------------------------------------------------------------------------- a syncer


@as_one_call
def merge_answers(
    part: Fragment,
    answers: Sequence[Tensor],
    shares: Sequence[float],
    outer: OuterStep,
    error: Tensor,
) -> Tensor:
    """Take the outer step with the mean of answers of one format, as that format rounds the step.

    Returns the update's payload. Only the slices, which come rarely, get the outer momentum.

    Args:
        error: the part of the fragment's earlier steps that no update has had; it is updated.
    """
    codec = PartialCodec.of_payload(tiles_in(part), answers[0])
    update = codec.new_payload(error.device)
    sizes = [tile.numel for tile in codec.tiles]
    weights = split_runs(views_of(outer.weights, part.slices), sizes)
    momentum = split_runs(views_of(outer.momentum, part.slices), sizes)
    errors = torch.split(error, sizes)
    updates = codec.split(update)
    answers_by_tile = list(zip(*map(codec.split, answers), strict=True))
    plain = Coefficients(outer.values.outer_learning_rate)
    rare = outer.coefficients()
    outer.clear_if_stale(part.slices)

    def merge_tiles(indices: slice) -> None:
        rooms = _new_room(error, sizes), _new_room(error, sizes)
        for index in range(len(sizes))[indices]:
            tile_codec = codec.of_tiles[index]
            given = answers_by_tile[index]
            step, sent = (room[: sizes[index]] for room in rooms)
            step.copy_(errors[index])
            tile_codec.add_products(given, [plain.rate * share for share in shares], step)
            mean = _dense_mean(tile_codec, given, shares)
            rule = plain if tile_codec.tile.kind == TileKind.THIN else rare
            _add_dense_step(step, tile_codec.dense, mean, rule, momentum[index])
            tile_codec.encode(step, updates[index])
            tile_codec.decode(updates[index], sent)
            with _contiguous(weights[index]) as values:
                _take_sent(values, errors[index], step, sent)
            beat()

    on_threads(merge_tiles, thread_shares(len(sizes)))
    return update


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
