"""Keeps the learning rates of a user's training loop in line with the run.

A site may restart, join late, or step at another pace than the others, yet all sites should use the
same learning rate at the same global step. `LoopRates` restores the schedulers from a loaded state,
moves them to the run's step, and records the learning rates for the coordinator to compare.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from fractions import Fraction
from typing import Any, Protocol

from torch.utils.hooks import RemovableHandle

from gossamer.cluster.changes import Changes
from gossamer.cluster.process.data.position import Position
from gossamer.notices import notify
from gossamer.program.ranks.commands import WorkerState
from gossamer.program.ranks.site import Site, notify_of_site
from gossamer.program.schedule.hyperparameters import Hyperparameters, overruled_warning
from gossamer.program.schedule.lengths import EpochPlan, ScheduleClock
from gossamer.program.schedule.rate_checks import DriftCheck, call_before_steps
from gossamer.program.schedule.run_length import RunLength
from gossamer.program.schedule.schedule_pacing import PacedSchedule
from gossamer.program.schedule.scheduler_kinds import stated_length
from gossamer.program.state.optimizer import UserOptimizer, UserSchedule, groups_of
from gossamer.runtime.membership.protocol import (
    GROUPS_REPORTED,
    RATES_APART,
    RATES_REPORTED,
    UsedRate,
)

_STEPS_SEEN = 3  # steps that it takes to see how a loop calls its schedulers
_VALUES_REPORTED = 256  # with many parameter groups, a report has fewer rounds


class AddsGroups(Protocol):
    """A loop, or a part of a Trainer, that adds groups to the optimizers during the run."""

    def state(self) -> dict[str, Any]:
        """Return how far it has come, as JSON data."""

    def restore(self, state: Mapping[str, Any] | None) -> None:
        """Give the optimizers the groups that they had with a `state`; None: at the start."""


class LoopRates:
    """Restores a loop's LR schedulers, keeps them at the run's step, and records the rates used.

    Each rank has one, in its training thread.

    Attributes:
        used: the first learning rates of each recent round, which the coordinator compares.
        is_of_trainer: a Trainer steps the schedulers, so the loop does not switch between them.
        reads_progress: the program uses `Run.progress`.
    """

    is_of_trainer = False
    reads_progress = False
    adds_groups: AddsGroups | None = None
    _position: Position | None = None
    _length: RunLength | None = None
    _hooks: Sequence[RemovableHandle] = ()
    _inner_steps = 1
    _may_have_phases = False  # not all schedulers state that they last for the whole run
    _clock: ScheduleClock | None = None
    _unchecked: EpochPlan | None = None

    def __init__(
        self, optimizer: UserOptimizer | None, schedule: UserSchedule | None, site: Site
    ) -> None:
        self._optimizer = optimizer
        self._site = site
        self.schedule = None if schedule is None else PacedSchedule(schedule)
        self.first_state = {} if self.schedule is None else self.schedule.state()
        self._program = None if optimizer is None else Hyperparameters(optimizer, self.schedule)
        self.drift = DriftCheck(optimizer, self.schedule)
        self.used: tuple[UsedRate, ...] = ()
        self._step = 0.0  # the run's step; fractional if a token budget ends the run
        self._epoch: int | None = None  # of `Run.epochs`
        self._steps_here = 0
        self._sees_optimizer = False
        self._saved_rate = 0.0  # this worker's checkpointed rate, to compare with the next step's

    def pace(self, plan: EpochPlan | None, clock: ScheduleClock | None) -> None:
        """Set how the run's steps map to the schedulers' steps; call it before `begin`.

        Args:
            plan: the sizes of the program's epochs, if known.
            clock: converts the steps; None if the schedulers count the run's steps.
        """
        self._unchecked = plan
        self._clock = clock
        if self.schedule is not None:
            self.schedule.has_clock = clock is not None
        if self.schedule is not None and plan is not None:
            steps = plan.batching.epoch_steps
            epoch_time = clock.epoch_steps if clock else steps
            unit = 1 / float(epoch_time)  # as in `epoch + i / batches`
            self.schedule.time_units = {1 / steps: unit, unit: unit}
            lengths = (stated_length(scheduler) or 0 for scheduler in self.schedule.schedulers)
            is_short = min(lengths) < self._time(plan.epochs * steps - 1)
            # A lone `scheduler=` was made for the run's steps, and follows them exactly.
            is_lone = not clock and len(self.schedule.schedulers) <= 1
            is_exact = self.is_of_trainer or is_lone
            self._may_have_phases = is_short and not is_exact

    def begin(self, inner_steps: int, position: Position | None) -> None:
        """Hook the optimizer's step, and start counting the loop's scheduler calls."""
        self._inner_steps = inner_steps
        self._position = position
        if self._optimizer is not None:
            self._hooks = call_before_steps(self._optimizer, self.before_step)
        if self.schedule is not None:
            self.schedule.count_calls()

    def close(self) -> None:
        """Remove the optimizer hooks, and stop intercepting the schedulers' calls."""
        for hook in self._hooks:
            hook.remove()
        if self.schedule is not None:
            self.schedule.close()

    # -------------------------------------------------------------------------------- between turns

    def state(self, worker: int) -> dict[str, Any]:
        """Return schedule and hyperparameters as JSON data, for checkpoints and joining workers."""
        assert self._program is not None
        state: dict[str, Any] = {}
        if self.schedule:
            state = self.schedule.state()
        if self.adds_groups is not None and (added := self.adds_groups.state()):
            state["added_groups"] = added
        if self._length is not None:
            state["length"] = [self._length.tokens, self._length.num_steps]
        if self._clock is not None:
            state["clock"] = self._clock.state()
        return state | {"worker": worker, "program": self._program.state(), "plan": self._plan()}

    def restore_groups(self, state: WorkerState) -> None:
        """Give the optimizers the groups of any schedule in `state`, before they load theirs."""
        if self.adds_groups is not None and state.schedule is not None:
            self.adds_groups.restore(state.schedule.get("added_groups"))

    def follow(self, state: WorkerState, length: RunLength | None, saved_rate: float) -> Changes:
        """Load any schedule in `state`, and move the schedulers to its global step.

        Returns the hyperparameters that the user has edited since that state was saved.

        Args:
            saved_rate: the last learning rate in that state, to detect a schedule that restarts.
        """
        self._length = length
        step: float = state.steps_completed
        if length and state.share_of_run is not None:
            step = state.share_of_run * length.num_steps
        changes: Changes = {}
        given = state.schedule
        if given is not None:
            changes = self._load(given, state, int(step))
            is_own = given.get("worker", state.worker) == state.worker
            expects_saved_rate = is_own and not changes and not self.schedule
            self._saved_rate = saved_rate if expects_saved_rate else 0.0
            self.used = ()
            self.drift.begin_again()
        self.move_to(step)
        if length:
            scheduled = replace(length, num_steps=self._time(length.num_steps))
            warning = self.drift.warning(scheduled, self._time(step), self._steps_here)
            if warning:
                notify_of_site(self._site, "schedule_drifts", warning)
        return changes

    def catch_up(self) -> None:
        """After loading a state, make the scheduler calls that were still due when it was saved.

        Call it once the next step, and so its epoch, is known.
        """
        epoch = self._next_epoch()
        if epoch is not None and self._epoch is not None:  # the loader goes on in that epoch
            self._epoch = epoch
        if self.schedule is not None:
            self.schedule.catch_up(epoch)
            self.move_to(self._step)

    def _plan(self) -> list[int | None] | None:
        """Return the run's total steps and steps per epoch, from which schedules are derived.

        A resumed run may have other values.
        """
        if self._position is None:
            return None
        data_plan = self._position.data_plan
        epoch_steps = data_plan.batching.epoch_steps if data_plan.is_by_epochs else None
        return [data_plan.steps, epoch_steps]

    def _load(self, given: dict[str, Any], state: WorkerState, step: int) -> Changes:
        """Load a checkpoint's or peer's schedule, and reconcile it with the program's settings.

        Returns the hyperparameters that the user has edited.
        """
        assert self._program is not None
        if self.schedule is not None and "schedulers" in given:
            self.schedule.load(given, state.steps_completed, self._time(step))
            self.schedule.now.time = self._time(self._within_epoch(step))
            our_clock = self._clock.state() if self._clock else {}
            saved_clock = given.get("clock", {})
            has_other_clock = our_clock != saved_clock
            if has_other_clock and our_clock and saved_clock:  # as with another batch
                scale = Fraction(int(our_clock["calls"]), saved_clock["calls"])
                stretch = our_clock["epoch_steps"] / saved_clock["epoch_steps"]
                self.schedule.change_clock(scale, stretch)
            elif has_other_clock and (self.schedule.by_steps() or not step):
                self.schedule.change_clock(Fraction(1))
        # After a resize, even another worker's schedule may still be that of the old plan.
        is_outdated = given.get("plan", self._plan()) != self._plan()
        changes: Changes = {}
        if is_outdated or given.get("worker", state.worker) == state.worker:
            changes = self._program.resume(given.get("program"))
        elif overruled := self._program.follow(given.get("program")):
            notify_of_site(self._site, "settings_overruled", overruled_warning(overruled))
        if self._length is not None and state.share_of_run is not None:
            now = [self._length.tokens, self._length.num_steps]
            is_outdated |= given.get("length", now) != now
        if self.schedule is not None and is_outdated and not changes:
            self.schedule.replay()
        return changes

    # ------------------------------------------------------------------------------------- the loop

    def begin_epoch(self, epoch: int) -> None:
        """Move the schedulers to the epoch that `Run.epochs` is starting."""
        self._epoch = epoch
        if self.schedule is not None:
            self.schedule.begin_epoch(epoch)

    def before_step(self) -> None:
        """Update the schedulers just before an optimizer step, and record its learning rate."""
        self._sees_optimizer = True
        if self.schedule is not None:
            self.schedule.before_step()
        self._note_rate(0.0)

    def after_step(self) -> None:
        """Advance the step counts at a call of `run.step`, and warn of mistakes in the schedule."""
        if not self._sees_optimizer:  # perhaps the next step's rate, so filed under a half step
            self._note_rate(0.5)
        self._step += 1
        self._steps_here += 1
        if self.schedule is not None:
            self.schedule.after_step()
            if self._unchecked and self._steps_here >= _STEPS_SEEN:
                self._check_length(self._unchecked, self.schedule)
            if self.schedule.has_begun_phase and not self.reads_progress:
                self._report_phase(self.schedule)

    def _report_phase(self, schedule: PacedSchedule) -> None:
        """Tell the user that the loop has switched to another scheduler, perhaps too late.

        It is too late if the loop decides by its own step count, which the run cannot see.
        """
        steps = schedule.now.steps - 2
        time = schedule.now.from_time
        if schedule.has_clock and time > 1.2 * (steps + 1) and self._site.is_leader:
            notify(
                "schedule_phase",
                f"the loop has begun to step another scheduler after {steps} steps of this site, "
                f"which stand for about {time} of the program alone. If the loop's own count of "
                f"steps decides that, the phase begins too late: decide it by `run.progress`",
                severity="info",
            )

    def _check_length(self, plan: EpochPlan, schedule: PacedSchedule) -> None:
        for scheduler, calls in schedule.by_steps():
            self._unchecked = None
            if warning := plan.warning(scheduler, calls, has_clock=schedule.has_clock):
                notify_of_site(self._site, "schedule_length", warning)

    def _time(self, step: float) -> int:
        """Convert a global step of the run to the steps that the schedulers count."""
        if self._clock is None:
            return int(step)
        return self._clock.step_at(int(step))

    def _next_epoch(self) -> int | None:
        """Return the epoch of the site's next step, if the run knows it."""
        queue = None if self._position is None else self._position.queue
        if queue is None:
            return None
        if queue.is_over and self._epoch is not None:
            return self._epoch + 1
        step = queue.peek(0)
        return None if step is None else step.epoch

    def _within_epoch(self, step: float) -> float:
        """Clamp the run's step to the loop's current epoch, for an asynchronous site.

        The loop may switch schedulers at the end of an epoch, so none must run past that early.
        """
        if not (self.schedule and self._position and self._may_have_phases):
            return step
        plan = self._position.data_plan
        if not (plan.is_asynchronous and plan.is_by_epochs):
            return step
        now = self.schedule.now
        epoch = self._next_epoch()
        if epoch is None:
            epoch = now.epoch
        if epoch is None:
            return step
        epoch_steps = plan.batching.epoch_steps
        first = epoch * epoch_steps
        within: float = 0
        if now.from_epoch in (None, epoch):  # otherwise the schedulers wait at the epoch's start
            within = min(max(0, step - first), epoch_steps - 1)
        return min(first + within, plan.steps or step)

    def move_to(self, step: float) -> None:
        """Move the schedulers to the run's global step, which may differ from the loop's count."""
        self._step = step
        if self.schedule is not None:
            # If an epoch has one step, only calls after `run.step` count as per-epoch calls.
            has_steps = self._position and self._position.data_plan.batching.epoch_steps > 1
            epoch = None
            if has_steps and self._epoch is not None:
                epoch = self._next_epoch()
            self.schedule.move_to(self._time(self._within_epoch(step)), epoch)

    def _note_rate(self, within: float) -> None:
        """Record a round's first learning rate in `used`, and warn of a jump after a restart.

        `within` is added to the step, so that only comparable records of sites share a step.
        """
        step = self._step if self.schedule is None else int(self._step)
        round_index = step // self._inner_steps
        is_noted = self.used and self.used[-1].step // self._inner_steps == round_index
        is_settled = is_noted and self.used[-1].is_exact
        if self._optimizer is None or is_settled:
            return
        is_exact = True
        if self.schedule is not None and self.schedule.is_by_steps:
            now = self.schedule.now
            is_exact = not now.has_gaps and now.time == self._time(step)
            clock = self._clock
            if clock and set(clock.batching.sizes) != {clock.size}:
                within += 1 / (2 + clock.size)  # other batches round otherwise
        if is_noted and not is_exact:
            return
        groups = groups_of(self._optimizer.optimizers)[:GROUPS_REPORTED]
        exact_rates = (float(group.get("lr") or 0) for group in groups)
        rates = tuple(float(f"{rate:.6g}") for rate in exact_rates)
        if all(map(math.isfinite, rates)):
            used = UsedRate(step=step + within, epoch=self._epoch, rates=rates, is_exact=is_exact)
            num_kept = min(RATES_REPORTED, max(2, _VALUES_REPORTED // len(rates)))
            self.used = (*self.used, used)[-num_kept:]
        rate = rates[0]
        saved = self._saved_rate
        self._saved_rate = 0.0
        # If all sites have begun their schedules again, the coordinator sees no difference.
        if saved > 0 and max(rate, saved) > RATES_APART * min(rate, saved):
            notify_of_site(
                self._site,
                "learning_rate_jumps",
                f"this worker trains with a learning rate of {rate:g}, and its checkpoint was "
                f"trained with {saved:g} up to step {int(step)}: its schedule has probably started "
                f"again. Give it to `run.prepare`, or compute it from the run's step",
            )
