"""The top-k codec: only the largest values are sent, with their indices."""

import math
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from gossamer.comm.codec.base import (
    LARGEST,
    as_bytes,
    check_encodable,
    check_payload,
    from_bytes,
    largest_of,
)
from gossamer.core.tensors.values import as_one_call
from gossamer.errors import EncodingError
from gossamer.training.layout import blocks_of

_INT32_MAX = 2**31 - 1
_SAMPLE = 1 << 14  # values from which the smallest kept magnitude of a long vector is estimated


@dataclass(frozen=True)
class TopKCodec:
    """The `share` of values that are largest in magnitude, exactly; the others are decoded as 0.

    Indices come first, ascending, in four bytes (eight where the vector is longer than 2^31 - 1),
    then fp32 values. Of equal magnitudes the first ones are kept. What is left out is meant to be
    sent later: see `Coding.residual`.

    Source: S. Stich et al., "Sparsified SGD with Memory", NeurIPS 2018, arXiv:1809.07599.
    """

    name: str
    share: float

    def num_kept(self, numel: int) -> int:
        """Return how many values are kept: at least one of a vector that is not empty."""
        return min(numel, max(1, math.ceil(self.share * numel)))

    def num_bytes(self, numel: int) -> int:
        """Return a payload's size: an index and four bytes for each value that is kept."""
        return self.num_kept(numel) * (self.index_dtype(numel).itemsize + 4)

    @staticmethod
    def index_dtype(numel: int) -> torch.dtype:
        """Return the type of the indices in the payload of `numel` values."""
        return torch.int32 if numel <= _INT32_MAX else torch.int64

    def encode(self, values: Tensor) -> Tensor:
        """See `Codec`."""
        check_encodable(values, self, LARGEST)
        numel = values.numel()
        if values.is_meta or numel == 0:
            return values.new_empty(self.num_bytes(numel), dtype=torch.uint8)
        indices = self._indices(values.detach())
        kept = values[indices].to(torch.float32)
        return torch.cat([as_bytes(indices.to(self.index_dtype(numel))), as_bytes(kept)])

    def _indices(self, values: Tensor) -> Tensor:
        """Return the indices that are kept, ascending.

        Selection is slow, so a sample of a long vector first gives a floor that about twice as
        many values exceed as are kept. The result does not depend on it: if too few do, all
        values are searched.
        """
        numel = values.numel()
        count = self.num_kept(numel)
        if numel >= 8 * _SAMPLE and self.share <= 0.25:
            sample = values[:: numel // _SAMPLE | 1].abs()  # odd, so as to meet all columns
            floor = kth_largest(sample, 2 * self.num_kept(sample.numel()) + 8)
            candidates = _indices_above(values, floor)
            if candidates.numel() >= count:
                return candidates[_largest(values[candidates].abs_(), count)]
        return _largest(values.abs(), count)

    def decode(self, payload: Tensor, out: Tensor) -> None:
        """See `Codec`. Indices that are not ascending, or too large, raise `EncodingError`."""
        check_payload(payload, out.numel(), self)
        if out.is_meta or out.numel() == 0:
            return
        split = self.num_kept(out.numel()) * self.index_dtype(out.numel()).itemsize
        indices = self.checked_indices(payload[:split], out.numel())
        out.zero_()
        out[indices] = from_bytes(payload[split:], torch.float32).to(out.dtype)

    def largest_decoded(self, payload: Tensor, numel: int) -> float:
        """See `Codec`."""
        check_payload(payload, numel, self)
        if numel == 0:
            return 0.0
        split = self.num_kept(numel) * self.index_dtype(numel).itemsize
        self.checked_indices(payload[:split], numel)
        return largest_of(from_bytes(payload[split:], torch.float32))

    def checked_indices(self, section: Tensor, numel: int) -> Tensor:
        """Return the indices at the beginning of a payload of `numel` values; see `decode`."""
        indices = from_bytes(section, self.index_dtype(numel)).long()
        inside = int(indices[0]) >= 0 and int(indices[-1]) < numel
        if not inside or not bool((indices.diff() > 0).all()):
            raise EncodingError(f"{self.name}: indices in the payload are not ascending")
        return indices


def _is_for_numpy(values: Tensor) -> bool:
    """Return whether NumPy can read them: it compares and selects several times as fast."""
    return type(values) is Tensor and values.is_cpu and values.dtype is not torch.bfloat16


@as_one_call
def _indices_above(values: Tensor, floor: Tensor) -> Tensor:
    """Return the ascending indices of the magnitudes above `floor`."""
    if not _is_for_numpy(values):
        return torch.nonzero(values.abs() > floor).reshape(-1)
    found = []
    start = 0
    for (block,) in blocks_of(values):
        found.append(np.flatnonzero(np.abs(block.numpy()) > floor.numpy()) + start)
        start += block.numel()
    return torch.from_numpy(np.concatenate(found))


def _largest(magnitudes: Tensor, count: int) -> Tensor:
    """Return the ascending indices of the `count` largest magnitudes; of equal ones the first."""
    threshold = kth_largest(magnitudes, count)
    is_kept = magnitudes > threshold
    ties = torch.nonzero(magnitudes == threshold).reshape(-1)
    is_kept[ties[: count - int(is_kept.sum())]] = True
    return torch.nonzero(is_kept).reshape(-1)


def kth_largest(magnitudes: Tensor, k: int) -> Tensor:
    """Return the k-th largest value of a vector, or of each row of a matrix."""
    position = magnitudes.shape[-1] - k
    if _is_for_numpy(magnitudes):
        return torch.from_numpy(np.partition(magnitudes.numpy(), position))[..., position]
    return magnitudes.kthvalue(position + 1).values
