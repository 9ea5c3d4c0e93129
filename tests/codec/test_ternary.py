"""The ternary codec beside a reference in plain Python, and the properties that merges rely on."""

import itertools
import math
import struct
from collections.abc import Callable

import pytest
import torch
from torch import Tensor

from gossamer.comm.codec import codec_of, decoded, encoded
from gossamer.comm.codec.payloads import block_codec_of
from gossamer.errors import ConfigError

BLOCK = 320


def normal(numel: int = 40 * BLOCK, seed: int = 0) -> Tensor:
    return torch.randn(numel, generator=torch.Generator().manual_seed(seed))


def rounded(values: Tensor, name: str = "ternary") -> Tensor:
    return decoded(encoded(values, name), name, numel=len(values), like=values)


def fp32(number: float) -> float:
    return float(struct.unpack("f", struct.pack("f", number))[0])


def reference(values: list[float], block: int) -> tuple[bytes, list[float]]:
    """Return the payload and its values, computed one number after the other."""
    scales, codes, result = b"", b"", []
    for start in range(0, len(values), block):
        own = values[start : start + block]
        bin_width = max(fp32(max(map(abs, own)) * fp32(1 / 100.5)), 2.0**-126)
        bins = [int(fp32(value / bin_width)) for value in own]
        levels = [(each >= 20) - (each <= -20) for each in bins]
        sent = [abs(each) + 0.5 for each in bins if abs(each) >= 20]
        fraction, exponent = math.frexp(fp32(bin_width * fp32(sum(sent) / max(1, len(sent)))))
        scale = math.ldexp(round(fraction * 256), exponent - 8)
        scales += struct.pack("<f", scale)[2:]
        width = math.ceil(len(own) / 5)
        for index in range(width):
            number = sum(level * 3**place for place, level in enumerate(levels[index::width]))
            codes += struct.pack("b", round(number * 256 / 243))
        result += [level * scale for level in levels]
    return scales + codes, result


@pytest.mark.parametrize("block", [10, 70, BLOCK, 2000])
def test_bytes_and_values_are_those_of_the_reference(block: int) -> None:
    name = f"ternary:{block}"
    for numel in (1, 4, 6, block - 1, block, block + 1, 3 * block + 17):
        for values in (normal(numel, numel), normal(numel) ** 3 * 1e-25, -torch.ones(numel)):
            payload, expected = reference(values.tolist(), block)
            assert bytes(encoded(values, name).tolist()) == payload
            assert rounded(values, name).tolist() == expected


def test_every_combination_of_five_levels_is_exact() -> None:
    values = torch.tensor(list(itertools.product((-0.75, 0.0, 0.75), repeat=5))).repeat_interleave(
        2
    )
    assert torch.equal(rounded(values, "ternary:10"), values)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_a_long_vector_is_rounded_in_place_as_its_parts_are(dtype: torch.dtype) -> None:
    codec, values = block_codec_of("ternary"), normal(500_003).to(dtype)
    assert codec is not None
    expected = torch.cat([rounded(part) for part in values.split(100 * BLOCK)])
    payload = codec.new_payload(values)
    assert len(list(codec.encode_pieces(codec.pieces_of(values), values, payload, rounds=True))) > 2
    assert torch.equal(values, expected)
    assert torch.equal(decoded(payload, "ternary", numel=len(values), like=values), expected)
    assert 8 * len(payload) / len(values) < 1.66


SHAPES: dict[str, Callable[[Tensor], Tensor]] = {
    "normal": lambda values: values,
    "signs": torch.sign,
    "heavy tails": lambda values: values * normal(seed=1).exp(),
    "cauchy": lambda values: values / normal(seed=1),
    "outliers": lambda values: values * (1 + 50 * (torch.arange(len(values)) % BLOCK == 7)),
    "mostly zeros": lambda values: values * (normal(seed=1) > 1.5),
}


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("size", [1e-25, 1.0, 1e30])
def test_the_error_is_near_the_least_that_three_levels_allow(shape: str, size: float) -> None:
    values = SHAPES[shape](normal()) * size
    rows, result = (each.double().view(-1, BLOCK) for each in (values, rounded(values)))
    assert not result[rows == 0].any()
    squares = rows.square().sum(1)
    errors = (result - rows).square().sum(1) / squares
    largest_sums = rows.abs().sort(descending=True).values.cumsum(1)
    least = 1 - (largest_sums.square() / torch.arange(1, BLOCK + 1)).amax(1) / squares
    assert errors.max() < 0.8
    assert errors.mean() < least.mean() + (0.01 if shape == "normal" else 0.08)
    best_scales = (rows * result.sign()).sum(1) / result.count_nonzero(1)
    torch.testing.assert_close(result.abs().amax(1), best_scales, rtol=0.015, atol=0)


@pytest.mark.extended
@pytest.mark.parametrize("shape", SHAPES)
def test_errors_that_are_sent_later_do_not_pile_up(shape: str) -> None:
    step = SHAPES[shape](normal())
    rest = torch.zeros_like(step)
    lags = []  # in steps
    for _ in range(200):
        rest -= rounded(rest.add_(step))
        lags.append(float(rest.norm() / step.norm()))
    assert max(lags[100:]) <= min(5, 1.2 * max(lags[:100]))


def test_a_block_fills_whole_bytes() -> None:
    with pytest.raises(ConfigError, match='multiple of 10, as in "ternary:320"'):
        codec_of("ternary:256")
