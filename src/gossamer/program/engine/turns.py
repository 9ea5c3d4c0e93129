"""Lets a method update and copy weights during training, without making the loop wait for its GPU.

The method hands the user's thread a `Turn`: updates to apply, weights to copy, and a limit of
steps. The user's thread queues the updates and copies, records a device event, and trains on. The
network thread waits for that event. Until the turn's limit, `run.step` only counts.

Copying buffers, running checks and inspecting the model's modules are deferred until the method
requests anything but a turn, as between two rounds. Losses are read then, or come with the next
turn's copies.
"""

import math
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from gossamer.cluster.job import Losses, Queued
from gossamer.core.tensors.streams import (
    finish_queued,
    mark_queued,
    mark_time,
    pinned_blocks,
    queue_after,
    queue_copy,
    seconds_between,
    used_here,
)
from gossamer.decoupled.vectors.device_check import decodes_like_host
from gossamer.errors import ConfigError
from gossamer.program.engine.engine import UserEngine
from gossamer.program.engine.exchange import Exchange
from gossamer.program.engine.handoff import Answer, EngineRequest, Findings
from gossamer.program.engine.losses import LossSpan
from gossamer.program.engine.proxy import OVERWRITTEN, EngineProxy
from gossamer.program.engine.setup import EngineSetup
from gossamer.program.ranks.commands import (
    Ranges,
    Refresh,
    RefreshRest,
    SiteCommand,
    TakeTurn,
    Train,
)
from gossamer.program.state.frozen_layers import FrozenLayers
from gossamer.program.state.observer import WeightObserver
from gossamer.program.state.parameters import ParameterPart, shapes_of
from gossamer.program.state.state_device import STEPS_MEASURED
from gossamer.program.state.write_checks import WriteChecks
from gossamer.runtime.participant import Stopped
from gossamer.training.device_room import OF_RANK, DeviceRoom, room_bytes
from gossamer.training.replica import TrainReport
from gossamer.training.turn import Turn

_HOST = torch.device("cpu")


def _ranges_of(slices: Sequence[slice]) -> Ranges:
    return [(part.start, part.stop) for part in slices]


class TurnProxy(EngineProxy):
    """The network thread's side of a `TurnEngine`; see `gossamer.cluster.job.TurnTaker`."""

    _losses = Losses()
    _is_overwritten = False

    def start_turn(
        self, turn: Turn, on_step: Callable[[], None], tell: Callable[[Queued | TrainReport], None]
    ) -> Future[TrainReport | None]:
        """Ask the user's thread to apply a turn's updates, copy weights, and train; do not wait.

        Returns a future of the last report on the turn's steps. `tell` is called in the user's
        thread with the copies and the earlier reports.
        """
        program = self._setup.program
        request = TakeTurn(
            limit=turn.limit or None,
            writes=[(_ranges_of(write.slices), write.replaces) for write in turn.writes],
            reads=[_ranges_of(slices) for slices in turn.reads],
            writes_buffers=turn.buffers is not None,
            may_stream=turn.may_stream,
        )
        prepared = mark_queued(program.values.device) if program.site.size == 1 else None
        return self._handoff.submit(EngineRequest(request, on_step, turn, tell, prepared))

    def take_losses(self) -> Losses:
        """Return and clear the training losses that have been read from the device.

        Raises `ConfigError` if the optimizer has overwritten the workers' average.
        """
        if self._is_overwritten:
            raise ConfigError(OVERWRITTEN)
        losses = self._losses
        self._losses = Losses()
        return losses

    def checked(self, losses: Losses, span: LossSpan) -> Losses:
        """Return losses as they are to be reported; see `LossCheck`."""
        return losses._replace(total=self._loss_check.checked(losses.total, span))

    def _send(self, asked: EngineRequest) -> Answer:
        answer = super()._send(asked)
        findings = answer.findings
        if findings is not None:
            self._losses = self.checked(findings.losses, findings.span)
            self._is_overwritten = findings.is_overwritten
        return answer


