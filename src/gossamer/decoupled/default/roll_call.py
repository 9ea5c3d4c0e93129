"""The last merges of a lost syncer may have reached only a learner that is paused or cut off.

If the fragment's next owner merged without that learner, those merges would be gone, although the
data order has counted their examples. So before its first merge of a fragment a syncer learns the
version of every learner, or waits until the coordinator has evicted the silent ones. The data order
then frees what only they had. Training goes on meanwhile.
"""

from collections.abc import Sequence

from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.messages import Answer, Version, VersionRequest, read, send
from gossamer.decoupled.reports import Reports

_DEADLINES_AWAITED = 2  # the coordinator, if it is there, evicts a silent learner after one
_REPEAT_S = 0.5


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
