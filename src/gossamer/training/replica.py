"""One worker's copy of the model."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Protocol

import torch
from torch import Tensor

from gossamer.errors import ConfigError
from gossamer.training.device_room import DeviceRoom
from gossamer.training.layout import ParameterLayout
from gossamer.training.scaling.step_factor import ScalingRule

EARLY_STEPS = 16


class KeepsMoments(Protocol):
    """The inner optimizer of a replica; see `InnerOptimizer`."""

    def step(self, learning_rate: float) -> None:
        """Do one update with the present gradient."""

    def state_tensors(self) -> dict[str, Tensor]:
        """Return its state tensors by name; not copies."""

    def load_state_tensors(self, tensors: dict[str, Tensor], *, copy: bool = True) -> None:
        """Load the optimizer state; an empty dict resets it.

        Without `copy` the tensors are the optimizer's own from now on.
        """


@dataclass(eq=False)
class Replica:
    """Flat parameters, buffers and inner optimizer of one worker.

    Args:
        worker: whose replica it is.
        layout: where each tensor lies in `parameters`.
        parameters: [P], fp32 (fp64 where the model is); training and methods write to it in place.
        buffers: [B], the model's floating-point buffers, fp32 (fp64 where one of them is).
        counters: [I], int64, the model's integer buffers.
        optimizer: None on tensors without storage.
        steps_completed: inner steps done so far; the index of the next one.
        samples_completed: tokens or samples trained on so far.
        learning_rate: the learning rate of the latest inner step.
        rate_sum: the sum of the learning rates of this round's steps; the update guard resets it.
        step_factor: by which scaling multiplied `learning_rate` in a program's latest step.
        speedup: the throughput ratio, as the syncer measures it; 1 unless the method scales steps.
        inner_share: see `Scaling`; a learner sets it from its merge interval.
        scaling_rule: the learning-rate scaling of the method that runs.
        outer_gain_max: see `Scaling.outer_gain_max`; of the latest step.
        update_scale: how many times as long as usual an update may be, as merges are late.
        slices: (working slices, all slices); batches shrink in that proportion.
        share_of_run: position in the schedule, from 0 to 1, where all learners share the run's
            tokens; None: it goes by `steps_completed`.
        rounds_passed: the rounds whose data all sites together have trained, if an asynchronous
            method's rounds go by a program's data order (`gossamer.runtime.order`); else None.
        cut_round: the index of such a round that ends after the current step, as the worker leaves.
        paused_round: likewise, of one that goes on after a checkpoint.
        on_settled: called between steps with a count of a learner's steps since its method began,
            whether those not named before are lost instead of merged, and its fragments' versions.
        on_dropped: called between steps when the update guard has undone the steps since the last
            exchange, or some of them.
        model: the description that processes compare (`gossamer.runtime.identity`); empty in a
            simulation, whose workers share one module.
        schedule: state of the user's own schedulers, as JSON; empty where the recipe has one.
        buffer_sizes: values of each buffer in `buffers`, and in `counters`; None: they are not
            compared (`gossamer.comm.buffers`).
        frozen: slices of `parameters` that were frozen after the run began, as of the last step.
            In turns it stays the same object for as long as they do.
        kept: tensors of a user's model that are in none of the vectors and have changed, by name;
            they are saved and given to joiners, and not averaged.
        kept_numel_max: values of the largest tensor that may come to be in `kept`.
        ema_shapes: of the tensors of a program's `ema=`, which are in `kept` after a step.
        skipped_steps: a task's batches that rollbacks have left out.
        first_loss: the loss of the run's first examples, if a user's loop had them here; else 0.
        sparse_steps: Adam's steps in each inner step, if whole rounds may lack a gradient; else 0.
        has_fallback: the program keeps a best checkpoint, so weights that turn NaN are restored.
        model_device: where a user's model computes; its vectors may be elsewhere.
        room: that device's spare memory, if the vectors are on the host and may stream through it.
        early_losses: the losses of this process's first `EARLY_STEPS` steps; they reveal equal
            batches.
        update_history: the state of the update guard, as JSON; saved, and not given to joiners.
        recent_steps: a recipe's `DividedSteps`, as JSON; replaced, and never changed in place.
    """

    worker: int
    layout: ParameterLayout
    parameters: Tensor
    buffers: Tensor
    counters: Tensor
    optimizer: KeepsMoments | None
    steps_completed: int = 0
    samples_completed: int = 0
    learning_rate: float = 0.0
    slices: tuple[int, int] = (1, 1)
    share_of_run: float | None = None
    model: dict[str, Any] = field(default_factory=dict)
    schedule: dict[str, Any] = field(default_factory=dict)
    buffer_sizes: tuple[tuple[int, ...], tuple[int, ...]] | None = None
    frozen: tuple[slice, ...] = ()
    kept: dict[str, Tensor] = field(default_factory=dict)
    kept_numel_max: int = 0
    ema_shapes: dict[str, tuple[int, ...]] = field(default_factory=dict)
    skipped_steps: int = 0
    first_loss: float = 0.0
    sparse_steps: int = field(default=0, kw_only=True)
    has_fallback: bool = field(default=False, kw_only=True)
    update_history: dict[str, Any] = field(default_factory=dict)
    recent_steps: dict[str, Any] = field(default_factory=dict, kw_only=True)
    model_device: torch.device | None = None
    room: DeviceRoom | None = None
    early_losses: list[Tensor | float] = field(default_factory=list)
    rate_sum: float = 0.0
    step_factor: float = 1.0
    speedup: float = 1.0
    scaling_rule: ScalingRule = field(default_factory=ScalingRule)
    inner_share: float = field(default=1.0, kw_only=True)
    outer_gain_max: float = field(default=float("inf"), kw_only=True)
    update_scale: float = 1.0
    rounds_passed: int | None = None
    cut_round: int | None = field(default=None, kw_only=True)
    paused_round: int | None = field(default=None, kw_only=True)
    on_settled: Callable[[int, bool, list[int]], None] = lambda steps, are_lost, versions: None
    on_dropped: Callable[[], None] = field(default=lambda: None, kw_only=True)

    @property
    def used_rate(self) -> float:
        """The learning rate with the step factor."""
        return self.learning_rate * self.step_factor

    def note_loss(self, loss: Tensor | float) -> None:
        """Keep an early step's loss, without waiting for its device."""
        if len(self.early_losses) < EARLY_STEPS:
            self.early_losses.append(loss.clone() if isinstance(loss, Tensor) else loss)

    def use_moved(self, parameters: Tensor, buffers: Tensor, counters: Tensor) -> None:
        """Take copies of its vectors on another device; only between two rounds."""
        vars(self).update(parameters=parameters, buffers=buffers, counters=counters)

    def __setattr__(self, name: str, value: object) -> None:
        if name == "parameters" and vars(self).get(name, value) is not value:
            raise ConfigError(
                "replica.parameters: training and checkpoints use this vector, and another cannot "
                "take its place; write to it, with replica.parameters.copy_(values)"
            )
        super().__setattr__(name, value)


@dataclass(frozen=True, slots=True)
class TrainReport:
    """The result of `Context.train`: inner steps, mean loss (NaN without numerics), samples.

    `useful_s` is the time that goodput has counted for the steps; None: all of the call's.
    """

    num_steps: int
    loss: float
    num_samples: int
    useful_s: float | None = field(default=None, compare=False)
