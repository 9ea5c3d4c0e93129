"""Lets `gm.join` run methods that replace `optimizer.step()` and need gradients at other weights.

The user passes `run.step` a closure that computes the loss and its gradient. The engine loads each
*point* (a set of weights that the method has chosen) into the model, and calls the closure there.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from gossamer.core.tensors.host_memory import private
from gossamer.core.tensors.values import is_finite
from gossamer.errors import ConfigError, NonFiniteError
from gossamer.methods.base import Method
from gossamer.program.engine.engine import UserEngine
from gossamer.program.engine.evaluation import leaving_no_trace
from gossamer.program.engine.handoff import EngineRequest, Handoff
from gossamer.program.engine.proxy import EngineProxy
from gossamer.program.engine.setup import EngineSetup, UserProgram
from gossamer.program.ranks.commands import SiteCommand, Train
from gossamer.program.ranks.site import named_parameters
from gossamer.program.state.optimizer import groups_of
from gossamer.program.state.parameters import Slots, UserParameters
from gossamer.training.devices import Generators
from gossamer.training.layout import new_like
from gossamer.training.replica import Replica, TrainReport
from gossamer.training.settings import Training

Closure = Callable[[], Tensor | float]

_PLAIN_SGD = "`optimizer=torch.optim.SGD(model.parameters(), lr=...)`"


class PointParameters(UserParameters):
    """Access to a user's model, for computing gradients at weights that the method chooses.

    The model shares no memory with the flat parameter vector, which only the method writes to.
    """

    _makes_views = False

    def take_parameters(self, slots: Slots = None) -> None:
        """Do nothing: the optimizer never steps, so the model has no new weights to copy back."""

    def evaluate(self, closure: Closure, points: Sequence[Tensor]) -> tuple[list[Tensor], float]:
        """Return the closure's gradient at each weight vector in `points`, and the first loss.

        Weights and gradients are this rank's flat shards, like `flat`. All calls of the closure
        begin with the same buffers and RNG state, and the buffers of the first call are kept.
        Afterwards the model has the method's parameters again, also after an error.
        """
        parameters = list(self._parameters().values())
        devices = dict.fromkeys(parameter.device for parameter in parameters)
        generators = [Generators(device) for device in devices]
        rng_states = [generator.states() for generator in generators]
        self.take_buffers()
        floats = torch.empty_like(self.floats)
        integers = torch.empty_like(self.integers)
        gradients: list[Tensor] = []
        losses: list[float] = []
        try:
            for point in points:
                self._put(parameters, point)
                for generator, states in zip(generators, rng_states, strict=True):
                    generator.restore(states)
                with torch.enable_grad():
                    losses.append(_loss_of(closure()))
                if not gradients:
                    self._buffers.store(self.model, floats, integers)
                gradients.append(self._gradient(parameters))
            self.floats.copy_(floats)
            self.integers.copy_(integers)
        finally:
            self._put(parameters, self.flat)
        return gradients, losses[0]

    def _put(self, parameters: Sequence[Tensor], point: Tensor) -> None:
        """Load the flat weights `point` and the stored buffers into the model; clear gradients."""
        named_parameters(self.model)  # which makes `fully_shard` drop its whole copies
        for parameter, values in zip(parameters, self._split(point), strict=True):
            self._site.write(parameter, values)
            parameter.grad = None
        self._buffers.load(self.model, self.floats, self.integers)
        torch.clear_autocast_cache()  # it holds casts of the last point's weights

    def _gradient(self, parameters: Sequence[Tensor]) -> Tensor:
        """Return the model's gradient as a flat vector, with zeros for unused parameters."""
        if all(parameter.grad is None for parameter in parameters):
            raise ConfigError(
                "run.step: the closure has left no gradient in the model; it must call "
                "`loss.backward()`, and zero the gradients before that, not after"
            )
        gradient = private(new_like(self.flat), surely=True)
        for parameter, values in zip(parameters, self._split(gradient), strict=True):
            grad = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
            grad = grad.to_dense() if grad.is_sparse else grad
            values.copy_(self._site.read(grad))
        return gradient


def _loss_of(returned: object) -> float:
    """Return a closure's loss as a float. Raises `ConfigError` unless it is a single number."""
    if isinstance(returned, Tensor) and returned.numel() == 1:
        return float(returned.detach())
    if isinstance(returned, int | float):
        return float(returned)
    raise ConfigError(
        f"run.step: the closure must return the loss, one number; got {type(returned).__name__}"
    )


