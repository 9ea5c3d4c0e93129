"""Payloads and decoded values have the bits of the formats, written plainly in NumPy."""

from collections.abc import Iterator

import numpy as np
import pytest
import torch
from torch import Tensor

from gossamer.comm.codec import blocks, codec_of

KINDS = {"int8": 8, "int4": 4, "int2": 2, "int1": 1, "e3m0": 4}
POWERS = np.float32([0, *(2.0**exponent for exponent in range(-6, 1))])
MIDDLES = (POWERS[:-1] + POWERS[1:]) / 2
BF16 = (np.arange(0x7F80, dtype=np.uint32) << 16).view(np.float32)  # all from 0 up, by their bits


def reference(kind: str, block: int, values: Tensor) -> tuple[bytes, Tensor]:
    """Return the payload of `values` and what it decodes to."""
    bits, numel = KINDS[kind], values.numel()
    rows = np.pad(values.float().numpy(), (0, -numel % block)).reshape(-1, block)
    scales = np.abs(rows).max(axis=1, keepdims=True)
    stored = scales.tobytes()
    top = 2 ** (bits - 1) - 1 if bits > 2 else 2**bits - 1
    if kind != "e3m0":
        upper = np.searchsorted(BF16, scales / np.float32(top))  # the first that is not smaller
        scales, stored = BF16[upper], upper.astype(np.uint16).tobytes()
    units = np.divide(rows, scales, out=np.zeros_like(rows), where=scales > 0)
    if kind == "e3m0":
        level = np.searchsorted(MIDDLES, np.abs(units))
        codes, levels = level + 8 * np.signbit(units), np.copysign(POWERS[level], units)
    elif bits > 2:
        levels = np.rint(units).clip(-top, top).astype(int)
        codes = levels % 2**bits
    else:
        codes = (np.ceil((units + top) * 0.5 + 0.5) - 1).clip(0, top).astype(int)
        levels = 2 * codes - top
    digits = np.unpackbits(codes.astype(np.uint8).reshape(-1, 1), 1, bits, bitorder="little")
    packed = np.packbits(digits, bitorder="little")[: -(-numel * bits // 8)]
    decoded = (levels.astype(np.float32) * scales).reshape(-1)[:numel]
    return stored + packed.tobytes(), torch.from_numpy(decoded).to(values.dtype)


def raw(tensor: Tensor) -> bytes:
    return tensor.contiguous().view(torch.uint8).numpy().tobytes()


def gaussian(numel: int, dtype: torch.dtype = torch.float32) -> Tensor:
    return torch.randn(numel, generator=torch.Generator().manual_seed(numel), dtype=dtype)


def assert_as_reference(kind: str, block: int, values: Tensor) -> None:
    codec, before = codec_of(f"{kind}:{block}"), raw(values)
    wanted, decoded = reference(kind, block, values)
    payload = codec.encode(values)
    assert raw(payload) == wanted
    shifted = torch.cat([payload[:1], payload])[1:]  # as a part of a message: not aligned
    out = torch.full((2 * values.numel(),), torch.nan, dtype=values.dtype)
    codec.decode(shifted, out[::2])
    assert raw(out[::2].clone(memory_format=torch.contiguous_format)) == raw(decoded)
    assert bool(out[1::2].isnan().all())
    assert raw(values) == before
    assert raw(shifted) == wanted


def hard_vectors() -> Iterator[Tensor]:
    for numel in (1, 7, 8, 9, 127, 128, 129, 240, 241, 1001):
        yield gaussian(numel)
    yield gaussian(900)[::3]
    yield gaussian(1).expand(768)
    yield from (gaussian(301, dtype) for dtype in (torch.float64, torch.bfloat16, torch.float16))
    yield gaussian(301, torch.float64) * 1e-46
    yield torch.tensor([0.0, -0.0] * 150 + [1.0, -0.0, -1e-45])
    for exponent in (*range(-149, -118), 126):
        yield gaussian(200).clamp(-1, 1) * 2.0**exponent


@pytest.mark.matrix
@pytest.mark.parametrize("block", [8, 24, 256])
@pytest.mark.parametrize("kind", KINDS)
def test_hard_vectors_in_small_pieces(
    kind: str, block: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocks, "_PIECE", 128)
    for values in hard_vectors():
        assert_as_reference(kind, block, values)


@pytest.mark.parametrize("kind", KINDS)
def test_ties_and_their_neighbours(kind: str) -> None:
    top = {"int8": 127, "int4": 7, "int2": 3}.get(kind, 1)  # so that the scale is 1
    ties = torch.arange(0, top + 0.5, 1 / 256 if kind == "e3m0" else 0.5)
    near = torch.cat([ties, ties.nextafter(ties - 1), ties.nextafter(ties + 1)]).clamp(max=top)
    assert_as_reference(kind, 2048, torch.cat([near, -near]))


@pytest.mark.parametrize("kind", KINDS)
def test_a_vector_of_several_pieces(kind: str) -> None:
    assert_as_reference(kind, 1000, gaussian(2 * blocks._PIECE + 77))


@pytest.mark.parametrize("kind", KINDS)
def test_values_that_need_a_gradient_are_encoded(kind: str) -> None:
    codec = codec_of(kind)
    assert torch.equal(codec.encode(gaussian(50).requires_grad_()), codec.encode(gaussian(50)))


@pytest.mark.parametrize("kind", KINDS)
def test_the_default_type_changes_nothing(kind: str) -> None:
    torch.set_default_dtype(torch.float64)
    try:
        assert_as_reference(kind, 40, gaussian(100))  # a block size that no cached codec has
    finally:
        torch.set_default_dtype(torch.float32)


def test_other_devices_work_in_larger_pieces_than_the_cpu() -> None:
    codec = blocks.IntegerCodec("int8", 1024, torch.bfloat16, bits=8)
    numel = 3 * blocks._PIECE
    for device, count in (("cpu", 3), ("meta", 1)):
        parts = [torch.empty(size, device=device) for size in (numel, numel // 1024, numel)]
        assert len(list(codec._pieces(*parts))) == count
    assert max(map(len, codec.pieces_of(torch.empty(10**9, device="meta")))) == 1 << 26


@pytest.mark.parametrize("share", [1e-6, 0.01, 0.25])
def test_topk_of_long_vectors_is_that_of_a_stable_sort(share: float) -> None:
    codec, plain = codec_of(f"topk:{share}"), gaussian(140_000)
    misleading = plain.clone()
    misleading[::9] *= 100  # just the values that are sampled
    for values in (plain, (plain * 8).round(), misleading, plain * (plain > 3), plain * 0):
        count = codec.num_bytes(values.numel()) // 8
        kept = np.sort(np.argsort(-values.abs().numpy(), kind="stable")[:count])
        wanted = kept.astype(np.int32).tobytes() + values.numpy()[kept].tobytes()
        assert raw(codec.encode(values)) == wanted


@pytest.mark.parametrize("name", [*KINDS, "fp32", "bf16", "fp16", "topk:0.1"])
def test_the_bound_on_decoded_values_holds_for_any_bytes(name: str) -> None:
    codec, values = codec_of(name), gaussian(2100)
    out = torch.empty_like(values)
    payload = codec.encode(values)
    assert codec.largest_decoded(payload, 2100) <= 1.3 * float(values.abs().max())
    generator = torch.Generator().manual_seed(0)
    start = len(payload) // 2 if name.startswith("topk") else 0  # its indices stay
    num_spoilt = 0
    for trial in range(100):
        spoilt = payload.clone()
        spoilt[start : start + 4].random_(0, 256, generator=generator)
        if trial % 2:
            spoilt[start : start + 4].bitwise_or_(0x7D)  # exponents at the end of their range
            spoilt[start + 2] |= 0x80
        codec.decode(spoilt, out)
        bound = codec.largest_decoded(spoilt, 2100)
        if bool(out.isfinite().all()):
            assert not float(out.abs().max()) > bound
        else:
            num_spoilt += 1
            assert not bound <= torch.finfo(torch.float32).max
    assert num_spoilt
