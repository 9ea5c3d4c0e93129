"""The dense slices of a batch of tiles: one `ternary` payload for each, in one call of the codec.

Each slice is padded with zeros to whole blocks. A shorter last block has its digits closer together
(`TernaryCodec`), so they are first moved to their places in a whole one.
"""

import math
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from gossamer.codec.partial import DENSE
from gossamer.codec.ternary import DIGITS

_WIDTH = DENSE.block // DIGITS


class _Sizes(NamedTuple):
    """The layout of one slice.

    Args:
        whole, rest: the values in whole blocks, and those in a shorter last one.
        rest_width: the bytes of the latter.
    """

    num_blocks: int
    whole: int
    rest: int
    rest_width: int

    @classmethod
    def of(cls, numel: int) -> _Sizes:
        rest = numel % DENSE.block
        return cls(math.ceil(numel / DENSE.block), numel - rest, rest, math.ceil(rest / DIGITS))

    @property
    def scale_bytes(self) -> int:
        return self.num_blocks * DENSE.scale_dtype.itemsize

    @property
    def code_bytes(self) -> int:
        return self.whole // DIGITS + self.rest_width

    def last_digits(self, padded: Tensor) -> Tensor:
        """Return the last block's places in padded slices, as [slices, 5, `rest_width`]."""
        return torch.unflatten(padded[:, self.whole :], 1, (DIGITS, _WIDTH))[
            :, :, : self.rest_width
        ]

    def sections(self, payload: Tensor, count: int) -> tuple[Tensor, Tensor]:
        """Return each slice's scales and codes within the payload of `count` padded slices."""
        scales, codes = payload.tensor_split([count * self.scale_bytes])
        codes = codes.view(count, self.num_blocks * _WIDTH)
        return scales.view(count, self.scale_bytes), codes[:, : self.code_bytes]


def encode_slices(values: Tensor) -> tuple[Tensor, Tensor]:
    """Return the two halves of each row's payload: its scales, and its codes.

    A value that is not finite gives a scale that is not.
    """
    count, numel = values.shape
    sizes = _Sizes.of(numel)
    padded = pad(values[:, : sizes.whole], (0, DENSE.block if sizes.rest else 0))
    if sizes.rest:
        rest = pad(values[:, sizes.whole :], (0, -sizes.rest % DIGITS))
        sizes.last_digits(padded).copy_(torch.unflatten(rest, 1, (DIGITS, -1)))
    return sizes.sections(DENSE.encode(padded.flatten(), checks=False), count)


def decode_slices(payloads: Tensor, numel: int) -> Tensor:
    """Return the fp32 values [slices, `numel`] of payloads [slices, bytes]."""
    count = len(payloads)
    sizes = _Sizes.of(numel)
    padded = payloads.new_empty(count, sizes.num_blocks * DENSE.block, dtype=torch.float32)
    joined = payloads.new_zeros(DENSE.num_bytes(padded.numel()))
    scales, codes = sizes.sections(joined, count)
    scales.copy_(payloads[:, : sizes.scale_bytes])
    codes.copy_(payloads[:, sizes.scale_bytes :])
    DENSE.decode(joined, padded.view(-1))
    if sizes.rest:
        rest = sizes.last_digits(padded).clone(memory_format=torch.contiguous_format)
        padded[:, sizes.whole : numel] = rest.flatten(1)[:, : sizes.rest]
    return padded[:, :numel]
