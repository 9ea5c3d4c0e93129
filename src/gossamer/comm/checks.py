"""Checks on tensors that peers have sent, before anything is computed with them.

A tensor of the wrong shape or dtype, or with values that are not finite, counts as lost. With
`norm_ratio_max` norms are compared too: averages scale down a contribution that is too long, and
pairs and neighbours refuse it. A process warns of the first invalid tensor from each peer.
"""

import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate

import numpy as np
import torch
from torch import Tensor

from gossamer.core.tensors.streams import read_back
from gossamer.core.tensors.values import is_finite, raw_bytes
from gossamer.errors import PayloadCorrupt
from gossamer.training.devices import to_host
from gossamer.training.layout import in_one_piece
from gossamer.training.sharding import LocalShard, ShardedTensor, ShardGroup, gathered, on_ranks

_FEW = 2048  # values
_PLAIN_TYPES = (torch.float32, torch.float64, torch.uint8)  # of them numpy makes arrays
EQUALS_LEAST = 16  # values of two vectors that are not equal by chance, however coarse their codec


def checksum(values: Tensor) -> int:
    """Return a number that changes with the bits of `values`; 0 for tensors without storage.

    The sum of all 64-bit words: one pass, as fast as memory is read. Of few values it is their
    CRC, as there the sum's preparations would take most of the time.
    """
    if values.is_meta or values.numel() == 0:
        return 0
    if values.numel() <= _FEW and values.dtype in _PLAIN_TYPES:
        return zlib.crc32(to_host(gathered(values)).contiguous().numpy(force=True).data)
    if isinstance(values, ShardedTensor):
        return int(sum(values.group.call(_sum_of_runs, values)) % 2**64)
    return _sum_of_words(values)


def checksum_from_sums(parts: Sequence[Tensor], sums: Sequence[int | None]) -> int:
    """Return the `checksum` of a vector in parts, from known sums of all its 64-bit words.

    If a sum is None, the values are read.
    """
    known = [total for total in sums if total is not None]
    if len(known) < len(sums) or sum(part.numel() for part in parts) <= _FEW:
        return checksum(in_one_piece(parts))
    return sum(known) % 2**64


def checksum_of_runs(parts: Sequence[Tensor]) -> int:
    """Return the `checksum` of a vector in parts, without copying them."""
    offsets = accumulate((part.nbytes for part in parts), initial=0)
    return checksum_from_sums(parts, list(map(_sum_of_words, parts, offsets, strict=False)))


class Digest:
    """The `checksum` of a vector, taken block by block while each is still in the cache.

    The ranks of a site take it on their own, and `collect` waits for them.

    Attributes:
        is_finite: false if `checks_finite`, and a value is not.
    """

    def __init__(self, values: Tensor, *, checks_finite: bool) -> None:
        self._numel = values.numel()
        self._checks_finite = checks_finite
        self.checksum = 0
        self.is_finite = True
        self._of_ranks: Callable[[], list[tuple[int, bool]]] | None = None

    @property
    def is_pending(self) -> bool:
        """Return whether the attributes are not final before `collect`."""
        return self._of_ranks is not None

    def collect(self) -> None:
        """Wait for the parts that the ranks of a site have taken."""
        if self._of_ranks is not None:
            sums, are_finite = zip(*self._of_ranks(), strict=True)
            self.checksum = sum(sums) % 2**64
            self.is_finite = all(are_finite)
            self._of_ranks = None

    def add(self, block: Tensor) -> None:
        """Add the whole vector, or a block that begins at a multiple of 8 bytes."""
        if isinstance(block, ShardedTensor) and block.numel() > _FEW:  # it has no blocks
            self._of_ranks = block.group.ask(_digest_of_runs, block, self._checks_finite)
            return
        if self._checks_finite and not is_finite(block):
            self.is_finite = False
        added = checksum(block) if block.numel() == self._numel else _sum_of_words(block)
        self.checksum = (self.checksum + added) % 2**64


def _sum_of_words(values: Tensor, offset: int = 0) -> int:
    """Return what `values` add to the checksum of a vector in which they begin at this byte."""
    if values.is_cpu and values.dtype in _PLAIN_TYPES and offset % 8 == values.nbytes % 8 == 0:
        return int(np.add.reduce(values.numpy(force=True).ravel().view(np.uint64)))
    raw = raw_bytes(values)
    start = min(-offset % 8, raw.numel())
    stop = raw.numel() - (raw.numel() - start) % 8
    body = raw[start:stop]
    if body.is_cpu:
        words = int(np.add.reduce(body.numpy().view(np.uint64), dtype=np.uint64))
    else:  # on the device; the signed sum wraps around in the same way
        aligned = body.clone() if body.storage_offset() % 8 else body
        words = int(read_back(aligned.view(torch.int64).sum())) if stop > start else 0
    if start:
        words += int.from_bytes(raw[:start].tolist(), "little") << 8 * (offset % 8)
    if stop < raw.numel():
        words += int.from_bytes(raw[stop:].tolist(), "little")
    return words % 2**64


