"""Learners and syncers must follow the same schedule of merges, so they share these settings."""

from __future__ import annotations

from dataclasses import dataclass

from gossamer.migrations.releases import NEWEST, Release
from gossamer.mixing.schedule import Schedule
from gossamer.outer.interval_rule import IntervalRule


@dataclass(frozen=True, kw_only=True)
class MergeRule:
    """The settings that time Decoupled DiLoCo's merges between learners (workers) and syncers.

    See `gossamer.methods.decoupled_diloco`.

    Args:
        due_steps: the steps from a pull to its update (the paper's tau). None: as many as the
            transfers take (`gossamer.comm.syncers.timing.merge_policy`).
        in_step: learners wait for an update that is late.
        beside: each syncer is at the site of its own learners.
        moves_fragments: see `Method.moves_fragments`.
        is_frequent: merges come by `merge_interval`, and not once in the period of `schedule`.
        by_interval: the outer step of such merges; None in a run that began before 0.9.0.
        tells_speedup: pulls carry `Replica.speedup`, for learning-rate scaling.
        tells_rates: reports carry the limits that the inner learning rate sets on the outer step.
        has_data_weights: each learner has a fixed share in a merge, however slow it is.
        batch_divisor: the steps that a learner takes on one batch of its program.
        release: the one with which the run began.
    """

    schedule: Schedule
    due_steps: int | None
    quorum: int
    grace: float
    blend: float
    in_step: bool
    beside: bool
    moves_fragments: bool = False
    is_frequent: bool = False
    by_interval: IntervalRule | None = None
    tells_speedup: bool = False
    tells_rates: bool = False
    has_data_weights: bool = False
    batch_divisor: int = 1
    release: Release = NEWEST

    def answer_part(self, fragment: int, learner: int = 0) -> int:
        """Return the message key (`part`) under which a learner's answer for `fragment` is sent.

        A message replaces an older one with its key, so answers awaited together need different
        keys.

        Args:
            learner: the answer's author, if a syncer forwards the answer.
        """
        if self.due_steps is not None:
            return learner
        return learner * self.schedule.num_fragments + fragment
