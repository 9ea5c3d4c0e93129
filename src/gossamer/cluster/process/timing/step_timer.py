"""Measures how long a step with the program's whole batch takes, at a site that has a part of it.

A few early steps are timed, and the optimizer within them. The rest of a step is repeated for each
accumulated micro-batch. If the site also has smaller micro-batches, `batch_trial` times the model
on whole ones, and loading is taken to grow with the examples. Waits for a core are left out of
all these times, as merges compete with the steps, and pause during a trial.
"""

import math
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from statistics import median
from typing import Any

import torch
from torch import nn

from gossamer.cluster.process.timing.batch_trial import (
    BatchTrial,
    CallRecorder,
    ModuleCall,
    PassTimes,
    check_model,
)
from gossamer.cluster.process.timing.core_use import unhindered_clock
from gossamer.cluster.process.timing.scratch import NoTrial
from gossamer.core.tensors.streams import finish_queued, mark_time, seconds_between
from gossamer.runtime.memory import free_bytes
from gossamer.training.engine import Engine
from gossamer.training.step_hooks import (
    AFTER_STEP,
    BEFORE_STEP,
    StepWatcher,
    WholeStep,
    with_wrapped_closure,
)

WARM_UP_STEPS = 3
TIMED_STEPS = 5
TRIAL_SHARE = 0.04  # of a site's steps: the most time that a trial's timed passes may take
TRIAL_RUN_LEAST_S = 10.0  # a shorter run is not worth further calls of the model
_REPEATS_MAX = 3
_UNEXPLAINED_MAX = 0.4  # of a step; how that part grows with the batch is only estimated
_TRIAL_AT_MOST_S = 3600.0

Announcer = Callable[[str, float], AbstractContextManager[object]]
"""Takes a reason and a time limit, and returns a context in which peers wait."""


@dataclass(frozen=True, kw_only=True)
class TimedTraining:
    """The training whose steps a `StepTimer` measures.

    Args:
        divisor: the examples in a step of the program, divided by those in a step of this site.
        micro_batch, whole_micro_batch: the examples in one pass, here and in the program alone.
        num_steps: of this site, in the whole run.
        free_bytes: see `BatchTrial`.
        loading_s: returns the time that the loop has waited for batches so far.
        marks_optimizer: the loop uses `StepTimer.optimizing`, so that no hooks are needed.
    """

    model: nn.Module
    device: torch.device
    divisor: float
    micro_batch: int
    whole_micro_batch: int
    num_steps: float
    free_bytes: Callable[[], int | None]
    loading_s: Callable[[], float] = float
    announced: Announcer = lambda *_: nullcontext()
    marks_optimizer: bool = False


@dataclass
class _Step:
    """The marks of a timed step; those of the optimizer are starts and ends in turn."""

    began: Any
    loading_s: float
    ended: Any = None
    of_optimizer: list[Any] = field(default_factory=list)

    def optimizer_s(self) -> float:
        marks = self.of_optimizer
        return sum(map(seconds_between, marks[::2], marks[1::2], strict=False))


