"""Lets sites with and without DeepSpeed exchange the state of their learning-rate schedulers.

DeepSpeed's own schedulers are wrapped, so that their state has the form of PyTorch's.
"""

from collections.abc import Sequence
from typing import Any

from gossamer.program.schedule.scheduler_kinds import LAST_BATCH, count_of, schedulers_in
from gossamer.program.state.optimizer import KeepsSchedule, UserOptimizer, UserSchedule


class _WholeState:
    """Gives a DeepSpeed scheduler a PyTorch-style `state_dict`: its settings and `last_epoch`.

    A site without DeepSpeed can read that state too.
    """

    def __init__(self, scheduler: Any) -> None:
        self.scheduler = scheduler
        # Learning-rate scaling needs the peaks, but the groups already have the warm-up's values.
        peaks = getattr(scheduler, "max_lrs", getattr(scheduler, "org_lrs", ()))
        for group, peak in zip(scheduler.optimizer.param_groups, peaks, strict=False):
            group["initial_lr"] = peak

    def state_dict(self) -> dict[str, Any]:
        return {**vars(self.scheduler), "last_epoch": count_of(self.scheduler)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        state = dict(state_dict)
        state[LAST_BATCH] = state.pop("last_epoch") - 1
        vars(self.scheduler).update(state)


class ZeroSchedule(UserSchedule):
    """Saves and restores a DeepSpeed engine's learning-rate schedulers, DeepSpeed's or others."""

    def __init__(self, schedulers: Sequence[KeepsSchedule], optimizer: UserOptimizer) -> None:
        inner = schedulers_in(schedulers)
        super().__init__(
            [_WholeState(s) if hasattr(s, LAST_BATCH) else s for s in inner], optimizer
        )
