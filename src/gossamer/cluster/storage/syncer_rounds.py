"""The merges that a syncer keeps for rollbacks: hard links to them, named by rounds.

A syncer has no rounds, and each learner its own. A merge is kept for a round when a learner has
completed that round and none the next. So it is at least as new as the checkpoints of the learners
that it names. Those of slower learners would have later merges in them, and are not used.
A syncer that does not save each merge saves one for such a round, when it can name most learners.
If a learner has completed the next round by then, the round gets the merge that was saved before,
and after a rollback the syncer takes the newer weights from the learners' checkpoints.
"""

from collections.abc import Callable, Collection, Mapping, Sequence

from gossamer.cluster.storage.checkpoint import Checkpoints, SyncerCheckpoints
from gossamer.core.files.run_files import ROUND_PREFIX
from gossamer.runtime.membership.lineage import last_generation
from gossamer.runtime.membership.protocol import Rollback
from gossamer.runtime.membership.settings import CHECKPOINTS_KEPT


class SyncerRounds(Checkpoints):
    """The kept merges of one syncer, by rounds, in the folder of its `merges`.

    Args:
        fetch: gets a round's folder, by name, from the syncer's URL.
    """

    stem = ROUND_PREFIX
    digits = 6
    file = SyncerCheckpoints.file
    kept = CHECKPOINTS_KEPT

    def __init__(
        self,
        merges: SyncerCheckpoints,
        fetch: Callable[[str], None] | None = None,
    ) -> None:
        super().__init__(merges.root, merges.run_id)
        self.merges = merges
        self._fetch = fetch
        self._passed: dict[int, int] = {}  # rounds by learner
        self._due: set[int] = set()

    def note(self, passed: Mapping[int, tuple[int, int]], is_due: Callable[[int], bool]) -> None:
        """Note the rounds that learners have completed, without using the disk.

        Args:
            passed: by learner, its completed rounds and its own rounds between checkpoints.
            is_due: says whether the run saves a round.
        """
        leading = max([1, *self._passed.values(), *self.labels()])
        self._due |= {
            number
            for learner, (done, every) in passed.items()
            for number in range(max(leading, self._passed.get(learner, done - 1) + 1), done + 1)
            if self.retention.is_milestone(number)
            or (number % every == 0 if every else is_due(number))
        }
        self._passed |= {learner: done for learner, (done, _) in passed.items()}

    def take_due(self, awaited: Collection[int] = ()) -> dict[int, list[int]]:
        """Return the noted rounds that need a merge, each with the learners that have completed it.

        The newest round is held back while one of the `awaited` learners is in it.
        """
        leading = max(self._passed.values(), default=0)
        is_open = any(self._passed.get(learner) == leading - 1 for learner in awaited)
        due = self._due - ({leading} if is_open else set())
        self._due -= due
        return {n: sorted(m for m, done in self._passed.items() if done >= n) for n in due}

    def overtaken(self, due: Mapping[int, list[int]]) -> dict[int, list[int]]:
        """Return the rounds of `take_due` for which the syncer's present weights are too new."""
        leading = max(self._passed.values(), default=0)
        return {number: learners for number, learners in due.items() if number < leading}

    def keep(self, due: Mapping[int, list[int]]) -> bool:
        """Keep the newest saved merge for the rounds of `take_due`.

        Returns whether a round is new, or now has all learners: the two times to copy it to a URL.
        """
        merge = max(self.merges.numbers())
        marks = {number: {"milestone": self.retention.is_milestone(number)} for number in due}
        is_news = False
        for number in sorted(self.retention.kept(marks)):
            is_news |= number not in self.labels() or len(due[number]) == len(self._passed)
            self.link(number, self.merges, merge, {"merge": merge, "learners": due[number]})
        self._prune()
        if merge:  # the first weights have no training in them, and take as much room as a round
            self.merges.discard(0)
        return is_news

    def restore_newest(self) -> None:
        """Replace the merges by the newest round's, if that is newer, as after a lost disk."""
        rounds, merges = self.offer(), self.merges.offer()
        if not rounds.numbers:
            return
        newest = rounds.numbers[-1]
        merge = self.labels()[newest]["merge"]
        if (rounds.generation, merge) <= (merges.generation, max(merges.numbers, default=-1)):
            return
        if not self.verify(newest):  # it may share its files with a merge that was damaged
            self.restore_newest()
            return
        self.merges.forget()
        marks = {"milestone": False, "generation": rounds.generation}
        self.merges.link(merge, self, newest, marks)

    def abandon(self, rollbacks: Sequence[Rollback]) -> None:
        """Also make the merge of the rollback's round the only one, unless that has been done."""
        super().abandon(rollbacks)
        merges = self.merges
        to = rollbacks[-1].to_round
        if merges.offer().generation < last_generation(rollbacks):
            self._passed.clear()
            self._due.clear()
            if self._fetch is not None and not self.verify(to):
                self._fetch(self._folder(to).name)
                self.damaged()  # it may have replaced one
            if self.verify(to):
                merges.link(self.labels()[to]["merge"], self, to, {"milestone": False})
        merges.abandon(rollbacks)
