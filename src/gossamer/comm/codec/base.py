"""The interface of codecs: a flat vector to bytes and back; the length alone decides the size.

Codecs are pure functions. All who decode a payload get the same values. Its sender uses these too,
instead of the original ones, so that all hold the same bits.
"""

from typing import Protocol

import torch
from torch import Tensor

from gossamer.errors import EncodingError

LARGEST = 2.0**126
"""The largest magnitude that codecs with a scale take: their sums and products stay finite."""

SMALLEST = 2.0**-126
"""Below this, numbers lose digits."""


class Codec(Protocol):
    """A payload encoding. All vectors are flat and floating-point; payloads are uint8."""

    @property
    def name(self) -> str:
        """Return the name in recipes, such as "int4" or "topk:0.01"; `codec_of` reads it."""

    def num_bytes(self, numel: int) -> int:
        """Bytes of a payload of `numel` values."""

    def encode(self, values: Tensor) -> Tensor:
        """Return `values` [n] as a new uint8 payload [num_bytes(n)]; `values` are kept.

        On tensors without storage, a payload without storage. Raises `EncodingError` where a value
        is not finite, or larger than the encoding can hold.
        """

    def decode(self, payload: Tensor, out: Tensor) -> None:
        """Write the values of a payload to `out` [n].

        Raises `EncodingError` where the payload has another size than one of n values has.
        """

    def largest_decoded(self, payload: Tensor, numel: int) -> float:
        """Return a bound on the magnitudes that a payload decodes to, without decoding it.

        It is not finite if one of them may not be. Raises as `decode` does.
        """


def check_flat(values: Tensor, codec: Codec) -> None:
    """Raise `EncodingError` unless `values` are a flat vector of floats."""
    if values.ndim != 1 or not values.is_floating_point():
        raise EncodingError(
            f"{codec.name}: a flat vector of floats is encoded; got {values.dtype} of shape "
            f"{tuple(values.shape)}"
        )


def largest_of(values: Tensor) -> float:
    """Return the largest magnitude of `values`: NaN if one is, and 0 if there are none."""
    if values.is_meta or values.numel() == 0:
        return 0.0
    low, high = values.aminmax()
    return float(torch.maximum(-low, high))


def check_encodable(values: Tensor, codec: Codec, largest: float) -> None:
    """Raise `EncodingError` unless `values` are a flat vector of finite numbers up to `largest`."""
    check_flat(values, codec)
    extreme = largest_of(values)
    if not extreme <= largest:
        what = "not finite" if extreme - extreme != 0 else f"of magnitude {extreme:g}"
        raise EncodingError(f"{codec.name}: holds numbers up to {largest:g}; one is {what}")


def check_payload(payload: Tensor, numel: int, codec: Codec) -> None:
    """Raise `EncodingError` unless `payload` has the shape of one of `numel` values."""
    wanted = codec.num_bytes(numel)
    if payload.dtype is not torch.uint8 or tuple(payload.shape) != (wanted,):
        raise EncodingError(
            f"{codec.name}: {wanted} bytes are {numel} values; got {payload.dtype} of shape "
            f"{tuple(payload.shape)}"
        )


def as_bytes(values: Tensor) -> Tensor:
    """Return a uint8 view [bytes] of a contiguous tensor's memory."""
    return values.reshape(-1).view(torch.uint8)


def from_bytes(payload: Tensor, dtype: torch.dtype) -> Tensor:
    """Return the bytes of a payload as numbers of `dtype`, in new memory.

    A copy, because a part of a payload need not begin where a number of `dtype` may.
    """
    return payload.clone().view(dtype)
