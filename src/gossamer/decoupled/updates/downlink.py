"""Quantising weights would lose too much, so a syncer compresses the change of each merge instead.

The syncer (the merging server) encodes its outer step with `codec_down`, and applies the decoded
step itself, so its weights are bit-identical to those that its learners compute. It needs no copy
of their weights, and all of them get the same payload. With error feedback, a payload's rounding
error is added to the fragment's next step. A learner that lacks the weights which a step starts
from, as after a join, a lost update or a rollback, sends a `WeightsRequest` (`recovery`).
"""

from collections.abc import Container, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from gossamer.comm.checks import checksum, checksum_from_sums, checksum_of_runs
from gossamer.comm.codec.base import LARGEST, check_encodable
from gossamer.comm.codec.blocks import BlockCodec
from gossamer.comm.codec.kernels import Sections
from gossamer.comm.codec.partial.formats import DENSE
from gossamer.comm.codec.payloads import kernels_with
from gossamer.comm.coding import Coding
from gossamer.comm.mixing.fragments import Fragment
from gossamer.comm.transfers import WeightTransfer, announced
from gossamer.core.tensors.values import as_one_call
from gossamer.decoupled.letters import LOST, LetterContext
from gossamer.decoupled.merging.outer_step import OuterState, OuterStep
from gossamer.decoupled.merging.plan import MergePlan
from gossamer.decoupled.merging.relearning import Overlap
from gossamer.decoupled.merging.rounding import round_update
from gossamer.decoupled.messages import (
    EmptyUpdate,
    ExactUpdate,
    StepUpdate,
    Update,
    WeightsRequest,
    decode,
    encode,
    read,
    read_all,
    reject,
    send,
)
from gossamer.decoupled.shards import Merging
from gossamer.decoupled.storage.pending_weights import UNCHECKED, KeptUpdate
from gossamer.decoupled.storage.update_log import Stamp
from gossamer.decoupled.updates.fragment_record import FragmentRecord
from gossamer.decoupled.updates.recovery import (
    CATCHING_UP,
    CHECKSUMS,
    GlobalWeights,
    after_update,
    is_short,
)
from gossamer.decoupled.vectors import partial_merge
from gossamer.decoupled.vectors.block_merge import EncodedMean
from gossamer.errors import PayloadCorrupt
from gossamer.training.layout import gather, new_like, scatter, views_of

UPDATES = {update.kind: update for update in (ExactUpdate, StepUpdate, EmptyUpdate)}
"""The messages that `StepReceiver` takes, by kind."""

_UNSENT = "unsent"  # in `residuals`: a step's payload, as a merge is saved before it is sent
FED_BACK = "down."  # in `residuals`, with `Encoding.feeds_back_down`
KEPT_ERROR = "error."  # in `residuals`; smaller than one update, so bf16 has digits enough


class SentReply(NamedTuple):
    """A syncer's note of its reply to a `WeightsRequest`; see `recovery.is_short`."""

    learner: int
    fragment: int
    is_short: bool


class _Sending(Merging, Protocol):
    residuals: dict[str, Tensor]
    unsent: list[int]
    step: int


class _Receiving(Protocol):
    anchor: Tensor
    versions: Tensor
    step: int


def sends_steps(ctx: LetterContext) -> bool:
    """Return whether syncers send encoded changes of the weights, rather than the weights."""
    return ctx.encoding.has_points


def _checksum(values: Tensor) -> int:
    return checksum(values) % CHECKSUMS


