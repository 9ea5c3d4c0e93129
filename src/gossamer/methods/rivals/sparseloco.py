"""SparseLoCo: DiLoCo that sends 3 % of each change in 2 bits, and keeps the rest for later rounds.

Best for    a few sites on very slow links: a message has 0.44 bit a parameter. Each worker receives
            all others' messages, so beyond 18 workers diloco with int4 sends less.

Source:     A. Sarfi, B. Therien, J. Lidin, E. Belilovsky, "Communication Efficient LLM Pre-training
            with SparseLoCo", 2025, arXiv:2508.15706. The paper was not at hand: the rule is that of
            the authors' code, and of summaries. The overlapped form is not published.

Update      y_i  = InnerOpt(start_i)                         H times; start_i = x
            D_i  = start_i - y_i
            e_i <- beta e_i + D_i
            s_i  = Q(top k of |e_i| in each chunk)           see `gossamer.comm.codec.chunks`
            e_i <- e_i - s_i
            x   <- x - lr combine(s_1 .. s_M)                all-gather, blocking

            With `overlap` the last three lines run during the next round's inner steps, and until
            then a worker keeps its own progress: start_i = x - D_i, with the D_i of the round
            before. The last round also waits for its own messages, so that all end with x.

Symbols     paper    here                  unit / shape     default  where the default comes from
            H        inner_steps           inner steps      100      the authors use 15 to 50
            start_i  state.anchor          fp32 [P]         -        -
            x        state.common          fp32 [P]         -        without overlap: the anchor
            e_i      state.residuals       fp32 [P]         0        stays with its worker
            k        top_k                 values of 4096   128      the authors' code
            Q        quantize              -                true     the authors' code: 2 bits
            beta     error_decay           -                0.95     the authors' code
            lr       outer_learning_rate   -                1        the authors' code
            combine  mean_over             -                senders  the authors' code

Departures  The paper divides the sum of the messages by M (mean_over = "workers"). The authors'
            code divides each coordinate by the number of workers that sent it, a step up to M times
            as long, and lr = 1 belongs to that. Their research code multiplies by lr twice; here it
            is once. A worker whose e is 0 in a whole tensor is no sender of that tensor. A layer
            that is frozen during the run loses its e, and stays after its last message.
            Workers count by their batch sizes. Indices take 12 bits, without an entropy code.

Reduces to  diloco with mu = 0   when k = 4096, without Q and overlap: e stays 0
            either combine       when M = 1
            no loss of any D     when beta = 1: all that was sent, and e, sum to all D

Cost        sent per worker and round: (M-1) P (k / 4096) 14 bits, and 4 numbers a tensor to each
            peer; M + 1 bytes per peer to agree. Blocking, or overlapped with all H steps. A chunk
            sends at least one value, so tensors whose sides have no divisor near 64 cost more.
            extra memory: 2 P (anchor, e), 3 P with overlap, and M messages. In a site of several
            ranks the first one encodes and decodes for all, block by block.

Fails       a message that any worker has lost is left out by all, and stays in its sender's e. If
            half of them are left out, or a worker is gone, the all-gather is repeated. A malformed
            message is refused, and a worker that keeps sending them is evicted. A worker that
            joins has a donor's x and start, and e = 0. A non-finite outer gradient ends the worker
            that made it. With overlap, a finished run that is extended differs from a longer one,
            as its last messages were not late.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar, Literal

import torch
from pydantic import Field, field_validator
from torch import Tensor

from gossamer.comm.buffers import synchronise_buffers
from gossamer.comm.context import Context, MethodState, Round
from gossamer.comm.outer_step import outer_gradient
from gossamer.comm.sparse_average import CHUNK_VALUES, SparseAverage
from gossamer.methods.base import Method, outer_learning_rate, state_of
from gossamer.training.layout import blocks_of
from gossamer.training.replica import Replica

_ERROR = "outer"  # the name of e among the residuals, which no donor hands over


@dataclass(kw_only=True)
class SparseLoCoState(MethodState):
    """The start of the worker's next round (`anchor`), and e among the residuals; each [P]."""

    equals_parameters: ClassVar[tuple[str, ...]] = ("anchor",)

    anchor: Tensor


@dataclass(kw_only=True)
class OverlappedState(SparseLoCoState):
    """The state with overlap.

    Args:
        common: x [P], equal on all workers.
        is_due: the messages of the last round have yet to be sent.
    """

    common: Tensor
    is_due: bool = False


