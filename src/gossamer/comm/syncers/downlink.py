"""Updates under `codec_down`: a syncer sends its outer step, and not the weights.

The syncer takes the step as it is decoded, so it holds the same bits as its learners. It needs no
copy of what they hold, and all of them get the same payload. With error feedback, what a payload
loses is added to the fragment's next step. The letters are:

- "update": the encoded step, the version that it starts from, and the checksum of its result.
- "version": only a note, where there is no new step, as after a syncer's restart.
- "lacks": a learner cannot follow, as after a join, a lost update or a rollback.
- "exact": the answer to that, the fragment without a codec. No "update" replaces it on its way.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Protocol

import torch
from torch import Tensor

from gossamer.codec.blocks import BlockCodec
from gossamer.codec.payloads import block_codec_of
from gossamer.comm.checks import Digest, checksum
from gossamer.comm.coding import Coding
from gossamer.comm.syncers.letters import (
    LOST,
    NOTHING,
    Letter,
    LetterContext,
    checked_letter,
    newest,
    newest_unencoded,
    payload_of,
)
from gossamer.comm.syncers.notes import UpdateNote
from gossamer.comm.syncers.shards import Merging
from gossamer.comm.traffic import CONTROL
from gossamer.mixing.fragments import Fragment
from gossamer.training.layout import (
    cut_slices,
    gather,
    has_blocks,
    new_like,
    scatter,
    subtract_from_,
    views_of,
)
from gossamer.utils.tensors import as_one_call

KINDS = ("exact", "update", "version")
"""The letters that `StepReceiver` takes."""

_UNSENT = "unsent"  # in `residuals`: a step's payload, as a merge is saved before it is sent
_MARKS = 2**61 - 1  # a prime, so that a note's number depends on all bits
_NUMBERS = len(UpdateNote._fields)


class _Sending(Merging, Protocol):
    residuals: dict[str, Tensor]
    unsent: list[int]


class _Receiving(Protocol):
    anchor: Tensor
    versions: Tensor
    step: int
    lacking: dict[str, int]


def sends_steps(ctx: LetterContext) -> bool:
    """Return whether updates are encoded steps; else they are a fragment's values."""
    return ctx.encoding.has_points and ctx.rules.encodes_differences


def _mark(values: Tensor) -> int:
    return checksum(values) % _MARKS


class UpdateSender:
    """A syncer's updates to its learners, with a codec or without."""

    def __init__(
        self,
        ctx: LetterContext,
        state: _Sending,
        fragments: Sequence[Fragment],
        step: Callable[[Sequence[slice], Tensor], None],
    ) -> None:
        self._step = step
        self._ctx = ctx
        self._state = state
        self._fragments = fragments
        self._sends_steps = sends_steps(ctx)
        if not ctx.continues:  # the codec may be another one now
            state.residuals.pop(_UNSENT, None)
            state.unsent = []

    def take_step(self, part: Fragment, delta: Tensor) -> None:
        """Take the outer step on a fragment, rounded as its learners will receive it."""
        if not self._sends_steps:
            self._step(part.slices, delta)
            return
        state, encoding = self._state, self._ctx.encoding
        codec = block_codec_of(encoding.codec_down)
        if codec is not None and has_blocks(delta) and not encoding.feeds_back_down:
            state.residuals[_UNSENT], mark = self._round_by_blocks(part, delta, codec)
        else:
            state.residuals[_UNSENT], mark = self._round_at_once(part, delta)
        state.unsent = [int(state.versions[part.index]), mark]

    @as_one_call
    def _round_by_blocks(
        self, part: Fragment, delta: Tensor, codec: BlockCodec
    ) -> tuple[Tensor, int]:
        """Do all of `_round_at_once` for one block after the other, while it is in the cache."""
        point = self._state.point
        payload, digest = codec.new_payload(delta), Digest(delta, checks_finite=False)
        blocks = codec.pieces_of(delta)
        places = cut_slices(part.slices, [block.numel() for block in blocks])
        starts, steps = (new_like(blocks[0]) for _ in range(2))

        def step_of(block: Tensor, slices: Sequence[slice]) -> Tensor:
            views, step = list(views_of(point, slices)), steps[: block.numel()]
            start = torch.cat(views, out=starts[: block.numel()])
            self._step(slices, block)
            return torch.sub(start, torch.cat(views, out=step) if views[1:] else views[0], out=step)

        rounded = codec.encode_pieces(map(step_of, blocks, places), delta, payload, rounds=True)
        for step, slices in zip(rounded, places, strict=True):
            values = point[slices[0]] if len(slices) == 1 else step
            digest.add(torch.sub(starts[: step.numel()], step, out=values))
            if values is step:
                scatter(point, slices, values)
        return payload, digest.checksum % _MARKS

    def _round_at_once(self, part: Fragment, delta: Tensor) -> tuple[Tensor, int]:
        """Take the outer step as it is decoded; return its payload, and the mark of its result."""
        state, encoding = self._state, self._ctx.encoding
        before = gather(state.point, part.slices)
        self._step(part.slices, delta)
        values = gather(state.point, part.slices)
        error = None
        if encoding.feeds_back_down:
            name = f"down.{part.index}"
            if name not in state.residuals:
                state.residuals[name] = torch.zeros_like(values)
            error = state.residuals[name]
            error.copy_(values.add_(error))
        payload = Coding(encoding.codec_down).of(values).round_step(before)
        if error is not None:
            error.sub_(values)
        scatter(state.point, part.slices, values)
        return payload, _mark(values)

    async def payload(self, part: Fragment) -> Tensor | None:
        """Return the payload of a fragment's update; None if only its version is to be sent."""
        ctx, state = self._ctx, self._state
        if self._sends_steps:
            return state.residuals.pop(_UNSENT, None)
        return await ctx.compute(lambda: payload_of(ctx, gather(state.point, part.slices)))

    def post(self, learner: int, p: int, payload: Tensor | None, step: int) -> None:
        """Send a learner the update of fragment p, as of a global step."""
        ctx, note = self._ctx, self._note(learner, p)
        if payload is None:
            ctx.post(learner, "version", NOTHING, step=step, part=p, note=note, traffic=CONTROL)
        else:
            ctx.post(
                learner, "update", payload, step=step, part=p, note=(*note, *self._state.unsent)
            )

    def _note(self, learner: int, p: int) -> UpdateNote:
        state = self._state
        if learner >= state.merged_in.shape[1]:
            return UpdateNote(int(state.versions[p]), 0, 0)
        merged = int(state.merged_in[p, learner]), int(state.merged_tokens[p, learner])
        return UpdateNote(int(state.versions[p]), *merged)

    async def serve(self) -> None:
        """Send learners the exact fragments that they have asked for."""
        ctx = self._ctx
        payloads: dict[int, Tensor] = {}
        for learner, kind, p in ctx.arrived() if self._sends_steps else ():
            asked = newest(ctx, learner, kind, numbers=1, part=p) if kind == "lacks" else None
            if asked is None or p >= len(self._fragments):
                continue
            note = self._note(learner, p)
            if note.version == LOST:
                continue
            if p not in payloads:
                payloads[p] = await ctx.compute(
                    gather, self._state.point, self._fragments[p].slices
                )
            step = max(note.version, *asked.note)
            ctx.post(learner, "exact", payloads[p], step=step, part=p, note=note)


