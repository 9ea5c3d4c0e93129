"""Workers can resume together only from a round that all of them have saved.

So the coordinator plans the rounds to save (`runtime.membership.checkpoint_plan`), from the round
and save times that workers report. This module is the worker's side: it follows the plan, and
reports those times.
"""

from collections import deque
from collections.abc import Mapping
from statistics import median_low
from typing import Any

from gossamer.notices import notify_once
from gossamer.runtime.membership.checkpoint_plan import SMALL_MODEL_BYTES
from gossamer.runtime.membership.protocol import CheckpointPlan, Saving, View
from gossamer.runtime.membership.settings import AUTO, Interval

_LABEL = "saving"  # the key in a checkpoint's metadata
_ROUNDS_TIMED = 15


class SaveSchedule:
    """Decides after which rounds a worker saves a checkpoint.

    It follows the coordinator's plan, unless the worker's own `checkpoint_every` (`given`) is a
    number of rounds.
    """

    def __init__(self, given: Interval | None, model_bytes: int) -> None:
        self.own_rounds = given if isinstance(given, int) else None
        self._fixed = Saving(given=given, is_large=model_bytes >= SMALL_MODEL_BYTES)
        self._rounds_s: deque[float] = deque(maxlen=_ROUNDS_TIMED)

    def every(self, plan: CheckpointPlan) -> int:
        """Return the current number of rounds between checkpoints; 0 means no checkpoints."""
        return plan.every if self.own_rounds is None else self.own_rounds

    def is_automatic(self, plan: CheckpointPlan) -> bool:
        """Return whether the user has left the interval to the run."""
        return {self._fixed.given, plan.given} <= {None, AUTO}

    def is_due(self, view: View, completed: int, *, is_end: bool) -> bool:
        """Return whether a checkpoint is due after `completed` rounds."""
        plan = view.checkpoints
        if self.every(plan) and (is_end or completed in plan.kept):
            return True
        periods = (self.own_rounds, view.milestone_every, view.evaluated_every)
        is_planned = self.own_rounds is None and plan.is_due(completed)
        return is_planned or any(every and completed % every == 0 for every in periods)

    def is_evaluated(self, view: View, completed: int, every: int) -> bool:
        """Return whether the model is to be evaluated after `completed` rounds.

        It is at each multiple of `every`, and at the first checkpointed round from there on.
        """
        if not every or completed < every:
            return False
        since = range(completed - completed % every, completed + 1)
        saved = (number for number in since if self.is_due(view, number, is_end=False))
        return completed in (since[0], next(saved, None))

    def warn_of_conflict(self, plan: CheckpointPlan) -> None:
        """Warn if the worker's and the run's `checkpoint_every` differ, and say which applies."""
        given = self._fixed.given
        if None not in (given, plan.given) and given != plan.given:
            used = plan.given if self.own_rounds is None else given
            notify_once(
                "setting_replaced",
                f"checkpoint_every is {given} in this worker's program or recipe, and {plan.given} "
                f"in the run; this worker uses {used}. Set it for the run only",
            )

    def label(self, plan: CheckpointPlan) -> dict[str, Any]:
        """Return the checkpoint plan's interval and retained rounds, as checkpoint metadata.

        They are stored because a coordinator may lose them.
        """
        return {_LABEL: {"interval": plan.given, "kept": list(plan.kept)}}

    def resume(self, document: Mapping[str, Any]) -> None:
        """Restore the checkpoint interval and the retained rounds from a checkpoint's metadata."""
        stored = document.get(_LABEL, {"interval": 1, "kept": ()})
        interval = stored["interval"] if self._fixed.given is None else None
        update = {"stored_interval": interval, "stored_kept": tuple(stored["kept"])}
        self._fixed = self._fixed.model_copy(update=update)

    def time_round(self, seconds: float) -> None:
        """Record the duration of a round; 0 means unknown, and is ignored."""
        if seconds:
            self._rounds_s.append(seconds)

    def report(self, plan: CheckpointPlan, save_s: float, upload_s: float | None) -> Saving:
        """Return this worker's settings and timings, from which the coordinator plans checkpoints.

        `upload_s` is None if the worker has no remote storage.
        """
        times = {"round_s": median_low(self._rounds_s or [0.0]), "save_s": save_s}
        url = {"has_url": upload_s is not None, "upload_s": upload_s or 0.0}
        return self._fixed.model_copy(update={"every": self.every(plan), **times, **url})
