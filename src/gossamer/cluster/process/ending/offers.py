"""The checkpoints from which a worker offers to resume, which may reopen the run's last round.

A checkpoint of the last round does not prove that the run's data were trained.
Without a coordinator a site trains only its own share, and still counts its rounds to the end. So a
worker whose last checkpoint may lack data does not offer it as the run's end. The last round is
then *reopened*, and the sites train whatever none of them has.

An asynchronous site's rounds have no fixed length, so it offers that checkpoint as the last round's
beginning, and loses nothing. A synchronous site offers its earlier checkpoints.
"""

from collections.abc import Mapping
from typing import Any

from gossamer.cluster.checkpoints.checkpoint import ORDER, Snapshot
from gossamer.cluster.job import Work
from gossamer.cluster.process.ending.delivery import Results
from gossamer.cluster.process.saving.folder import ProcessFolder
from gossamer.cluster.process.saving.saver import finish_last_checkpoints
from gossamer.decoupled.token_budget import ROUND_UNITS
from gossamer.methods.base import Method
from gossamer.runtime.membership.lineage import INTERIM
from gossamer.runtime.membership.protocol import Status
from gossamer.runtime.membership.records import Offer
from gossamer.runtime.order.account import undone_in
from gossamer.training.settings import Training


def reopening_offer(
    labels: Mapping[int, Mapping[str, Any]], method: Method, training: Training
) -> Offer | None:
    """Return the offer that reopens the last round; None if that is needless or impossible.

    Args:
        labels: the metadata of a worker's checkpoints, by round.
    """
    offer = Offer.of(labels)
    last = training.rounds
    if offer.numbers[-1:] != (last,) or not _may_lack_data(labels[last], training):
        return None
    earlier = offer.numbers[:-1]
    if method.is_asynchronous(training.workers):
        return offer._replace(numbers=tuple(sorted({*earlier, last - 1})))
    if method.num_syncers or not earlier:  # syncers would not go back with their workers
        return None
    return offer._replace(numbers=earlier)


def _may_lack_data(label: Mapping[str, Any], training: Training) -> bool:
    """Return whether a last checkpoint fails to show that all planned data are in the model."""
    if label.get(INTERIM):
        return True
    counted = label["state"].get("trained", 0)  # by the syncers; see `token_budget`
    if training.tokens is not None and "trained" in label["state"]:
        return bool(counted < training.tokens)
    order = (label.get("schedule") or {}).get(ORDER)
    if order:
        return bool(undone_in(order, label["steps_completed"]))
    return bool(0 < counted < training.workers * training.rounds * ROUND_UNITS)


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
        """Return the checkpoints if they reopen the last round; see `reopening_offer`.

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
