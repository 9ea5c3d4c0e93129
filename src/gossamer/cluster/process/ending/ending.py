"""A worker's ending: from its last round to the model and the summary in its folder.

`Ending.run` has the steps in their order, and `Ending._failure` says whether the result is sound.
A recipe's worker only writes its own weights, which a launcher or an export averages. Programs
continue with the model, so their workers agree on one. `worker-NNN/model` has the last of:

1. the *final average* of the sites' weights, within their loops' bounds, with new statistics;
2. the Trainers' best checkpoint, or the mean of the weights that their last hooks have set;
3. at the first site, weights that its program keeps with `run.keep_model()`, after this ending.

From there `launch.results` writes the user's `model/`.

All sites, and all ranks of a site, take the steps in the same order, as most are collective.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from gossamer.cluster.checkpoints.disk_keeper import DiskKeeper, NeedsTurn
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.model.results import (
    has_final,
    read_final,
    read_summary,
    saved_parameters,
    write_final,
    write_final_beside_model,
)
from gossamer.cluster.process.data.data_order import DataOrder
from gossamer.cluster.process.ending import late_sites
from gossamer.cluster.process.ending.delivery import Results
from gossamer.cluster.process.ending.final_exchanges import FinalExchanges
from gossamer.cluster.process.ending.offers import CheckpointOffers
from gossamer.cluster.process.ending.stranding import unless_stranded
from gossamer.cluster.process.evaluation import EVALUATION_S, Evaluator
from gossamer.cluster.process.member import Member, ends_with_average
from gossamer.cluster.process.program_hooks import ProgramHooks
from gossamer.cluster.process.saving.save_turns import await_turn_for_model
from gossamer.cluster.process.saving.saver import Saver
from gossamer.cluster.record.journal import Journal
from gossamer.comm.context import MethodState
from gossamer.comm.state import shared_tensors
from gossamer.core.files.checkpoint_folders import remove
from gossamer.core.files.run_files import (
    CHANGED_BY_HOOKS,
    FINAL,
    PROGRAM_MODEL,
    REVISED,
    UNREVISED_MODEL,
    round_name,
)
from gossamer.notices import notify
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.ending.best_model import Bases, SavedBest
from gossamer.runtime.ending.model_agreement import agree_on_model
from gossamer.runtime.guard.history import UpdateHistory
from gossamer.runtime.membership.protocol import Entry
from gossamer.runtime.transfer.donor import digest
from gossamer.stored.runs import is_of_final_average
from gossamer.training.replica import Replica

_WRITING = "writing its results"


@dataclass(eq=False, kw_only=True)
class Ending:
    """The end of one run of a worker's method. A worker that joins again gets a new one."""

    member: Member
    entry: Entry
    ctx: WorkerContext
    state: MethodState
    program: ProgramHooks
    order: DataOrder | None
    evaluator: Evaluator
    results: Results
    saver: Saver | None
    offers: CheckpointOffers
    journal: Journal | None
    disk: DiskKeeper | None = None
    defers_checkpoint: bool = False  # the last one follows the model; see `LastCheckpoint`
    _has_changed_model: bool = False  # since the last checkpoint
    _training_failure: str | None = None
    _data_failure: str | None = None
    _best_failure: str | None = None
    _projected: Sequence[str] = ()  # the parameters that the program's loop projects
    _saved_average: Path | None = None  # of an earlier process that has finished
    _has_checked_data: bool = False  # an earlier process has, and its verdict stands

    async def run(self, training_failure: str | None, commit: Callable[[], None]) -> dict[str, Any]:
        """Make the run's final model, write it, and return the worker's summary.

        The process then reports its end, closes its connections, and delivers the files
        (`Results.deliver`), as it does after a stop.

        Args:
            training_failure: why `gossamer.runtime.worker` has found the training spoilt; with the
                default method, mostly that merges have stopped (`MergeWatch`).
            commit: ends the worker's training for good. Until then, `OutOfSync` lets it join again.
        """
        self._training_failure = training_failure
        has_trainer = self.program.await_conclusion is not None
        if self.member.job.shares_final_model:
            await self._average()
            await self._check_data()
            await self._restore_bounds()
            if not has_trainer:
                await self._serve_late_sites()
        commit()
        earlier_best = self._earlier_best()
        summary = await self._write()
        # A Trainer now evaluates the final model, and may prefer one of its checkpoints.
        if has_trainer and (self._has_only_diverged() or not summary["failure"]):
            summary.update(earlier_best)
            await self._choose_best(summary)
            self._excuse_divergence(summary)
            await self._rewrite_summary(summary)
            await self._serve_late_sites()
        return summary

    def _failure(self) -> str | None:
        """Return why this worker's model is spoilt; None if it is sound."""
        return (
            self._training_failure  # too many steps had no exchange, or the loss has diverged
            or self._data_failure  # some of the run's examples were never trained
            or self._best_failure  # a Trainer's best checkpoint is gone
            or self._lost_data()  # a site with data of its own is gone
            or self._earlier_failure()  # one of these, before this worker's restart
        )

    def prepare(self) -> None:
        """Before training, keep an earlier result of this same end, and remove one of another."""
        member = self.member
        if member.job.shares_final_model and self.state.rounds_completed >= member.last_round:
            self._has_checked_data = self.offers.is_end_settled(member.job)
            self._saved_average = self._earlier_average()
        if self._root is not None and self._saved_average is None:
            (self._root / FINAL).unlink(missing_ok=True)

    # ---------------------------------------------------------------------------------------- steps

    async def _average(self) -> None:
        """Give this worker the average of the sites' weights, if they differ, and evaluate it."""
        member = self.member
        if self._saved_average is not None:
            load = partial(read_final, self._saved_average, self.ctx.replica)
            await member.in_thread("loading the final average", load)
        elif self._is_averaged:
            await self._with_all_sites(self._agree())
            await member.settle()
            await member.unless_evicted(self.evaluator.evaluate(member.last_round, is_own=False))
        await self.evaluator.await_pooled()

    async def _agree(self) -> None:
        exchanges = self._exchanges()
        async with exchanges.after_last_round():
            workers = await agree_on_model(
                self.ctx,
                self.member.job.method,
                self.state,
                view=self.member.view,
                still_training=exchanges.still_training,
                is_spoilt=bool(self._training_failure),
            )
        if self.program.position is not None:
            self.program.position.note_final_average(has_own_work=self.member.worker in workers)
        exchanges.warn_of_missing(workers)

    async def _check_data(self) -> None:
        """Fail if the model lacks examples; raise `OutOfSync` if they can be trained yet."""
        if self.order is not None and not self._has_checked_data:
            unwritten = None if self.saver is None else self.saver.last
            reopening = partial(self.offers.reopening, self.member.job, unwritten)
            self._data_failure = await self.order.check_end(reopening)

    async def _restore_bounds(self) -> None:
        """Apply the loops' clamps and masks to the final model, and renew its statistics."""
        in_thread = self.member.in_thread

        async def restore() -> None:
            projected, masks = await in_thread(
                "reading its pruning masks", self.program.read_bounds
            )
            self._projected = projected
            project = partial(in_thread, "projecting the final model", self.program.project)
            has_statistics = self.program.renew_statistics is not None
            keep_bounds = self._exchanges().keep_bounds
            if await keep_bounds(projected, project, masks, has_statistics=has_statistics):
                await self._renew_statistics(after_best=False)
                await self.member.settle()
                self._has_changed_model = True

        await self._with_all_sites(restore())

    async def _renew_statistics(self, *, after_best: bool) -> None:
        """Fit batch normalisation to weights that no site has trained, on each site's batches."""
        if (renew := self.program.renew_statistics) is None:
            return
        has_renewed = await self.member.in_thread("renewing its running statistics", renew)
        await self._exchanges().average_statistics(has_renewed=has_renewed, after_best=after_best)

    async def _serve_late_sites(self) -> None:
        """Send a sound model to the sites that still wait to join."""
        if not self._failure():
            await late_sites.hand_out(self.member, self.ctx, self.state)

    async def _write(self) -> dict[str, Any]:
        """Write the model and the summary to the worker's folder, and return the summary."""
        return await self._write_result(self._write_files)

    async def _choose_best(self, summary: dict[str, Any]) -> None:
        """Wait for the Trainer's end, and share the model that it offers, if any."""
        member = self.member
        assert self.program.await_conclusion is not None
        with member.progress.busy(
            "the Trainer's last evaluation and save", EVALUATION_S, "epoch work"
        ):
            score = await asyncio.to_thread(self.program.await_conclusion, summary)
            member.progress.count()
        if score is not None:
            await self._with_all_sites(self._share_best(score, summary))
        if "best" in summary:
            name, sign = self.program.best_metric() or ("score", 1)
            value = f"{sign * summary['best']['score']:.4g}"
            if len(summary["best"]["workers"]) > 1:  # a mean of scores is not that of their mean
                value = "is in each Trainer's log"
            member.client.best_score = f"{name:.80} {value}"

    async def _share_best(self, score: float, summary: dict[str, Any]) -> None:
        """Make the best-scoring of the sites' models the run's result, and write it.

        Without a best-model metric, the result is the mean of the sites' models.
        """
        averages = self.program.best_metric() is None
        bases = await self.member.in_thread("opening its final model", self._bases)
        best, lost = await self._exchanges().choose_best(
            score, self.program.best_history(), bases, self.member.settle, averages=averages
        )
        if lost is not None and "best" not in summary:  # or an earlier process has chosen it
            self._best_failure = self._describe_lost(lost, has_other=best is not None)
            summary["failure"] = self._failure()
        if best is None:
            return
        if averages or len(best.workers) > 1:
            await self._renew_statistics(after_best=True)
            await self.member.settle()
        self._has_changed_model = True
        summary.update(await self._write())
        summary.update({CHANGED_BY_HOOKS: True} if averages else {"best": best._asdict()})

    def _describe_lost(self, lost: SavedBest, *, has_other: bool) -> str:
        name, sign = self.program.best_metric() or ("score", 1)
        return (
            f"no site could offer the best checkpoint, of step {lost.step} with {name:.80} "
            f"{sign * lost.score:.4g}, so the run's model is "
            f"{'a worse checkpoint' if has_other else 'the last one'}. If the Trainer's files of "
            f"that step still exist, load those"
        )

    def _excuse_divergence(self, summary: dict[str, Any]) -> None:
        """Count the result as sound despite a divergence, if the best model beats the start."""
        if "best" not in summary or not self._has_only_diverged():
            return
        history = UpdateHistory(**self.ctx.replica.update_history)
        limit = history.first_loss or 0.0
        losses = (result.value("loss") for result in self.member.client.held_out)
        if any(loss is not None and loss <= limit for loss in losses):
            self._training_failure = None
            summary["failure"] = self._failure()
            notify(
                "best_before_divergence",
                f"this site has diverged: {history.divergence}. The run's model is the best "
                f"checkpoint from before that; to train further, lower the learning rate",
            )

    def _has_only_diverged(self) -> bool:
        divergence = self.ctx.replica.update_history.get("divergence")
        return divergence is not None and divergence in (self._training_failure or "")

    async def _rewrite_summary(self, summary: dict[str, Any]) -> None:
        """Write the summary again, with the Trainers' last evaluation."""
        await self.evaluator.await_pooled()
        summary.update(self._held_out())
        try:
            await self.member.in_thread(_WRITING, self.results.write_summary, summary)
        except OSError as error:
            notify("summary_not_written", f"{error}; it lacks the last evaluation")

    # -------------------------------------------------------------------------------------- helpers

    @property
    def _root(self) -> Path | None:
        return self.results.root

    @property
    def _is_averaged(self) -> bool:
        return ends_with_average(self.member.job, self.ctx.replica)

    async def _write_result[T](self, write: Callable[[], T]) -> T:
        """Write files of the result into their reserved room. Raises `DiskFull`."""

        def in_room(*, has_turn: bool) -> T:
            if self.disk is None:
                return write()
            with self.disk.writing_result(has_turn=has_turn) as attempt:
                return attempt(write)

        if self.saver is not None and self.saver.saved_round:
            with suppress(NeedsTurn):
                return await self.member.in_thread(_WRITING, partial(in_room, has_turn=False))
            await await_turn_for_model(self.member, self.saver.saved_round, self.saver.cost_s)
        return await self.member.in_thread(_WRITING, partial(in_room, has_turn=True))

    def _exchanges(self) -> FinalExchanges:
        return FinalExchanges(self.member, self.ctx, self._root)

    async def _with_all_sites(self, exchange: Coroutine[Any, Any, None]) -> None:
        """Run work that needs all sites. Raises `RunFailed` if it is stuck."""
        async with unless_stranded(self.member, self.saver):
            await self.member.unless_evicted(exchange)

    def _bases(self) -> Bases:
        """Return the final model on disk, without the parameters whose bounds bear no rounding."""
        if self._root is None:
            return {}
        path = self._root / FINAL
        if not path.exists():
            path = self._root / round_name(self.state.rounds_completed) / WorkerCheckpoints.file
        saved = saved_parameters(path, self.ctx.replica)
        return {name: read for name, read in saved.items() if name not in self._projected}

    def _write_files(self) -> dict[str, Any]:
        summary = self._summary()
        if self._was_revised():
            summary[REVISED] = True
        elif self._root is not None:
            self._write_model(self._root)
        self.results.write_summary(summary)
        return summary

    def _write_model(self, root: Path) -> None:
        """Write the model, and for a program what its restart and late sites load it from."""
        job = self.member.job
        replica = self.ctx.replica
        remove(root / UNREVISED_MODEL)
        anchored = job.method.anchored(self.state, replica.layout, job.training.workers)
        job.write_model(root, replica, anchored)
        if self.defers_checkpoint:
            write_final_beside_model(root, replica)
        elif self._is_averaged or self._has_changed_model:  # or the last checkpoint has the model
            write_final(root, replica)

    def _summary(self) -> dict[str, Any]:
        member = self.member
        progress = member.progress
        loss = progress.loss
        if loss is None and self.journal is not None:  # it did no round itself
            loss = self.journal.earlier_loss
        summary: dict[str, Any] = {
            "schema_version": 1,
            "worker": member.worker,
            "run_id": member.run_id,
            "generation": self.entry.generation,
            "left_out": list(self.ctx.left_out),
            "method": member.job.method.name,
            "rounds_completed": progress.rounds_completed,
            "train_loss": loss,
            "utilization": progress.utilization(),
            "goodput": member.goodput(),
        }
        if shares := member.view().data_weights:
            summary["data_weights"] = list(shares)
        summary.update(progress.totals())
        summary.update(progress.of_failures())
        summary["failure"] = self._failure()
        summary["digest"] = state_digest(self.ctx.replica, self.state)
        summary.update(self._held_out())
        return summary

    def _held_out(self) -> dict[str, Any]:
        """Return the summary's entry for the newest pooled evaluation, if there is one."""
        pooled = self.member.client.held_out
        return {"held_out": pooled[-1].model_dump(exclude={"sites"})} if pooled else {}

    def _lost_data(self) -> str:
        """Return the failure message about absent sites whose own data the final model lacks.

        It is empty if there are none, or if they can still return.
        """
        view = self.member.view()
        ends_apart = self.member.job.method.num_syncers and not self._is_averaged
        if ends_apart and len(view.running_workers()) > 1:
            return ""
        return view.lost_data

    # ------------------------------------------------------ a worker that restarts after finishing

    def _earlier_summary(self) -> dict[str, Any]:
        return {} if self._root is None else read_summary(self._root)

    def _earlier_failure(self) -> str | None:
        if self.entry.round < self.member.last_round:
            return None
        earlier = self._earlier_summary()
        return earlier.get("failure") if earlier.get("run_id") == self.member.run_id else None

    def _earlier_average(self) -> Path | None:
        """Return the file with the final average of this same end, if there is one."""
        rounds = self.state.rounds_completed
        if self._root is None or rounds < self.member.last_round:
            return None
        earlier = self._earlier_summary()
        if not is_of_final_average(earlier):
            return None
        path = self._root / FINAL
        is_same_run = earlier.get("run_id") == self.member.run_id
        is_same_round = earlier.get("rounds_completed") == rounds
        return path if is_same_run and is_same_round and has_final(self._root) else None

    def _earlier_best(self) -> dict[str, Any]:
        """Return the summary's entry for the best model, if an earlier process has chosen it."""
        earlier = self._earlier_summary() if self._earlier_average() else {}
        return {key: earlier[key] for key in ("best", CHANGED_BY_HOOKS) if key in earlier}

    def _was_revised(self) -> bool:
        if self._root is None or not (self._root / PROGRAM_MODEL).is_dir():
            return False
        earlier = self._earlier_summary()
        is_same_end = earlier.get("rounds_completed") == self.entry.round == self.member.last_round
        return REVISED in earlier and is_same_end


def state_digest(replica: Replica, state: MethodState) -> str | None:
    """Return a checksum of the parameters and the method's shared state, to compare workers."""
    return digest([replica.parameters, *shared_tensors(state).values()])
