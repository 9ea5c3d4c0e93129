"""What a syncer needs besides the weights to take a fragment over without losing progress.

`Handover`: a fragment's rounding error is progress that no update has sent yet, so it moves with
it. The new owner takes the weights from a learner and merges at once, as after a crash. It adds the
former owner's error to its own whenever that arrives. An error belongs to one version: with other
weights its progress is either in them already, or still with the learners.

The momentum stays behind. It only repeats steps that are in the weights, and builds up again.

`RollCall`: the last merges of a lost syncer may have reached only a learner that is paused or cut
off. If the fragment's next owner merged without that learner, those merges would be gone, although
the data order has counted their examples. So before its first merge of a fragment a syncer learns
the version of every learner, or waits until the coordinator has evicted the silent ones. The data
order then frees what only they had. Training goes on meanwhile.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from gossamer.comm.codec import encoded
from gossamer.comm.mixing.fragments import Fragment
from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.merging.last_merge import rounding_for
from gossamer.decoupled.messages import (
    Answer,
    UnsentError,
    Version,
    VersionRequest,
    decode,
    read,
    send,
)
from gossamer.decoupled.reports import Reports
from gossamer.decoupled.syncer import SyncerState
from gossamer.decoupled.updates.downlink import UpdateSender

_DEADLINES_AWAITED = 2  # the coordinator, if it is there, evicts a silent learner after one
_REPEAT_S = 0.5


class Handover:
    """Passes rounding errors between the syncers of a run whose fragments move.

    Args:
        saved: has the result of `saved`, unless the syncer starts.
    """

    def __init__(
        self,
        ctx: LetterContext,
        state: SyncerState,
        updates: UpdateSender,
        saved: Mapping[str, Any],
    ) -> None:
        self._ctx = ctx
        self._state = state
        self._updates = updates
        self._awaited: dict[int, int] = dict(saved.get("awaited_errors", ()))  # their versions

    def saved(self) -> dict[str, Any]:
        """Return this object's state as plain values for a checkpoint."""
        return {"awaited_errors": [list(item) for item in self._awaited.items()]}

    async def give(self, part: Fragment, owner: int, *, is_link_slow: bool) -> None:
        """Send a fragment's error to its new owner.

        On slow links it gets no more bits than a last merge, or it would come far too late.
        """
        ctx = self._ctx
        version = int(self._state.versions[part.index])
        if not (ctx.encoding.keeps_error_down and version > 0):
            return
        like = self._state.point[: part.numel]
        rounding = rounding_for(is_precise=not is_link_slow, may_carry_sweep=True)
        codec = rounding.codec(ctx.encoding.codec_down, part.numel)

        def message() -> UnsentError:
            error = self._updates.kept_error(part, like)
            values = like if error is None else error.to(like.dtype)  # None: the run is only timed
            return UnsentError(step=version, part=part.index, payload=encoded(values, codec))

        send(ctx, owner, await ctx.compute(message))

    def note_takeover(self, part: Fragment) -> None:
        """Await the error of the weights with which this syncer has just begun a fragment."""
        self._awaited[part.index] = int(self._state.versions[part.index])

    async def take(self, part: Fragment) -> None:
        """Add the former owner's error to a fragment's, if it has come."""
        ctx = self._ctx
        p = part.index
        like = self._state.point[: part.numel]
        for sender, kind, index in ctx.arrived():
            if (kind, index) != (UnsentError.kind, p) or sender not in ctx.syncers:
                continue
            message = await decode(ctx, read(ctx, UnsentError, sender, p), like)
            if message is not None and message.step == self._awaited.get(p):
                del self._awaited[p]
                await ctx.compute(self._add, part, message)

    def _add(self, part: Fragment, message: UnsentError) -> None:
        if (error := self._updates.kept_error(part, message.payload)) is not None:
            error.add_(message.payload)


class RollCall:
    """Finds the versions of the learners that have not answered a fragment's first pull.

    Args:
        current: the fragments of which this syncer is known to have every merge.
        start_steps: until this global step, answers without any merge mean that the run begins.
    """

    def __init__(
        self, ctx: LetterContext, reports: Reports, current: set[int], start_steps: int
    ) -> None:
        self._ctx = ctx
        self._reports = reports
        self._current = current
        self._start_steps = start_steps
        self._given_up: set[int] = set()  # learners, for the other fragments of this takeover
        self._is_start: bool | None = None

    def release(self, p: int) -> None:
        """Note that another syncer may merge a fragment from now on."""
        self._current.discard(p)

    def note_takeover(self) -> None:
        """Note that the fragments' owners have changed."""
        self._given_up = set()
        self._is_start = False

    async def of_absent(self, p: int, answers: Sequence[Answer]) -> list[Answer]:
        """Return empty answers with the other learners' versions, if those may be unknown here."""
        if p in self._current or not answers:
            return []
        has_merges = any(answer.version for answer in answers)
        if self._is_start is None:  # sites may be fetching their first weights for a long time
            self._is_start = not has_merges and answers[0].step <= self._start_steps
        if self._is_start and not has_merges:
            return []
        versions = await self._ask(p, {answer.sender for answer in answers})
        step = answers[0].step
        return [
            Answer(step=step, part=p, sender=learner, version=version, steps=0, tokens=0)
            for learner, version in sorted(versions.items())
        ]

    def is_current(self, p: int) -> bool:
        """Return whether this syncer is known to have every merge of a fragment."""
        return p in self._current

    def note_current(self, p: int) -> None:
        """Note that this syncer has the newest version that any learner has of a fragment."""
        self._current.add(p)

    async def _ask(self, p: int, heard: set[int]) -> dict[int, int]:
        ctx = self._ctx
        versions: dict[int, int] = {}
        began_s = ask_at_s = ctx.now()
        while silent := sorted({*ctx.connected()} - heard - versions.keys() - self._given_up):
            now_s = ctx.now()
            if now_s > began_s + _DEADLINES_AWAITED * ctx.deadline:
                self._given_up.update(silent)
                ctx.warn_once(
                    "roll call",
                    f"merges go on without worker {silent[0]}, which neither answers nor is "
                    f"evicted. If only it has a lost syncer's last merges, the model lacks them",
                )
                break
            if now_s >= ask_at_s:
                ask_at_s = now_s + _REPEAT_S
                for learner in silent:
                    send(ctx, learner, VersionRequest(step=_step_at(now_s), part=p))
            await self._reports.listen(max(ask_at_s - now_s, 1e-6))
            for learner in silent:
                reply = read(ctx, Version, learner, p)
                if reply and reply.step >= _step_at(began_s):
                    versions[learner] = reply.version
        return {m: version for m, version in versions.items() if m in ctx.connected()}


def _step_at(time_s: float) -> int:
    return round(time_s * 1e9)
