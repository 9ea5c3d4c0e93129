"""Checksums by which workers find the buffers in which they differ, and send only those.

A quantised base model or a mask never changes, and may be far larger than the trained parameters.
The workers compare their buffers in each round and remember nothing, so a buffer may begin to
change at any time, and joiners and checkpoints need not know which have.

A buffer's *mark* is the 32 bits of its CRC, each as a float. The workers' buffers differ where a
mean of marks is neither 0 nor 1, so all that agree on the mean select the same buffers.
"""

from itertools import accumulate, pairwise

import torch
from torch import Tensor

from gossamer.training.layout import merge
from gossamer.training.replica import Replica
from gossamer.training.sharding.crc import crc32

KIND = "buffer_marks"
_BITS = 32
# Smaller buffers are sent as they are: comparing them first would add latency and save little.
_BYTES_MIN = 4096
_SHARE_OF_PARAMETERS_MIN = 1 / 8

Selection = tuple[tuple[slice, ...], tuple[slice, ...]]
"""Slices of a replica's float buffers, and of its counters."""


def compares_buffers(replica: Replica) -> bool:
    """Return whether the buffers are large enough to be compared first; alike on all workers."""
    if replica.buffer_sizes is None or replica.buffers.is_meta:
        return False
    parameter_bytes = replica.layout.numel * replica.layout.dtype.itemsize
    num_bytes = replica.buffers.nbytes + replica.counters.nbytes
    return num_bytes > max(_BYTES_MIN, _SHARE_OF_PARAMETERS_MIN * parameter_bytes)


def marks_of(replica: Replica) -> Tensor:
    """Return the marks of all buffers, [buffers * 32]."""
    vectors = zip((replica.buffers, replica.counters), _slices_of(replica), strict=True)
    sums = [crc32(vector[piece]) for vector, pieces in vectors for piece in pieces]
    return replica.buffers.new_tensor([crc >> bit & 1 for crc in sums for bit in range(_BITS)])


def differing(replica: Replica, mean: Tensor, num_workers: int) -> Selection:
    """Return the buffers that differ, from the mean of the marks of up to so many workers."""
    is_mixed = torch.minimum(mean, 1 - mean) > 0.5 / num_workers
    differs = iter(is_mixed.view(-1, _BITS).any(dim=1).tolist())
    floats, integers = ([s for s in pieces if next(differs)] for pieces in _slices_of(replica))
    return merge(floats), merge(integers)


def _slices_of(replica: Replica) -> list[list[slice]]:
    assert replica.buffer_sizes is not None
    return [
        [slice(start, stop) for start, stop in pairwise(accumulate(sizes, initial=0))]
        for sizes in replica.buffer_sizes
    ]