@dataclass(frozen=True)
class PlainSgd:
    """The program's optimizer, which only holds the learning rate for `method`."""

    method: Method
    program: UserProgram

    def optimizers(self) -> list[torch.optim.Optimizer]:
        """Return the user's optimizers, without the wrapper of Accelerate."""
        given = () if self.program.optimizer is None else self.program.optimizer.optimizers
        return [getattr(optimizer, "optimizer", optimizer) for optimizer in given]

    def refuse_step(self, *_: object) -> None:
        """Raise `ConfigError`; a hook for `optimizer.step()`."""
        raise ConfigError(
            f"{self.method.name} makes the steps itself, in `run.step(closure)`; remove "
            f"`optimizer.step()` from your loop"
        )

    def check(self) -> None:
        """Raise `ConfigError` unless the optimizer is plain SGD on the model's trained weights."""
        name = self.method.name
        if self.program.optimizer is None:
            raise ConfigError(
                f"{name} takes its learning rate from an optimizer; give {_PLAIN_SGD}"
            )
        if unknown := self.program.optimizer.unknown():
            raise ConfigError(
                f"{name} trains all parameters that are not frozen, and the optimizer lacks "
                f"{unknown[0]!r}; add it, or freeze it (`requires_grad_(False)`) before `gm.join`"
            )
        known = {id(parameter) for parameter in self.program.values.model.parameters()}
        groups = groups_of(self.optimizers())
        if any(id(parameter) not in known for group in groups for parameter in group["params"]):
            raise ConfigError(
                f"{name} trains only the model's parameters, and the optimizer has others too; "
                f"make them a part of `model=`"
            )
        rate = self.rate()
        if rate > 0:
            self.method.validate_training(Training(learning_rate=rate))

    def rate(self) -> float:
        """Return the optimizer's learning rate.

        Raises `ConfigError` if the optimizer has settings that the method would ignore, such as
        momentum or several learning rates.
        """
        ignored: list[str] = []
        rates: set[float] = set()
        for optimizer in self.optimizers():
            if not isinstance(optimizer, torch.optim.SGD):
                ignored.append(type(optimizer).__name__)
                break
            for group in optimizer.param_groups:
                rates.add(float(group["lr"]))
                names = ("momentum", "weight_decay", "maximize")
                ignored += [f"{name}={group[name]}" for name in names if group[name]]
        if len(rates) > 1:
            ignored.append(f"different learning rates, {min(rates):g} and {max(rates):g},")
        if ignored:
            raise ConfigError(
                f"optimizer: {ignored[0]} would be ignored: {self.method.name} makes the steps "
                f"itself, and takes only one learning rate; give {_PLAIN_SGD}"
            )
        return rates.pop()


class ClosureProxy(EngineProxy):
    """The network thread's side of a `ClosureEngine`; see `gossamer.cluster.job.GradientEngine`."""

    def __init__(self, setup: EngineSetup, handoff: Handoff, sgd: PlainSgd) -> None:
        super().__init__(setup, handoff)
        self._sgd = sgd  # read only between requests, while the loop waits
        self._announced_rate: float | None = None

    def learning_rate(self, replica: Replica) -> float:
        """Return the next step's learning rate; `step_with` later checks that it is unchanged."""
        self._announced_rate = self._sgd.rate()
        return self._announced_rate

    def gradients(
        self,
        replica: Replica,
        points: Sequence[Tensor],
        num_batches: int,
        on_step: Callable[[], None] = lambda: None,
    ) -> tuple[list[Tensor], TrainReport]:
        """Return the mean flat gradient at each weight vector in `points`, and a training report.

        The means are over the next `num_batches` batches of the user's loop.
        """
        rate = self._announced_rate
        self._announced_rate = None
        asked = EngineRequest(Train(num_batches), on_step, points=points, learning_rate=rate)
        trained = self._train(asked)
        report = trained.report
        means = [total.div_(max(1, report.num_steps)) for total in trained.gradients]
        if not report.num_steps:  # a short last round has no batch left, and so takes no step
            replica.learning_rate = 0.0
            return [new_like(point).zero_() for point in points], report
        if not math.isfinite(report.loss) or not all(is_finite(mean) for mean in means):
            raise NonFiniteError(
                "gradient" if math.isfinite(report.loss) else "training loss",
                worker=replica.worker,
                step=replica.steps_completed - 1,
                learning_rate=replica.learning_rate,
            )
        return means, report


