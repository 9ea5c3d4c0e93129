"""Measures what training has done to a replica, and undoes an outlier before the method sees it.

Parameters are compared with a *base*, to which they return if the update is dropped. The base is a
vector that the method keeps anyway, if there is one:

- the `base` that the method passes to `Context.train`;
- the tensor that its state names as `update_base`, or else one that `equals_parameters`;
- else a copy of the guard's own.

The inner optimizer is reset, as a copy of its state would take twice the model's memory. A
dropped gradient becomes zero. Only verdicts are on the tape, so a replay measures nothing.
"""

import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Protocol

import torch
from torch import Tensor

from gossamer.comm.codec.kernels import kernels_for
from gossamer.comm.context import Context, MethodState
from gossamer.core.tensors.streams import read_back
from gossamer.core.tensors.values import as_one_call, is_finite
from gossamer.methods.base import Method
from gossamer.runtime.guard.judge import Judge
from gossamer.runtime.interfaces import PartsTrainer, Recorder
from gossamer.runtime.progress import Progress
from gossamer.training.device_room import slices_on
from gossamer.training.layout import (
    blocks_of,
    in_one_piece,
    new_like,
    temporary,
)
from gossamer.training.sharding import (
    LocalShard,
    ShardedTensor,
    ShardGroup,
    borrowed,
    elementwise,
    moves_values,
    on_ranks,
)

BUFFERS_MAX = 1 << 20  # values that are copied in each round; more are tables, not statistics
_OVERFLOW = 1e19  # the norm whose square fp32 can just hold
_ESTIMATED_MIN = 1 << 22  # values, from which checked copies give a round's norm
_RUINED = (
    "the weights are NaN or infinite after {} steps, so this site returns to those of its last "
    "exchange; if that keeps recurring, it fails. Lower the learning rate, or check the data"
)


class GuardedContext(Context, Protocol):
    """The context as the guard needs it; see `gossamer.runtime.context.WorkerContext`."""

    recorder: Recorder | None
    progress: Progress

    async def compute_untaped(self, work: Callable[[], float]) -> float:
        """Return the result of arithmetic that a replay does not repeat."""

    def warn_once(self, topic: str, message: str) -> None:
        """See `gossamer.decoupled.letters.LetterContext`."""


def needs_copy(method: Method, state: MethodState) -> bool:
    """Return whether a method trains, and is not known to keep a base; for memory estimates."""
    has_base = state.equals_parameters or state.update_base or state.passes_base
    takes_gradients = method.makes_own_steps or method.applies_gradients
    return not (has_base or takes_gradients or method.moments_are_shared)


