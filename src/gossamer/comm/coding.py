"""Encoding of vectors for the network: as they are, or by a codec.

Methods never call a codec. A context has the `Encoding` that their settings ask for, and the
averages and mixes of `comm` look there.

Averages that all members adopt (`comm.collectives`) use what a payload decodes to, at its sender
too, so that all hold the same bits. Mixes of which each worker keeps its own result (pairs,
neighbours, meetings) move by differences of decoded values: what one end of an edge adds the other
takes away, so the sum stays what it was, and what a codec cannot hold stays with its worker.
Parameters are encoded as differences to a common point (`comm.common`).

Error feedback is on by default only with `topk`, which would otherwise never send small values. The
other codecs lose little, and a residual takes another vector of memory.
"""

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial

import torch
from torch import Tensor

from gossamer.comm.checks import Digest, checked
from gossamer.comm.codec import PLAIN, codec_of, decode_into, encoded
from gossamer.comm.codec.base import as_bytes, from_bytes
from gossamer.comm.codec.blocks import BlockCodec
from gossamer.comm.codec.payloads import block_codec_of, precise_codec
from gossamer.comm.mixing.merge import mean_of, weighted_average
from gossamer.core.tensors.values import as_one_call
from gossamer.errors import EncodingError, PayloadCorrupt
from gossamer.training.layout import blocks_of, has_blocks, new_like
from gossamer.training.sharding import gathered

_Piece = tuple[int, str]  # values, and the codec that they are written by
_UNSETTLED = ".unsettled"  # the encoding error of a letter that is not yet known to be merged


@dataclass(frozen=True, slots=True)
class Coding:
    """The encoding of one vector; the same on all workers that exchange it.

    Args:
        codec: a codec's name, or "none": the vector goes as it is, and nothing below is used.
        parts: quantities of equal length that it holds, one behind the other. No block of a codec
            spans two of them, as one scale would not fit both.
        exact_tail: values at its end that go as they are.
        residual: error feedback: what this worker's payloads have lost so far [n], zero at first.
            It is averaged with the values, and written to when an average is adopted. Over any
            number of averages, M times what was adopted and all residuals sum to what was given.
    """

    codec: str = PLAIN
    parts: int = 1
    exact_tail: int = 0
    residual: Tensor | None = None

    def of(self, values: Tensor) -> EncodedVector:
        """Return a view of `values` [n] together with this coding."""
        if self.codec == PLAIN:
            return EncodedVector(values, values, None, ())
        source = values
        if self.residual is not None and not values.is_meta:
            source = torch.add(values, self.residual, out=new_like(values))
        length = (values.numel() - self.exact_tail) // self.parts
        pieces = [(length, self.codec)] * self.parts
        if self.exact_tail:
            pieces.append((self.exact_tail, PLAIN))
        return EncodedVector(values, source, self.residual, tuple(pieces))


AS_IS = Coding()
"""Nothing is encoded."""


