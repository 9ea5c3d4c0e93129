"""One syncer's link and memory limit a run, so several can divide the fragments or the learners.

`ByFragment`: each merges fragments of its own, of which it alone has the state, from all learners.
A single syncer merges all of them. Among spread syncers they move
(`gossamer.runtime.membership.ownership`).

`ByLearner`: each is at the site of learners of its own, and all hold copies of the whole state.
Each fragment has a syncer in charge, which gathers outer gradients from the others, merges them and
hands the result back; all take the same outer step. Over the fragments of a cycle that is an
all-reduce by direct exchange: each syncer sends 2 (S-1)/S of the values, encoded, and all hold the
same bits. What passes between a learner and the syncer at its site is exact.

With `ByLearner` any syncer can do another's part. While one is away the next one serves its
learners and merges its fragments; one that is back asks for what it has missed. Messages may be
lost, and two syncers may for a moment both believe that they are in charge. So a result names the
values that it is a step from, by a checksum: a syncer that holds others asks for the whole
fragment, and takes part with weight zero until it has it. Of two copies the one with the later
merge stays.

A syncer that has lost a fragment or its latest merges, and gets no copy from another, takes the
values that a learner has last received (`restore`).

A learner's `Routes` name the syncers with which it exchanges each fragment, under either division.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Protocol

import torch
from torch import Tensor

from gossamer.comm.checks import checksum
from gossamer.comm.coding import Coding
from gossamer.comm.mixing.fragments import Fragment
from gossamer.decoupled.letters import LOST, LetterContext
from gossamer.decoupled.merging.outer_step import Occasion, OuterState
from gossamer.decoupled.merging.plan import MergePlan
from gossamer.decoupled.messages import (
    Answer,
    AnswerToRelay,
    Copy,
    CopyRequest,
    MergedGradient,
    RelayedAnswer,
    Report,
    RestoredWeights,
    decode,
    read,
    reject,
    send,
)
from gossamer.decoupled.rule import MergeRule
from gossamer.errors import EncodingError
from gossamer.outer.zero_pages import clear
from gossamer.training.layout import gather, scatter, subtract_from_

LEARNERS_MAX = 127
"""The most learners that `ByLearner` supports: a `Copy` header has two numbers for each."""

_CHECKSUMS = 2**62  # a header's numbers have 64 bits with their sign


class Merging(Protocol):
    """The fields of a syncer's state that a merge changes: weights, momentum and counters.

    See `gossamer.methods.decoupled_diloco`.
    """

    point: Tensor
    momentum: Tensor
    versions: Tensor
    merged_in: Tensor
    merged_tokens: Tensor


def in_charge(ctx: LetterContext, index: int) -> int:
    """Return the syncer that serves learner or fragment `index`.

    Syncers are assigned round-robin; if the assigned one is away, the next present one stands in.
    """
    first = index % len(ctx.syncers)
    present = {ctx.worker, *ctx.present_syncers()}
    order = ctx.syncers[first:] + ctx.syncers[:first]
    return next((syncer for syncer in order if syncer in present), order[0])


def owners_of(ctx: LetterContext, rule: MergeRule) -> tuple[int, ...]:
    """Return `LetterContext.owners`, without an entry on the tape if they cannot change."""
    return ctx.owners() if rule.moves_fragments else ctx.syncers


def _latest_received(answers: Sequence[Answer]) -> int:
    """Return the newest fragment version that any of the answering learners has received."""
    return max((answer.version for answer in answers), default=0)


def _copy_versions(answers: Sequence[Answer]) -> list[int]:
    """Return the fragment's version at each syncer that has forwarded one of these answers."""
    return [answer.copy_version for answer in answers if isinstance(answer, RelayedAnswer)]


