"""The merge policy of tapes and stored simulations from before 0.10.0, which had no update log.

A learner that has missed updates gets exact weights. Their fragment is not pulled while they
travel, and the others only one at a time. Merges are dense while a learner is silent or too slow.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from gossamer.comm.syncers.timing.catch_up import CatchUp, Pair
from gossamer.comm.syncers.timing.merge_policy import (
    STRAGGLER_MISSES,
    Action,
    Behind,
    CaughtUp,
    Event,
    LateAnswer,
    MergePolicy,
)
from gossamer.mixing.merge import APART_STEPS

HELD_STEPS_MAX = 0.9 * APART_STEPS  # for which travelling weights may hold up a fragment


class _FormerCatchUp(CatchUp):
    """Also tracks the weights under way, and the learners whose newest ones took too long."""

    def __init__(self, num_fragments: int, saved: Mapping[str, Any]) -> None:
        super().__init__(num_fragments, saved)
        self.sent_at: dict[Pair, int] = {(m, p): at for m, p, at in saved.get("sent_at", ())}
        self.too_slow: set[int] = set(saved.get("too_slow", ()))

    def saved(self) -> dict[str, Any]:
        return super().saved() | {
            "sent_at": sorted([*pair, at] for pair, at in self.sent_at.items()),
            "too_slow": sorted(self.too_slow),
        }

    def awaited(self) -> dict[Pair, int]:
        return {(m, p): at for (m, p), at in self.sent_at.items() if m not in self.too_slow}

    def note_current(self, learner: int, fragment: int) -> None:
        super().note_current(learner, fragment)
        self.sent_at.pop((learner, fragment), None)
        self.too_slow &= self.learners()

    def forget(self, learner: int) -> None:
        super().forget(learner)
        self.sent_at = {(m, p): at for (m, p), at in self.sent_at.items() if m != learner}
        self.too_slow.discard(learner)


class FormerMergePolicy(MergePolicy):
    """A `MergePolicy` under which a fragment's merges pause for a learner that catches up."""

    _catch_up_type = _FormerCatchUp
    catch_up: _FormerCatchUp

    def handle(self, event: Event) -> Sequence[Action]:
        catch_up = self.catch_up
        match event:
            case Behind(learner, p):
                catch_up.sent_at[learner, p] = self._now
            case CaughtUp(learner, p):
                if self._now - catch_up.sent_at.pop((learner, p), self._now) > HELD_STEPS_MAX:
                    catch_up.too_slow.add(learner)
                    return []
                catch_up.too_slow.discard(learner)
            case LateAnswer(p, learner) if (learner, p) not in catch_up.awaited():
                catch_up.note_current(learner, p)
        return super().handle(event)

    def needs_dense(self, fragment: int) -> bool:
        learners = self.learners()
        is_silent = not all(map(self._is_reporting, learners))
        misses = max((e.missed(m) for e in self._exchanges for m in learners), default=0)
        is_too_slow = misses >= STRAGGLER_MISSES or bool(self.catch_up.too_slow)
        return super().needs_dense(fragment) or is_silent or is_too_slow

    def _ready_fragments(self) -> Iterator[int]:
        held = self._held_fragments()
        for p in super()._ready_fragments():
            # A pull without answers would take the only place until its timeout.
            would_block = held and not any(self._can_answer(m, p) for m in self._reached)
            if p in held or would_block:
                continue
            if held and self.open_fragments():
                return
            yield p

    def _held_fragments(self) -> set[int]:
        held = set()
        for (learner, p), sent in self.catch_up.awaited().items():
            exchange = self._exchanges[p]
            can_wait = self._now - (exchange.answered or sent) <= HELD_STEPS_MAX
            if can_wait and self._is_reporting(learner) and not exchange.is_last:
                held.add(p)
        return held