class ClosureEngine(UserEngine):
    """The training engine for methods that replace `optimizer.step()` with `run.step(closure)`.

    The method asks for gradients at several weight vectors over some batches (`Context.gradients`).
    The user's thread calls `step_with` for each batch, which calls the closure at each of those
    weights. The user's optimizer never steps: it only holds the learning rate, which the user's
    scheduler may change.
    """

    values: PointParameters

    def __init__(self, setup: EngineSetup, method: Method) -> None:
        self._sgd = PlainSgd(method, setup.program)
        super().__init__(setup)
        self._own_points: Sequence[Tensor] = ()  # this rank's shards, during a turn
        self._own_sums: Sequence[Tensor] = ()  # of the gradients at each point
        self._announced_rate: float | None = None  # the next step's, as the method was told it
        self._hooks: Sequence[RemovableHandle] = ()
        if setup.program.rates.schedule is not None:
            setup.program.rates.schedule.expects_late_calls = True

    def _build_proxy(self) -> ClosureProxy:
        return ClosureProxy(self.setup, self._handoff, self._sgd)

    def begin(self) -> None:
        """Prepare for training, and make any later call of `optimizer.step()` raise an error."""
        self._sgd.check()
        super().begin()
        self._hooks = [
            optimizer.register_step_pre_hook(self._sgd.refuse_step)
            for optimizer in self._sgd.optimizers()
        ]
        # Otherwise a scheduler warns that the optimizer has not stepped.
        for optimizer in self._sgd.optimizers():
            vars(optimizer)["_opt_called"] = True

    def close(self) -> None:
        """Remove the engine's hooks, including the one that forbids `optimizer.step()`."""
        super().close()
        for hook in self._hooks:
            hook.remove()

    def step_with(self, closure: Closure, num_samples: Tensor | int) -> bool:
        """Accumulate one batch's gradients from the closure; return whether the run continues.

        The closure is called at each weight vector that the method has asked for. The step is then
        counted as in `step`.
        """
        points = self._own_points
        if self.outcome is not None or not points:  # no turn is under way
            return self.step(None, num_samples)
        self.setup.program.rates.before_step()
        rate = self._sgd.rate()
        if self._announced_rate not in (None, rate):
            name = self._sgd.method.name
            raise ConfigError(
                f"{name} needs a step's learning rate before your loop begins that "
                f"step, so with `gm.join` the rate must be constant; it has changed from "
                f"{self._announced_rate:g} to {rate:g}. Remove the scheduler, or use a recipe"
            )
        if self.values.withheld:
            self._check_initial_weights(closure)
        is_last = self._steps.num_done + 1 == self._steps.request.num_steps
        is_checked = is_last and self.site.size > 1
        gradients, loss = self.values.evaluate(
            partial(self._call_and_record_gradients, closure) if is_checked else closure, points
        )
        if is_checked:  # the weights are the method's, so only gradients can differ
            self._weights.copies.check_gradients()
        self._announced_rate = None
        if not self._steps.num_done:
            self._own_sums = gradients
        else:
            for total, gradient in zip(self._own_sums, gradients, strict=True):
                total.add_(gradient)
        del points, gradients  # free the memory, as `step` may wait for a whole exchange
        return self.step(loss, num_samples)

    def _call_and_record_gradients(self, closure: Closure) -> Tensor | float:
        loss = closure()
        self._weights.copies.note_gradients()
        return loss

    def _check_initial_weights(self, closure: Closure) -> None:
        """Check that ranks with different initial weights train one model, then synchronise them.

        The check compares the gradients of an extra call of the closure, before the method's
        weights are loaded.
        """
        self.values.take_buffers()
        with leaving_no_trace(self.values.model), torch.enable_grad():
            self._call_and_record_gradients(closure)
        with self._handoff.worker.copying():
            self._weights.give_withheld()

    def _begin_turn(self, command: SiteCommand, asked: EngineRequest) -> None:
        super()._begin_turn(command, asked)
        self._announced_rate = asked.learning_rate
        self._own_points = self.site.divide([(p, self.values.shapes) for p in asked.points])

    def _end_turn(self) -> None:
        if not self._steps.num_done:  # the loop has ended, so the remaining steps move nothing
            self._own_sums = [torch.zeros_like(point) for point in self._own_points]
            self.replica.learning_rate = 0.0
        sums = [self.site.combine(total, self.values.shapes) for total in self._own_sums]
        self._steps.gradients = sums if self.site.is_leader else ()
        self._own_points = self._own_sums = ()
        del sums
        super()._end_turn()
