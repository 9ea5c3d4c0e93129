"""The learning rates of a user's loop: restored with a state, kept at the run's step, reported."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from fractions import Fraction
from typing import Any

from torch.utils.hooks import RemovableHandle

from gossamer.cluster.changes import Changes
from gossamer.cluster.join.ranks.commands import SiteCommand
from gossamer.cluster.join.ranks.site import Site, notify_of_site
from gossamer.cluster.join.schedule.hyperparameters import Hyperparameters, overruled_warning
from gossamer.cluster.join.schedule.rate_checks import (
    DriftCheck,
    call_before_steps,
    unpassed_warning,
)
from gossamer.cluster.join.schedule.run_length import RunLength
from gossamer.cluster.join.schedule.schedule_clock import ScheduleClock
from gossamer.cluster.join.schedule.schedule_pacing import PacedSchedule
from gossamer.cluster.join.schedule.scheduler_kinds import stated_length
from gossamer.cluster.join.schedule.schedules import EpochPlan
from gossamer.cluster.join.schedule.watched_scheduler import take_new_scheduler
from gossamer.cluster.join.state.optimizer import UserOptimizer, UserSchedule
from gossamer.cluster.process.position import Position
from gossamer.membership.protocol import RATES_REPORTED, UsedRate
from gossamer.notices import notify, notify_once

_STEPS_SEEN = 3  # that show how a loop steps its schedulers
RATES_APART = 2.0
"""Learning rates that differ by a larger factor are assumed to be from different schedules."""


def has_former_schedule(label: Mapping[str, Any]) -> bool:
    """Return whether a worker's checkpoint has a schedule that began before 0.6.0."""
    saved = label.get("schedule") or {}
    return bool(saved.get("is_former", "schedulers" in saved and label.get("steps_completed")))