class UpdateGuard:
    """One worker's guard, during one run of its method.

    Args:
        judge: None in a replay, whose tape has the verdicts.
    """

    def __init__(
        self,
        ctx: GuardedContext,
        parts: PartsTrainer | None,
        state: MethodState,
        judge: Judge | None,
    ) -> None:
        self._ctx = ctx
        self._replica = ctx.replica
        self._parts = parts
        self._state = state
        self._judge = judge
        self._base: Tensor | None = None  # while there is training that was not checked
        self._own_copy: Tensor | None = None
        self._buffers: Tensor | None = None  # at the round's start
        self._trainings = 0  # in this round
        self._is_in_parts = False  # the newest training
        self._checks_copies = False  # in this round
        self._copies: dict[int, tuple[float, int]] = {}  # their norms and sizes, by first position
        self._keeps_updates = False  # the method asks for them, so it has the scratch vector anyway
        self._kept_from: Tensor | None = None  # the base of the update that lies there

    def note_steps(self, num_steps: int) -> None:
        """Note steps that the method has taken."""
        if self._judge is not None:
            self._judge.note_steps(num_steps)

    def note_losses(self, total: float, num_steps: int) -> None:
        """Note the sum of some steps' losses."""
        if self._judge is not None:
            self._judge.note_losses(total, num_steps)

    def drop_copy(self) -> None:
        """Free its memory for a base, between two rounds."""
        self._own_copy = None

    def before_gradients(self) -> None:
        """Keep the buffers, which a forward pass may change."""
        if not self._trainings and 0 < self._replica.buffers.numel() <= BUFFERS_MAX:
            self._buffers = self._replica.buffers.clone()
        self._trainings += 1
        self._kept_from = None

    async def before_training(self, base: Tensor | None, *, in_parts: bool) -> None:
        """Choose the base of the steps that follow."""
        self.before_gradients()
        self._is_in_parts = in_parts
        if self._base is None:
            self._base = self._declared_base() if base is None else base
        if self._base is None:
            parameters = self._replica.parameters
            if self._own_copy is None:
                self._own_copy = new_like(parameters)
            self._base = await self._ctx.compute(self._own_copy.copy_, parameters)

    def _declared_base(self) -> Tensor | None:
        state = self._state
        name = self._state.update_base
        if not name and state.equals_parameters and self._trainings == 1:
            name = state.equals_parameters[0]
        return getattr(state, name) if name else None

    async def check_parameters(self) -> None:
        """Undo the training since the last check, if it is an outlier."""
        base = self._base
        self._base = None
        if base is None:
            return
        parameters = self._replica.parameters
        if not await self._verdict(self._rejects(partial(self._measure, base), base)):
            return
        if self._parts is not None:
            await self._parts.refresh([slice(0, parameters.numel())], to_write=True)
        await self._ctx.compute(self._restore, base)
        self._state.note_dropped()
        self._replica.on_dropped()
        if self._trainings == 1:
            self._ctx.progress.lose_round()

    def _measure(self, base: Tensor) -> float:
        keeps_update = self._keeps_updates and not self._is_in_parts
        out = self._ctx.scratch() if keeps_update else None
        norm = distance(self._replica.parameters, base, out)
        self._kept_from = base if out is not None and norm < _OVERFLOW else None
        return norm

    def measured_update(self, start: Tensor) -> Tensor | None:
        """See `Context.measured_update`."""
        base = self._kept_from
        self._kept_from = None
        self._keeps_updates = True
        return self._ctx.scratch() if base is start else None

    async def check_slices(self, slices: Sequence[slice], *, to_write: bool) -> None:
        """Check the slices that a method reads after training in parts; if suspect, all."""
        base = self._base
        if base is None or not self._is_in_parts:
            return
        if to_write and self._state.update_base:  # nothing of what is overwritten is sent
            return
        parameters = self._replica.parameters

        def norm() -> float:
            return math.hypot(*(distance(parameters[part], base[part]) for part in slices))

        numel = sum(len(range(base.numel())[part]) for part in slices)
        if await self._verdict(self._suspects(norm, numel, base)):
            if self._parts is not None:
                await self._parts.refresh(None)
            await self.check_parameters()
            self._base = base  # the next steps may be in parts too

    async def suspects_copy(
        self,
        slices: Sequence[slice],
        values: Tensor,
        measure: Callable[[], float | None] | None = None,
    ) -> bool:
        """Return whether a copy of slices needs `check_slices`; see `LetterContext.is_suspect`."""
        base = getattr(self._state, self._state.update_base)
        self._checks_copies = True

        def norm() -> float:
            found = None if measure is None else measure()
            if found is None:
                found = _distance_of_copy(values, base, slices)
            self._copies[slices[0].start] = found, values.numel()
            return found

        return bool(await self._verdict(self._suspects(norm, values.numel(), base)))

    async def checked_gradient(self, gradient: Tensor, learning_rate: float) -> Tensor:
        """Return the gradient for the inner optimizer's next step; zero if it is an outlier."""

        async def rejects() -> int:
            nonlocal gradient
            assert self._judge is not None
            self._judge.pending_rate = learning_rate
            norm = learning_rate * await self._norm_of(gradient)
            weights_norm = partial(self._norm_of, self._replica.parameters)
            if await self._judge.suspects(norm, weights_norm):
                gradient = gradient.clone()  # simulated peers use its memory during the wait
            return int(await self._judge.rejects(norm, weights_norm))

        if await self._verdict(rejects()):
            await self._ctx.compute(gradient.zero_)
            self._restore_buffers()
            self._replica.on_dropped()
        return gradient

    async def check_gradients(self, gradients: Sequence[Tensor]) -> None:
        """Set gradients to zero, if a step along one of them would be an outlier."""

        def norm() -> float:
            return self._replica.learning_rate * max(map(distance, gradients))

        if await self._verdict(self._rejects(norm, self._replica.parameters)):
            for gradient in gradients:
                await self._ctx.compute(gradient.zero_)
            self._restore_buffers()
            self._replica.on_dropped()

    def estimates_round(self) -> bool:
        """Return whether this round's checked copies can give its norm."""
        return bool(self._copies) and self._replica.parameters.numel() >= _ESTIMATED_MIN

    async def end_round(self, *, is_handed_on: bool = True) -> None:
        """Check what was trained in parts, before it is saved or given to a joiner.

        If only checked copies leave the worker, no parameter is read unless they are suspect.
        """
        base = self._base if self._checks_copies else None
        if base is not None and not await self._verdict(self._needs_all(base, is_handed_on)):
            self._base = None
        elif self._parts is not None:
            await self._parts.complete_boundary(checks=self._base is None)  # or else it follows
        await self.check_parameters()
        self._trainings = 0
        self._checks_copies = False
        self._copies = {}

    async def _needs_all(self, base: Tensor, is_handed_on: bool) -> int:
        if is_handed_on or not self.estimates_round():
            return 1
        norms, sizes = zip(*self._copies.values(), strict=True)
        norm = math.hypot(*norms) * math.sqrt(base.numel() / sum(sizes))
        return await self._suspects(lambda: norm, base.numel(), base)

    async def _verdict(self, work: Awaitable[int]) -> int:
        recorder = self._ctx.recorder
        if recorder is None:
            return await work
        return await recorder.record_wait(("guard",), work)

    async def _rejects(self, measure: Callable[[], float], weights: Tensor) -> int:
        assert self._judge is not None
        norm = await self._ctx.compute_untaped(measure) / self._replica.update_scale
        if math.isnan(norm) and self._replica.has_fallback and self._judge.drops_ruined():
            self._ctx.warn_once("weights restored", _RUINED.format(self._replica.steps_completed))
            return 1
        if math.isnan(norm):  # the trainer's check ends the worker, or else the method's
            if self._parts is not None:
                await self._parts.check_finite()
            return 0
        return int(await self._judge.rejects(norm, partial(self._norm_of, weights)))

    async def _suspects(self, measure: Callable[[], float], numel: int, base: Tensor) -> int:
        """Return whether the update of `numel` values is not finite, or may be an outlier."""
        assert self._judge is not None
        norm = await self._ctx.compute_untaped(measure) / self._replica.update_scale
        if math.isnan(norm) or not numel:
            return int(numel > 0)
        if_all_alike = norm * math.sqrt(base.numel() / numel)
        if await self._judge.suspects(if_all_alike, partial(self._norm_of, base)):
            return 1
        self._judge.accept(norm)
        return 0

    async def _norm_of(self, vector: Tensor) -> float:
        return await self._ctx.compute_untaped(partial(distance, vector))

    def _restore(self, base: Tensor) -> None:
        replica = self._replica
        replica.parameters.copy_(base)
        self._copies = {}
        self._kept_from = None
        self._restore_buffers()
        if replica.optimizer is not None:
            replica.optimizer.load_state_tensors({})

    def _restore_buffers(self) -> None:
        if self._buffers is not None:
            self._replica.buffers.copy_(self._buffers)


