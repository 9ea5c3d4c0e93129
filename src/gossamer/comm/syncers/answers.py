"""Many answers are under way at once, so a learner cannot keep a copy of each fragment's weights.

With `Encoding.keeps_error` it keeps only the payload. The weights that the syncer has received are
the anchor minus the payload's values, and the anchor stays as it is until the update comes. In host
memory both functions finish a block while it is in the cache, and need no other memory.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from gossamer.codec import encoded
from gossamer.codec.payloads import block_codec_of
from gossamer.comm.coding import Coding
from gossamer.training.layout import cut_slices, gather, has_blocks, scatter, subtract_from_
from gossamer.utils.tensors import as_one_call


@as_one_call
def encode_answer(anchor: Tensor, slices: Sequence[slice], weights: Tensor, name: str) -> Tensor:
    """Return the payload of the anchor's slices minus `weights`, which may be overwritten."""
    codec = block_codec_of(name)
    if codec is None or not has_blocks(weights):
        return encoded(weights if weights.is_meta else gather(anchor, slices).sub_(weights), name)
    payload = codec.new_payload(weights)
    differences = (
        torch.sub(_read(anchor, position), block, out=block)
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
    """Write `merged` weights to the anchor's slices; return them minus those that were sent.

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
        sent = torch.sub(_read(anchor, position), difference, out=difference)
        scatter(anchor, position, block)
        block.sub_(sent)
    return merged


def _positioned(
    slices: Sequence[slice], blocks: Sequence[Tensor]
) -> Iterator[tuple[Sequence[slice], Tensor]]:
    """Yield the slices of each block of a fragment, and the block."""
    return zip(cut_slices(slices, map(len, blocks)), blocks, strict=True)


def _read(anchor: Tensor, slices: Sequence[slice]) -> Tensor:
    return anchor[slices[0]] if len(slices) == 1 else gather(anchor, slices)
