"""Keeps a site's learning-rate scaling right while other sites fail, join or slow down.

The run's `StepPlan` gives the throughput ratio as planned. This module follows the present one,
and `ScaledSteps` applies the resulting `Scaling` to the program's optimizers. With a divided batch
it also keeps a `LoopClipping` open, so that the program's `clip_grad_norm_` clips by the whole
batch's norm.

`gossamer.training.scaling.whole_batch` has the rule. PyTorch has no hook for clipping, so while
such a run is under way, the function that scales gradients by a given norm is replaced.
`clip_grad_norm_` looks it up in each call, however the program has imported that. Other models are
clipped as ever.
"""

import math
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.cuda import is_current_stream_capturing
from torch.nn.utils import clip_grad
from torch.optim import Optimizer

from gossamer.cluster.outcome import is_launched
from gossamer.cluster.process.data.position import Position
from gossamer.core.private import set_private
from gossamer.notices import notify
from gossamer.program.ranks.commands import WorkerState
from gossamer.program.ranks.site import Site, notify_of_site
from gossamer.program.schedule.scaled_steps import ScaledSteps
from gossamer.program.state.optimizer import UserOptimizer
from gossamer.training.scaling.rate_limits import safe_rate, safe_rate_of_tables
from gossamer.training.scaling.step_factor import Scaling
from gossamer.training.scaling.step_plan import StepPlan
from gossamer.training.scaling.whole_batch import RecentParts, sketch_of, whole_norm
from gossamer.training.tensor_kinds import gathered, local_part, summed_over

_STORED_MAX = 16  # calls in a step; one for each tensor would add megabytes to a state's header

_clip_by_norm = torch.nn.utils.clip_grads_with_norm_
_lock = threading.Lock()  # the sites of a process may be threads
_open: list[LoopClipping] = []
STORED = "step_factor"  # the key in `Replica.schedule`
_GRADIENTS = "recent_gradients"  # and those of a divided batch's `RecentParts`
_COUNTS = "recent_counts"
_UNSEEN_STEPS_MAX = 30  # a `GradScaler` skips fewer at the start


class LoopClipping:
    """Clips some parameters' gradients as parts of a whole batch's, until `close` is called.

    Args:
        optimizers: those that train the parameters; without any, one is taken to train all.
    """

    def __init__(
        self,
        parameters: Iterable[Tensor],
        batch_divisor: float,
        optimizers: Iterable[Optimizer] = (),
    ) -> None:
        self.parameters = {parameter: index for index, parameter in enumerate(parameters)}
        self._by_optimizer = list(map(_parameters_of, optimizers)) or [set(self.parameters)]
        # By the first parameter of a call, as a program may clip each network or layer by itself.
        self._recent: dict[int, RecentParts] = defaultdict(lambda: RecentParts(batch_divisor))
        with _lock:
            _install(_clip_by_whole_norm)
            _open.append(self)

    def state(self) -> dict[str, Any]:
        """Return the recent gradients' figures as JSON; this waits for their device."""
        stored = sorted(self._recent)[:_STORED_MAX]
        return {str(first): self._recent[first].state() for first in stored}

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore a result of `state`."""
        self._recent.clear()
        for first, rows in state.items():
            self._recent[int(first)].load(rows)

    def close(self) -> None:
        """Leave the clipping to PyTorch again."""
        with _lock:
            if self in _open:
                _open.remove(self)
            if not _open:
                _install(_clip_by_norm)

    @torch.no_grad()
    def norm_of_batch(self, parameters: Sequence[Tensor], norm: Tensor) -> Tensor:
        """Return the whole batch's norm, from this site's; equal on ranks that share gradients."""
        parameters = self._with_idle(parameters)
        plain_norm = gathered(norm)
        sketch = sketch_of(list(map(_local_gradient, parameters)), plain_norm.device)
        meshes = [sharded.device_mesh for sharded in parameters if hasattr(sharded, "device_mesh")]
        if meshes:
            widest = max(meshes, key=lambda mesh: mesh.size())
            # Shards have other values at the same positions, which the shift keeps apart.
            sketch = summed_over(widest, sketch.roll(widest.get_rank()))
        first = next(self.parameters[own] for own in parameters if own in self.parameters)
        recent = self._recent[first]
        return whole_norm(recent, plain_norm.reshape(()), sketch).to(norm.dtype)

    def _with_idle(self, parameters: Sequence[Tensor]) -> list[Tensor]:
        """Return a call's parameters in the model's order, with those that it lacks as idle.

        Accelerate passes only parameters that have a gradient, but sketches are comparable only
        for the same ones. So a call with all of an optimizer's gradients has all its parameters.
        """
        found = dict.fromkeys(parameters)
        for trained in self._by_optimizer:
            if trained.isdisjoint(parameters):
                continue
            if all(own in found or own.grad is None for own in trained):
                known = trained.intersection(self.parameters)
                found.update(dict.fromkeys(own for own in known if own.requires_grad))
        return sorted(found, key=lambda own: self.parameters.get(own, math.inf))


def _parameters_of(optimizer: Optimizer) -> set[Tensor]:
    groups = getattr(optimizer, "param_groups", ())  # a wrapper may have none
    return {parameter for group in groups for parameter in group["params"]}


def _local_gradient(parameter: Tensor) -> Tensor:
    """Return this rank's gradient; zeros for a missing one, so that the others keep their place."""
    if parameter.grad is None or parameter.grad.is_sparse:
        local = local_part(parameter)
        return local.new_zeros(()).expand(local.numel())
    return local_part(parameter.grad)