class SparseLoCo(Method):
    """SparseLoCo (arXiv:2508.15706)."""

    name: ClassVar[str] = "sparseloco"

    # Declared again, so that a comparison does not carry another method's codec over.
    codec: str = Field("none", description='only "none": see top_k and quantize')
    outer_learning_rate: float = outer_learning_rate(1.0)
    top_k: int = Field(
        128,
        ge=1,
        le=CHUNK_VALUES,
        description="k, number of largest values that are sent from each chunk of 4096",
    )
    quantize: bool = Field(True, description="send each value in 2 bits; false: exactly")
    error_decay: float = Field(
        0.95,
        ge=0,
        le=1,
        description="beta, decay of the error feedback: the fraction of the unsent values that the "
        "next round keeps",
    )
    mean_over: Literal["senders", "workers"] = Field(
        "senders",
        description='divide each coordinate by the number of its "senders", as the authors\' code '
        'does, or of all "workers", as the paper does; that needs a larger outer_learning_rate',
    )
    overlap: bool = Field(
        False, description="send a round's messages during the next round, instead of waiting"
    )

    @field_validator("codec", "error_feedback")
    @classmethod
    def _compresses_by_itself(cls, value: object) -> object:
        if value not in ("none", None):
            raise ValueError(
                f"sparseloco has its own compression and error feedback, and {value!r} would be "
                f"ignored; leave it out, and set top_k, quantize or error_decay"
            )
        return value

    @property
    def workers_agree(self) -> bool:
        return type(self).run is SparseLoCo.run  # with another loop they may not

    @property
    def payload_vectors_max(self) -> int:
        return 1 if self.quantize else 2  # exact values and their indices may exceed the model

    def init(self, replica: Replica) -> SparseLoCoState:
        start = replica.parameters
        own = {_ERROR: start.new_zeros(start.shape)}
        if self.overlap:
            return OverlappedState(anchor=start.clone(), common=start.clone(), residuals=own)
        return SparseLoCoState(anchor=start.clone(), residuals=own)

    async def run(self, ctx: Context, state: MethodState) -> None:
        state = state_of(SparseLoCoState, state)
        average = SparseAverage(
            self.top_k, self.quantize, self.mean_over == "senders", self.outer_learning_rate
        )
        async for round_ in ctx.rounds(state):
            if self.overlap:
                late = state_of(OverlappedState, state)
                agreed = await self._overlapped_round(ctx, round_, late, average)
            else:
                await ctx.train(self.inner_steps)
                await self._accumulate(ctx, state)
                agreed = await average.step(ctx, round_, state.anchor, state.residuals[_ERROR])
            await ctx.compute(ctx.replica.parameters.copy_, state.anchor)
            await synchronise_buffers(ctx, agreed, agreed.members.workers)

    async def _overlapped_round(
        self, ctx: Context, round_: Round, state: OverlappedState, average: SparseAverage
    ) -> Round:
        """Train while the messages of the round before are exchanged, and set the next start."""
        error = state.residuals[_ERROR]
        async with ctx.task_group() as tasks:
            late = None
            if state.is_due:
                late = tasks.start(average.step(ctx, round_, state.common, error))
            await ctx.train(self.inner_steps)
        agreed = round_ if late is None else late.result()
        delta = await self._accumulate(ctx, state)
        state.is_due = round_.index + 1 < ctx.num_rounds
        if state.is_due:
            await ctx.compute(torch.sub, state.common, delta, out=state.anchor)
        else:
            agreed = await average.step(ctx, agreed, state.common, error, step=1)
            await ctx.compute(state.anchor.copy_, state.common)
        return agreed

    async def _accumulate(self, ctx: Context, state: SparseLoCoState) -> Tensor:
        """Add the round's outer gradient D to e, and return D."""
        delta = await outer_gradient(ctx, state.anchor)
        error = state.residuals[_ERROR]
        await ctx.compute(_decay_and_add, error, delta, self.error_decay, ctx.replica.frozen)
        return delta


def _decay_and_add(error: Tensor, delta: Tensor, decay: float, frozen: Sequence[slice]) -> None:
    """Do `e <- beta e + D`; frozen slices that the round has not changed lose their e."""
    if error.is_meta:  # nothing to compute, and torch works out shapes at length
        return
    for piece in frozen:
        if not delta[piece].any():
            error[piece].zero_()
    for e, d in blocks_of(error, delta):
        e.mul_(decay).add_(d)
