"""Block codecs: integers or a 4-bit float for each value, and a scale for each block.

A payload is all scales, then all codes. An outlier costs precision in its own block only.

On the CPU a long vector is worked on in pieces that stay in the cache, so that it does not pass
through main memory for each operation. Comparisons, `where` and indexing are kept away from single
values: PyTorch takes several times as long for them as for arithmetic. Where
`gossamer.comm.codec.kernels` take a piece, they do the same in one pass.
"""

import math
import threading
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cache, cached_property, lru_cache, partial

import torch
from torch import Tensor

from gossamer.comm.codec.base import (
    LARGEST,
    check_encodable,
    check_flat,
    check_payload,
    from_bytes,
    largest_of,
)
from gossamer.comm.codec.kernels import BLOCK_MAX, Kernels, Sections, kernels_for
from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.host_memory import returned_memory
from gossamer.core.tensors.streams import read_back
from gossamer.core.tensors.values import as_one_call
from gossamer.training.layout import DEVICE_BLOCK_VALUES

# Values: enough to hide the cost of a call, and less than 1 MiB, for the L2 cache and for malloc.
_PIECE = 7 << 15


@cache
def _number(value: float, dtype: torch.dtype = torch.int16) -> Tensor:
    """Return a constant as a tensor; PyTorch would make and convert one in each call."""
    return torch.tensor(value, dtype=dtype, device="cpu")


class Scratch:
    """Memory for the work on pieces of one shape [blocks, block]; reused, it stays in the cache."""

    def __init__(self, device: torch.device, shape: tuple[int, ...]) -> None:
        self._device = device
        self._shape = shape

    @cached_property
    def floats(self) -> Tensor:
        """One fp32 for each value."""
        return torch.empty(self._shape, dtype=torch.float32, device=self._device)

    @cached_property
    def bytes(self) -> Tensor:
        """One int8 for each value, flat."""
        return torch.empty(math.prod(self._shape), dtype=torch.int8, device=self._device)

    @cached_property
    def pairs(self) -> Tensor:
        """The memory of `bytes` as int16: the first of two values is the low byte."""
        return self.bytes.view(torch.int16)

    @cached_property
    def other_pairs(self) -> Tensor:
        """More memory like `pairs`."""
        return torch.empty_like(self.pairs)


@lru_cache(maxsize=32)
def _host_scratch(thread: int, is_inference: bool, shape: tuple[int, ...]) -> Scratch:
    return Scratch(torch.device("cpu"), shape)


def _scratches(device: torch.device) -> Callable[[tuple[int, ...]], Scratch]:
    """Return a function from a piece's shape to scratch memory, valid until the next piece.

    On the host a thread's payloads share it, as each would push the others' out of the cache.
    """
    if device.type != "cpu":
        return cache(partial(Scratch, device))
    return lambda shape: _host_scratch(
        threading.get_ident(), torch.is_inference_mode_enabled(), shape
    )