class ByFragment:
    """Sharding of syncers by fragment: each merges its own part of the model, for all learners."""

    def __init__(self, ctx: LetterContext, state: Merging, rule: MergeRule) -> None:
        self._rule = rule
        self._ctx = ctx
        self._state = state
        self.owners = owners_of(ctx, rule)

    def merges(self, part: Fragment) -> bool:
        """Return whether this syncer is currently responsible for merging the fragment `part`."""
        return self.owners[part.index % len(self.owners)] == self._ctx.worker

    def learners(self) -> tuple[int, ...]:
        """Return the learners that this syncer sends its merges to."""
        return tuple(sorted({*self._ctx.connected(), *self._ctx.joining()}))

    def version(self, part: Fragment) -> int:
        """Return the global step of a fragment's last merge."""
        return max(0, int(self._state.versions[part.index]))  # a lost one has the seed's values

    def is_beside(self, learner: int) -> bool:
        """Return whether a learner counts as being at this syncer's site."""
        return False

    def answer_key(self, learner: int, part: Fragment) -> tuple[int, str, int]:
        """Return the mailbox key (sender, kind, part) of a learner's answer for a fragment."""
        return learner, Answer.kind, self._rule.answer_part(part.index)

    def unchecked_answer(self, learner: int, part: Fragment, step: int) -> Answer | None:
        """Read a learner's answer to the request for a fragment at `step`; None if missing."""
        sender, kind, key = self.answer_key(learner, part)
        answer = read(
            self._ctx, RelayedAnswer if kind == RelayedAnswer.kind else Answer, sender, key
        )
        # Another pull's may rightly have another size.
        return answer if answer is not None and answer.step == step else None

    async def answer(self, learner: int, part: Fragment, step: int) -> Answer | None:
        """Return a dense `unchecked_answer`, checked or decoded; None if missing or damaged."""
        answer = self.unchecked_answer(learner, part, step)
        is_relayed = isinstance(answer, RelayedAnswer)
        coding = Coding(self._ctx.encoding.codec_across) if is_relayed else None
        answer = await decode(self._ctx, answer, self._like(part), coding, lazily=True)
        return answer and replace(answer, sender=learner)

    def _like(self, part: Fragment) -> Tensor:
        return self._state.point[: part.numel]

    async def outer_gradients(self, part: Fragment, answers: Sequence[Answer]) -> list[Answer]:
        """Return the answers with pseudo-gradients as payloads: global minus learner's weights."""
        return [
            replace(answer, payload=await self._outer_gradient(part, answer.payload))
            for answer in answers
        ]

    async def _outer_gradient(self, part: Fragment, given: Tensor) -> Tensor:
        if given.is_meta or not self._ctx.encoding.is_exact:  # see `Answer`
            return given
        return await self._ctx.compute(subtract_from_, self._state.point, part.slices, given)

    def is_outdated(self, part: Fragment, answers: Sequence[Answer]) -> bool:
        """Return whether this syncer has lost a fragment, or a learner has a newer version."""
        version = int(self._state.versions[part.index])
        return version == LOST or _latest_received(answers) > version

    def awaits_copy(self, part: Fragment) -> bool:
        """Return whether to wait one more merge interval for another syncer's copy of a fragment.

        This applies to a fragment whose weights this syncer has lost.
        """
        return False

    def restore(self, part: Fragment, received: RestoredWeights) -> None:
        """Replace a fragment's global weights by a learner's copy if newer; zero its momentum."""
        state = self._state
        version = received.version
        if version > int(state.versions[part.index]):
            scatter(state.point, part.slices, received.payload)
            clear(state.momentum, part.slices)
            state.versions[part.index] = version
            # Any learner may be in that merge, so none is merged until it has received it.
            state.merged_in[part.index] = version
            state.merged_tokens[part.index] = 0

    def agree(self, part: Fragment, delta: Tensor) -> Tensor:
        """Return the merged pseudo-gradient `delta` as other syncers will decode it.

        Here it is unchanged, as no other syncer holds the fragment.
        """
        return delta

    async def hand_on(self, part: Fragment, step: int, occasion: Occasion) -> None:
        """Send a merge's result to the other syncers that hold the fragment; none do here."""

    async def serve(self) -> None:
        """Handle the messages that other syncers depend on; called before each wait."""


