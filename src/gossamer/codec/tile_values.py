"""The arithmetic between a tile's values and its bytes in a partial payload.

Any range of a tile can be decoded alone, with the same bits on all machines. So a site's ranks
decode the rows that they hold.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from gossamer.codec.factor_fit import masked_terms, refined_terms
from gossamer.codec.factors import Factors, decode_factors, encode_factors
from gossamer.codec.masks import NOTHING, Flags, Mask
from gossamer.codec.partial import DENSE, TileCodec
from gossamer.codec.tiles import rows_around


@dataclass
class TilePayload:
    """A tile's part of a payload.

    Its methods work on a *span*, a range of the tile's flat values, and take `free_values` of it.
    """

    codec: TileCodec
    body: Tensor
    mask: bytes = NOTHING

    @cached_property
    def _mask(self) -> Mask | None:
        if self.mask == NOTHING:
            return None
        return Mask.read(self.mask, self.codec.tile.rows, self.codec.tile.columns)

    @property
    def masks_values(self) -> bool:
        """True if the tile has a mask of single values, which takes further passes over them."""
        return self._mask is not None and not self._mask.has_only_lines

    def free_values(self, base: Tensor, start: int = 0) -> Tensor | None:
        """Return 0 for the values that the product must leave out, else 1; None for all 1.

        Args:
            base: the global weights before the merge, of a span that begins at `start`.
        """
        if self._mask is None or self._mask.has_only_lines:
            return None
        return self._zeros_at(self._mask.covered(base.float().cpu().numpy(), start))

    def _zeros_at(self, flags: Flags) -> Tensor:
        return torch.from_numpy((~flags).view(np.uint8)).to(self.body.device).float()

    def _without_masked_lines(self, factors: Factors) -> Factors:
        if self._mask is None:
            return factors
        left = factors.left * self._zeros_at(self._mask.rows)
        return Factors(left, factors.right * self._zeros_at(self._mask.columns))

    def encode(self, values: Tensor, free: Tensor | None = None) -> None:
        """Write the encoding of all of the tile's fp32 values to `body`. Raises `EncodingError`."""
        codec = self.codec
        rest = values[codec.dense]
        if codec.rank:
            matrix = values.view(codec.tile.rows, -1)
            if free is not None:
                terms = masked_terms(matrix, codec.rank, free.view_as(matrix))
                free = free[codec.dense]
            else:
                terms = refined_terms(self._cleared_lines(matrix), codec.rank)
            factors = encode_factors(terms, self.body[: codec.factor_bytes])
            self.factors = self._without_masked_lines(factors)  # saves their decoding
            rest = rest - _product(self.factors, codec.dense, free, torch.empty_like(rest))
        self.body[codec.factor_bytes :] = DENSE.encode(rest)

    def _cleared_lines(self, matrix: Tensor) -> Tensor:
        """Return the matrix without masked lines: changes that wait there would attract terms."""
        if self._mask is None:
            return matrix
        matrix = matrix * self._zeros_at(self._mask.rows)[:, None]
        if self._mask.columns.any():
            matrix *= self._zeros_at(self._mask.columns)
        return matrix

    @cached_property
    def factors(self) -> Factors:
        """Those of a matrix, with zeros in the mask's rows and columns."""
        codec = self.codec
        shape = codec.tile.rows, codec.tile.columns
        factors = decode_factors(self.body[: codec.factor_bytes], *shape, codec.rank)
        return self._without_masked_lines(factors)

    @cached_property
    def dense_values(self) -> Tensor:
        """The values that it adds to the factors' product, in the codec's slice."""
        return self.codec.dense_values(self.body)

    def product(self, span: slice, free: Tensor | None, out: Tensor) -> Tensor:
        """Write a span of the factors' product to `out`, and return that."""
        if not self.codec.rank:
            return out.zero_()
        # Libraries differ in the signs of zeros, but no sum with a term of +0 is -0.
        padded = Factors(*(pad(factor, (0, 0, 0, 1)) for factor in self.factors))
        return _product(padded, span, free, out)

    def add_dense(self, span: slice, out: Tensor) -> Tensor:
        """Add the dense values within a span to `out`, and return that."""
        dense = self.codec.dense
        start = max(span.start, dense.start)
        stop = min(span.stop, dense.stop)
        if start < stop:
            values = self.dense_values[start - dense.start : stop - dense.start]
            out[start - span.start : stop - span.start].add_(values)
        return out

    def decode(self, span: slice, free: Tensor | None, out: Tensor) -> Tensor:
        """Write a span's values to `out`, and return that."""
        return self.add_dense(span, self.product(span, free, out))


def add_products(
    payloads: Sequence[TilePayload], shares: Sequence[float], free: Tensor | None, out: Tensor
) -> None:
    """Add each payload's whole product, times its share, in one pass."""
    if not payloads[0].codec.rank:
        return
    scaled = [each.factors.left * share for each, share in zip(payloads, shares, strict=True)]
    left = torch.cat(scaled).T
    right = torch.cat([each.factors.right for each in payloads])
    if free is None:
        out.view(len(left), -1).addmm_(left, right)
    else:
        out.addcmul_((left @ right).view(-1), free)


def _product(factors: Factors, span: slice, free: Tensor | None, out: Tensor) -> Tensor:
    columns = factors.right.shape[1]
    rows, within = rows_around(span, columns)
    left = factors.left[:, rows].T
    if len(left) * columns == len(out):
        torch.mm(left, factors.right, out=out.view(-1, columns))
    else:
        out.copy_((left @ factors.right).view(-1)[within])
    return out if free is None else out.mul_(free)
