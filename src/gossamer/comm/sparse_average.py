"""The average of sparse messages: each worker sends the largest values of a vector to all others.

The messages (`comm.codec.chunks`) are gathered, and every worker combines the same ones in the same
order, so all get the same bits and the mean is not compressed again.
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from gossamer.comm.all_reduce.segments import EQUAL_WORK, note_clipped
from gossamer.comm.checks import clipped, has_equals
from gossamer.comm.codec.chunks import CHUNK_VALUES, ChunkFormat
from gossamer.comm.collectives import all_gather_until_agreed
from gossamer.comm.context import Context, Round
from gossamer.comm.shown import encoding_errors
from gossamer.errors import EncodingError, PayloadCorrupt
from gossamer.training.sharding import gathered

__all__ = ["CHUNK_VALUES", "SparseAverage"]

_KIND = "outer"


@dataclass(frozen=True)
class SparseAverage:
    """Steps along the mean of all workers' sparse messages.

    Args:
        top_k, quantizes: see `ChunkFormat`.
        over_senders: see `ChunkFormat.subtract_mean`.
        learning_rate: factor on the mean.
    """

    top_k: int
    quantizes: bool
    over_senders: bool
    learning_rate: float

    async def step(
        self, ctx: Context, round_: Round, point: Tensor, error: Tensor, *, step: int = 0
    ) -> Round:
        """Send the largest values of `error`, and subtract the mean of all messages from `point`.

        Args:
            point: [P], the same on all members, before and after.
            error: [P], this worker's own. It loses what the message decodes to, but only if the
                message counts.
            step: position in the round, where a round has several.

        Returns and raises as `all_reduce_until_complete` does.
        """
        form = ChunkFormat(ctx.replica.layout, self.top_k, quantizes=self.quantizes)

        def read(payload: Tensor) -> Tensor:
            payload = gathered(payload)
            try:
                form.check(payload)
            except EncodingError as cause:
                raise PayloadCorrupt(str(cause)) from None
            return payload

        with encoding_errors(ctx, _KIND):
            mine = await ctx.compute(form.encode, error)
        agreed, counted = await all_gather_until_agreed(ctx, round_, _KIND, mine, read, step=step)
        payloads = list(counted.values())
        if await ctx.compute(has_equals, payloads):
            ctx.record(EQUAL_WORK, 1.0)
        scales = await ctx.compute(_scales, form, payloads, ctx.norm_ratio_max)
        note_clipped(ctx, [w for w, scale in zip(counted, scales, strict=True) if scale < 1])
        await ctx.compute(
            form.subtract_mean,
            point,
            payloads,
            weights=[ctx.weight(worker) for worker in counted],
            factors=[self.learning_rate * scale for scale in scales],
            over_senders=self.over_senders,
        )
        if ctx.worker in counted:
            await ctx.compute(form.subtract, error, mine)
        return agreed


def _scales(form: ChunkFormat, payloads: list[Tensor], ratio_max: float | None) -> list[float]:
    """Return the factor with which `clipped` would shorten each payload's vector."""
    if ratio_max is None or payloads[0].is_meta:
        return [1.0] * len(payloads)
    norms = [torch.tensor(form.norm(p), dtype=torch.float64, device="cpu") for p in payloads]
    pairs = zip(clipped(norms, ratio_max), norms, strict=True)
    return [1.0 if taken is norm else float(taken / norm) for taken, norm in pairs]