class ByLearner(ByFragment):
    """Sharding of syncers by learner: each serves its site's learners, and holds the whole model.

    Only the syncer's one task calls it, so a state that is being saved does not change.

    Args:
        take_step: applies the outer optimizer to a fragment of the state.
        tell: sends a fragment to this syncer's learners, as of a global step.
    """

    def __init__(
        self,
        ctx: LetterContext,
        state: Merging,
        rule: MergeRule,
        fragments: Sequence[Fragment],
        outer: OuterState,
        *,
        take_step: Callable[[Fragment, Tensor, MergePlan], None],
        tell: Callable[[Fragment, int], Awaitable[None]],
    ) -> None:
        super().__init__(ctx, state, rule)
        self._fragments = fragments
        self._outer = outer
        self._take_step = take_step
        self._broadcast = tell
        self._encoding = replace(ctx.encoding, codec=ctx.encoding.codec_across)
        self._coding = Coding(self._encoding.codec)
        self._checksums: dict[int, int] = {}  # by fragment, where known: see `_checksum`
        self._sought: dict[int, int] = {}  # by fragment: a version that may be lost
        self._awaited: set[int] = set()  # see `awaits_copy`
        self._restored: set[int] = set()  # fragments that the other copies have yet to hear of
        self._result: tuple[int, Tensor] | None = None  # `base_checksum` and the payload
        self._handlers = {
            AnswerToRelay.kind: self._relay,
            MergedGradient.kind: self._follow,
            CopyRequest.kind: self._compare,
            Copy.kind: self._adopt,
        }
        for part in fragments:  # it may be back from a crash
            self._ask(part, self._others())

    def merges(self, part: Fragment) -> bool:
        return in_charge(self._ctx, part.index) == self._ctx.worker

    def learners(self) -> tuple[int, ...]:
        ctx = self._ctx
        everybody = super().learners()
        return tuple(m for m in everybody if in_charge(ctx, m) == ctx.worker)

    def _others(self) -> list[int]:
        return [syncer for syncer in self._ctx.present_syncers() if syncer != self._ctx.worker]

    def is_beside(self, learner: int) -> bool:
        return in_charge(self._ctx, learner) == self._ctx.worker

    def answer_key(self, learner: int, part: Fragment) -> tuple[int, str, int]:
        home = in_charge(self._ctx, learner)
        if home == self._ctx.worker:
            return super().answer_key(learner, part)
        return home, RelayedAnswer.kind, self._rule.answer_part(part.index, learner)

    def _content(self, part: Fragment) -> Tensor:
        """Return a fragment's global weights and outer momentum, concatenated."""
        state = self._state
        return torch.cat([gather(state.point, part.slices), gather(state.momentum, part.slices)])

    def _checksum(self, part: Fragment) -> int:
        """Return a checksum of a fragment's values, momentum and version, to compare copies."""
        if part.index not in self._checksums:
            found = checksum(self._content(part)) * 1_000_003 + self.version(part)
            self._checksums[part.index] = found % _CHECKSUMS
        return self._checksums[part.index]

    async def _computed_checksum(self, part: Fragment) -> int:
        """Return a fragment's cached checksum, or compute it through `ctx.compute`."""
        known = self._checksums.get(part.index)
        if known is not None:
            return known
        return await self._ctx.compute(self._checksum, part)

    # ------------------------------------------------------------------------ what it merges itself

    async def outer_gradients(self, part: Fragment, answers: Sequence[Answer]) -> list[Answer]:
        """Return the answers as pseudo-gradients relative to this syncer's global weights.

        An answer forwarded by a syncer with different weights counts with weight zero. The list is
        empty if a learner or syncer has a newer version of the fragment. This syncer then requests
        that version; see `is_outdated` if no syncer has it.
        """
        p = part.index
        copies = _copy_versions(answers)
        latest = max([_latest_received(answers), *copies])
        if latest > self.version(part):
            self._sought[p] = latest
            if not self._is_copy_coming(part):
                self._ask(part, self._others())
            return []
        if p in self._restored:
            self._restored.remove(p)
            if copies:  # which are older: a merge now would discard the other sites' work
                return []
        given: list[Answer] = []
        for answer in answers:
            if not isinstance(answer, RelayedAnswer):
                given += await super().outer_gradients(part, [answer])
            elif answer.copy_checksum == await self._computed_checksum(part):
                given.append(answer)
            else:
                given.append(replace(answer, steps=0, tokens=0))
        return given

    def is_outdated(self, part: Fragment, answers: Sequence[Answer]) -> bool:
        """Return whether a fragment must be restored from a learner, as all syncers are behind.

        Another syncer's copy is preferred, as it includes the outer momentum.
        """
        latest = _latest_received(answers)
        copies = _copy_versions(answers)
        if latest > max([self.version(part), *copies]):
            has_asked = copies or latest <= self._sought.get(part.index, 0) or not self._others()
            if has_asked and not self._is_copy_coming(part):
                return True
        return super().is_outdated(part, ())

    def _is_copy_coming(self, part: Fragment) -> bool:
        keys = (*self._ctx.arriving(), *self._ctx.arrived())
        return any(
            kind in (Copy.kind, MergedGradient.kind) and p == part.index for _, kind, p in keys
        )

    def awaits_copy(self, part: Fragment) -> bool:
        is_first = part.index not in self._awaited and int(self._state.versions[part.index]) == LOST
        self._awaited.add(part.index)
        return is_first and bool(self._others())

    def restore(self, part: Fragment, received: RestoredWeights) -> None:
        super().restore(part, received)
        self._restored.add(part.index)
        self._checksums.pop(part.index, None)

    def agree(self, part: Fragment, delta: Tensor) -> Tensor:
        written = self._encoding.coding(f"merged.{part.index}", delta).of(delta)
        payload = written.encode(written.source)
        written.feed_back(payload)
        self._result = self._checksum(part), payload
        return written.decode(payload)

    def _empty_result(self, part: Fragment) -> tuple[int, Tensor]:
        nothing = torch.zeros_like(self._like(part))
        return self._checksum(part), self._coding.of(nothing).encode(nothing)

    async def hand_on(self, part: Fragment, step: int, occasion: Occasion) -> None:
        state = self._state
        p = part.index
        if self._result is None:  # an empty merge; learners that wait for it must still be told
            self._result = await self._ctx.compute(self._empty_result, part)
        else:
            self._checksums.pop(p, None)
        before, payload = self._result
        self._result = None
        merged_tokens = torch.where(state.merged_in[p] == step, state.merged_tokens[p], 0)
        known = [number for number in occasion if number is not None]
        merged = MergedGradient(
            step=step,
            part=p,
            payload=payload,
            base_checksum=before,
            numbers=(*known, *merged_tokens.tolist()),
        )
        for syncer in self._others():
            send(self._ctx, syncer, merged)

    # ------------------------------------------------------------------------- what others wait for

    async def serve(self) -> None:
        for src, kind, part in self._ctx.arrived():
            if kind in self._handlers and part < len(self._fragments):
                await self._handlers[kind](src, self._fragments[part])

    async def _relay(self, learner: int, part: Fragment) -> None:
        """Pass a learner's outer gradient on to the syncer that has asked for it."""
        ctx = self._ctx
        given = await decode(ctx, read(ctx, AnswerToRelay, learner, part.index), self._like(part))
        if given is None or given.puller not in self._others():
            return
        delta = await self._outer_gradient(part, given.payload)
        try:
            payload = await ctx.compute(self._encoding.posted, f"{learner}.{part.index}", delta)
        except EncodingError:  # too large for the codec: its learner has diverged
            ctx.record("damaged_letters", 1.0)
            return
        relayed = RelayedAnswer(
            step=given.step,
            part=self._rule.answer_part(part.index, learner),
            payload=payload,
            version=given.version,
            steps=given.steps,
            tokens=given.tokens,
            copy_version=self.version(part),
            copy_checksum=await self._computed_checksum(part),
        )
        send(ctx, given.puller, relayed)

    async def _follow(self, syncer: int, part: Fragment) -> None:
        """Apply the pseudo-gradient that another syncer has merged to this copy of a fragment.

        If the two syncers' copies differ, request the whole fragment instead.
        """
        state = self._state
        p = part.index
        merged = read(self._ctx, MergedGradient, syncer, p)
        merged = await decode(self._ctx, merged, self._like(part), self._coding)
        if merged is None:
            return
        known = merged.numbers[: -state.merged_in.shape[1]][: len(Occasion._fields)]
        tokens = merged.numbers[len(known) :]
        if not self._is_usable(merged, tokens):
            return
        for learner, count in enumerate(tokens):
            self._encoding.settle(f"{learner}.{p}", is_merged=count > 0)
        if merged.base_checksum != await self._computed_checksum(part):
            self._ask(part, [syncer])
            return
        if any(tokens):
            occasion = Occasion(*known)
            plan = MergePlan(occasion=occasion, step=self._rule.outer.step(occasion))
            await self._ctx.compute(self._take_step, part, merged.payload, plan)
            is_in = torch.tensor(tokens, device="cpu") > 0
            state.merged_in[p, is_in] = merged.step
            state.versions[p] = merged.step
            state.merged_tokens[p, is_in] = torch.tensor(tokens, device="cpu")[is_in]
            self._checksums.pop(p, None)
        await self._broadcast(part, merged.step)

    def _is_usable(self, message: Copy | MergedGradient, by_learner: Sequence[int]) -> bool:
        """Return whether another syncer's message is newer than this copy, with a valid header.

        `by_learner` must have one number for each learner.
        """
        if len(by_learner) != self._state.merged_in.shape[1]:
            reject(self._ctx, message.sender, f"its header is for {len(by_learner)} workers")
            return False
        return message.step > self.version(self._fragments[message.part])

    def _ask(self, part: Fragment, syncers: Sequence[int]) -> None:
        """Tell syncers this one's version of a fragment, so that those with a newer one send it."""
        step = round(self._ctx.now() * 1e9)  # the newest counts, also after a restart
        request = CopyRequest(step=step, part=part.index, version=self.version(part))
        for syncer in syncers:
            send(self._ctx, syncer, request)

    async def _compare(self, syncer: int, part: Fragment) -> None:
        """Answer another syncer's `CopyRequest`: compare the two versions of a fragment.

        Send the fragment if this syncer's is newer, and request it if the other's is.
        """
        state = self._state
        p = part.index
        local_version = self.version(part)
        request = read(self._ctx, CopyRequest, syncer, p)
        if request is None or request.version == local_version:
            return
        if request.version > local_version:
            self._ask(part, [syncer])
            return
        merges = tuple(state.merged_in[p].tolist())
        tokens = tuple(state.merged_tokens[p].tolist())
        content = await self._ctx.compute(self._content, part)
        copy = Copy(
            step=local_version, part=p, payload=content, merged_in=merges, merged_tokens=tokens
        )
        send(self._ctx, syncer, copy)

    async def _adopt(self, syncer: int, part: Fragment) -> None:
        """Replace a fragment's weights and momentum by another syncer's `Copy`, if newer."""
        state = self._state
        p = part.index
        like = state.point.new_empty(2 * part.numel)
        copy = await decode(self._ctx, read(self._ctx, Copy, syncer, p), like)
        if copy is None or not self._is_usable(copy, copy.merged_in):
            return
        weights, momentum = copy.payload.chunk(2)
        await self._ctx.compute(scatter, state.point, part.slices, weights)
        await self._ctx.compute(scatter, state.momentum, part.slices, momentum)
        self._outer.note_momentum(part.slices)
        state.versions[p] = copy.step
        state.merged_in[p] = torch.tensor(copy.merged_in, device="cpu")
        state.merged_tokens[p] = torch.tensor(copy.merged_tokens, device="cpu")
        self._checksums.pop(p, None)
        await self._broadcast(part, copy.step)


