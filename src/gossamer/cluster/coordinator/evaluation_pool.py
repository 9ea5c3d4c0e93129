"""Pools each of the programs' evaluations over the sites, for their early stopping.

`Run.held_out` has at most one evaluation in a round, but a program's patience counts all of its
own. No site waits for another: each gets what has been pooled since its last evaluation. Nothing is
stored, so evaluations while the coordinator is away do not count.
"""

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field

from gossamer.runtime.measure.pooled import pool
from gossamer.runtime.membership.protocol import HeldOutLoss, SiteEvaluation

_KEPT = 64  # of a site's evaluations that wait for other sites', and of its unread results
_AWAITED_ROUNDS = 2  # for a site's first evaluation, as its program may have none


@dataclass
class _SiteQueues:
    """A site's evaluations that are not pooled yet, the last that was, and its unread results."""

    waiting: deque[SiteEvaluation] = field(default_factory=lambda: deque(maxlen=_KEPT))
    pooled: SiteEvaluation | None = None
    unread: deque[HeldOutLoss] = field(default_factory=lambda: deque(maxlen=_KEPT))

    def advance_to(self, step: int) -> None:
        """Take the waiting evaluation that is nearest to a step, and drop earlier ones."""
        nearest = min(self.waiting, key=lambda given: abs(given.step - step), default=self.pooled)
        while self.pooled is not nearest:
            self.pooled = self.waiting.popleft()


class EvaluationPool:
    """The sites' evaluations in one generation of a run, as a later one may repeat steps."""

    def __init__(self, generation: int = 0) -> None:
        self.generation = generation
        self._sites: dict[int, _SiteQueues] = {}

    def answer(
        self, given: SiteEvaluation, *, training: Collection[int], finished: Collection[int] = ()
    ) -> tuple[HeldOutLoss, ...]:
        """Take a site's evaluation, and return the pooled ones that are new to it.

        Args:
            training: the workers from each of which a result needs a new evaluation.
            finished: the workers whose last evaluation stands.
        """
        own = self._sites.setdefault(given.worker, _SiteQueues())
        own.waiting.append(given)
        awaited = [self._sites[w] for w in sorted({given.worker, *training}) if w in self._sites]
        standing = [self._sites[w] for w in finished if w in self._sites and w != given.worker]
        has_silent_site = any(worker not in self._sites for worker in training)
        while all(site.waiting for site in awaited):
            if has_silent_site and given.round < own.waiting[0].round + _AWAITED_ROUNDS:
                break
            step = max(site.waiting[0].step for site in awaited)
            result = _pool_at(step, [*awaited, *standing])
            for site in awaited:
                site.unread.append(result)
        new = tuple(own.unread)
        own.unread.clear()
        return new


def _pool_at(step: int, sites: Collection[_SiteQueues]) -> HeldOutLoss:
    for site in sites:
        site.advance_to(step)
    parts = [site.pooled for site in sites if site.pooled is not None]
    pooled = pool({part.worker: part.sums for part in parts}, parts[0].data_weights)
    return HeldOutLoss(
        round=max(part.round for part in parts),
        replica=any(part.replica for part in parts),
        loss=pooled["loss"],
        metrics=pooled["metrics"],
        missing=pooled["missing"],
    )
