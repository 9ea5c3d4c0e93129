"""Lets a training method run its inner steps in the user's own loop, model and optimizer.

The method works on a *flat vector* of all trainable parameters, in which each parameter has a
*slot*. `UserEngine` serves its requests in the user's thread. A *turn* is the series of steps for
one request.
"""

import math
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from gossamer.core.tensors.streams import finish_queued
from gossamer.notices import notify
from gossamer.program.engine.handoff import (
    Answer,
    EndOfPart,
    EngineRequest,
    Handoff,
    Trained,
)
from gossamer.program.engine.inbox import Inbox
from gossamer.program.engine.loop_checks import LoopChecks
from gossamer.program.engine.losses import FirstLoss, LossSpan
from gossamer.program.engine.proxy import EngineProxy
from gossamer.program.engine.queries import Queries
from gossamer.program.engine.setup import EngineSetup
from gossamer.program.engine.step_figures import SampleCounts, StepRates
from gossamer.program.engine.weight_sync import WeightSync
from gossamer.program.projections.bounds import GivenProjection, Projections
from gossamer.program.projections.pruning import ZeroMasks
from gossamer.program.projections.search import ProjectionSearch
from gossamer.program.ranks.commands import (
    CallEvaluate,
    Conclude,
    End,
    MoveState,
    Refresh,
    RefreshRest,
    Request,
    SiteCommand,
    TakeTurn,
    Train,
    WorkerState,
    resumes_loop,
)
from gossamer.program.ranks.site import raisable
from gossamer.program.schedule.loop_scaling import LoopScaling
from gossamer.program.state.batch_norm import RecentBatches
from gossamer.program.state.ema import EmaObserver
from gossamer.program.state.observer import WeightObserver
from gossamer.program.state.optimizer import UserMoments, UserOptimizer
from gossamer.program.state.user_state import GlobalGenerators
from gossamer.program.state.write_checks import AverageChecks
from gossamer.program.zero.parameters import ZeroParameters
from gossamer.program.zero.projection import ZeroProjection
from gossamer.runtime.participant import Stopped
from gossamer.training.devices import to_host
from gossamer.training.replica import TrainReport

_SINGLE_STEP = Train(num_steps=1, in_parts=False)  # of a method that exchanges after each step


@dataclass
class TurnSteps:
    """The steps of the current turn, or of the last one.

    Attributes:
        goes_on: another step is due.
        is_stopped: the worker wants no more steps.
        gradients: a closure's, summed over the steps, for the answer.
    """

    request: Train
    on_step: Callable[[], None] = lambda: None
    goes_on: bool = False
    is_stopped: bool = False
    num_done: int = 0
    num_samples: int = 0
    loss_sum: Tensor | float = 0.0
    gradients: Sequence[Tensor] = ()


