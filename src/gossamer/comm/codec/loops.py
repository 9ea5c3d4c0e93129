"""The loops that Numba compiles for `kernels`, which alone may import this module.

A loop takes a range of a vector's blocks, and does all its work on one block before the next. It
gets bare addresses, and checks none of them. A *run table* [runs, 3] describes an fp32 vector that
lies in several places: the first position, the end and the address of each run. A *room* is scratch
memory for one block of fp32.

Results have the bits of the PyTorch forms. So every operation stays in fp32, quotients are true
divisions, and a product is rounded before it is added, except in `_multiply_add`. Numba widens
integers to 64 bits; the casts back let it use narrow vector instructions.

Numba's cache notices changes of this file only, so the loops use nothing from other modules.
"""

# Compiled functions take their arguments by position.
# ruff: noqa: PLR0917
# Numba takes the types from the calls, and a pointer has no type in Python.
# mypy: allow-untyped-defs, allow-untyped-calls, allow-untyped-decorators

from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
from llvmlite import ir
from numba import njit, types
from numba.extending import intrinsic
from numpy import float32, int8, int32, uint8, uint16, uint64

_VALUE_BYTES = 4
_BF16_BYTES = 2
_LINE_BYTES = 64
_AHEAD_BYTES = 2560  # are fetched while a block is worked on
_LARGEST = float32(2.0**126)  # see `gossamer.comm.codec.base`
_SMALLEST = float32(2.0**-126)

_TERNARY, _INT4 = 5, 2  # values in a byte
_BIN_SHARE = float32(1 / 100.5)  # of a block's largest magnitude; see `gossamer.comm.codec.ternary`
_FIRST_SENT_BIN = 20
_UPPER_THIRD = 43 << 24  # of a signed byte, at the top of an int32
_USUAL_WIDTH = 64  # bytes of a block; as a constant it makes decoding a third faster

# Entry points for Python and C would double the time to compile.
_INTERNAL = {"no_cpython_wrapper": True, "no_cfunc_wrapper": True, "error_model": "numpy"}
_inlined = njit(forceinline=True, **_INTERNAL)
_called = njit(**_INTERNAL)


class Payload(NamedTuple):
    """The addresses of a payload's bf16 scales and of its codes, and its format."""

    scales: int
    codes: int
    numel: int
    block: int
    values_per_byte: int
    is_unshortened: int


class Coefficients(NamedTuple):
    """An outer step in fp32; see `gossamer.decoupled.merging.outer_step.Coefficients`."""

    rate: float32
    decay: float32
    intake: float32
    momentum_rate: float32


# ------------------------------------------------------------------------------------- instructions


@intrinsic
def _pointer(typing, address, number_type):
    """Return an address as a pointer to numbers of a type."""
    pointer_type = types.CPointer(number_type.instance_type)

    def generate(context, builder, signature, arguments):
        return builder.inttoptr(arguments[0], context.get_value_type(pointer_type))

    return pointer_type(types.intp, number_type), generate


@intrinsic
def _multiply_add(typing, factor, other_factor, term):
    """Return `factor * other_factor + term` with one rounding, on any CPU."""

    def generate(context, builder, signature, arguments):
        return builder.fma(*arguments)

    return types.float32(types.float32, types.float32, types.float32), generate


@intrinsic
def _prefetch(typing, address):
    """Begin to read a line into the cache. An invalid address does no harm."""

    def generate(context, builder, signature, arguments):
        number = ir.IntType(32)
        line = builder.inttoptr(arguments[0], ir.IntType(8).as_pointer())
        form = ir.FunctionType(ir.VoidType(), [line.type, number, number, number])
        function = builder.module.declare_intrinsic("llvm.prefetch", [line.type], form)
        for_reading = number(0)
        into_all_caches = number(3)
        as_data = number(1)
        builder.call(function, [line, for_reading, into_all_caches, as_data])

    return types.none(types.intp), generate


@_inlined
def _bits_of(value):
    return float32(value).view(np.int32)


@_inlined
def _from_bits(bits):
    return int32(bits).view(np.float32)


@_inlined
def _from_bf16(half):
    return _from_bits(half << 16)


@_inlined
def _to_bf16(value):
    """Return the nearest bf16 of a finite number, and of two the even one."""
    bits = _bits_of(value)
    is_odd = (bits >> 16) & 1
    return uint16(int32(bits + 0x7FFF + is_odd) >> 16)


