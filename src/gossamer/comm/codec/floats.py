"""Codecs that round each value to a floating-point format."""

from dataclasses import dataclass

import torch
from torch import Tensor

from gossamer.comm.codec.base import (
    as_bytes,
    check_encodable,
    check_payload,
    from_bytes,
    largest_of,
)


@dataclass(frozen=True)
class FloatCodec:
    """fp32, bf16 or fp16, to nearest, ties to even. fp32 values in fp32 come back bit for bit.

    Source: IEEE 754, and its upper half, bfloat16.
    """

    name: str
    dtype: torch.dtype

    def num_bytes(self, numel: int) -> int:
        """Return the size: two or four bytes a value."""
        return numel * self.dtype.itemsize

    def encode(self, values: Tensor) -> Tensor:
        """See `Codec`."""
        check_encodable(values, self, torch.finfo(self.dtype).max)
        if values.is_meta:
            return values.new_empty(self.num_bytes(values.numel()), dtype=torch.uint8)
        return as_bytes(values.to(self.dtype, copy=True).contiguous())

    def decode(self, payload: Tensor, out: Tensor) -> None:
        """See `Codec`."""
        check_payload(payload, out.numel(), self)
        if out.is_meta:
            return
        out.copy_(self._numbers(payload))

    def largest_decoded(self, payload: Tensor, numel: int) -> float:
        """See `Codec`."""
        check_payload(payload, numel, self)
        return largest_of(self._numbers(payload))

    def _numbers(self, payload: Tensor) -> Tensor:
        is_aligned = payload.stride() == (1,) and not payload.storage_offset()  # needs no copy
        return payload.view(self.dtype) if is_aligned else from_bytes(payload, self.dtype)
