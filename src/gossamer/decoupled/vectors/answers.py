"""A learner's arithmetic on a fragment: its answer to a pull, and the update that follows.

Many fragments are in transit at once, and a learner has no memory for a copy of each. With
`Encoding.keeps_error` it keeps only the encoded payload that it has sent. The weights that the
syncer has received are the *anchor* (the global weights as the learner last received them) minus
the decoded payload, and the anchor is unchanged until the update arrives.

An answer takes one pass, which also gives the update guard its norm. An update takes two passes:
the first changes nothing, and gives the checksum that shows damage. Each pass is a kernel
(`gossamer.comm.codec.kernels`), or else plain PyTorch, which reads only the norm and the checksum
on the host. In a site it is one command, in which each rank does the same on its own blocks.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from gossamer.comm.checks import checksum_from_sums
from gossamer.comm.codec import encoded
from gossamer.comm.codec.kernels import Runs, numel_of
from gossamer.comm.codec.payloads import block_codec_of, kernels_with
from gossamer.comm.codec.sharded import block_placement, payload_placement
from gossamer.comm.coding import Coding
from gossamer.core.tensors.streams import pinned_blocks, read_back
from gossamer.core.tensors.values import as_one_call
from gossamer.training.device_room import DeviceRoom, slices_on
from gossamer.training.devices import to_host
from gossamer.training.layout import (
    as_one_piece,
    concatenated,
    in_one_piece,
    length_of,
    new_like,
    views_of,
)
from gossamer.training.sharding import (
    LocalShard,
    Placement,
    ShardedTensor,
    ShardGroup,
    borrowed,
    call,
    copy_all,
    moves_values,
    new_sharded,
    on_ranks,
    placed,
    posted,
)

_FLOAT_MAX = torch.finfo(torch.float32).max


@as_one_call
def encode_answer(anchor: Tensor, slices: Sequence[slice], weights: Tensor, name: str) -> Tensor:
    """Encode a fragment's pseudo-gradient, `anchor[slices] - weights`, with the codec `name`.

    `anchor` holds the global weights. Raises `EncodingError` if the codec cannot hold a value.
    """
    if weights.is_meta:
        return encoded(weights, name)
    if group := _group_for(name, anchor, weights):
        return call(group, _encode_on_ranks, views_of(anchor, slices), weights, name)
    with slices_on(weights.device, anchor, slices) as base:
        return _beside(anchor, _encode(base, [weights], name))


@dataclass
class AnswerDraft:
    """An answer that is encoded while the update guard measures it; see `encode_answer`."""

    anchor: Tensor
    slices: Sequence[slice]
    weights: Tensor
    name: str
    _payload: Tensor | None = None

    @as_one_call
    def measure(self) -> float | None:
        """Return the norm of the pseudo-gradient; None unless encoding finds a finite one."""
        group = _group_for(self.name, self.anchor, self.weights)
        if group is None:
            with slices_on(self.weights.device, self.anchor, self.slices) as base:
                payload, squares = _encode_and_measure(base, [self.weights], self.name)
        elif group.device.type != "cpu" or kernels_with(self.name, []):
            blocks = block_placement(placement_of([self.weights]), self.name)
            payload = new_sharded(group, payload_placement(blocks, self.name), torch.uint8)
            base = views_of(self.anchor, self.slices)
            squares = sum(group.call(_measure_on_ranks, base, self.weights, self.name, payload))
        else:
            return None
        if not math.isfinite(squares):
            return None
        self._payload = payload
        return math.sqrt(squares)

    def payload(self, name: str) -> Tensor:
        """Return the answer in the codec `name`, which may have changed since `measure`."""
        if self._payload is not None and name == self.name:
            return _beside(self.anchor, self._payload)
        return encode_answer(self.anchor, self.slices, self.weights, name)


@as_one_call
def merged_weights(
    anchor: Tensor,
    slices: Sequence[slice],
    update: Tensor,
    name: str,
    room: DeviceRoom | None = None,
) -> tuple[Tensor, int]:
    """Return a fragment's new global weights, `anchor[slices]` less a step, and their checksum.

    Raises `PayloadCorrupt` unless the payload `update` has a finite value for each weight.
    """
    like = anchor[: sum(piece.stop - piece.start for piece in slices)]
    if anchor.is_meta:
        return Coding(name).of(like).read(update), 0
    Coding(name).of(like).check_size(update)
    merged = memory_for_update(anchor, slices, room)
    with slices_on(merged.device, anchor, slices) as base:
        if group := _group_for(name, anchor):
            own = _on_blocks(update, name, merged)
            sums = group.call(_subtract_on_ranks, base, own, name, merged)
        else:
            sums = [_subtract(base, update, name, [merged])]
    return merged, checksum_from_sums([merged], sums)


def memory_for_update(anchor: Tensor, slices: Sequence[slice], room: DeviceRoom | None) -> Tensor:
    """Return memory for new values of the `anchor`'s slices: in the `room`, or beside those."""
    if isinstance(anchor, ShardedTensor):
        placement = placement_of(views_of(anchor, slices))
        return posted(anchor.group, _allocate_on_ranks, anchor[:1], placement)
    lent = None if room is None else room.lend(length_of(slices), anchor.dtype)
    return _local_memory(anchor, length_of(slices)) if lent is None else lent