# ------------------------------------------------------------------------------------------ vectors


@_inlined
def _run_at(runs, position):
    """Return the index of the run that has a position."""
    low = 0
    high = len(runs) - 1
    while low < high:
        middle = (low + high) >> 1
        if runs[middle, 1] <= position:
            low = middle + 1
        else:
            high = middle
    return low


@_inlined
def _fetch_ahead(address, num_bytes):
    for offset in range(0, num_bytes, _LINE_BYTES):
        _prefetch(address + _AHEAD_BYTES + offset)


@_called
def _copy_block(runs, start, count, room, into_room):
    """Copy a block that lies in several runs to a room, or back."""
    values = _pointer(room, float32)
    run = _run_at(runs, start)
    for i in range(count):
        if start + i == runs[run, 1]:
            run += 1
        place = _pointer(runs[run, 2], float32)
        if into_room:
            values[i] = place[start + i - runs[run, 0]]
        else:
            place[start + i - runs[run, 0]] = values[i]


@_inlined
def _open(runs, start, count, room):
    """Return the address of a block: in its run, or in the room if it lies in several."""
    run = _run_at(runs, start)
    if start + count > runs[run, 1]:
        _copy_block(runs, start, count, room, True)
        return room
    address = runs[run, 2] + (start - runs[run, 0]) * _VALUE_BYTES
    _fetch_ahead(address, count * _VALUE_BYTES)
    return address


@_inlined
def _close(runs, start, count, room, address):
    """Store a block that was changed at the address from `_open`."""
    if address == room:
        _copy_block(runs, start, count, room, False)


@_inlined
def _subtract(minuend, subtrahend, count, difference):
    left = _pointer(minuend, float32)
    right = _pointer(subtrahend, float32)
    out = _pointer(difference, float32)
    for i in range(count):
        out[i] = left[i] - right[i]


@njit(fastmath={"reassoc"}, **_INTERNAL)
def _sum_of_squares(address, count):
    """Return a block's sum of squares; its last bits depend on the CPU."""
    values = _pointer(address, float32)
    total = float32(0)
    for i in range(count):
        total += values[i] * values[i]
    return total


@_inlined
def _sum_of_words(address, count):
    """Return what a block adds to `gossamer.comm.checks.checksum`."""
    words = _pointer(address, uint64)
    total = uint64(0)
    for i in range(count >> 1):
        total += words[i]
    if count & 1:
        total += uint64(_pointer(address, np.uint32)[count - 1])
    return total


# ------------------------------------------------------------------------------------------- codecs


@_inlined
def _count_in(payload, index):
    """Return the number of values in a block; only the last may have fewer than the others."""
    return min(payload.block, payload.numel - index * payload.block)


