"""A syncer's record of the learners that have missed updates, and catch up on exact weights.

Such a learner asks for one fragment after the other, and on a slow link each takes the time of many
partial merges. Three rules let it return, while the others go on merging:

- A fragment is not pulled while its weights travel, or they would be outdated on every arrival.
- The others are pulled one at a time meanwhile, as transfers share a link equally.
- No merge of its other outdated fragments waits for the learner, as it cannot answer.

Times are global steps.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from gossamer.mixing.merge import APART_STEPS

HELD_STEPS_MAX = 0.9 * APART_STEPS  # for which travelling weights may hold up a fragment

_Pair = tuple[int, int]  # a learner and a fragment


class CatchUp:
    """Tracks which learner lacks which fragment, and the exact weights that are under way.

    Args:
        saved: the result of `saved`; empty for a syncer that starts.

    Attributes:
        too_slow: the learners whose newest weights took too long to hold up a fragment for them.
    """

    def __init__(self, num_fragments: int, saved: Mapping[str, Any]) -> None:
        self._num_fragments = num_fragments
        self._current: set[_Pair] = {(m, p) for m, p in saved.get("current", ())}
        self._lacking: set[_Pair] = {(m, p) for m, p in saved.get("lacking", ())}
        self._sent_at: dict[_Pair, int] = {(m, p): at for m, p, at in saved.get("sent_at", ())}
        self.too_slow: set[int] = set(saved.get("too_slow", ()))

    def saved(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        return {
            "current": sorted(map(list, self._current)),
            "lacking": sorted(map(list, self._lacking)),
            "sent_at": sorted([*pair, at] for pair, at in self._sent_at.items()),
            "too_slow": sorted(self.too_slow),
        }

    def lacks(self, learner: int, fragment: int) -> bool:
        """Return whether a learner is taken to lack a fragment's newest weights."""
        return (learner, fragment) in self._lacking

    def awaited(self) -> dict[_Pair, int]:
        """Return when the weights were sent for which fragments may be held up."""
        return {(m, p): at for (m, p), at in self._sent_at.items() if m not in self.too_slow}

    def note_merge(self, fragment: int, learners: Iterable[int]) -> None:
        """Note the learners whose answers were based on a fragment's newest weights."""
        self._current = {(m, p) for m, p in self._current if p != fragment}
        for learner in learners:
            self.note_current(learner, fragment)

    def note_current(self, learner: int, fragment: int) -> None:
        """Note that a learner has a fragment's weights."""
        self._current.add((learner, fragment))
        self._lacking.discard((learner, fragment))
        self._sent_at.pop((learner, fragment), None)
        self.too_slow &= {m for m, _ in self._lacking}

    def note_sent(self, learner: int, fragment: int, now: int) -> None:
        """Note weights that are sent; the learner likely lacks all whose merges it has missed."""
        self._sent_at[learner, fragment] = now
        self._current.discard((learner, fragment))
        self._lacking |= {(learner, p) for p in range(self._num_fragments)} - self._current

    def note_received(self, learner: int, fragment: int, now: int) -> None:
        """Note that the weights have arrived."""
        if now - self._sent_at.pop((learner, fragment), now) > HELD_STEPS_MAX:
            self.too_slow.add(learner)
        else:
            self.too_slow.discard(learner)
            self.note_current(learner, fragment)

    def forget(self, learner: int) -> None:
        """Forget a learner whose process has left, or is new."""
        self._current = {(m, p) for m, p in self._current if m != learner}
        self._lacking = {(m, p) for m, p in self._lacking if m != learner}
        self._sent_at = {(m, p): at for (m, p), at in self._sent_at.items() if m != learner}
        self.too_slow.discard(learner)