class Routes:
    """A learner's view of which syncer is in charge of which fragment."""

    def __init__(self, ctx: LetterContext, rule: MergeRule, fragments: Sequence[Fragment]) -> None:
        self._ctx = ctx
        self._rule = rule
        self._fragments = fragments
        self._owners = owners_of(ctx, rule)

    def syncers_of(self, p: int) -> tuple[int, ...]:
        """Return the syncers that can merge a fragment."""
        if self._rule.beside:
            return self._ctx.syncers
        return (self._owners[p % len(self._owners)],)

    def senders(self) -> list[int]:
        """Return the syncer that sends each fragment's updates."""
        if self._rule.beside:
            return [in_charge(self._ctx, self._ctx.worker)] * len(self._fragments)
        return [self.syncers_of(part.index)[0] for part in self._fragments]

    def is_from_non_owner(self, syncer: int, p: int) -> bool:
        """Return whether a message is about a fragment that has moved, or is about to."""
        return self._rule.moves_fragments and syncer not in self.syncers_of(p)

    def follow_owners(self) -> dict[int, tuple[int, ...]]:
        """Turn to the syncers that have taken fragments over; return the former, by fragment."""
        owners = owners_of(self._ctx, self._rule)
        if owners == self._owners:
            return {}
        before = {part.index: self.syncers_of(part.index) for part in self._fragments}
        self._owners = owners
        return {p: former for p, former in before.items() if former != self.syncers_of(p)}

    def send_report(self, report: Report) -> None:
        """Send a progress report to all syncers."""
        for syncer in self._ctx.syncers:
            send(self._ctx, syncer, report)

    def send_answer(self, syncer: int, answer: Answer) -> None:
        """Send an answer to the syncer that has pulled, through this site's own if it has one."""
        home = in_charge(self._ctx, self._ctx.worker) if self._rule.beside else syncer
        if home == syncer:
            send(self._ctx, home, replace(answer, part=self._rule.answer_part(answer.part)))
        else:
            send(self._ctx, home, AnswerToRelay(**vars(answer), puller=syncer))
