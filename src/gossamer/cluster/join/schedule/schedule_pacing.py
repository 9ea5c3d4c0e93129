"""Keeps a user's learning-rate schedule at the run's step and epoch.

The loop steps its schedulers. They are moved where their position repeats or skips, as it does in
each step of a `ScheduleClock`: forward by stepping, which works also for kinds that derive a rate
from the one before, and back by loading a remembered state.

A state is saved within `run.step`. A call of a scheduler between there and the next step of the
optimizer is *late*, as at an epoch's end. A loop that begins from the state misses such a call, so
the call is made in advance, and taken back if the loop makes it after all.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from fractions import Fraction
from typing import Any

from gossamer.cluster.join.schedule.scheduler_kinds import (
    count_of,
    is_counting,
    is_timed,
    needs_metric,
    offset_of,
    schedulers_in,
    set_time,
)
from gossamer.cluster.join.state.optimizer import UserSchedule
from gossamer.errors import ConfigError

_REMEMBERED = 3  # states
_PAUSE_MAX = 16  # steps in a row that a `GradScaler` may leave out


@dataclass
class _Cadence:
    """The calls of one scheduler by loops, here or at a donor; times are in their steps."""

    calls: int = 0
    between_epochs: int = 0  # of these calls; with one step in an epoch they look like a step's
    last_call: int = 0
    period: int = 0  # between the last two calls
    is_late: bool = False
    is_by_epoch: bool | None = None  # called at the end of the newest of `Run.epochs`
    restarted_at: int = 0  # before the first call
    offset: int | None = 0  # of a timed scheduler; see `offset_of`

    def note(self, calls: int, step: int, *, is_late: bool) -> None:
        if calls:
            self.calls += calls
            self.period, self.last_call = step - self.last_call or self.period, step
            self.is_late = is_late


class PacedSchedule:
    """A user's schedulers, and the position in the run at which they are.

    Attributes:
        expects_late_calls: the loop is told to step its schedulers after `run.step`.
        has_clock: the positions are those of a `ScheduleClock`, which the loop does not know.
    """

    expects_late_calls = has_clock = False

    def __init__(self, schedule: UserSchedule) -> None:
        self._schedule = schedule
        self.schedulers = list(schedulers_in(schedule.schedulers))
        self._are_counting = [is_counting(scheduler) for scheduler in self.schedulers]
        self._timed = [
            index for index, scheduler in enumerate(self.schedulers) if is_timed(scheduler)
        ]
        self._cadences = [_Cadence() for _ in self.schedulers]
        self._position = self._wanted = 0
        self._epoch: int | None = None  # None without `Run.epochs`
        self._num_steps = 0  # that loops have done with this schedule, here or at a donor
        self._counts = self._read_counts()  # up to which calls are noted
        self._in_advance = [0] * len(self.schedulers)
        self._before_first: dict[int, int] = {}  # calls for the first step's accumulated batches
        self._remembered: dict[tuple[int, ...], dict[str, Any]] = {}  # by counts
        self._awaits_late_calls = self._is_in_step = self._is_disturbed = False
        self._first = schedule.state(), self._counts  # as the program has made it

    # ------------------------------------------------------------------------------------- restarts

    def state(self) -> dict[str, Any]:
        """Return `UserSchedule.state`, with the position."""
        pace = {
            "position": self._position,
            "epoch": self._epoch,
            "steps": self._num_steps,
            "calls": [
                cadence.calls for cadence in self._cadences
            ],  # all that 0.4.0 has of the cadences
            "cadences": [asdict(cadence) for cadence in self._cadences],
        }
        return {**self._schedule.state(), "pace": pace}

    def load(self, given: Mapping[str, Any], steps: int, wanted: int | None = None) -> None:
        """Load a `state`; call `catch_up` before the loop goes on.

        Args:
            steps: the position of a state that has none, as before 0.4.0.
            wanted: the run's position, if that may be another.
        """
        # A running loop that is sent back to the first step makes one late call too many.
        each = zip(self._paces(), self._cadences, strict=True)
        self._in_advance = [pace if cadence.is_late and not steps else 0 for pace, cadence in each]
        self._schedule.load(given)
        self._counts = self._read_counts()
        first_epoch = 0 if self._epoch is not None and not steps else None
        saved = given.get("pace", {"position": steps, "steps": steps, "calls": self._counts})
        self._position = saved["position"]
        self._epoch = saved.get("epoch") if steps else first_epoch
        self._wanted = self._position if wanted is None else wanted
        if len(saved["calls"]) == len(self._cadences):
            self._num_steps = saved["steps"]
            former = [{"calls": calls, "last_call": self._num_steps} for calls in saved["calls"]]
            self._cadences = [_Cadence(**fields) for fields in saved.get("cadences", former)]
        for cadence in self._cadences if self.expects_late_calls else ():
            if cadence.calls == self._num_steps - 1:
                cadence.last_call, cadence.period, cadence.is_late = cadence.calls, 1, True
        self._remembered.clear()
        self._awaits_late_calls = self._is_disturbed = True

    def replay(self, scale: Fraction = Fraction(1)) -> bool:
        """Step the schedulers from how the program has made them to the run's position.

        Returns False, and does nothing, if one does not go by a count, or was made further on.
        Raises `ConfigError` for one that ends before.

        Args:
            scale: the calls in one of this loop's steps, for each of the loaded state's.
        """
        state, firsts = self._first
        each = zip(self._read_counts(), firsts, self._paces(), strict=True)
        calls = [now - first + (self._wanted - self._position) * pace for now, first, pace in each]
        told = sum(self.has_clock and not self.schedulers[i].t_in_epochs for i in self._timed)
        if min(calls, default=0) < 0 or sum(self._are_counting) + told < len(calls):
            return False
        self._schedule.load(state)
        self._position = self._wanted
        for index in (index for index, pace in enumerate(self._paces()) if pace):
            calls[index] = int(calls[index] * scale)
            self._cadences[index].calls = int(self._cadences[index].calls * scale)
        self._call(calls)
        return True

    def change_clock(self, scale: Fraction) -> None:
        """`replay` a state that has counted other steps, or else go on from it as it is."""
        self.replay(scale)
        self._position = self._wanted

    def catch_up(self, epoch: int | None, *, is_in_loop: bool) -> None:
        """Make the late calls that a loaded state lacks.

        Args:
            epoch: that of the next step, if the run knows it.
            is_in_loop: the loop goes on from within `run.step`.
        """
        self.remember()
        missed = [0] * len(self.schedulers)
        for index, (cadence, pace) in enumerate(zip(self._cadences, self._paces(), strict=True)):
            if not self._are_counting[index] or (self._epoch is not None and self._by_epoch(index)):
                continue
            is_due = cadence.is_late and cadence.last_call + cadence.period == self._num_steps
            if not cadence.calls:
                cadence.restarted_at = self._num_steps
            elif is_due and not (pace and is_in_loop):
                missed[index] = self._in_advance[index] = max(1, pace)
                cadence.note(missed[index], self._num_steps, is_late=True)
        self._awaits_late_calls = is_in_loop
        self._call(missed)
        if epoch is not None and self._epoch is not None:
            self._move_to_epoch(epoch, [0] * len(missed))

    # ------------------------------------------------------------------------------------- the loop

    def begin(self) -> None:
        """Count the calls from now on."""
        self._counts = self._read_counts()

    def remember(self) -> None:
        """Keep the present state, as the loop's next calls may have to be taken back."""
        counts = tuple(self._read_counts())
        self._remembered.pop(counts, None)
        self._remembered[counts] = self._schedule.state()
        if len(self._remembered) > _REMEMBERED:
            del self._remembered[next(iter(self._remembered))]

    def begin_epoch(self, epoch: int) -> None:
        """Follow `Run.epochs`, which may repeat an epoch or skip some."""
        has_trained, calls = self._awaits_late_calls, self._note_late_calls()
        for cadence, made in zip(self._cadences, calls, strict=True) if has_trained else ():
            cadence.is_by_epoch = made > 0
            cadence.between_epochs += made if self.has_clock else 0
        if self._epoch is not None and epoch != self._epoch + 1:
            self._move_to_epoch(epoch, calls)
        elif has_trained:
            self._set_times(epoch, in_epochs=True, learns=True)
        self._epoch = epoch
        self.remember()

    def before_step(self) -> None:
        """Settle the rates that the optimizer is about to use."""
        if self._is_in_step:  # one step of the run may have several of the optimizer
            return
        calls = self._note_late_calls()
        self._before_first = {} if self._num_steps else dict(enumerate(calls))
        self._in_advance = [0] * len(self.schedulers)
        self._is_in_step = True
        if not self._is_disturbed and self._num_steps.bit_count() == 1:
            self._set_times(self._num_steps, in_epochs=False, learns=True)
            self._is_disturbed = self.has_clock
        self.move_to(self._wanted)

    def after_step(self) -> None:
        """Count a call of `run.step`."""
        for index, made in enumerate(self._new_calls()):
            cadence, earlier = self._cadences[index], self._before_first.pop(index, 0)
            is_late = cadence.is_late and not self._is_in_step
            cadence.note(made and made + earlier, self._num_steps, is_late=is_late)
        self._in_advance = [0] * len(self.schedulers)
        self._is_in_step, self._awaits_late_calls = False, True
        self._num_steps += 1
        self._position += 1
        self._wanted += 1

    def move_to(self, position: int) -> None:
        """Move the schedulers that go by steps to a position, or else one step back towards it."""
        self._wanted = position
        if position != self._position:
            # Under a clock only the first step shows how the loop counts for a timed scheduler.
            self._is_disturbed |= not self.has_clock or self._num_steps > 1
            paces = self._paces()
            for steps in (position - self._position, -1) if any(paces) else ():
                if self._shift([steps * pace for pace in paces]):
                    self._position += steps
                    break
        if self._is_disturbed:
            self._set_times(position, in_epochs=False)

    @property
    def steps_left_out(self) -> int:
        """The steps in which the loop has not called its schedulers, as after an overflow."""
        each = zip(self._cadences, self._paces(), strict=True)
        return max(
            (self._num_steps - cadence.calls // pace for cadence, pace in each if pace), default=0
        )

    def by_steps(self) -> list[tuple[Any, int]]:
        """Return the schedulers that go by steps, with their calls in each."""
        each = zip(self.schedulers, self._paces(), strict=True)
        return [(s, pace or 1) for s, pace in each if pace or (is_timed(s) and not s.t_in_epochs)]

    def unmoved(self) -> list[str]:
        """Return the names of the schedulers that go by time, and cannot follow the run's."""
        return [
            type(scheduler).__name__
            for index, (scheduler, pace) in enumerate(
                zip(self.schedulers, self._paces(), strict=True)
            )
            if not (
                pace
                or needs_metric(scheduler)
                or (index in self._timed and not scheduler.t_in_epochs)
            )
            if self._epoch is None or not (self._by_epoch(index) or index in self._timed)
        ]

    # -------------------------------------------------------------------------------------- helpers

    def _note_late_calls(self) -> list[int]:
        """Return the loop's new calls, without those that were made in advance."""
        calls, corrections = self._new_calls(), []
        for index, cadence in enumerate(self._cadences):
            twice = max(0, min(calls[index], self._in_advance[index]))
            calls[index] -= twice
            cadence.note(calls[index] if self._num_steps else 0, self._num_steps, is_late=True)
            # Only the second call shows that a restart was at the end of the first period.
            missed = (
                cadence.calls == 2
                and cadence.last_call == 3 * cadence.period == 3 * cadence.restarted_at > 0
            )
            cadence.calls += missed
            corrections.append(missed - twice)
        self._awaits_late_calls = False
        self._shift(corrections)
        return calls

    def _move_to_epoch(self, epoch: int, calls: Sequence[int]) -> None:
        """Move the schedulers that go by epochs, on which the loop has just made `calls`."""
        ahead = 0 if self._epoch is None else epoch - self._epoch
        self._shift([ahead - made if self._by_epoch(i) else 0 for i, made in enumerate(calls)])
        self._epoch = epoch
        self._set_times(epoch, in_epochs=True)

    def _by_epoch(self, index: int) -> bool:
        cadence = self._cadences[index]
        is_by_epoch = not cadence.calls if cadence.is_by_epoch is None else cadence.is_by_epoch
        return is_by_epoch and self._are_counting[index] and not self._paces()[index]

    def _set_times(self, time: int, *, in_epochs: bool, learns: bool = False) -> None:
        """Tell timed schedulers the time, or learn how the loop counts while its time is right."""
        for index in self._timed:
            scheduler, cadence = self.schedulers[index], self._cadences[index]
            if scheduler.t_in_epochs == in_epochs and cadence.offset is not None:
                if not learns:
                    set_time(scheduler, time + cadence.offset)
                elif time:
                    offset = offset_of(scheduler, time, cadence.offset)
                    cadence.offset = (offset or 0) if self.has_clock and not in_epochs else offset

    def _shift(self, calls: Sequence[int]) -> bool:
        """Make calls, and take negative ones back; return False without a state to go back to."""
        if min(calls, default=0) >= 0:
            self._call(calls)
            return True
        targets = [count + more for count, more in zip(self._read_counts(), calls, strict=True)]
        for counts, state in reversed(self._remembered.items()):
            left = [target - count for target, count in zip(targets, counts, strict=True)]
            if all(
                n >= 0 if can else n == 0 for n, can in zip(left, self._are_counting, strict=True)
            ):
                self._schedule.load(state)
                self._call(left)
                return True
        return False

    def _call(self, calls: Sequence[int]) -> None:
        if any(calls):
            try:
                with warnings.catch_warnings():
                    warnings.filterwarnings("ignore", message=r".*optimizer\.step\(\)")
                    for number in range(max(calls)):
                        for scheduler, count in zip(self.schedulers, calls, strict=True):
                            if number < count:
                                scheduler.step()
            except ValueError as error:
                raise ConfigError(
                    f"scheduler: it cannot reach the run's step {self._wanted}; make it for all "
                    f"steps of the run ({error})"
                ) from None
        self._counts = self._read_counts()

    def _new_calls(self) -> list[int]:
        before, self._counts = self._counts, self._read_counts()
        return [now - then for now, then in zip(self._counts, before, strict=True)]

    def _read_counts(self) -> list[int]:
        return [count_of(scheduler) or 0 for scheduler in self.schedulers]

    def _paces(self) -> list[int]:
        """Return each scheduler's calls in a step of the loop; 0 unless it goes by steps."""
        return [
            round(
                cadence.calls
                / max(1, self._num_steps - (cadence.is_late and self._awaits_late_calls))
            )
            if is_movable
            and cadence.calls > cadence.between_epochs
            and self._num_steps - cadence.last_call <= _PAUSE_MAX
            else 0
            for cadence, is_movable in zip(self._cadences, self._are_counting, strict=True)
        ]
