"""A syncer's record of the learners that have missed updates, and catch up on its log.

No merge waits for a learner that lacks the fragment, as it cannot answer. Nor does it get that
fragment's new updates, which it could not apply yet: it asks for them with the next request.
"""

from collections.abc import Container, Iterable, Mapping
from typing import Any

Pair = tuple[int, int]  # a learner and a fragment


class CatchUp:
    """Tracks which learner lacks which fragment's newest weights.

    Args:
        saved: the result of `saved`; empty for a syncer that starts.
    """

    def __init__(self, num_fragments: int, saved: Mapping[str, Any]) -> None:
        self._num_fragments = num_fragments
        self._current: set[Pair] = {(m, p) for m, p in saved.get("current", ())}
        self._lacking: set[Pair] = {(m, p) for m, p in saved.get("lacking", ())}

    def saved(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        return {
            "current": sorted(map(list, self._current)),
            "lacking": sorted(map(list, self._lacking)),
        }

    def lacks(self, learner: int, fragment: int) -> bool:
        """Return whether a learner is taken to lack a fragment's newest weights."""
        return (learner, fragment) in self._lacking

    def lacking(self, fragment: int) -> set[int]:
        """Return the learners that are taken to lack them."""
        return {learner for learner, p in self._lacking if p == fragment}

    def learners(self) -> set[int]:
        """Return the learners that lack any fragment."""
        return {learner for learner, _ in self._lacking}

    def note_merge(self, fragment: int, learners: Iterable[int]) -> None:
        """Note the learners whose answers were based on a fragment's newest weights."""
        self._current = {(m, p) for m, p in self._current if p != fragment}
        for learner in learners:
            self.note_current(learner, fragment)

    def note_current(self, learner: int, fragment: int) -> None:
        """Note that a learner has a fragment's weights."""
        self._current.add((learner, fragment))
        self._lacking.discard((learner, fragment))

    def note_behind(self, learner: int, fragment: int) -> None:
        """Note that a learner lacks a fragment, and so likely all whose merges it has missed."""
        self._current.discard((learner, fragment))
        self._lacking |= {(learner, p) for p in range(self._num_fragments)} - self._current

    def keep_only(self, fragments: Container[int]) -> None:
        """Forget what learners lack of other syncers' fragments, which no merge here would end."""
        self._lacking = {(m, p) for m, p in self._lacking if p in fragments}

    def forget(self, learner: int) -> None:
        """Forget a learner whose process has left, or is new."""
        self._current = {(m, p) for m, p in self._current if m != learner}
        self._lacking = {(m, p) for m, p in self._lacking if m != learner}
