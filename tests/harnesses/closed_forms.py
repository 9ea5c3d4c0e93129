"""Closed forms with which tests compare the product: mixing, goodput and the codecs' errors."""

from collections.abc import Iterable, Sequence

import numpy as np
import torch
from torch import Tensor

from gossamer.comm.codec import Codec
from gossamer.comm.codec.blocks import BlockCodec, E3M0Codec, IntegerCodec
from gossamer.comm.codec.floats import FloatCodec
from gossamer.comm.codec.sparse import TopKCodec
from gossamer.comm.codec.ternary import _FIRST_SENT_BIN, TernaryCodec
from gossamer.comm.mixing.graphs import Matrix
from gossamer.comm.mixing.matchings import Matching
from gossamer.sim.faults.chaos import Chaos

_UNIT_ROUNDOFF = {torch.float32: 2.0**-24, torch.bfloat16: 2.0**-8, torch.float16: 2.0**-11}
_TINY = {torch.float32: 2.0**-150, torch.bfloat16: 2.0**-134, torch.float16: 2.0**-25}
_SMALLEST = 2.0**-126  # below this, fp32 numbers lose digits
_SLACK = 1 + 2.0**-18  # what rounding in fp32 adds


def matching_matrix(
    matching: Matching, members: Sequence[int], failed: Iterable[tuple[int, int]] = ()
) -> Matrix:
    """Return W [M, M] of pair averages; a worker alone or in a failed pair keeps its value."""
    row = {worker: k for k, worker in enumerate(members)}
    met = [worker for pair in matching for worker in pair]
    assert len(set(met)) == len(met)
    lost = {frozenset(pair) for pair in failed}
    w = np.eye(len(row))
    for a, b in matching:
        if frozenset((a, b)) not in lost:
            w[np.ix_((row[a], row[b]), (row[a], row[b]))] = 0.5
    return w


def expected_contraction_of_random_pairs(num_workers: int) -> float:
    """Return rho of one uniformly random perfect matching: (M - 2) / (2 (M - 1)) for even M.

    For odd M, where one worker is left alone, it is 1/2: two given workers meet with probability
    1/M instead of 1/(M - 1), and rho = 1 - (M/2) P(meet). One worker gives 0.
    """
    if num_workers == 1:
        return 0.0
    if num_workers % 2:
        return 0.5
    return (num_workers - 2) / (2 * (num_workers - 1))


def expected_goodput(chaos: Chaos, num_workers: int) -> float:
    """Return a worker's goodput in the long run."""
    rate = chaos.rate(num_workers)
    return 1 / (1 + (chaos.shrink + chaos.grow) * rate / (1 + chaos.notice * rate))


def error_bound(codec: Codec, values: Tensor) -> Tensor:
    """Return the largest possible error of each of `values` [n] after decoding."""
    if values.numel() == 0:
        return values
    if isinstance(codec, FloatCodec):
        return _rounding_bound(values, codec.dtype)
    if isinstance(codec, TopKCodec):
        bound = values.abs()
        kept = codec._indices(values)
        bound[kept] = _rounding_bound(values[kept], torch.float32)
        return bound
    assert isinstance(codec, BlockCodec)
    blocks = values.float().abs().split(codec.block)
    exact = torch.cat([_block_bound(codec, block).expand_as(block) for block in blocks])
    return (exact * _SLACK + _SMALLEST).to(values.dtype)


def _rounding_bound(values: Tensor, dtype: torch.dtype) -> Tensor:
    if values.dtype is dtype:
        return torch.zeros_like(values)
    return (values.abs() * _UNIT_ROUNDOFF[dtype]).clamp_min(_TINY[dtype])


def _block_bound(codec: BlockCodec, magnitudes: Tensor) -> Tensor:
    """Return the bound for one block, in exact arithmetic."""
    largest = magnitudes.amax(dim=0, keepdim=True)
    if isinstance(codec, IntegerCodec):
        return codec.scales_of(largest) * (0.5 if codec._has_zero else 1.0)
    if isinstance(codec, E3M0Codec):
        return torch.maximum(magnitudes / 3, largest * 2.0**-7)
    assert isinstance(codec, TernaryCodec)
    # A sent magnitude and its scale both lie between a fifth of the largest and the largest.
    return 0.81 * largest + _FIRST_SENT_BIN * _SMALLEST
