"""Partial payloads: their tiles, their size, and what their factors and slices hold."""

from itertools import chain
from unittest.mock import patch

import pytest
import torch
from torch import Tensor

from gossamer.comm.codec import decoded, encoded
from gossamer.comm.codec.partial.factors import (
    Matrices,
    decode_factors,
    encode_factors,
    factor_bytes,
    fitted_terms,
)
from gossamer.comm.codec.partial.formats import (
    DENSE,
    PartialCodec,
    PartialFormat,
    Tile,
    TileCodec,
    TileKind,
    format_for,
    tiles_of,
)
from gossamer.comm.codec.partial.tile_values import (
    TileBatch,
    TileMasks,
    TileValues,
    decode_slices,
    encode_batches,
    encode_slices,
)
from gossamer.comm.codec.registry import unshortened
from gossamer.errors import EncodingError

MATRIX, EDGE, THIN = TileKind


def normal(*shape: int, seed: int = 0) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def product(matrix: Tensor, rank: int) -> Tensor:
    """Return the decoded factors' product, of one matrix or a batch."""
    shape = matrix.shape[-2:]
    payloads, sent = encode_factors(*fitted_terms([Matrices(matrix.view(-1, *shape), rank)]))
    assert payloads.shape[1] == factor_bytes(*shape, rank)
    left, right = decode_factors(payloads, *shape, rank)
    assert torch.equal(left, sent.left) and torch.equal(right, sent.right)
    return (left.mT @ right).view_as(matrix)


def encoded_batch(codec: TileCodec, values: Tensor) -> TileBatch:
    return encode_batches([TileValues(codec, values, TileMasks(codec, [b""] * len(values)), None)])[
        0
    ]


@pytest.mark.parametrize("scale", [1e-25, 1, 1e15])
def test_factors_find_a_few_directions_below_noise(scale: float) -> None:
    # Several matrices, as an unlucky start misses a direction until the next merge.
    signals = normal(20, 200, 3) @ normal(20, 3, 301, seed=1)
    noisy = scale * (signals + 3 * normal(20, 200, 301, seed=2))
    found = product(noisy, 3) / scale
    # Three levels keep 81 % of each factor's squared length, and some noise is fitted too.
    assert (found - signals).square().sum() < 0.55 * signals.square().sum()


def test_rare_tokens_get_their_step_beside_frequent_ones() -> None:
    by_token = torch.tensor([100.0] * 3 + [10.0] * 30 + [1.0] * 300) * normal(333).sign()
    change = by_token.outer(normal(80, seed=1).sign())
    errors = (product(change, 4) - change).norm(dim=1) / change.norm(dim=1)
    assert errors.max() < 0.1  # one term would leave out all but the three frequent tokens


def test_rows_that_have_not_changed_stay_zero() -> None:
    matrix = torch.zeros(100, 80)
    assert not product(matrix, 4).any()
    matrix[::7] = normal(15, 80)
    assert not product(matrix, 4)[matrix == 0].any()


@pytest.mark.parametrize("value", [torch.nan, torch.inf, 1e36])
def test_a_value_that_factors_cannot_hold_is_refused(value: float) -> None:
    matrices = normal(2, 70 * 70)
    matrices[1, -5] = value  # outside the slice
    codec = PartialCodec((Tile(MATRIX, 70, 70),) * 2, PartialFormat(32, 9))
    batch = encoded_batch(codec.of_tiles[0], matrices)
    assert codec.of_tiles[0].is_finite(batch.body[0].numpy())
    with pytest.raises(EncodingError, match="not finite, or too large"):
        codec.payload(batch.body.flatten(), [b""] * 2)


def test_a_matrix_gets_its_factors_whatever_the_others_in_its_batch() -> None:
    matrix = normal(90, 2) @ normal(2, 70, seed=1)
    batch = torch.stack([matrix * 2.0**-70, torch.zeros(90, 70), matrix * 2.0**50])
    small, zero, large = product(batch, 6)
    assert not zero.any()
    for found in small * 2.0**70, large * 2.0**-50:
        assert (found - matrix).square().sum() < 0.25 * matrix.square().sum()