class LoopRates:
    """The part of the engine that knows the rates, in the user's thread of each rank.

    Attributes:
        used: the first rate of each recent round, which the coordinator compares.
        is_former: see `has_former_schedule`.
        is_of_trainer: a Trainer steps the schedulers, which therefore have no phases.
        reads_progress: the program uses `Run.progress`.
    """

    is_former = is_of_trainer = reads_progress = False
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
        self._step = 0.0  # the run's; between two steps if tokens end the run
        self._epoch: int | None = None  # of `Run.epochs`
        self._steps_here = 0
        self._sees_optimizer = False
        self._saved_rate = 0.0  # of an own checkpoint without a schedule, until the next step

    def pace(self, plan: EpochPlan | None, clock: ScheduleClock | None) -> None:
        """Set the program's epochs and its schedulers' clock, before `begin`."""
        self._unchecked, self._clock = plan, clock
        if self.schedule is not None:
            self.schedule.has_clock = clock is not None
        if self.schedule is not None and plan is not None:
            steps = plan.batching.epoch_steps
            unit = 1 / float(clock.epoch_steps if clock else steps)  # as in `epoch + i / batches`
            self.schedule.time_units = {1 / steps: unit, unit: unit}
            lengths = (stated_length(each) or 0 for each in self.schedule.schedulers)
            is_short = min(lengths) < self._time(plan.epochs * steps - 1)
            # A lone `scheduler=` was made for the run's steps, and follows them exactly.
            is_exact = self.is_of_trainer or not (clock or self.schedule.schedulers[1:])
            self._may_have_phases = is_short and not is_exact

    def begin(self, inner_steps: int, position: Position | None) -> None:
        """Start to watch the loop."""
        self._inner_steps, self._position = inner_steps, position
        if self._optimizer is not None:
            self._hooks = call_before_steps(self._optimizer, self.before_step)
        if self.schedule is not None:
            self.schedule.count_calls()

    def close(self) -> None:
        """Stop watching the loop."""
        for hook in self._hooks:
            hook.remove()
        if self.schedule is not None:
            self.schedule.close()

    # -------------------------------------------------------------------------------- between turns

    def state(self, worker: int) -> dict[str, Any]:
        """Return what checkpoints and joiners get, as JSON."""
        assert self._program is not None
        state = self.schedule.state() | {"is_former": self.is_former} if self.schedule else {}
        if self._length is not None:
            state["length"] = [self._length.tokens, self._length.num_steps]
        if self._clock is not None:
            state["clock"] = self._clock.state()
        return state | {"worker": worker, "program": self._program.state(), "plan": self._plan()}

    def follow(self, command: SiteCommand, length: RunLength | None, saved_rate: float) -> Changes:
        """Take a command's state and position; return how the program has changed since."""
        self._length, share = length, command.share_of_run
        step = command.steps_completed if share is None or not length else share * length.num_steps
        changes: Changes = {}
        if (given := command.schedule) is not None:
            changes = self._load(given, command, int(step))
            is_own = given.get("worker", command.worker) == command.worker
            self._saved_rate = saved_rate if is_own and not (changes or self.schedule) else 0.0
            self.used = ()
            self.drift.begin_again()
        self.move_to(step)
        length = length and replace(length, num_steps=self._time(length.num_steps))
        if length and (warning := self.drift.warning(length, self._time(step), self._steps_here)):
            notify_of_site(self._site, "schedule_drifts", warning)
        return changes

    def catch_up(self) -> None:
        """Complete a loaded state, once the next step is known; see `PacedSchedule.catch_up`."""
        epoch = self._next_epoch()
        if epoch is not None and self._epoch is not None:  # the loader goes on in that epoch
            self._epoch = epoch
        if self.schedule is not None:
            self.schedule.catch_up(epoch)
            self.move_to(self._step)

    def _plan(self) -> list[int | None] | None:
        """Return the numbers that a program derives its schedule from, and a resume may change."""
        if self._position is None:
            return None
        data_plan = self._position.data_plan
        return [data_plan.steps, data_plan.batching.epoch_steps if data_plan.is_by_epochs else None]

    def _load(self, given: dict[str, Any], command: SiteCommand, step: int) -> Changes:
        """Load a checkpoint's or a donor's schedule, and settle how the program differs from it."""
        assert self._program is not None
        if self.schedule is not None and "schedulers" in given:
            self.schedule.load(given, command.steps_completed, self._time(step))
            self.schedule.now.time = self._time(self._within_epoch(step))
            ours, theirs = self._clock.state() if self._clock else {}, given.get("clock", {})
            if ours != theirs and ours and theirs:  # as with another batch
                scale = Fraction(int(ours["calls"]), theirs["calls"])
                self.schedule.change_clock(scale, ours["epoch_steps"] / theirs["epoch_steps"])
            elif ours != theirs and (self.schedule.by_steps() or not step):
                self.schedule.change_clock(Fraction(1))
        # After a resize even a donor may have no other schedule yet than that of the former plan.
        is_outdated = given.get("plan", self._plan()) != self._plan()
        changes: Changes = {}
        if is_outdated or given.get("worker", command.worker) == command.worker:
            changes = self._program.resume(given.get("program"))
        elif overruled := self._program.follow(given.get("program")):
            notify_of_site(self._site, "settings_overruled", overruled_warning(overruled))
        if self._length is not None and command.share_of_run is not None:
            now = [self._length.tokens, self._length.num_steps]
            is_outdated |= given.get("length", now) != now
        if self.schedule is not None and is_outdated and not changes:
            self.schedule.replay()
        return changes

    # ------------------------------------------------------------------------------------- the loop

    def check_passed(self, state: Iterable[object]) -> None:
        """Warn of a scheduler that the run has not got, also not among the objects of `state`."""
        passed = [stateful for stateful in state if hasattr(stateful, "optimizer")]
        passed += self.schedule.schedulers if self.schedule else []
        if self._optimizer and (warning := unpassed_warning(self._optimizer, passed)):
            notify_of_site(self._site, "scheduler_not_passed", warning)

    def begin_epoch(self, epoch: int) -> None:
        """Follow `Run.epochs`."""
        self._epoch = epoch
        if self.schedule is not None:
            self.schedule.begin_epoch(epoch)

    def before_step(self) -> None:
        """Settle and note the rate that the optimizer, or the method, is about to use."""
        self._sees_optimizer = True
        if self.schedule is not None:
            self.schedule.before_step()
        self._note_rate(0.0)

    def after_step(self) -> None:
        """Count a call of `run.step`."""
        if not self._sees_optimizer:  # this may be the next step's rate: compare it with its like
            self._note_rate(0.5)
        self._step += 1
        self._check_new_schedulers()
        self._steps_here += 1
        if self.schedule is not None:
            self.schedule.after_step()
            if self._unchecked and self._steps_here >= _STEPS_SEEN:
                self._check_length(self._unchecked, self.schedule)
            if self.schedule.has_begun_phase and not self.reads_progress:
                self._report_phase(self.schedule)

    def _check_new_schedulers(self) -> None:
        """Warn of a scheduler that the loop has made after its first step."""
        for optimizer in self._optimizer.optimizers if self._optimizer and self._position else ():
            name = take_new_scheduler(optimizer)
            if name and self._steps_here and self._site.is_leader:
                notify_once(
                    "scheduler_made_late",
                    f"the loop has made a {name} during the run, which counts only this site's "
                    f"calls and is not restored; make it before, and give it to `run.prepare`",
                )

    def _report_phase(self, schedule: PacedSchedule) -> None:
        """Report a phase that the loop may have begun by its own count, which no run can see."""
        steps, time = schedule.now.steps - 2, schedule.now.from_time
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
        """Return the schedule's position at a step of the run."""
        return int(step) if self._clock is None else self._clock.step_at(int(step))

    def _next_epoch(self) -> int | None:
        """Return the epoch of the site's next step, if the run knows it."""
        if self._position is None or (queue := self._position.queue) is None:
            return None
        if queue.is_over and self._epoch is not None:
            return self._epoch + 1
        return None if (step := queue.peek(0)) is None else step.epoch

    def _within_epoch(self, step: float) -> float:
        """Keep an asynchronous site's step within the loop's epoch, as a phase may end with it."""
        plan = self._position.data_plan if self._position and self._may_have_phases else None
        if not (self.schedule and plan and plan.is_asynchronous and plan.is_by_epochs):
            return step
        now, epoch, steps = self.schedule.now, self._next_epoch(), plan.batching.epoch_steps
        if (epoch := now.epoch if epoch is None else epoch) is None:
            return step
        within = min(max(0, step - epoch * steps), steps - 1) * (now.from_epoch in (None, epoch))
        return min(epoch * steps + within, plan.steps or step)

    def move_to(self, step: float) -> None:
        """Follow the run's step, which is not always the loop's own count."""
        self._step = step
        if self.schedule is not None:
            # Where an epoch has one step, only calls after `run.step` are taken for the epoch's.
            has_steps = self._position and self._position.data_plan.batching.epoch_steps > 1
            epoch = self._next_epoch() if has_steps and self._epoch is not None else None
            self.schedule.move_to(self._time(self._within_epoch(step)), epoch)

    def _note_rate(self, within: float) -> None:
        step = self._step if self.schedule is None else int(self._step)
        if self.schedule is not None and self.schedule.is_by_steps:
            if self.schedule.now.has_gaps or self.schedule.now.time != self._time(step):
                return  # other sites may rightly differ at this step
            if (clock := self._clock) and set(clock.batching.sizes) != {clock.size}:
                within += 1 / (2 + clock.size)  # other batches round otherwise
        is_noted = (
            self.used and self.used[-1].step // self._inner_steps == step // self._inner_steps
        )
        if self._optimizer is None or is_noted:
            return
        rate, saved, self._saved_rate = self._optimizer.learning_rate, self._saved_rate, 0.0
        if math.isfinite(rate):
            used = UsedRate(step=step + within, epoch=self._epoch, rate=rate)
            self.used = (*self.used, used)[-RATES_REPORTED:]
        # If all sites have begun their schedules again, the coordinator sees no difference.
        if saved > 0 and max(rate, saved) > RATES_APART * min(rate, saved):
            notify_of_site(
                self._site,
                "learning_rate_jumps",
                f"this worker trains with a learning rate of {rate:g}, and its checkpoint was "
                f"trained with {saved:g} up to step {int(step)}: its schedule has probably started "
                f"again. Give it to `run.prepare`, or compute it from the run's step",
            )
