"""The engine of a user's loop that takes a `Turn` in one hand-off, and never waits for the device.

At the hand-off the user's thread queues the writes and copies, marks their end with an event, and
trains on. The network side waits for that event. A step only counts, until the turn's limit.

Buffers, checks and the look at the model's modules are left until the method asks for anything but
a turn, as at a round's boundary. Losses are read then, or come with the next turn's copies.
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
    """A `UserEngine` that also implements `gossamer.cluster.job.TurnTaker`.

    Rank 0 of a site says in each step whether the next is the turn's last. The others read that a
    step later, so they do not wait for it.
    """

    _turn: Turn  # this and the next two on rank 0 only
    _tell: Callable[[Queued | TrainReport], None]
    _prepared: Any = None  # the event after the network thread's work on the device
    _device = _HOST  # of the model
    _is_in_turn = False
    _is_ahead = False  # the model has trained in turns since `_catch_up`
    _is_last: bool | None = False  # the next step, of the turn; None: rank 0 has announced it
    _rounds_passed: int | None = None  # at the turn's start
    _told = 0, 0, 0.0  # the turn's steps and samples in reports so far, and when the last was
    _unread: tuple[Tensor | float, int] = 0.0, 0  # the sum of ended turns' losses, and their steps
    _losses = Losses()  # that `_catch_up` has read
    _has_overwritten = False
    _has_taken_turns = False
    _await_answer: Callable[[], float] | None = None  # see `_leave_wait`

    # --------------------------------------------------------------------------- the network thread

    def start_turn(
        self, turn: Turn, on_step: Callable[[], None], tell: Callable[[Queued | TrainReport], None]
    ) -> Future[TrainReport | None]:
        """See `gossamer.cluster.job.TurnTaker`."""
        self._turn, self._tell = turn, tell
        self._prepared = mark_queued(self.values.device) if self.site.size == 1 else None
        what = (
            EngineRequest("train", 1, on_step, in_parts=True)
            if turn.limit
            else EngineRequest("exchange")
        )
        what.is_turn = True
        return self._turns.submit(what)

    def take_losses(self) -> Losses:
        """See `gossamer.cluster.job.TurnTaker`."""
        if self._has_overwritten:
            raise ConfigError(OVERWRITTEN)
        losses, self._losses = self._losses, Losses()
        return losses

    def _ask(self, asked: EngineRequest) -> Any:
        answer = super()._ask(asked)
        wait, self._await_answer = self._await_answer, None
        if wait is not None:
            wait()
        return answer

    # ----------------------------------------------------------------- the user's thread: hand-offs

    def begin(self) -> None:
        super().begin()
        self._device = self.replica.model_device or _HOST
        self._checks = WriteChecks(self.values, self.site, self._to_host)
        self._known_parts: dict[Ranges, list[ParameterPart]] = {}

    def _command_for(self, asked: EngineRequest, command: SiteCommand) -> SiteCommand:
        if not asked.is_turn:
            return super()._command_for(asked, command)
        if self.site.size > 1 and not self._is_ahead:  # the flat vector is about to be read
            self.site.finish_arithmetic(self.values.device)
        turn = self._turn
        return replace(
            command,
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
        self._is_ahead, self._is_last = True, command.limit <= 1
        self._behind = set(self._all_slots)
        self._rounds_passed = self.replica.rounds_passed
        self._told = 0, 0, time.monotonic()

    def _give_written(self, command: SiteCommand) -> None:
        if not self._is_ahead:
            super()._give_written(command)

    def _exchange(self, command: SiteCommand, then: Callable[[], None]) -> None:
        """Queue the turn's writes and copies; `then` may bring the flat vector's to the model."""
        if not (command.writes or command.reads):
            then()
            return
        began = mark_time(self._device)
        exchange = Exchange(self.values, self.site, self._behind, self._device)
        written = [part for ranges, _ in command.writes for part in self._parts_in(ranges)]
        if written:
            self._checks.before_write(written)
            self._write(exchange, command.writes)
            self._written |= {part.slot for part in written} - self._behind
        reads = map(self._parts_in, command.reads)
        copies = [self.site.combine(exchange.read(parts), shapes_of(parts)) for parts in reads]
        then()
        if written:
            self._checks.after_write(written)
        self._hand_over(exchange, copies, partial(seconds_between, began, mark_time(self._device)))

    def _write(self, exchange: Exchange, writes: Sequence[tuple[Ranges, bool]]) -> None:
        wholes = []
        if self.site.is_leader:
            given = zip(self._turn.writes, writes, strict=True)
            wholes = [(write.values, shapes_of(self._parts_in(at))) for write, (at, _) in given]
            self._turn.writes = ()  # their memory is free during the steps
        optimizer = self.optimizer if self._is_ahead else None  # or its points are marked already
        if optimizer is not None:
            optimizer.mark_points(looks=False)
        for (ranges, replaces), share in zip(writes, self.site.divide(wholes), strict=True):
            exchange.write(self._parts_in(ranges), used_here(share), replaces=replaces)
        if optimizer is not None:
            optimizer.move_points()

    def _hand_over(
        self, exchange: Exchange, copies: list[Tensor], took_s: Callable[[], float]
    ) -> None:
        """Tell the network thread how to wait for the copies, and for the losses before them."""
        loss, num_steps = self._take_unread()

        def finish_own() -> float:
            exchange.finish()
            return float(loss)

        finish_all, size = self._leave_wait(finish_own), self.site.size

        def finish() -> Losses:
            return Losses(finish_all() / size, num_steps)

        if self.site.is_leader:
            self._tell(Queued(copies, finish, size > 1 or self._device != _HOST, took_s))

    def _answer(self, value: object) -> None:
        if not self._has_taken_turns:
            super()._answer(value)
            return
        self._await_answer = self._leave_wait(lambda: 0.0)
        self._turns.answer(value)

    def _leave_wait(self, then: Callable[[], float]) -> Callable[[], float]:
        """Return a function that waits for what all ranks have queued, and sums their `then()`."""
        events = [
            mark_queued(device) for device in dict.fromkeys((self._device, self.values.device))
        ]

        def wait() -> float:
            for event in filter(None, events):
                event.synchronize()
            return then()

        return self.site.leave_to_leader(wait)

    def _take_unread(self) -> tuple[Tensor | float, int]:
        (loss, num_steps), self._unread = self._unread, (0.0, 0)
        return self._to_host(loss) if isinstance(loss, Tensor) else loss, num_steps

    def _to_host(self, tensor: Tensor) -> Tensor:
        """Return a copy that has its values when the model's device has done its queued work."""
        return queue_copy(tensor, _HOST) if tensor.device == self._device else tensor.to(_HOST)

    def _catch_up(self, command: SiteCommand) -> None:
        """Do what the turns have left out."""
        self._is_ahead = False
        loss, num_steps = self._take_unread()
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
        self._losses = Losses(total / self.site.size, num_steps, waited_s)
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
        site, done = self.site, self._num_done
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

    def _was_announced_last(self) -> bool:
        if self._is_last is None:
            self._is_last = self.site.announced()
        return self._is_last

    def _prepare_step(self) -> bool:
        """Prepare data and rates for one more step; return False if the round has none."""
        replica, position, share = self.replica, self.position, self.share_of_run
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
        """Return the report of the steps since the last, given the turn's samples so far."""
        (steps, samples, then_s), now_s = self._told, time.monotonic()
        self._told = self._num_done, num_samples, now_s
        return TrainReport(self._num_done - steps, math.nan, num_samples - samples, now_s - then_s)

    def _end_turn(self) -> None:
        if not self._is_in_turn:
            super()._end_turn()
            return
        self._was_announced_last()  # a skipped turn must not leave that to the next
        loss, num_steps = self._unread
        self._unread = loss + self._loss_sum, num_steps + self._num_done
        if self.replica.rounds_passed != self._rounds_passed:
            self._correct_samples(self._num_samples - self._told[1] * self.ranks_per_batch)
        (num_samples,) = self.site.sum([self._num_samples])
        report = self._report(self._count_turn(num_samples))
        self._turns.answer(Stopped() if self._is_stopped else report)
