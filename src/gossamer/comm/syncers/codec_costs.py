"""The choice among the costs in `gossamer.mixing.costs`, by a run's codec and size."""

from __future__ import annotations

from gossamer.codec import PLAIN
from gossamer.codec.kernels import LARGE_VALUES
from gossamer.codec.partial import PartialFormat
from gossamer.codec.payloads import has_kernels
from gossamer.comm.syncers.letters import LetterContext
from gossamer.mixing.costs import (
    COMPILED,
    NOT_COMPILED,
    UNCOMPRESSED,
    MergeCosts,
    MergeWork,
    factor_products,
)


def costs_with(codec: str, num_values: float) -> MergeCosts:
    """Return the costs for a model of this size, whose answers have this codec or number format."""
    if codec in (PLAIN, "fp32", "fp64"):
        return UNCOMPRESSED
    is_compiled = num_values >= LARGE_VALUES and has_kernels(codec)
    return COMPILED if is_compiled else NOT_COMPILED


async def spend_on(
    ctx: LetterContext, work: MergeWork, num_values: int, form: PartialFormat | None
) -> None:
    """Let the simulated time of some work pass, on a payload of this format or a dense one."""
    if form is not None:
        await ctx.spend(MergeWork.FACTORS, num_values * factor_products(work, form.rank))
        num_values //= form.num_slices
    await ctx.spend(work, num_values)
