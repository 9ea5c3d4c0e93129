"""The choice among the costs in `gossamer.decoupled.costs`, by a run's codec and size."""

from gossamer.comm.codec import PLAIN
from gossamer.comm.codec.kernels import LARGE_VALUES
from gossamer.comm.codec.partial.formats import PartialFormat
from gossamer.comm.codec.payloads import has_kernels
from gossamer.decoupled.costs import (
    COMPILED,
    MASK_PRODUCTS,
    NOT_COMPILED,
    UNCOMPRESSED,
    MergeCosts,
    MergeWork,
    factor_products,
)
from gossamer.decoupled.letters import LetterContext


def costs_with(codec: str, num_values: float) -> MergeCosts:
    """Return the costs for a model of this size, whose answers have this codec or number format."""
    if codec in (PLAIN, "fp32", "fp64"):
        return UNCOMPRESSED
    is_compiled = num_values >= LARGE_VALUES and has_kernels(codec)
    return COMPILED if is_compiled else NOT_COMPILED


def whole_merge_s(encode_s: float, form: PartialFormat) -> float:
    """Return a learner's time for a partial answer and its update, from that for the answer."""
    encoding = factor_products(MergeWork.ENCODE, form.rank)
    applying = factor_products(MergeWork.APPLY, form.rank)
    return encode_s * (1 + applying / encoding)


async def spend_on(
    ctx: LetterContext, work: MergeWork, num_values: int, form: PartialFormat | None
) -> None:
    """Let the simulated time of some work pass, on a payload of this format or a dense one."""
    if form is not None:
        products = factor_products(work, form.rank, is_sharded=ctx.rules.ranks > 1)
        await ctx.spend(MergeWork.FACTORS, num_values * products)
        num_values //= form.num_slices
    await ctx.spend(work, num_values)


async def spend_on_masks(ctx: LetterContext, num_values: int) -> None:
    """Let the simulated time pass that the masks of so many values add to a process's merge."""
    if num_values:
        await ctx.spend(MergeWork.FACTORS, num_values * MASK_PRODUCTS)
