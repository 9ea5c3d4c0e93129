"""A syncer's copies at a URL: the merges that it keeps by rounds, and its last one when it ends.

Merges follow each other within steps, so copying each would fill the link for the whole run.
"""

from collections.abc import Sequence

from gossamer.cluster.storage.checkpoint import SyncerCheckpoints
from gossamer.cluster.storage.home import Home
from gossamer.cluster.storage.remote import UrlCopy
from gossamer.cluster.storage.syncer_rounds import SyncerRounds
from gossamer.runtime.membership.lineage import Retention
from gossamer.runtime.membership.protocol import Rollback


class SyncerCopies:
    """Adds the last merge to `of_rounds`, the copy of the folder. The two never work at once."""

    def __init__(self, home: Home, rounds: SyncerRounds, of_rounds: UrlCopy) -> None:
        self._rounds = rounds
        self._of_rounds = of_rounds
        self._of_merges = UrlCopy(
            home, stem=SyncerCheckpoints.stem, other_files=False, claim=of_rounds.claim
        )
        self._of_merges.retention = Retention(1)

    def bring_back(self, *, others_train: bool) -> None:
        """Fetch the URL's newest merge, if the folder's is older; see `UrlCopy.bring_back`."""
        merges = self._rounds.merges
        is_needed = not others_train and not merges.numbers()
        self._of_rounds.bring_back(is_needed=is_needed, damaged=self._rounds.damaged())
        self._of_merges.bring_back(is_needed=is_needed, damaged=merges.damaged())
        self._rounds.restore_newest()

    async def finish(self, rollbacks: Sequence[Rollback]) -> None:
        """Copy what is left, and wait for it; `rollbacks` have led to the syncer's generation."""
        self._of_rounds.push()
        await self._of_rounds.settle()
        # A merge's number is no round: all from before a rollback are abandoned.
        self._of_merges.abandon([back.model_copy(update={"to_round": 0}) for back in rollbacks])
        await self._of_merges.settle()
