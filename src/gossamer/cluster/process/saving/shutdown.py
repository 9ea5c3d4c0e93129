"""A worker that gets SIGTERM or Ctrl-C should lose as little training as its grace period allows.

It exits once its latest checkpoint is written. If it has completed rounds that are in no
checkpoint, it finishes the current round and saves it, which needs no coordinator. If that would
outlast the grace period, it writes its in-memory copy of a recent round instead.

Whatever makes a worker leave, it cuts a long round short if no other worker counts on its length.
"""

import asyncio
import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

from gossamer.cluster.process.member import Member
from gossamer.cluster.process.saving.saver import Saver
from gossamer.cluster.process.trainer import ProcessProgress
from gossamer.core.process.signals import GRACE_VARIABLE, grace_period_s
from gossamer.core.units import format_duration
from gossamer.decoupled.messages import Stopping, send
from gossamer.notices import Channel, notify
from gossamer.runtime.membership.stops import LONG_ROUND_S
from gossamer.training.replica import Replica

LEARNER_GRACE_S = 10.0  # beyond two rounds, where a signal sets no limit
MERGE_SHARE = 0.6  # of the grace period, after which no last merge is awaited
GRACE_SHARE = 0.8  # of the grace period that a round may take; the rest is for saving and leaving
_POLL_S = 0.05


class Leaving(Enum):
    """The way in which a worker is exiting before the run's end, if it is."""

    NO = auto()
    DRAINED = auto()  # the coordinator asked it to leave; the values below follow a signal
    AFTER_ROUND = auto()  # it completes and saves the current round first
    AFTER_SAVING = auto()  # it waits for the checkpoint that is being written
    CUT_SHORT = auto()  # its round does not fit into the grace period