@dataclass(frozen=True, slots=True)
class Encoding:
    """The encoding of all that a method sends in one process.

    Args:
        codec: the compression of what workers send.
        codec_down: the compression of what syncers send to workers.
        codec_across: the compression of what syncers send to each other.
        residuals: by vector, `Coding.residual`; new ones are added. None: no error feedback.
        feeds_back_down: syncers add what an update has lost to the fragment's next one.
        has_points: a codec gets differences of parameters, in any direction.
        needs_origin: it does so in gossip.
        origin: `MethodState.codec_origin` [P], from the first round on; pass it to mixes of
            parameters. None without a codec.
        keeps_error: a learner leaves the rounding error of an answer in its weights.
        keeps_error_down: a syncer adds the rounding error of an update to its next outer step.
        has_partial_merges: slow links get the payloads of `gossamer.comm.codec.partial.formats`.
    """

    codec: str = PLAIN
    codec_down: str = PLAIN
    codec_across: str = PLAIN
    residuals: dict[str, Tensor] | None = None
    feeds_back_down: bool = False
    has_points: bool = False
    needs_origin: bool = False
    origin: Tensor | None = None
    keeps_error: bool = False
    keeps_error_down: bool = False
    has_partial_merges: bool = False

    @property
    def is_exact(self) -> bool:
        """Return whether workers and syncers have each other's values as they are."""
        return self.codec == self.codec_down == PLAIN

    def answer_widths(self) -> tuple[float, float]:
        """Return the bytes per parameter that a learner sends: usually, and at higher precision."""
        numel = 2**20
        usual = "fp32" if self.codec == PLAIN else self.codec
        precise = precise_codec(usual, numel) if self.keeps_error else usual
        return codec_of(usual).num_bytes(numel) / numel, codec_of(precise).num_bytes(numel) / numel

    def syncer_error_bytes(self, weight_bytes: int) -> int:
        """Return the bytes in which a syncer keeps the rounding error of one weight."""
        if self.keeps_error_down:
            return torch.bfloat16.itemsize
        return weight_bytes if self.feeds_back_down else 0

    def coding(self, name: str, values: Tensor, *, parts: int = 1, feedback: bool = True) -> Coding:
        """Return the coding of `values`, the vector of this `name`, in an average that all adopt.

        Without `feedback` the encoding errors of its earlier payloads are not added.
        """
        if self.residuals is None or not feedback:
            return Coding(self.codec, parts)
        if name not in self.residuals:
            self.residuals[name] = new_like(values).zero_()
        return Coding(self.codec, parts, residual=self.residuals[name])

    def posted(self, name: str, values: Tensor) -> Tensor:
        """Return the payload of a letter with `values`, the vector of this `name`.

        With error feedback it includes the errors of earlier letters that `settle` has confirmed.
        """
        if self.codec == PLAIN:
            return values
        written = self.coding(name, values).of(values)
        payload = written.encode(written.source)
        if self.residuals is not None:
            decoded = written.decode(payload)
            lost = torch.sub(written.source, decoded, out=decoded)
            unsettled = name + _UNSETTLED
            # After a letter without an answer nobody can tell which of the two will be merged.
            self.residuals[unsettled] = lost.zero_() if unsettled in self.residuals else lost
        return payload

    def settle(self, name: str, *, is_merged: bool) -> None:
        """Note whether the last letter with the vector of this `name` was merged."""
        if self.residuals is not None:
            lost = self.residuals.pop(name + _UNSETTLED, None)
            if is_merged and lost is not None:
                self.residuals[name] = lost


@dataclass(frozen=True, slots=True)
class Averaged:
    """The average of a chunk that this worker owns.

    Args:
        payload: the tensor as it is sent. Where nothing is encoded it lies in the vector that was
            averaged.
        exact: the tensor as it was before it was encoded, where errors are fed back.
        parts: how many times as much as my own source all sources count.
    """

    payload: Tensor
    exact: Tensor | None
    parts: float


