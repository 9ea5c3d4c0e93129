"""The checkpoints from which a worker offers to resume."""

from gossamer.cluster.checkpoints.checkpoint import Snapshot
from gossamer.cluster.job import Work
from gossamer.cluster.process.folder import ProcessFolder
from gossamer.cluster.process.last_checkpoint import finish_last_checkpoints
from gossamer.cluster.process.last_round import reopening_offer
from gossamer.cluster.process.run_end import Results
from gossamer.runtime.membership.protocol import (
    Status,
)
from gossamer.runtime.membership.records import Offer


class CheckpointOffers:
    """Lists a worker's sound checkpoints for the coordinator.

    Args:
        status: of the run, when this process came.
    """

    def __init__(self, folder: ProcessFolder, results: Results, status: Status) -> None:
        self._folder = folder
        self._results = results
        self._status = status

    def offer(self) -> Offer:
        """Return all sound checkpoints, after fetching from the URL those that may be needed."""
        checkpoints = self._folder.checkpoints
        if checkpoints is None:
            return Offer()
        finish_last_checkpoints(checkpoints.root)  # of this program's run before
        checkpoints.sweep()
        if self._folder.copies is not None:
            others_train = self._status.phase == "running"
            self._folder.copies.bring_back(
                is_needed=not others_train, damaged=checkpoints.damaged()
            )
        return checkpoints.offer()

    def reopening(self, job: Work, unwritten: Snapshot | None = None) -> Offer | None:
        """Return the checkpoints if they reopen the last round; see `last_round`.

        Args:
            unwritten: a further one, which is written before the worker joins again.
        """
        checkpoints = self._folder.checkpoints
        if checkpoints is None or self.is_end_settled(job):
            return None
        labels = checkpoints.labels()
        if unwritten is not None:
            labels[unwritten.number] = checkpoints.labelled(unwritten)
        return reopening_offer(labels, job.method, job.training)

    def is_end_settled(self, job: Work) -> bool:
        """Return whether the run had finished before this process came, so its verdict stands."""
        if self._status.phase == "ended":
            return True
        return self._results.has_succeeded(self._status.run_id, job.training.rounds)