@dataclass
class _OpenTurn:
    """The state of a `TakeTurn` that is being served, beside its `TurnSteps`.

    Attributes:
        is_last: the next step ends the turn; None: rank 0's flag is unread.
        rounds_passed: the replica's, when the steps began.
        told_steps, told_samples, told_s: the totals reported so far, and the last report's time.
    """

    asked: EngineRequest
    is_last: bool | None = False
    rounds_passed: int | None = None
    told_steps: int = 0
    told_samples: int = 0
    told_s: float = 0.0

    def report(self, num_steps: int, num_samples: int) -> TrainReport:
        """Return what these totals add to the previous report; the loss is NaN."""
        now_s = time.monotonic()
        new_steps = num_steps - self.told_steps
        new_samples = num_samples - self.told_samples
        report = TrainReport(new_steps, math.nan, new_samples, now_s - self.told_s)
        self.told_steps = num_steps
        self.told_samples = num_samples
        self.told_s = now_s
        return report


class TurnEngine(UserEngine):
    """A `UserEngine` that updates and copies weights between steps, without a host sync.

    It also serves `TakeTurn`: updates and copies of weights, then training steps up to a limit. In
    each step rank 0 announces whether the next one is the turn's last. The other ranks read that a
    step later, so they do not wait.
    """

    proxy: TurnProxy

    def __init__(self, setup: EngineSetup) -> None:
        super().__init__(setup)
        self._write_checks = WriteChecks(self.values, self.site, self._to_host)
        self._frozen = FrozenLayers(self.values, self.replica)
        self._known_parts: dict[Ranges, list[ParameterPart]] = {}
        self._turn: _OpenTurn | None = None  # None while another kind of request is served
        self._has_taken_turns = False
        self._has_measured_room = False
        self._unread: tuple[Tensor | float, int] = 0.0, 0  # ended turns' summed losses, and steps
        self._findings: Findings | None = None  # of `_catch_up`, until the next answer

    def _build_proxy(self) -> TurnProxy:
        return TurnProxy(self.setup, self._handoff)

    def _observers(self) -> Sequence[WeightObserver]:
        if self._turn is None:
            return super()._observers()
        frozen = [self._frozen] if self._frozen.is_needed else []
        return *self._common_observers, self._write_checks, *frozen

    @property
    def _device(self) -> torch.device:
        """The model's device."""
        return self.replica.model_device or _HOST

    def close(self) -> None:
        super().close()
        self._frozen.close()
        pinned_blocks.clear()

    def _use_moved_state(self) -> None:
        super()._use_moved_state()
        self.replica.room = None
        self.site.keep_for_shards(OF_RANK, None)
        pinned_blocks.clear()

    # ------------------------------------------------------------------------------------ hand-offs

    def _parts_in(self, ranges: Ranges) -> list[ParameterPart]:
        key = tuple([(start, stop) for start, stop in ranges])
        if key not in self._known_parts:
            self._known_parts[key] = self.values.parts_in([slice(*ends) for ends in key])
        return self._known_parts[key]

    def _prepare_for(self, command: SiteCommand, asked: EngineRequest) -> None:
        request = command.request
        self._turn = _OpenTurn(asked) if isinstance(request, TakeTurn) else None
        if self._weights.is_ahead and (command.method_is_new or self._turn is None):
            with self._handoff.worker.copying():
                self._catch_up(command)
        if command.method_is_new or (isinstance(request, Refresh) and request.to_write):
            self._write_checks.cancel_trial()
        if self._turn is not None:
            self._has_taken_turns = True
            queue_after(asked.prepared, self.values.device)
        super()._prepare_for(command, asked)

    def _begin_turn(self, command: SiteCommand, asked: EngineRequest) -> None:
        request = command.request
        turn = self._turn
        if turn is None:
            super()._begin_turn(command, asked)
            return
        assert isinstance(request, TakeTurn)
        if request.limit is None:
            written = self._exchange(request, asked, then=set)
            self._write_checks.cancel_trial()
            self._after_merge(written, trains_next=False)
            self._handoff.answer(None)
            return
        load_state = partial(self._load_state, command, trains=True)
        written = self._exchange(request, asked, then=load_state)
        if request.writes_buffers:
            self.values.write_buffers(asked.turn.buffers)
        self._begin_steps(Train(num_steps=1, in_parts=True), asked.on_step)
        self._after_merge(written, trains_next=self._steps.goes_on)
        self._frozen.begin_turn()
        self._weights.note_trained()
        self._weights.note_ahead(is_ahead=True)
        turn.is_last = request.limit <= 1
        turn.rounds_passed = self.replica.rounds_passed
        turn.told_s = time.monotonic()

    def _exchange(
        self, request: TakeTurn, asked: EngineRequest, then: Callable[[], set[int]]
    ) -> set[int]:
        """Queue the requested updates and copies of weights, and pass the copies to the method.

        `then` is called once both are queued. It may load parameters from the flat vector into the
        model, and returns their slots. The result has these and the updated ones.
        """
        if not (request.writes or request.reads):
            return then()
        began = mark_time(self._device, time.perf_counter)
        if request.may_stream:
            self._measure_room()
        # The copies of several ranks form one sharded vector, beside the state.
        room = self.replica.room if request.may_stream and self.site.size == 1 else None
        exchange = Exchange(self.values, self.site, self._weights.behind, self._device, room)
        written = [part for ranges, _ in request.writes for part in self._parts_in(ranges)]
        slots = {part.slot for part in written}
        if written:
            self._write_checks.before_write(written)
            self._weights.pruned.before_write(slots)
            self._write(exchange, request.writes, asked.turn)
            self._weights.note_updated(slots)
        reads = map(self._parts_in, request.reads)
        copies = [self.site.combine(exchange.read(parts), shapes_of(parts)) for parts in reads]
        slots |= then()
        ended = mark_time(self._device, time.perf_counter)
        asked.tell(self._queued(exchange, copies, partial(seconds_between, began, ended)))
        return slots

    def _measure_room(self) -> None:
        """Find the device's room for a state on the host, once the steps' peak is known."""
        if not self._has_measured_room and self.steps_here >= STEPS_MEASURED:
            self._has_measured_room = True
            if self.values.may_stream and room_bytes(self._device):
                is_exact = decodes_like_host(self._device)  # or the CPU keeps the work
                self.replica.room = DeviceRoom(self._device) if is_exact else None
                self.site.keep_for_shards(OF_RANK, self.replica.room)

    def _write(self, exchange: Exchange, writes: Sequence[tuple[Ranges, bool]], turn: Turn) -> None:
        wholes = []
        if self.site.is_leader:
            for write, (ranges, _) in zip(turn.writes, writes, strict=True):
                wholes.append((write.values, shapes_of(self._parts_in(ranges))))
            turn.writes = ()  # their memory is free during the steps
        # Unless the model is ahead, `mark_points` has been called.
        optimizer = self.setup.program.optimizer if self._weights.is_ahead else None
        if optimizer is not None:
            optimizer.mark_points(looks=False)
        for (ranges, replaces), share in zip(writes, self.site.divide(wholes), strict=True):
            exchange.write(self._parts_in(ranges), used_here(share), replaces=replaces)
        if optimizer is not None:
            optimizer.move_points()

    def _queued(
        self, exchange: Exchange, copies: list[Tensor], took_s: Callable[[], float]
    ) -> Queued:
        """Return the pending copies of weights, and the network thread's function to await them.

        That function also returns the losses of the steps before the copies.
        """
        loss, num_steps = self._take_unread()
        span = self._end_loss_span()

        def finish_own() -> float:
            exchange.finish()
            return float(loss)

        finish_all = self._deferred_wait(finish_own, exchange.devices)
        size = self.site.size

        def finish() -> Losses:
            return self.proxy.checked(Losses(finish_all() / size, num_steps), span)

        return Queued(copies, finish, size > 1 or self._device != _HOST, took_s)

    def _as_answer(self, value: object) -> Answer:
        if not self._has_taken_turns:
            return super()._as_answer(value)
        findings = self._findings
        self._findings = None
        return Answer(value, self._deferred_wait(lambda: 0.0, {self._device}), findings)

    def _deferred_wait(
        self, then: Callable[[], float], devices: set[torch.device]
    ) -> Callable[[], float]:
        """Return a function by which the network thread waits for all ranks' queued device work.

        The function then calls `then` on each rank, and returns the sum of the results.
        """
        events = [mark_queued(device) for device in devices | {self.values.device}]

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
        self._weights.note_ahead(is_ahead=False)
        loss, num_steps = self._take_unread()
        span = self._end_loss_span()
        self._mark_points()
        if command.method_is_new:  # its state replaces these steps
            finish_queued(self._device)
            return
        take_buffers = self.values.queue_buffers(self._device)
        if isinstance(command.request, Refresh | RefreshRest):
            self._weights.copies.sample_ahead(self._to_host)
            self._weights.pruned.sample_ahead(self._to_host)
        began_s = time.monotonic()
        finish_queued(self._device)
        waited_s = time.monotonic() - began_s
        take_buffers()
        if self.replica.room is not None:
            self.replica.room.measure()
        total, num_overwritten = self.site.sum([float(loss), self._write_checks.judge()])
        losses = Losses(total / self.site.size, num_steps, waited_s)
        self._findings = Findings(losses, span, is_overwritten=num_overwritten > 0)

    # ---------------------------------------------------------------------------------------- steps

    def _advance(self) -> None:
        super()._advance()
        turn = self._turn
        if turn is None:
            return
        site = self.site
        steps = self._steps
        if site.size > 1:
            is_last = self._was_announced_last(turn)
        else:
            is_last = steps.num_done >= turn.asked.turn.limit
        steps.goes_on = not is_last and self._prepare_step(turn)
        if not steps.goes_on:
            return
        if not site.is_leader:
            turn.is_last = None
            return
        if site.size > 1:
            is_ending = steps.is_stopped or self._handoff.outcome is not None
            turn.is_last = is_ending or steps.num_done + 1 >= turn.asked.turn.limit
            site.announce(turn.is_last)
        if steps.num_done >= turn.asked.turn.tell_at:
            num_samples = steps.num_samples // self.setup.ranks_per_batch
            turn.asked.tell(turn.report(steps.num_done, num_samples))

    def _ends_turn(self) -> bool:
        if self._turn is None:
            return super()._ends_turn()
        if self.site.size > 1:
            return self._was_announced_last(self._turn)
        return self._steps.num_done + 1 >= self._turn.asked.turn.limit

    def _was_announced_last(self, turn: _OpenTurn) -> bool:
        """Return rank 0's decision whether this step is the last of the requested ones."""
        if turn.is_last is None:
            turn.is_last = self.site.announced()
        return turn.is_last

    def _prepare_step(self, turn: _OpenTurn) -> bool:
        """Prepare the next step's data and learning rates; return False if the round is over."""
        setup = self.setup
        share = self.state.share_of_run
        if setup.position is not None:
            if self.replica.rounds_passed != turn.rounds_passed:
                return False
            if not setup.position.begin_turn(1, self.rounds_completed):
                setup.position.show_in(self.replica)
                return False
        if share is not None and setup.length is not None:
            setup.program.rates.move_to(share * setup.length.num_steps)
        return True

    def _end_turn(self) -> None:
        turn = self._turn
        steps = self._steps
        if turn is None:
            super()._end_turn()
            return
        self._was_announced_last(turn)  # or a skipped turn leaves rank 0's flag to the next
        loss, num_steps = self._unread
        self._unread = loss + steps.loss_sum, num_steps + steps.num_done
        if self.replica.rounds_passed != turn.rounds_passed:
            told = turn.told_samples * self.setup.ranks_per_batch
            self._correct_estimates(steps.num_samples - told)
        (num_samples,) = self.site.sum([steps.num_samples])
        report = turn.report(steps.num_done, self._count_turn(num_samples))
        self._handoff.answer(Stopped() if steps.is_stopped else report)