def _install(clip: Callable[..., Any]) -> None:
    set_private(clip_grad, "_clip_grads_with_norm_", clip)
    torch.nn.utils.clip_grads_with_norm_ = clip


def _clip_by_whole_norm(
    parameters: Tensor | Iterable[Tensor],
    max_norm: float,
    total_norm: Tensor,
    foreach: bool | None = None,
) -> None:
    """Stand for `torch.nn.utils.clip_grads_with_norm_`."""
    given = [parameters] if isinstance(parameters, Tensor) else list(parameters)
    # Programs give an infinite limit in order to log the norm.
    if not _is_recorded(total_norm) and math.isfinite(max_norm):
        trained = [parameter for parameter in given if parameter.requires_grad]
        has_gradient = any(parameter.grad is not None for parameter in trained)
        for clipping in tuple(_open):
            if has_gradient and not clipping.parameters.keys().isdisjoint(trained):
                total_norm = clipping.norm_of_batch(trained, total_norm)
    _clip_by_norm(given, max_norm, total_norm, foreach)


def _is_recorded(norm: Tensor) -> bool:
    """Return whether a compiler or a CUDA graph records this call, to repeat it without Python."""
    return torch.compiler.is_compiling() or (norm.is_cuda and is_current_stream_capturing())


class LoopScaling:
    """Keeps a site's learning-rate scaling (`ScaledSteps`) at the run's throughput ratio.

    All ranks compute the same scaling, as they have the same commands and queues.

    Args:
        batch_note: the opening line's remark on the batch; may be empty.
        counts: those of `run.mean_count`, which are saved with this state.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: UserOptimizer | None,
        site: Site,
        position: Position | None,
        plan: StepPlan,
        *,
        batch_note: str = "",
        counts: RecentParts | None = None,
    ) -> None:
        self._model = model
        self._site = site
        self._position = position
        self._plan = plan
        self._batch_note = batch_note
        self._counts = counts
        self._optimizers = () if optimizer is None else optimizer.stepping()
        self._steps = ScaledSteps(self._optimizers)
        has_reason = plan.steps is not None or plan.batch_divisor > 1
        self._may_scale = optimizer is not None and has_reason
        self._active_sites: float | None = None  # None: no learning-rate scaling
        self._always = False
        self._inner_share = 1.0
        self._has_begun = False
        self._knows_safe = False
        self._num_scaled_steps = 0
        self._clipping: LoopClipping | None = None
        self._is_divided = plan.batch_divisor > 1
        if self._is_divided:
            trained = (parameter for parameter in model.parameters() if parameter.requires_grad)
            self._steps.measure_noise(site, sum(parameter.numel() for parameter in trained))

    def follow(self, state: WorkerState, *, trains: bool) -> None:
        """Adopt the sites' throughput and any saved scaling state from a command of rank 0.

        The first command to train also installs the optimizer hooks and tells the user. The model
        must have the run's weights by then, as they determine the cap on raised learning rates.
        """
        self._active_sites = state.speedup if self._may_scale else None
        self._always = state.always_scales
        if state.inner_share != self._inner_share:
            self._inner_share = state.inner_share
            self._steps.scaling = replace(self._steps.scaling, inner_share=state.inner_share)
        if state.schedule and STORED in state.schedule:
            self._steps.load(state.schedule[STORED])
            self._knows_safe = True
        if trains and not self._has_begun:
            self._begin(state)
        if state.schedule is not None:
            self._load_recent(state.schedule)

    def _load_recent(self, schedule: dict[str, Any]) -> None:
        if self._clipping is not None:
            self._clipping.load(schedule.get(_GRADIENTS, {}))
        if self._counts is not None:
            self._counts.load(schedule.get(_COUNTS, ()))

    def _begin(self, state: WorkerState) -> None:
        self._has_begun = True
        if self._is_divided:
            self._clipping = LoopClipping(
                self._model.parameters(), float(self._plan.batch_divisor), self._optimizers
            )
        if self._active_sites is not None:
            self._find_safe_rates()
            self._steps.scaling = self._scaling(None)
            self._steps.begin()
        self._announce(state)

    def _find_safe_rates(self) -> None:
        if self._knows_safe:
            return
        model = self._model
        found = self._site.broadcast(
            lambda: {"safe": safe_rate(model), "of_tables": safe_rate_of_tables(model)}
        )
        self._steps.safe = found["safe"]
        self._steps.safe_of_tables = found["of_tables"]
        self._knows_safe = True

    def prepare_step(self) -> None:
        """Set the scaling of the next step's learning rate, once that step is queued."""
        position = self._position
        if self._active_sites is None or self._plan.steps is None:
            return  # without a length the run does not end sooner with more sites
        if position is None or position.queue is None:
            return
        active_sites = self._active_sites
        if not position.data_plan.is_asynchronous:
            active_sites = self._plan.sites * position.queue.stride
        self._steps.scaling = self._scaling(active_sites)

    def _scaling(self, active_sites: float | None) -> Scaling:
        return Scaling(
            speedup=self._plan.speedup(active_sites),
            batch_divisor=float(self._plan.batch_divisor),
            always=self._always,
            inner_share=self._inner_share,
        )

    def stepped(self, loss: Tensor | float | None) -> tuple[float, float]:
        """Count a step; return its learning-rate factor and the limit on the outer step's gain.

        Warns once if the hooks never run, as with a compiled optimizer step.
        """
        if self._active_sites is None or self._steps.scaling.is_neutral:
            return 1.0, math.inf
        self._num_scaled_steps += 1
        if self._steps.meter is not None:
            self._steps.meter.stepped(loss)
        is_unseen = self._num_scaled_steps == _UNSEEN_STEPS_MAX and not self._steps.has_stepped
        if is_unseen and self._steps.has_effect:
            notify_of_site(
                self._site,
                "steps_not_scaled",
                "the learning rate is not scaled, as `optimizer.step` is compiled or in a CUDA "
                "graph. Give a compiled optimizer `lr=torch.tensor(...)`; or scale the learning "
                "rate yourself, and set method.step_factor=off",
            )
        return self._steps.factor, self._steps.outer_gain_max

    def state(self) -> dict[str, Any]:
        """Return what checkpoints and joiners need of the scaling and of a divided batch."""
        state: dict[str, Any] = {}
        if self._knows_safe:
            state[STORED] = self._steps.state()
        if self._clipping is not None:
            state[_GRADIENTS] = self._clipping.state()
        if self._counts is not None:
            state[_COUNTS] = self._counts.state()
        return state

    def close(self) -> None:
        """Remove the learning-rate scaling hooks from the optimizers, and restore the clipping."""
        self._steps.close()
        if self._clipping is not None:
            self._clipping.close()

    def _announce(self, state: WorkerState) -> None:
        """Tell the user the run's steps, batch and learning-rate scaling."""
        parts = [
            "" if self._plan.steps is None else self._plan.describe(),
            self._describe_scaling(is_on=state.speedup is not None),
            self._batch_note,
        ]
        if self._site.is_leader and any(parts):
            is_repeat = is_launched() and state.worker > 0  # all sites have one console
            text = "; ".join(filter(None, parts))
            notify("steps_and_batch", text, severity="detail" if is_repeat else "info")

    def _describe_scaling(self, *, is_on: bool) -> str:
        has_length = self._plan.steps is not None
        if not is_on:
            return "no learning-rate scaling" if has_length else ""
        planned = self._scaling(None)
        if not planned.is_neutral:
            return self._steps.describe(planned)
        if has_length:
            return "no learning-rate scaling, as each site takes all of the program's steps"
        return "no learning-rate scaling, as --rounds or train.tokens give the run's length"
