"""Buffers, such as BatchNorm's statistics, would drift apart, so a syncer merges them too.

Between rounds a learner sends the chunks of its buffers that have changed. The syncer answers with
their mean, or for integers their maximum, and keeps nothing. The answer replaces the learner's
values as soon as it arrives. Adding the local change since sending, as for parameters, would keep
codebooks apart, and could make a variance negative.

A chunk of large buffers is sent only after the syncer has pulled it (`buffer_pulls`).
"""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from gossamer.comm.checks import checksum
from gossamer.comm.mixing.merge import weighted_average
from gossamer.comm.traffic import CONTROL_BYTES_MAX
from gossamer.core.tensors.values import is_finite
from gossamer.decoupled.learner import LearnerState
from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.messages import (
    BufferPull,
    Buffers,
    ChangedBuffers,
    MergedBuffers,
    read,
    read_all,
    send,
)
from gossamer.decoupled.shards import in_charge
from gossamer.training.turn import BufferWrite

_SENT = "buffers."  # in `residuals`: a chunk as it was sent
_CHUNK_VALUES = 1 << 15  # merges wait behind a chunk, on its way there and back
_CHUNKS_MAX = 64
_ROUNDS_AWAITED = 4  # after which an answer counts as lost
_KEPT_RATIO = 3  # steps to train before sending again, for each step that an answer has overwritten


class LearnerBuffers:
    """Sends a learner's model buffers to the syncer, and receives their mean over learners."""

    def __init__(self, ctx: LetterContext, state: LearnerState, round_steps: int) -> None:
        self._round_steps = round_steps
        self._ctx = ctx
        self._state = state
        self._chunks: list[Tensor] = []
        self._needs_pull: list[bool] = []
        for vector in (ctx.replica.buffers, ctx.replica.counters):
            chunks = _chunks_of([vector])
            self._chunks += chunks
            self._needs_pull += [vector.nbytes > CONTROL_BYTES_MAX] * len(chunks)
        if not ctx.continues:
            state.buffers_sent = {}
            for index in range(len(self._chunks)):
                state.residuals.pop(f"{_SENT}{index}", None)

    def note_stale(self) -> None:
        """Mark this learner's buffers as stale, so that the syncer's next mean leaves them out.

        They are as old as the training steps that an update has just overwritten.
        """
        for known in self._state.buffers_sent.values():
            known.update(counts=0, step=-1, next=0)

    async def send(self, step_s: float) -> None:
        """At a round's start, send the syncer the changed chunks, as far as they may go."""
        ctx = self._ctx
        state = self._state
        step = self._state.step
        self._chunks = _chunks_of([ctx.replica.buffers, ctx.replica.counters])  # they may move
        large_bytes = [0] * len(self._chunks)
        for index, chunk in enumerate(self._chunks):
            digest = await ctx.compute(checksum, chunk)
            first = {"mark": digest, "counts": 1, "step": -1, "next": 0}
            known = state.buffers_sent.setdefault(str(index), first)
            if digest == known["mark"]:
                continue
            needs_pull = self._needs_pull[index]
            if needs_pull:
                large_bytes[index] = chunk.nbytes
            if step < known["next"]:
                continue
            if needs_pull and not read(ctx, BufferPull, in_charge(ctx, 0), index):
                continue
            lost_at = step + _ROUNDS_AWAITED * self._round_steps
            known.update(mark=digest, step=step, next=lost_at)
            sent = await ctx.compute(chunk.clone)
            state.residuals[f"{_SENT}{index}"] = sent
            message = Buffers(step=step, part=index, payload=sent, is_current=known["counts"])
            send(ctx, in_charge(ctx, 0), message)
        if any(large_bytes):
            self._name_changes(large_bytes, step_s)

    def _name_changes(self, chunk_bytes: Sequence[int], step_s: float) -> None:
        syncer = in_charge(self._ctx, 0)
        changes = ChangedBuffers(
            step=self._state.step,
            round_ms=round(1000 * self._round_steps * step_s),
            bytes_per_s=self._ctx.link_rate(syncer),
            chunk_bytes=tuple(chunk_bytes),
        )
        send(self._ctx, syncer, changes)

    def have_come(self) -> bool:
        """Return whether merged buffers have arrived from the syncer, for `receive` to read."""
        return bool(self._chunks) and any(k == Buffers.kind for _, k, _ in self._ctx.arrived())

    async def receive(self) -> BufferWrite:
        """Read the merged buffers from the syncer, and return them as a write for the model."""
        ctx = self._ctx
        state = self._state
        write = await ctx.compute(BufferWrite.blank, ctx.replica.buffers, ctx.replica.counters)
        targets = _chunks_of(write)
        for mean in read_all(ctx, MergedBuffers):
            index = mean.part
            known = state.buffers_sent.get(str(mean.part))
            if not known or mean.step != known["step"]:  # it answers no chunk that is awaited
                continue
            if _fits(mean.payload, self._chunks[index]):
                sent = state.residuals.pop(f"{_SENT}{index}")
                await ctx.compute(_enter, targets[index], mean.payload, sent)
                next_step = state.step + _KEPT_RATIO * (state.step - mean.step)
                known.update(counts=1, step=-1, next=next_step)
        return write


def _chunks_of(vectors: Sequence[Tensor]) -> list[Tensor]:
    return [
        chunk
        for vector in vectors
        if vector.numel() and not vector.is_meta
        for chunk in torch.split(vector, max(_CHUNK_VALUES, -(-len(vector) // _CHUNKS_MAX)))
    ]


def _fits(values: Tensor, like: Tensor) -> bool:
    is_alike = (values.shape, values.dtype) == (like.shape, like.dtype)
    if not is_alike:
        return False
    return not values.is_floating_point() or is_finite(values)


def _enter(target: Tensor, mean: Tensor, sent: Tensor) -> None:
    mean = mean.to(target.device)
    # Where the learners agreed, a later change stays, such as a mask that the program has set.
    target.copy_(torch.where(mean == sent.to(target.device), target, mean))


async def merge_buffers(
    ctx: LetterContext, arrived: Sequence[tuple[int, str, int]], awaited: Callable[[], list[int]]
) -> None:
    """On a syncer, merge each buffer chunk that all `awaited` learners have sent, and reply."""
    senders: dict[int, set[int]] = {}
    for learner, kind, index in arrived:
        if kind == Buffers.kind:
            senders.setdefault(index, set()).add(learner)
    for index, learners in sorted(senders.items()):
        if not learners.issuperset(awaited()):
            continue
        received = [read(ctx, Buffers, learner, index) for learner in sorted(learners)]
        chunks = [chunk for chunk in received if chunk]
        mean = await ctx.compute(_merged, chunks, ctx.data_weights)
        if mean is not None:
            for chunk in chunks:
                send(ctx, chunk.sender, MergedBuffers(step=chunk.step, part=index, payload=mean))


def _merged(chunks: list[Buffers], shares: tuple[float, ...] | None) -> Tensor | None:
    weights = {chunk.sender: shares[chunk.sender] if shares else 1.0 for chunk in chunks}
    sound = [chunk for chunk in chunks if _fits(chunk.payload, chunks[0].payload)]
    counted = [chunk for chunk in sound if chunk.is_current and weights[chunk.sender]] or sound
    vectors = [chunk.payload for chunk in counted]
    if not vectors:
        return None
    if not vectors[0].is_floating_point():
        return torch.stack(vectors).amax(0)
    return weighted_average(vectors, [weights[chunk.sender] or 1.0 for chunk in counted])