@as_one_call
def advance_anchor(
    anchor: Tensor, slices: Sequence[slice], merged: Tensor, answer: Tensor, name: str
) -> Tensor:
    """Store `merged` in the global weights `anchor`; return `merged` minus the weights sent.

    The weights that the learner sent are recomputed from the old `anchor` and the payload `answer`.

    Args:
        merged: may be overwritten.
        answer, name: the payload of `encode_answer`, and its codec.
    """
    with slices_on(merged.device, anchor, slices, writes=True) as base:
        if isinstance(anchor, ShardedTensor):  # exact weights may have arrived at any rank
            merged = placed(anchor.group, merged, placement_of(base))
        if group := _group_for(name, anchor):
            group.call(_advance_on_ranks, base, _on_blocks(answer, name, merged), name, merged)
        else:
            _advance(base, answer, name, [merged])
    return merged


# ----------------------------------------------------------------------------------- in one process


def _beside(anchor: Tensor, payload: Tensor) -> Tensor:
    """Return a payload on the anchor's device, from which messages are sent."""
    return to_host(payload) if anchor.is_cpu else payload


def _local_memory(like: Tensor, numel: int) -> Tensor:
    """Return memory on the device of `like`; pinned, if the model is on a GPU and `like` is not."""
    pinned = pinned_blocks.borrow(numel, like.dtype) if like.is_cpu else None
    return new_like(like.new_empty(()).expand(numel)) if pinned is None else pinned


def _encode(base: Runs, weights: Runs, name: str) -> Tensor:
    payload, _ = _encode_and_measure(base, weights, name)
    if payload is not None:
        return payload
    # This form also names a value that the codec cannot hold.
    return encoded(concatenated(base).sub_(in_one_piece(weights)), name)


def _encode_and_measure(base: Runs, weights: Runs, name: str) -> tuple[Tensor | None, float]:
    """Return the payload of `base - weights` and their squared distance; or None and NaN."""
    codec = block_codec_of(name)
    if codec is not None and base[0].device.type not in ("cpu", "meta"):
        change = concatenated(base).sub_(in_one_piece(weights)).float()
        payload = codec.encode(change, checks=False)  # it holds all values whose square is finite
        squares = float(read_back(torch.linalg.vector_norm(change).square()))
        return (payload, squares) if math.isfinite(squares) else (None, math.nan)
    found = kernels_with(name, base, weights)
    if found is None:
        return None, math.nan
    kernels, codec = found
    numel = numel_of(base)
    payload = codec.new_payload(base[0], numel)
    squares = kernels.encode_difference(base, weights, codec.sections(payload, numel))
    return None if math.isnan(squares) else payload, squares


