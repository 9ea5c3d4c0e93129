"""Learners and syncers must follow the same schedule of merges, so they share these settings."""

from dataclasses import dataclass

from gossamer.comm.mixing.fragments import Schedule
from gossamer.decoupled.merging.outer_step import FixedRule, IntervalRule, OuterRule
from gossamer.outer.rule import OuterValues

_AVERAGING = FixedRule(OuterValues(1.0, 0.0))


@dataclass(frozen=True, kw_only=True)
class MergeRule:
    """The settings that time Decoupled DiLoCo's merges between learners (workers) and syncers.

    See `gossamer.methods.decoupled_diloco`.

    Args:
        due_steps: the steps from a pull to its update (the paper's tau). None: as many as the
            transfers take (`gossamer.decoupled.default.merge_policy`).
        in_step: learners wait for an update that is late.
        beside: each syncer is at the site of its own learners.
        moves_fragments: see `Method.moves_fragments`.
        is_frequent: merges come by `merge_interval`, and not once in the period of `schedule`.
        outer: chooses each merge's outer step.
        tells_speedup: pulls carry `Replica.speedup`, for learning-rate scaling.
        tells_rates: reports carry the wanted interval, and the limits that the inner learning rate
            sets on the outer step; always true with frequent merges.
        has_data_weights: each learner has a fixed share in a merge, however slow it is.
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
    outer: OuterRule = _AVERAGING
    tells_speedup: bool = False
    tells_rates: bool = False
    has_data_weights: bool = False

    @property
    def by_interval(self) -> IntervalRule | None:
        """The outer rule, if it goes by the merges' interval."""
        return self.outer if isinstance(self.outer, IntervalRule) else None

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
