"""The syncer of the paper's rule, which has one merge under way at a time."""

from functools import partial

from gossamer.decoupled.reports import Pulled
from gossamer.decoupled.syncer import SyncerFragments
from gossamer.mixing.fragments import Fragment


class PaperSyncer(SyncerFragments):
    """The waits of the paper's Algorithm 2; `DecoupledDiLoCo` has the algorithm."""

    async def next_due(self) -> tuple[Fragment, int]:
        """Follow the learners' steps until a fragment is due; return it, and its global step."""
        while True:
            step = self._state.step + 1
            due = self._rule.schedule.due(step)
            if due is not None and self.shards.merges(self._fragments[due]):
                return self._fragments[due], step
            await self._reports.gather(step, grace=0.0)
            self._state.step = step

    async def quorum(self, step: int) -> tuple[int, ...]:
        """Wait for K learners to report a step, and for others in the grace window; return them."""
        return await self._reports.gather(step, grace=self._rule.grace)

    async def pull(self, learners: tuple[int, ...], part: Fragment, step: int) -> Pulled:
        """Request a fragment from learners, and return the answers that come in time."""
        take = partial(self.shards.answer, part=part, step=step)
        answers = await self._reports.pull(learners, step, part.index, take)
        return Pulled(part, step, learners, answers)

    async def _meanwhile(self) -> None:
        await self.shards.serve()
        await self._updates.serve()
        if self._rule.in_step:
            self._reports.warn_if_ahead(self._state.step, self._rule.schedule.period)
        if self._tally is not None:
            self._tally.update()

    async def _repeats_update(self, pulled: Pulled, *, is_restored: bool) -> bool:
        """Do so if this merge is done: another would take the step of one that learners await."""
        version = int(self._state.versions[pulled.part.index])
        if not self._rule.in_step or version < pulled.step:
            return False
        self._state.step = max(pulled.step, version - self._rule.schedule.period)
        await self._send_update(pulled.part, version)
        return True