@_inlined
def _codes_of(payload, index):
    return payload.codes + index * (payload.block // payload.values_per_byte)


@_inlined
def _encode_ternary(values, count, largest, codes, room):
    """Write a block's codes, and return its scale."""
    levels = _pointer(room, int32)
    bin_width = max(largest * _BIN_SHARE, _SMALLEST)
    num_sent = int32(0)
    sum_of_bins = int32(0)
    for i in range(count):
        signed_bin = int32(values[i] / bin_width)
        is_positive = int32(signed_bin >= _FIRST_SENT_BIN)
        is_negative = int32(signed_bin <= -_FIRST_SENT_BIN)
        level = int32(is_positive - is_negative)
        levels[i] = level
        num_sent = int32(num_sent + (level & 1))
        sum_of_bins = int32(sum_of_bins + level * signed_bin)
    width = (count + _TERNARY - 1) // _TERNARY
    for i in range(count, _TERNARY * width):
        levels[i] = 0
    out = _pointer(codes, int8)
    for i in range(width):
        number = int32(0)
        for digit in range(_TERNARY - 1, -1, -1):
            number = int32(3 * number + levels[digit * width + i])
        out[i] = int32(np.rint(float32(number) * float32(256 / 243)))
    sent = float32(num_sent)
    mean_bin = (float32(sum_of_bins) + sent * float32(0.5)) / max(sent, float32(1))
    return _to_bf16(bin_width * mean_bin)


@_inlined
def _unshortened_scale(values, count, largest):
    """Return a block's scale in `gossamer.comm.codec.ternary.UnshortenedTernary`."""
    bin_width = max(largest * _BIN_SHARE, _SMALLEST)
    squares = int32(0)
    total = int32(0)
    for i in range(count):
        own_bin = int32(abs(values[i]) / bin_width)
        squares = int32(squares + own_bin * own_bin)
        total = int32(total + own_bin * int32(own_bin >= _FIRST_SENT_BIN))
    bins = min(float32(squares) / max(float32(total), float32(1)), float32(100))
    return _to_bf16(bin_width * (bins + float32(0.5)))


@_inlined
def _encode_integers(values, count, largest, codes, values_per_byte, room):
    """Write a block's codes of 4 or 8 bits, and return its scale."""
    top_level = float32(7) if values_per_byte == _INT4 else float32(127)
    scale = uint16((_bits_of(largest / top_level) + 0xFFFF) >> 16)  # rounded up
    divisor = _from_bf16(scale) if scale else float32(np.inf)
    levels = _pointer(room if values_per_byte == _INT4 else codes, int8)
    for i in range(count):
        levels[i] = int32(np.rint(values[i] / divisor))
    if values_per_byte == _INT4:
        levels[count] = 0
        pairs = _pointer(room, uint16)
        out = _pointer(codes, uint8)
        for i in range((count + 1) >> 1):
            out[i] = (pairs[i] & 0x0F) | ((pairs[i] >> 4) & 0xF0)
    return scale


@_called
def _encode_block(address, payload, index, room):
    """Write a block to its place in a payload; return 0, or a magnitude that no codec holds."""
    count = _count_in(payload, index)
    bits = _pointer(address, int32)
    largest_bits = int32(0)
    for i in range(count):  # as integers, NaN is larger than all numbers
        largest_bits = max(largest_bits, int32(bits[i] & 0x7FFFFFFF))
    largest = _from_bits(largest_bits)
    if not largest <= _LARGEST:
        return largest
    values = _pointer(address, float32)
    codes = _codes_of(payload, index)
    if payload.values_per_byte == _TERNARY:
        scale = _encode_ternary(values, count, largest, codes, room)
        if payload.is_unshortened:
            scale = _unshortened_scale(values, count, largest)
    else:
        scale = _encode_integers(values, count, largest, codes, payload.values_per_byte, room)
    _pointer(payload.scales, uint16)[index] = scale
    return float32(0)


@_inlined
def _highest_digit(fraction, scale):
    """Return the level of a byte's highest digit times `scale`; the byte is an int32's top."""
    value = scale if fraction >= _UPPER_THIRD else float32(0) * scale
    return -scale if fraction <= -_UPPER_THIRD else value


@_inlined
def _decode_full_bytes(codes, width, scale, out):
    for i in range(width):
        fraction = int32(codes[i] << 24)
        for digit in range(_TERNARY - 1, -1, -1):
            out[digit * width + i] = _highest_digit(fraction, scale)
            fraction = int32(3 * fraction)


@_inlined
def _decode_ternary(codes, count, scale, out):
    width = (count + _TERNARY - 1) // _TERNARY
    if count == _TERNARY * _USUAL_WIDTH:
        _decode_full_bytes(codes, _USUAL_WIDTH, scale, out)
        return
    shift = int32(1 << 24)  # makes a digit the highest one
    for digit in range(_TERNARY - 1, -1, -1):
        first = digit * width
        for i in range(min(width, count - first)):
            out[first + i] = _highest_digit(int32(codes[i] * shift), scale)
        shift = int32(3 * shift)


@_inlined
def _decode_int4(codes, count, scale, out):
    for i in range(count >> 1):
        out[2 * i] = float32(int8(int8(codes[i] << 4) >> 4)) * scale
        out[2 * i + 1] = float32(int8(codes[i] >> 4)) * scale
    if count & 1:
        out[count - 1] = float32(int8(int8(codes[count >> 1] << 4) >> 4)) * scale


@_called
def _decode_block(payload, index, factor, address):
    """Write the values of a payload's block to an address, with its scale times `factor`."""
    count = _count_in(payload, index)
    scale = _from_bf16(_pointer(payload.scales, uint16)[index]) * factor
    codes = _pointer(_codes_of(payload, index), int8)
    out = _pointer(address, float32)
    if payload.values_per_byte == _TERNARY:
        _decode_ternary(codes, count, scale, out)
    elif payload.values_per_byte == _INT4:
        _decode_int4(codes, count, scale, out)
    else:
        for i in range(count):
            out[i] = float32(codes[i]) * scale


# -------------------------------------------------------------------------------------------- loops


def encode(first, last, rooms, payload, values, subtrahend):
    """Encode `values`, less `subtrahend` if that has runs.

    Return the sum of the differences' squares, or NaN if the codec cannot hold a value.
    """
    squares = 0.0
    for index in range(first, last):
        start = index * payload.block
        count = _count_in(payload, index)
        block = _open(values, start, count, rooms[0])
        if len(subtrahend):
            _subtract(block, _open(subtrahend, start, count, rooms[1]), count, rooms[2])
            block = rooms[2]
            squares += _sum_of_squares(block, count)
        if _encode_block(block, payload, index, rooms[3]) != 0:
            return np.nan
    return squares


def decode(first, last, rooms, payload, factor, out):
    """Write a payload's values to the address `out`."""
    for index in range(first, last):
        _decode_block(payload, index, factor, out + index * payload.block * _VALUE_BYTES)


def subtract_decoded(first, last, rooms, payload, base, out):
    """Write `base` less a payload's values to `out`, and return the sum of its words."""
    total = uint64(0)
    for index in range(first, last):
        start = index * payload.block
        count = _count_in(payload, index)
        minuend = _open(base, start, count, rooms[0])
        result = _open(out, start, count, rooms[1])
        _decode_block(payload, index, float32(1), rooms[2])
        _subtract(minuend, rooms[2], count, result)
        total += _sum_of_words(result, count)
        _close(out, start, count, rooms[1], result)
    return total


def advance(first, last, rooms, payload, base, values):
    """Move `values` into `base`, and subtract from them: the old `base` less a payload's values."""
    decoded = _pointer(rooms[2], float32)
    for index in range(first, last):
        start = index * payload.block
        count = _count_in(payload, index)
        base_address = _open(base, start, count, rooms[0])
        values_address = _open(values, start, count, rooms[1])
        _decode_block(payload, index, float32(1), rooms[2])
        old = _pointer(base_address, float32)
        new = _pointer(values_address, float32)
        for i in range(count):
            sent = old[i] - decoded[i]
            value = new[i]
            old[i] = value
            new[i] = value - sent
        _close(base, start, count, rooms[0], base_address)
        _close(values, start, count, rooms[1], values_address)


@_inlined
def _average_block(answers, shares, like, index, mean, room):
    """Write the sum of the answers' blocks, each times its share, to the address `mean`."""
    total = _pointer(mean, float32)
    term = _pointer(room, float32)
    for site in range(len(answers)):
        scales = answers[site, 0]
        codes = answers[site, 1]
        answer = Payload(
            scales, codes, like.numel, like.block, like.values_per_byte, like.is_unshortened
        )
        _decode_block(answer, index, shares[site], room if site else mean)
        if site:
            for i in range(_count_in(like, index)):
                total[i] += term[i]


@_inlined
def _plain_step(coefficients, weights, delta, count, step):
    for i in range(count):
        step[i] = weights[i] - _multiply_add(-coefficients.rate, delta[i], weights[i])


@_inlined
def _momentum_step(coefficients, weights, delta, momentum, count, step):
    for i in range(count):
        velocity = _multiply_add(coefficients.intake, delta[i], momentum[i] * coefficients.decay)
        momentum[i] = velocity
        moved = _multiply_add(-coefficients.rate, delta[i], weights[i])
        step[i] = weights[i] - _multiply_add(-coefficients.momentum_rate, velocity, moved)


def merge(first, last, rooms, update, answers, shares, given, coefficients, point, momentum, error):
    """Take an outer step on `point` as it is encoded in `update`.

    The pseudo-gradient is the mean of `answers` [sites, 2], the addresses of scales and codes in
    the update's format; without any it is `given`. `momentum` may have no runs, and the address of
    the kept `error` may be 0. Return the sum of the new weights' words, and as `_encode_block`.
    """
    total = uint64(0)
    step = _pointer(rooms[3], float32)
    rounded = _pointer(rooms[4], float32)
    for index in range(first, last):
        start = index * update.block
        count = _count_in(update, index)
        weights_address = _open(point, start, count, rooms[0])
        weights = _pointer(weights_address, float32)
        if len(answers):
            _average_block(answers, shares, update, index, rooms[1], rooms[4])
            delta = _pointer(rooms[1], float32)
        else:
            delta = _pointer(_open(given, start, count, rooms[1]), float32)
        if len(momentum):
            address = _open(momentum, start, count, rooms[2])
            _momentum_step(coefficients, weights, delta, _pointer(address, float32), count, step)
            _close(momentum, start, count, rooms[2], address)
        else:
            _plain_step(coefficients, weights, delta, count, step)
        kept = _pointer(error + start * _BF16_BYTES, uint16)
        if error:
            _fetch_ahead(error + start * _BF16_BYTES, count * _BF16_BYTES)
            for i in range(count):
                step[i] += _from_bf16(kept[i])
        refused = _encode_block(rooms[3], update, index, rooms[4])
        if refused != 0:
            return total, refused
        _decode_block(update, index, float32(1), rooms[4])
        if error:
            for i in range(count):
                kept[i] = _to_bf16(step[i] - rounded[i])
        for i in range(count):
            weights[i] -= rounded[i]
        total += _sum_of_words(weights_address, count)
        _close(point, start, count, rooms[0], weights_address)
    return total, float32(0)


def squared_distance(first, last, rooms, numel, block, one, other):
    """Return the sum of two vectors' squared differences; its last bits depend on the CPU."""
    total = 0.0
    for index in range(first, last):
        start = index * block
        count = min(block, numel - start)
        left = _open(one, start, count, rooms[0])
        right = _open(other, start, count, rooms[1])
        _subtract(left, right, count, rooms[2])
        total += _sum_of_squares(rooms[2], count)
    return total


# ------------------------------------------------------- `gossamer.comm.codec.partial.tile_values`


def short_difference(count, base, weights, out):
    """Write `base - weights` to `out`, cut to the digits of bf16."""
    old = _pointer(base, float32)
    new = _pointer(weights, float32)
    bits = _pointer(out, int32)
    for i in range(count):
        bits[i] = _bits_of(old[i] - new[i]) & (-1 << 16)


def advance_by(count, base, merged, sent):
    """Move `merged` into `base`, and leave its difference to the old `base`, plus `sent`."""
    old = _pointer(base, float32)
    new = _pointer(merged, float32)
    product = _pointer(sent, float32)
    for i in range(count):
        value = new[i]
        new[i] = (value - old[i]) + product[i]
        old[i] = value


def take_sent(count, weights, error, step, sent):
    """Subtract `sent` from `weights`, and write the rest of `step` to the bf16 `error`."""
    values = _pointer(weights, float32)
    kept = _pointer(error, uint16)
    wanted = _pointer(step, float32)
    taken = _pointer(sent, float32)
    for i in range(count):
        values[i] -= taken[i]
        kept[i] = _to_bf16(wanted[i] - taken[i])


# ---------------------------------------------------------------------------------------- compiling

NUM_ROOMS = 5

_RANGE = types.int64, types.int64, types.UniTuple(types.int64, NUM_ROOMS)
_PAYLOAD = types.NamedUniTuple(types.int64, len(Payload._fields), Payload)
_COEFFICIENTS = types.NamedUniTuple(types.float32, len(Coefficients._fields), Coefficients)
_RUNS = types.int64[:, ::1]
_MEAN = types.int64[:, ::1], types.float32[::1], _RUNS
_ARGUMENTS = {
    encode: (*_RANGE, _PAYLOAD, _RUNS, _RUNS),
    decode: (*_RANGE, _PAYLOAD, types.float32, types.int64),
    subtract_decoded: (*_RANGE, _PAYLOAD, _RUNS, _RUNS),
    advance: (*_RANGE, _PAYLOAD, _RUNS, _RUNS),
    merge: (*_RANGE, _PAYLOAD, *_MEAN, _COEFFICIENTS, _RUNS, _RUNS, types.int64),
    squared_distance: (*_RANGE, types.int64, types.int64, _RUNS, _RUNS),
    short_difference: (types.int64,) * 4,
    advance_by: (types.int64,) * 4,
    take_sent: (types.int64,) * 5,
}


def compiled(*, is_cached: bool) -> Iterator[tuple[str, Any]]:
    """Yield each compiled loop with its name, the simplest first; none holds the interpreter."""
    options = {"nogil": True, "cache": is_cached, "no_cfunc_wrapper": True, "error_model": "numpy"}
    for loop in sorted(_ARGUMENTS, key=lambda loop: len(loop.__code__.co_code)):
        yield loop.__name__, njit(_ARGUMENTS[loop], **options)(loop)