class StepReceiver:
    """Turns the encoded steps that a learner receives into its fragments' values."""

    def __init__(self, ctx: LetterContext, state: _Receiving) -> None:
        self._ctx = ctx
        self._state = state

    async def take(self, syncer: int, kind: str, part: Fragment) -> Letter | None:
        """Take a letter as an update without a codec; None if it cannot be applied.

        One whose version is not newer than the learner's has no values.
        """
        ctx, state, p = self._ctx, self._state, part.index
        like = state.anchor[: part.numel]
        if kind == "exact":
            ctx.record("exact_updates", 1.0)
            return await newest_unencoded(ctx, syncer, kind, numbers=_NUMBERS, like=like, part=p)
        version = int(state.versions[p])
        earlier = ("exact",) if kind == "update" else ("exact", "update")
        if {(syncer, other, p) for other in earlier} & set(ctx.arriving()):
            return None  # this letter has overtaken the values that it follows from
        letter = ctx.poll(syncer, kind, p)
        if letter is None:
            return None
        note, step_note = letter.note[:_NUMBERS], letter.note[_NUMBERS:]
        if len(note) == _NUMBERS and UpdateNote(*note).version <= version:
            return replace(letter, note=note)
        if step_note[:1] == (version,):
            step = await checked_letter(ctx, letter, kind, numbers=_NUMBERS + 2, like=like)
            if step is not None and await ctx.compute(self._step, part, step) == step_note[1]:
                state.lacking.pop(str(p), None)
                return replace(step, note=note)
        state.lacking[str(p)] = letter.step
        return None

    def _step(self, part: Fragment, step: Letter) -> int:
        """Overwrite a decoded step with the values that it leads to, and return their checksum."""
        if step.payload.is_meta:
            return 0
        return _mark(subtract_from_(self._state.anchor, part.slices, step.payload))

    def ask(self, syncers: Sequence[int], *, at_once: bool) -> None:
        """Ask for the exact values of the fragments that could not follow.

        One after the other: on a link that only fits the codec, fragments that came side by side
        would all be out of date on arrival.

        Args:
            syncers: the syncer of each fragment.
            at_once: ask for all, as the learner waits for them.
        """
        ctx, state = self._ctx, self._state
        if not state.lacking or (not at_once and any(k == "exact" for _, k, _ in ctx.arriving())):
            return
        # The fragment that was merged last has the most time until its next merge.
        names = sorted(state.lacking, key=lambda name: (state.lacking[name], name))
        for name in names if at_once else names[-1:]:
            p, note = int(name), (state.lacking.pop(name),)
            ctx.post(
                syncers[p], "lacks", NOTHING, step=state.step, part=p, note=note, traffic=CONTROL
            )