class UserEngine:
    """Serves a training method's requests for steps and state, in the user's thread.

    Two threads alternate. The network thread asks through `proxy` for a number of optimizer steps,
    and waits. The user's thread does them and calls `step` after each; after the last one `step`
    blocks until more are requested. Each rank of a site has an engine, and gets rank 0's requests.

    Other threads use only `proxy`, `end`, `outcome` and `steps_here`.

    Attributes:
        state: the worker's state when the current turn began.
        is_concluding: training is over, and the network thread waits for a call of `conclude`.
    """

    def __init__(self, setup: EngineSetup) -> None:
        program = setup.program
        self.setup = setup
        self.site = program.site
        self.values = program.values
        self._handoff = Handoff()
        self.proxy = self._build_proxy()
        self.replica = self.proxy.replica
        self._weights = WeightSync(setup, self.replica)
        self._inbox = Inbox(setup, self._handoff, self.replica, self._weights)
        self._scaling = LoopScaling(
            self.values.model,
            program.optimizer,
            self.site,
            setup.position,
            setup.plan,
            batch_note=setup.batch_note,
            counts=setup.counts,
        )
        self._projections = self._build_projections()
        zeros = ZeroMasks(self.values.tensors)
        step_ratio = None if setup.position is None else float(setup.plan.step_ratio)
        ema = EmaObserver(setup.ema, self.values.model, self.site, step_ratio)
        self._average_checks = AverageChecks(self.values, self.site)
        self._batches = RecentBatches(setup.called_model, self.site)
        recording = [self._batches] if self._batches.has_layers else []
        own_buffers = self._weights.own_buffers
        self._common_observers = (self._projections, zeros, ema, own_buffers, *recording)
        self.queries = Queries(
            setup,
            self._handoff,
            self.replica,
            self._weights,
            self._projections,
            zeros,
            self._batches,
        )
        self._loop_checks = LoopChecks(setup)
        self._has_all_losses = True  # since the last `LossSpan`
        self._first_loss: FirstLoss | None = None  # in the run's first steps
        self._samples = SampleCounts()
        self._rates = StepRates(self.replica)
        self._steps = TurnSteps(Train(num_steps=0))
        self.state = WorkerState()
        self.rounds_completed = 0
        self.is_concluding = False

    def _build_proxy(self) -> EngineProxy:
        return EngineProxy(self.setup, self._handoff)

    def _build_projections(self) -> Projections:
        project = self.setup.project
        if project is None:
            return ProjectionSearch(self.values, self.site, self._ends_turn)
        if project is False:
            return Projections(self.values)
        if isinstance(self.values, ZeroParameters):
            return ZeroProjection(self.values, project, self.replica)
        return GivenProjection(self.values, project, self.replica)

    def _observers(self) -> Sequence[WeightObserver]:
        """Return the observers, with the checks that fit the method's way of writing weights."""
        return *self._common_observers, self._average_checks

    @property
    def outcome(self) -> EndOfPart | None:
        """The worker's summary or error once it has ended; set on all ranks at the same step."""
        return self._handoff.status.outcome

    @property
    def steps_here(self) -> int:
        """The steps that this process has done itself."""
        return self._handoff.status.steps_here

    def end(self, outcome: EndOfPart) -> None:
        """End the run, or this worker's part in it: `step` returns False from now on."""
        self._handoff.end(outcome)

    # ----------------------------------------------------------------------------- the loop's calls

    def begin(self) -> None:
        """Prepare for the first step: read the model's weights, and install the hooks."""
        setup = self.setup
        setup.user_state.check()
        self._weights.begin()
        self._handoff.status.copies_parameters = not self.values.is_shared()
        device = self.replica.model_device or torch.device("cpu")
        self._handoff.status.may_move_state = device.type != "cpu" and self.values.may_move
        setup.user_state.generators = GlobalGenerators(device)
        self._loop_checks.begin()
        self._mark_points()
        self._projections.begin()
        finish_queued(self.values.device)
        self.site.barrier()

    def close(self) -> None:
        """Remove the engine's hooks from the user's optimizers, schedulers, EMAs and RNGs."""
        setup = self.setup
        self._weights.copies.close()
        self._weights.pruned.close()
        self._projections.close()
        self._batches.close()
        setup.program.rates.close()
        setup.ema.restore_decays()
        if setup.user_state.generators is not None:
            setup.user_state.generators.close()
        self._loop_checks.close()
        self._scaling.close()

    def is_over(self) -> bool:
        """Return whether the run is over; warn if a loop keeps asking without doing a step."""
        if self._handoff.status.outcome is not None:
            return True
        self._loop_checks.note_over_read()
        return False

    def check_loop(self) -> None:
        """Warn of mistakes in the user's loop; call it once for each step, before `step`."""
        self._loop_checks.check_step(is_first=not self._handoff.status.steps_here)

    def begin_pass(self, epoch: int | None) -> None:
        """Prepare the schedulers and RNGs for one iteration of `Run.epochs` or `Run.steps`.

        The RNGs are reseeded for each epoch, or without epochs for each round. So sites draw
        different numbers, and a restart misses none that the loop draws after `run.step`, as for an
        evaluation.
        """
        if epoch is not None:
            self.setup.program.rates.begin_epoch(epoch)
        part = self.rounds_completed if epoch is None else epoch
        generators = self.setup.user_state.generators
        replica = self.replica
        assert generators is not None
        generators.begin_stream(replica.worker, replica.skipped_steps, part)

    def step(self, loss: Tensor | float | None, num_samples: Tensor | int) -> bool:
        """Count one optimizer step of the user's loop, and return whether the run continues.

        After the last of the steps that the method has requested, this blocks until it requests
        more.
        """
        status = self._handoff.status
        steps = self._steps
        self._projections.stop_recording()
        if status.outcome is not None:  # undo further steps, to keep the run's result
            self.values.give()
            self.setup.ema.undo_updates()
            return False
        if not status.steps_here:  # the first batch may resize buffers: fail now, not after a round
            self.values.check_buffers()
        if self.values.withheld:
            self.values.take_buffers()
            with self._handoff.worker.copying():
                self._weights.give_withheld()
        status.steps_here += 1
        self.values.holds_own = True
        self.setup.user_state.stepped()
        num_samples = self._samples.count(num_samples)
        steps.num_samples += num_samples
        self.replica.samples_completed += num_samples
        if self.setup.program.optimizer is not None:
            self._add_rate(self.setup.program.optimizer, loss)
        self._add_loss(loss)
        self._advance()
        try:
            steps.on_step()
        except Stopped:
            steps.is_stopped = True
        if steps.goes_on:
            has_ended = steps.is_stopped or self._handoff.outcome is not None
            is_futile = has_ended or self._average_checks.is_overwritten
            # All processes of a site have to do the same number of steps.
            if self.site.size > 1 or not is_futile:
                return True
        return self._yield_to_method()

    def skip_turn(self) -> bool:
        """Skip the rest of the requested steps, and wait for the method's next request for steps.

        Returns False if the run is over.
        """
        self._steps.goes_on = False
        self._projections.stop_recording()
        if self.replica.rounds_passed is not None:
            self.replica.rounds_passed = self.rounds_completed + 1
        return self._yield_to_method()

    def conclude(self, score: float | None = None) -> None:
        """Let the network thread finish the run, after a Trainer's last evaluation and save.

        Args:
            score: offers the current weights as the run's final model; the site with the lowest
                score wins. Infinity offers nothing, but receives the winner's weights. None: the
                program keeps no best model.
        """
        self.is_concluding = False
        if score is not None:
            self.values.rejoin_model()
            self.values.read()
            self._weights.note_replaced()
        self._answer(score)
        self.wait()

    def wait(self) -> bool:
        """Serve the network thread's requests until it asks for steps; False if the run is over."""
        while True:
            request = self._serve_next()
            if isinstance(request, Conclude | End):
                return False
            if resumes_loop(request):
                self._handoff.status.loop_began_s = time.monotonic()
                if self._steps.goes_on:
                    return True
                self._end_turn()  # the method asks for more steps than a short last round has

    # --------------------------------------------------------------------------------------- a step

    def _add_rate(self, optimizer: UserOptimizer, loss: Tensor | float | None) -> None:
        """Add a step's learning rate to the round's sum."""
        replica = self.replica
        replica.step_factor, replica.outer_gain_max = self._scaling.stepped(loss)
        self._rates.add(optimizer.learning_rate, replica.step_factor)  # a scheduler has set it
        optimizer.stepped()

    def _add_loss(self, loss: Tensor | float | None) -> None:
        """Add a step's loss to the turn's sum; None: the program has given none."""
        if isinstance(loss, Tensor):
            # Losses on a device are added there: reading one would wait for all of its work.
            is_on_host = loss.device.type == "cpu"
            loss = float(loss.detach()) if is_on_host else loss.detach().float()
        if loss is None:
            self._has_all_losses = False
            loss = math.nan
        else:
            self._steps.loss_sum = self._steps.loss_sum + loss
        is_first_step = self.replica.steps_completed == 0 and self._steps.num_done == 0
        if is_first_step:
            self._first_loss = FirstLoss(self.setup.position, self._steps.num_samples)
        if self._first_loss is not None and (mean := self._first_loss.add(loss)) is not None:
            self.replica.first_loss = mean
            self._first_loss = None
        self.replica.note_loss(loss)

    def _end_loss_span(self) -> LossSpan:
        """Return the steps since the last call, whose losses now go to the network thread."""
        span = LossSpan(self.replica.steps_completed, self._has_all_losses, self._projections.names)
        self._has_all_losses = True
        return span

    def _advance(self) -> None:
        """Advance the step count, the data position, the schedule and the observers by one step."""
        steps = self._steps
        replica = self.replica
        position = self.setup.position
        rates = self.setup.program.rates
        steps.num_done += 1
        rates.after_step()
        if position is None:
            replica.steps_completed += 1
            steps.goes_on = steps.num_done < steps.request.num_steps
        else:
            steps.goes_on = position.advance()
            position.show_in(replica)
            if self.state.share_of_run is None:
                rates.move_to(replica.steps_completed)
            if steps.goes_on:
                self._scaling.prepare_step()
        steps_left = self._last_step() - replica.steps_completed
        for observer in self._observers():
            observer.after_step(replica.steps_completed, steps_left)

    def _last_step(self) -> float:
        position = self.setup.position
        if position is not None and position.queue is not None:
            return position.queue.settings.last_step
        return math.inf if self.setup.length is None else self.setup.length.num_steps

    def _ends_turn(self) -> bool:
        """Return whether the step under way is expected to be the last of the requested ones."""
        if self.setup.position is not None:
            return self.setup.position.ends_turn
        return self._steps.num_done + 1 >= self._steps.request.num_steps

    # ------------------------------------------------------------------------------------- requests

    def _serve_next(self) -> Request:
        """Wait for a request, serve it, and return it."""
        command, asked = self._inbox.receive()
        self._prepare_for(command, asked)
        request = command.request
        match request:
            case Conclude() | End():
                self._end_training(request, command)
            case Train() | TakeTurn():
                with self._handoff.worker.copying():
                    self._begin_turn(command, asked)
            case Refresh() | RefreshRest():
                self._refresh(request)
                self._answer(None)
            case MoveState():
                self._answer(self._move_state())
            case _:
                if isinstance(request, CallEvaluate):
                    self.rounds_completed = command.rounds_completed
                with self.values.in_use(by_user=True):
                    self._answer(self.queries.answer(request, asked.source))
        return request

    def _prepare_for(self, command: SiteCommand, asked: EngineRequest) -> None:
        if command.method_is_new:
            self._weights.note_replaced()
        if command.kept is not None:
            with self._handoff.worker.copying():
                self._weights.give_kept(command.kept)

    def _answer(self, value: object) -> None:
        """Send the network thread its answer; if that is `Stopped`, it is raised there."""
        answer = self._as_answer(value)
        self._handoff.answer(value if isinstance(value, Stopped) else answer)

    def _as_answer(self, value: object) -> Answer:
        """Wait for all ranks' device work, as the network thread may use another stream."""
        finish_queued(self.values.device)
        self.site.barrier()  # the network thread is about to use the shards of all ranks
        return Answer(value)

    def _refresh(self, request: Refresh | RefreshRest) -> None:
        """Copy from the model, the optimizer and the schedulers to the replica."""
        program = self.setup.program
        with self._handoff.worker.copying():
            if isinstance(request, RefreshRest):
                self._weights.copies.check_weights(self._weights.behind)
            else:
                slots = self._weights.take(request.slots, to_write=request.to_write)
                if request.to_write:
                    after_each_step = self._steps.request == _SINGLE_STEP
                    self._average_checks.before_write(slots, after_each_step=after_each_step)
                    if not after_each_step:  # or all tensors would be sampled in every step
                        self._weights.pruned.before_write(slots)
                if request.slots is not None:
                    return
            if self._steps.request != _SINGLE_STEP:
                self._weights.pruned.review()
            self._weights.take_kept()
        if program.optimizer is not None:
            schedule = program.rates.state(self.replica.worker) | self._scaling.state()
            self._inbox.publish_schedule(schedule)
            program.optimizer.check()

    def _move_state(self) -> bool:
        self._handoff.status.may_move_state = False
        # The method could not write to tensors that a loop's inference mode has made.
        with self._handoff.worker.copying(), torch.inference_mode(False):
            has_moved = self.values.move_if_room()
        if has_moved:
            self._use_moved_state()
        if self.site.is_leader and (note := self.values.device_note):
            notify("state_device", note, severity="detail")
        return has_moved

    def _use_moved_state(self) -> None:
        self.replica.use_moved(self.values.whole, self.values.floats, self.values.integers)

    def _end_training(self, request: Conclude | End, command: SiteCommand) -> None:
        """Adopt the worker's outcome, and give the model its last weights."""
        status = self._handoff.status
        has_result = status.outcome is not None and not self._weights.written
        self.is_concluding = isinstance(request, Conclude)
        if isinstance(request, Conclude):
            status.outcome = EndOfPart(request.summary)
        elif self.site.is_leader:
            status.outcome = self._handoff.outcome
        else:
            status.outcome = EndOfPart(request.summary, raisable(request.error))
        if has_result:
            return
        if request.summary is None:  # an error may have ended a round
            self.values.take_parameters(self._weights.behind)
        self._weights.note_replaced()
        self._load_state(command, trains=False)
        self.values.part_from_model()
        for observer in self._observers():
            observer.at_end()

    def _load_state(self, command: SiteCommand, *, trains: bool) -> set[int]:
        """Load the worker's state into the model, the optimizer and the schedulers.

        Returns the slots that were written.
        """
        setup = self.setup
        replica = self.replica
        state = command.state
        assert state is not None
        self.state = state
        self.rounds_completed = command.rounds_completed
        written = self._weights.give_written(is_trained=state.steps_completed > 0)
        replica.steps_completed = state.steps_completed
        replica.worker = state.worker
        replica.skipped_steps = state.skipped_steps
        if setup.position is not None:
            setup.position.follow(state.entry, state.steps_completed)
        if setup.program.optimizer is not None:
            setup.program.rates.restore_groups(state)
            self._load_optimizer(setup.program.optimizer)
        changes = setup.program.rates.follow(state, setup.length, replica.learning_rate)
        self._scaling.follow(state, trains=trains)
        if changes and trains:
            self._handoff.worker.announce(changes)
        return written

    def _load_optimizer(self, optimizer: UserOptimizer) -> None:
        optimizer.move_points()
        if self.state.moments is None:
            return
        moments = self.replica.optimizer
        assert isinstance(moments, UserMoments)
        # The optimizer moves moments to their parameters' device; step counts stay on the host.
        given = {name: to_host(value) for name, value in moments.taken().items()}
        optimizer.load_state_tensors(given, copy=False, forms=self.state.moments)
        optimizer.move_points()  # the loaded state refers to the weights saved with it

    def _mark_points(self) -> None:
        if self.setup.program.optimizer is not None:
            self.setup.program.optimizer.mark_points()

    # --------------------------------------------------------------------------------------- a turn

    def _begin_turn(self, command: SiteCommand, asked: EngineRequest) -> None:
        assert isinstance(command.request, Train)
        written = self._load_state(command, trains=True)
        self._begin_steps(command.request, asked.on_step)
        self._after_merge(written, trains_next=self._steps.goes_on)

    def _begin_steps(self, request: Train, on_step: Callable[[], None]) -> None:
        position = self.setup.position
        goes_on = True
        if position is not None:
            goes_on = position.begin_turn(request.num_steps, self.rounds_completed)
            position.show_in(self.replica)
            self._scaling.prepare_step()
        if self.state.schedule is not None and goes_on:
            self.setup.program.rates.catch_up()
        self._steps = TurnSteps(request, on_step, goes_on)

    def _after_merge(self, slots: Collection[int], *, trains_next: bool) -> None:
        # In reverse, so that the checks see the merge's result before any projection.
        for observer in reversed(self._observers()):
            observer.after_merge(slots, trains_next=trains_next)
        if trains_next:
            self._weights.pruned.before_steps()

    def _yield_to_method(self) -> bool:
        """End the turn, and wait for the next one; return False if the run is over."""
        if self._steps.num_done:
            for observer in self._observers():
                observer.before_merge()
        self._end_turn()
        return self.wait()

    def _end_turn(self) -> None:
        """Give the network thread the new state and the mean loss."""
        steps = self._steps
        is_overwritten = self._average_checks.is_overwritten
        self._mark_points()
        if steps.goes_on and not is_overwritten:
            self._handoff.answer(Stopped())
            return
        self._correct_estimates(steps.num_samples)
        # First, because the model's own process group may time out if one process is much later.
        loss, num_samples, num_overwritten = self.site.sum(
            [float(steps.loss_sum), steps.num_samples, is_overwritten]
        )
        num_samples = self._count_turn(num_samples)  # reading the loss has awaited the device
        self._weights.note_trained()
        with self._handoff.worker.copying():
            self.values.take_buffers()
        if not steps.request.in_parts:
            self._refresh(Refresh(slots=None, to_write=True))
        self.replica.frozen = self.values.slices_of(self.values.frozen())
        mean = loss / max(1, steps.num_done) / self.site.size
        report = TrainReport(steps.num_done, mean, num_samples)
        trained = Trained(report, self._end_loss_span(), num_overwritten > 0, steps.gradients)
        steps.gradients = ()
        self._answer(Stopped() if steps.is_stopped else trained)

    def _correct_estimates(self, spare: int) -> None:
        """Replace estimated sample counts and rates by the true ones, which waits for the device.

        At most `spare` samples are subtracted.
        """
        self._rates.correct(waits=True)
        correction = self._samples.correction(spare, waits=True)
        self._steps.num_samples += correction
        self.replica.samples_completed += correction

    def _count_turn(self, samples_of_ranks: float) -> int:
        """Record the duration of the steps just done, and return the site's samples in them.

        The run's first steps are also checked: against the token budget, and for ranks whose
        weights drift apart.
        """
        steps = self._steps
        status = self._handoff.status
        status.loop_s = time.monotonic() - status.loop_began_s
        num_samples = math.ceil(samples_of_ranks / self.setup.ranks_per_batch)
        self._loop_checks.check_samples(steps.num_done, num_samples)
        if self.steps_here == steps.num_done:  # the first turn; `_refresh` checks later ones
            self._weights.copies.check_weights()
        return num_samples
