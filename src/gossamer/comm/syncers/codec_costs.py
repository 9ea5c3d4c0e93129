"""The choice among the costs in `gossamer.mixing.costs`, by a run's codec and size."""

from __future__ import annotations

from gossamer.codec import PLAIN
from gossamer.codec.kernels import LARGE_VALUES
from gossamer.codec.payloads import has_kernels
from gossamer.mixing.costs import COMPILED, NOT_COMPILED, UNCOMPRESSED, MergeCosts


def costs_with(codec: str, num_values: float) -> MergeCosts:
    """Return the costs for a model of this size, whose answers have this codec or number format."""
    if codec in (PLAIN, "fp32", "fp64"):
        return UNCOMPRESSED
    is_compiled = num_values >= LARGE_VALUES and has_kernels(codec)
    return COMPILED if is_compiled else NOT_COMPILED
