"""A worker's progress, as the coordinator and the console are told it."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from gossamer.cluster.job import StatefulEngine
from gossamer.cluster.process.ending.early_ending import EarlyEnding
from gossamer.cluster.process.member import Member
from gossamer.cluster.process.reports.peer_logs import RateLog
from gossamer.cluster.process.saving.checkpointer import Checkpointer
from gossamer.cluster.process.saving.shutdown import Shutdown
from gossamer.cluster.progress_lines import ProgressPoint
from gossamer.cluster.record.journal import Journal
from gossamer.core.metrics import EFFECTIVE_STEPS
from gossamer.notices import notify
from gossamer.runtime.membership.protocol import PEERS_SHOWN, Busy, ProgressReport, UsedRate
from gossamer.runtime.performance.costs import Workload
from gossamer.runtime.performance.goodput import Effort
from gossamer.runtime.performance.remedies import setup_of
from gossamer.runtime.performance.workload import model_size


@dataclass(eq=False, kw_only=True)
class Reporter:
    """Builds one worker's progress reports, and shows the advice that comes in reply."""

    member: Callable[[], Member]
    shutdown: Shutdown
    early_end: EarlyEnding
    checkpointer: Checkpointer
    used_rates: Callable[[], tuple[UsedRate, ...]]
    platform: str
    gpus: str
    gpu_id: str
    boundary_step: int = 0  # steps completed at the last boundary
    _first_step: int | None = None  # see `Effort`
    _step_offset: int | None = None
    _held_out: float | None = None  # the newest loss
    _held_out_round: int = 0
    _advised: set[str] = field(default_factory=set)

    def start_training(self, step: int, step_offset: int) -> None:
        """Note the step from which the worker trains, after each of its entries."""
        if self._first_step is None:
            self._first_step = step
        self._step_offset = step_offset

    def note_held_out(self, index: int, loss: float) -> None:
        """Note the held-out loss of a round, for the console."""
        self._held_out = loss
        self._held_out_round = index

    def report(
        self, busy: Busy | None, effort: Effort | None, rates: RateLog, journal: Journal | None
    ) -> ProgressReport:
        """Return the next report for the coordinator."""
        member = self.member()
        progress = member.progress
        saves_if_signalled = self.shutdown.handles_signals and self.shutdown.is_unsaved
        return ProgressReport(
            round_started=progress.round_started,
            rounds_completed=progress.rounds_completed,
            progress=progress.counter,
            busy=busy,
            starting=progress.starting,
            **self.early_end.for_report(),
            **progress.of_waiting(),
            **progress.of_failures(),
            unreached=member.transport.unreached,
            saves_at_signal=self.shutdown.saves_and_ends or saves_if_signalled,
            ends_at_signal=self.shutdown.saves_and_ends,
            loss=progress.recent_loss.mean(),
            step=0 if progress.starting else member.replica().steps_completed,
            steps_here=self._steps_here(),
            effective_inner_steps=progress.mean_of(EFFECTIVE_STEPS),
            share_done=self._shown_share(),
            ages=progress.ages(),
            transfer=progress.transfer(),
            checkpoint_every=self.checkpointer.every,
            utilization=progress.utilization(),
            blocked_s=progress.blocked_s(),
            bytes_sent=progress.ledger.total(),
            hidden_s=progress.hidden_s(),
            sent_to=progress.last_sent_to[:PEERS_SHOWN],
            effort=effort,
            earlier=None if journal is None else journal.earlier_time,
            sums=progress.sums,
            arithmetic=progress.arithmetic(),
            update_norms=progress.update_norms,
            size=model_size(member.replica().layout),
            platform=self.platform,
            gpus=self.gpus,
            step_offset=self._step_offset,
            learning_rates=self.used_rates(),
            **rates.for_report(),
        )

    def position(self, *, has_ended: bool) -> ProgressPoint:
        """Return the progress to show on the console."""
        member = self.member()
        progress = member.progress
        return ProgressPoint(
            rounds_completed=progress.rounds_completed,
            num_rounds=member.last_round,
            step=member.replica().steps_completed,
            share=1.0 if has_ended else self._shown_share(),
            loss=progress.recent_loss.mean(),
            goodput=member.goodput(),
            held_out=self._held_out,
            held_out_round=self._held_out_round,
            best_score=member.client.best_score,
            left_s=0.0 if has_ended else member.client.left_s,
            held_out_note=" (at this site)" if member.view().data_weights else "",
        )

    def with_workload(self, effort: Effort) -> Effort:
        """Return a process's effort with this worker's steps, and the run's planned work."""
        member = self.member()
        job = member.job
        replica = member.replica()
        workload = self._workload().with_setup(setup_of(job.method, model_size(replica.layout)))
        whole = job.whole_step(member.engine())
        timed = {"timed_step_s": whole.site_s, "timed_alone_s": whole.alone_s}
        update = {
            "tally": job.with_examples(effort.tally, workload).model_copy(update=timed),
            "workload": workload.model_copy(update={"why_untimed": whole.why_unknown}),
            "first_step": self._first_step or 0,
            "step": replica.steps_completed,
            "gpu_id": self.gpu_id,
        }
        return effort.model_copy(update=update)

    def advise(self, lines: Sequence[str]) -> None:
        """Show each line of the coordinator's advice to the user, once."""
        for line in lines:
            if line not in self._advised:
                self._advised.add(line)
                notify("advice", line)

    def _steps_here(self) -> int | None:
        """Return the steps that this process has done itself, if its engine counts them."""
        engine = self.member().engine()
        return engine.steps_here if isinstance(engine, StatefulEngine) else None

    def _workload(self) -> Workload:
        member = self.member()
        offset = self._step_offset or 0
        return member.job.workload(member.engine(), member.replica(), self._share_of_plan(), offset)

    def _shown_share(self) -> float:
        """Return the completed fraction of the run; a program's last round may be a short one."""
        member = self.member()
        ends_early = member.last_round < member.job.training.rounds
        return self._share_done() if ends_early else self._workload().share_done

    def _share_done(self) -> float:
        """Return the completed fraction of the run: of its token budget, or else of its rounds."""
        member = self.member()
        of_tokens = member.replica().share_of_run
        if of_tokens is not None:
            return of_tokens
        steps = max(0, member.replica().steps_completed - self.boundary_step)
        rounds = member.progress.rounds_completed + min(1.0, steps / member.job.method.inner_steps)
        return min(1.0, rounds / max(1, member.last_round))

    def _share_of_plan(self) -> float:
        """Return the completed fraction of the planned work, of which an early end does a part."""
        member = self.member()
        training = member.job.training
        if member.progress.rounds_completed >= training.rounds:
            return 1.0
        share_done = max(0.0, self._share_done())
        if training.tokens is None:
            share_done *= min(1.0, member.last_round / training.rounds)
        return share_done