def _subtract(base: Runs, update: Tensor, name: str, out: Runs) -> int | None:
    """Write `base` less an update's values to `out`; a kernel returns the sum of its words."""
    numel = numel_of(base)
    codec = block_codec_of(name)
    is_finite = codec is not None and codec.largest_decoded(update, numel) <= _FLOAT_MAX
    if is_finite and (found := kernels_with(name, base, out)):
        kernels, codec = found
        return kernels.subtract_decoded(base, codec.sections(update, numel), out)
    with as_one_piece(out) as merged:
        vector = Coding(name).of(torch.cat(list(base), out=merged))
        merged.sub_(vector.decode(update) if is_finite else vector.read(update))
    return None


def _advance(base: Runs, answer: Tensor, name: str, merged: Runs) -> None:
    found = kernels_with(name, base, merged)
    if found is not None:
        kernels, codec = found
        kernels.advance(base, codec.sections(answer, numel_of(base)), merged)
        return
    sent = concatenated(base)
    sent.sub_(Coding(name).of(sent).decode(answer))
    with as_one_piece(merged) as values:
        _store(values, base)
        values.sub_(sent)


def _store(values: Tensor, runs: Runs) -> None:
    parts = torch.split(values, [run.numel() for run in runs])
    copy_all(list(zip(parts, runs, strict=True)))


# ---------------------------------------------------------------------------------------- in a site


def _group_for(name: str, *vectors: Tensor) -> ShardGroup | None:
    """Return the ranks that can each work on their own blocks of these vectors; else None."""
    sharded = [vector for vector in vectors if isinstance(vector, ShardedTensor)]
    if len(sharded) < len(vectors) or block_codec_of(name) is None:
        return None
    return sharded[0].group


def placement_of(runs: Runs) -> Placement:
    """Return the placement of a sharded vector that lies in several parts."""
    return Placement.joined(run.placement for run in runs if isinstance(run, ShardedTensor))


def _on_blocks(payload: Tensor, name: str, values: Tensor) -> Tensor:
    """Return a payload of which each rank has the part for its own blocks of `values`."""
    assert isinstance(values, ShardedTensor)
    blocks = block_placement(values.placement, name)
    return placed(values.group, payload, payload_placement(blocks, name))


@on_ranks
def _allocate_on_ranks(group: ShardGroup, like: LocalShard, placement: Placement) -> LocalShard:
    return LocalShard(placement, _local_memory(like.local, placement.local_numel(group.rank)))


@on_ranks
@moves_values
def _encode_on_ranks(
    group: ShardGroup, anchor: list[LocalShard], weights: LocalShard, name: str
) -> LocalShard:
    blocks = block_placement(weights.placement, name)
    with borrowed(group, [anchor, [weights]], blocks) as (base, values):
        return LocalShard(payload_placement(blocks, name), _encode(base, values, name))


@on_ranks
@moves_values
def _measure_on_ranks(
    group: ShardGroup, anchor: list[LocalShard], weights: LocalShard, name: str, out: LocalShard
) -> float:
    blocks = block_placement(weights.placement, name)
    with borrowed(group, [anchor, [weights]], blocks) as (base, values):
        payload, squares = _encode_and_measure(base, values, name)
    if payload is not None:
        out.local.copy_(payload)
    return squares


@on_ranks
@moves_values
def _subtract_on_ranks(
    group: ShardGroup, anchor: list[LocalShard], update: LocalShard, name: str, merged: LocalShard
) -> int | None:
    blocks = block_placement(merged.placement, name)
    with (
        borrowed(group, [anchor], blocks) as (base,),
        borrowed(group, [[merged]], blocks, reads=False, writes=True) as (out,),
    ):
        return _subtract(base, update.local.to(merged.local.device), name, out)


@on_ranks
@moves_values
def _advance_on_ranks(
    group: ShardGroup, anchor: list[LocalShard], answer: LocalShard, name: str, merged: LocalShard
) -> None:
    blocks = block_placement(merged.placement, name)
    with borrowed(group, [anchor, [merged]], blocks, writes=True) as (base, values):
        _advance(base, answer.local.to(merged.local.device), name, values)
