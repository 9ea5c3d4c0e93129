"""A device's proof that it gets the same global weights from an update as a CPU does.

Sites with different GPUs, or none, must keep the same bits. Decoding is exact by design, but a
device could still flush tiny numbers to zero, or lose the sign of a zero.
"""

import torch
from torch import Tensor

from gossamer.comm.codec.partial.formats import DENSE, RANK_MAX, PartialFormat
from gossamer.comm.codec.payloads import precise_codec
from gossamer.comm.mixing.fragments import Fragment, equal_fragments
from gossamer.decoupled.vectors import answers, partial_merge
from gossamer.training.layout import ParameterLayout, Slot

_SHAPE = 160, 131  # whose slices end within a block
_FORM = PartialFormat(RANK_MAX, num_slices=3, slice_index=1)
_SUBNORMAL = 2.0**-140


def decodes_like_host(device: torch.device) -> bool:
    """Return whether fixed updates of each format give a device's weights the CPU's checksums.

    The device also encodes an answer, so that it loads its libraries before the training does.
    """
    slot = Slot("matrix", _SHAPE, 0, torch.float32, decay=True)
    (part,) = equal_fragments(ParameterLayout((slot,)), 1)
    generator = torch.Generator().manual_seed(0)
    anchor, weights = torch.randn(2, *_SHAPE, generator=generator, dtype=slot.dtype, device="cpu")
    # No update moves these rows, so they show whether a zero was subtracted without a trace.
    anchor[:10] = weights[:10] = _SUBNORMAL
    anchor[10:20] = weights[10:20] = -0.0
    anchor, weights = anchor.flatten(), weights.flatten()
    own = anchor.to(device)
    partial_merge.encode_answer(own, part, weights.to(device), _FORM, {})
    return _checksums(own, part, anchor, weights) == _checksums(anchor, part, anchor, weights)


def _checksums(vector: Tensor, part: Fragment, anchor: Tensor, weights: Tensor) -> list[int]:
    """Return the checksums of `vector` less the host's encodings of `anchor - weights`."""
    update = partial_merge.encode_answer(anchor, part, weights, _FORM, {})
    results = [partial_merge.merged_weights(vector, part, update)]
    for name in DENSE.name, precise_codec(DENSE.name, part.numel):
        update = answers.encode_answer(anchor, part.slices, weights, name)
        results.append(answers.merged_weights(vector, part.slices, update, name))
    return [checksum for _, checksum in results]
