"""Many fragments are in transit at once, and a learner has no memory for a copy of each.

With `Encoding.keeps_error` the learner keeps only the encoded payload that it has sent. The weights
that the syncer has received are the *anchor* (the global weights as the learner last received them)
minus the decoded payload, and the anchor is unchanged until the update arrives. In host memory
`encode_answer` and `advance_anchor` work block by block, within the CPU's cache, and need no other
memory.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from gossamer.codec import encoded
from gossamer.codec.payloads import block_codec_of
from gossamer.comm.coding import Coding
from gossamer.training.layout import (
    cut_slices,
    gather,
    has_blocks,
    read_slices,
    scatter,
    subtract_from_,
)
from gossamer.utils.tensors import as_one_call


@as_one_call
def encode_answer(anchor: Tensor, slices: Sequence[slice], weights: Tensor, name: str) -> Tensor:
    """Encode a fragment's pseudo-gradient, `anchor[slices] - weights`, with the codec `name`.

    `anchor` holds the global weights. `weights` may be overwritten.
    """
    codec = block_codec_of(name)
    if codec is None or not has_blocks(weights):
        return encoded(weights if weights.is_meta else gather(anchor, slices).sub_(weights), name)
    payload = codec.new_payload(weights)
    differences = (
        torch.sub(read_slices(anchor, position), block, out=block)
        for position, block in _positioned(slices, codec.pieces_of(weights))
    )
    with torch.inference_mode():  # the loop may have copied in that mode
        for _ in codec.encode_pieces(differences, weights, payload):
            pass
    return payload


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
    codec = block_codec_of(name)
    if codec is None or not has_blocks(anchor[: merged.numel()]):
        sent = gather(anchor, slices)
        sent.sub_(Coding(name).of(sent).decode(answer))
        scatter(anchor, slices, merged)
        return subtract_from_(anchor, slices, sent)  # in a site, on the ranks that hold the anchor
    differences = codec.decode_pieces(answer, merged, writes=False)
    for position, block in _positioned(slices, codec.pieces_of(merged)):
        difference = next(differences)
        sent = torch.sub(read_slices(anchor, position), difference, out=difference)
        scatter(anchor, position, block)
        block.sub_(sent)
    return merged


def _positioned(
    slices: Sequence[slice], blocks: Sequence[Tensor]
) -> Iterator[tuple[Sequence[slice], Tensor]]:
    """Yield (slices in the flat parameter vector, block) for each block of a fragment."""
    return zip(cut_slices(slices, map(len, blocks)), blocks, strict=True)
