"""What a Trainer needs of a run between sites, beyond the calls of a program's own loop."""

from contextlib import AbstractContextManager, nullcontext
from typing import Any, TypeGuard

from gossamer.cluster.process.evaluation import DELIVERY_S
from gossamer.cluster.process.member import finished_workers
from gossamer.cluster.process.worker import WorkerProcess
from gossamer.program.run import Run
from gossamer.program.site.site_run import SiteRun
from gossamer.program.state.parameters import UserParameters
from gossamer.runtime.measure.pooled import Sums
from gossamer.runtime.membership.protocol import HeldOutLoss


def is_site(run: Run) -> TypeGuard[SiteRun]:
    """Return True if the run is distributed, and False if it trains alone."""
    return not run.is_alone


class TrainerSite:
    """A Trainer's access to its site's engine and worker.

    It is for the loop's thread, and all ranks make each call.

    Attributes:
        evaluations: those of the Trainer that have been pooled over the sites; equal on all ranks.
    """

    def __init__(self, run: SiteRun) -> None:
        self._run = run
        self.evaluations: tuple[HeldOutLoss, ...] = ()

    @property
    def _process(self) -> WorkerProcess | None:
        return self._run.network.process

    def earlier_site(self) -> int | None:
        """Return the run's first site, unless it is this one. Only rank 0 knows, and need call."""
        process = self._process
        if process is None:
            return None
        if process.summary is None:
            view = process.member.view()
            finished = [peer.worker for peer in finished_workers(view)]
            first = min([*finished, *view.running_workers()], default=process.worker)
        else:
            first = process.first_site
        return None if first == process.worker else first

    # ------------------------------------------------------------------------------- while training

    @property
    def ranks_per_batch(self) -> int:
        """The ranks that work on one batch together."""
        return self._run.engine.setup.ranks_per_batch

    def note_uncounted_step(self) -> None:
        """Note an optimizer step that is only a part of one of the run's steps."""
        self._run.is_at_boundary = False

    def expect_sparse_steps(self, optimizer_steps: int) -> None:
        """Tell the update guard that rounds may lack a gradient; see `Replica.sparse_steps`."""
        self._run.engine.replica.sparse_steps = optimizer_steps

    def long_step(self, work: str, at_most_s: float) -> AbstractContextManager[None]:
        """Return a context in which the other sites wait, and which counts as training time."""
        if self._process is None:
            return nullcontext()
        return self._process.progress.busy(work, at_most_s, "step")

    def shared_model(self) -> AbstractContextManager[None]:
        """Return the context of `TrainerRun.shared_model`."""
        return self._run.engine.queries.using_shared_model(is_at_boundary=self._run.is_at_boundary)

    def report_evaluation(self, rank_sums: Sums) -> None:
        """Give the run this rank's part of a Trainer's evaluation."""
        if not self._run.is_inside or (self._run.over and not self._run.engine.is_concluding):
            return
        if self._run.options.evaluate is None:  # whose results count otherwise
            self._send_evaluation(self._run.engine.queries.over_site(rank_sums))
            self._run.held_out_copy.renew()
        if not self._run.over:
            self._renew_evaluations()

    def _send_evaluation(self, sums: Sums | None) -> None:
        process = self._process
        if process is None or not sums:
            return
        rounds = self._run.rounds_completed
        if self._run.over:
            report = process.measurements.report_last_evaluation(rounds, sums)
        else:
            is_own = process.measurements.evaluates_own_model(self._run.is_at_boundary)
            if self._run.engine.queries.merged.share is not None:
                is_own = False
            report = process.measurements.report_evaluation(
                rounds, self._run.steps_completed, sums, is_own=is_own
            )
        self._run.network.wait_for(report, 3 * DELIVERY_S)

    def _renew_evaluations(self) -> None:
        def read() -> dict[str, Any]:
            assert self._process is not None
            new = self._process.measurements.evaluator.pooled[len(self.evaluations) :]
            return {"new": [result.model_dump() for result in new]}

        new = self._run.site.broadcast(read)["new"]
        self.evaluations += tuple(HeldOutLoss(**fields) for fields in new)

    def can_end_within_round(self) -> bool:
        """Return whether a Trainer that stops now, after `end_early`, gets the final model."""
        if self._run.sites.has_given_rounds or self._run.tokens is not None or not self.has_trained:
            return False
        is_cut_off = self._process is not None and not self._process.member.client.connected
        return not self._run.site.sum([is_cut_off])[0]

    # ----------------------------------------------------------------------------------- at the end

    @property
    def weights(self) -> UserParameters:
        """The program's trained parameters, and the run's copy of them."""
        return self._run.engine.values

    @property
    def has_trained(self) -> bool:
        """True if this process has done a step."""
        return self._run.engine.steps_here > 0

    def reach_end(self) -> bool:
        """Finish the round of a Trainer that has stopped; return whether there is a final model."""
        if not (self._run.over or self._run.sites.has_given_rounds):
            self._run.complete_round()
        return self._run.has_summary

    def name_best_metric(self, metric: tuple[str, int]) -> None:
        """Name the metric of `offer_weights`, with the sign that turns it into a score."""
        self._run.best_metric = metric

    def offer_weights(self, score: float) -> None:
        """Offer the model's present weights as the run's; those with the lowest score win."""
        self._run.conclude(score)