@dataclass(slots=True, eq=False)  # not frozen: an average of M workers makes M^2 of them
class EncodedVector:
    """A part of a vector, with the codecs that encode it.

    Args:
        values: [n], overwritten by `take`.
        source: what is averaged: `values`, and `residual` with them.
        residual: see `Coding`.
        pieces: how many values each codec encodes, in order; none: it goes as it is.
    """

    values: Tensor
    source: Tensor
    residual: Tensor | None
    pieces: tuple[_Piece, ...]

    def split(self, count: int) -> list[EncodedVector]:
        """Split the vector into `count` views whose lengths are as even as possible."""
        views = self.values.tensor_split(count)
        if not self.pieces:
            return [EncodedVector(view, view, None, ()) for view in views]
        spans = itertools.pairwise(itertools.accumulate((v.numel() for v in views), initial=0))
        return [
            EncodedVector(
                self.values[start:end],
                self.source[start:end],
                None if self.residual is None else self.residual[start:end],
                _pieces_within(self.pieces, start, end),
            )
            for start, end in spans
        ]

    @property
    def goes_by_blocks(self) -> bool:
        """Return whether each block is decoded, averaged, encoded and digested in the cache."""
        if not has_blocks(self.values):
            return False
        return not self.pieces or self._block_codec is not None

    @property
    def _block_codec(self) -> BlockCodec | None:
        return block_codec_of(self.pieces[0][1]) if len(self.pieces) == 1 else None

    def blocks(self, source: Tensor) -> Iterator[Tensor]:
        """Yield the blocks of values [n], or of an accepted payload; only if `goes_by_blocks`.

        Those of a payload are valid until the next.
        """
        codec = self._block_codec
        if codec is None:
            return (block for (block,) in blocks_of(gathered(source)))
        if self.is_encoded(source):
            return codec.decode_pieces(source, self.values, writes=False)
        return iter(codec.pieces_of(source))

    def is_encoded(self, source: Tensor) -> bool:
        """Return whether `source` is a payload that `accept` has left encoded."""
        return bool(self.pieces) and source.dtype is torch.uint8

    def values_of(self, source: Tensor) -> Tensor:
        """Return the values [n] of what `read` or `accept` has returned."""
        return self.decode(source) if self.is_encoded(source) else source

    def encode(self, values: Tensor) -> Tensor:
        """Return the payload of `values` [n]. Raises `EncodingError` if a codec cannot hold one."""
        if not self.pieces:
            return values
        parts = _split_to(values, [size for size, _ in self.pieces])
        pairs = zip(parts, self.pieces, strict=True)
        payloads = [_encoded(part, codec) for part, (_, codec) in pairs]
        return payloads[0] if len(payloads) == 1 else torch.cat(payloads)

    def encode_since(self, origin: Tensor) -> Tensor:
        """Return the payload of `values - origin`. Raises as `encode` does."""
        values = self.values
        codec = self._block_codec
        if codec is None or not self.goes_by_blocks:
            return self.encode(torch.sub(values, origin, out=new_like(values)))
        payload = codec.new_payload(values)
        room_for = cache(values.new_empty)
        pairs = zip(codec.pieces_of(values), codec.pieces_of(origin), strict=True)
        moved = (torch.sub(now, then, out=room_for(now.numel())) for now, then in pairs)
        _drain(codec.encode_pieces(moved, values, payload), None)
        return payload

    def round_step(self, start: Tensor) -> Tensor:
        """Return the payload of `start - values`, and set `values` to `start` minus its values."""
        values = self.values
        if values.is_meta:  # whose arithmetic is slow
            return self.encode(values)
        codec = self._block_codec
        if codec is None or not self.goes_by_blocks:
            payload = self.encode(torch.sub(start, values, out=values))
            torch.sub(start, self.decode(payload, values), out=values)
            return payload

        def from_start(blocks: Iterable[Tensor]) -> Iterator[Tensor]:
            for first, block in zip(codec.pieces_of(start), blocks, strict=True):
                yield torch.sub(first, block, out=block)

        payload = codec.new_payload(values)
        steps = from_start(codec.pieces_of(values))
        _drain(from_start(codec.encode_pieces(steps, values, payload, rounds=True)), None)
        return payload

    def decode(self, payload: Tensor, into: Tensor | None = None) -> Tensor:
        """Return the values [n] of a payload made here, or of a peer's for `read` to check.

        Encoded values are written to `into` [n], or to new memory. Raises `PayloadCorrupt` unless
        there are n of them.
        """
        if not self.pieces:
            return payload
        sizes = self._sizes_in(payload)
        if payload.is_meta:  # nothing to decode, and torch works out shapes at length
            return self.values
        values = new_like(self.values) if into is None else into
        outs = _split_to(values, [size for size, _ in self.pieces])
        parts = zip(_split_to(payload, sizes), outs, self.pieces, strict=True)
        try:
            for part, out, (_, codec) in parts:
                _decode(part, out, codec)
        except EncodingError as error:
            raise PayloadCorrupt(str(error)) from None
        return values

    def check_size(self, payload: Tensor) -> None:
        """Raise `PayloadCorrupt` unless an encoded payload has the size of n values."""
        self._sizes_in(payload)

    def _sizes_in(self, payload: Tensor) -> list[int]:
        """Return the bytes of each piece. Raises `PayloadCorrupt` unless they are the payload's."""
        sizes = [_num_bytes(piece, self.values) for piece in self.pieces]
        if payload.dtype is not torch.uint8 or tuple(payload.shape) != (sum(sizes),):
            raise PayloadCorrupt(
                f"{sum(sizes)} bytes are {self.values.numel()} values here; got {payload.dtype} "
                f"of shape {tuple(payload.shape)}"
            )
        return sizes

    def read(self, payload: Tensor) -> Tensor:
        """Return the values [n] of a peer's payload.

        Raises `PayloadCorrupt` unless there are n, of the dtype of mine, and all finite.
        """
        values = self.decode(payload)
        has_block_scales = self._block_codec is not None and has_blocks(values)
        if has_block_scales and self._is_surely_finite(payload):
            return values  # the scales show it, which saves a pass
        return checked(values, self.values)

    def accept(self, payload: Tensor) -> Tensor:
        """Check a peer's payload as `read` does, and return it for `take`.

        If it shows that its values are finite it stays encoded, and they take no memory.
        """
        if self.pieces and self._is_surely_finite(payload):
            return payload
        return self.read(payload)

    def _is_surely_finite(self, payload: Tensor) -> bool:
        """Return whether a bound on a payload's values is finite. Raises `PayloadCorrupt`."""
        if type(payload) is not Tensor or payload.is_meta:
            return False
        # Codecs compute in fp32.
        limit = min(torch.finfo(self.values.dtype).max, torch.finfo(torch.float32).max)
        parts = zip(_split_to(payload, self._sizes_in(payload)), self.pieces, strict=True)
        try:
            return all(
                codec != PLAIN and codec_of(codec).largest_decoded(part, size) <= limit
                for part, (size, codec) in parts
            )
        except EncodingError as error:
            raise PayloadCorrupt(str(error)) from None

    def take(self, result: Tensor, digest: Digest | None = None) -> None:
        """Write an average of sources to `values`; `result` is from `read` or `accept`."""
        if digest is not None and self.goes_by_blocks:
            _drain(self._taken_blocks(result), digest)
            return
        if self.is_encoded(result):
            self.decode(result, self.values)
        else:
            self.values.copy_(result)
        if digest is not None:
            digest.add(self.values)

    def _taken_blocks(self, result: Tensor) -> Iterator[Tensor]:
        codec = self._block_codec
        if codec is not None and self.is_encoded(result):
            return codec.decode_pieces(result, self.values, writes=True)
        return (own.copy_(block) for own, block in blocks_of(self.values, gathered(result)))

    def average(
        self,
        sources: Sequence[Tensor],
        weights: Sequence[float] | None = None,
        *,
        own: int = 0,
        digest: Digest | None = None,
    ) -> Averaged:
        """Write the mean of sources to `values`, as it is decoded.

        Args:
            sources: from `read` or `accept`.
            weights: how much each source counts; None: equally.
            own: which source is mine.
            digest: is given what was written.

        Raises `EncodingError` where it cannot be encoded.
        """
        parts = float(len(sources))
        combine: Callable[..., Tensor] = mean_of
        if weights is not None and len(set(weights)) > 1:
            parts = sum(weights) / weights[own] if weights[own] else 0.0
            combine = partial(weighted_average, weights=weights)
        if self.goes_by_blocks and self.residual is None:
            return Averaged(self._average_blocks(combine, sources, digest), None, parts)
        out = self.values if self.residual is None else None
        mean = combine([self.values_of(source) for source in sources], out=out)
        payload = self.encode(mean)
        self.decode(payload, self.values)
        if digest is not None:
            digest.add(self.values)
        unrounded = None if self.residual is None else mean
        return Averaged(payload, unrounded, parts)

    def _average_blocks(
        self, combine: Callable[..., Tensor], sources: Sequence[Tensor], digest: Digest | None
    ) -> Tensor:
        """Do all of `average` for one block after the other, and return the payload."""
        columns = zip(*map(self.blocks, (self.values, *sources)), strict=True)
        means: Iterator[Tensor] = (combine(given, out=out) for out, *given in columns)
        payload = self.values
        codec = self._block_codec
        if codec is not None:
            payload = codec.new_payload(self.values)
            means = codec.encode_pieces(means, self.values, payload, rounds=True)
        _drain(means, digest)
        return payload

    def feed_back(self, sent: Tensor) -> None:
        """Add the encoding error of `sent` to the residual, after its average was adopted."""
        if self.residual is not None:
            torch.sub(self.source, self.decode(sent, self.residual), out=self.residual)

    def feed_back_own(self, averaged: Averaged) -> None:
        """Add the encoding error of this worker's own adopted average to the residual."""
        if self.residual is not None and averaged.exact is not None:
            torch.sub(averaged.exact, self.values, out=self.residual).mul_(averaged.parts)

    def onto(self, place: Tensor) -> EncodedVector:
        """Copy the values to `place` [n], and return a vector that writes there instead."""
        place.copy_(self.values)
        return replace(self, values=place)

    def write_to(self, parts: Sequence[EncodedVector]) -> None:
        """Copy values and residual back to the parts that `joined` has concatenated."""
        sizes = [part.values.numel() for part in parts]
        for part, values in zip(parts, _split_to(self.values, sizes), strict=True):
            part.values.copy_(values)
        if self.residual is not None:
            for part, residual in zip(parts, _split_to(self.residual, sizes), strict=True):
                assert part.residual is not None
                part.residual.copy_(residual)


