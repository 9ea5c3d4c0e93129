"""Summaries of tensors, by which two sites tell other weights from the same ones, rounded.

All values are added into a few sums, with signs that look random (a count sketch). The distance
between the sums of two tensors estimates that between the tensors. Totals of ranges add up, so the
ranks of a site gather nothing.
"""

import hashlib
import math
import operator
from collections.abc import Iterable, Sequence
from functools import cache
from typing import NotRequired, TypedDict

import torch
from torch import Tensor

from gossamer.training.devices import to_device, to_host

_SUMS = 17  # a prime, so that a column of a matrix is spread over all
_BLOCK = _SUMS << 15
_LARGEST = 65504.0  # of fp16, in which larger values are infinite
_SMALLEST = 2.0**-23  # twice the spacing of fp16 near zero


class Summary(TypedDict):
    """A tensor's summary; `precision` is that of its values, whichever type holds them now."""

    numel: int
    precision: str
    norm: float
    sums: list[float]
    bf16_sums: NotRequired[list[float]]  # of values with more digits, once rounded to bf16


@cache
def _signs() -> Tensor:
    # Not from PyTorch's generator, whose numbers may change with its version.
    drawn = bytearray(hashlib.shake_128(b"signs").digest(2 * _BLOCK))
    return torch.frombuffer(drawn, dtype=torch.int8).bitwise_and(2).sub(1)


def totals_of(values: Tensor, start: int = 0) -> list[float]:
    """Return the totals of a range of a tensor, which begins at its element `start`."""
    flat = values.detach().reshape(-1)
    signs = to_device(_signs(), flat.device)
    sums = flat.new_zeros(2, _SUMS, dtype=torch.float32)
    squares = flat.new_zeros(3, dtype=torch.float32)
    while len(flat):
        number, offset = divmod(start, _BLOCK)
        block = flat[: _BLOCK - offset].float().nan_to_num().clamp_(-_LARGEST, _LARGEST)
        parts = block, block - block.bfloat16().float(), block - block.half().float()
        padding = offset % _SUMS, -(offset + len(block)) % _SUMS
        for row in range(1 if flat.dtype is torch.bfloat16 else 2):
            signed = parts[row] * signs[number % _BLOCK + offset :][: len(block)]
            sums[row] += torch.nn.functional.pad(signed, padding).view(-1, _SUMS).sum(0)
        squares += torch.stack([torch.dot(part, part) for part in parts])
        flat, start = flat[len(block) :], start + len(block)
    return to_host(torch.cat([sums.view(-1), squares])).tolist()


def summary_of(totals: Sequence[float], numel: int) -> Summary:
    """Return the summary of a tensor from the sum of its ranges' totals."""
    sums, errors = totals[:_SUMS], totals[_SUMS : 2 * _SUMS]
    squares, beyond_bf16, beyond_fp16 = totals[2 * _SUMS :]
    precision = "bf16" if not beyond_bf16 else "fp32" if beyond_fp16 else "fp16"
    summary = Summary(numel=numel, precision=precision, norm=math.sqrt(squares), sums=_short(sums))
    if precision == "fp32":
        summary["bf16_sums"] = _short(map(operator.sub, sums, errors, strict=True))
    return summary


def _short(numbers: Iterable[float]) -> list[float]:
    return [float(f"{each:.7g}") for each in numbers]


def _as_coarse_as(summary: Summary, other: Summary) -> Summary:
    """Return the summary of a tensor that has been rounded like another, if that is known."""
    if other["precision"] == "bf16" and "bf16_sums" in summary:
        return summary | {"precision": "bf16", "sums": summary["bf16_sums"]}
    return summary


def distance_beyond_rounding(one: Summary, other: Summary) -> float:
    """Return the relative distance of two tensors; 0 if rounding explains it."""
    one, other = _as_coarse_as(one, other), _as_coarse_as(other, one)
    precisions = {one["precision"], other["precision"]}
    root = math.sqrt(max(1, one["numel"]))
    allowed = 2.0**-7 if "bf16" in precisions else 2.0**-10
    if len(precisions) == 1:  # only the few values near a tie can have been rounded differently
        allowed *= min(1.0, 4 / root + 1 / 32)
    norm, distance = max(one["norm"], other["norm"]), math.dist(one["sums"], other["sums"])
    return distance / norm if distance > allowed * norm + _SMALLEST * root else 0.0
