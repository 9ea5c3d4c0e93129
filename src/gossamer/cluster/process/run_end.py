"""The delivery of a worker's result files, and errors for processes that have missed the end."""

from contextlib import aclosing
from pathlib import Path
from typing import Any

from gossamer.cluster.bucket.remote import UrlCopy
from gossamer.cluster.coordinator import client
from gossamer.cluster.coordinator.collector import SiteHello
from gossamer.cluster.job import Work
from gossamer.cluster.model.results import read_summary, write_summary
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.process.delivery import LateDelivery, ModelDelivery, report_undelivered
from gossamer.core.files.run_files import MODEL, worker_name
from gossamer.errors import RunFailed, TooLate
from gossamer.runtime.membership.protocol import Peer, View
from gossamer.runtime.message_base import Role


def finished_workers(view: View) -> list[Peer]:
    """Return the workers that have finished with the final model, without those that came late."""
    late = {entry.worker for entry in view.entries if entry.start == "over"}
    done = [peer for peer in view.peers if peer.phase == "finished" and peer.worker not in late]
    return [peer for peer in done if peer.role == "worker"]


def too_late(view: View, job: Work, role: Role, root: Path | None) -> TooLate:
    """Return the error for a process that joins after the run's end, with the model's path."""
    workers = finished_workers(view)
    paths = (f"{worker_name(p.worker)}/{job.result} (at {p.address})" for p in workers[:8])
    at_sites = " or ".join(paths) or f"worker-NNN/{job.result}"
    where = (
        f"the finished sites' folders, as {at_sites}. `gossamer launch` also writes it to {MODEL}/ "
        f"in the run's folder, and so does the coordinator's `gossamer start` if it is delivered"
    )
    if root is not None and (root / job.result).exists():
        rounds = read_summary(root).get("rounds_completed")  # it may be of an earlier end
        where = str(root / job.result) if rounds == job.training.rounds else where
    return TooLate(
        f"the run has ended, and this {role} came too late to take part: it holds no "
        f"result. The trained model is in {where}"
    )


def left_alone(job: Work, role: Role) -> RunFailed:
    """Return the error for an evicted process that cannot rejoin, as all its peers have exited.

    The peers may have finished the run, which a coordinator that has lost its database cannot know.
    """
    return RunFailed(
        f"the others evicted this {role}, and have all ended since; nobody has come for "
        f"{client.AWAY_PATIENCE_S:g} s. If they have finished, the trained model is in their "
        f"worker-NNN/{job.result}, and there is nothing left to do here; otherwise "
        f"start them again, and then this {role}"
    )


class Results:
    """Reads the final results in a worker's folder, and delivers its model to the coordinator."""

    def __init__(self, root: Path | None = None, copies: UrlCopy | None = None) -> None:
        self._root = root
        self._copies = copies
        self._delivery: ModelDelivery | None = None
        self._link: ProcessLink | None = None
        self.late_delivery: LateDelivery | None = None
        """Set by `deliver` if the coordinator waits for the program's end, which must end it."""

    @property
    def root(self) -> Path | None:
        """The worker's folder, if it has one."""
        return self._root

    def write_summary(self, summary: dict[str, Any]) -> None:
        """Write the summary, which completes the results, and start their upload."""
        if self._root is not None:
            write_summary(self._root, summary)
        if self._copies is not None:
            self._copies.push()

    def serve(self, link: ProcessLink, need_bytes: int) -> None:
        """Start serving the folder's model files to the coordinator, until `deliver` ends that."""
        if self._delivery is None and self._root:
            url = (
                "" if self._copies is None else self._copies.url.replace(f"/{self._root.name}", "")
            )
            hello = SiteHello(need_bytes=need_bytes, url=url)
            self._delivery = ModelDelivery(self._root, link, hello)
            self._link = link

    async def deliver(
        self, summary: dict[str, Any] | None, *, is_drained: bool, may_revise: bool = False
    ) -> None:
        """Wait for the coordinator to fetch this worker's model, and then stop serving its files.

        It waits if the run has finished (`summary`) or the coordinator has stopped the worker
        (`is_drained`), but not after a signal. A final model that has not reached the coordinator
        or the URL is reported by `report_undelivered`.

        Args:
            may_revise: the worker's program may yet change the final model.
        """
        delivery, self._delivery = self._delivery, None
        is_copied = bool(self._copies and self._copies.is_complete)
        failure = ""
        if delivery is not None:
            comes_again = may_revise and delivery.is_wanted and not is_copied
            async with aclosing(delivery):
                if summary is not None or is_drained:
                    failure = await delivery.finish(is_copied=is_copied, may_revise=comes_again)
            if comes_again and not failure:
                assert self._root is not None and self._link is not None
                self.late_delivery = LateDelivery(self._root, self._link)
        if summary is None or summary.get("failure"):
            return
        if failure or (self._copies is not None and not is_copied):
            place = "the coordinator" if self._copies is None else self._copies.url
            report_undelivered(
                f"training has finished, but the model has not reached {place}; keep "
                f"{self._root}, from which `gossamer export` writes it"
            )

    def take_late_delivery(self) -> LateDelivery | None:
        """Return, once, the coordinator's wait for the program's end; the caller must end it."""
        delivery = self.late_delivery
        self.late_delivery = None
        return delivery

    def has_succeeded(self, run_id: str | None, rounds: int) -> bool:
        """Return whether this worker has finished that run before, without a failure."""
        summary = {} if self._root is None else read_summary(self._root)
        is_same_end = (summary.get("run_id"), summary.get("rounds_completed")) == (run_id, rounds)
        return is_same_end and not summary.get("failure")
