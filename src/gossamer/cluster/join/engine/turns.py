"""Lets a method update and copy weights during training, without making the loop wait for its GPU.

The method hands the user's thread a `Turn`: updates to apply, weights to copy, and a limit of
steps. The user's thread queues the updates and copies, records a device event, and trains on. The
network thread waits for that event. Until the turn's limit, `run.step` only counts.

Copying buffers, running checks and inspecting the model's modules are deferred until the method
requests anything but a turn, as between two rounds. Losses are read then, or come with the next
turn's copies.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from gossamer.cluster.job import Losses, Queued
from gossamer.cluster.join.engine.engine import OVERWRITTEN, UserEngine
from gossamer.cluster.join.engine.exchange import Exchange
from gossamer.cluster.join.engine.handoff import EngineRequest
from gossamer.cluster.join.ranks.commands import Ranges, SiteCommand
from gossamer.cluster.join.state.parameters import ParameterPart, shapes_of
from gossamer.cluster.join.state.write_checks import WriteChecks
from gossamer.errors import ConfigError
from gossamer.runtime.participant import Stopped
from gossamer.training.replica import TrainReport
from gossamer.training.turn import Turn
from gossamer.utils.pinned import pinned_blocks
from gossamer.utils.streams import (
    finish_queued,
    mark_queued,
    mark_time,
    queue_after,
    queue_copy,
    seconds_between,
    used_here,
)

_HOST = torch.device("cpu")


def _ranges_of(slices: Sequence[slice]) -> Ranges:
    return [(part.start, part.stop) for part in slices]


class TurnEngine(UserEngine):
    """A `UserEngine` that updates and copies weights between steps, without a host sync.

    It implements `gossamer.cluster.job.TurnTaker`. A turn is one request of the method: updates and
    copies of weights, then training steps up to a limit. In each step rank 0 announces whether the
    next one is the turn's last. The other ranks read that a step later, so they do not wait.
    """

    _turn: Turn  # this and the next two on rank 0 only
    _tell: Callable[[Queued | TrainReport], None]
    _prepared: Any = None  # the event after the network thread's work on the device
    _device = _HOST  # the model's device
    _is_in_turn = False
    _is_ahead = False  # the model has trained in turns since `_catch_up`
    _is_last: bool | None = False  # the next step ends the turn; None: rank 0's flag is unread
    _rounds_passed: int | None = None  # at the turn's start
    _told = 0, 0, 0.0  # the turn's steps and samples reported so far, and the last report's time
    _unread: tuple[Tensor | float, int] = 0.0, 0  # the sum of ended turns' losses, and their steps
    _losses = Losses()  # the losses that `_catch_up` has read
    _has_overwritten = False
    _has_taken_turns = False
    _await_answer: Callable[[], float] | None = None  # see `_deferred_wait`

    # --------------------------------------------------------------------------- the network thread

    def start_turn(
        self, turn: Turn, on_step: Callable[[], None], tell: Callable[[Queued | TrainReport], None]
    ) -> Future[TrainReport | None]:
        """Ask the user's thread to apply a turn's updates, copy weights, and train; do not wait.

        Returns a future of the last report on the turn's steps. `tell` is called in the user's
        thread with the copies and the earlier reports.
        """
        self._turn = turn
        self._tell = tell
        self._prepared = mark_queued(self.values.device) if self.site.size == 1 else None
        train = SiteCommand("train", num_steps=1, in_parts=True)
        command = train if turn.limit else SiteCommand("exchange")
        return self._turns.submit(EngineRequest(command, on_step, is_turn=True))

    def take_losses(self) -> Losses:
        """Return and clear the training losses that have been read from the device.

        Raises `ConfigError` if the optimizer has overwritten the workers' average.
        """
        if self._has_overwritten:
            raise ConfigError(OVERWRITTEN)
        losses = self._losses
        self._losses = Losses()
        return losses

    def _ask(self, command: SiteCommand, on_step: Callable[[], None] | None = None) -> Any:
        answer = super()._ask(command, on_step)
        wait = self._await_answer
        self._await_answer = None
        if wait is not None:
            wait()
        return answer

    # ----------------------------------------------------------------- the user's thread: hand-offs

    def begin(self) -> None:
        super().begin()
        self._device = self.replica.model_device or _HOST
        self._checks = WriteChecks(self.values, self.site, self._to_host)
        self._known_parts: dict[Ranges, list[ParameterPart]] = {}

    def close(self) -> None:
        super().close()
        pinned_blocks.clear()

    def _command_for(self, asked: EngineRequest) -> SiteCommand:
        if not asked.is_turn:
            return asked.command
        if self.site.size > 1 and not self._is_ahead:  # the flat vector is about to be read
            self.site.finish_arithmetic(self.values.device)
        turn = self._turn
        return replace(
            asked.command,
            limit=turn.limit,
            writes=[(_ranges_of(write.slices), write.replaces) for write in turn.writes],
            reads=[_ranges_of(slices) for slices in turn.reads],
            writes_buffers=turn.buffers is not None,
        )

    def _parts_in(self, ranges: Ranges) -> list[ParameterPart]:
        key = tuple([(start, stop) for start, stop in ranges])
        if key not in self._known_parts:
            self._known_parts[key] = self.values.parts_in([slice(*ends) for ends in key])
        return self._known_parts[key]

    def _prepare_for(self, command: SiteCommand) -> None:
        self._is_in_turn = command.limit is not None
        if self._is_ahead and (command.method_is_new or not self._is_in_turn):
            with self.copying():
                self._catch_up(command)
        if command.method_is_new or command.to_write:
            self._checks.trial = []
        if self._is_in_turn:
            self._has_taken_turns = True
            queue_after(self._prepared, self.values.device)
        super()._prepare_for(command)

    def _serve(self, command: SiteCommand) -> None:
        if command.what != "exchange":
            super()._serve(command)
            return
        with self.copying():
            self._exchange(command, then=lambda: None)
        self._checks.trial = []
        self._turns.answer(None)

    def _begin_turn(self, command: SiteCommand) -> None:
        if command.limit is None:
            super()._begin_turn(command)
            return
        self._exchange(command, then=partial(self._load_state, command))
        if command.writes_buffers:
            self.values.write_buffers(self._turn.buffers if self.site.is_leader else None)
        self._begin_steps(command)
        self._is_ahead = True
        self._is_last = command.limit <= 1
        self._behind = set(self._all_slots)
        self._rounds_passed = self.replica.rounds_passed
        self._told = 0, 0, time.monotonic()

    def _give_written(self, command: SiteCommand) -> None:
        if not self._is_ahead:
            super()._give_written(command)

    def _exchange(self, command: SiteCommand, then: Callable[[], None]) -> None:
        """Queue the requested updates and copies of weights, and pass the copies to the method.

        `then` is called once both are queued. It may load values from the flat vector into the
        model.
        """
        if not (command.writes or command.reads):
            then()
            return
        began = mark_time(self._device, time.perf_counter)
        exchange = Exchange(self.values, self.site, self._behind, self._device)
        written = [part for ranges, _ in command.writes for part in self._parts_in(ranges)]
        if written:
            self._checks.before_write(written)
            self._write(exchange, command.writes)
            self._written |= {part.slot for part in written} - self._behind
            self.projections.note_merged(part.slot for part in written)
        reads = map(self._parts_in, command.reads)
        copies = [self.site.combine(exchange.read(parts), shapes_of(parts)) for parts in reads]
        then()
        if written:
            self._checks.after_write(written)
        ended = mark_time(self._device, time.perf_counter)
        self._hand_over(exchange, copies, partial(seconds_between, began, ended))

    def _write(self, exchange: Exchange, writes: Sequence[tuple[Ranges, bool]]) -> None:
        wholes = []
        if self.site.is_leader:
            for write, (ranges, _) in zip(self._turn.writes, writes, strict=True):
                wholes.append((write.values, shapes_of(self._parts_in(ranges))))
            self._turn.writes = ()  # their memory is free during the steps
        optimizer = self.optimizer if self._is_ahead else None  # else `mark_points` was called
        if optimizer is not None:
            optimizer.mark_points(looks=False)
        for (ranges, replaces), share in zip(writes, self.site.divide(wholes), strict=True):
            exchange.write(self._parts_in(ranges), used_here(share), replaces=replaces)
        if optimizer is not None:
            optimizer.move_points()

    def _hand_over(
        self, exchange: Exchange, copies: list[Tensor], took_s: Callable[[], float]
    ) -> None:
        """Give the network thread the pending copies of weights, and a function that awaits them.

        That function also returns the losses of the steps before the copies.
        """
        loss, num_steps = self._take_unread()
        checked = self._take_loss_check()

        def finish_own() -> float:
            exchange.finish()
            return float(loss)

        finish_all = self._deferred_wait(finish_own)
        size = self.site.size

        def finish() -> Losses:
            return Losses(checked(finish_all()) / size, num_steps)

        if self.site.is_leader:
            self._tell(Queued(copies, finish, size > 1 or self._device != _HOST, took_s))

    def _answer(self, value: object) -> None:
        if not self._has_taken_turns:
            super()._answer(value)
            return
        self._await_answer = self._deferred_wait(lambda: 0.0)
        self._turns.answer(value)

    def _deferred_wait(self, then: Callable[[], float]) -> Callable[[], float]:
        """Return a function by which the network thread waits for all ranks' queued device work.

        The function then calls `then` on each rank, and returns the sum of the results.
        """
        events = [
            mark_queued(device) for device in dict.fromkeys((self._device, self.values.device))
        ]

        def wait() -> float:
            for event in filter(None, events):
                event.synchronize()
            return then()

        return self.site.leave_to_leader(wait)

    def _take_unread(self) -> tuple[Tensor | float, int]:
        """Return and reset the unreported loss sum and its step count, without a host sync."""
        loss, num_steps = self._unread
        self._unread = (0.0, 0)
        return self._to_host(loss) if isinstance(loss, Tensor) else loss, num_steps

    def _to_host(self, tensor: Tensor) -> Tensor:
        """Start an asynchronous copy to the host; it is valid once the device's queue is done."""
        return queue_copy(tensor, _HOST) if tensor.device == self._device else tensor.to(_HOST)

    def _catch_up(self, command: SiteCommand) -> None:
        """Wait for the device, and do the deferred work: read losses and buffers, run checks."""
        self._is_ahead = False
        loss, num_steps = self._take_unread()
        checked = self._take_loss_check()
        if self.optimizer is not None:
            self.optimizer.mark_points()
        if command.method_is_new:  # its state replaces these steps
            finish_queued(self._device)
            return
        take_buffers = self.values.queue_buffers(self._device)
        if command.what == "refresh":
            self._copies.sample_ahead(self._to_host)
        began_s = time.monotonic()
        finish_queued(self._device)
        waited_s = time.monotonic() - began_s
        take_buffers()
        total, num_overwritten = self.site.sum([float(loss), self._checks.is_overwritten()])
        self._losses = Losses(checked(total) / self.site.size, num_steps, waited_s)
        self._has_overwritten = num_overwritten > 0
        if self._checks.moves_frozen():
            self._warn_of_moves(self._checks.frozen[0])
        self._checks.frozen = self.values.frozen()
        self.replica.frozen = self.values.slices_of(self._checks.frozen)

    # --------------------------------------------------------------------- the user's thread: steps

    def _advance(self) -> None:
        super()._advance()
        if not self._is_in_turn:
            return
        if self._checks.trial:
            self._checks.stepped()
        site = self.site
        done = self._num_done
        is_last = self._was_announced_last() if site.size > 1 else done >= self._turn.limit
        self._turn_goes_on = not is_last and self._prepare_step()
        if not self._turn_goes_on:
            return
        if not site.is_leader:
            self._is_last = None
            return
        if site.size > 1:
            is_ending = self._is_stopped or self._turns.outcome is not None
            self._is_last = is_ending or done + 1 >= self._turn.limit
            site.announce(self._is_last)
        if done >= self._turn.tell_at:
            self._tell(self._report(self._num_samples // self.ranks_per_batch))

    def _ends_turn(self) -> bool:
        if not self._is_in_turn:
            return super()._ends_turn()
        if self.site.size > 1:
            return self._was_announced_last()
        return self._num_done + 1 >= self._turn.limit

    def _was_announced_last(self) -> bool:
        """Return rank 0's decision whether this step is the last of the requested ones."""
        if self._is_last is None:
            self._is_last = self.site.announced()
        return self._is_last

    def _prepare_step(self) -> bool:
        """Prepare the next step's data and learning rates; return False if the round is over."""
        replica = self.replica
        position = self.position
        share = self.share_of_run
        if position is not None:
            if replica.rounds_passed != self._rounds_passed:
                return False
            if not position.begin_turn(1, self.rounds_completed):
                position.show_in(replica)
                return False
        if share is not None and self.length is not None:
            self.rates.move_to(share * self.length.num_steps)
        return True

    def _report(self, num_samples: int) -> TrainReport:
        """Return the steps, samples and seconds since the previous report; its loss is NaN.

        `num_samples` is the total since the method's current request for steps began.
        """
        steps, samples, then_s = self._told
        now_s = time.monotonic()
        self._told = self._num_done, num_samples, now_s
        return TrainReport(self._num_done - steps, math.nan, num_samples - samples, now_s - then_s)

    def _end_turn(self) -> None:
        if not self._is_in_turn:
            super()._end_turn()
            return
        self._was_announced_last()  # read rank 0's flag, or a skipped turn leaves it to the next
        loss, num_steps = self._unread
        self._unread = loss + self._loss_sum, num_steps + self._num_done
        if self.replica.rounds_passed != self._rounds_passed:
            self._correct_samples(self._num_samples - self._told[1] * self.ranks_per_batch)
        (num_samples,) = self.site.sum([self._num_samples])
        report = self._report(self._count_turn(num_samples))
        self._turns.answer(Stopped() if self._is_stopped else report)
