"""Keeps a site's learning-rate scaling right while other sites fail, join or slow down.

Sites that divide a program's data take fewer steps than the standalone program would. The ratio is
the speed-up (`cut` in the code), and changes as sites fail, join or slow down. `ScaledSteps` raises
the learning rates by up to that factor.
"""

from __future__ import annotations

import math
from typing import Any

from torch import nn

from gossamer.cluster.join.ranks.commands import SiteCommand
from gossamer.cluster.join.ranks.site import Site, notify_of_site
from gossamer.cluster.join.schedule.scaled_steps import ScaledSteps
from gossamer.cluster.join.state.optimizer import UserOptimizer
from gossamer.cluster.outcome import is_launched
from gossamer.cluster.process.position import ENDLESS, DataPlan, Position
from gossamer.notices import notify
from gossamer.training.step_factor import safe_rate, safe_rate_of_tables

STORED = "step_factor"  # the key in `Replica.schedule`
_UNSEEN_STEPS_MAX = 30  # a `GradScaler` skips fewer at the start


class StepCut:
    """Keeps a site's learning-rate scaling (`ScaledSteps`) at the run's current speed-up.

    The speed-up, `cut`, is the standalone program's steps for each step of this site. All ranks
    compute the same value, as they have the same commands and queues.

    Args:
        has_whole_data: the standalone program would read all sites' data; None without a loader.

    Attributes:
        steps_alone: the speed-up if all planned sites train, at equal speeds.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: UserOptimizer | None,
        site: Site,
        position: Position | None,
        *,
        has_whole_data: bool | None,
    ) -> None:
        self._model, self._site, self._position = model, site, position
        self._has_whole_data = has_whole_data
        self._steps = ScaledSteps(() if optimizer is None else optimizer.stepping())
        self.steps_alone = 1.0
        self._data_plan: DataPlan | None = None  # if the program's own length ends the run
        if position is not None and position.data_plan.steps not in (None, ENDLESS):
            plan = self._data_plan = position.data_plan
            if plan.is_by_epochs and has_whole_data:
                largest = max(plan.batching.sizes)
                self.steps_alone = _epoch_steps_alone(plan, largest) / plan.batching.epoch_steps
        self._speedup: float | None = None  # None: no learning-rate scaling
        self._has_optimizer = optimizer is not None
        self._has_begun = self._knows_safe = False
        self._num_cut_steps = 0

    def follow(self, command: SiteCommand) -> None:
        """Adopt the speed-up and any saved scaling state from a command of rank 0.

        The first command to train also installs the optimizer hooks and tells the user. The model
        must have the run's weights by then, as they determine the cap on raised learning rates.
        """
        self._speedup = command.speedup if self._data_plan and self._has_optimizer else None
        self._steps.always = command.always_scales
        if command.schedule and STORED in command.schedule:
            self._steps.load(command.schedule[STORED])
            self._knows_safe = True
        if self._has_begun or command.what != "train":
            return
        self._has_begun = True
        if self._speedup is not None:
            if not self._knows_safe:
                model, self._knows_safe = self._model, True
                found = self._site.broadcast(
                    lambda: {"rates": [safe_rate(model), safe_rate_of_tables(model)]}
                )
                self._steps.safe, self._steps.safe_of_tables = found["rates"]
            self._steps.begin()
        parts = self._describe_steps(), self._describe_factor(is_on=command.speedup is not None)
        if self._site.is_leader and any(parts):
            is_repeat = is_launched() and command.worker > 0  # all sites have one console
            text = "; ".join(filter(None, parts))
            notify("steps_and_batch", text, severity="detail" if is_repeat else "info")

    def prepare_step(self) -> None:
        """Set the speed-up for scaling the next step's learning rate, once that step is queued."""
        plan, position = self._data_plan, self._position
        if self._speedup is None or plan is None or position is None or position.queue is None:
            return
        if plan.is_asynchronous:
            self._steps.cut = self.steps_alone * self._speedup / len(plan.batching.sizes)
        else:
            self._steps.cut = self.steps_alone * position.queue.stride

    def stepped(self) -> tuple[float, float]:
        """Count a step; return its learning-rate factor and the limit on the outer step's gain.

        Warns once if the hooks never run, as with a compiled optimizer step.
        """
        if self._speedup is None or self._steps.cut <= 1:
            return 1.0, math.inf
        self._num_cut_steps += 1
        is_unseen = self._num_cut_steps == _UNSEEN_STEPS_MAX and not self._steps.has_stepped
        if is_unseen and self._steps.has_effect:
            notify_of_site(
                self._site,
                "steps_not_scaled",
                "the learning rate is not scaled, as `optimizer.step` is compiled or in a CUDA "
                "graph. Give a compiled optimizer `lr=torch.tensor(...)`; or raise the learning "
                "rate yourself, and set method.step_factor=off",
            )
        return self._steps.factor, self._steps.outer_gain_max

    def state(self) -> dict[str, Any]:
        """Return the learning-rate scaling's state for checkpoints; {} if scaling is not in use."""
        return {STORED: self._steps.state()} if self._knows_safe else {}

    def close(self) -> None:
        """Remove the learning-rate scaling hooks from the optimizers."""
        self._steps.close()

    def _describe_steps(self) -> str | None:
        if (plan := self._data_plan) is None or plan.steps is None:
            return None
        sizes, alone = plan.batching.sizes, f"{plan.steps} steps"
        if plan.is_by_epochs and self._has_whole_data:
            epochs = plan.steps / plan.batching.epoch_steps
            alone = f"{round(epochs * _epoch_steps_alone(plan, plan.size))} steps"
        elif plan.is_by_epochs:
            alone = "only this site's data"
        whole = f"{sum(sizes) * plan.examples_per_place}"
        site_batch = f"a batch of {plan.size * plan.examples_per_place}"
        if self._has_whole_data is None or plan.counts_batches:
            whole, site_batch = f"{len(sizes)} times the program's", "its own batch"
        return (
            f"{plan.steps} steps for each of {len(sizes)} site{'s' * (len(sizes) > 1)}, "
            f"with a global batch of {whole} (the program alone: {alone}, with {site_batch})"
        )

    def _describe_factor(self, *, is_on: bool) -> str | None:
        if not is_on:
            return "no learning-rate scaling" if self._data_plan else None
        if self._data_plan is None:
            return "no learning-rate scaling, as --rounds or train.tokens give the run's length"
        if self.steps_alone <= 1:
            return "no learning-rate scaling, as each site takes all of the program's steps"
        return self._steps.describe(self.steps_alone)


def _epoch_steps_alone(plan: DataPlan, size: int) -> int:
    steps = plan.batching.examples / size
    return math.floor(steps) if plan.batching.drops_last else math.ceil(steps)
