"""Ends a user's program at a signal, or when a rank of its site hangs.

A training loop may wait in a collective forever, so each rank has a watchdog thread. Rank 0 decides
for all ranks. The others decide only if rank 0 is silent.
"""

import os
import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextvars import copy_context
from typing import Any, NamedTuple, NoReturn

from gossamer.cluster.process.trainer import print_stacks
from gossamer.cluster.process.worker import WorkerProcess
from gossamer.cluster.signal_relay import follow_relay
from gossamer.core.process.signals import grace_period_s
from gossamer.errors import Interrupted, RunFailed
from gossamer.notices import notify
from gossamer.program.engine.engine import UserEngine
from gossamer.program.watchdog.hangs import (
    BEAT_S,
    WAITS_FOR_SITE,
    Heartbeat,
    Heartbeats,
    StackSample,
    hanging,
    name_hung,
    position_of,
)
from gossamer.program.watchdog.signals import CaughtSignals, die_by
from gossamer.runtime.membership.records import OWN_WORK_PATIENCE_S

PATIENCE_S = 10.0, 60.0  # an evicted site may stall for a deadline more, within these limits
ANSWER_S = 5.0  # after a signal, a rank that is silent for so long will not help to save
NOTICE_S = 2.0  # time for the last messages to the coordinator and to the other ranks
_FAILED = 3  # the exit code of `RunFailed`


class NetworkThread(NamedTuple):
    """The watchdog's handle on the worker that runs in rank 0's network thread.

    Args:
        call: schedules a function, with its arguments, in the network thread.
        stop: cancels the worker, and must run in that thread; the coordinator is told the error, if
            there is one.
    """

    process: WorkerProcess
    call: Callable[..., None]
    stop: Callable[[BaseException | None], None]


