"""A fragment's rounding error is progress that no update has sent yet, so it moves with it.

The new owner takes the weights from a learner and merges at once, as after a crash. It adds the
former owner's error to its own whenever that arrives. An error belongs to one version: with other
weights its progress is either in them already, or still with the learners.

The momentum stays behind. It only repeats steps that are in the weights, and builds up again.
"""

from collections.abc import Mapping
from typing import Any

from gossamer.comm.codec import encoded
from gossamer.comm.mixing.fragments import Fragment
from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.merging.last_merge import rounding_for
from gossamer.decoupled.messages import UnsentError, decode, read, send
from gossamer.decoupled.syncer import SyncerState
from gossamer.decoupled.updates.downlink import UpdateSender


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