@dataclass(eq=False)
class Shutdown:
    """Decides when a worker exits after a signal, and what it saves first.

    Args:
        member: returns the worker's current connections; called only once it has trained.
        second_signal_note: text that tells the user what another signal would do.
    """

    progress: ProcessProgress
    notices: Channel
    is_training: Callable[[], bool]
    member: Callable[[], Member]
    second_signal_note: str
    handles_signals: bool = False  # True in a program whose signal handlers call `end_within`
    round_s: float = 0.0  # the duration of the last round; 0: unknown
    leaving: Leaving = Leaving.NO
    saver: Saver | None = None  # once the run, and so the folder, is known
    _grace_s: float = math.inf  # the grace period, once SIGTERM has come
    _merges_until_s: float = math.inf  # then the worker must save, even without its last merge
    _last_merge_s: float = 0.0  # see `MethodState.last_merge_s`
    _boundary_s: float = math.inf  # when the last round ended
    _has_told_duration: bool = False

    @property
    def saves_and_ends(self) -> bool:
        """Return whether a signal has come, and the worker will save a checkpoint and exit."""
        return self.leaving in (Leaving.AFTER_ROUND, Leaving.AFTER_SAVING)

    @property
    def awaits_merges(self) -> bool:
        """Return whether the shutdown grace period, if any, leaves time to wait for a merge."""
        return time.monotonic() < self._merges_until_s

    @property
    def needs_copies(self) -> bool:
        """Return whether the worker should keep an in-memory copy of its state in case of SIGTERM.

        It should if the grace period is long enough to write a checkpoint, but not to end a round.
        """
        if self.saver is None:
            return False
        grace_s = grace_period_s()
        return self.saver.cost_s < grace_s and self.round_s > GRACE_SHARE * grace_s

    @property
    def is_unsaved(self) -> bool:
        """Return whether exiting now would lose completed rounds that the worker can save."""
        if self.saver is None or self.saver.last is not None:  # that is written on any way out
            return False
        is_new = self.progress.rounds_completed not in (0, self.saver.saved_round)
        return is_new and self.is_training()

    @property
    def is_saving(self) -> bool:
        """Return whether the worker may be saving: it is between rounds, or writes a checkpoint."""
        progress = self.progress
        is_writing = self.saver is not None and self.saver.writing_round is not None
        return is_writing or (
            self.is_training() and progress.round_started < progress.rounds_completed
        )

    def end_after_round(self) -> bool:
        """Arrange for the worker to save and then exit, if exiting now would lose completed rounds.

        It exits after the current round, or after a checkpoint write that is under way. Returns
        False if nothing needs saving.
        """
        if self.saver is not None and self.is_unsaved and not self.saves_and_ends:
            completed = self.progress.rounds_completed
            is_writing = self.saver.writing_round == completed
            self.leaving = Leaving.AFTER_SAVING if is_writing else Leaving.AFTER_ROUND
            self._tell_syncers(needs_merge=True)
            self.progress.report_now.set()  # a launcher waits for a worker that reports this
            again = self.second_signal_note
            if is_writing:
                self.notices.notify(
                    "ends_after_saving",
                    f"round {completed} is being saved: ending when that is done{again}",
                )
                self.saver.when_written(self.progress.report_now.set)
            else:
                self.notices.notify(
                    "ends_after_round",
                    f"round {completed} is not saved: ending after this round{again}",
                )
        return self.saves_and_ends

    def _tell_syncers(self, *, needs_merge: bool) -> None:
        """Tell the syncers that this worker is stopping, and whether it needs a last merge."""
        member = self.member()
        step = time.monotonic_ns()
        message = Stopping(step=step, incarnation=member.incarnation if needs_merge else None)
        for syncer in member.view().running_syncers():
            send(member.transport, syncer, message)

    def end_within(self, grace_s: float, stop: Callable[[], None], *, is_learner: bool) -> None:
        """Handle SIGTERM: save what can be saved within `grace_s` seconds, and end the worker.

        The worker finishes and saves its round if there is time. Otherwise it writes its in-memory
        copy of an earlier round, if any, and `stop` is called.
        """

        def cut_short() -> None:
            if self.is_saving:
                loop.call_later(_POLL_S, cut_short)
            elif self.saver is not None and self.is_unsaved:
                self.saver.write_held()
                self.saver.when_written(end)

        def end() -> None:
            if self.is_unsaved:
                self.leaving = Leaving.CUT_SHORT
            stop()

        if math.isfinite(self._grace_s):  # a repeated signal
            return
        loop = asyncio.get_running_loop()
        if is_learner and math.isinf(grace_s):  # else it could wait forever for an ended syncer
            grace_s = LEARNER_GRACE_S + 2 * self.round_s
        self._grace_s = grace_s
        allowed_s = GRACE_SHARE * grace_s
        left_s = self.round_s and self._boundary_s + self.round_s - time.monotonic()
        if self.is_unsaved and left_s > allowed_s and not self.is_saving:
            cut_short()
        elif not self.end_after_round():
            stop()
        elif math.isfinite(allowed_s):
            self._limit_last_merge(MERGE_SHARE * grace_s, begins_in_s=max(0.0, left_s))
            loop.call_later(allowed_s, cut_short)

    def _limit_last_merge(self, limit_s: float, *, begins_in_s: float) -> None:
        """Await a last merge for `limit_s` from now, or not at all if it would end later.

        Work whose update does not arrive stays in the checkpoint, in doubt until the resume.
        """
        if self._last_merge_s and begins_in_s + self._last_merge_s > limit_s:
            limit_s = 0.0
            duration = format_duration(self._last_merge_s)
            self.notices.notify(
                "last_merge_skipped",
                f"there is no time for a last merge of about {duration}, so the unsent progress "
                f"stays in this worker's checkpoint (`gossamer stop` would wait for that merge)",
            )
        self._merges_until_s = time.monotonic() + limit_s
        asyncio.get_running_loop().call_later(limit_s + _POLL_S, self.member().transport.notify)

    def hurry(self, replica: Replica, rounds_left: int, steps_done: int, inner_steps: int) -> None:
        """If rounds are long, end this one early where that is possible, and say how long it takes.

        It is possible where the data order counts the run's steps: the next round has the rest.

        Args:
            rounds_left: until the worker leaves, with the current one.
            steps_done: of the current round.
        """
        elapsed_s = max(0.0, time.monotonic() - self._boundary_s)
        if max(self.round_s, elapsed_s) < LONG_ROUND_S:
            return
        completed = self.progress.rounds_completed
        round_s = self.round_s or elapsed_s * inner_steps / max(1, steps_done)
        is_last = completed + 1 >= self.member().last_round
        if replica.rounds_passed is not None and rounds_left == 1 and not is_last:
            replica.cut_round = completed
            when = "its current step"
            training_s = round_s / inner_steps
        else:
            when = f"round {completed + rounds_left}"
            training_s = max(0.0, rounds_left * round_s - elapsed_s)
        if not self._has_told_duration:
            self._has_told_duration = True
            saving_s = 0.0 if self.saver is None else self.saver.cost_s
            duration = format_duration(math.ceil(training_s + self._last_merge_s + saving_s))
            text = f"this site stops after {when}; with saving, that takes about {duration}"
            notify("stop_duration", text, severity="info")

    def start_training(self) -> None:
        """Reset the round timer when training starts, so that earlier time counts for no round."""
        self._boundary_s = math.inf

    def pass_boundary(self, last_merge_s: float) -> None:
        """Record the duration of the round that has just ended, and that expected of a last merge.

        If the worker is exiting after a signal, tell the syncers that it needs no further merge.
        """
        self._last_merge_s = last_merge_s
        now_s = time.monotonic()
        self.round_s, self._boundary_s = max(0.0, now_s - self._boundary_s), now_s
        if self.saves_and_ends:
            self.leaving = Leaving.AFTER_ROUND  # there is a newer round to save
            self._tell_syncers(needs_merge=False)

    def stop_note(self, note: str, root: Path | None) -> str:
        """Return the exit message `note`, extended with which round is saved and what is lost."""
        completed = self.progress.rounds_completed
        saved = 0 if self.saver is None else self.saver.saved_round
        if saved:
            note += f", of round {saved} in {root}"
        elif completed:
            note = "stopped before this process has saved a round"
        if self.leaving is Leaving.CUT_SHORT:
            note += (
                f". It had done {completed} rounds, but the next would not end within the "
                f"{self._grace_s:g} s after SIGTERM: lower `checkpoint_every`, or set "
                f"{GRACE_VARIABLE} if your scheduler allows more"
            )
        return note

    def note_interruption(self) -> bool:
        """Record that the worker was interrupted, and return whether it is exiting in mid-round.

        An interruption without a signal counts as a drain: the coordinator asked it to leave.
        """
        if self.leaving is Leaving.NO:
            self.leaving = Leaving.DRAINED
        return self.leaving is Leaving.AFTER_SAVING