def joined(parts: Sequence[EncodedVector]) -> EncodedVector:
    """Return the concatenation of these parts, in new memory."""
    values = torch.cat([part.values for part in parts])
    if not parts[0].pieces:
        return EncodedVector(values, values, None, ())
    residual = [part.residual for part in parts if part.residual is not None]
    return EncodedVector(
        values,
        torch.cat([part.source for part in parts]),
        torch.cat(residual) if residual else None,
        tuple(piece for part in parts for piece in part.pieces),
    )


@as_one_call
def _drain(blocks: Iterable[Tensor], digest: Digest | None) -> None:
    """Have each of these blocks computed, and add it to the digest."""
    for block in blocks:
        if digest is not None:
            digest.add(block)


def _split_to(vector: Tensor, sizes: Sequence[int]) -> tuple[Tensor, ...]:
    """Split a vector into views of these lengths."""
    if len(sizes) == 1:
        return (vector,)
    return vector.tensor_split(list(itertools.accumulate(sizes))[:-1])


def _pieces_within(pieces: Sequence[_Piece], start: int, end: int) -> tuple[_Piece, ...]:
    """Return the parts of `pieces` in [start, end); an empty piece where there are none."""
    cut: list[_Piece] = []
    begin = 0
    for size, codec in pieces:
        inside = min(begin + size, end) - max(begin, start)
        if inside > 0:
            cut.append((inside, codec))
        begin += size
    return tuple(cut) or ((0, pieces[0][1]),)


def _num_bytes(piece: _Piece, like: Tensor) -> int:
    size, codec = piece
    if codec == PLAIN:
        return size * like.element_size()
    return codec_of(codec).num_bytes(size)


def _encoded(values: Tensor, codec: str) -> Tensor:
    if codec != PLAIN:
        return encoded(values, codec)
    return as_bytes(gathered(values).contiguous()).clone()  # a few values: see `Coding.exact_tail`


def _decode(payload: Tensor, out: Tensor, codec: str) -> None:
    if codec != PLAIN:
        decode_into(payload, codec, out)
    else:
        out.copy_(from_bytes(gathered(payload), out.dtype))
