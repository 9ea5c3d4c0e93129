"""SparseLoCo's messages: the largest values of each chunk of a model's tensors, in 12 + 2 bits.

A chunk is a block of 64 x 64 values of a matrix, or a run of 64 values of a vector; a side that 64
does not divide takes its largest divisor below 64. A chunk of n values keeps
`max(1, round(n k / 4096))` of them, and of equal magnitudes the first. A kept value is an *entry*.
Entries are ordered by tensor, chunk (row by row) and index in the chunk.

With mean m and standard deviation s of a tensor's entries, the code of one is
`clamp(round((value - m) / (1.5 s) + 2), 0, 3)`. It decodes to the mean of those with that code.

| section of a payload | bytes |
|---|---|
| the table of each tensor; without quantisation the entries | 4 numbers a tensor; one an entry |
| the low 8 bits of each index | 1 an entry |
| the high 4 bits | 1/2 |
| the codes, with quantisation | 1/4 |

The format depends on the tensors' shapes, so it is no `Codec`. Vectors are read and written in
blocks of whole chunks. A site's rank 0 gathers one block at a time, and holds the payloads.

Source: A. Sarfi et al., "Communication Efficient LLM Pre-training with SparseLoCo", 2025,
arXiv:2508.15706, and the authors' code.
"""

import itertools
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property, lru_cache
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.comm.codec.base import as_bytes, from_bytes
from gossamer.comm.codec.sparse import kth_largest
from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.values import is_finite, norm_of
from gossamer.errors import EncodingError
from gossamer.training.layout import ParameterLayout, Slot
from gossamer.training.sharding import gathered

SIDE = 64
CHUNK_VALUES = SIDE * SIDE
_LEVELS = 4
_STEP = 1.5  # standard deviations from one code to the next
_BLOCK_VALUES = 1 << 21  # of a block, unless one row of chunks has more


