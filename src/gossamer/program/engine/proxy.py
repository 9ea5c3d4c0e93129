"""The network thread's side of the engine, which turns a method's calls into requests."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from gossamer.cluster.checkpoints.user_state import RankStates, StateSource
from gossamer.core.tensors.values import is_finite
from gossamer.errors import ConfigError, NonFiniteError
from gossamer.program.engine.handoff import (
    Answer,
    EngineRequest,
    Handoff,
    Trained,
    WorkerCalls,
)
from gossamer.program.engine.losses import LossCheck
from gossamer.program.engine.setup import EngineSetup
from gossamer.program.ranks.commands import (
    CallEvaluate,
    CallPredict,
    CallProbe,
    Conclude,
    KeepFrozen,
    LoadUserState,
    MoveState,
    Project,
    ReadBounds,
    ReadModel,
    ReadMoments,
    Refresh,
    RefreshRest,
    RenewStatistics,
    Request,
    SaveUserState,
    Train,
)
from gossamer.program.state.optimizer import UserMoments
from gossamer.program.state.state_device import STEPS_MEASURED
from gossamer.runtime.ending.held_zeros import Masks
from gossamer.runtime.measure.pooled import Sums
from gossamer.runtime.membership.protocol import OwnData
from gossamer.training.devices import to_device
from gossamer.training.forward_passes import log_probabilities
from gossamer.training.layout import new_like
from gossamer.training.replica import Replica, TrainReport

OVERWRITTEN = (
    "the optimizer has overwritten the average of the workers: it keeps its own copy of the "
    "weights (master weights), and writes that to the model. Pass `master_weights=`, a function "
    "that returns these copies by parameter name, so that they are updated too"
)


class EngineProxy:
    """Stands in for the user's loop in the network thread; see `gossamer.cluster.job.StepEngine`.

    It never touches the model's tensors: it asks the user's thread, and waits for the answer.
    """

    def __init__(self, setup: EngineSetup, handoff: Handoff) -> None:
        self._setup = setup
        self._handoff = handoff
        self._loss_check = LossCheck()
        self._scratch: Tensor | None = None
        moments = None
        if setup.program.optimizer is not None:
            moments = UserMoments(partial(self._ask, ReadMoments()))
        values = setup.program.values
        self.replica = Replica(
            worker=0,
            layout=values.layout,
            parameters=values.whole,
            buffers=values.floats,
            counters=values.integers,
            optimizer=moments,
            buffer_sizes=values.buffer_sizes,
        )

    @property
    def model(self) -> nn.Module:
        """The user's module, for its structure and its way of saving; see `state_dict`."""
        return self._setup.program.values.model

    @property
    def own_data(self) -> OwnData:
        return self._setup.own_data

    @property
    def steps_here(self) -> int:
        return self._handoff.status.steps_here

    @property
    def loop_s(self) -> float:
        return self._handoff.status.loop_s

    @property
    def loop_began_s(self) -> float:
        return self._handoff.status.loop_began_s

    @property
    def copies_parameters(self) -> bool:
        return self._handoff.status.copies_parameters

    def connect(self, worker: WorkerCalls) -> None:
        """Give the user's thread the worker's functions, before the first request."""
        self._handoff.worker = worker

    def note_step_offset(self, offset: int) -> None:
        """Pass the worker's `WorkerState.step_offset` on, with the next request for steps."""
        self._handoff.step_offset = offset

    def new_replicas(self, num_workers: int) -> tuple[Tensor, list[Replica]]:
        """Return the flat parameters and this process's only replica, reset to step 0.

        If the replica has already trained, the run is restarting from its first round, so the step
        count, the schedule and the optimizer state are reset. The weights stay: a copy of the
        initial ones would double their memory in every run, and training has only improved them.
        """
        replica = self.replica
        if replica.steps_completed:
            replica.steps_completed = 0
            replica.samples_completed = 0
            replica.learning_rate = 0.0
            replica.schedule = dict(self._setup.program.rates.first_state)
            if replica.optimizer is not None:
                replica.optimizer.load_state_tensors({})
        return replica.parameters.unsqueeze(0), [replica]

    def train(
        self, replica: Replica, num_steps: int, on_step: Callable[[], None] = lambda: None
    ) -> TrainReport:
        """Let the user's loop do `num_steps` inner steps; `on_step` is called after each.

        Raises `ConfigError` if the optimizer has overwritten the average of the workers.
        """
        return self._train(EngineRequest(Train(num_steps), on_step)).report

    def train_in_parts(self, num_steps: int, on_step: Callable[[], None]) -> TrainReport:
        """Let the user's loop do `num_steps` steps, without copying the new weights from the model.

        The method later copies those that it needs to its flat vector with `refresh`.
        """
        return self._train(EngineRequest(Train(num_steps, in_parts=True), on_step)).report

    def refresh(self, slices: Sequence[slice] | None, *, to_write: bool) -> None:
        """Copy slices of the model's parameters to the flat vector; None: all, with other state.

        With `to_write` the method may change them, so they are copied back before the next step.
        """
        slots = None if slices is None else self.replica.layout.slots_in(slices)
        self._ask(Refresh(slots, to_write))

    def refresh_rest(self) -> None:
        """Copy what `refresh` does at a round's end, except the parameters."""
        self._ask(RefreshRest())

    def begin_method(self) -> None:
        """Mark the flat vector as current, so that it overwrites the model before the next step."""
        self._handoff.note_new_method()

    def may_move_state(self) -> bool:
        """Return whether `move_state` is due: it is called once, when the steps' peak is known."""
        return self._handoff.status.may_move_state and self.steps_here >= STEPS_MEASURED

    def move_state(self) -> bool:
        """Move the replica's vectors to the model's device if that has room; return whether so."""
        self._scratch = None
        return bool(self._ask(MoveState()))

    def check_finite(self, parts: Sequence[Tensor]) -> None:
        """Raise `NonFiniteError` if any of these parameter tensors has a NaN or an infinity."""
        replica = self.replica
        if not all(map(is_finite, parts)):
            raise NonFiniteError(
                "a parameter",
                worker=replica.worker,
                step=replica.steps_completed,
                learning_rate=replica.learning_rate,
            )

    def scratch(self) -> Tensor:
        """Return a reusable temporary vector of the size of the flat parameters.

        It is allocated separately, as the gradients' memory belongs to the user's loop.
        """
        if self._scratch is None:
            self._scratch = new_like(self.replica.parameters)
        return self._scratch

    def predict(
        self,
        parameters: Tensor,
        buffers: Tensor,
        counters: Tensor,
        positions_max: int | None = None,
    ) -> Tensor:
        """Return the log-probabilities from the user's `predict`, fp32 [positions, classes]."""
        if self._setup.predict is None:
            raise ConfigError(
                "this method compares predictions: give `predict=`, a function of the model that "
                "returns its logits on a fixed batch, the same on all workers"
            )
        log_probs = log_probabilities(self._ask(CallPredict()), positions_max)
        return to_device(log_probs.cpu(), self.replica.parameters.device)

    def held_out(self) -> Sums | None:
        """Run the user's `evaluate=`, and return each metric's sum and count; None without it."""
        return None if self._setup.evaluate is None else self._ask(CallEvaluate())

    def probe(self, positions_max: int) -> Tensor | None:
        """Return log-probabilities from the user's `predict=`, to compare workers' predictions.

        Returns None without that function, or if its output has no class dimension.
        """
        if self._setup.predict is None:
            return None
        logits = self._ask(CallProbe())
        has_classes = logits.ndim > 0 and logits.shape[-1] > 1
        return log_probabilities(logits, positions_max) if has_classes else None

    def state_dict(self) -> dict[str, Tensor]:
        """Return the model's state by name, with the parameters that the workers have agreed on."""
        named: dict[str, Tensor] = self._ask(ReadModel())
        return named

    def read_bounds(self) -> tuple[list[str], Masks | None]:
        """Return the names of the parameters that the loop projects, and masks of its zeros.

        The masks are None before a step.
        """
        return self._ask(ReadBounds()) if self.steps_here else ([], None)

    def project(self) -> None:
        """Apply the loop's own projections to the flat parameters, as for the final model."""
        self._ask(Project())

    def renew_statistics(self) -> bool:
        """Fit the flat buffers' running statistics to the parameters; False without batches."""
        return bool(self.steps_here and self._ask(RenewStatistics()))

    def keep_frozen(self, names: Sequence[str]) -> None:
        """Add these frozen parameters to `Replica.kept`, although they have not changed."""
        if names:
            self._ask(KeepFrozen(names))

    def take_user_state(self) -> RankStates:
        """Return a copy of each `state=` object's state, by name and rank, for a checkpoint."""
        states: RankStates = self._ask(SaveUserState())
        return states

    def load_user_state(
        self, checkpoint: Path | None, copy: bytes = b"", *, has_donor: bool = False
    ) -> None:
        """Restore the `state=` objects from a checkpoint, or from a newer `copy`."""
        source = StateSource(checkpoint, copy, has_donor)
        self._send(EngineRequest(LoadUserState(), source=source))

    def await_conclusion(self, summary: dict[str, Any]) -> float | None:
        """Tell the user's loop that training is over, and wait for its call of `conclude`.

        Returns the score that was passed to `conclude`.
        """
        score: float | None = self._ask(Conclude(summary))
        return score

    def _ask(self, request: Request) -> Any:
        return self._send(EngineRequest(request)).value

    def _send(self, asked: EngineRequest) -> Answer:
        """Send a request to the user's thread, and wait for its answer.

        This thread's device work is finished first, as the user's thread may use another stream.
        """
        program = self._setup.program
        program.site.finish_arithmetic(program.values.device)
        answer: Answer = self._handoff.submit(asked).result()
        answer.await_devices()
        return answer

    def _train(self, asked: EngineRequest) -> Trained:
        trained: Trained = self._send(asked).value
        if trained.is_overwritten:
            raise ConfigError(OVERWRITTEN)
        loss = self._loss_check.checked(trained.report.loss, trained.span)
        return trained._replace(report=replace(trained.report, loss=loss))