def test_matrices_of_several_shapes_get_factors_as_good_as_alone() -> None:
    shapes = (3, 200, 301, 3), (1, 330, 120, 7), (2, 129, 400, 5), (4, 90, 70, 1)
    batches = []
    for seed, (count, rows, columns, rank) in enumerate(shapes):
        signals = normal(count, rows, 2, seed=seed) @ normal(count, 2, columns, seed=9)
        batches.append(Matrices(10.0**seed * (signals + normal(count, rows, columns)), rank))
    with patch.object(torch.linalg, "cholesky_ex", wraps=torch.linalg.cholesky_ex) as decompose:
        together = fitted_terms(batches)
    assert decompose.call_count == 2  # as for one batch
    for batch, terms in zip(batches, together, strict=True):
        (alone,) = fitted_terms([batch])
        assert [field.shape for field in terms] == [field.shape for field in alone]
        found, expected = ((each.scales * each.left).mT @ each.right for each in (terms, alone))
        error, allowed = ((each - batch.values).norm(dim=(1, 2)) for each in (found, expected))
        assert (error <= 1.01 * allowed).all()


def test_small_matrices_are_not_padded_to_the_shape_of_a_large_one() -> None:
    small, large = Matrices(normal(200, 70, 70), 2), Matrices(normal(1, 600, 600), 19)
    for factor in fitted_terms([small, large])[0][1:]:
        assert factor.untyped_storage().nbytes() == factor.nbytes


@pytest.mark.parametrize("numels", [(0,), (320,), (333,), (1, 961, 0, 7, 318, 320, 333)])
def test_slices_in_batches_have_the_bytes_of_the_codec(numels: tuple[int, ...]) -> None:
    batches = [normal(2 + index % 3, numel, seed=index) for index, numel in enumerate(numels)]
    payloads = [torch.cat(halves, 1) for halves in encode_slices(batches)]
    by_slice = map(chain.from_iterable, (batches, payloads, decode_slices(payloads, numels)))
    for own, payload, found in zip(*by_slice, strict=True):
        assert torch.equal(payload, DENSE.encode(own))
        assert torch.equal(found, decoded(payload, "ternary", numel=len(own), like=own))


@pytest.mark.parametrize("exponent", [0, 120, 255])
def test_any_factors_have_an_exact_product_even_from_bf16(exponent: int) -> None:
    payload = (normal(factor_bytes(90, 70, 64)) * 1e4).long().to(torch.uint8)
    payload[0] = exponent
    left, right = (factor[0] for factor in decode_factors(payload[None], 90, 70, 64))
    exact = left.bfloat16().double().T @ right.bfloat16().double()
    assert exact.isfinite().all() and torch.equal((left.T @ right).double(), exact)


def test_a_sweep_sends_most_of_each_slice() -> None:
    rest = normal(99 * 101)
    for index in range(7):
        codec = TileCodec.of(Tile(MATRIX, 99, 101), PartialFormat(32, 7, index))
        batch = encoded_batch(codec, rest[None])
        rest -= batch.decode(slice(0, len(rest)), None, torch.empty(1, len(rest)))[0]
    assert all(part.square().mean() < 0.3 for part in rest.chunk(7))


def test_tiles_are_whole_rows_as_eight_ranks_hold_them() -> None:
    sections = (4096, 4096, 0, 2**24), (100, 80, 30, 4010), (16, 900, 0, 14400), (1, 9, 0, 9)
    cut = [(EDGE, 1, 50), (MATRIX, 49, 80), (EDGE, 1, 10)]
    assert list(tiles_of(sections)) == [(MATRIX, 512, 4096)] * 8 + cut + [(THIN, 1, 14409)]


@pytest.mark.parametrize("rank_max", [8, 32])
@pytest.mark.parametrize("share", [0.02, 0.06, 0.3, 0.6])
def test_a_format_has_about_the_size_that_is_asked_for(share: float, rank_max: int) -> None:
    tiles = Tile(MATRIX, 1024, 1024), Tile(THIN, 1, 2048)
    wanted = share * DENSE.num_bytes(1026 * 1024)
    form = format_for(tiles, wanted, rank_max)
    assert form.rank <= rank_max
    assert PartialCodec(tiles, form).num_bytes == pytest.approx(wanted, rel=0.16)


def test_adapters_and_nearly_fast_links_stay_dense() -> None:
    assert format_for(tiles_of(((64, 4096, 0, 2**18),)), 1000, 32) is None
    assert format_for((Tile(MATRIX, 512, 512),), 0.7 * DENSE.num_bytes(2**18), 32) is None


@pytest.mark.parametrize("values", [normal(9999), normal(9999) ** 3, torch.full((999,), 0.3)])
def test_a_last_payload_goes_as_far_as_its_values(values: Tensor) -> None:
    payload = encoded(values, unshortened("ternary"))
    sent = decoded(payload, "ternary", numel=len(values), like=values)
    assert float(sent @ values / (values @ values)) == pytest.approx(1, abs=0.04)
