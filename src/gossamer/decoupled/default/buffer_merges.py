"""Buffers, such as BatchNorm's statistics, would drift apart, so a syncer merges them too.

Between rounds a learner sends the chunks of its buffers that have changed. The syncer answers with
their mean, or for integers their maximum, and keeps nothing. The answer replaces the learner's
values as soon as it arrives. Adding the local change since sending, as for parameters, would keep
codebooks apart, and could make a variance negative.

A chunk of large buffers is sent only after a pull, which leaves most of a slow link to the merges.
Buffers travel uncompressed, so an EMA in buffers is as large as twenty dense merges. Learners
therefore only name the chunks that have changed, once in a round. The syncer pulls as many in turn
as fit into a share of the slowest link. It pulls a chunk from all learners at once, so their values
are of one age.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from gossamer.comm.checks import checksum
from gossamer.comm.mixing.merge import weighted_average
from gossamer.comm.traffic import CONTROL_BYTES_MAX
from gossamer.core.tensors.values import is_finite
from gossamer.core.units import format_bytes, format_duration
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
# A round's chunks leave together, and small payloads can make a link seem twice as fast as it is.
_LINK_SHARE = 1 / 10
_UNMEASURED_BYTES_PER_S = 125_000  # the first chunk then measures the link
_QUIET_S = 5.0  # for all changed chunks on the slowest link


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


class BufferPulls:
    """Chooses the chunks that the learners send next.

    Args:
        saved: the result of `saved`; empty for a syncer that starts.
    """

    def __init__(self, ctx: LetterContext, saved: Mapping[str, Any]) -> None:
        self._ctx = ctx
        self._next_chunk: int = saved.get("next_buffer_chunk", 0)
        self._excess_bytes: int = saved.get("excess_buffer_bytes", 0)  # beyond the share so far

    def saved(self) -> dict[str, Any]:
        """Return the state for a checkpoint; empty until a chunk was pulled."""
        if not self._next_chunk:
            return {}
        return {"next_buffer_chunk": self._next_chunk, "excess_buffer_bytes": self._excess_bytes}

    def serve(
        self, arrived: Sequence[tuple[int, str, int]], awaited: Callable[[], list[int]]
    ) -> None:
        """Pull one round's chunks, if all `awaited` learners have named their changes."""
        senders = {learner for learner, kind, _ in arrived if kind == ChangedBuffers.kind}
        if not senders or not senders.issuperset(awaited()):
            return
        received = [read(self._ctx, ChangedBuffers, learner) for learner in sorted(senders)]
        changes = [message for message in received if message]
        if changes:
            self._pull(changes)

    def _pull(self, changes: Sequence[ChangedBuffers]) -> None:
        # A chunk's size is 0 unless it has changed at all learners.
        sizes = [min(each) for each in zip(*(m.chunk_bytes for m in changes), strict=False)]
        bytes_per_s = self._slowest_rate(changes)
        if bytes_per_s is not None:
            self._warn_if_slow(sum(sizes), bytes_per_s)
        round_s = max(message.round_ms for message in changes) / 1000
        room_bytes = round(_LINK_SHARE * round_s * (bytes_per_s or _UNMEASURED_BYTES_PER_S))
        free_bytes = room_bytes - self._excess_bytes
        changed = [index for index, size in enumerate(sizes) if size]
        in_turn = sorted(changed, key=lambda index: index < self._next_chunk)
        for position, index in enumerate(in_turn):
            # Only the first may exceed the room, or a chunk that is larger would never go.
            needed_bytes = sizes[index] if position else 1
            if free_bytes < needed_bytes:
                break
            for message in changes:
                send(self._ctx, message.sender, BufferPull(step=message.step, part=index))
            free_bytes -= sizes[index]
            self._next_chunk = index + 1
        self._excess_bytes = max(0, -free_bytes)

    def _slowest_rate(self, changes: Sequence[ChangedBuffers]) -> int | None:
        """Return the lowest bandwidth to or from these learners; None if one's is unknown."""
        slowest = []
        for message in changes:
            measured = [self._ctx.link_rate(message.sender), message.bytes_per_s]
            slowest.append(min(filter(None, measured), default=0))
        return min(slowest) or None

    def _warn_if_slow(self, num_bytes: int, bytes_per_s: int) -> None:
        transfer_s = num_bytes / bytes_per_s
        if transfer_s > _QUIET_S:
            self._ctx.warn_once(
                "large buffers",
                f"{format_bytes(num_bytes)} of the model's buffers change, and need "
                f"{format_duration(transfer_s)} on the slowest link. They get a tenth of it, so "
                f"they are averaged only every {format_duration(transfer_s / _LINK_SHARE)}, and "
                f"the run's end waits for them. If they hold an EMA, keep it outside the model, "
                f"and give it to `gm.join` as `ema=`",
            )
