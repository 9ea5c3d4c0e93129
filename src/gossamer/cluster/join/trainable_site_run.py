"""What the Trainer modules may ask of a run between sites, beyond `trainable_run`."""

from __future__ import annotations

import asyncio
from concurrent.futures import CancelledError
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, TypeGuard

from gossamer.cluster.join.loaders.equal_batches import batch_groups
from gossamer.cluster.join.loaders.rank_parts import collate_differently
from gossamer.cluster.join.loaders.user_loader import UserLoader
from gossamer.cluster.join.options import Options
from gossamer.cluster.join.ranks.site import Site
from gossamer.cluster.join.run import Run
from gossamer.cluster.join.site_run import SiteRun
from gossamer.cluster.join.state.parameters import UserParameters
from gossamer.cluster.join.trainable_run import TrainableRun
from gossamer.cluster.process.evaluation import DELIVERY_S
from gossamer.measure.pooled import Sums
from gossamer.membership.protocol import HeldOutLoss


def is_site(run: Run) -> TypeGuard[TrainableSiteRun]:
    """Return True if the run is distributed, and False if it trains alone."""
    return not run.is_alone


class TrainableSiteRun(SiteRun, TrainableRun):
    """The `TrainableRun` of a site. It is for the loop's thread, and all ranks make each call."""

    evaluations: tuple[HeldOutLoss, ...] = ()
    """Each of the Trainer's evaluations that has been pooled over the sites; equal on all ranks."""

    # ----------------------------------------------------------------------------- before the start

    @property
    def site(self) -> Site:
        """This process's place among the site's ranks."""
        return self._site

    @property
    def options(self) -> Options:
        """The arguments of `gm.join`."""
        return self._options

    @property
    def has_given_rounds(self) -> bool:
        """True if --rounds, and not the program, gives the run's length."""
        return self._has_given_rounds

    def saves_position_of(self, loader: object) -> bool:
        """Return whether `state=` has a loader's position."""
        return self._state.has_position_of(loader)

    def leave_unprepared(self, loader: object) -> None:
        """Note a loader that the run does not divide, as its size may weight this site."""
        self._unprepared = loader

    def group_ranks(self, loader: UserLoader) -> None:
        """Let `prepare` give equal batches to the ranks that get equal ones from a loader."""
        groups = batch_groups(loader, self._of_all_ranks)
        if len(set(groups)) >= self.num_data_ranks:
            return
        # Ranks that each collate their part of the same examples are left to `rank_parts`.
        if not collate_differently(loader, self._rank, self._of_all_ranks):
            self._batch_groups = groups

    def add_ema(self, average: object) -> None:
        """Register a Trainer's moving average of the weights."""
        self._ema.add_of_trainer(average)

    def hand_to_trainer(self, tokenizer: object, *, compares: bool) -> None:
        super().hand_to_trainer(tokenizer, compares=compares)
        self._compares_tokenizer = compares
        self._yields_to_rounds = True
        self._concludes = True

    # ------------------------------------------------------------------------------- while training

    @property
    def ranks_per_batch(self) -> int:
        """The ranks that work on one batch together."""
        return self._engine.setup.ranks_per_batch

    def describe_position(self) -> str:
        """Return the run's progress in words."""
        return self._position()

    def note_uncounted_step(self) -> None:
        """Note an optimizer step that is only a part of one of the run's steps."""
        self._is_at_boundary = False

    def expect_sparse_steps(self, optimizer_steps: int) -> None:
        """Tell the update guard that rounds may lack a gradient; see `Replica.sparse_steps`."""
        self._engine.replica.sparse_steps = optimizer_steps

    def long_step(self, work: str, at_most_s: float) -> AbstractContextManager[None]:
        """Return a context in which the other sites wait, and which counts as training time."""
        if self._process is None:
            return nullcontext()
        return self._process.progress.busy(work, at_most_s, "step")

    def shared_model(self) -> AbstractContextManager[None]:
        """Return the context of `TrainerRun.shared_model`."""
        return self._engine.queries.using_shared_model(is_at_boundary=self._is_at_boundary)

    def report_evaluation(self, rank_sums: Sums) -> None:
        """Give the run this rank's part of a Trainer's evaluation."""
        if not self._is_inside or (self.over and not self._engine.is_concluding):
            return
        if self._options.evaluate is None:  # whose results count otherwise
            self._send_evaluation(self._engine.queries.over_site(rank_sums))
            self._renew_held_out()
        if not self.over:
            self._renew_evaluations()

    def _send_evaluation(self, sums: Sums | None) -> None:
        process = self._process
        if process is None or not sums:
            return
        rounds = self.rounds_completed
        if self.over:
            report = process.measurements.report_last_evaluation(rounds, sums)
        else:
            is_own = process.measurements.evaluates_own_model(self._is_at_boundary)
            report = process.measurements.report_evaluation(
                rounds, self.steps_completed, sums, is_own=is_own
            )
        assert self._loop is not None
        # The network thread may have ended, which the next step reports.
        with suppress(RuntimeError, CancelledError, TimeoutError):
            asyncio.run_coroutine_threadsafe(report, self._loop).result(3 * DELIVERY_S)

    def _renew_evaluations(self) -> None:
        def read() -> dict[str, Any]:
            assert self._process is not None
            new = self._process.measurements.evaluator.pooled[len(self.evaluations) :]
            return {"new": [result.model_dump() for result in new]}

        new = self._site.broadcast(read)["new"]
        self.evaluations += tuple(HeldOutLoss(**fields) for fields in new)

    def can_end_within_round(self) -> bool:
        """Return whether a Trainer that stops now, after `end_early`, gets the final model."""
        if self._has_given_rounds or self.tokens is not None or not self.has_trained:
            return False
        is_cut_off = self._process is not None and not self._process.member.client.connected
        return not self._site.sum([is_cut_off])[0]

    # ----------------------------------------------------------------------------------- at the end

    @property
    def weights(self) -> UserParameters:
        """The program's trained parameters, and the run's copy of them."""
        return self._engine.values

    @property
    def has_trained(self) -> bool:
        """True if this process has done a step."""
        return self._engine.steps_here > 0

    def reach_end(self) -> bool:
        """Finish the round of a Trainer that has stopped; return whether there is a final model."""
        if not (self.over or self._has_given_rounds):
            self._complete_round()
        return self._summary() is not None

    def name_best_metric(self, metric: tuple[str, int]) -> None:
        """Name the metric of `offer_weights`, with the sign that turns it into a score."""
        self._best_metric = metric

    def offer_weights(self, score: float) -> None:
        """Offer the model's present weights as the run's; those with the lowest score win."""
        self._conclude(score)

    def leave_at_once(self) -> None:
        """Leave without finishing the round."""
        self._leave()