class UpdateSender:
    """Applies a syncer's outer steps, and sends the results to its learners, compressed or not."""

    def __init__(
        self,
        ctx: LetterContext,
        state: _Sending,
        fragments: Sequence[Fragment],
        outer: OuterState,
    ) -> None:
        self._outer = outer
        self._ctx = ctx
        self._state = state
        self._fragments = fragments
        self._sends_steps = sends_steps(ctx)
        self.weights = GlobalWeights(ctx, state.point, state.versions)
        if not ctx.continues:  # the codec may be another one now
            state.residuals.pop(_UNSENT, None)
            state.unsent = []

    def take_step(self, part: Fragment, delta: Tensor | EncodedMean, plan: MergePlan) -> None:
        """Apply the outer step for pseudo-gradient `delta` to a fragment's global weights.

        If updates are compressed, the step is rounded exactly as the learners will decode it, and
        its payload is kept for sending.
        """
        if not self._sends_steps:
            self._outer.take(plan.step, part.slices, self._decoded(part, delta))
            return
        name = plan.rounding.codec(self._ctx.encoding.codec_down, part.numel)
        base = self._logged_base(part)
        rounded = self._round_by_kernel(part, delta, plan.step, name)
        if rounded is None:
            rounded = self._round_at_once(part, self._decoded(part, delta), plan.step, name)
        self._keep_step(part, base, *rounded)

    def _logged_base(self, part: Fragment) -> Stamp | None:
        if self._ctx.update_log is None or self.weights.is_pending(part):
            return None
        return self.weights.stamp(part)

    def _keep_step(self, part: Fragment, base: Stamp | None, payload: Tensor, result: int) -> None:
        """Keep a step's payload and the checksum of its result, to be sent and for the log."""
        state = self._state
        state.residuals[_UNSENT] = payload
        base_version = int(state.versions[part.index])
        if self.weights.is_pending(part):
            result = UNCHECKED
            self._ctx.pending_weights.keep(
                part.index, part.numel, KeptUpdate(base_version, payload)
            )
        state.unsent = [base_version, result]
        if base is not None:
            merged_in = enumerate(state.merged_in[part.index].tolist())
            held = {peer: version for peer, version in merged_in if peer not in self._ctx.syncers}
            self.weights.note_held(part, held)
            self.weights.note_update(part, base, Stamp(state.step, result), payload)

    def take_partial_step(
        self, part: Fragment, answers: Sequence[Tensor], weights: Sequence[float], plan: MergePlan
    ) -> list[Overlap]:
        """Do `take_step` with the weighted mean of partial answers; the update has their format."""
        state = self._state
        error = self.kept_error(part, state.point[: part.numel])
        base = self._logged_base(part)
        payload = answers[0]
        result = 0
        overlaps: list[Overlap] = []
        if error is not None:  # else the run is only timed
            shares = [weight / sum(weights) for weight in weights]
            has_weights = not self.weights.is_pending(part)
            payload, overlaps = partial_merge.merge_answers(
                part, answers, shares, plan, self._outer, error, has_weights=has_weights
            )
            result = checksum_of_runs(views_of(state.point, part.slices))
        self._keep_step(part, base, payload, result % CHECKSUMS)
        return overlaps

    def _decoded(self, part: Fragment, delta: Tensor | EncodedMean) -> Tensor:
        if isinstance(delta, Tensor):
            return delta
        return delta.decoded(self._state.point[: part.numel])

    def kept_error(self, part: Fragment, like: Tensor) -> Tensor | None:
        """Return a fragment's accumulated rounding error; None if the run does not keep it."""
        residuals = self._state.residuals
        name = f"{KEPT_ERROR}{part.index}"
        if not self._ctx.encoding.keeps_error_down or like.is_meta:
            residuals.pop(name, None)  # as after a resume with another codec
        elif name not in residuals:
            residuals[name] = new_like(like, torch.bfloat16).zero_()  # huge pages come faster
        return residuals.get(name)

    @as_one_call
    def _round_by_kernel(
        self, part: Fragment, delta: Tensor | EncodedMean, step: OuterStep, name: str
    ) -> tuple[Tensor, int] | None:
        """Do `_round_at_once` in one pass; return None, with nothing done, if no kernel can."""
        weights = views_of(self._state.point, part.slices)
        momentum = views_of(self._outer.momentum, part.slices)
        dense = [delta] if isinstance(delta, Tensor) else []
        found = kernels_with(name, weights, momentum, dense)
        if found is None or self._ctx.encoding.feeds_back_down:
            return None
        kernels, codec = found
        like = self._state.point[: part.numel]
        payload = codec.new_payload(like)
        coefficients = step.coefficients
        self._outer.prepare(step, part.slices)
        total, refused = kernels.merge(
            self._for_kernel(part, delta, codec),
            coefficients,
            codec.sections(payload, part.numel),
            weights=weights,
            momentum=momentum if coefficients.uses_momentum else (),
            error=self.kept_error(part, like),
        )
        check_encodable(like.new_tensor([refused]), codec, LARGEST)
        return payload, checksum_from_sums(weights, [total]) % CHECKSUMS

    def _for_kernel(
        self, part: Fragment, delta: Tensor | EncodedMean, codec: BlockCodec
    ) -> Tensor | list[tuple[Sections, float]]:
        """Return the answers with their shares if they have the update's codec, else their mean."""
        if isinstance(delta, Tensor) or delta.codec != codec:
            return self._decoded(part, delta)
        answers = [codec.sections(payload, part.numel) for payload in delta.payloads]
        return list(zip(answers, delta.shares, strict=True))

    def _round_at_once(
        self, part: Fragment, delta: Tensor, step: OuterStep, codec: str
    ) -> tuple[Tensor, int]:
        """Apply an outer step as `codec` rounds it.

        Return the step's payload, and the checksum of the new weights.
        """
        state = self._state
        encoding = self._ctx.encoding
        before = gather(state.point, part.slices)
        self._outer.take(step, part.slices, delta)
        values = gather(state.point, part.slices)
        error = None
        if encoding.feeds_back_down:
            name = f"{FED_BACK}{part.index}"
            if name not in state.residuals:
                state.residuals[name] = torch.zeros_like(values)
            error = state.residuals[name]
            error.copy_(values.add_(error))
        vector = Coding(codec).of(values)
        kept = self.kept_error(part, values)
        if kept is None:
            payload = vector.round_step(before)
        else:
            payload = round_update(vector, before, values, kept)
        if error is not None:
            error.sub_(values)
        scatter(state.point, part.slices, values)
        return payload, _checksum(values)

    async def payload(self, part: Fragment) -> Tensor | None:
        """Return the payload of a fragment's update; None if only its version is to be sent."""
        ctx = self._ctx
        state = self._state
        if self._sends_steps:
            return state.residuals.pop(_UNSENT, None)
        return await ctx.compute(lambda: encode(ctx, gather(state.point, part.slices)))

    def post(self, learner: int, p: int, payload: Tensor | None, step: int) -> None:
        """Send a learner the update of fragment `p`; only its version if `payload` is None."""
        fields = self._fields(learner, p, step)
        if payload is None:
            update: Update = EmptyUpdate(**fields)
        elif self._sends_steps:
            base, result = self._state.unsent
            update = StepUpdate(**fields, payload=payload, base_version=base, checksum=result)
        else:
            update = Update(**fields, payload=payload)
        send(self._ctx, learner, update)

    def _fields(self, learner: int, p: int, step: int) -> dict[str, Any]:
        """Return the header fields of an update of fragment `p` for one learner, of any kind."""
        state = self._state
        is_known = learner < state.merged_in.shape[1]
        return {
            "step": step,
            "part": p,
            "version": int(state.versions[p]),
            "merged_in": int(state.merged_in[p, learner]) if is_known else 0,
            "merged_tokens": int(state.merged_tokens[p, learner]) if is_known else 0,
        }

    async def serve(self) -> list[SentReply]:
        """Send the learners the updates or the snapshots that they ask for."""
        if not self._sends_steps:
            return []
        served = []
        ctx = self._ctx
        state = self._state
        replies: dict[tuple[int, ...], tuple[Tensor, tuple[int, ...]]] = {}
        for request in read_all(ctx, WeightsRequest):
            learner = request.sender
            p = request.part
            version = int(state.versions[p]) if p < len(self._fragments) else LOST
            if version == LOST:
                continue
            if not self.weights.can_reply(self._fragments[p], request.held):
                continue  # the learner asks again at the next update
            key = p, *request.held
            if key not in replies:
                part = self._fragments[p]
                replies[key] = await ctx.compute(self.weights.reply, part, request.held)
            payload, replay = replies[key]
            self.weights.note_held(self._fragments[p], {learner: version})
            fields = self._fields(learner, p, max(version, request.update_step))
            send(ctx, learner, ExactUpdate(**fields, payload=payload, replay=replay))
            served.append(SentReply(learner, p, ctx.recorded("short", is_short(replay))))
        return served