@on_ranks
def _sum_of_runs(group: ShardGroup, values: LocalShard) -> int:
    size = values.local.element_size()
    runs = values.placement.shifted_runs(group.rank, max(8 // size, 1))
    return sum(_sum_of_words(values.local[own], start * size) for start, own in runs)


@on_ranks
def _digest_of_runs(group: ShardGroup, values: LocalShard, checks_finite: bool) -> tuple[int, bool]:
    return _sum_of_runs(group, values), not checks_finite or is_finite(values.local)


def check_alike(payload: Tensor, like: Tensor) -> None:
    """Raise `PayloadCorrupt` unless a peer's payload has the shape and dtype of `like`."""
    if payload.dtype is not like.dtype or payload.shape != like.shape:
        raise PayloadCorrupt(
            f"{like.dtype} of shape {tuple(like.shape)} was due from a peer; it sent "
            f"{payload.dtype} of shape {tuple(payload.shape)}"
        )


@dataclass(frozen=True, slots=True)
class ShapeCheck:
    """A `Read` that leaves the values to a `Digest`, and so is quick enough for the event loop."""

    like: Tensor

    def __call__(self, payload: Tensor) -> Tensor:
        check_alike(payload, self.like)
        return payload


def checked(payload: Tensor, like: Tensor) -> Tensor:
    """Return a peer's payload. Raises `PayloadCorrupt` unless it is finite and matches `like`.

    Torch would broadcast another shape and convert another dtype, and one value that is not finite
    spoils every mean that includes it. The sender's own check is not enough, as it may be faulty.
    """
    check_alike(payload, like)
    if not is_finite(payload):
        raise PayloadCorrupt("a peer has sent values that are not finite")
    return payload


def has_equals(vectors: Sequence[Tensor]) -> bool | None:
    """Return whether two vectors have the same bits; None for short ones and zeros, which may.

    Only those with the same ends are compared, so that it costs next to nothing.
    """
    if vectors[0].is_meta or vectors[0].numel() < EQUALS_LEAST:
        return None
    known: dict[tuple[float, float], Tensor] = {}
    found: bool | None = False
    for vector in vectors:
        flat = vector.reshape(-1)
        other = known.setdefault((float(flat[0]), float(flat[-1])), flat)
        if other is not flat and torch.equal(other, flat):
            if bool(flat.any()):
                return True
            found = None
    return found


def check_norms(mine: Tensor, theirs: Tensor, ratio_max: float | None) -> None:
    """Raise `PayloadCorrupt` where one vector is more than `ratio_max` times as long as the other.

    Both ends compare the same two vectors, and so refuse each other or neither does. None: no
    bound.
    """
    if ratio_max is None or mine.is_meta:
        return
    shorter, longer = sorted((_norm(mine), _norm(theirs)))
    if longer > ratio_max * shorter > 0:
        raise PayloadCorrupt(
            f"the norms of two workers' vectors, {shorter:.3g} and {longer:.3g}, differ by more "
            f"than the factor {ratio_max:g} of norm_ratio_max"
        )


def clipped(
    vectors: Sequence[Tensor], ratio_max: float | None, *, usual: float = 0.0
) -> list[Tensor]:
    """Return the vectors, each scaled down to at most `ratio_max` times the median norm.

    Of an even number the lower median counts, so that of two the shorter one does. None: no bound.

    Args:
        usual: a norm that is no sign of divergence; it counts where the median is below.
    """
    if ratio_max is None or vectors[0].is_meta:
        return list(vectors)
    norms = [_norm(vector) for vector in vectors]
    limit = ratio_max * max(usual, sorted(norms)[(len(norms) - 1) // 2])
    return [
        vector * (limit / norm) if norm > limit > 0 else vector
        for vector, norm in zip(vectors, norms, strict=True)
    ]


def _norm(vector: Tensor) -> float:
    """Return the Euclidean norm; in double precision, as squares of large values overflow."""
    return float(torch.linalg.vector_norm(vector, dtype=torch.float64))