def distance(vector: Tensor, base: Tensor | None = None, out: Tensor | None = None) -> float:
    """Return the Euclidean distance from `base` or 0, in one pass; NaN unless all is finite.

    Args:
        out: receives `base - vector`.
    """
    return _root_of(_squared_distance(vector, base, out), vector)


def _root_of(total: float, vector: Tensor) -> float:
    """Return the `distance` of a vector from the sum of its squares, which may have overflowed."""
    if math.isfinite(total):
        return math.sqrt(total)
    return _OVERFLOW if is_finite(vector) else math.nan


@as_one_call
def _distance_of_copy(values: Tensor, base: Tensor, slices: Sequence[slice]) -> float:
    """Return the `distance` of gathered values from their slices of `base`."""
    with slices_on(values.device, base, slices) as parts:
        if isinstance(values, ShardedTensor) and isinstance(base, ShardedTensor):
            return math.hypot(*values.group.call(_distance_on_ranks, values, parts))
        return _distance_from_parts(values, parts)


@on_ranks
@moves_values
def _distance_on_ranks(group: ShardGroup, values: LocalShard, base: list[LocalShard]) -> float:
    with borrowed(group, [base], values.placement) as (parts,):
        return _distance_from_parts(values.local, parts)


def _distance_from_parts(values: Tensor, parts: Sequence[Tensor]) -> float:
    kernels = kernels_for([values], parts)
    if kernels is None:
        return distance(values, in_one_piece(parts))
    return _root_of(kernels.squared_distance([values], parts), values)


@elementwise(sum)
def _squared_distance(vector: Tensor, base: Tensor | None, out: Tensor | None) -> float:
    if base is None:
        blocks = (block for (block,) in blocks_of(vector))
    elif out is None:
        blocks = (torch.sub(a, b, out=temporary(a)) for a, b in blocks_of(base, vector))
    else:
        blocks = (torch.sub(a, b, out=c) for a, b, c in blocks_of(base, vector, out))
    squares = [torch.dot(block, block) for block in blocks]
    return float(read_back(squares[0] if len(squares) == 1 else torch.stack(squares).sum()))