class StepReceiver:
    """Decodes the updates that a learner receives into the new global weights of its fragments."""

    def __init__(
        self, ctx: LetterContext, state: _Receiving, records: list[FragmentRecord]
    ) -> None:
        self._ctx = ctx
        self._state = state
        self._records = records
        self.weights = GlobalWeights(ctx, state.anchor, state.versions)
        self._announcement = ExitStack()
        self._transfer: WeightTransfer | None = None
        # Partial updates come so often that some fall between a request and its reply.
        self._tracks_requests = ctx.encoding.has_partial_merges

    def begin_round(self) -> None:
        """Look the anchor up again, as it may have moved to a device."""
        self.weights.vector = self._state.anchor

    async def take(self, syncer: int, kind: str, part: Fragment) -> Update | None:
        """Read a syncer's update, and return it with the fragment's new weights as its payload.

        Return None if the update is missing or unusable. A compressed update that is no newer than
        the learner's version is returned without decoding.
        """
        ctx = self._ctx
        state = self._state
        p = part.index
        like = state.anchor[: part.numel]
        record = self._records[p]
        if not sends_steps(ctx):
            return await decode(ctx, read(ctx, Update, syncer, p), like)
        if kind == ExactUpdate.kind:
            ctx.record("exact_updates", 1.0)
            exact = await self._recovered(part, read(ctx, ExactUpdate, syncer, p))
            if self._tracks_requests and exact and exact.step >= (record.unusable_step or 0):
                record.unusable_step = None
            return exact
        earlier = {ExactUpdate.kind, StepUpdate.kind} - {kind}
        if {(syncer, other, p) for other in earlier} & set(ctx.arriving()):
            return None  # this update has overtaken the weights that it follows from
        may_have_weights = record.needs_weights and self._tracks_requests
        if may_have_weights and (syncer, ExactUpdate.kind, p) in ctx.arrived():
            return None  # they have come while other messages were read
        update = read(ctx, UPDATES[kind], syncer, p)
        version = int(state.versions[p])
        if update is None or update.version <= version:
            return update
        if isinstance(update, StepUpdate) and update.base_version == version:
            merged = await self._merged(part, update)
            if merged is not None:
                record.unusable_step = None
                return replace(update, payload=merged)
        record.unusable_step = update.step
        record.needs_weights = True
        return None

    async def _recovered(self, part: Fragment, reply: ExactUpdate | None) -> Update | None:
        """Return a reply to `ask` with the weights that it stands for; None if it is unusable."""
        if reply is None:
            return None
        if reply.version <= int(self._state.versions[part.index]):
            return reply
        self._show_progress(part, reply.payload.nbytes)
        weights = await self.weights.weights_in(part, reply)
        if weights is not None:
            return replace(reply, payload=weights)
        # Ask again; only a reply of a later step gets through.
        self._records[part.index].unusable_step = reply.step + 1
        return None

    async def _merged(self, part: Fragment, update: StepUpdate) -> Tensor | None:
        """Return the weights that a step leads to; None if it is damaged, or they differ."""
        ctx = self._ctx

        def merged() -> Tensor | None:
            given = self._state.anchor, part, update.payload, ctx.replica.room
            weights, result = after_update(ctx.encoding, *given)
            if update.checksum not in (result, UNCHECKED):
                return None
            if ctx.update_log is not None:
                stamps = self.weights.stamp(part), Stamp(update.version, result)
                self.weights.note_update(part, *stamps, update.payload, weights)
            return weights

        try:
            return await ctx.compute(merged)
        except PayloadCorrupt as error:
            reject(ctx, update.sender, str(error))
            return None

    def _announce(self) -> None:
        """Begin to show the catching up; its size is a guess until the first reply has come."""
        if self._transfer is None:
            num_bytes = DENSE.num_bytes(self._state.anchor.numel())
            shown = announced(self._ctx, CATCHING_UP, num_bytes, blocks=False)
            self._transfer = self._announcement.enter_context(shown)

    def _show_progress(self, part: Fragment, num_bytes: int) -> None:
        if self._transfer is not None:
            others = sum(r.needs_weights for r in self._records if r.index != part.index)
            self._transfer.advance(num_bytes)
            self._transfer.expect(others * num_bytes)

    def end_announcement(self) -> None:
        """Stop showing the catching up."""
        self._announcement.close()
        self._transfer = None

    def _awaits_weights(self, fragments: Container[int]) -> bool:
        def has_reply(keys: Sequence[tuple[int, str, int]]) -> bool:
            return any(kind == ExactUpdate.kind and p in fragments for _, kind, p in keys)

        if has_reply(self._ctx.arriving()):
            return True
        if not self._tracks_requests:
            return False
        records = (record for record in self._records if record.index in fragments)
        return has_reply(self._ctx.arrived()) or any(r.has_asked_for_weights for r in records)

    def _next_wanted(self, order: Sequence[int], syncers: Sequence[int]) -> list[int]:
        """Return the last fragment in `order` of each syncer from which no reply is awaited."""
        wanted = []
        for syncer, p in {syncers[p]: p for p in order}.items():
            if not self._awaits_weights({i for i, own in enumerate(syncers) if own == syncer}):
                wanted.append(p)
        return wanted

    def renew_requests(self) -> None:
        """Let `ask` repeat the requests that have no reply yet, as either may have been lost."""
        for record in self._records:
            if self._tracks_requests and record.has_asked_for_weights:
                record.unusable_step = record.update_step

    async def ask(
        self, fragments: Sequence[Fragment], syncers: Sequence[int], *, at_once: bool
    ) -> None:
        """Request the weights of fragments whose updates could not be applied.

        By default one at a time from each syncer, as transfers share its link equally with merges.

        Args:
            syncers: the syncer of each fragment.
            at_once: ask for all, as the learner waits for them.
        """
        ctx = self._ctx
        if not any(record.needs_weights for record in self._records):
            self.end_announcement()
        # A fragment that is being updated has no settled weights to start from.
        settled = [r for r in self._records if not r.update]
        steps = {r.index: r.unusable_step for r in settled if r.unusable_step is not None}
        if not steps:
            return
        # The fragment that was merged last has the most time until its next merge.
        order = sorted(steps, key=lambda p: (steps[p], str(p)))
        wanted = order if at_once else self._next_wanted(order, syncers)
        for p in wanted:
            self._records[p].unusable_step = None
            held = await self.weights.held(fragments[p])
            request = WeightsRequest(step=self._state.step, part=p, update_step=steps[p], held=held)
            send(ctx, syncers[p], request)
            self._announce()
