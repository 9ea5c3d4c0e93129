"""The dense slices of batches of tiles: one `ternary` payload for each, in one call of the codec.

Each slice is padded with zeros to whole blocks. A shorter last block has its digits closer together
(`TernaryCodec`), so they are first moved to their places in a whole one.
"""

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from gossamer.comm.codec.partial import DENSE
from gossamer.comm.codec.ternary import DIGITS

_WIDTH = DENSE.block // DIGITS
_SCALE_BYTES = DENSE.scale_dtype.itemsize


class _Sizes(NamedTuple):
    """The layout of a batch of slices.

    Args:
        num_blocks: of each.
        whole, rest: its values in whole blocks, and those in a shorter last one.
        rest_width: the bytes of the latter.
    """

    num_slices: int
    num_blocks: int
    whole: int
    rest: int
    rest_width: int

    @classmethod
    def of(cls, count: int, numel: int) -> _Sizes:
        rest = numel % DENSE.block
        num_blocks = math.ceil(numel / DENSE.block)
        return cls(count, num_blocks, numel - rest, rest, math.ceil(rest / DIGITS))

    def last_digits(self, padded: Tensor) -> Tensor:
        """Return the last block's places in padded slices, as [slices, 5, `rest_width`]."""
        return torch.unflatten(padded[:, self.whole :], 1, (DIGITS, _WIDTH))[
            :, :, : self.rest_width
        ]


def _num_blocks(sizes: Sequence[_Sizes]) -> int:
    return sum(own.num_slices * own.num_blocks for own in sizes)


def _by_batch(vector: Tensor, sizes: Sequence[_Sizes], width: int) -> Iterator[Tensor]:
    """Yield each batch's view [slices, items] of a vector with `width` items for each block."""
    lengths = [own.num_slices * own.num_blocks * width for own in sizes]
    parts = vector.split_with_sizes(lengths) if len(sizes) > 1 else [vector]
    for own, part in zip(sizes, parts, strict=True):
        yield part.view(own.num_slices, own.num_blocks * width)


def _sections(payload: Tensor, sizes: Sequence[_Sizes]) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield each batch's scales and codes within the payload of all padded slices."""
    scales, codes = payload.tensor_split([_num_blocks(sizes) * _SCALE_BYTES])
    by_batch = _by_batch(scales, sizes, _SCALE_BYTES), _by_batch(codes, sizes, _WIDTH)
    for own, own_scales, own_codes in zip(sizes, *by_batch, strict=True):
        yield own_scales, own_codes[:, : own.whole // DIGITS + own.rest_width]


def encode_slices(batches: Sequence[Tensor]) -> list[tuple[Tensor, Tensor]]:
    """Return, for each batch [slices, values], the halves of its rows' payloads: scales and codes.

    A value that is not finite gives a scale that is not.
    """
    sizes = [_Sizes.of(*values.shape) for values in batches]
    padded = batches[0].new_zeros(_num_blocks(sizes) * DENSE.block)
    for own, values, part in zip(
        sizes, batches, _by_batch(padded, sizes, DENSE.block), strict=True
    ):
        if own.whole:
            part[:, : own.whole].copy_(values[:, : own.whole])
        if own.rest:
            rest = pad(values[:, own.whole :], (0, -own.rest % DIGITS))
            own.last_digits(part).copy_(torch.unflatten(rest, 1, (DIGITS, -1)))
    return list(_sections(DENSE.encode(padded, checks=False), sizes))


def decode_slices(batches: Sequence[Tensor], numels: Sequence[int]) -> list[Tensor]:
    """Return the fp32 values [slices, numel] of each batch of payloads [slices, bytes]."""
    sizes = list(map(_Sizes.of, map(len, batches), numels, strict=True))
    padded = batches[0].new_empty(_num_blocks(sizes) * DENSE.block, dtype=torch.float32)
    joined = batches[0].new_zeros(DENSE.num_bytes(len(padded)))
    for payloads, (scales, codes) in zip(batches, _sections(joined, sizes), strict=True):
        scales.copy_(payloads[:, : scales.shape[1]])
        codes.copy_(payloads[:, scales.shape[1] :])
    DENSE.decode(joined, padded)
    decoded = []
    for own, numel, part in zip(sizes, numels, _by_batch(padded, sizes, DENSE.block), strict=True):
        if own.rest:
            rest = own.last_digits(part).clone(memory_format=torch.contiguous_format)
            part[:, own.whole : numel] = rest.flatten(1)[:, : own.rest]
        decoded.append(part[:, :numel])
    return decoded