class _Band(NamedTuple):
    """Whole rows of chunks of one tensor, as a matrix.

    Args:
        tensor: its number among those that are not empty.
        start: the offset in the flat vector.
        height, width: the shape of a chunk.
        kept: entries of a chunk.
    """

    tensor: int
    start: int
    rows: int
    columns: int
    height: int
    width: int
    kept: int

    @property
    def numel(self) -> int:
        return self.rows * self.columns

    @property
    def num_entries(self) -> int:
        return self.numel // (self.height * self.width) * self.kept

    def split(self) -> Iterator[_Band]:
        """Yield its parts that fit a block."""
        rows = max(1, _BLOCK_VALUES // (self.height * self.columns)) * self.height
        for row in range(0, self.rows, rows):
            start = self.start + row * self.columns
            yield self._replace(start=start, rows=min(rows, self.rows - row))


class _Block(NamedTuple):
    """Consecutive bands that are decoded together, so that small tensors cost few operations."""

    bands: tuple[_Band, ...]
    values: slice  # of the flat vector
    entries: slice


class _Chunks(NamedTuple):
    """The chunk of each entry of a block, all int64 [entries]."""

    origin: Tensor  # its first value, in the block
    width: Tensor
    gap: Tensor  # values between two of its rows
    size: Tensor
    tensor: Tensor


class ChunkFormat:
    """The messages of one model.

    Args:
        top_k: k, entries of a chunk of 4096 values.
        quantizes: entries go in 2 bits; else exactly, in the type of the flat vector.
    """

    def __init__(self, layout: ParameterLayout, top_k: int, *, quantizes: bool = True) -> None:
        slots = [slot for slot in layout.slots if slot.numel]
        self._tensors = [_band_of(number, slot, top_k) for number, slot in enumerate(slots)]
        self._counts = [band.num_entries for band in self._tensors]
        self._dtype = layout.dtype
        self._quantizes = quantizes
        self.num_entries = count = sum(self._counts)
        numbers = _LEVELS * len(slots) if quantizes else count
        codes = -(-count // 4) if quantizes else 0
        self._sections = [numbers * self._dtype.itemsize, count, -(-count // 2), codes]
        self.num_bytes = sum(self._sections)

    @cached_property
    def _blocks(self) -> list[_Block]:
        groups: list[list[_Band]] = []
        for band in itertools.chain.from_iterable(whole.split() for whole in self._tensors):
            if not groups or band.start + band.numel - groups[-1][0].start > _BLOCK_VALUES:
                groups.append([])
            groups[-1].append(band)
        counts = (sum(band.num_entries for band in bands) for bands in groups)
        spans = itertools.pairwise(itertools.accumulate(counts, initial=0))
        return [
            _Block(
                (*bands,), slice(bands[0].start, bands[-1].start + bands[-1].numel), slice(*span)
            )
            for bands, span in zip(groups, spans, strict=True)
        ]

    def encode(self, vector: Tensor) -> Tensor:
        """Return the payload of a finite vector [P], which is kept.

        Raises `EncodingError` where its values are so large that their sum is not finite.
        """
        if vector.is_meta:
            return vector.new_empty(self.num_bytes, dtype=torch.uint8)
        indices = torch.empty(self.num_entries, dtype=torch.int16, device=vector.device)
        numbers = torch.empty(self.num_entries, dtype=self._dtype, device=vector.device)
        for block in self._blocks:
            parts = torch.split(
                gathered(vector[block.values]), [band.numel for band in block.bands]
            )
            found = [_largest(*pair) for pair in zip(parts, block.bands, strict=True)]
            indices[block.entries] = torch.cat([index for index, _ in found])
            numbers[block.entries] = torch.cat([values for _, values in found])
            beat()
        sections = [(indices & 255).to(torch.uint8), _packed((indices >> 8).to(torch.uint8), 4)]
        if self._quantizes:
            tables, codes = zip(*map(_quantized, torch.split(numbers, self._counts)), strict=True)
            numbers = torch.cat(tables)
            sections.append(_packed(torch.cat(codes), 2))
        if not is_finite(numbers):
            raise EncodingError("the largest values of a tensor have no finite sum")
        return torch.cat([as_bytes(numbers), *sections])

    def check(self, payload: Tensor) -> None:
        """Raise `EncodingError` unless a peer's payload is a message of this format."""
        if payload.dtype is not torch.uint8 or tuple(payload.shape) != (self.num_bytes,):
            raise EncodingError(
                f"a sparse message has {self.num_bytes} bytes here; got {payload.dtype} of shape "
                f"{tuple(payload.shape)}"
            )
        if payload.is_meta:
            return
        message = self._opened(payload)
        if not is_finite(message.numbers):
            raise EncodingError("a sparse message has values that are not finite")
        for block in self._blocks:
            chunks = _chunks_of(block.bands, payload.device)
            indices = message.indices(block)
            ascends = (indices.diff() > 0) | (chunks.origin.diff() != 0)
            if not bool(ascends.all() & (indices < chunks.size).all()):
                raise EncodingError(
                    "a sparse message has indices that are not ascending, or outside their chunks"
                )
            beat()

    def norm(self, payload: Tensor) -> float:
        """Return the Euclidean norm of the vector that a payload decodes to."""
        message = self._opened(payload)
        parts = (message.values(b, _chunks_of(b.bands, payload.device)) for b in self._blocks)
        return math.hypot(*(float(norm_of(part.cpu().double())) for part in parts))

    def subtract(self, vector: Tensor, payload: Tensor) -> None:
        """Subtract the values of a payload from `vector` [P]."""
        if vector.is_meta:
            return
        message = self._opened(payload)
        for block in self._blocks:
            chunks = _chunks_of(block.bands, payload.device)
            with _edited(vector, block) as part:
                part.index_add_(0, message.positions(block, chunks), -message.values(block, chunks))

    def subtract_mean(
        self,
        vector: Tensor,
        payloads: Sequence[Tensor],
        *,
        weights: Sequence[int],
        factors: Sequence[float],
        over_senders: bool,
    ) -> None:
        """Subtract the weighted mean of checked payloads from `vector` [P].

        Args:
            weights: how much each payload counts.
            factors: the multiplier of each payload's values.
            over_senders: each coordinate has the mean of the payloads that hold it; else of all.
                A payload does not hold a tensor of which all its entries are 0.
        """
        if vector.is_meta:
            return
        messages = [self._opened(payload) for payload in payloads]
        held = [self._held_tensors(message) for message in messages]
        for block in self._blocks:
            chunks = _chunks_of(block.bands, vector.device)
            with _edited(vector, block) as part:
                total = torch.zeros_like(part)
                senders = torch.zeros_like(part)
                for message, has, weight, factor in zip(
                    messages, held, weights, factors, strict=True
                ):
                    positions = message.positions(block, chunks)
                    total.index_add_(
                        0, positions, message.values(block, chunks) * (weight * factor)
                    )
                    senders.index_add_(0, positions, (has * weight).index_select(0, chunks.tensor))
                part.sub_(total.div_(senders.clamp_min_(1) if over_senders else sum(weights)))

    def _held_tensors(self, message: _Message) -> Tensor:
        """Return 1 for each tensor with an entry that is not 0, and 0 for the others."""
        if self._quantizes:
            return (message.numbers != 0).view(-1, _LEVELS).any(1).to(self._dtype)
        parts = torch.split(message.numbers, self._counts)
        return torch.stack([part.any() for part in parts]).to(self._dtype)

    def _opened(self, payload: Tensor) -> _Message:
        numbers, low, high, codes = torch.split(payload, self._sections)
        return _Message(from_bytes(numbers, self._dtype), low, high, codes)


class _Message(NamedTuple):
    """The sections of a payload."""

    numbers: Tensor
    low: Tensor
    high: Tensor
    codes: Tensor

    def indices(self, block: _Block) -> Tensor:
        """Return the index of each entry of a block in its chunk."""
        return _unpacked(self.high, 4, block.entries).long() * 256 + self.low[block.entries]

    def positions(self, block: _Block, chunks: _Chunks) -> Tensor:
        """Return the position of each entry in its block."""
        indices = self.indices(block)
        rows = indices.div(chunks.width, rounding_mode="trunc")
        return rows.mul_(chunks.gap).add_(indices).add_(chunks.origin)

    def values(self, block: _Block, chunks: _Chunks) -> Tensor:
        """Return the value of each entry of a block."""
        if not self.codes.numel():
            return self.numbers[block.entries]
        codes = _unpacked(self.codes, 2, block.entries)
        return self.numbers.index_select(0, chunks.tensor * _LEVELS + codes)


def _band_of(number: int, slot: Slot, top_k: int) -> _Band:
    """Return a tensor as one band.

    One of more than two dimensions is a stack of matrices if its rows are long (experts), and
    else has a row for each index of its first dimension (convolutions).
    """
    if len(slot.shape) < 2:
        columns = _side(slot.numel)
        height = 1
    else:
        columns = slot.shape[-1] if slot.shape[-1] >= SIDE else slot.numel // slot.shape[0]
        height = _side(slot.numel // columns)
    width = _side(columns)
    kept = max(1, round(height * width * top_k / CHUNK_VALUES))
    return _Band(number, slot.offset, slot.numel // columns, columns, height, width, kept)


def _side(length: int) -> int:
    return next(side for side in range(SIDE, 0, -1) if length % side == 0)


@lru_cache(maxsize=2)  # a small model has one block, which all messages of all rounds share
def _chunks_of(bands: tuple[_Band, ...], device: torch.device) -> _Chunks:
    origins = []
    described = []
    for band in bands:
        first = band.start - bands[0].start
        tops = torch.arange(first, first + band.numel, band.height * band.columns, device=device)
        lefts = torch.arange(0, band.columns, band.width, device=device)
        origins.append((tops[:, None] + lefts).view(-1, 1).expand(-1, band.kept).reshape(-1))
        same = [band.width, band.columns - band.width, band.height * band.width, band.tensor]
        described.append(torch.tensor(same, device=device)[:, None].expand(-1, band.num_entries))
    return _Chunks(torch.cat(origins), *torch.cat(described, dim=1))


@contextmanager
def _edited(vector: Tensor, block: _Block) -> Iterator[Tensor]:
    """Yield a block of a plain or sharded vector as a plain tensor, to be written to."""
    place = vector[block.values]
    part = gathered(place)
    yield part
    if part is not place:
        place.copy_(part)
    beat()


def _largest(values: Tensor, band: _Band) -> tuple[Tensor, Tensor]:
    """Return the entries of a band's flat values: their indices in their chunks, and values."""
    size = band.height * band.width
    grid = values.view(-1, band.height, band.columns // band.width, band.width)
    chunks = grid.transpose(1, 2).reshape(-1, size)
    magnitudes = chunks.abs()
    least = kth_largest(magnitudes, band.kept)[:, None]
    is_kept = magnitudes >= least
    found = is_kept.view(-1).nonzero().view(-1)
    if len(found) > band.num_entries:
        counts = torch.bincount(found // size, minlength=len(chunks))
        tied = (counts > band.kept).nonzero().view(-1)
        ties = magnitudes[tied] == least[tied]
        room = band.kept - counts[tied, None] + ties.sum(1, keepdim=True)
        is_kept[tied] &= ~ties | (ties.cumsum(1) <= room)
        found = is_kept.view(-1).nonzero().view(-1)
    return found % size, chunks.reshape(-1)[found]


def _quantized(values: Tensor) -> tuple[Tensor, Tensor]:
    """Return the table [4] of a tensor's entries, and their codes; an unused code stands for 0."""
    centred = values - values.mean()
    step = _STEP * norm_of(centred) / math.sqrt(max(len(values) - 1, 1))
    step = torch.where(step > 0, step, torch.ones_like(step))
    codes = centred.div_(step).add_(_LEVELS // 2).round_().clamp_(0, _LEVELS - 1).to(torch.uint8)
    bins = (codes == code for code in range(_LEVELS))
    table = [(values * inside).sum() / inside.sum().clamp_min(1) for inside in bins]
    beat()
    return torch.stack(table), codes


def _packed(numbers: Tensor, bits: int) -> Tensor:
    """Return uint8 numbers of 2 or 4 bits, several in a byte, the first in its lowest bits."""
    each = 8 // bits
    packed = numbers.new_zeros(-(-len(numbers) // each))
    for place in range(each):
        part = numbers[place::each]
        packed[: len(part)] |= part << place * bits
    return packed


def _unpacked(packed: Tensor, bits: int, wanted: slice) -> Tensor:
    """Return a slice of the numbers that `_packed` was given."""
    each = 8 // bits
    part = packed[wanted.start // each : -(-wanted.stop // each)]
    numbers = torch.stack([part >> shift for shift in range(0, 8, bits)], dim=1).view(-1)
    skipped = wanted.start % each
    return numbers[skipped : skipped + wanted.stop - wanted.start] & (1 << bits) - 1