class RankWatchdog:
    """A thread on each rank that ends the program after a signal, or when a rank hangs.

    After a signal it first lets the worker save. Raises `ConfigError` for an invalid grace period.

    Attributes:
        loop_thread: the ID of the training loop's thread.
        result: the future of the network thread, on rank 0.
        is_leaving: the training loop has left the run.
        ends_program: the watchdog has stopped the worker and will end the program, so the training
            loop must not take that for the end of the run.
    """

    def __init__(self, engine: UserEngine) -> None:
        self.loop_thread = threading.get_ident()
        self._network: NetworkThread | None = None
        self.result: Future[Any] | None = None
        self.is_leaving = False
        self.ends_program = False
        self._engine = engine
        self._grace_s = grace_period_s()
        self._parent = os.getppid()
        self._signal = 0  # the signal that any rank has received, or 0
        # Seconds since the signal, since the worker's end, and since any rank's loop has moved.
        self._signalled_s = 0.0
        self._ended_s = 0.0
        self._still_s = 0.0
        self._positions: dict[int, StackSample] = {}
        self._closed = threading.Event()
        self._beats = Heartbeats({}, self._exit)
        self._follows_interrupt = False
        self._signals = CaughtSignals(self._defers_interrupt)
        follow_relay()
        self._thread = threading.Thread(
            target=copy_context().run, args=[self._watch], name="gossamer-watchdog", daemon=True
        )
        self._thread.start()

    def watch_ranks(self) -> None:
        """Start the heartbeats between the site's ranks, once all of them have entered the run."""
        self._beats = Heartbeats(self._engine.site.heartbeat_channels, self._exit, self._is_unsaved)

    def watch_worker(self, network: NetworkThread) -> None:
        """Register rank 0's worker, so that the watchdog can make it save or stop."""
        network.process.shutdown.handles_signals = bool(self._signals.taken)
        self._network = network

    def was_told_to_stop(self) -> bool:
        """Return whether this rank has received a signal to stop."""
        return self._signals.was_told_to_stop()

    def leave_ranks(self) -> None:
        """Stop the heartbeats between ranks. If a rank hangs meanwhile, the program is ended."""
        self._beats.close()

    def close(self) -> None:
        """Stop the watchdog thread, and restore the signal handlers.

        If a signal was caught but has not interrupted the worker, it kills the process now.
        """
        self._closed.set()
        self._thread.join()
        self._network = None  # it refers to the run, and would keep the model in memory
        number = self._signal or self._signals.received()
        self._signals.close()
        outcome = self._engine.outcome
        has_answered_signal = outcome and isinstance(outcome.error, Interrupted)
        if number and not has_answered_signal:
            die_by(number)

    def _watch(self) -> None:
        while not self._closed.wait(BEAT_S):
            beats = self._beats
            number = self._signals.received()
            if beats.heard:
                beats.count(BEAT_S)
                position = position_of(self.loop_thread, self._engine.steps_here)
                beats.sent = Heartbeat(
                    number, position, self._allowed_s(), is_interrupted=self.is_interrupted
                )
                hang = self._missing_heartbeats() or self._standstill()
                if hang:
                    print_stacks()
                    self._fail(_FAILED, hang)
            number = max([number, *(beat.signal for beat in beats.heard.values())])
            if number:
                self._follow_signal(number)
            elif self.is_interrupted and self._network and not self._follows_interrupt:
                self._follows_interrupt = True
                self._network.call(self._save_at_interrupt, self._network.process)

    @property
    def _trains(self) -> bool:
        return self._engine.outcome is None and not self.is_leaving

    # -------------------------------------------------------------------------------------- signals

    def _follow_signal(self, number: int) -> None:
        """Handle a signal: let the worker save and leave, then exit if the loop has not done so.

        Called on each tick of the watchdog after any rank has received the signal.
        """
        is_new = not self._signal
        self._signal = number
        self._signalled_s += BEAT_S
        gone = self._beats.dead + [rank for rank in self._beats.left if rank]  # 0 may have saved
        lost = self._silent_for(ANSWER_S)
        if not lost and self._trains:
            lost = gone
        if lost:
            self._fail(-number, f"rank {lost[0]} of this site has ended or hangs")
        if not self._trains:
            if is_new and not self.is_leaving and self._signals.received():
                die_by(number)
            return
        if 0 in self._beats.heard:
            return
        if self._network is None or self.result is None:
            self._exit(-number, "")
        process = self._network.process
        if is_new:
            is_orphan = os.getppid() != self._parent
            after = ", after its parent process has ended" if is_orphan else ""
            process.stop_reason = f"stopped by {signal.Signals(number).name}{after}"
            self._network.call(process.end_within, self._grace_s, self._stop_within_round)
        if self.result.done():
            self._ended_s += BEAT_S
        # At a boundary the loop learns of the worker's end at once, and within a round it does not.
        notice_s = 0.0 if self.ends_program else NOTICE_S
        has_ended = self._ended_s > notice_s
        is_overdue = self._signalled_s > self._grace_s + ANSWER_S
        if has_ended or (is_overdue and not process.shutdown.is_saving):
            self._exit(-number, f"interrupted: {process.stop_note()}")

    @property
    def is_interrupted(self) -> bool:
        """Return whether any rank has deferred a Ctrl-C, which the training loop has to raise."""
        others = self._beats.heard.values()
        return any(beat.is_interrupted for beat in others) or self._signals.is_interrupted

    def _defers_interrupt(self) -> bool:
        """Return whether a Ctrl-C must wait until the site has saved; runs in the signal handler.

        Only rank 0 knows that, and its last heartbeat may be older than the end of a round. So the
        other ranks wait for a new one. If rank 0 is only silent, they leave the decision to it.
        """
        beats = self._beats
        if 0 in beats.heard and self._trains and not beats.await_news(ANSWER_S):
            return not (beats.left or beats.dead)
        return self._is_unsaved()

    def _is_unsaved(self) -> bool:
        network = self._network  # which `close` may drop meanwhile
        if network is None:
            return self._trains and self._beats.heard.get(0, Heartbeat()).is_unsaved
        return self._trains and network.process.shutdown.is_unsaved

    def _save_at_interrupt(self, process: WorkerProcess) -> None:
        if process.end_after_round():
            notify("interrupt_deferred", "Ctrl-C again ends at once, unsaved", severity="info")
        elif self._trains:  # the round was saved meanwhile
            self._signals.is_interrupted = True
            os.kill(os.getpid(), signal.SIGINT)

    def _stop_within_round(self) -> None:
        if self._network is not None:
            self.ends_program = True
            self._network.stop(None)

    # ---------------------------------------------------------------------------------------- hangs

    def _timeout_s(self) -> float:
        assert self._network is not None
        least_s, most_s = PATIENCE_S
        return min(max(least_s, self._network.process.job.settings.deadline_s), most_s)

    def _allowed_s(self) -> float:
        """Return the seconds that a rank may send no heartbeat, as in a call that holds the GIL.

        The limit does not rely on the coordinator: rank 0 hears nothing of an eviction while it
        waits for the silent rank.
        """
        if self._network is None:
            return self._beats.heard.get(0, Heartbeat()).allowed_s
        process = self._network.process
        busy_until_s = max(dict(process.progress.busy_works).values(), default=0.0)
        starting_s = process.first_step_s if process.progress.starting else 0.0
        excused_s = max(starting_s, busy_until_s - time.monotonic())
        if busy_until_s > time.monotonic():  # the silence so far is part of the announced work
            excused_s += max(self._beats.silent_s.values())
        return excused_s + process.job.settings.deadline_s + self._timeout_s()

    def _silent_for(self, seconds: float) -> list[int]:
        beats = self._beats
        unneeded = () if self._trains else (*beats.left, *beats.dead)
        return [rank for rank, s in beats.silent_s.items() if s > seconds and rank not in unneeded]

    def _missing_heartbeats(self) -> str | None:
        """Return an error message if any rank's heartbeats have stopped for too long; else None."""
        allowed_s = self._beats.sent.allowed_s
        ranks = self._silent_for(allowed_s)
        if not ranks:
            return None
        return f"{hanging(ranks)}: no heartbeat for {allowed_s:.0f} s"

    def _standstill(self) -> str | None:
        """Return an error message that locates a hang, or None if the site does not hang.

        The site hangs if it has been evicted or its worker has ended, and no rank's training loop
        has moved for a while since.
        """
        if self._network is None or self.result is None:
            return None
        process = self._network.process
        beats = self._beats
        before = self._positions
        now = {rank: beat.position for rank, beat in {0: beats.sent, **beats.heard}.items()}
        self._positions = now
        is_out = self._trains and (process.is_given_up or self.result.done())
        if is_out and now == before:
            self._still_s += BEAT_S
        else:
            self._still_s = 0.0
        if self._still_s <= self._timeout_s():
            return None
        if ranks := self._silent_for(self._timeout_s()):
            return f"{hanging(ranks)}: no heartbeat for {beats.silent_s[ranks[0]]:.0f} s"
        if any(position.activity != WAITS_FOR_SITE for position in now.values()):
            return f"{name_hung(now)} (if that is long work, announce it with `run.busy`)"
        work = process.progress.stalled(OWN_WORK_PATIENCE_S)
        return None if work is None else f"this site hangs in {work.reason}"

    # --------------------------------------------------------------------------------------- ending

    def _fail(self, code: int, cause: str) -> NoReturn:
        """Report `cause` to the coordinator if this is rank 0, and then exit the process."""
        if self._network is not None and self.result is not None:
            self.ends_program = True
            self._network.call(self._network.stop, RunFailed(cause))
            wait([self.result], NOTICE_S)
        advice = "start it again, as `torchrun --max-restarts` does, and it rejoins"
        self._exit(code, f"{cause}. The site ends; {advice}")

    def _exit(self, code: int, message: str) -> NoReturn:
        """Exit this process at once, and from rank 0 all others; a negative `code` is a signal.

        The stack is not unwound, as clean-up would wait for the rank that hangs.
        """
        if message:
            notify("interrupted" if code < 0 else "site_ends", message)
        if self._engine.site.is_leader and self._beats.heard:
            self._beats.sent = Heartbeat(end=(code, message if code > 0 else ""))
            self._beats.close(NOTICE_S)
        if code < 0:
            die_by(-code)
        os._exit(code)