class StepTimer(StepWatcher):
    """Follows a loop's first steps in its thread, and waits once for its device.

    Without `training`, or with an undivided batch, it does nothing.
    """

    def __init__(self, training: TimedTraining | None = None) -> None:
        self._training = training if training and training.divisor > 1 else None
        self._num_steps = 0
        self._steps: list[_Step] = []
        self._step: _Step | None = None  # the timed one under way
        self._thread: int | None = None  # the loop's, during the timed steps
        self._optimizer_depth = 0  # as one optimizer may wrap another
        self._calls: list[ModuleCall] = []
        self._recording = ExitStack()  # of the step under way
        self._hooks = ExitStack()
        # The hooks stay until `close`. A change to them would make a compiled `step` compile again.
        if self._training is not None and not self._training.marks_optimizer:
            self._hooks.callback(BEFORE_STEP.add(self._before_optimizer))
            self._hooks.callback(AFTER_STEP.add(self._after_optimizer))

    def begin_step(self) -> None:
        """Note that the program's own work on a step begins; finish the measurement when due."""
        training = self._training
        if training is None or self._num_steps < WARM_UP_STEPS:
            return
        self._recording.close()
        try:
            if len(self._steps) < TIMED_STEPS:
                self._watch_step(training)
                return
            self.result = self._measure(training)
        except NoTrial as reason:
            self.result = WholeStep(why_unknown=str(reason))
        self._stop()

    def end_step(self) -> None:
        """Note that the program has done a step."""
        self._num_steps += 1
        step = self._step
        if self._training is None or step is None:
            return
        step.ended = self._mark()
        step.loading_s = self._training.loading_s() - step.loading_s
        self._steps.append(step)
        self._step = None
        self._recording.close()

    def close(self) -> None:
        """End the measurement, and remove all hooks."""
        self._stop()
        self._hooks.close()

    def _stop(self) -> None:
        self._recording.close()
        self._training = None
        self._thread = None
        self._step = None
        self._calls = []

    @contextmanager
    def optimizing(self) -> Iterator[None]:
        """Count a block as the optimizer's; a `torch.optim.Optimizer` is noticed without this."""
        self._change_depth(1)
        yield
        self._change_depth(-1)

    def _mark(self) -> Any:
        assert self._training is not None
        return mark_time(self._training.device, unhindered_clock)

    def _watch_step(self, training: TimedTraining) -> None:
        if training.micro_batch < training.whole_micro_batch and not self._calls:
            check_model(training.model)
            recorder = CallRecorder(training.model, training.micro_batch, training.device)
            self._recording.callback(recorder.close)
            self._calls = recorder.calls
        self._thread = threading.get_ident()
        self._optimizer_depth = 0
        self._step = _Step(self._mark(), training.loading_s())

    def _is_own_call(self) -> bool:
        return not torch.compiler.is_compiling() and threading.get_ident() == self._thread

    def _change_depth(self, change: int) -> None:
        if self._step is None:
            return
        was_inside = self._optimizer_depth > 0
        self._optimizer_depth += change
        if was_inside != (self._optimizer_depth > 0):
            self._step.of_optimizer.append(self._mark())

    def _before_optimizer(self, _: object, positional: Any, named: dict[str, Any]) -> Any:
        if not self._is_own_call():
            return None
        self._change_depth(1)
        return with_wrapped_closure(positional, named, self._call_untimed)

    def _after_optimizer(self, *_: object) -> None:
        if self._is_own_call():
            self._change_depth(-1)

    def _call_untimed(self, closure: Callable[..., Any], *positional: Any, **named: Any) -> Any:
        """Call an optimizer's closure, which trains a batch, outside the optimizer's time."""
        self._change_depth(-1)
        loss = closure(*positional, **named)
        self._change_depth(1)
        return loss

    def _measure(self, training: TimedTraining) -> WholeStep:
        finish_queued(training.device)
        step_s = median(seconds_between(step.began, step.ended) for step in self._steps)
        optimizer_s = min(step_s, median(step.optimizer_s() for step in self._steps))
        batches_s = step_s - optimizer_s
        enlargement = training.whole_micro_batch / training.micro_batch
        if enlargement > 1:
            batches_s = self._enlarged_s(training, step_s, batches_s)
        whole_s = optimizer_s + training.divisor / enlargement * batches_s
        return WholeStep(site_s=step_s, alone_s=whole_s / training.divisor)

    def _enlarged_s(self, training: TimedTraining, step_s: float, batches_s: float) -> float:
        """Return the time that a step's micro-batches would take at the program's size."""
        enlargement = training.whole_micro_batch / training.micro_batch
        passes = self._try_whole_batches(training, step_s)
        growth = min(enlargement, max(1.0, passes.growth))
        passes_s = min(batches_s, passes.seconds)
        loading_s = min(batches_s - passes_s, median(step.loading_s for step in self._steps))
        other_s = batches_s - passes_s - loading_s
        if other_s > _UNEXPLAINED_MAX * step_s:
            share = other_s / step_s
            raise NoTrial(f"{share:.0%} of a step is outside the model, loader and optimizer")
        # Some of the other work grows like the passes, as a loss does, and some not at all.
        return growth * passes_s + enlargement * loading_s + math.sqrt(growth) * other_s

    def _try_whole_batches(self, training: TimedTraining, step_s: float) -> PassTimes:
        steps_per_repeat = 1 + training.whole_micro_batch / training.micro_batch
        repeats = min(_REPEATS_MAX, int(TRIAL_SHARE * training.num_steps / steps_per_repeat))
        if not repeats or training.num_steps * step_s < TRIAL_RUN_LEAST_S:
            raise NoTrial("the run is too short for a trial of the program's batch")
        if not self._calls:
            raise NoTrial("no module gets plain tensors with the examples in the first dimension")
        check_model(training.model)  # it may have been compiled since the recording
        trial = BatchTrial(training.model, self._calls, training.device, training.free_bytes)
        with training.announced("timing the program's whole batch", _TRIAL_AT_MOST_S):
            return trial.times(training.micro_batch, training.whole_micro_batch, repeats)


def recipe_step_timer(engine: Engine, worker: int, announced: Announcer) -> StepTimer:
    """Return the timer for the steps of a recipe's worker in a real run."""
    training = engine.training
    batch_size = training.batch_size
    if training.batch_sizes is not None:
        batch_size, _ = training.share_of_batch(worker)
    micro_batch = math.ceil(batch_size / training.batch_divisor / training.micro_batches)
    timed = TimedTraining(
        model=engine.model,
        device=engine.device,
        divisor=training.batch_divisor,
        micro_batch=micro_batch,
        whole_micro_batch=max(micro_batch, math.ceil(batch_size / training.accumulate)),
        num_steps=engine.total_steps,
        free_bytes=lambda: free_bytes(engine.device)[engine.device.type],
        announced=announced,
        marks_optimizer=True,
    )
    return StepTimer(timed)