@dataclass(frozen=True)
class BlockCodec:
    """A short code for each value, with one scale for each `block` values.

    Args:
        name: as recipes write it.
        block: values that share a scale; their codes fill whole bytes.
        scale_dtype: the number type of the scales.
    """

    name: str
    block: int
    scale_dtype: torch.dtype

    @property
    @abstractmethod
    def values_per_byte(self) -> int:
        """The number of codes in a byte."""

    @property
    def has_kernels(self) -> bool:
        """Return whether `gossamer.comm.codec.kernels` has this codec."""
        return False

    def num_bytes(self, numel: int) -> int:
        """Return a payload's size: the codes, rounded up to a byte, and a scale a block."""
        num_blocks = -(-numel // self.block)
        return num_blocks * self.scale_dtype.itemsize + -(-numel // self.values_per_byte)

    @as_one_call
    def encode(self, values: Tensor, *, checks: bool = True) -> Tensor:
        """See `Codec`. Without `checks` no value is read on the host, and none is refused."""
        values = values.detach()
        check_flat(values, self)
        payload = self.new_payload(values)
        if not values.is_meta and values.numel():
            for _ in self.encode_pieces(self.pieces_of(values), values, payload, checks=checks):
                pass
        return payload

    def new_payload(self, like: Tensor, numel: int | None = None) -> Tensor:
        """Return memory for the payload of `like`, or of `numel` values on its device."""
        size = self.num_bytes(like.numel() if numel is None else numel)
        if like.is_cpu:
            return returned_memory(size)
        return like.new_empty(size, dtype=torch.uint8)

    def sections(self, payload: Tensor, numel: int) -> Sections:
        """Return a payload as kernels take it. Raises as `decode` does."""
        check_payload(payload, numel, self)
        return self._for_kernels(*self._sections(payload.contiguous(), numel), numel)

    def _for_kernels(self, scales: Tensor, codes: Tensor, numel: int) -> Sections:
        return Sections(scales, codes, numel, self.block, self.values_per_byte)

    def _kernels_for(self, values: Tensor, codes: Tensor) -> Kernels | None:
        takes_codes = self.has_kernels and codes.is_cpu and codes.is_contiguous()
        return kernels_for([values]) if takes_codes else None

    def encode_pieces(
        self,
        pieces: Iterable[Tensor],
        like: Tensor,
        payload: Tensor,
        *,
        rounds: bool = False,
        checks: bool = True,
    ) -> Iterator[Tensor]:
        """Write each piece of a vector to its payload, and yield it. Raises as `encode` does.

        Args:
            pieces: cut as `pieces_of(like)`; each may be computed when it is asked for.
            rounds: overwrite each with the values that it decodes to.
        """
        stored, packed = self._sections(payload, like.numel())
        places = self._pieces(like, stored.view(self.scale_dtype).view(-1, 1), packed)
        scratch_for = _scratches(like.device)
        for piece, (_, stored_scales, codes) in zip(pieces, places, strict=True):
            kernels = self._kernels_for(piece, codes)
            sections = self._for_kernels(stored_scales, codes, piece.numel())
            if kernels is not None and kernels.encode([piece], sections):
                if rounds:
                    kernels.decode(sections, piece)
                yield piece
                continue
            rows = self._rows(piece)
            scratch = scratch_for(rows.shape)
            largest = torch.maximum(rows.amax(1, True).abs_(), rows.amin(1, True).abs_())
            if checks and not float(read_back(largest.max())) < LARGEST:  # NaN where one is
                check_encodable(piece, self, LARGEST)
            scales, levels = self._encode_rows(rows, largest, scratch, codes)
            stored_scales.copy_(scales)
            is_whole = rows.dtype is piece.dtype and rows.numel() == piece.numel()
            if rounds and levels is not None and is_whole:
                piece.view_as(rows).copy_(levels).mul_(scales)
            elif rounds:
                self._read_codes(codes, stored_scales, scratch, piece)
            yield piece

    @abstractmethod
    def _encode_rows(
        self, rows: Tensor, largest: Tensor, scratch: Scratch, out: Tensor
    ) -> tuple[Tensor, Tensor | None]:
        """Write the packed codes of `rows` to `out`, without those of a last row's padding.

        `largest` [blocks, 1] has each row's largest magnitude. Returns the fp32 scales in that
        shape, and the int8 levels in the shape of `rows` if they were computed on the way.
        """

    @as_one_call
    def decode(self, payload: Tensor, out: Tensor) -> None:
        """See `Codec`."""
        check_payload(payload, out.numel(), self)
        if out.is_meta or not out.numel():
            return
        if kernels := self._kernels_for(out, payload):
            kernels.decode(self.sections(payload, out.numel()), out)
            return
        for _ in self.decode_pieces(payload, out, writes=True):
            pass

    def decode_pieces(
        self,
        payload: Tensor,
        like: Tensor,
        *,
        writes: bool,
        factor: float = 1.0,
    ) -> Iterator[Tensor]:
        """Yield the values of a payload of the right size, cut as `pieces_of(like)`.

        Args:
            writes: they are written to `like`; else each piece is valid until the next.
            factor: multiplies the scales, and so the values without a pass over them.
        """
        stored, packed = self._sections(payload, like.numel())
        all_scales = from_bytes(stored, self.scale_dtype).view(-1, 1)
        scratch_for = _scratches(like.device)
        room_for = cache(like.new_empty)
        for piece, scales, codes in self._pieces(like, all_scales, packed):
            out = piece if writes else room_for(piece.numel())
            self._read_codes(codes, scales, scratch_for((scales.numel(), self.block)), out, factor)
            yield out

    def _read_codes(
        self, codes: Tensor, stored: Tensor, scratch: Scratch, out: Tensor, factor: float = 1.0
    ) -> None:
        """Write the values of packed codes with the scales `stored` [blocks, 1] to `out`."""
        size = out.numel()
        kernels = self._kernels_for(out, codes)
        if kernels is not None:
            kernels.decode(self._for_kernels(stored, codes, size), out, factor=factor)
            return
        scales = stored.float() if factor == 1 else stored.float() * factor
        is_direct = out.dtype is torch.float32 and out.is_contiguous()
        decoded = out if is_direct else out.new_empty(size, dtype=torch.float32)
        levels = self._levels_of(codes, scratch)
        num_whole, rest = divmod(size, self.block)
        if rest:
            decoded.copy_(levels[:size])[-rest:].mul_(scales[-1])
            decoded[:-rest].view(num_whole, self.block).mul_(scales[:-1])
        else:
            decoded.copy_(levels).view(num_whole, self.block).mul_(scales)
        if not is_direct:
            out.copy_(decoded)

    def span_decoder(self, like: Tensor) -> Callable[[Tensor, slice], Tensor]:
        """Return a function that decodes a span of a payload; its result is valid until the next.

        Args:
            like: has the length and type of the payloads' values.
        """
        room = like.new_empty(0)
        scratch_for = lru_cache(maxsize=2)(partial(Scratch, like.device))

        def decode(payload: Tensor, span: slice) -> Tensor:
            nonlocal room
            first = span.start // self.block
            last = -(-span.stop // self.block)
            start = first * self.block
            stop = min(last * self.block, like.numel())
            if room.numel() < stop - start:
                room = returned_memory((stop - start) * like.element_size()).view(like.dtype)
            stored, packed = self._sections(payload, like.numel())
            size = self.scale_dtype.itemsize
            scales = from_bytes(stored[first * size : last * size], self.scale_dtype)
            codes = packed[start // self.values_per_byte : -(-stop // self.values_per_byte)]
            scratch = scratch_for((last - first, self.block))
            self._read_codes(codes, scales.view(-1, 1), scratch, room[: stop - start])
            return room[span.start - start : span.stop - start]

        return decode

    def largest_decoded(self, payload: Tensor, numel: int) -> float:
        """See `Codec`."""
        check_payload(payload, numel, self)
        stored, _ = self._sections(payload, numel)
        return largest_of(from_bytes(stored, self.scale_dtype)) * self._largest_level

    @property
    @abstractmethod
    def _largest_level(self) -> float:
        """The largest magnitude of a code at scale 1."""

    def _sections(self, payload: Tensor, numel: int) -> tuple[Tensor, Tensor]:
        """Return the bytes of a payload's scales, and those of its codes."""
        split = -(-numel // self.block) * self.scale_dtype.itemsize
        return payload[:split], payload[split:]

    def _cuts(self, values: Tensor) -> list[int]:
        """Return the blocks at which a vector is cut into pieces."""
        size = _PIECE if values.is_cpu else DEVICE_BLOCK_VALUES
        if values.numel() <= size:
            return []
        step = max(1, size // self.block)
        num_whole = values.numel() // self.block  # a shorter block is padded, in a piece of its own
        ends = {0, -(-values.numel() // self.block)}
        return sorted({*range(step, num_whole, step), num_whole} - ends)

    def pieces_of(self, values: Tensor) -> tuple[Tensor, ...]:
        """Return the views of a vector that are encoded and decoded one after the other."""
        cuts = self._cuts(values)
        if not cuts:
            return (values,)
        return values.tensor_split([cut * self.block for cut in cuts])

    def _pieces(
        self, values: Tensor, scales: Tensor, codes: Tensor
    ) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
        """Yield matching views of a vector, its scales and its packed codes."""
        cuts = self._cuts(values)
        if not cuts:
            yield values, scales, codes
            return
        parts = (
            self.pieces_of(values),
            scales.tensor_split(cuts),
            codes.tensor_split([cut * self.block // self.values_per_byte for cut in cuts]),
        )
        for piece in zip(*parts, strict=True):
            yield piece
            beat()

    @abstractmethod
    def _levels_of(self, packed: Tensor, scratch: Scratch) -> Tensor:
        """Return the level of each code in these bytes; flat, of any type that holds them."""

    def _rows(self, values: Tensor) -> Tensor:
        """Return `values` as fp32 [blocks, block], the last row filled up with zeros."""
        missing = -values.numel() % self.block
        padded = torch.nn.functional.pad(values, (0, missing)) if missing else values
        return padded.to(torch.float32).view(-1, self.block)


@dataclass(frozen=True)
class BinaryCodec(BlockCodec):
    """Codes of 1, 2, 4 or 8 `bits`, scaled by their block's largest magnitude.

    Within a byte the first value has the lowest bits.
    """

    bits: int

    @property
    def values_per_byte(self) -> int:
        return 8 // self.bits

    @abstractmethod
    def scales_of(self, largest: Tensor) -> Tensor:
        """Return fp32 scales for blocks with these largest magnitudes, exact in `scale_dtype`."""

    def divisors_of(self, scales: Tensor) -> Tensor:
        """Return what `codes_of` divides the values of blocks with these scales by."""
        return scales

    @abstractmethod
    def codes_of(self, rows: Tensor, divisors: Tensor, work: Tensor) -> Tensor:
        """Codes, uint8 below 2^bits, of `rows` [blocks, block] with `divisors` [blocks, 1].

        `work` is contiguous scratch memory with the shape and type of `rows`.
        """

    @abstractmethod
    def levels(self) -> Tensor:
        """The value of each code at scale 1, fp32 [2^bits]."""

    @cached_property
    def _largest_level(self) -> float:
        return largest_of(self.levels())

    def _encode_rows(
        self, rows: Tensor, largest: Tensor, scratch: Scratch, out: Tensor
    ) -> tuple[Tensor, Tensor | None]:
        scales = self.scales_of(largest)
        codes = self.codes_of(rows, self.divisors_of(scales), scratch.floats)
        out.copy_(_packed(codes.view(-1), self.bits)[: out.numel()])
        return scales, None

    def _levels_of(self, packed: Tensor, scratch: Scratch) -> Tensor:
        table = self._levels_by_byte.to(packed.device)
        return table.index_select(0, packed.int()).view(torch.float32).view(-1)

    @cached_property
    def _levels_by_byte(self) -> Tensor:
        """For each of the 256 bytes, the fp32 levels of its codes."""
        shifts = torch.arange(0, 8, self.bits, device="cpu")
        codes = (torch.arange(256, device="cpu")[:, None] >> shifts) & ((1 << self.bits) - 1)
        table = self.levels()[codes]
        # Two levels as one number: looking up numbers is faster than looking up rows.
        return table.view(torch.int64).view(-1) if self.bits == 4 else table


class IntegerCodec(BinaryCodec):
    """Evenly spaced levels: -k .. k with 2k + 1 = 255 or 15; without a zero for 2 bits and 1 bit.

    A scale is the block's largest magnitude over the largest level, rounded up to bf16. Two bits
    are the levels -1, -1/3, 1/3, 1 of the largest magnitude, one bit is its sign: the papers that
    find these to fail do not publish how they encode them.
    """

    @property
    def has_kernels(self) -> bool:
        return self._has_zero and self.block <= BLOCK_MAX

    @property
    def _has_zero(self) -> bool:
        return self.bits > 2

    @property
    def _top(self) -> int:
        """The largest level, in units of the scale."""
        if self._has_zero:
            return (1 << (self.bits - 1)) - 1
        return (1 << self.bits) - 1

    def scales_of(self, largest: Tensor) -> Tensor:
        bits = (largest / _number(self._top, largest.dtype)).view(torch.int32)
        # A bf16 is the upper half of an fp32: any bit in the lower half carries into it.
        bits.add_(_number(0xFFFF, torch.int32))
        return bits.bitwise_and_(_number(~0xFFFF, torch.int32)).view(torch.float32)

    def divisors_of(self, scales: Tensor) -> Tensor:
        return torch.threshold(scales, 0.0, math.inf)  # a block of zeros stays so

    def codes_of(self, rows: Tensor, divisors: Tensor, work: Tensor) -> Tensor:
        units = torch.div(rows, divisors, out=work)
        if self._has_zero:  # two's complement, in the lowest bits
            # Scales are rounded up, so no value rounds to more than the largest level.
            nearest = units.round_().to(torch.int8).view(torch.uint8)
            if self.bits < 8:
                nearest.bitwise_and_((1 << self.bits) - 1)
            return nearest
        # Levels are odd: code c stands for 2 c - top. Zero has the code below it.
        codes = units.add_(self._top).mul_(0.5).add_(0.5).ceil_().sub_(1.0)
        return codes.clamp_(0, self._top).to(torch.int8).view(torch.uint8)  # faster than to uint8

    def _encode_rows(
        self, rows: Tensor, largest: Tensor, scratch: Scratch, out: Tensor
    ) -> tuple[Tensor, Tensor | None]:
        if not self._has_zero or rows.numel() * self.bits != out.numel() * 8:
            return super()._encode_rows(rows, largest, scratch, out)
        scales = self.scales_of(largest)
        nearest = torch.div(rows, self.divisors_of(scales), out=scratch.floats).round_()
        if self.bits == 8:
            return scales, out.view(torch.int8).view_as(rows).copy_(nearest)
        scratch.bytes.copy_(nearest.view(-1))
        pairs = scratch.pairs.bitwise_and_(_number(0x0F0F))
        shifted = torch.bitwise_right_shift(pairs, _number(4), out=scratch.other_pairs)
        out.copy_(shifted.bitwise_or_(pairs))
        return scales, None

    def _levels_of(self, packed: Tensor, scratch: Scratch) -> Tensor:
        if self.bits == 8:
            return packed.view(torch.int8)
        if self.bits != 4 or packed.numel() != scratch.pairs.numel():
            return super()._levels_of(packed, scratch)
        # A byte 0xHL becomes the pair 0xH0L0, and a shift of both its bytes extends their signs.
        pairs = scratch.pairs.copy_(packed)
        high = torch.bitwise_and(pairs, _number(0xF0), out=scratch.other_pairs)
        pairs.add_(high, alpha=15).mul_(_number(16))
        return scratch.bytes.bitwise_right_shift_(_number(4, torch.int8))

    def levels(self) -> Tensor:
        codes = torch.arange(1 << self.bits, device="cpu")
        if not self._has_zero:
            return (2 * codes - self._top).float()
        return torch.where(codes <= self._top, codes, codes - (1 << self.bits)).float()


class E3M0Codec(BinaryCodec):
    """The 4-bit float E3M0: a sign and 7 powers of two, 2^-6 .. 1 of the block's largest magnitude.

    Level 0 is zero and level L is 2^(L - 7); each value takes the nearest. Scales are fp32: 4.125
    bits a value with blocks of 256.

    Source: Streaming DiLoCo (arXiv:2501.18512) names the format; blocks and levels are
    reconstructed from a public implementation.
    """

    def scales_of(self, largest: Tensor) -> Tensor:
        return largest

    def codes_of(self, rows: Tensor, divisors: Tensor, work: Tensor) -> Tensor:
        # The middles between levels are 2^-7, then 1.5 * 2^-6 .. 1.5 * 2^-1, and a tie goes down.
        # So exponent and first mantissa bit decide, once the 22 bits below them are rounded up.
        # They count half octaves: 240 up to 2^-7, 241 .. 243 for level 1, then two for each level.
        bits = torch.div(rows, divisors, out=work).view(torch.int32)
        bits.add_((1 << 22) - 1).bitwise_right_shift_(22)
        halves = bits.to(torch.uint8).clamp_(min=240).sub_(240)
        codes = torch.maximum(halves >> 1, halves.clamp_(max=1))
        signs = bits.bitwise_right_shift_(6).to(torch.uint8).bitwise_and_(8)
        return codes.bitwise_or_(signs).mul_(divisors > 0)  # a block of zeros has divided 0 by 0

    def levels(self) -> Tensor:
        positive = torch.cat(
            [torch.zeros(1, device="cpu"), torch.exp2(torch.arange(-6.0, 1.0, device="cpu"))]
        )
        return torch.cat([positive, -positive]).float()  # whatever the default type is


def _packed(codes: Tensor, bits: int) -> Tensor:
    """Pack codes [n] into bytes; n is a multiple of 8."""
    while bits < 8:  # join neighbours: the first is the low byte of a little-endian int16
        pairs = codes.view(torch.int16)
        codes = (pairs >> (8 - bits)).bitwise_or_(pairs).to(torch.uint8)
        bits *= 2
    return codes
