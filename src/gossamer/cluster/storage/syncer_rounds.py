"""The merges that a syncer keeps for rollbacks: hard links to them, named by rounds.

A syncer has no rounds, and each learner its own. A merge is kept for a round when a learner has
completed that round and none the next. So it is at least as new as the checkpoints of the learners
that it names. Those of slower learners would have later merges in them, and are not used.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from gossamer.cluster.storage.checkpoint import Checkpoints, SyncerCheckpoints
from gossamer.membership.lineage import last_generation
from gossamer.membership.protocol import Rollback
from gossamer.membership.settings import CHECKPOINTS_KEPT
from gossamer.utils.run_files import ROUND_PREFIX

PASSED = "passed"  # a learner's letter; its step: completed rounds; its note: `checkpoint_every`


class SyncerRounds(Checkpoints):
    """The kept merges of one syncer, by rounds, in the folder of its `merges`."""

    stem = ROUND_PREFIX
    digits = 6
    file = SyncerCheckpoints.file
    kept = CHECKPOINTS_KEPT
    versions = SyncerCheckpoints.versions

    def __init__(self, merges: SyncerCheckpoints, warn: Callable[[str], None]) -> None:
        super().__init__(merges.root, merges.run_id, warn)
        self._merges = merges
        self._passed: dict[int, int] = {}  # rounds by learner

    def note(self, passed: Mapping[int, tuple[int, int]]) -> None:
        """Keep the newest merge for the rounds that learners have completed since it was saved.

        Args:
            passed: by learner, its completed rounds and the rounds between its checkpoints.
        """
        leading = max([1, *self._passed.values(), *self.numbers()])
        due = {
            number
            for learner, (done, every) in passed.items()
            for number in range(max(leading, self._passed.get(learner, done - 1) + 1), done + 1)
            if self.retention.is_milestone(number) or (every and number % every == 0)
        }
        self._passed |= {learner: done for learner, (done, _) in passed.items()}
        merge = max(self._merges.numbers())
        marks = {number: {"milestone": self.retention.is_milestone(number)} for number in due}
        for number in sorted(self.retention.kept(marks)):
            learners = sorted(learner for learner, done in self._passed.items() if done >= number)
            self.link(number, self._merges, merge, {"merge": merge, "learners": learners})
        self._prune()

    def abandon(self, rollbacks: Sequence[Rollback]) -> None:
        """Also make the merge of the rollback's round the only one, unless that has been done."""
        super().abandon(rollbacks)
        merges = self._merges
        to = rollbacks[-1].to_round
        if merges.offer().generation < last_generation(rollbacks):
            self._passed.clear()
            if self.verify(to):
                merges.link(self.labels()[to]["merge"], self, to, {"milestone": False})
        merges.abandon(rollbacks)
